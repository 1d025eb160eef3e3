"""A client for mökv and etcd, with failover, watches, caches, leases, locks and elections.

`Client` blocks, and `AsyncClient` has the same methods for asyncio:

    kv = mokv.Client(["10.0.0.1:8400"])
    kv.set("sessions/7", "alice", ttl=1800)
    kv.get("sessions/7", renew=True)
"""

import atexit
import os
import pkgutil

from . import _native
from ._async.client import AsyncClient
from ._async.handles import AsyncCache, AsyncLease, AsyncLock, AsyncStream
from ._blocking.client import Client
from ._blocking.handles import Cache, Lease, Lock, Stream
from ._errors import (
    AuthenticationError,
    ClosedError,
    CompactedError,
    CounterError,
    Error,
    InvalidRequestError,
    LeaseNotFoundError,
    LockLostError,
    LockTimeoutError,
    NoSpaceError,
    NotAppliedError,
    OutcomeUnknownError,
    PermissionDeniedError,
    UnavailableError,
    UnsupportedError,
)
from ._results import Entry, Event, TxnResult
from ._txn import (
    Absent,
    Add,
    Condition,
    CreateRevision,
    Delete,
    Exists,
    Get,
    Number,
    Operation,
    Put,
    Renew,
    Revision,
    Txn,
    Value,
    Version,
)

__all__ = [
    "Absent",
    "Add",
    "AsyncCache",
    "AsyncClient",
    "AsyncLease",
    "AsyncLock",
    "AsyncStream",
    "AuthenticationError",
    "Cache",
    "Client",
    "ClosedError",
    "CompactedError",
    "Condition",
    "CounterError",
    "CreateRevision",
    "Delete",
    "Entry",
    "Error",
    "Event",
    "Exists",
    "Get",
    "InvalidRequestError",
    "Lease",
    "LeaseNotFoundError",
    "Lock",
    "LockLostError",
    "LockTimeoutError",
    "NoSpaceError",
    "NotAppliedError",
    "Number",
    "Operation",
    "OutcomeUnknownError",
    "PermissionDeniedError",
    "Put",
    "Renew",
    "Revision",
    "Stream",
    "Txn",
    "TxnResult",
    "UnavailableError",
    "UnsupportedError",
    "Value",
    "Version",
]

# Code that was generated from mökv's protos is in `mokv.v1`, which this package must not hide.
__path__ = pkgutil.extend_path(__path__, __name__)

os.register_at_fork(after_in_child=_native.forget_runtime)
atexit.register(_native.finish_releases)
