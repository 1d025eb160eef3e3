"""Runs the programs of docs/patterns.md with lost answers, late requests, rivals and crashes."""

import importlib
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from cluster import Cluster
from manual import DOCS, EXAMPLES, files
from sandbox import WAIT_LIMIT_S, Failed, Sandbox
from tutorial import STEP

CLIENTS = 4
# The least that a lease can have.
SHORT_TTL_S = 2
LONG_TTL_S = 3600
# With the argument `hang`, a worker takes one job and never finishes it.
WORKER = f"""
import signal, sys
import balance, jobs, kv

def handle(job_id, task):
    print("running", job_id, flush=True)
    if sys.argv[1:] == ["hang"]:
        signal.pause()
    balance.add(cluster, "app/paid", int(task), job_id)
    return "paid " + task

cluster = kv.Cluster()
jobs.work(cluster, handle, {SHORT_TTL_S})
"""

# Takes a client, and a name for its keys and ids.
Action = Callable[[Any, str], Any]


def write_programs(box: Sandbox) -> None:
    """Copies examples/recipes, and saves the listings of the manual beside those files."""
    for file in filter(Path.is_file, (EXAMPLES / "recipes").iterdir()):
        shutil.copy(file, box.directory)
    for name, text in (files("recipes.md") | files("patterns.md")).items():
        box.write(name, text)


def write_files(box: Sandbox) -> None:
    write_programs(box)
    (box.directory / "mokv").symlink_to(os.environ["MOKV"])


def mokv(cluster: Cluster, *arguments: str) -> str:
    command = [os.environ["MOKV"], f"--endpoints={','.join(cluster.addresses)}", f"--timeout={WAIT_LIMIT_S}s"]
    return subprocess.check_output([*command, *arguments], text=True)


class Unreliable:
    """Stands for `kv.Cluster`, and makes the faults that its retries can cause."""

    def __init__(self, cluster: Any, copies: int = 1, rival: Callable[[], object] = bool, rival_at: int = -1) -> None:
        """Sends each request `copies` times, and returns the last answer. Calls `rival` before the send `rival_at`."""
        self._cluster, self._copies, self._rival, self._rival_at = cluster, copies, rival, rival_at
        self.sent: list[tuple[tuple[Any, ...], dict[str, Any]]] = []

    def call(self, *arguments: Any, **options: Any) -> Any:
        for _ in range(self._copies):
            if len(self.sent) == self._rival_at:
                self._rival()
            self.sent.append((arguments, options))
            answer = self._cluster.call(*arguments, **options)
        return answer

    def deliver_again(self) -> None:
        """Applies all requests once more, like attempts that were delayed beyond their retries."""
        for arguments, options in self.sent:
            self._cluster.call(*arguments, **options)


