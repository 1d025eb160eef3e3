"""Runs the store clients of a primary and a replica of Patroni, without PostgreSQL, as a service that programs.py checks.

usage: patroni_nodes.py LISTEN_ADDRESS ENDPOINT...

PUT /WORD adds a word to the cluster's configuration through the primary. GET / lists the leader's name and the words,
from the cache that the replica's watch fills.
"""

import json
import logging
import sys
import threading
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer

from patroni.dcs import AbstractDCS, Cluster, get_dcs
from patroni.exceptions import DCSError

PRIMARY = "first"
LOOP_S = 2
# The TTL and the timeout are Patroni's defaults.
SETTINGS = {"scope": "patroni", "ttl": 30, "retry_timeout": 10, "loop_wait": LOOP_S}


def connect(name: str, endpoints: list[str]) -> AbstractDCS:
    return get_dcs({**SETTINGS, "name": name, "etcd3": {"hosts": endpoints}})


def words(cluster: Cluster) -> list[str]:
    return cluster.config.data["words"] if cluster.config else []


def lead(primary: AbstractDCS, lock: threading.Lock) -> None:
    """Takes and renews the leader's key, with the calls of Patroni's main loop."""
    while True:
        with lock, suppress(DCSError):
            cluster = primary.get_cluster()
            if cluster.is_unlocked():
                primary.attempt_to_acquire_leader()
            else:
                primary.update_leader(cluster, None)
            primary.touch_member({"role": "primary"})
        primary.watch(None, LOOP_S)


def main(address: str, *endpoints: str) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    primary, replica = connect(PRIMARY, list(endpoints)), connect("replica", list(endpoints))
    # Patroni calls a client from one thread.
    lock = threading.Lock()
    threading.Thread(target=lead, args=(primary, lock), daemon=True).start()

    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            with lock:
                cluster = primary.get_cluster()
                config = json.dumps({"words": [*words(cluster), self.path.removeprefix("/")]})
                is_written = primary.set_config_value(config, cluster.config and cluster.config.version)
            self.send_response_only(HTTPStatus.OK if is_written else HTTPStatus.SERVICE_UNAVAILABLE)
            self.end_headers()

        def do_GET(self) -> None:
            cluster = replica.get_cluster()
            leaders = [cluster.leader.name] if cluster.leader else []
            self.send_response_only(HTTPStatus.OK)
            self.end_headers()
            self.wfile.write(json.dumps([*leaders, *words(cluster)]).encode())

    host, port = address.split(":")
    HTTPServer((host, int(port)), Handler).serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
