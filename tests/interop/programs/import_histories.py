"""Moves seeded random histories from etcd to mökv and back, and compares both with an etcd that restored the same file.

The histories have compactions, leases, users and bumped restores. They must give the same ranges and events, also
after writes, compactions, a restart, a backup and a rollback.

usage: import_histories.py [FIRST_SEED [SEEDS]]
"""

import bisect
import functools
import json
import random
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

from import_keys import etcdutl, restore
from sandbox import Failed, Sandbox, sandbox
from store import Store

SEEDS = 24
ALL = {"key": b"\0", "range_end": b"\0"}
KEYS = [b"\0", *(b"k%02d" % number for number in range(12)), b"k05" + b"x" * 4093, b"\xff\xfe"]
VALUE_BYTES = [0, 1, 20, 20, 20, 900, 5000, 70_000]
LEASES = [1, 2, 0x694D7A1B2C3D4E5F, -5]
USERS = ["alice", "bob"]
COMPACTED = "required revision has been compacted"
# The most seconds by which the remaining times of a lease may differ.
TTL_SLACK_S = 120
# No call causes a checkpoint or a key without its lease at once. So the records of two leases are edited: the first
# has 600 of 3600 seconds left, and the second one gets another id.
EDITED_LEASES = {77: 9_000_000_000, 99: 3600}
EDITS = [("084d1080b4c4c321", "084d10901c18d804"), ("63086310901c", "62086210901c")]

Call = tuple[str, str, dict[str, Any]]


def answer(store: Store, service: str, method: str, fields: dict[str, Any]) -> Any:
    """Returns the response with only the revision in its header, or the text of the error."""
    try:
        response = store.call(service, method, **fields)
    except ConnectionError as error:
        return str(error).partition(": ")[2]
    response.header.cluster_id = response.header.member_id = response.header.raft_term = 0
    return response


def revision_of(store: Store) -> int:
    return int(store.call("KV", "Range", key=b"k").header.revision)


def first_revision(store: Store) -> int:
    """Returns the oldest revision that can be read."""
    revisions = range(1, revision_of(store) + 1)

    def is_kept(revision: int) -> bool:
        return COMPACTED not in str(answer(store, "KV", "Range", {"key": b"k", "revision": revision}))

    return revisions[bisect.bisect(revisions, False, key=is_kept)]


def etcdctl(store: Store, line: str) -> tuple[int, Any]:
    """Returns the exit status, and the response without its header."""
    command = [*store.etcdctl(), "-w", "json", *line.split()]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    # A timeout has the exit status of a refusal, and must not be compared as one.
    if ran.returncode and re.search("deadline exceeded|timed out", ran.stderr):
        raise Failed(f"{store.members[0]} does not answer `{line}` in time: {ran.stderr}")
    response = json.loads(ran.stdout) if ran.stdout.startswith("{") else {}
    response.pop("header", None)
    return ran.returncode, response


