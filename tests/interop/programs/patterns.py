"""Runs the programs of docs/patterns.md with lost answers, late requests, rivals and crashes."""

import base64
import importlib
import itertools
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import threading
import time
import unittest
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock
from urllib.request import Request

import mokv

from cluster import DIRECT, Cluster
from manual import DOCS, EXAMPLES, files
from sandbox import WAIT_LIMIT_S, Failed, Sandbox
from tutorial import STEP

# The directory of the Python package.
PACKAGE = str(Path(mokv.__file__).parents[1])
CLIENTS = 4
SHORT_TTL_S = 2
LONG_TTL_S = 3600
# Shorter than the rest of an idle worker, so that only a wake-up can end that in time.
PROMPT_S = 25
MAX_REQUESTS_PER_JOB = 7
# With the argument `hang`, a worker takes one job and never finishes it.
WORKER = f"""
import signal, sys
import balance, jobs, mokv

def handle(job_id, task):
    print("running", job_id, flush=True)
    if sys.argv[1:] == ["hang"]:
        signal.pause()
    balance.deposit(kv, "app/paid", int(task), job_id)
    return "paid " + task

kv = mokv.Client(decode=True)
jobs.work(kv, handle, {SHORT_TTL_S})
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


def run_mokv(cluster: Cluster, *arguments: str) -> str:
    command = [os.environ["MOKV"], f"--endpoints={','.join(cluster.addresses)}", f"--timeout={WAIT_LIMIT_S}s"]
    return subprocess.check_output([*command, *arguments], text=True)


class Stopped(Exception):
    """Ends the loop of a worker."""


class Unreliable:
    """Stands for a client, and makes the faults that retries can cause."""

    def __init__(self, kv: Any, copies: int = 1, rival: Callable[[], object] = bool, rival_at: int = -1) -> None:
        """Sends each request `copies` times, and returns the last answer. Calls `rival` before the send `rival_at`."""
        self._kv, self._copies, self._rival, self._rival_at = kv, copies, rival, rival_at
        self.sent: list[partial[Any]] = []

    def __getattr__(self, method: str) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            request = partial(getattr(self._kv, method), *arguments, **options)
            for _ in range(self._copies):
                if len(self.sent) == self._rival_at:
                    self._rival()
                self.sent.append(request)
                answer = request()
            return answer

        return call

    def deliver_again(self) -> None:
        """Applies all requests once more, like attempts that were delayed beyond their retries."""
        for request in self.sent:
            request()


class ProgramTest(unittest.TestCase):
    """The programs run as a user who has only the prefix app/, and its receipts."""

    def setUp(self) -> None:
        self.box = self.enterContext(Sandbox())
        self.members = Cluster(self.box, bcrypt_cost=4).launch()
        for command in [
            "role add app",
            "role grant-permission app --prefix readwrite app/",
            "role grant-permission app --prefix readwrite mokv/receipts/app/",
            "user add alice:secret",
            "user grant-role alice app",
            "user add root:secret",
            "auth enable",
        ]:
            run_mokv(self.members, *command.split())

        write_files(self.box)
        self.variables = {"MOKV_ENDPOINTS": ",".join(self.members.addresses), "MOKV_USER": "alice:secret"}
        self.enterContext(mock.patch.object(sys, "path", [str(self.box.directory), *sys.path]))
        self.limit, self.sessions = map(importlib.import_module, ["limit", "sessions"])
        self.balance, self.jobs = map(importlib.import_module, ["balance", "jobs"])
        self.kv = self.enterContext(
            mokv.Client(self.members.addresses, decode=True, timeout=PROMPT_S, user="alice", password="secret")
        )

    def write(self, values: dict[str, str]) -> None:
        for batch in itertools.batched(values.items(), 128, strict=False):
            self.kv.txn(then=itertools.starmap(mokv.Put, batch))

    def post(self, path: str, **request: object) -> Any:
        """Makes a call of etcd's API as root."""
        root = {"Authorization": "Basic " + base64.b64encode(b"root:secret").decode()}
        url = f"{self.members.urls[self.members.members[0]]}/v3/{path}"
        with DIRECT.open(Request(url, json.dumps(request).encode(), root), timeout=WAIT_LIMIT_S) as response:
            return json.load(response)

    def leases_after_compaction(self) -> Any:
        self.post("kv/compaction", revision=self.kv.txn(then=[mokv.Get("app/any")]).revision)
        return self.post("lease/leases").get("leases", [])

    def values(self, prefix: str) -> dict[str, str]:
        return {entry.key.removeprefix(prefix): entry.value for entry in self.balance.retry(self.kv.get_prefix, prefix)}

    def races(self, act: Action, rival: Action) -> Iterator[tuple[str, Unreliable, Any]]:
        """Runs `act` with `rival` before each of its sends in turn, with and without lost answers.

        Each run has a new name. Yields that name, the client of `act` and its result.
        """
        for copies in (1, 2):
            alone = Unreliable(self.kv, copies)
            act(alone, f"alone-{copies}")
            for position in range(len(alone.sent)):
                name = f"{copies}-{position} ö?"
                client = Unreliable(self.kv, copies, partial(rival, self.kv, name), position)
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
        rows = map(str.split, run_mokv(self.members, "servers").splitlines())
        return next((row[0] for row in rows if row[2] == "leader"), None)


