"""Random requests to a few keys and leases, valid or not."""

import os
import random
from collections.abc import Iterator
from typing import Any

from etcd import rpc_pb2 as pb
from servers import Server

LEASES = [7, 8, -9]
KEYS = [b"a", b"aa", b"ab", b"b", b"ba", b"c", b"d", b"\x00", b"\xff", b"\xff\xff"]
ENDS = [b"", b"\x00", b"a", b"ab", b"b", b"c", b"e", b"zz", b"\xff"]
VALUES = [b"", b"1", b"2", b"10", b"x" * 20]
MAX_DEPTH = 3


class Requests:
    """Random requests around the revisions that exist."""

    def __init__(self, revision: int = 1, compacted: int = 1) -> None:
        self.random = random.Random(int(os.environ.get("SEED", "1")))
        self.revision = revision
        self.compacted = compacted

    def next(self) -> tuple[str, Any]:
        """Returns the name of a method and a request for it."""
        requests: dict[str, Any] = {
            "Range": (35, self.range),
            "Put": (25, self.put),
            "DeleteRange": (10, self.delete),
            "Txn": (29, self.txn),
            "Compact": (1, self.compact),
            "RangeStream": (8, self.range_stream),
            "LeaseGrant": (4, lambda: pb.LeaseGrantRequest(ID=self.random.choice(LEASES), TTL=3600)),
            "LeaseRevoke": (1, lambda: pb.LeaseRevokeRequest(ID=self.random.choice(LEASES))),
            "LeaseTimeToLive": (3, lambda: pb.LeaseTimeToLiveRequest(ID=self.random.choice(LEASES), keys=True)),
            "LeaseLeases": (1, pb.LeaseLeasesRequest),
        }
        weights = [weight for weight, _ in requests.values()]
        method = self.random.choices(list(requests), weights)[0]
        return method, requests[method][1]()

    def send(self, server: Server, method: str, request: Any) -> None:
        """Sends a request, and follows the revisions of the server."""
        response = server.send(method, request)
        if not isinstance(response, str):
            clear_leases_of_keys_only(request, response)
            self.revision = max(self.revision, response.header.revision)
            if method == "Compact":
                self.compacted = request.revision

    def once_in(self, times: int) -> bool:
        return self.random.randrange(times) == 0

    def pick(self, usual: Any, *others: Any, once_in: int = 5) -> Any:
        return self.random.choice(others) if self.once_in(once_in) else usual

    def key(self) -> Any:
        return self.pick(self.random.choice(KEYS), b"", once_in=100)

    def recent(self) -> int:
        return self.random.randint(max(1, self.revision - 30), self.revision)

    def range(self) -> pb.RangeRequest:
        # A negative revision is refused in a transaction, and only there.
        revisions = [self.recent(), self.revision + 1, self.compacted, self.compacted - 1, 10**12]
        bounds = [self.recent(), self.revision + 1, -1]
        return pb.RangeRequest(
            key=self.key(),
            range_end=self.random.choice(ENDS),
            limit=self.pick(0, 1, 2, 3, 100, -1, once_in=2),
            revision=self.pick(0, *revisions, once_in=3),
            sort_order=self.pick(self.random.randrange(3), 3, once_in=100),
            sort_target=self.pick(self.random.randrange(5), 5, once_in=100),
            serializable=self.once_in(5),
            keys_only=self.once_in(5),
            count_only=self.once_in(10),
            min_mod_revision=self.pick(0, *bounds),
            max_mod_revision=self.pick(0, *bounds),
            min_create_revision=self.pick(0, *bounds),
            max_create_revision=self.pick(0, *bounds),
        )

    def range_stream(self) -> pb.RangeRequest:
        request = self.range()
        for field, _ in request.ListFields():
            if field.name.startswith(("sort_", "min_", "max_")) and not self.once_in(8):
                request.ClearField(field.name)
        if request.sort_order == pb.RangeRequest.NONE:
            # etcd accepts another target: ../README.md.
            request.ClearField("sort_target")
        return request

    def watch(self) -> dict[str, Any]:
        """Returns the fields of a watch whose start is not compacted."""
        past = max(self.recent(), self.compacted)
        return {
            "key": self.pick(self.key(), b""),
            "range_end": self.random.choice(ENDS),
            "start_revision": self.random.choice([0, 0, past, self.compacted, self.revision + 1, self.revision + 3]),
            "filters": self.pick([], [0], [1], [0, 1], [1, 1], [5], once_in=3),
            "prev_kv": self.once_in(2),
            "fragment": self.once_in(4),
            "watch_id": self.pick(0, self.random.randrange(40), -5),
        }

    def put(self) -> pb.PutRequest:
        ignore_value = self.once_in(10)
        value = self.random.choice(VALUES)
        return pb.PutRequest(
            key=self.key(),
            value=self.pick(b"", value) if ignore_value else value,
            lease=self.pick(0, *LEASES),
            prev_kv=self.once_in(3),
            ignore_value=ignore_value,
            ignore_lease=self.once_in(10),
        )

    def delete(self) -> pb.DeleteRangeRequest:
        range_end = self.pick(b"", *ENDS, once_in=2)
        return pb.DeleteRangeRequest(key=self.key(), range_end=range_end, prev_kv=self.once_in(3))

    def compact(self) -> pb.CompactionRequest:
        revisions = [self.recent(), self.revision, self.revision + 1, self.compacted, -1]
        return pb.CompactionRequest(revision=self.random.choice(revisions), physical=self.once_in(2))

    def txn(self, depth: int = 0) -> pb.TxnRequest:
        compares = [self.compare() for _ in range(self.random.randrange(3))]
        lists = [[self.operation(depth) for _ in range(self.random.randrange(5))] for _ in range(2)]
        if depth == 0 and any(map(has_unchecked_overlap, lists)):
            return self.txn()
        return pb.TxnRequest(compare=compares, success=lists[0], failure=lists[1])

    def compare(self) -> pb.Compare:
        compare = pb.Compare(
            key=self.key(),
            range_end=self.pick(b"", *ENDS),
            result=self.random.randrange(4),
            target=self.random.randrange(5),
        )
        number = self.random.choice([0, 1, 2, 3, self.recent(), self.revision, -1])
        expected = {
            "version": number,
            "create_revision": number,
            "mod_revision": number,
            "value": self.random.choice(VALUES),
            "lease": self.pick(0, number, *LEASES, once_in=2),
        }
        # The expected value may be of another kind than the target, or be missing.
        kind = self.pick(compare.target, *range(6), once_in=20)
        for field in list(expected)[kind : kind + 1]:
            setattr(compare, field, expected[field])
        return compare

    def operation(self, depth: int) -> pb.RequestOp:
        requests: dict[str, Any] = {
            "request_range": self.range,
            "request_put": self.put,
            "request_delete_range": self.delete,
            "request_txn": lambda: self.txn(depth + 1),
        }
        kinds = list(requests)[: 4 if depth < MAX_DEPTH else 3]
        kind = self.random.choices(kinds, [4, 4, 2, 1][: len(kinds)])[0]
        return pb.RequestOp(**{kind: requests[kind]()})


