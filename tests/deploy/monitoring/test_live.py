"""A real cluster under load: what it exports is what the dashboard, the alerts and the docs name."""

import os
import re
import subprocess
import unittest

import contract_pb2 as pb
import contract_pb2_grpc
import grpc

import dashboard
from cluster import DIRECT, Cluster
from sandbox import HOST, Sandbox, until
from test_files import ALERTS

METRICS_DOC = dashboard.ROOT / "docs/reference/metrics.md"
WRITES = 500
PUBLISH_DEADLINE_S = 10


def scrape(url):
    with DIRECT.open(url, timeout=5) as answer:
        return answer.read().decode()


def samples(text):
    """Every sample of a scrape, by its name and labels."""
    lines = (line for line in text.splitlines() if not line.startswith("#"))
    return {name: float(value) for name, value in (line.rsplit(" ", 1) for line in lines)}


def names(text):
    return set(re.findall(r"\b(?:mokv|process)_[a-z0-9_]+", text))


class Live(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.box = cls.enterClassContext(Sandbox())
        cls.cluster = Cluster(cls.box).launch()
        options = [f"--endpoints={cls.cluster.addresses[0]}", "--timeout=1m"]
        subprocess.run([os.environ["MOKV"], "quota", "set", "key-", "1Mi", *options], check=True)
        cls.load()
        cls.scrapes = until("all members count a read", cls.published_scrapes, PUBLISH_DEADLINE_S)
        cls.all_scrapes = [*cls.scrapes, cls.scrape_an_archiver(), cls.scrape_with_tls()]

    @classmethod
    def load(cls):
        """Writes and reads through every member."""
        for address in cls.cluster.addresses:
            with grpc.insecure_channel(address) as channel:
                client = contract_pb2_grpc.KVStub(channel)
                writes = [
                    client.Set.future(pb.SetRequest(key=f"key-{number}", value=b"value"), timeout=10)
                    for number in range(WRITES)
                ]
                for write in writes:
                    write.result()
                client.Get(pb.GetRequest(key="key-0"), timeout=10)

    @classmethod
    def published_scrapes(cls):
        """Executors publish what they count a few times a second, so a scrape may come too early."""
        scrapes = [scrape(url) for url in cls.cluster.metrics_urls.values()]
        done = [samples(text).get('mokv_rpc_requests_total{code="OK",method="Get"}') for text in scrapes]
        return scrapes if all(done) else None

    @classmethod
    def scrape_an_archiver(cls):
        address = cls.box.address()
        options = [f"--metrics-addr={address}", f"--endpoints={cls.cluster.addresses[0]}"]
        cls.box.start("archiver", [os.environ["MOKV"], "archive", "run", "archive", *options])
        # It listens before it prints its first line.
        cls.box.until("the archiver listens", cls.box.log("archiver").read_text)
        return scrape(f"http://{address}/metrics")

    @classmethod
    def scrape_with_tls(cls):
        base = cls.box.port(3)
        ports = [f"--base-port={base}", f"--metrics-base-port={base + 2}"]
        cls.box.start("dev", [os.environ["MOKV"], "dev", "--tls", "--nodes=1", "--data-dir=tls", *ports])
        try:
            # It proposes commands once the member is ready.
            cls.box.until("`mokv dev` is ready", lambda: "greeting" in cls.box.log("dev").read_text())
            return scrape(f"http://{HOST}:{base + 2}/metrics")
        finally:
            cls.box.terminate("dev")

    def test_promtool_finds_no_fault_with_a_scrape(self):
        for text in self.all_scrapes:
            check = [os.environ["PROMTOOL"], "check", "metrics"]
            done = subprocess.run(check, input=text, capture_output=True, text=True)
            self.assertEqual((done.returncode, done.stdout + done.stderr), (0, ""))

    def test_everything_that_the_dashboard_and_the_alerts_ask_for_is_there(self):
        exported = set()
        for text in self.all_scrapes:
            exported |= {sample.split("{")[0] for sample in samples(text)}
        asked = names(ALERTS.read_text())
        for panel in dashboard.panels(dashboard.load()):
            for expression in dashboard.queries(panel):
                asked |= names(expression)
        self.assertEqual(asked - exported, set())

    def test_the_docs_list_every_metric_and_no_other(self):
        exported = set()
        for text in self.all_scrapes:
            exported |= set(re.findall(r"^# HELP (\S+)", text, re.M))
        listed = set(re.findall(r"^\| `(\w+)`", METRICS_DOC.read_text(), re.M))
        self.assertEqual(listed, exported)

    def test_what_clients_did_is_counted_where_they_did_it(self):
        for text in self.scrapes:
            found = samples(text)
            self.assertEqual(found['mokv_rpc_requests_total{code="OK",method="Set"}'], WRITES)
            self.assertEqual(found['mokv_rpc_request_duration_seconds_count{method="Set"}'], WRITES)
            self.assertEqual(found["mokv_store_keys"], WRITES)
            self.assertGreater(found["mokv_wal_fsync_duration_seconds_count"], 0)

        # The command may have sent the quota through any member.
        proposals = sorted(samples(text)["mokv_raft_proposals_committed_total"] for text in self.scrapes)
        self.assertEqual(proposals, [WRITES, WRITES, WRITES + 1])

    def test_all_members_report_the_same_use_of_a_quota(self):
        used = sum(len(f"key-{number}value") + 128 for number in range(WRITES))
        for found in map(samples, self.scrapes):
            self.assertEqual(found['mokv_prefix_size_bytes{prefix="key-"}'], used)
            self.assertEqual(found['mokv_prefix_quota_bytes{prefix="key-"}'], 1 << 20)

    def test_one_server_leads_and_sees_the_two_others(self):
        found = [samples(text) for text in self.scrapes]
        leaders = [each for each in found if each['mokv_raft_role{role="leader"}'] == 1]
        self.assertEqual(len(leaders), 1)
        self.assertEqual(leaders[0]["mokv_raft_failures_tolerated"], 1)
        lags = [sample for sample in leaders[0] if sample.startswith("mokv_raft_follower_lag_entries")]
        self.assertEqual(len(lags), 2)
        for each in found:
            self.assertEqual(each["mokv_raft_has_leader"], 1)
            self.assertEqual(each['mokv_gossip_members{state="alive"}'], 3)
