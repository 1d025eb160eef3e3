"""The objects that outlast a request: streams, caches, leases and locks."""

import logging
import threading
import time
from collections import abc, deque
from collections.abc import Generator, ItemsView, Mapping, ValuesView
from typing import Any, Self

from .. import _native
from .._arguments import Data, Duration
from .._errors import Error, LockLostError, LockTimeoutError
from .._results import Entry
from .._txn import Condition, CreateRevision, Put, Txn
from . import run

log = logging.getLogger("mokv")


class AsyncStream[T](abc.AsyncIterator[T]):
    """An iterator over the results of `watch`, `scan` or `observe`, which is also a context manager.

    It reads ahead by a bounded amount, and a cancelled or interrupted wait loses no result.
    """

    def __init__(self, connection: object, stream: _native.Stream[T]) -> None:
        # The connection closes when its last reference is gone.
        self._connection, self._stream = connection, stream
        self._items: deque[T] = deque()

    async def __anext__(self) -> T:
        while True:
            try:
                return self._items.popleft()
            except IndexError:
                pass
            if not await self._fill(None):
                raise StopAsyncIteration

    async def wait(self, timeout: Duration | None = None) -> bool:
        """Waits until a result is available. Returns `False` after `timeout`, or if the stream has ended."""
        return bool(self._items) or await self._fill(timeout)

    async def _collect(self) -> list[T]:
        """Returns all results, without the cost of a call for each."""
        items: list[T] = []
        while await self._fill(None):
            items += self._items
            self._items.clear()
        return items

    async def _fill(self, timeout: Duration | None) -> bool:
        deadline = time.monotonic() + _native.timeout_seconds(timeout)
        while self._stream.take(self._items):
            if self._items:
                return True

            if error := self._stream.take_interruption():
                log.warning("a watch is interrupted, and will resume: %s", error)
            if not await run(self._stream.ready(max(deadline - time.monotonic(), 0))):
                break
        return False

    async def close(self) -> None:
        """Ends the stream, and with it any loop that iterates over it."""
        self._stream.close()
        self._items.clear()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncCache[T](Mapping[T, T]):
    """A read-only mapping with a local copy of the keys that have a prefix. Its keys include the prefix.

    The copy follows the cluster in the background, so it may lag slightly. During an outage it keeps its keys, and
    `error` has the cause. In a forked child, the first use blocks until the keys have been read again.

    A key can vanish between two reads, even within `dict(cache)`. Use `copy` or `items` to read several keys.
    """

    def __init__(self, connection: _native.Connection[T], prefix: Data, cache: _native.Cache[T]) -> None:
        self._connection, self._prefix, self._own_cache = connection, prefix, cache
        self._seen_changes = cache.change_count()
        self._is_closed = False

    @property
    def _cache(self) -> _native.Cache[T]:
        if self._own_cache.is_inherited() and not self._is_closed:
            self._own_cache = _native.run(self._connection.cache(self._prefix))
            # The new copy counts from 0, and may differ from the parent's.
            self._seen_changes = -1
        return self._own_cache

    def __getitem__(self, key: Any) -> T:
        if (value := self._cache.get(key)) is None:
            raise KeyError(key)
        return value

    def __iter__(self) -> Generator[T]:
        return (entry.key for entry in self.entries())

    def __len__(self) -> int:
        return self._cache.count()

    def copy(self) -> dict[T, T]:
        """Returns a dictionary with all keys and values at one revision."""
        return {entry.key: entry.value for entry in self.entries()}

    def items(self) -> ItemsView[T, T]:
        """Returns all keys and values at one revision. Later changes do not affect the result."""
        return self.copy().items()

    def values(self) -> ValuesView[T]:
        """Returns all values at one revision. Later changes do not affect the result."""
        return self.copy().values()

    def entries(self) -> list[Entry[T]]:
        """Returns all keys with their metadata, at one revision and sorted by key."""
        return self._cache.entries()

    @property
    def revision(self) -> int:
        """The revision of the last change or full read of the cached keys."""
        return self._cache.revision()

    @property
    def error(self) -> Error | None:
        """The reason why the cache is not following the cluster, or `None` if it is."""
        return self._cache.error()

    async def wait_for(self, revision: int, timeout: Duration | None = None) -> bool:
        """Waits until the cache has the write with this revision, which must have changed a key with the prefix.

        Returns `False` after `timeout`.
        """
        return await run(self._cache.reached(revision, timeout))

    async def wait_for_change(self, timeout: Duration | None = None) -> bool:
        """Waits until the keys may have changed since the cache was opened, or since this method last returned `True`.

        Returns `False` after `timeout`.
        """
        if not await run(self._cache.changed(self._seen_changes, timeout)):
            return False
        self._seen_changes = self._cache.change_count()
        return True

    async def close(self) -> None:
        """Stops following the cluster. Later reads raise `ClosedError`."""
        self._is_closed = True
        self._own_cache.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class _AsyncHeld:
    """A lease or a lock, which the client renews in the background."""

    def __init__(self, connection: _native.Connection[Any]) -> None:
        self._connection = connection
        self._holder: _native.Holder | None = None
        self._is_lost = False

    async def _acquire(self, holder: _native.Holder) -> list[Any] | None:
        """Returns the lease's id, and for a lock also its key and revision. Returns `None` after a timeout."""
        try:
            acquired = await run(holder.acquired())
            if acquired:
                self._holder, self._is_lost = holder, False
            elif left := holder.stop():
                # A child of `multiprocessing` exits without `atexit`, and its key would block the queue for a TTL.
                await run(left)
        except BaseException:
            # This leaves the queue, or releases a lock that was won at the same moment.
            holder.stop()
            raise
        return acquired

    async def _release(self) -> None:
        holder, self._holder = self._holder, None
        if holder and (released := holder.stop()):
            await run(released)

    @property
    def lost(self) -> bool:
        """True unless this process holds it. Once it is lost, it stays lost.

        It is lost when it was revoked, or when renewals have failed and only a quarter of its TTL remains.
        """
        self._is_lost = self._is_lost or self._holder is None or not self._holder.is_held()
        return self._is_lost

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until it is lost or released. Returns `False` after `timeout`."""
        holder = self._holder
        return holder is None or self.lost or await run(holder.lost(timeout)) or self.lost


class AsyncLease(_AsyncHeld):
    """A lease that is renewed in the background until it is closed, or its client is. Pass it as `lease=`."""

    id: int

    @classmethod
    async def _grant(cls, connection: _native.Connection[Any], ttl: Duration) -> Self:
        lease = cls(connection)
        acquired = await lease._acquire(connection.lease(ttl))
        assert acquired, "a lease has no queue, so it cannot time out"
        [lease.id] = acquired
        return lease

    def __index__(self) -> int:
        return self.id

    async def close(self) -> None:
        """Revokes the lease, which deletes its keys. If no member responds, the lease expires instead."""
        await self._release()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncLock(_AsyncHeld):
    """A distributed lock, or a candidate in an election. Use it as a context manager, or call `acquire`.

    A holder can be paused for longer than its TTL, so guard its writes with `fence`. The lock is not reentrant, and
    each thread or task needs its own object.
    """

    def __init__(
        self, connection: _native.Connection[Any], name: str, value: Data, ttl: Duration, timeout: Duration | None
    ) -> None:
        super().__init__(connection)
        self.name, self._value, self._ttl, self._timeout = name, value, ttl, timeout
        self._in_use = threading.Lock()
        self._acquired: list[Any] | None = None

    async def acquire(self, timeout: Duration | None = None) -> bool:
        """Waits in the lock's queue, and returns `True` once it holds the lock.

        Returns `False` after `timeout`, which defaults to that of the lock. With 0, it does not wait for other holders.
        The requests that join and leave the queue are limited by the client's timeout instead.
        """
        if not self._in_use.acquire(blocking=False):
            raise RuntimeError(f"this object of the lock {self.name!r} is in use; create one for each holder")

        self._acquired = None
        try:
            limit = self._timeout if timeout is None else timeout
            self._acquired = await self._acquire(self._connection.lock(self.name, self._value, self._ttl, limit))
        finally:
            if not self._acquired:
                self._in_use.release()
        return bool(self._acquired)

    async def release(self) -> None:
        """Releases the lock. If no member responds, the lock expires instead.

        Raises `LockLostError` if the lock had been lost. In a forked child, the parent keeps the lock.
        """
        if self._holder is None:
            raise RuntimeError(f"the lock {self.name!r} is not acquired")

        was_lost = self.lost and not self._holder.is_inherited()
        try:
            await self._release()
        finally:
            self._in_use.release()
        if was_lost:
            raise LockLostError(f"the lock {self.name!r} was lost before its release")

    def _last_acquisition(self) -> list[Any]:
        if not self._acquired:
            raise RuntimeError(f"the lock {self.name!r} is not acquired")
        return self._acquired

    @property
    def revision(self) -> int:
        """The fencing token for other systems. Each later holder of the lock has a higher one."""
        revision: int = self._last_acquisition()[2]
        return revision

    @property
    def fence(self) -> Condition:
        """A condition for transactions that holds exactly as long as this acquisition has the lock."""
        _, key, revision = self._last_acquisition()
        return CreateRevision(key) == int(revision)

    async def proclaim(self, value: Data) -> None:
        """Changes the value that observers of the election see. Raises `LockLostError` if the lock is lost."""
        lease, key, _ = self._last_acquisition()
        if not await run(self._connection.txn(Txn([self.fence], [Put(key, value, lease=lease)])._request)):
            raise LockLostError(f"the lock {self.name!r} is lost")

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise LockTimeoutError(f"timed out waiting for the lock {self.name!r}")
        return self

    async def __aexit__(self, failure: type[BaseException] | None, *_: object) -> None:
        try:
            await self.release()
        except LockLostError:
            # The exception of the block, such as a cancellation, must not be replaced.
            if failure is None:
                raise