def clear_leases_of_keys_only(request: Any, response: Any) -> None:
    """Removes the leases that etcd omits: ../README.md."""
    if isinstance(request, pb.RangeRequest) and request.keys_only:
        for kv in response.kvs:
            kv.lease = 0
    if isinstance(request, pb.TxnRequest):
        for asked, answer in zip(request.success if response.succeeded else request.failure, response.responses):
            clear_leases_of_keys_only(asked.ListFields()[0][1], answer.ListFields()[0][1])


def operations(branch: list[pb.RequestOp], nested: bool = False) -> Iterator[tuple[pb.RequestOp, bool]]:
    """Yields all operations, each with a flag for those of inner transactions."""
    for operation in branch:
        yield operation, nested
        yield from operations([*operation.request_txn.success, *operation.request_txn.failure], nested=True)


def has_unchecked_overlap(branch: list[pb.RequestOp]) -> bool:
    """Returns true if a key is put and deleted in a way that etcd may overlook: docs/etcd.md."""
    puts = [operation.request_put.key for operation, _ in operations(branch) if operation.request_put.key]
    deletes = [(operation.request_delete_range, nested) for operation, nested in operations(branch)]
    return any(
        key >= it.key if it.range_end == b"\0" else nested and (key == it.key or it.key <= key < it.range_end)
        for it, nested in deletes
        for key in puts
    )
