"""Watches. A server chooses how it batches and interleaves events, so each watch's events are compared as a list."""

import contextlib
import queue
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from etcd import rpc_pb2 as pb
from random_requests import Requests
from servers import DEADLINE_S, Server, Stream

from sandbox import until

NO_WATCH = -1
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


def is_progress(response: pb.WatchResponse) -> bool:
    return not (response.created or response.canceled or response.events)


class Watches(Stream):
    """The watches of one stream."""

    def __init__(self, server: Server) -> None:
        super().__init__(server, "Watch")
        self.server = server
        self.events: dict[int, list[Any]] = defaultdict(list)
        self.last_start = 0

    def send(self, **request: Any) -> None:
        self.requests.put(pb.WatchRequest(**request))

    def until(self, condition: Callable[[Any], object], timeout_s: float = DEADLINE_S) -> Any:
        """Returns the first response that meets the condition, and collects the events before it."""
        while not condition(response := self.next(timeout_s)):
            assert not (response.created or response.canceled), f"unexpected response: {response}"
            if response.events:
                events = self.events[response.watch_id]
                assert not events or events[-1].kv.mod_revision < response.events[0].kv.mod_revision, "split revision"
                assert response.header.revision >= response.events[-1].kv.mod_revision
                events.extend(response.events)
        return response

    def create(self, **fields: Any) -> Any:
        self.send(create_request=fields)
        self.last_start = max(self.last_start, fields.get("start_revision", 0))
        return self.server.record(("create", fields), self.until(lambda it: it.created))

    def cancel(self, watch_id: int) -> None:
        self.send(cancel_request={"watch_id": watch_id})
        self.server.record(("cancel", watch_id), self.until(lambda it: it.canceled))

    def has_reached(self, revision: int) -> bool:
        """Requests progress. etcd drops the request while a watch is behind."""
        self.send(progress_request={})
        with contextlib.suppress(queue.Empty):
            progress = self.until(lambda it: it.watch_id == NO_WATCH and it.header.revision >= revision, 0.02)
            self.server.record("progress", progress)
            return True
        return False

    def record_events(self) -> None:
        """Records all events up to a new revision, which tells the answer from those to earlier requests."""
        while (revision := self.server.call("Put", key=b"mark").header.revision) < self.last_start:
            pass
        until("the watches have all events", lambda: self.has_reached(revision), DEADLINE_S)
        for watch_id in sorted(self.events):
            self.server.record(("events", watch_id), self.events.pop(watch_id))


def compare_random_watches(server: Server) -> None:
    random_watches(server, Requests(), rounds=20)


def random_watches(server: Server, requests: Requests, rounds: int) -> None:
    watches = Watches(server)
    watches.create(**ALL_KEYS, prev_kv=True)
    ids: list[int] = []
    for _ in range(rounds):
        for _ in range(60):
            method, request = requests.next()
            if method.startswith("Range") and requests.once_in(3):
                created = watches.create(**requests.watch())
                ids += [] if created.canceled else [created.watch_id]
            elif method != "Compact":
                requests.send(server, method, request)
        watches.record_events()
        # No event is in flight now, so these have one possible outcome.
        requests.send(server, "Compact", requests.compact())
        while len(ids) > 10:
            watches.cancel(ids.pop(requests.random.randrange(len(ids))))


def compare_refusals_and_ids(server: Server) -> None:
    watches = Watches(server)
    for key, range_end in ((b"b", b"a"), (b"a", b"a"), (b"", b""), (b"", b"\0")):
        watches.create(key=key, range_end=range_end)
    watches.create(key=b"a", start_revision=-1)
    for watch_id in (3, 3, 0, 0, 1, -2, 2**63 - 1):
        watches.create(key=b"a", watch_id=watch_id)
    watches.create(key=b"b", range_end=b"a", watch_id=3)
    watches.cancel(3)
    # These get no response.
    watches.send(cancel_request={"watch_id": 3})
    watches.send(cancel_request={"watch_id": 99})
    watches.send()
    watches.create(key=b"b", watch_id=3)
    for key in (b"\0", b"a", b"b"):
        server.call("Put", key=key)
    watches.record_events()

    half_closed = Watches(server)
    half_closed.create(key=b"a")
    half_closed.requests.put(None)
    for _ in range(3):
        server.call("Put", key=b"a")
        server.record("event after the last request", half_closed.next())


def compare_compaction(server: Server) -> None:
    put, delete = {"request_put": {"key": b"a", "value": b"1"}}, {"request_delete_range": {"key": b"a"}}
    for writes in ([put], [put], [delete], [put], [{"request_put": {"key": b"b"}}, delete]):
        server.call("Txn", success=writes)
    for revision in range(2, 7):
        server.call("Compact", revision=revision, physical=True)
        watches, late = Watches(server), Watches(server)
        for start in (revision, revision + 1):
            watches.create(**ALL_KEYS, start_revision=start, prev_kv=True)
        late.create(key=b"a", start_revision=revision - 1, watch_id=1)
        server.record("compacted", late.next())
        watches.record_events()
    late.send(create_request={"key": b"a", "watch_id": 1})
    server.differs("duplicate watch ID" in late.next().cancel_reason, etcd=True, mokv=False)


def compare_progress(server: Server) -> None:
    server.call("Put", key=b"a")
    watches = Watches(server)
    # Only the last watch gets notifications, and neither request gets an answer.
    watches.send(progress_request={})
    for fields in ({}, {"start_revision": 5, "progress_notify": True}, {"progress_notify": True}):
        watches.send(create_request={"key": b"a", **fields})
    watches.send(progress_request={})
    for _ in range(5):
        server.record("three creations, then notifications", watches.next())
    for _ in range(3):
        server.call("Put", key=b"other")
    server.record("notification at the start", watches.until(lambda it: it.watch_id == 1))
    server.call("Put", key=b"a")
    watches.record_events()
    server.record("notification after an event", watches.until(lambda it: it.watch_id == 2 and is_progress(it)))


def compare_fragments(server: Server) -> None:
    for count in (2, 8):
        for number in range(count):
            server.call("Put", key=b"k%d" % number, value=b"v" * 500_000)
        streams = {fragment: Watches(server) for fragment in (False, True)}
        for fragment, watches in streams.items():
            watches.create(**ALL_KEYS, prev_kv=True, fragment=fragment)
        server.call("DeleteRange", **ALL_KEYS)
        for watches in streams.values():
            parts = [watches.next()]
            while parts[-1].fragment:
                parts.append(watches.next())
            server.record("is fragmented", len(parts) > 1)
            server.record("has small parts", all(part.ByteSize() <= 2 << 20 for part in parts))
            server.record("events", [(part.header, event) for part in parts for event in part.events])
            watches.call.cancel()
