"""Uses /kv/KEY with curl, over HTTP/1.1 and HTTP/2."""

import base64
import json
import os
import re
import resource
import socket
import subprocess
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any, NamedTuple
from urllib.parse import quote

from cluster import Cluster
from manual import DOCS, scripts
from sandbox import HOST, Sandbox
from store import Store

MAX_REQUEST_BYTES = 3 << 19
WAITS = 10_000
VERSIONS = ["--http1.1", "--http2-prior-knowledge"]


class Reply(NamedTuple):
    status: int
    tag: str
    body: bytes

    def error(self) -> tuple[int, str]:
        return self.status, json.loads(self.body)["outcome"]


def curl(url: str, *options: str, stdin: bytes = b"") -> Reply:
    """Makes one request. The status is 0 without a response."""
    command = ["curl", "-q", "-s", "--noproxy", "*", "--path-as-is", "--max-time", "30", "--expect100-timeout", "60"]
    command += ["--write-out", "%{stderr}%{http_code} %header{etag}", *options, url]
    ran = subprocess.run(command, input=stdin, capture_output=True, check=False)
    status, tag = ran.stderr.decode().split(" ")
    return Reply(int(status), tag, ran.stdout)


def put(url: str, value: bytes, *options: str) -> Reply:
    return curl(url, "-X", "PUT", "--data-binary", "@-", *options, stdin=value)


def call(address: str, path: str, **request: object) -> Any:
    body = json.dumps(request, default=lambda it: base64.b64encode(it).decode())
    reply = curl(f"{address}/v3/{path}", "-d", body)
    assert reply.status == 200, reply
    return json.loads(reply.body)


def metric(url: str, name: str) -> float:
    [value] = re.findall(rf"^{name} (.*)", curl(f"{url}/metrics").body.decode(), re.MULTILINE)
    return float(value)


class ThreeMembers(unittest.TestCase):
    def setUp(self) -> None:
        self.box = self.enterContext(Sandbox())
        self.cluster = Cluster(self.box).launch()
        self.address = self.cluster.addresses[1]

    def test_the_commands_of_the_manual_work(self) -> None:
        [command] = scripts("gateway.md", "Plain keys")
        command[-1] = command[-1].replace("curl", "curl -fsS").replace("localhost:8400", self.address)
        (self.box.directory / "logo.png").write_bytes(b"\x89PNG\r\n")
        self.assertRegex(subprocess.check_output(command, cwd=self.box.directory), b'(?s)Etag: "2".*hello$')
        self.assertEqual(curl(f"{self.address}/kv/app/logo").body, b"\x89PNG\r\n")

    def test_the_examples_of_queries_print_what_the_manual_shows(self) -> None:
        lines = "".join(re.findall(r"```console\n(.*?)```", (DOCS / "gateway.md").read_text(), re.DOTALL)).splitlines()
        script = "\n".join(line[2:] for line in lines if line.startswith("$ "))
        script = script.replace("curl", "curl -fsS --noproxy '*'").replace("localhost:8400", self.address)
        printed = subprocess.check_output(["bash", "-ec", script], text=True)
        self.assertEqual(printed.splitlines(), [line for line in lines if not line.startswith("$ ")])

    def test_a_list_has_the_lines_of_an_export(self) -> None:
        for key, value in [("%ff", b"\xff" * 100_000), ("%3Ca%3E", "<script>€\0".encode() * 9_000), ("b", b"")]:
            put(f"{self.address}/kv/{key}", value)
        lines = subprocess.check_output([os.environ["MOKV"], "export", "--endpoints", self.address]).splitlines()
        for version in VERSIONS:
            listed = curl(f"{self.address}/kv/?prefix", version).body
            self.assertTrue(listed == b'{"revision":4,"items":[%s]}\n' % b",".join(lines))

    def test_keys_and_values_are_any_bytes(self) -> None:
        every = bytes(range(256))
        for version in VERSIONS:
            for path, key, value in [
                (quote(every), every, every),
                ("a/../b", b"a/../b", b"<script>alert(1)</script>"),
                ("..", b"..", b""),
                ("%2Fa%252F", b"/a%2F", every * 6000),
                ("größe", "größe".encode(), b"1"),
            ]:
                with self.subTest(version=version, path=path):
                    url = f"{self.address}/kv/{path}"
                    written = put(url, value, version, "-H", "Expect: 100-continue")
                    [stored] = call(self.address, "kv/range", key=key, keys_only=True)["kvs"]
                    tag = f'"{stored["mod_revision"]}"'
                    self.assertEqual(written, (204, tag, b""))
                    self.assertTrue(curl(url, version) == (200, tag, value))
                    self.assertIn(b"length: %d\r" % len(value), curl(url, version, "--head").body.lower())
                    self.assertEqual(curl(url, version, "-H", f"If-None-Match: W/{tag}"), (304, tag, b""))
                    self.assertEqual(curl(url, version, "-X", "DELETE", "-H", f"If-Match: {tag}").status, 204)
                    self.assertEqual(curl(url, version).error(), (404, "not_done"))

    def test_a_body_past_the_limit_changes_nothing(self) -> None:
        url, value = f"{self.address}/kv/large", os.urandom(MAX_REQUEST_BYTES - 100)
        for version in VERSIONS:
            # An upload from a pipe states no size.
            written = curl(url, version, "-T", "-", stdin=value)
            for size in [MAX_REQUEST_BYTES, MAX_REQUEST_BYTES + 1, 10 * MAX_REQUEST_BYTES]:
                with self.subTest(version=version, size=size):
                    self.assertEqual(put(url, bytes(size), version).error(), (413, "not_done"))
                    self.assertEqual(curl(url, version, "-T", "-", stdin=bytes(size)).error(), (413, "not_done"))
            self.assertTrue(curl(url, version) == (200, written.tag, value))

    def test_one_of_concurrent_conditional_writes_wins(self) -> None:
        urls = [f"{address}/kv/race" for address in self.cluster.addresses] * 4
        header = "If-None-Match: *"
        with ThreadPoolExecutor(len(urls)) as pool:
            for status in [201, 204]:
                writes = [pool.submit(put, url, b"", "-H", header) for url in urls]
                replies = sorted(write.result() for write in writes)
                self.assertEqual([it.status for it in replies], [status] + [412] * (len(urls) - 1))
                header = f"If-Match: {replies[0].tag}"

    def test_the_metrics_port_has_no_keys(self) -> None:
        self.assertEqual(put(f"{self.address}/kv/a", b"secret").status, 204)
        self.assertEqual(curl(self.cluster.metrics_urls["member-2"].replace("metrics", "kv/a")).status, 404)


