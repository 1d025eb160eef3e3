"""Reads, writes, transactions and RangeStream."""

from etcd import rpc_pb2 as pb
from random_requests import Requests
from servers import DEADLINE_S, Server, outcome


def compare_random_requests(server: Server) -> None:
    requests = Requests()
    for _ in range(6000):
        requests.send(server, *requests.next())


def compare_long_streams(server: Server) -> None:
    for batch in range(12):
        puts = [{"request_put": {"key": b"k%02d%02d" % (batch, n), "value": b"v" * 2000}} for n in range(100)]
        server.call("Txn", success=puts)
    server.call("DeleteRange", key=b"k03", range_end=b"k05")
    for limit in (0, 1, 500, 999, 1000, 1001):
        for options in ({}, {"revision": 9}, {"keys_only": True}, {"count_only": True}):
            server.call("RangeStream", key=b"k", range_end=b"l", limit=limit, **options)
    stream = server.stub("RangeStream")(pb.RangeRequest(key=b"k", range_end=b"l", limit=999), timeout=DEADLINE_S)
    fields = [tuple(field.name for field, _ in part.range_response.ListFields()) for part in stream]
    server.record("fields of the earlier parts and of the last", (set(fields[:-1]), fields[-1]))


def compare_listed_differences(server: Server) -> None:
    server.call("LeaseGrant", ID=1, TTL=1000)
    server.call("Put", key=b"a", lease=1)
    server.differs(server.ask("Range", key=b"a", keys_only=True).kvs[0].lease, etcd=0, mokv=1)
    request = pb.RangeRequest(key=b"a", sort_target="VALUE")
    by_value = outcome(lambda: server.stub("RangeStream")(request, timeout=DEADLINE_S))
    server.differs("custom sort orders" in str(by_value), etcd=False, mokv=True)
    server.differs("compacted" in str(server.ask("Compact", revision=0)), etcd=False, mokv=True)
    server.call("Compact", revision=2)
    past = server.ask("Txn", success=[{"request_range": {"key": b"a", "revision": -1}}])
    server.differs("compacted" in str(past), etcd=True, mokv=False)
    put, delete = {"request_put": {"key": b"b"}}, {"request_delete_range": {"key": b"b"}}
    to_the_end = {"request_delete_range": {"key": b"a", "range_end": b"\0"}}
    server.call("Txn", success=[{"request_txn": {"success": [it]}} for it in (put, delete)])
    server.differs("duplicate key" in str(server.ask("Txn", success=[put, to_the_end])), etcd=False, mokv=True)
