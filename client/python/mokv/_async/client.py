"""The client."""

from collections.abc import Iterable
from typing import Literal, Self, SupportsIndex, Unpack, overload

from .._arguments import Data, Duration
from .._native import Connection
from .._results import Entry, Event, TxnResult
from .._settings import Options, resolve
from .._txn import Absent, Condition, Delete, Exists, Get, Operation, Put, Renew, Revision, Txn
from . import opening, run
from .handles import AsyncCache, AsyncLease, AsyncLock, AsyncStream


class AsyncClient[T = bytes]:
    """A client of a mökv or etcd cluster. Create one for the whole program, and share it.

    It connects at its first request, discovers the other members, and fails over between them. It can be used from
    any thread or event loop, and after a fork.

    A failed request raises `OutcomeUnknownError` if it may have changed data, and otherwise a `NotAppliedError`.
    """

    _connection: Connection[T]

    @overload
    def __init__(
        self: AsyncClient[bytes],
        endpoints: str | Iterable[str] | None = None,
        *,
        decode: Literal[False] = False,
        timeout: Duration = 5,
        **options: Unpack[Options],
    ) -> None: ...

    @overload
    def __init__(
        self: AsyncClient[str],
        endpoints: str | Iterable[str] | None = None,
        *,
        decode: Literal[True],
        timeout: Duration = 5,
        **options: Unpack[Options],
    ) -> None: ...

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        decode: bool = False,
        timeout: Duration = 5,
        **options: Unpack[Options],
    ) -> None:
        """Creates a client. `endpoints` and each of `options` default to a variable, such as `MOKV_CACERT`.

        Args:
            endpoints: The members as HOST:PORT, in a list or separated by commas. The default is 127.0.0.1:8400.
            decode: Returns keys and values as `str` instead of `bytes`.
            timeout: The time limit of a request, including all its retries.
            cacert: A PEM file with the CA of the members. It enables TLS.
            cert, key: PEM files with the client's certificate and private key, if the members require them.
            tls_server_name: The name to expect in the members' certificates, instead of their hosts.
            user, password, password_file: The login. The client logs in again when its token expires.

        The files are read again for each new connection or login, so renewed ones take effect.
        """
        self._connection = Connection(resolve(endpoints, options), timeout, bool(decode))

    async def close(self) -> None:
        """Releases the client's locks and leases, and ends its watches and caches."""
        if released := self._connection.close():
            await run(released)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def get(self, key: Data, *, renew: bool = False, stale: bool = False) -> T | None:
        """Returns the value of a key, or `None` if it is missing. The read reflects every acknowledged write.

        Args:
            renew: Also restarts the key's TTL, in the same request. Not available on etcd.
            stale: Reads the local state of any member instead, which needs no quorum but may be out of date.
        """
        if not renew:
            return await run(self._connection.get(key, stale))
        if stale:
            raise ValueError("renew and stale exclude each other")
        return await run(self._connection.get_and_renew(key))

    async def get_entry(self, key: Data, *, stale: bool = False) -> Entry[T] | None:
        """Returns a key with its revision and other metadata, or `None` if it is missing."""
        return await run(self._connection.get_entry(key, stale))

    async def get_many(self, keys: Iterable[Data]) -> list[T | None]:
        """Returns the values of any number of keys in the same order, at one revision. A missing key gives `None`."""
        return await run(self._connection.get_many(keys))

    async def get_prefix(
        self, prefix: Data, *, limit: int | None = None, keys_only: bool = False, stale: bool = False
    ) -> list[Entry[T]]:
        """Returns the keys with a prefix, at one revision and sorted by key. With `keys_only`, the values are empty."""
        async with self.scan(prefix, limit=limit, keys_only=keys_only, stale=stale) as entries:
            return await entries._collect()

    def scan(
        self, prefix: Data, *, limit: int | None = None, keys_only: bool = False, stale: bool = False
    ) -> AsyncStream[Entry[T]]:
        """Iterates over the keys that `get_prefix` would return, and keeps only a few pages of them in memory."""
        return AsyncStream(self._connection, self._connection.scan(prefix, limit, keys_only, stale))

    async def count(self, prefix: Data) -> int:
        """Returns the number of keys with a prefix."""
        return await run(self._connection.count(prefix))

    async def set(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        lease: SupportsIndex | None = None,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_exists: bool = False,
        if_revision: int | None = None,
    ) -> int | None:
        """Writes a key, and returns the revision of the write, or `None` if a condition was false.

        Without `ttl`, `lease` or `keep_ttl`, the key never expires, even if it had a TTL before.

        Args:
            ttl: Deletes the key after this time, which is rounded up to whole seconds. Not available on etcd.
            lease: Deletes the key when this lease ends.
            keep_ttl: Leaves the TTL or the lease of an existing key unchanged.
            if_absent: Writes only if the key does not exist.
            if_exists: Writes only if the key exists.
            if_revision: Writes only if the key's last write has this revision. 0 means that the key does not exist.
        """
        if not (keep_ttl or if_absent or if_exists or if_revision is not None):
            return await run(self._connection.set(key, value, ttl, lease))
        if if_absent and if_exists:
            raise ValueError("if_absent and if_exists exclude each other")

        when: list[Condition] = [] if if_revision is None else [Revision(key) == if_revision]
        if if_absent or if_exists:
            when.append(Absent(key) if if_absent else Exists(key))
        result = await self.txn(when, [Put(key, value, ttl=ttl, lease=lease, keep_ttl=keep_ttl)])
        return result.revision if result else None

    async def setdefault(
        self, key: Data, value: Data, *, ttl: Duration | None = None, lease: SupportsIndex | None = None
    ) -> T:
        """Writes a key unless it exists, and returns the value that it has afterwards."""
        read = Get(key)
        result = await self.txn([Absent(key)], [Put(key, value, ttl=ttl, lease=lease), read], [read])
        entry: Entry[T] = result.results[-1]
        return entry.value

    async def delete(self, key: Data, *, if_revision: int | None = None) -> bool:
        """Deletes a key. Returns `False` if it was missing, or if its last write does not have `if_revision`."""
        result = await self.txn([] if if_revision is None else [Revision(key) == if_revision], [Delete(key)])
        return any(result.results)

    async def delete_prefix(self, prefix: Data) -> int:
        """Deletes all keys with a prefix at one revision, and returns their number. The prefix must not be empty."""
        result = await self.txn(then=[Delete(prefix, prefix=True)])
        return int(result.results[0])

    async def ttl(self, key: Data) -> float | None:
        """Returns the seconds until a key expires, `math.inf` if it never does, or `None` if it is missing."""
        return await run(self._connection.ttl(key))

    async def renew(self, key: Data) -> bool:
        """Restarts the TTL of a key. Returns `False` if the key is missing. Not available on etcd."""
        result = await self.txn(then=[Renew(key)])
        return any(result.results)

    @overload
    async def add(
        self,
        key: Data,
        amount: int = 1,
        *,
        ttl: Duration | None = None,
        idempotency_key: Data | None = None,
        receipt_ttl: Duration | None = None,
    ) -> int: ...

    @overload
    async def add(
        self,
        key: Data,
        amount: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        idempotency_key: Data | None = None,
        receipt_ttl: Duration | None = None,
    ) -> int | None: ...

    async def add(
        self,
        key: Data,
        amount: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        idempotency_key: Data | None = None,
        receipt_ttl: Duration | None = None,
    ) -> int | None:
        """Atomically adds to a 64-bit counter, and returns the sum. A missing key counts as 0. Not available on etcd.

        Args:
            min, max: Changes nothing and returns `None` if the sum would be outside these bounds. A sum can be 0, so
                test the result with `is None`.
            ttl: Deletes the key after this time. It applies only if the add creates the key.
            idempotency_key: Applies the add at most once, however often it is made with this id. A repeat returns the
                original result, or the present value if that revision has been compacted. The add writes a receipt,
                the key `mokv/receipts/` followed by the id, so the user needs permission for that key.
            receipt_ttl: Keeps the receipt for this time after the last repeat, instead of a day.
        """
        return await run(self._connection.add(key, amount, (min, max), ttl, (idempotency_key, receipt_ttl)))

    async def txn(
        self, when: Iterable[Condition] = (), then: Iterable[Operation] = (), otherwise: Iterable[Operation] = ()
    ) -> TxnResult:
        """Atomically runs the operations of `then` if all conditions of `when` hold, and otherwise the others.

        The result is true if the conditions held. Conditions see the state before the transaction, and reads see its
        earlier writes. A branch may write each key only once.
        """
        return await run(self._connection.txn(Txn(when, then, otherwise)._request))

    @opening
    async def watch(
        self, key: Data, *, prefix: bool = False, start_revision: int | None = None, previous: bool = False
    ) -> AsyncStream[Event[T]]:
        """Watches a key, or all keys with a prefix, and returns an iterator over their changes.

        Each change arrives once and in order, also across failovers and outages. If the watch falls behind the
        retained history, or the cluster is restored, the iterator raises `CompactedError`.

        Args:
            start_revision: Starts with the changes of this revision, instead of the next change.
            previous: Includes the key's previous state in each event.
        """
        return AsyncStream(self._connection, await run(self._connection.watch(key, prefix, start_revision, previous)))

    @opening
    async def cache(self, prefix: Data) -> AsyncCache[T]:
        """Reads the keys with a prefix, and returns a mapping that follows their changes in the background."""
        return AsyncCache(self._connection, prefix, await run(self._connection.cache(prefix)))

    @opening
    async def lease(self, ttl: Duration = 10) -> AsyncLease:
        """Creates a lease that is renewed in the background. Its keys expire `ttl` after this process has died."""
        return await AsyncLease._grant(self._connection, ttl)

    async def grant_lease(self, ttl: Duration) -> int:
        """Creates a lease that is not renewed automatically, and returns its id. On etcd, use it for expiring keys."""
        return await run(self._connection.grant(ttl))

    async def renew_lease(self, lease: SupportsIndex) -> bool:
        """Restarts the TTL of a lease. Returns `False` if the lease has ended."""
        return await run(self._connection.renew_lease(lease))

    async def revoke_lease(self, lease: SupportsIndex) -> bool:
        """Ends a lease and deletes its keys. Returns `False` if the lease had already ended."""
        return await run(self._connection.revoke(lease))

    def lock(self, name: str, *, ttl: Duration = 10, timeout: Duration | None = None) -> AsyncLock:
        """Returns a lock that is not acquired yet. It is compatible with `mokv lock` and with etcd's clients.

        Args:
            name: The name of the lock. Any other key below `name/` counts as a holder, and blocks the lock.
            ttl: The time after which the lock of a dead holder expires. A live holder renews it in the background.
            timeout: The longest wait for the lock. By default there is no limit.
        """
        return AsyncLock(self._connection, name, b"", ttl, timeout)

    def campaign(self, name: str, value: Data, *, ttl: Duration = 10, timeout: Duration | None = None) -> AsyncLock:
        """Returns a candidate in an election: a lock whose holder publishes `value` to `leader` and `observe`."""
        return AsyncLock(self._connection, name, value, ttl, timeout)

    async def leader(self, name: str) -> Entry[T] | None:
        """Returns the entry of an election's leader, or `None` if there is no candidate."""
        return await run(self._connection.leader(name))

    def observe(self, name: str) -> AsyncStream[Entry[T] | None]:
        """Iterates over the result of `leader`, first the present one and then each change. It may skip changes."""
        return AsyncStream(self._connection, self._connection.observe(name))
