"""Checks that Traefik follows the keys of a route, also after each member has been killed."""

import json
import threading
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cluster import MEMBERS
from sandbox import HOST, Failed, Sandbox, sandbox
from store import Store

ROUTER = b"traefik/http/routers/web/"
URL = b"traefik/http/services/web/loadbalancer/servers/0/url"


def start_backend(name: str) -> bytes:
    """Starts a web server that answers with its name, and returns its URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(HTTPStatus.OK)
            self.end_headers()
            self.wfile.write(name.encode())

    server = ThreadingHTTPServer((HOST, 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://{HOST}:{server.server_port}".encode()


def start_traefik(box: Sandbox, store: Store, port: int) -> None:
    tls = {"ca": box.ca, "cert": store.certificate, "key": store.key}
    config = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "entryPoints": {"web": {"address": f"{HOST}:{port}"}},
        "providers": {
            "providersThrottleDuration": "100ms",
            "etcd": {"endpoints": list(store.endpoints.values()), "tls": tls},
        },
    }
    box.start("traefik", ["traefik", f"--configFile={box.write('traefik.yaml', json.dumps(config))}"])


def fetch(port: int) -> str:
    with closing(HTTPConnection(HOST, port, timeout=10)) as connection:
        connection.request("GET", "/")
        return connection.getresponse().read().decode()


def test(box: Sandbox) -> None:
    store, port = Store(box), box.port()

    def put(key: bytes, value: bytes) -> None:
        box.until("the key is written", lambda: store.call("KV", "Put", key=key, value=value))

    def route_to(name: str) -> None:
        put(URL, start_backend(name))
        box.until(f"Traefik routes to {name}", lambda: fetch(port) == name)
        print(f"Traefik routes to {name}")

    put(ROUTER + b"rule", b"Path(`/`)")
    put(ROUTER + b"service", b"web")
    start_traefik(box, store, port)
    route_to("the first backend")
    route_to("the second backend")
    # After a failed watch Traefik reads all keys again, so it would follow them without watches too.
    if errors := [line for line in box.log("traefik").read_text().splitlines() if "KV connection error" in line]:
        raise Failed(f"Traefik's watch failed: {errors[0]}")
    # One of the members is the leader, and one has Traefik's watch.
    for member in MEMBERS:
        box.kill(member)
        store.wait_for_leader()
        route_to(f"a new backend while {member} is down")
        store.start(member)
        store.wait_for_leader()
    store.call("KV", "DeleteRange", key=ROUTER, range_end=ROUTER + b"\xff")
    box.until("Traefik drops the route", lambda: fetch(port).startswith("404"))
    print("Traefik drops the deleted route")


if __name__ == "__main__":
    with sandbox("traefik") as running:
        test(running)
