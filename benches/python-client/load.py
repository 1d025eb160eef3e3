"""Generates the load of the part `python` of `make bench`, with one client library.

usage: load.py LIBRARY ADDRESSES SECONDS ROW...

LIBRARY is mokv, aetcd, etcd3gw or valkey. ADDRESSES are separated by commas, and begin with the leader.
A row is MODE-CALL-CONCURRENCY, such as tasks-get-50. For each row that the library supports, it prints the row, the
operations per second, and this process's CPU time per operation in microseconds.
"""

import asyncio
import itertools
import resource
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

SMALL_VALUE = b"x" * 200
LARGE_VALUE = b"x" * (256 << 10)
KEYS = [b"keys/%04d" % number for number in range(1000)]
PREFIX = b"keys/"
WARM_UP_S = 0.2
# A thousand calls may be queued in a slow library.
TIMEOUT_S = 60


@dataclass
class AsyncLibrary:
    get: Callable[[bytes], Awaitable[Any]]
    set: Callable[[bytes, bytes], Awaitable[Any]]
    # Writes all of KEYS, and reads them.
    fill: Callable[[], Awaitable[Any]]
    list: Callable[[], Awaitable[Any]]
    # Subscribes to a key, and notifies its subscribers.
    watch: Callable[[bytes], Awaitable[AsyncIterator[Any]]]
    notify: Callable[[bytes, bytes], Awaitable[Any]]
    close: Callable[[], Awaitable[Any]]


def host_and_port(addresses: list[str]) -> tuple[str, int]:
    host, port = addresses[0].split(":")
    return host, int(port)


async def open_mokv(addresses: list[str]) -> AsyncLibrary:
    import mokv

    kv = mokv.AsyncClient(addresses, timeout=TIMEOUT_S)
    return AsyncLibrary(
        kv.get,
        kv.set,
        lambda: asyncio.gather(*(kv.set(key, SMALL_VALUE) for key in KEYS)),
        lambda: kv.get_prefix(PREFIX),
        kv.watch,
        kv.set,
        kv.close,
    )


async def open_aetcd(addresses: list[str]) -> AsyncLibrary:
    import aetcd

    kv = aetcd.Client(*host_and_port(addresses), timeout=TIMEOUT_S)
    await kv.connect()

    async def entries() -> list[Any]:
        # The result creates its entries only while it is iterated.
        return list(await kv.get_prefix(PREFIX))

    async def watch(key: bytes) -> AsyncIterator[Any]:
        events: AsyncIterator[Any] = aiter(await kv.watch(key))
        return events

    def fill() -> Awaitable[Any]:
        return asyncio.gather(*(kv.put(key, SMALL_VALUE) for key in KEYS))

    return AsyncLibrary(kv.get, kv.put, fill, entries, watch, kv.put, kv.close)


async def open_valkey(addresses: list[str]) -> AsyncLibrary:
    import valkey.asyncio

    host, port = host_and_port(addresses)
    kv = valkey.asyncio.Valkey(host=host, port=port, socket_timeout=TIMEOUT_S, socket_connect_timeout=TIMEOUT_S)
    pairs: dict[Any, Any] = dict.fromkeys(KEYS, SMALL_VALUE)

    async def watch(key: bytes) -> AsyncIterator[Any]:
        subscription = kv.pubsub()
        await subscription.subscribe(key)
        messages: AsyncIterator[Any] = subscription.listen()
        # The first message confirms the subscription.
        await anext(messages)
        return messages

    def fill() -> Awaitable[Any]:
        return asyncio.gather(kv.mset(pairs), kv.hset(PREFIX, mapping=pairs))

    return AsyncLibrary(kv.get, kv.set, fill, lambda: kv.hgetall(PREFIX), watch, kv.publish, kv.aclose)


def open_blocking(library: str, addresses: list[str]) -> tuple[Callable[..., Any], Callable[..., Any]]:
    """Returns the functions that get and set a key."""
    host, port = host_and_port(addresses)
    if library == "mokv":
        import mokv

        client = mokv.Client(addresses, timeout=TIMEOUT_S)
        return client.get, client.set
    if library == "valkey":
        import valkey

        store = valkey.Valkey(host=host, port=port, socket_timeout=TIMEOUT_S)
        return store.get, store.set

    import etcd3gw
    from requests.adapters import HTTPAdapter

    gateway = etcd3gw.client(host=host, port=port, timeout=TIMEOUT_S)
    # By default, the pool keeps only ten connections.
    gateway.session.mount("http://", HTTPAdapter(pool_maxsize=64))
    return gateway.get, gateway.put