class History:
    """Draws the calls of one seed."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        # The revisions in which a key may have changed twice. etcd 3.7 loses such a key if it compacts to one.
        self.repeating: set[int] = set()

    def put(self, key: bytes) -> dict[str, Any]:
        value = self.random.randbytes(self.random.choice(VALUE_BYTES))
        return {"key": key, "value": value, "lease": self.random.choice([0] * 8 + LEASES), "prev_kv": True}

    def range(self) -> dict[str, Any]:
        key, end = sorted(self.random.sample(KEYS, 2))
        return {"key": key, "range_end": self.random.choice([b"", b"", end, b"\0"])}

    def write(self) -> Call:
        draw, lease = self.random, self.random.choice(LEASES)
        puts = [{"request_put": self.put(key)} for key in draw.sample(KEYS, 4)]
        many = [{"request_put": {"key": b"a%04d" % number}} for number in draw.sample(range(2000), 100)]
        calls: list[tuple[int, Call]] = [
            (8, ("KV", "Put", self.put(draw.choice(KEYS)))),
            (3, ("KV", "DeleteRange", {**self.range(), "prev_kv": True})),
            (2, ("KV", "Txn", {"success": [*puts[1:], {"request_delete_range": {"key": b"a1", "range_end": b"a2"}}]})),
            (1, ("KV", "Txn", {"success": many})),
            (3, ("Lease", "LeaseGrant", {"ID": lease, "TTL": draw.randrange(3600, 9000)})),
            (1, ("Lease", "LeaseRevoke", {"ID": lease})),
        ]
        return draw.choices([call for _, call in calls], [weight for weight, _ in calls])[0]

    def repeat(self, etcd: Store) -> None:
        """Deletes and puts the same keys. etcd's check for duplicate keys misses a range without an end."""
        puts = [{"request_put": {**self.put(key), "lease": 0}} for key in self.random.sample(KEYS, 6)]
        deletes = [{"request_delete_range": {"key": key, "range_end": b"\0"}} for key in self.random.sample(KEYS, 2)]
        operations = self.random.sample(puts + deletes, len(puts + deletes))
        self.repeating.add(etcd.call("KV", "Txn", success=operations).header.revision)

    def compaction(self, first: int, last: int) -> dict[str, Any]:
        revision = self.random.choice([last, self.random.randint(first, last)])
        return {"revision": 1 if revision in self.repeating else revision, "physical": self.random.random() < 0.5}

    def run(self, etcd: Store) -> None:
        for _ in range(self.random.choice([0, 3, 30, 100])):
            kind = self.random.random()
            if kind < 0.1:
                self.repeat(etcd)
            elif kind < 0.15:
                answer(etcd, "KV", "Compact", self.compaction(1, revision_of(etcd)))
            elif kind < 0.16:
                etcd.call("Maintenance", "Defragment")
            else:
                answer(etcd, *self.write())

    def add_users(self, etcd: Store) -> None:
        """Turns auth on. The client's certificate names a user with the role root."""
        lines = [f"user add {user}:secret" for user in ("root", *USERS)] + ["user add client --no-password"]
        lines += [f"role add {role}" for role in ("root", "one", "two")]
        for role in ["one", "two"] * 2:
            key, end = sorted(key.decode() for key in self.random.sample(KEYS[1:13], 2))
            kind = self.random.choice(["read", "write", "readwrite"])
            lines += [f"role grant-permission {role} {kind} {key} {self.random.choice(['', end, '--from-key'])}"]
        lines += [f"user grant-role {user} root" for user in ("root", "client")]
        lines += [f"user grant-role {user} {self.random.choice(['one', 'two'])}" for user in USERS]
        for line in [*lines, "auth enable"]:
            if etcdctl(etcd, line)[0]:
                raise Failed(f"etcd refuses `{line}`")


class Comparison:
    """Asks both stores the same, about the revisions from `first` on."""

    def __init__(self, history: History, etcd: Store, mokv: Store) -> None:
        self.history, self.etcd, self.mokv, self.first = history, etcd, mokv, first_revision(etcd)
        self.answers = self.events = 0
        # A snapshot in the format of etcd starts each lease again.
        self.has_remaining_times = True

    def same(self, what: object, etcd: object, mokv: object) -> None:
        self.answers += 1
        if etcd != mokv:
            raise Failed(f"{what!s:.500}\netcd: {etcd!s:.2000}\nmokv: {mokv!s:.2000}")

    def call(self, *call: Any) -> Any:
        expected = answer(self.etcd, *call)
        self.same(call, expected, answer(self.mokv, *call))
        return expected

    def all(self) -> None:
        last = revision_of(self.etcd)
        for revision in [0, *range(self.first, last + 2)]:
            for fields in (ALL, {**self.history.range(), "limit": 2}, {**self.history.range(), "count_only": True}):
                self.call("KV", "Range", {**fields, "revision": revision})
        if self.first > 1:
            # Only the revision of a bump has no events. mökv keeps the one before it, which has none either.
            is_bumped = not any(self.etcd.events([{**ALL, "start_revision": self.first}], self.first))
            found = answer(self.mokv, "KV", "Range", {**ALL, "revision": self.first - 1 - is_bumped})
            self.same("the revision before the first is compacted", True, COMPACTED in str(found))
        self.watches(last)
        self.leases()

    def watches(self, last: int) -> None:
        filters = [ALL, *({"key": key} for key in KEYS), *(self.history.range() for _ in range(3))]
        # mökv has no values from before the compacted revision.
        later = self.history.random.randint(self.first + 1, last + 1)
        watches = [{**it, "start_revision": self.first} for it in filters]
        watches += [{**it, "start_revision": later, "prev_kv": True} for it in filters if later <= last]
        for watch, *events in zip(watches, self.etcd.events(watches, last), self.mokv.events(watches, last)):
            self.same(watch, *events)
            self.events += len(events[0])

    def leases(self) -> None:
        stores = (self.etcd, self.mokv)
        self.same("leases", *({it.ID for it in store.call("Lease", "LeaseLeases").leases} for store in stores))
        for lease in [*LEASES, *EDITED_LEASES]:
            found = [store.call("Lease", "LeaseTimeToLive", ID=lease, keys=True) for store in stores]
            self.same(f"lease {lease}", *((it.grantedTTL, sorted(it.keys)) for it in found))
            ttl = found[0].TTL if self.has_remaining_times or found[0].TTL < 0 else found[0].grantedTTL
            self.same(f"the time of {found}", True, abs(ttl - found[1].TTL) <= TTL_SLACK_S)

    def users(self) -> None:
        lines = ["auth status", "user list", "role list", "role get one", "role get two", "--user=bob:wrong get k01"]
        for user in USERS:
            keys = [key.decode() for key in self.history.random.sample(KEYS[1:13], 3)]
            lines += [f"user get {user}", *(f"--user={user}:secret get {key}" for key in keys)]
            lines += [f"--user={user}:secret put {key} {user}" for key in keys]
        for line in lines:
            self.same(line, etcdctl(self.etcd, line), etcdctl(self.mokv, line))

    def write_and_compact(self) -> None:
        for _ in range(8):
            self.call(*self.history.write())
        self.all()
        if (last := revision_of(self.etcd)) > self.first:
            compaction = self.history.compaction(self.first + 1, last)
            self.call("KV", "Compact", compaction)
            self.first = max(self.first, compaction["revision"])
            self.all()


