"""Sets, gets and conditionally writes a key, and watches another one expire."""

import mokv


def main() -> None:
    with mokv.Client(decode=True) as kv:
        revision = kv.set("example/greeting", "hello")
        print("get:", kv.get("example/greeting"))

        # Writes only if the key still has that revision, so the second attempt fails.
        for new in ("hi", "hey"):
            is_written = kv.set("example/greeting", new, if_revision=revision)
            print(f"set {new}:", "written" if is_written else "conflict")

        with kv.watch("example/session") as events:
            # The key is deleted after 2 seconds. `kv.renew` would extend that.
            kv.set("example/session", "alive", ttl=2)
            for event in events:
                if event.value is None:
                    print("watch: expired")
                    break
                print("watch:", event.value)


if __name__ == "__main__":
    main()
