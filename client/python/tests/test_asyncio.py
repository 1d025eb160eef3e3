"""Tests what only the asyncio client has: event loops, cancellation, and handles that open with `async with`."""

import asyncio
import itertools
import os
from concurrent.futures import ThreadPoolExecutor

import mokv
import pytest
from support import LIMIT_S

from sandbox import until


@pytest.fixture
def client(server, kv):
    client = server.client(mokv.AsyncClient)
    yield client
    asyncio.run(client.close())


def run(coroutine):
    return asyncio.run(asyncio.wait_for(coroutine, LIMIT_S))


async def cancel(task):
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


def test_each_of_many_tasks_gets_its_own_result(client):
    async def echo(key):
        await client.set(key, key)
        return await client.get(key)

    async def main():
        keys = [f"k{number}" for number in range(200)]
        assert await asyncio.gather(*map(echo, keys)) == keys
        with pytest.raises(mokv.CounterError):
            await client.add("k0")

    run(main())


def test_handles_open_with_await_with_or_for(client):
    async def main():
        revision = await client.set("a/1", "x")
        cache = await client.cache("a/")
        async with client.watch("a/", prefix=True) as events, client.lease() as lease, client.lock("job") as lock:
            await client.txn([lock.fence], [mokv.Put("a/2", "y", lease=lease)])
            assert await cache.wait_for((await anext(events)).revision)
            assert list(cache) == [entry.key async for entry in client.scan("a/")] == ["a/1", "a/2"]
        async for event in client.watch("a/2", start_revision=revision):
            if event.value is None:
                break
        assert await client.count("") == 1

    run(main())


def test_one_client_serves_successive_and_concurrent_loops(client):
    def add(_):
        return run(client.add("n"))

    add(0)
    descriptors = len(os.listdir("/proc/self/fd"))
    assert [add(turn) for turn in range(50)] == list(range(2, 52))
    assert len(os.listdir("/proc/self/fd")) < descriptors + 10
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(add, range(40))) == list(range(52, 92))


def test_a_loop_stays_usable_after_an_interrupted_call(client, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    async def main():
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(asyncio.get_running_loop(), "call_soon", interrupt)
            await client.get("k")
        assert await client.get("k") is None

    run(main())


def test_a_cancelled_waiter_leaves_the_queue(client, kv):
    async def main():
        waiter = asyncio.create_task(client.lock("job", ttl=10 * LIMIT_S).acquire())
        await asyncio.to_thread(until, "the task waits", lambda: kv.count("job/") == 2)
        await cancel(waiter)

    with kv.lock("job"):
        run(main())
        until("the task has left", lambda: kv.count("job/") == 1, LIMIT_S)


def test_a_lock_is_released_at_whichever_step_its_task_is_cancelled(client, kv):
    async def is_cancelled_after(iterations):
        lock = client.lock("job", ttl=10 * LIMIT_S)
        task = asyncio.create_task(lock.acquire())
        await asyncio.sleep(0)
        # The loop is blocked, so the lock is won before the task can hear of it.
        until("the lock is won", lambda: kv.count("job/") == 1)
        for _ in range(iterations):
            kv.get("job")
            await asyncio.sleep(0)

        if task.done():
            await lock.release()
            return False
        await cancel(task)
        until("the lock is free", lambda: kv.count("job/") == 0, LIMIT_S)
        return True

    cancelled = list(itertools.takewhile(lambda iterations: run(is_cancelled_after(iterations)), itertools.count()))
    assert len(cancelled) >= 2


def test_cancelled_reads_of_a_watch_lose_no_event(client, kv):
    async def main():
        async with client.watch("k") as events:
            for iterations in range(20):
                read = asyncio.create_task(anext(events))
                await asyncio.sleep(0)
                kv.set("k", str(iterations))
                for _ in range(iterations % 5):
                    await asyncio.sleep(0)
                read.cancel()
                await asyncio.wait([read])
                event = await anext(events) if read.cancelled() else read.result()
                assert event.value == str(iterations)

    run(main())