def make_file(box: Sandbox, history: History, has_users: bool) -> tuple[Path, list[str]]:
    """Runs etcd. Returns its snapshot or its database, and the options that a restore of it needs."""
    draw, etcd = history.random, Store(box, etcd=True, members=["source"])
    if has_users:
        history.add_users(etcd)
    history.run(etcd)
    for number in range(draw.choice([0, 0, 1, 2])):
        file, bump = etcd.save("old.db"), [f"--bump-revision={draw.choice([10_000, 10**9])}", "--mark-compacted"]
        etcd.stop()
        etcd = Store(box, etcd=True, members=[f"bumped-{number}"], restore=functools.partial(etcdutl, file, bump))
        history.run(etcd)
    kind = draw.choice(["snapshot", "snapshot", "database", "edited"])
    for lease, ttl in EDITED_LEASES.items() if kind == "edited" else ():
        etcd.call("Lease", "LeaseGrant", ID=lease, TTL=ttl)
        etcd.call("KV", "Put", key=b"edited-%d" % lease, lease=lease)
    if draw.random() < 0.6:
        history.repeat(etcd)
    file = etcd.save("etcd.db")
    etcd.stop()
    if kind == "database":
        file.write_bytes((box.directory / etcd.members[0] / "member/snap/db").read_bytes())
    for old, new in EDITS if kind == "edited" else ():
        if bytes.fromhex(old) not in (data := file.read_bytes()):
            raise Failed(f"the snapshot has no lease record {old}")
        file.write_bytes(data.replace(bytes.fromhex(old), bytes.fromhex(new)))
    return file, [] if kind == "snapshot" else ["--skip-hash-check"]


def check(box: Sandbox, seed: int) -> None:
    history, has_users = History(seed), seed % 4 == 0
    file, options = make_file(box, history, has_users)
    etcd = Store(box, etcd=True, members=["etcd"], restore=functools.partial(etcdutl, file, options))
    mokv = Store(box, members=["mokv"], restore=lambda member: restore(file, member + options))
    both = Comparison(history, etcd, mokv)
    imported = revision_of(etcd)
    both.all()
    both.write_and_compact()
    mokv.stop()
    mokv.start("mokv")
    box.until("mökv serves", lambda: revision_of(mokv))
    both.all()
    backup, both.has_remaining_times = mokv.save("backup"), False
    mokv.stop()
    both.mokv = Store(box, members=["restored"], restore=functools.partial(restore, backup))
    both.all()
    if has_users:
        both.users()
    both.write_and_compact()
    backup = both.mokv.save("way-back")
    both.mokv.stop()
    both.mokv = Store(box, etcd=True, members=["back"], restore=functools.partial(etcdutl, backup, []))
    both.all()
    if has_users:
        both.users()
    print(f"seed {seed}: revision {imported}; {both.answers} answers with {both.events} events equal etcd's")


def main() -> None:
    first = int(sys.argv[1]) if sys.argv[1:] else 0
    for seed in range(first, first + (int(sys.argv[2]) if sys.argv[2:] else SEEDS)):
        with sandbox(f"import-history-{seed}") as box:
            check(box, seed)


if __name__ == "__main__":
    main()