class Counters(ProgramTest):
    def deposit_ten(self, client: Any, name: str) -> Any:
        return self.balance.deposit(client, f"app/{name}", 10, name)

    def test_a_deposit_adds_once_beside_another(self) -> None:
        def deposit_one(client: Any, name: str) -> None:
            self.balance.deposit(client, f"app/{name}", 1, f"other {name}")

        for name, client, result in self.races(self.deposit_ten, deposit_one):
            client.deliver_again()
            self.assertIn(result, (10, 11))
            self.assertEqual((self.deposit_ten(self.kv, name), self.kv.get(f"app/{name}")), (result, "11"))

    def test_a_deposit_adds_once_beside_its_own_retry(self) -> None:
        for name, _, result in self.races(self.deposit_ten, self.deposit_ten):
            self.assertEqual((result, self.kv.get(f"app/{name}")), (10, "10"))

    def test_only_one_of_two_withdrawals_gets_the_balance(self) -> None:
        answers: dict[str, list[bool]] = {}

        def withdraw(order: str, client: Any, name: str) -> None:
            self.deposit_ten(self.kv, name)
            answers.setdefault(name, []).append(self.balance.withdraw(client, f"app/{name}", 10, order + name))

        for name, client, _ in self.races(partial(withdraw, "first"), partial(withdraw, "second")):
            self.assertEqual((sorted(answers[name]), self.kv.get(f"app/{name}")), ([False, True], "0"))
            # A late attempt takes nothing, even if it was refused and the balance covers it again.
            self.balance.deposit(self.kv, f"app/{name}", 10, f"refill {name}")
            client.deliver_again()
            self.assertEqual(self.kv.get(f"app/{name}"), "10")

    def test_one_id_serves_several_keys(self) -> None:
        self.write({"app/from": "5"})
        self.assertTrue(self.balance.withdraw(self.kv, "app/from", 3, "order"))
        self.assertEqual((self.balance.deposit(self.kv, "app/to", 3, "order"), self.kv.get("app/from")), (3, "2"))

    def test_receipts_last_a_day(self) -> None:
        self.balance.deposit(self.kv, "app/sum", 3, "deposit")
        answers = [self.balance.withdraw(self.kv, "app/sum", 2, name) for name in ("paid", "refused")]
        self.assertEqual(answers, [True, False])

        receipts = self.kv.get_prefix("mokv/receipts/app/")
        self.assertEqual([round(self.kv.ttl(receipt.key) / 3600) for receipt in receipts], [24] * 3)

    def test_a_window_admits_no_more_than_its_limit(self) -> None:
        admitted: list[str] = []

        def call(client: Any, name: str) -> None:
            admitted.extend([name for _ in range(4) if self.limit.admit(client, f"app/{name}", 3, LONG_TTL_S)])

        for name, _, _ in self.races(call, call):
            self.assertLessEqual(admitted.count(name), 3)
            self.assertEqual(self.kv.get(f"app/{name}"), "3")
        self.assertEqual(admitted.count("alone-1"), 3)

    def test_a_window_of_one_second_admits_ten_calls_a_second(self) -> None:
        windows, began = 5, time.monotonic()
        admitted_at: list[float] = []
        while len(admitted_at) <= 10 * windows:
            self.assertLess(time.monotonic() - began, WAIT_LIMIT_S)
            if self.limit.admit(self.kv, "app/limit", 10, seconds=1):
                admitted_at.append(time.monotonic())

        self.assertGreaterEqual(admitted_at[-1] - began, windows)
        # The median ignores a stall of the machine, and the grace period of the first leader.
        lengths = [end - start for start, end in itertools.pairwise(admitted_at[::10])]
        self.assertLess(statistics.median(lengths), 1.25, lengths)

    def test_sums_and_limits_hold_while_leaders_are_killed(self) -> None:
        limit, is_over = 2 * CLIENTS, False
        # The window of each turn, and whether the turn was admitted.
        done: list[tuple[int, bool]] = []

        def client(number: int) -> None:
            for turn in itertools.takewhile(lambda _: not is_over, itertools.count()):
                self.balance.deposit(self.kv, "app/sum", 5, f"deposit-{number}-{turn}")
                self.assertTrue(self.balance.withdraw(self.kv, "app/sum", 2, f"withdraw-{number}-{turn}"))
                window = len(done) // (2 * limit)
                key = f"app/limits/{window}"
                done.append((window, self.balance.retry(self.limit.admit, self.kv, key, limit, LONG_TTL_S)))

        with ThreadPoolExecutor(CLIENTS) as pool:
            clients = pool.map(client, range(CLIENTS))
            try:
                self.kill_leaders(lambda: len(done))
            finally:
                is_over = True
            list(clients)

        self.assertEqual(self.kv.get("app/sum"), str(3 * len(done)))
        self.assertEqual(max(Counter(window for window, is_admitted in done if is_admitted).values()), limit)


