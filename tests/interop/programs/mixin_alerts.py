"""Has promtool evaluate the unchanged alerts of etcd's mixin on the metrics of real members with etcd's flags.

The alerts wait for up to 20 minutes. So each state is measured for some seconds, and promtool gets half an hour in
which the counters go on rising at the measured rates.
"""

import contextlib
import itertools
import json
import os
import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import MEMBERS, Cluster
from sandbox import WAIT_LIMIT_S, Failed, Sandbox, sandbox

MEASURE_S = 8
SCRAPE_INTERVAL_S = 15
MINUTES = 30
SLOW_FLUSH = "700ms"
JOB = "etcd"
RULES = "((import 'config.libsonnet') + (import 'alerts/alerts.libsonnet')).prometheusAlerts"
SAMPLE = re.compile(r"^(\w+)(?:\{(.*)\})? (\S+)$", re.MULTILINE)
GAUGE = re.compile(r"^# TYPE (\w+) gauge$", re.MULTILINE)


class Monitored(Cluster):
    def __init__(self, box: Sandbox) -> None:
        etcd = box.directory / "etcd"
        etcd.symlink_to(os.environ["MOKV"])
        # On epoll a durable write is a system call, which strace can delay.
        super().__init__(box, etcd=[str(etcd)], variables={"MOKV_IO": "epoll"}, data_dir=None)
        self.launch(self.put, WAIT_LIMIT_S)

    def put(self, member: str) -> str:
        return self.fetch(member, "/v3/kv/put", b'{"key": "a2V5"}', MEASURE_S)

    def has_leader(self, member: str) -> bool:
        return "\netcd_server_has_leader 1" in self.fetch(member, "/metrics")

    def series(self, member: str) -> dict[str, str]:
        """Measures a member under writes, and returns its series in promtool's notation."""
        target, steps = f'job="{JOB}",instance="{member}"', MINUTES * 60 // SCRAPE_INTERVAL_S
        if member not in self._box.processes:
            return {f"up{{{target}}}": f"0x{steps}"}
        before = {(name, labels): float(value) for name, labels, value in SAMPLE.findall(self.fetch(member, "/metrics"))}
        began = time.monotonic()
        while time.monotonic() - began < MEASURE_S:
            with contextlib.suppress(OSError):
                self.put(member)
            time.sleep(0.05)
        after, scale = self.fetch(member, "/metrics"), SCRAPE_INTERVAL_S / (time.monotonic() - began)
        series, gauges = {f"up{{{target}}}": f"1x{steps}"}, set(GAUGE.findall(after))
        for name, labels, value in SAMPLE.findall(after):
            if name.startswith(("etcd_", "grpc_", "process_")):
                rise = 0 if name in gauges else (float(value) - before.get((name, labels), 0)) * scale
                series[f"{name}{{{target},{labels}}}"] = f"{float(value):f}+{rise:f}x{steps}"
        return series

    def expect(self, state: str, firing: set[str], possible: frozenset[str] = frozenset()) -> None:
        """Fails unless the alerts `firing` fire, and no other but those that are `possible`."""
        with ThreadPoolExecutor() as pool:
            series = list(itertools.chain.from_iterable(it.items() for it in pool.map(self.series, MEMBERS)))
        check = {
            "expr": f'group by (alertname) (ALERTS{{alertstate="firing",alertname!~"{"|".join(possible)}"}})',
            "eval_time": f"{MINUTES}m",
            "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in firing],
        }
        inputs = [{"series": name, "values": values} for name, values in series]
        test = {"interval": f"{SCRAPE_INTERVAL_S}s", "input_series": inputs, "promql_expr_test": [check]}
        file = self._box.write("test.yaml", json.dumps({"rule_files": ["rules.yaml"], "tests": [test]}))
        ran = subprocess.run([os.environ["PROMTOOL"], "test", "rules", file], capture_output=True, text=True, check=False)
        if ran.returncode:
            raise Failed(f"{state}: {ran.stdout}{ran.stderr}")
        print(f"{state}: {', '.join(sorted(firing)) or 'no alert'}")


def main() -> None:
    with sandbox("mixin-alerts") as box:
        rules = subprocess.check_output(["jsonnet", "--exec", RULES], cwd=Path(os.environ["MIXIN"]), text=True)
        box.write("rules.yaml", rules)
        cluster = Monitored(box)
        cluster.expect("healthy", set())

        processes = [f"--attach={box.processes[name].pid}" for name in MEMBERS]
        delay = ["--trace=pwrite64", f"--inject=pwrite64:delay_exit={SLOW_FLUSH}"]
        box.start("strace", ["strace", "--follow-forks", *delay, *processes])
        box.until("strace is attached", lambda: box.log("strace").read_text().count(" attached") >= len(MEMBERS))
        cluster.expect("slow disks", {"etcdHighFsyncDurations"}, frozenset({"etcdHighCommitDurations", "etcdGRPCRequestsSlow"}))
        box.kill("strace")

        box.kill(MEMBERS[0])
        box.until("two members serve", lambda: all(cluster.put(name) for name in MEMBERS[1:]))
        cluster.expect("a member is down", {"etcdMembersDown"})

        box.kill(MEMBERS[1])
        box.until("the last member has no leader", lambda: not cluster.has_leader(MEMBERS[2]))
        # Without a majority, writes fail at once. How many do depends on the speed of this machine.
        failures = frozenset({"etcdHighNumberOfFailedGRPCRequests", "etcdHighNumberOfFailedProposals", "etcdGRPCRequestsSlow"})
        cluster.expect("two members are down", {"etcdMembersDown", "etcdInsufficientMembers", "etcdNoLeader"}, failures)


if __name__ == "__main__":
    main()
