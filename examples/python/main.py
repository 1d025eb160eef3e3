"""Sets, gets and conditionally writes a key, and watches another one expire."""

import os

import etcd3gw


def main() -> None:
    # This library calls one member.
    host, port = os.environ.get("MOKV_ENDPOINTS", "127.0.0.1:8400").split(",")[0].rsplit(":", 1)
    client = etcd3gw.client(host=host.strip("[]"), port=int(port), timeout=10)

    client.put("example/greeting", "hello")
    [value] = client.get("example/greeting")
    print("get:", value.decode())

    # Writes only if the key still has the value that was read, so the second attempt fails.
    for new in ("hi", "hey"):
        is_written = client.replace("example/greeting", value, new)
        print(f"set {new}:", "written" if is_written else "conflict")

    events, cancel = client.watch("example/session")
    try:
        # The key is deleted with its lease, after 2 seconds. `lease.refresh()` would extend that.
        lease = client.lease(ttl=2)
        client.put("example/session", "alive", lease)
        for event in events:
            if event.get("type") == "DELETE":
                print("watch: expired")
                break
            print("watch:", event["kv"]["value"].decode())
    finally:
        cancel()


if __name__ == "__main__":
    main()
