"""Keeps adds, a watch, a cache and a lock going through failures of a three-member cluster."""

import asyncio
import itertools
import shutil
import subprocess
from contextlib import suppress

import mokv
import pytest
from support import LIMIT_S, Servers

TASKS = 4


class Workload:
    """Its tasks add to `n` with idempotency keys, watch `n`, and increment `guarded` under a lock."""

    def __init__(self, client):
        self.client, self.is_over = client, False
        self.sums, self.watched, self.guarded = [], [], []

    def progress(self):
        return len(self.sums), len(self.watched), len(self.guarded)

    async def add(self, task):
        for turn in itertools.takewhile(lambda _: not self.is_over, itertools.count()):
            while True:
                with suppress(mokv.UnavailableError, mokv.OutcomeUnknownError):
                    self.sums.append(await self.client.add("n", idempotency_key=f"{task}/{turn}"))
                    break
            # Limits the load, so that other tests can share the machine.
            await asyncio.sleep(0.1)

    async def hold(self):
        """Reads and writes without a comparison, so two holders that pass the fence would write the same number."""
        while not self.is_over:
            with suppress(mokv.UnavailableError, mokv.OutcomeUnknownError, mokv.LockLostError):
                async with self.client.lock("lock", ttl=2) as lock:
                    number = int(await self.client.get("guarded") or 0) + 1
                    await asyncio.sleep(0.05)
                    if await self.client.txn([lock.fence], [mokv.Put("guarded", str(number))]):
                        self.guarded.append((number, lock.revision))

    async def watch(self, events):
        async for event in events:
            self.watched.append(int(event.value))


def inject_faults(cluster, workload):
    def wait_for_progress():
        goals = [count + 2 for count in workload.progress()]
        cluster.box.until("all tasks make progress", lambda: all(map(int.__ge__, workload.progress(), goals)))

    wait_for_progress()
    leader = cluster.leader()
    cluster.box.kill(leader)
    wait_for_progress()
    cluster.start(leader)

    # One of them is the leader, and one has the watch.
    for member in cluster.members:
        cluster.wait_until_ready(limit_s=LIMIT_S)
        with cluster.frozen(member):
            wait_for_progress()

    cluster.stop()
    cluster.launch(limit_s=LIMIT_S)
    wait_for_progress()


@pytest.fixture(scope="module")
def cluster():
    with Servers() as servers:
        yield servers


def test_nothing_is_lost_or_repeated_through_a_kill_freezes_and_a_restart(cluster):
    async def main():
        # One endpoint must be enough.
        async with mokv.AsyncClient(cluster.addresses[:1], decode=True) as client, asyncio.TaskGroup() as group:
            workload, cache, events = Workload(client), await client.cache("n"), await client.watch("n")
            group.create_task(workload.watch(events))
            work = [*map(workload.add, range(TASKS)), workload.hold(), workload.hold()]
            tasks = [group.create_task(coroutine) for coroutine in work]
            try:
                await asyncio.to_thread(inject_faults, cluster, workload)
            finally:
                workload.is_over = True
            await asyncio.gather(*tasks)

            total = len(workload.sums)
            is_complete = lambda: len(workload.watched) >= total and cache["n"] == str(total)
            await asyncio.to_thread(cluster.box.until, "the watch and the cache catch up", is_complete)
            await events.close()
            assert await client.get("n") == str(total)
        return workload

    workload = asyncio.run(main())
    assert sorted(workload.sums) == workload.watched == list(range(1, len(workload.sums) + 1))
    for earlier, later in itertools.pairwise(sorted(workload.guarded)):
        assert earlier[0] < later[0] and earlier[1] < later[1]


def restore(cluster, *arguments):
    """Replaces the cluster with one from `mokv snapshot restore`, or with an empty one if there are no arguments."""
    cluster.stop()
    for member in cluster.members:
        shutil.rmtree(cluster.box.directory / member)
    if arguments:
        program, *settings = cluster.commands[cluster.members[0]]
        subprocess.run([program, "snapshot", "restore", *arguments, *settings], cwd=cluster.box.directory, check=True)
    cluster.launch(limit_s=LIMIT_S)


def test_a_cache_reports_a_change_after_a_restore_to_an_equal_revision():
    with Servers(["member"]) as server, server.client() as kv:
        revision = kv.set("config", "saved")
        server.command("snapshot", "save", "backup")
        restore(server)
        assert kv.set("config", "lost") == revision

        cache = kv.cache("config")
        restore(server, "backup", "--bump-revision=0")
        server.box.until("the cache has the restored value", lambda: cache["config"] == "saved")
        assert cache.revision == revision and cache.wait_for_change(10)


def test_after_a_restore_a_watch_fails_a_cache_reloads_and_a_lock_is_lost(cluster):
    with cluster.client() as kv:
        kv.set("app/config", "saved")
        cluster.command("snapshot", "save", "backup")
        cache, events, lock = kv.cache("app/"), kv.watch("app/config"), kv.lock("restored", ttl=LIMIT_S)
        lock.acquire()
        assert cache.wait_for(kv.set("app/config", "lost"), LIMIT_S) and next(events).value == "lost"

        restore(cluster, "backup")
        assert kv.get("app/config") == "saved"
        with pytest.raises(mokv.CompactedError):
            events.wait(LIMIT_S)
        cluster.box.until("the cache has the restored value", lambda: cache["app/config"] == "saved")
        assert lock.wait_lost(LIMIT_S) and not kv.txn([lock.fence])
