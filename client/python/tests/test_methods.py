"""Tests each method of the blocking client on mökv, and on etcd where it applies."""

import math
import os
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import mokv
import pytest
from mokv import Absent, Add, Delete, Exists, Get, Number, Put, Renew, Revision, Txn, Value, Version
from support import LIMIT_S, Servers

from sandbox import until


@pytest.fixture(scope="module", params=["mokv", "etcd"])
def server(request):
    with Servers(["member"], [os.environ["ETCD"]] if request.param == "etcd" else ()) as servers:
        yield servers


def only_on(store):
    return pytest.mark.parametrize("server", [store], indirect=True)


def test_a_key_is_written_read_and_deleted(kv):
    assert kv.get("k") is None
    revision = kv.set("k", "ö")
    assert (kv.get("k"), kv.get(b"k", stale=True)) == ("ö", "ö")
    assert kv.get_entry("k") == mokv.Entry("k", "ö", revision, revision, 1, None)
    assert (kv.delete("k"), kv.delete("k"), kv.get_entry("k")) == (True, False, None)


def test_binary_keys_and_values_survive_in_both_modes(kv, server):
    with server.client(decode=False) as binary:
        binary.set(b"\xff", bytearray(b"\x00\xfe"))
        [entry] = kv.get_prefix(b"\xff")
        kv.set(entry.key + "2", entry.value)
        binary.set("empty", memoryview(b""))
        assert binary.get_many([b"\xff2", "empty"]) == [b"\x00\xfe", b""]
        assert binary.get(b"\xff") == b"\x00\xfe"


def test_conditions_guard_single_writes(kv):
    assert kv.set("k", "a", if_exists=True) is None
    first = kv.set("k", "b", if_absent=True)
    assert kv.set("k", "c", if_absent=True) is None
    second = kv.set("k", "d", if_revision=first, if_exists=True)
    assert (kv.set("k", "e", if_revision=first), kv.set("k", "e", if_revision=0)) == (None, None)
    assert (kv.delete("k", if_revision=first), kv.setdefault("k", "f")) == (False, "d")
    assert (kv.delete("k", if_revision=second), kv.setdefault("k", "f")) == (True, "f")


def test_many_keys_are_listed_counted_and_deleted(kv):
    keys = [f"p/{number:03}" for number in range(300)]
    for start in range(0, 300, 100):
        kv.txn(then=[Put(key, key) for key in keys[start : start + 100]])
    kv.set("q", "")

    assert kv.get_many([*keys, "missing"]) == [*keys, None]
    assert [entry.value for entry in kv.get_prefix("p/")] == keys == [entry.key for entry in kv.scan("p/")]
    assert [entry[:2] for entry in kv.get_prefix("p/", limit=1, keys_only=True)] == [("p/000", "")]
    assert (kv.count("p/"), kv.delete_prefix("p/"), kv.count("")) == (300, 300, 1)


def test_a_transaction_has_a_result_for_each_operation(kv):
    revision = kv.set("a", "1")
    when = [Exists("a"), Absent("b/", prefix=True), Value("a") == "1", Value("a") < "2", Version("a") != 2]
    when += [Revision("a") <= revision, Revision("a") >= revision, Revision("missing") >= 0]
    nested = Txn([Revision("a") > revision], otherwise=[Get("missing")])
    result = kv.txn(when, [Put("b/1", "x"), Get("b/", prefix=True), Get("a"), Delete("a"), nested])

    put, listed, read, deleted, inner = result.results
    assert (bool(result), result.revision, put, deleted) == (True, revision + 1, None, 1)
    assert ([entry.key for entry in listed], read.value) == (["b/1"], "1")
    assert inner == mokv.TxnResult(False, revision + 1, [None])
    assert not kv.txn([Exists("a")], [Put("a", "2")])


def test_a_watch_reports_each_change(kv):
    start = kv.set("w/a", "1")
    with kv.watch("w/", prefix=True, previous=True) as events:
        assert not events.wait(timeout=0.01)
        kv.set("w/a", "2")
        kv.delete("w/a")
        put, delete = next(events), next(events)
    assert (put[:3], put.previous.value) == (("w/a", "2", start + 1), "1")
    assert (delete.value, list(events)) == (None, [])
    assert next(kv.watch("w/a", start_revision=start)) == mokv.Event("w/a", "1", start, None)


def test_a_watch_of_compacted_history_fails(kv, server):
    start = kv.set("k", "1")
    kv.set("k", "2")
    server.fetch("member", "/v3/kv/compaction", b'{"revision": %d}' % kv.set("k", "3"))
    with pytest.raises(mokv.CompactedError):
        next(kv.watch("k", start_revision=start))


def test_a_cache_follows_its_prefix(kv):
    kv.set("flags/a", "on")
    with kv.cache("flags/") as flags:
        assert (dict(flags), flags.error, flags.wait_for_change(timeout=0.01)) == ({"flags/a": "on"}, None, False)
        before = flags.copy()
        assert flags.wait_for(kv.txn(then=[Delete("flags/a"), Put("flags/b", "")]).revision, LIMIT_S)
        assert (flags.wait_for_change(LIMIT_S), flags.wait_for_change(0)) == (True, False)
        assert (flags.get("flags/a"), flags["flags/b"], len(flags), list(flags.values())) == (None, "", 1, [""])
    assert before == {"flags/a": "on"}
    with pytest.raises(mokv.ClosedError):
        flags.get("flags/b")