class Sessions(ProgramTest):
    def test_each_step_takes_one_request_and_a_logout_leaves_nothing(self) -> None:
        client = Unreliable(self.kv)
        token = self.sessions.log_in(client, "zoë")
        self.assertEqual(self.sessions.user_of(client, token), "zoë")
        self.sessions.log_out(client, token)
        self.assertEqual(len(client.sent), 3)
        self.assertNotIn(token, str(client.sent))

        self.assertIsNone(self.sessions.user_of(self.kv, token))
        self.assertEqual((self.values("app/"), self.leases_after_compaction()), ({}, []))

    def test_a_session_lasts_while_it_is_used(self) -> None:
        used, unused = (self.sessions.log_in(self.kv, user, 2 * SHORT_TTL_S) for user in ("ann", "bob"))

        def has_outlived_the_later_session() -> bool:
            is_alone = self.kv.get(self.sessions.key(unused)) is None
            self.assertEqual(self.sessions.user_of(self.kv, used), "ann")
            return is_alone

        self.box.until("the unused session ends", has_outlived_the_later_session)
        self.box.until("the other session ends too", lambda: not self.values("app/sessions/"))
        self.assertIsNone(self.sessions.user_of(self.kv, used))

    def test_a_late_renewal_does_not_undo_a_logout(self) -> None:
        token, reader = self.sessions.log_in(self.kv, "ann"), Unreliable(self.kv)
        self.assertEqual(self.sessions.user_of(reader, token), "ann")
        self.sessions.log_out(self.kv, token)
        reader.deliver_again()
        self.assertIsNone(self.sessions.user_of(self.kv, token))