class Settings(unittest.TestCase):
    def setUp(self) -> None:
        self.box = self.enterContext(Sandbox())

    def start_as_etcd(self, name: str, *options: str, **variables: str) -> tuple[str, str]:
        """Returns the URLs for clients and for metrics."""
        metrics = f"http://{self.box.address()}"
        variables["MOKV_SHARDS"] = os.environ.get("MOKV_SHARDS", "1")
        etcd = [os.environ["MOKV"], "etcd", *options]
        cluster = Cluster(self.box, [name], etcd, variables, listen_metrics_urls=metrics, data_dir=None).launch()
        return cluster.urls[name], metrics

    def test_the_route_exists_only_beside_the_gateway(self) -> None:
        client, metrics = self.start_as_etcd("on")
        self.assertEqual([put(f"{client}/kv/a", b"").status, curl(f"{client}/").status], [204, 302])
        for url in [metrics, *self.start_as_etcd("off", "--enable-grpc-gateway=false")]:
            for version in VERSIONS:
                replies = {put(f"{url}/kv/a", b"", version), curl(f"{url}/kv/a", version), curl(f"{url}/", version)}
                self.assertEqual(replies, {(404, "", b"404 page not found\n")})

    def test_permissions_and_the_audit_log_apply(self) -> None:
        log = self.box.directory / "audit"
        url, _ = self.start_as_etcd("users", "--bcrypt-cost=4", MOKV_AUDIT_LOG=str(log))
        for name in ["root", "alice"]:
            call(url, "auth/user/add", name=name, password="secret")
            call(url, "auth/role/add", name=name)
            call(url, "auth/user/grant", user=name, role=name)
        for kind in ["READ", "WRITE", "READWRITE"]:
            put(f"{url}/kv/{kind}", b"")
            call(url, "auth/role/grant", name="alice", perm={"permType": kind, "key": kind.encode()})
        call(url, "auth/enable")
        token = call(url, "auth/authenticate", name="alice", password="secret")["token"]
        self.assertEqual(curl(f"{url}/kv/READ").error(), (401, "not_done"))
        self.assertRegex(curl(f"{url}/kv/READ", "-i", "--oauth2-bearer", "bad").body, b"(?s) 401 .*Authenticate: Bearer")
        requests = [["--head"], ["-XPUT"], ["-XPUT", "-H", "If-Match: *"], ["-XDELETE"]]
        for key, statuses in [
            ("other", [403, 403, 403, 403]),
            ("READ", [200, 403, 403, 403]),
            ("WRITE", [403, 204, 403, 204]),
            ("READWRITE", [200, 204, 204, 204]),
        ]:
            self.assertEqual([curl(f"{url}/kv/{key}", "--oauth2-bearer", token, *it).status for it in requests], statuses)

        def audited() -> list[str]:
            lines = [json.loads(line) for line in log.read_text().split("\n")[:-1] if "READWRITE" in line]
            return [line["method"] for line in lines if line["user"] == "alice"]

        self.box.until("the writes are in the audit log", lambda: audited() == ["Put", "Txn", "DeleteRange"])

        self.assertRegex(curl(f"{url}/kv/READ", "-i", "-u", "alice:bad").body, b"(?s) 401 .*Authenticate: Bearer")
        queries = [("PUT", "ttl=60"), ("POST", "renew"), ("GET", "since=0"), ("GET", "prefix")]
        for key, statuses in [
            ("READ", [403, 403, 200, 403]),
            ("WRITE", [204, 204, 403, 403]),
            ("READWRITE", [204, 204, 200, 403]),
        ]:
            replies = [curl(f"{url}/kv/{key}?{query}", "-u", "alice:secret", "-X", verb) for verb, query in queries]
            self.assertEqual([reply.status for reply in replies], statuses)
        self.box.until("the put and the refusal are in the audit log", lambda: audited()[3:] == ["PutTtl", "ListKeys"])

    def test_a_stopping_member_ends_its_waits(self) -> None:
        url, metrics = self.start_as_etcd("stopping")
        with ThreadPoolExecutor() as pool:
            waits = [pool.submit(curl, f"{url}/kv/a?since=1&wait=1h", version) for version in VERSIONS]
            self.box.until("both wait", lambda: metric(metrics, "mokv_watchers") == len(waits))
            self.box.terminate("stopping")
            self.assertEqual({wait.result().error() for wait in waits}, {(503, "not_done")})

    def memory_of_idle_requests(self, name: str, request: str) -> float:
        """Returns the bytes for each of many open requests. They must outlast other writes, and end with their clients."""
        url, metrics = self.start_as_etcd(name, MOKV_MAX_MEMORY_BYTES="2Gi")
        put(f"{url}/kv/app/a?ttl=1h", b"")
        before = metric(metrics, "process_resident_memory_bytes")
        with ExitStack() as clients:
            for _ in range(WAITS):
                client = clients.enter_context(socket.create_connection((HOST, int(url.split(":")[2]))))
                client.sendall(request.encode())
            self.box.until("all are open", lambda: metric(metrics, "mokv_watchers") == WAITS)
            each_bytes = (metric(metrics, "process_resident_memory_bytes") - before) / WAITS
            print(f"{name}: {each_bytes:.0f} bytes each, {metric(metrics, 'process_cpu_seconds_total')} s of CPU")

            for _ in range(50):
                replies = [curl(f"{url}/kv/app/a?renew", "-XPOST"), put(f"{url}/kv/other", b"")]
                self.assertEqual([reply.status for reply in replies], [204, 204])
            self.box.until("the metrics have the writes", lambda: metric(metrics, "mokv_store_revision") == 52)
            self.assertEqual(metric(metrics, "mokv_watchers"), WAITS)

        self.box.until("the watchers are freed", lambda: metric(metrics, "mokv_watchers") == 0)
        self.box.until("only the scrape is connected", lambda: metric(metrics, "mokv_rpc_connections") <= 1)
        self.box.kill(name)
        return each_bytes

    def test_waits_cost_no_more_than_json_watches(self) -> None:
        _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
        body = '{"create_request":{"key":"YXBwLw==","range_end":"YXBwMA=="}}'
        watch = f"POST /v3/watch HTTP/1.1\r\nContent-Length: {len(body)}\r\n\r\n{body}"
        wait = "GET /kv/app/?prefix&since=2&wait=1h HTTP/1.1\r\n\r\n"
        self.assertLessEqual(self.memory_of_idle_requests("waits", wait), self.memory_of_idle_requests("watches", watch))

    def test_a_write_without_a_majority_has_an_unknown_outcome(self) -> None:
        store = Store(self.box)
        leader = store.wait_for_leader()
        url = f"https://{store.endpoints[leader]}/kv/a"
        tls = ["--cacert", self.box.ca, "--cert", store.certificate, "--key", store.key]
        self.assertEqual(put(url, b"1", *tls).status, 204)
        with self.box.paused([name for name in store.members if name != leader]):
            self.assertEqual(put(url, b"2", *tls, "-H", "Grpc-Timeout: 200m").error(), (504, "unknown"))


if __name__ == "__main__":
    unittest.main(verbosity=2)
