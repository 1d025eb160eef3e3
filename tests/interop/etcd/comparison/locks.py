"""The services Lock and Election."""

from typing import Any

from etcd import election_pb2
from servers import DEADLINE_S, Server, comparable, outcome

from sandbox import until


def grant(server: Server, *leases: int) -> None:
    for lease in leases:
        server.call("LeaseGrant", ID=lease, TTL=1000)


def refused(server: Server, code: str, method: str, **fields: Any) -> None:
    """Records the text of an error of the store. In these services, etcd loses its code."""
    seen, text = server.ask(method, **fields).split(": ", 1)
    server.differs(seen, etcd="UNKNOWN", mokv=code)
    server.record((method, fields), text)


def is_queued(server: Server, lease: int) -> bool:
    return bool(server.ask("Range", key=b"name/%x" % lease).count)


def enqueue(server: Server, method: str, lease: int, **fields: Any) -> Any:
    """Returns the future of a call that waits behind others."""
    future = server.begin(method, name=b"name", lease=lease, **fields)
    until("the call is queued", lambda: is_queued(server, lease), DEADLINE_S)
    return future


def compare_lock_and_campaign_arguments(server: Server) -> None:
    grant(server, 255, -255)
    for method in ("Lock", "Campaign"):
        for name, lease in ((b"a", 255), (b"a", 255), (b"b", -255), (b"", 255), (b"\xff/", 255)):
            server.call(method, name=name, lease=lease)
        refused(server, "NOT_FOUND", method, name=b"c", lease=99)
        server.record_keys()
        server.ask(method, name=b"d")
        (own,) = server.ask("Range", key=b"d/", range_end=b"d0").kvs
        server.record("key without a lease", own.key == b"d/%x" % own.lease)
        server.record("its TTL", server.ask("LeaseTimeToLive", ID=own.lease).grantedTTL)
        server.call("DeleteRange", key=b"\0", range_end=b"\0")
    server.call("Unlock", key=b"missing")
    refused(server, "INVALID_ARGUMENT", "Unlock")


def compare_lock_queue(server: Server) -> None:
    grant(server, 1, 2, 3, 4, 5)
    held = server.call("Lock", name=b"name", lease=5)
    second, cancelled, third, expired = (enqueue(server, "Lock", lease) for lease in (4, 3, 2, 1))
    cancelled.cancel()
    until("the call has left the queue", lambda: not is_queued(server, 3), DEADLINE_S)
    server.record_keys()
    server.record("done before the unlock", (second.done(), third.done()))
    server.call("Unlock", key=held.key)
    server.record("after an unlock", (outcome(second.result), third.done()))
    server.call("LeaseRevoke", ID=4)
    server.record("after a revoke", outcome(third.result))
    server.call("LeaseRevoke", ID=1)
    server.call("LeaseRevoke", ID=2)
    server.record("a waiter without its lease", outcome(expired.result))
    server.record_keys()


def compare_election(server: Server) -> None:
    grant(server, 1, 2, 3)
    server.call("Leader", name=b"name")
    observer = server.stub("Observe")(election_pb2.LeaderRequest(name=b"name"), timeout=DEADLINE_S)

    def observe() -> None:
        server.record("observed", comparable(next(observer)))
        server.call("Leader", name=b"name")

    first = server.call("Campaign", name=b"name", lease=1, value=b"one").leader
    observe()
    server.record("second campaign", server.ask("Campaign", name=b"name", lease=1, value=b"again").leader)
    observe()
    cancelled, second = (enqueue(server, "Campaign", lease, value=b"later") for lease in (3, 2))
    cancelled.cancel()
    until("the call has left the queue", lambda: not is_queued(server, 3), DEADLINE_S)
    for value in (b"same", b"same", b""):
        server.call("Proclaim", leader=first, value=value)
        observe()
    server.record("done before the resignation", second.done())
    resigned = server.call("Resign", leader=first)
    won = second.result()
    server.record("successor", won.leader)
    server.differs(won.header.revision, etcd=won.leader.rev, mokv=resigned.header.revision)
    observe()
    server.call("Proclaim", leader=first, value=b"late")
    server.call("Resign", leader=first)

    expired = enqueue(server, "Campaign", 3)
    server.call("LeaseRevoke", ID=3)
    server.call("LeaseRevoke", ID=2)
    server.differs(outcome(expired.result) == "UNKNOWN: mutex: session is expired", etcd=False, mokv=True)
    server.call("Leader", name=b"name")


def compare_leader_keys(server: Server) -> None:
    grant(server, 1, 2)
    leader = server.call("Campaign", name=b"name", lease=1).leader
    own = {"name": leader.name, "key": leader.key, "rev": leader.rev, "lease": leader.lease}
    refused(server, "NOT_FOUND", "Proclaim", leader=own | {"lease": 99})
    for method in ("Proclaim", "Resign"):
        server.call(method)
        refused(server, "INVALID_ARGUMENT", method, leader=own | {"key": b""})
        for change in ({"key": b"other"}, {"rev": 0}, {"rev": 99}, {"lease": 2}):
            server.call(method, leader=own | change)
            server.record_keys()
    leader = server.call("Campaign", name=b"name", lease=1).leader
    leader.lease = 0
    server.call("Proclaim", leader=leader)
    server.differs(server.ask("Range", key=leader.key).kvs[0].lease == 1, etcd=False, mokv=True)