class Queue(ProgramTest):
    @contextmanager
    def workers(self, count: int, handle: Callable[[str, str], str]) -> Iterator[list[str]]:
        """Runs workers in threads. Yields a list that gets the method of each of their requests."""
        methods: list[str] = []
        is_over = False

        def call(method: str, *arguments: Any, **options: Any) -> Any:
            if is_over:
                raise Stopped
            methods.append(method)
            return getattr(self.kv, method)(*arguments, **options)

        def work() -> None:
            with suppress(Stopped):
                self.jobs.work(SimpleNamespace(txn=partial(call, "txn"), watch=partial(call, "watch")), handle)

        with ThreadPoolExecutor(count) as pool:
            workers = [pool.submit(work) for _ in range(count)]
            try:
                yield methods
            finally:
                is_over = True
                self.kv.delete_prefix(self.jobs.IDLE)
                for worker in workers:
                    worker.result()

    def work_off(self, workers: int, job_ids: list[str]) -> tuple[list[str], int]:
        """Returns the jobs in the order in which they began, and the number of the workers' requests."""
        begun: list[str] = []

        def handle(job_id: str, task: str) -> str:
            begun.append(job_id)
            return task

        self.kv.delete_prefix("app/")
        self.write({self.jobs.JOBS + job_id: "task" for job_id in job_ids})
        with self.workers(workers, handle) as methods:
            self.box.until("all jobs are done", lambda: not self.values(self.jobs.JOBS))
        return begun, len(methods)

    def test_one_worker_takes_the_jobs_in_order(self) -> None:
        job_ids = [f"{number:03}" for number in range(20)]
        self.assertEqual(self.work_off(1, job_ids)[0], job_ids)

    def test_the_requests_for_a_job_do_not_grow_with_the_workers(self) -> None:
        job_ids = [f"{number:03}" for number in range(400)]
        for workers in (1, 8, 32, 100):
            with self.subTest(workers=workers):
                begun, requests = self.work_off(workers, job_ids)
                self.assertEqual(sorted(begun), job_ids)
                self.assertLessEqual(requests / len(job_ids), MAX_REQUESTS_PER_JOB)

    def test_a_job_wakes_one_of_a_hundred_idle_workers(self) -> None:
        with self.workers(100, lambda *_: "done") as methods:
            self.box.until("all workers wait", lambda: methods.count("watch") == 100)
            self.assertEqual(len(methods), 300)
            methods.clear()

            self.jobs.submit(self.kv, "job", "task")
            self.box.until("a worker waits again", lambda: "watch" in methods, PROMPT_S)
            self.assertEqual(self.values("app/results/"), {"job": "done"})
            self.assertLessEqual(len(methods), MAX_REQUESTS_PER_JOB)

    def test_simultaneous_jobs_wake_a_worker_each(self) -> None:
        all_run = threading.Barrier(8, timeout=PROMPT_S)
        with self.workers(8, lambda *_: str(all_run.wait())) as methods, ThreadPoolExecutor(8) as producers:
            self.box.until("all workers wait", lambda: methods.count("watch") == 8)
            list(producers.map(lambda job_id: self.jobs.submit(self.kv, job_id, "task"), "abcdefgh"))
            self.box.until("all jobs are done", lambda: len(self.values("app/results/")) == 8, PROMPT_S)

    def test_a_worker_that_becomes_idle_misses_no_job(self) -> None:
        # Before it waits, a worker lists the jobs and puts its key.
        for position in range(3):
            self.kv.delete_prefix("app/")
            submit = partial(self.jobs.submit, self.kv, "job", "task")
            client, began = Unreliable(self.kv, rival=submit, rival_at=position), time.monotonic()
            with self.assertRaises(Stopped):
                self.jobs.work(client, mock.Mock(side_effect=Stopped))
            self.assertLess(time.monotonic() - began, PROMPT_S)

    def test_an_idle_worker_takes_over_the_job_of_a_dead_one(self) -> None:
        self.jobs.submit(self.kv, "job", "task")
        crash, next_handle = mock.Mock(side_effect=Stopped), mock.Mock(side_effect=Stopped)
        for handle in (crash, next_handle):
            with self.assertRaises(Stopped):
                self.jobs.work(self.kv, handle, SHORT_TTL_S)
            handle.assert_called_once_with("job", "task")

    def test_a_stale_worker_cannot_finish_a_job_that_was_taken_over(self) -> None:
        def slow(job_id: str, _task: str) -> str:
            self.write({self.jobs.CLAIMS + job_id: "next"})
            return "stale"

        self.jobs.submit(self.kv, "job", "task")
        self.jobs.attempt(self.kv, ["job"], slow, LONG_TTL_S)
        self.assertEqual(self.values("app/"), {"queue/claims/job": "next", "queue/jobs/job": "task"})

    def test_a_slow_worker_finishes_a_job_that_was_not_taken_over(self) -> None:
        def slow(job_id: str, _task: str) -> str:
            self.kv.delete(self.jobs.CLAIMS + job_id)
            return "late"

        self.jobs.submit(self.kv, "job", "task")
        self.jobs.attempt(self.kv, ["job"], slow, LONG_TTL_S)
        self.assertEqual(self.values("app/"), {"results/job": "late"})

    def test_a_job_keeps_its_first_result_and_never_returns(self) -> None:
        def slow(job_id: str, _task: str) -> str:
            self.jobs.attempt(self.kv, [job_id], lambda *_: self.fail("a claimed job runs"), LONG_TTL_S)
            # The claim expires, and another worker finishes the job.
            self.kv.delete(self.jobs.CLAIMS + job_id)
            self.jobs.attempt(self.kv, [job_id], lambda *_: "first", LONG_TTL_S)
            return "second"

        producer, worker = Unreliable(self.kv, copies=2), Unreliable(self.kv)
        self.jobs.submit(producer, "job ö?", "task")
        self.jobs.attempt(worker, ["job ö?"], slow, LONG_TTL_S)
        producer.deliver_again()
        worker.deliver_again()
        # This worker has the job from an old list.
        self.jobs.attempt(self.kv, ["job ö?"], lambda *_: self.fail("a finished job runs"), LONG_TTL_S)
        self.assertEqual((self.values("app/"), self.leases_after_compaction()), ({"results/job ö?": "first"}, []))

    def test_a_full_backlog_is_worked_off(self) -> None:
        for prefix, size in (("app/", "10200"), (self.jobs.JOBS, "10000")):
            run_mokv(self.members, "--user=root:secret", "quota", "set", prefix, size)
        # Each is charged 1,000 bytes. With its claim, and later its result, the team's prefix is full too.
        names = [f"job-{number}" for number in range(10)]
        for name in names:
            self.jobs.submit(self.kv, name, "x" * (1000 - 128 - len(self.jobs.JOBS + name)))

        for _ in names:
            self.jobs.attempt(self.kv, names, lambda _, task: task, LONG_TTL_S)
        self.assertEqual((self.values("app/queue/"), sorted(self.values("app/results/"))), ({}, names))

    def test_each_job_gets_one_result_while_workers_and_leaders_are_killed(self) -> None:
        tasks: dict[str, int] = {}

        def submit(count: int) -> int:
            """Adds jobs, and returns the number of results."""
            for number in range(len(tasks), len(tasks) + count):
                tasks[f"{number:05}"] = number
                self.jobs.submit(self.kv, f"{number:05}", str(number))
            return len(self.values("app/results/"))

        def start(name: str, *arguments: str) -> None:
            self.box.start(name, [sys.executable, "-Sc", WORKER, *arguments], PYTHONPATH=PACKAGE, **self.variables)

        # These are more than a page.
        submit(250)
        start("crashing", "hang")
        self.box.until("a worker has a job", lambda: "running 00000" in self.box.tail("crashing"))
        for number in range(CLIENTS):
            start(f"worker-{number}")
        self.box.kill("crashing")
        self.kill_leaders(lambda: submit(CLIENTS))
        self.box.kill("worker-0")

        self.box.until("all jobs are done", lambda: not self.values(self.jobs.JOBS))
        self.assertEqual(self.values(self.jobs.CLAIMS), {})
        self.assertEqual(self.values("app/results/"), {name: f"paid {task}" for name, task in tasks.items()})
        self.assertEqual({result.version for result in self.kv.get_prefix("app/results/")}, {1})
        self.assertEqual(self.kv.get("app/paid"), str(sum(tasks.values())))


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
        commands, outputs = zip(*STEP.findall(section.replace("localhost:8400", "'$MOKV_ENDPOINTS'")), strict=True)
        printed = self.run_script("\n".join(commands), **variables)
        printed, shown = (re.sub(r"127\.0\.0\.1:\d+", "ADDRESS", it.strip()) for it in (printed, "".join(outputs)))
        self.assertRegex(printed, "^" + ".*".join(map(re.escape, shown.split("..."))) + "$")

    def test_a_counter_keeps_its_bound(self) -> None:
        cluster = Cluster(self.box, ["member"]).launch()
        self.check_transcript("A counter", MOKV_ENDPOINTS=cluster.addresses[0])

    def test_a_repeated_transaction_over_http_adds_once(self) -> None:
        cluster = Cluster(self.box, ["member"]).launch()
        self.check_transcript("Transactions over HTTP", MOKV_ENDPOINTS=cluster.addresses[0])

    def test_a_tenant_is_confined_to_its_prefix_and_its_quota(self) -> None:
        cluster = Cluster(self.box, ["member"], bcrypt_cost=4).launch()
        run_mokv(cluster, "user", "add", "root:secret")
        run_mokv(cluster, "auth", "enable")

        root = {"MOKV_USER": "root", "MOKV_PASSWORD_FILE": self.box.write("root.password", "secret")}
        self.check_transcript("Add a tenant", MOKV_ENDPOINTS=cluster.addresses[0], **root)
        self.assertEqual(run_mokv(cluster, "--user=root:secret", "set", "ads/large", "x" * 100_000), "OK\n")

    def test_a_command_gets_a_cluster(self) -> None:
        self.check_transcript("A cluster for tests")

    def test_the_fixture_gives_each_test_an_empty_cluster(self) -> None:
        self.assertIn("2 passed", self.run_script("pytest -p mokv.testing test_balance.py", PYTHONPATH=PACKAGE))


def main() -> None:
    if not unittest.main(__name__, argv=sys.argv, exit=False, verbosity=2).result.wasSuccessful():
        raise Failed("a program of docs/patterns.md is wrong")


if __name__ == "__main__":
    main()
