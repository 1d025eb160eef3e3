"""Watches with etcd3gw, OpenStack's client of the JSON gateway. It decodes each HTTP chunk by itself."""

import base64
import os
import queue
import subprocess
import unittest

import etcd3gw
from etcd3gw.exceptions import Etcd3Exception
from etcd3gw.watch import Watcher

from cluster import Cluster
from sandbox import Sandbox

KEYS = 2000


def encoded(text):
    return base64.b64encode(text.encode()).decode()


class Etcd3gw(unittest.TestCase):
    def test_a_watch_gets_every_event_of_large_revisions(self):
        cluster = Cluster(self.enterContext(Sandbox()), ["member"]).launch()
        host, port = cluster.addresses[0].split(":")
        client = etcd3gw.client(host=host, port=int(port), api_path="/v3/")
        for batch in range(KEYS // 100):
            puts = [{"key": encoded(f"a/{batch}/{key}"), "value": encoded("x" * 100)} for key in range(100)]
            written = client.transaction({"success": [{"request_put": put} for put in puts]})
        client.put("a/large", "x" * 1_000_000)
        client.delete_prefix("a/")
        events = queue.Queue()
        start = int(written["header"]["revision"]) + 1
        watcher = Watcher(client, "a/", events.put, range_end="a0", start_revision=start, prev_kv=True)
        self.addCleanup(watcher.stop)
        kinds = [events.get(timeout=30).get("type", "PUT") for _ in range(KEYS + 2)]
        self.assertEqual(kinds, ["PUT"] + ["DELETE"] * (KEYS + 1))

    def test_calls_with_a_password_outlast_a_restart(self):
        """docs/clients.md recommends this."""
        box = self.enterContext(Sandbox())
        cluster = Cluster(box, ["member"], bcrypt_cost=4).launch()
        for command in ("user add root:secret", "auth enable"):
            subprocess.run([os.environ["MOKV"], "--endpoints", cluster.addresses[0], *command.split()], check=True)
        host, port = cluster.addresses[0].split(":")
        client = etcd3gw.client(host=host, port=int(port))
        with self.assertRaises(Etcd3Exception):
            client.put("key", "refused")

        client.session.auth = ("root", "secret")
        client.put("key", "value")
        box.kill("member")
        cluster.launch()
        self.assertEqual(client.get("key"), [b"value"])
