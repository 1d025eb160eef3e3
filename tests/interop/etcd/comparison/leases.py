"""Leases. The random requests of keys.py attach and detach keys."""

import time

from etcd import rpc_pb2 as pb
from servers import DEADLINE_S, Server, Stream
from watches import ALL_KEYS, Watches

from sandbox import until


def compare_grants(server: Server) -> None:
    for ttl in (-1, 0, 1, 2, 3, 9_000_000_000, 9_000_000_001):
        server.call("LeaseGrant", ID=1, TTL=ttl)
        server.ask("LeaseRevoke", ID=1)
    ids = (1, -1, 2**63 - 1, -(2**63))
    for lease in ids:
        for ttl in (1000, 2000, 2**62):
            server.call("LeaseGrant", ID=lease, TTL=ttl)
        for key in (b"c", b"a", b"b"):
            server.call("Put", key=key + b"%d" % lease, lease=lease)
    renewals, watches = Stream(server, "LeaseKeepAlive"), Watches(server)
    watches.create(**ALL_KEYS, prev_kv=True)
    for lease in (*ids, *ids, 0):
        server.call("LeaseLeases")
        for keys in (False, True):
            server.call("LeaseTimeToLive", ID=lease, keys=keys)
        for renewed in (lease, 99, lease):
            renewals.requests.put(pb.LeaseKeepAliveRequest(ID=renewed))
        server.record("renewals", [renewals.next() for _ in range(3)])
        server.call("LeaseRevoke", ID=lease)
    renewals.requests.put(None)
    server.record("end of the renewals", renewals.next())
    watches.record_events()
    chosen = {server.ask("LeaseGrant", TTL=100).ID for _ in range(20)}
    server.record("chosen ids are distinct and positive", (len(chosen), min(chosen) > 0))


def compare_expiry(server: Server) -> None:
    server.call("LeaseGrant", ID=1, TTL=3)
    server.call("Txn", success=[{"request_put": {"key": key, "lease": 1}} for key in (b"c", b"a", b"detached")])
    server.call("Put", key=b"detached")
    renewals, watches = Stream(server, "LeaseKeepAlive"), Watches(server)
    watches.create(**ALL_KEYS, prev_kv=True)
    until("the lease has aged", lambda: server.begin("LeaseTimeToLive", ID=1).result().TTL < 2, DEADLINE_S)
    renewed = time.monotonic()
    renewals.requests.put(pb.LeaseKeepAliveRequest(ID=1))
    server.record("renewal", renewals.next())
    server.record("expiry", watches.next())
    server.record("lived for its TTL after the renewal", time.monotonic() - renewed >= 3)
    server.call("Put", key=b"a", lease=1)
    server.call("LeaseTimeToLive", ID=1, keys=True)
    renewals.requests.put(pb.LeaseKeepAliveRequest(ID=1))
    server.record("late renewal", renewals.next())
    server.record_keys()