class Programs(unittest.TestCase):
    """The programs run as a user who has only the prefix app/."""

    def setUp(self) -> None:
        self.box = self.enterContext(Sandbox())
        self.members = Cluster(self.box, bcrypt_cost=4).launch()
        for command in [
            "role add app",
            "role grant-permission app --prefix readwrite app/",
            "user add alice:secret",
            "user grant-role alice app",
            "user add root:secret",
            "auth enable",
        ]:
            mokv(self.members, *command.split())

        write_files(self.box)
        self.variables = {"MEMBERS": " ".join(self.members.urls.values()), "LOGIN": "alice:secret"}
        self.enterContext(mock.patch.dict(os.environ, self.variables))
        self.enterContext(mock.patch.object(sys, "path", [str(self.box.directory), *sys.path]))
        modules = ["kv", "txn", "balance", "counter", "jobs"]
        self.kv, self.txn, self.balance, self.counter, self.jobs = map(importlib.import_module, modules)
        self.cluster = self.connect()

    def connect(self) -> Any:
        cluster = self.kv.Cluster()
        for connection in cluster.members:
            self.addCleanup(connection.close)
        return cluster

    def read(self, key: str) -> Any:
        return self.txn.read(self.cluster, key)

    def values(self, prefix: str) -> dict[str, str]:
        items = json.loads(self.cluster.call("GET", f"{prefix}?prefix")[2])["items"]
        return {item["key"].removeprefix(prefix): item["value"] for item in items}

    def races(self, act: Action, rival: Action) -> Iterator[tuple[str, Unreliable, Any]]:
        """Runs `act` with `rival` before each of its sends in turn, with and without lost answers.

        Each run has a new name. Yields that name, the client of `act` and its result.
        """
        for copies in (1, 2):
            alone = Unreliable(self.cluster, copies)
            act(alone, f"alone-{copies}")
            for position in range(len(alone.sent)):
                name = f"{copies}-{position} ö?"
                client = Unreliable(self.cluster, copies, partial(rival, self.cluster, name), position)
                yield name, client, act(client, name)

    def kill_leaders(self, progress: Callable[[], int]) -> None:
        """Kills two leaders in turn, and each time waits for progress without it."""

        def has_reached(goal: int) -> bool:
            return progress() >= goal

        for _ in range(2):
            leader = self.box.until("a member leads", self.leader)
            self.box.kill(leader)
            self.box.until("the clients go on", partial(has_reached, progress() + 2 * CLIENTS))
            self.members.start(leader)
            self.members.wait_until_ready()

    def leader(self) -> str | None:
        rows = map(str.split, mokv(self.members, "servers").splitlines())
        return next((row[0] for row in rows if row[2] == "leader"), None)

    def add_ten(self, client: Any, name: str) -> Any:
        return self.balance.add(client, f"app/{name}", 10, name)

    def test_a_request_adds_once_beside_another(self) -> None:
        def add_one(client: Any, name: str) -> None:
            self.balance.add(client, f"app/{name}", 1, f"other {name}")

        for name, client, result in self.races(self.add_ten, add_one):
            client.deliver_again()
            self.assertIn(result, (10, 11))
            self.assertEqual(self.add_ten(self.cluster, name), result)
            self.assertEqual(self.read(f"app/{name}").value, "11")

    def test_a_request_adds_once_beside_its_own_retry(self) -> None:
        for name, _, result in self.races(self.add_ten, self.add_ten):
            self.assertEqual((result, self.read(f"app/{name}").value), (10, "10"))

    def test_an_event_counts_once(self) -> None:
        def count(event: str, client: Any, name: str) -> None:
            self.counter.count(client, f"app/{name}", event + name)

        for name, client, _ in self.races(partial(count, "first"), partial(count, "second")):
            client.deliver_again()
            self.assertEqual(self.read(f"app/{name}").version, 2)

    def test_a_window_admits_no_more_than_its_limit(self) -> None:
        admitted: list[str] = []

        def call(client: Any, name: str) -> None:
            admitted.extend([name for _ in range(4) if self.counter.admit(client, f"app/{name}", 3, LONG_TTL_S)])

        for name, _, _ in self.races(call, call):
            self.assertLessEqual(admitted.count(name), 3)
            self.assertEqual(self.read(f"app/{name}").version, 3)
        self.assertEqual(admitted.count("alone-1"), 3)

    def test_a_window_ends(self) -> None:
        def admit() -> Any:
            return self.counter.admit(self.cluster, "app/limit", 2, SHORT_TTL_S)

        self.box.until("the window is full", lambda: not admit())
        self.box.until("the next window begins", admit)

    def test_a_window_can_end_during_a_call(self) -> None:
        def call_twice(client: Any, name: str) -> bool:
            return all(self.counter.admit(client, f"app/{name}", 9, LONG_TTL_S) for _ in range(2))

        def expire(client: Any, name: str) -> None:
            self.txn.txn(client, [], [self.txn.delete(f"app/{name}")])

        for _, _, is_admitted in self.races(call_twice, expire):
            self.assertTrue(is_admitted)

    def test_sums_counts_and_limits_hold_while_leaders_are_killed(self) -> None:
        limit, is_over = 2 * CLIENTS, False
        # The window of each turn, and whether the turn was admitted.
        done: list[tuple[int, bool]] = []

        def client(number: int) -> None:
            cluster = self.connect()
            for turn in itertools.takewhile(lambda _: not is_over, itertools.count()):
                self.balance.add(cluster, "app/sum", 3, f"add-{number}-{turn}")
                self.counter.count(cluster, "app/count", f"count-{number}-{turn}")
                window = len(done) // (2 * limit)
                done.append((window, self.counter.admit(cluster, f"app/limits/{window}", limit, LONG_TTL_S)))

        with ThreadPoolExecutor(CLIENTS) as pool:
            clients = pool.map(client, range(CLIENTS))
            try:
                self.kill_leaders(lambda: len(done))
            finally:
                is_over = True
            list(clients)

        self.assertEqual((self.read("app/sum").value, self.read("app/count").version), (str(3 * len(done)), len(done)))
        self.assertEqual(max(done.count((window, True)) for window, _ in done), limit)

    def test_one_id_serves_several_keys(self) -> None:
        self.counter.count(self.cluster, "app/count", "order")
        sums = [self.balance.add(self.cluster, key, 3, "order") for key in ("app/from", "app/to")]
        self.counter.count(self.cluster, "app/other", "order")
        self.assertEqual((sums, self.read("app/to").value, self.read("app/other").version), ([3, 3], "3", 1))

    def test_a_slow_worker_leaves_the_claim_of_the_next(self) -> None:
        def slow(job_id: str, _task: str) -> str:
            self.txn.txn(self.cluster, [], [self.txn.put(self.jobs.CLAIMS + job_id, "next")])
            return "done"

        self.jobs.submit(self.cluster, "job", "task")
        self.jobs.attempt(self.cluster, "job", slow, LONG_TTL_S)
        self.assertEqual(self.values(self.jobs.CLAIMS), {"job": "next"})

    def test_a_job_keeps_its_first_result_and_never_returns(self) -> None:
        def slow(job_id: str, _task: str) -> str:
            self.assertFalse(self.jobs.attempt(self.cluster, job_id, lambda *_: "unclaimed", LONG_TTL_S))
            # The claim expires, and another worker finishes the job.
            self.txn.txn(self.cluster, [], [self.txn.delete(self.jobs.CLAIMS + job_id)])
            self.assertTrue(self.jobs.attempt(self.cluster, job_id, lambda *_: "first", LONG_TTL_S))
            return "second"

        producer, worker = Unreliable(self.cluster, copies=2), Unreliable(self.cluster)
        self.jobs.submit(producer, "job ö?", "task")
        self.jobs.attempt(worker, "job ö?", slow, LONG_TTL_S)
        producer.deliver_again()
        worker.deliver_again()
        # The late copy of the claim lasts only until it expires.
        [claim] = self.txn.call(self.cluster, "range", key=self.txn.encode(self.jobs.CLAIMS + "job ö?"))["kvs"]
        self.cluster.call("POST", "revoke", f'{{"ID": {claim["lease"]}}}'.encode(), root="/v3/lease/")
        # This worker has the job from an old list.
        self.jobs.attempt(self.cluster, "job ö?", lambda *_: self.fail("a finished job runs"), LONG_TTL_S)
        self.assertEqual((self.values("app/queue/"), self.values("app/results/")), ({}, {"job ö?": "first"}))

    def test_a_full_backlog_is_worked_off(self) -> None:
        for prefix, size in (("app/", "10200"), (self.jobs.JOBS, "10000")):
            mokv(self.members, "--user=root:secret", "quota", "set", prefix, size)
        # Each is charged 1,000 bytes. With its claim, and later its result, the team's prefix is full too.
        names = [f"job-{number}" for number in range(10)]
        for name in names:
            self.jobs.submit(self.cluster, name, "x" * (1000 - 128 - len(self.jobs.JOBS + name)))

        for name in names:
            self.assertTrue(self.jobs.attempt(self.cluster, name, lambda _, task: task, LONG_TTL_S))
        self.assertEqual((self.values("app/queue/"), sorted(self.values("app/results/"))), ({}, names))

    def test_each_job_gets_one_result_while_workers_and_leaders_are_killed(self) -> None:
        tasks: dict[str, int] = {}

        def submit(count: int) -> int:
            """Adds jobs, and returns the number of results."""
            for number in range(len(tasks), len(tasks) + count):
                tasks[f"{number:05}"] = number
                self.jobs.submit(self.cluster, f"{number:05}", str(number))
            return len(self.values("app/results/"))

        def start(name: str, *arguments: str) -> None:
            self.box.start(name, [sys.executable, "-Sc", WORKER, *arguments], **self.variables)

        # These are more than a page.
        submit(250)
        start("crashing", "hang")
        self.box.until("a worker has a job", lambda: "running 00000" in self.box.tail("crashing"))
        for number in range(CLIENTS):
            start(f"worker-{number}")
        self.box.kill("crashing")
        self.kill_leaders(lambda: submit(CLIENTS))
        self.box.kill("worker-0")

        self.box.until("the queue is empty", lambda: not self.values("app/queue/"))
        self.assertEqual(self.values("app/results/"), {name: f"paid {task}" for name, task in tasks.items()})
        self.assertEqual({self.read(f"app/results/{name}").version for name in tasks}, {1})
        self.assertEqual(self.read("app/paid").value, str(sum(tasks.values())))