def test_a_lease_is_renewed_until_it_is_closed(kv):
    with kv.lease(ttl=4) as lease:
        kv.set("kept", "", lease=lease)
        kv.set("kept", "new", keep_ttl=True)
        kv.set("expiring", "", lease=kv.grant_lease(timedelta(seconds=4)))
        until("the lease without renewals expires", lambda: kv.get("expiring") is None)
        assert (kv.get_entry("kept").lease, lease.lost, kv.renew_lease(lease)) == (lease.id, False, True)
        assert 0 < kv.ttl("kept") <= 4

    assert (kv.ttl("kept"), lease.lost, kv.renew_lease(lease), kv.revoke_lease(lease)) == (None, True, False, False)
    with pytest.raises(mokv.LeaseNotFoundError):
        kv.set("k", "", lease=lease)


def test_a_lock_excludes_others(kv):
    with kv.lock("job") as first:
        assert not kv.lock("job").acquire(timeout=0)
        with pytest.raises(mokv.LockTimeoutError), kv.lock("job", timeout=0.05):
            pass
        with pytest.raises(RuntimeError, match="in use"):
            first.acquire()
        assert kv.txn([first.fence])

    with kv.lock("job", timeout=LIMIT_S) as second:
        assert (second.revision > first.revision, second.lost, bool(kv.txn([first.fence]))) == (True, False, False)
    assert kv.count("job/") == 0


def test_a_short_timeout_wins_a_free_lock_and_leaves_the_queue_of_a_taken_one(kv):
    for _ in range(20):
        with kv.lock("job", timeout=1e-6):
            assert not kv.lock("job").acquire(timeout=1e-6)
            assert kv.count("job/") == 1

    with kv.campaign("chief", "ann", timeout=0):
        assert not kv.campaign("chief", "bob").acquire(timeout=0)


def test_a_lock_says_when_it_is_lost(kv):
    with pytest.raises(mokv.LockLostError), kv.lock("job") as lock:
        assert not lock.wait_lost(0.01)
        kv.delete_prefix("job/")
        assert (lock.wait_lost(LIMIT_S), lock.lost, bool(kv.txn([lock.fence]))) == (True, True, False)

    with pytest.raises(KeyError), lock:
        assert not lock.lost
        kv.delete_prefix("job/")
        lock.wait_lost(LIMIT_S)
        raise KeyError


def test_an_election_is_observed(kv):
    with kv.observe("chief") as leaders:
        assert next(leaders) is None
        with kv.campaign("chief", "ann") as candidate:
            assert next(leaders).value == kv.leader("chief").value == "ann"
            candidate.proclaim("anna")
            assert next(leaders).value == "anna"
        assert next(leaders) is None


def test_closing_the_client_ends_all_that_it_has_opened(kv, server):
    client = server.client()
    client.set("k", "", lease=client.lease(LIMIT_S))
    client.lock("job", ttl=LIMIT_S).acquire()
    events, cache = client.watch("other"), client.cache("other")
    with ThreadPoolExecutor() as pool:
        waits = [pool.submit(next, events), pool.submit(cache.wait_for_change), pool.submit(client.lock("job").acquire)]
        until("the second candidate waits", lambda: kv.count("job/") == 2)
        client.close()
        assert [type(wait.exception(LIMIT_S)) for wait in waits] == [mokv.ClosedError] * 3
    assert kv.count("") == 0
    with pytest.raises(mokv.ClosedError):
        client.get("k")


@only_on("mokv")
def test_a_key_expires_unless_it_is_renewed(kv):
    kv.set("forever", "", keep_ttl=True)
    kv.set("used", "ann", ttl=timedelta(seconds=3))
    kv.set("unused", "bob", ttl=3, if_absent=True)
    until("the unused key expires", lambda: kv.get("used", renew=True) and kv.get("unused") is None)
    assert (kv.renew("used"), kv.renew("unused"), kv.get("unused", renew=True)) == (True, False, None)
    assert (0 < kv.ttl("used") <= 3, kv.ttl("forever")) == (True, math.inf)
    assert kv.txn(then=[Put("used", "", keep_ttl=True), Renew("used")]).results == [None, True]


@only_on("mokv")
def test_a_counter_keeps_its_bounds(kv):
    assert [kv.add("n", max=2, ttl=LIMIT_S) for _ in range(3)] == [1, 2, None]
    assert (kv.add("n", -2, min=0), kv.add("n", -1, min=0), kv.ttl("n") <= LIMIT_S) == (0, None, True)
    assert kv.txn([Number("n") >= 0, Number("n") <= 0], [Add("n", -7)]).results == [-7]

    kv.set("text", "seven")
    for key, amount in [("text", 1), ("n", -(2**63))]:
        with pytest.raises(mokv.CounterError, match=f'"{key}"'):
            kv.add(key, amount)


@only_on("mokv")
def test_a_repeated_add_counts_once(kv, server):
    assert [kv.add("n", 5, idempotency_key=name) for name in "aba"] == [5, 10, 5]
    server.fetch("member", "/v3/kv/compaction", b'{"revision": %d}' % kv.set("other", ""))
    assert (kv.add("n", 5, idempotency_key="a"), kv.get("n")) == (10, "10")
    with pytest.raises(mokv.InvalidRequestError, match="another key or amount"):
        kv.add("n", 6, idempotency_key="a")


@only_on("mokv")
def test_a_full_quota_has_its_own_exception(kv, server):
    server.command("quota", "set", "small/", "1000")
    with pytest.raises(mokv.NoSpaceError, match="small/"):
        kv.set("small/k", "x" * 1000)


@only_on("etcd")
def test_etcd_rejects_the_extensions(kv):
    calls = [lambda: kv.add("k"), lambda: kv.set("k", "", ttl=5), lambda: kv.get("k", renew=True)]
    for call in [*calls, lambda: kv.renew("k"), lambda: kv.txn([Number("k") == 0], [Put("k", "")])]:
        with pytest.raises(mokv.UnsupportedError, match="only mökv has this operation"):
            call()
    assert kv.count("") == 0