class Measurement:
    def __init__(self) -> None:
        self._began, self._cpu_began = time.monotonic(), time.process_time()

    def report(self, row: str, operations: int) -> None:
        elapsed, cpu = time.monotonic() - self._began, time.process_time() - self._cpu_began
        print(row, operations / elapsed, cpu * 1e6 / operations, flush=True)


def require(result: object) -> None:
    if not result:
        raise RuntimeError("a call has returned an empty result")


async def prepare_call(kv: AsyncLibrary, call: str, concurrency: int) -> Callable[[], Awaitable[Any]]:
    """Returns a function that makes one call."""
    keys = itertools.cycle(KEYS)
    match call:
        case "get":
            return lambda: kv.get(next(keys))
        case "set":
            return lambda: kv.set(next(keys), SMALL_VALUE)
        case "get256k":
            await kv.set(b"large", LARGE_VALUE)
            return lambda: kv.get(b"large")
        case "set256k":
            return lambda: kv.set(b"large", LARGE_VALUE)
        case "list":
            require(len(await kv.list()) == len(KEYS))
            return kv.list
        case "watch":
            watches = [await kv.watch(b"watched") for _ in range(concurrency)]

            async def deliver() -> list[Any]:
                await kv.notify(b"watched", SMALL_VALUE)
                return [await anext(watch) for watch in watches]

            return deliver
    raise ValueError(f"unknown call {call}")


async def measure_tasks(library: str, addresses: list[str], seconds: float, rows: list[str]) -> None:
    kv = await {"mokv": open_mokv, "aetcd": open_aetcd, "valkey": open_valkey}[library](addresses)
    await kv.fill()

    async def repeat(make_call: Callable[[], Awaitable[Any]], deadline: float) -> int:
        for count in itertools.count(1):
            require(await make_call())
            if time.monotonic() >= deadline:
                break
        return count

    async def load(make_call: Callable[[], Awaitable[Any]], tasks: int, duration: float) -> int:
        deadline = time.monotonic() + duration
        return sum(await asyncio.gather(*(repeat(make_call, deadline) for _ in range(tasks))))

    for row in rows:
        _, call, concurrency = row.split("-")
        make_call = await prepare_call(kv, call, int(concurrency))
        # One task serves all watches, and each of their events counts.
        tasks, operations_per_call = (1, int(concurrency)) if call == "watch" else (int(concurrency), 1)
        await load(make_call, tasks, WARM_UP_S)
        measurement = Measurement()
        measurement.report(row, await load(make_call, tasks, seconds) * operations_per_call)
    await kv.close()


def measure_threads(library: str, addresses: list[str], seconds: float, rows: list[str]) -> None:
    get, put = open_blocking(library, addresses)
    # Each thread has its own key.
    keys = [key.decode() for key in KEYS]

    def repeat(call: str, key: str, deadline: float) -> int:
        for count in itertools.count(1):
            require(get(key) if call == "get" else put(key, SMALL_VALUE))
            if time.monotonic() >= deadline:
                break
        return count

    def load(pool: ThreadPoolExecutor, call: str, threads: int, duration: float) -> int:
        deadline = time.monotonic() + duration
        return sum(pool.map(lambda key: repeat(call, key, deadline), keys[:threads]))

    for row in rows:
        _, call, concurrency = row.split("-")
        threads = int(concurrency)
        with ThreadPoolExecutor(threads) as pool:
            load(pool, "set", threads, 0)
            load(pool, call, threads, WARM_UP_S)
            measurement = Measurement()
            measurement.report(row, load(pool, call, threads, seconds))


def main() -> None:
    library, addresses, seconds, *rows = sys.argv[1:]
    # valkey-py opens a connection for each task.
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    if library != "aetcd" and (selected := [row for row in rows if row.startswith("threads-")]):
        measure_threads(library, addresses.split(","), float(seconds), selected)
    if library != "etcd3gw" and (selected := [row for row in rows if row.startswith("tasks-")]):
        asyncio.run(measure_tasks(library, addresses.split(","), float(seconds), selected))


if __name__ == "__main__":
    main()