class Commands(unittest.TestCase):
    def setUp(self) -> None:
        self.box = self.enterContext(Sandbox())
        write_files(self.box)

    def run_script(self, script: str, **variables: str) -> str:
        """Returns stdout and stderr, also of commands that fail."""
        path = f"{self.box.directory}:{Path(os.environ['LIBRARIES_PYTHON']).parent}:{os.environ['PATH']}"
        variables |= {"PATH": path, "HOME": str(self.box.directory)}
        command = ["bash", "-c", f"exec 2>&1\n{script}\ntrue"]
        return subprocess.check_output(
            command, cwd=self.box.directory, env=variables, input="", text=True, timeout=WAIT_LIMIT_S
        )

    def check_transcript(self, heading: str, **variables: str) -> None:
        """Compares the output of a section's commands, in which `...` stands for the rest of a line."""
        section = (DOCS / "patterns.md").read_text().split(f"## {heading}\n")[1].partition("\n## ")[0]
        commands, outputs = zip(*STEP.findall(section), strict=True)
        printed = self.run_script("\n".join(commands), **variables)
        printed, shown = (re.sub(r"127\.0\.0\.1:\d+", "ADDRESS", it.strip()) for it in (printed, "".join(outputs)))
        self.assertRegex(printed, "^" + ".*".join(map(re.escape, shown.split("..."))) + "$")

    def test_a_tenant_is_confined_to_its_prefix_and_its_quota(self) -> None:
        cluster = Cluster(self.box, ["member"], bcrypt_cost=4).launch()
        mokv(cluster, "user", "add", "root:secret")
        mokv(cluster, "auth", "enable")

        root = {"MOKV_USER": "root", "MOKV_PASSWORD_FILE": self.box.write("root.password", "secret")}
        self.check_transcript("Add a tenant", MOKV_ENDPOINTS=cluster.addresses[0], **root)
        self.assertEqual(mokv(cluster, "--user=root:secret", "set", "ads/large", "x" * 100_000), "OK\n")

    def test_a_command_gets_a_cluster(self) -> None:
        self.check_transcript("A cluster for tests")

    def test_the_fixture_gives_each_test_an_empty_cluster(self) -> None:
        self.assertIn("2 passed", self.run_script("pytest test_balance.py"))


def main() -> None:
    if not unittest.main(__name__, argv=sys.argv, exit=False, verbosity=2).result.wasSuccessful():
        raise Failed("a program of docs/patterns.md is wrong")


if __name__ == "__main__":
    main()
