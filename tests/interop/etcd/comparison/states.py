"""The states that a restore, a force, a migration and a compaction leave, before any further write.

Each state begins with the same history. mökv goes first, because its clock chooses the revision after a bump.
`etcdutl` then bumps etcd to that same revision.
"""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator

import gateway
from etcd import rpc_pb2 as pb
from google.protobuf.json_format import MessageToDict
from random_requests import Requests
from servers import DEADLINE_S, ETCD, Member
from watches import ALL_KEYS, Watches, random_watches

from sandbox import Sandbox

MOKV = [os.environ["MOKV"]]
# The flags of a member that `etcdutl` needs too.
RESTORED_FLAGS = ("--name=", "--data-dir=", "--initial-")


class Subject(Member):
    """A member with a history, which ends with a delete."""

    def __init__(self, box: Sandbox, name: str, program: list[str], clock_revision: int) -> None:
        super().__init__(box, name, program)
        self.clock_revision = clock_revision
        self.bumped_to = 0
        # The revision whose deletes mökv's snapshot has omitted.
        self.erased = 0
        self.start()

        requests = Requests()
        for _ in range(80):
            requests.send(self.server, *requests.next())
        self.server.call("Put", key=b"last")
        self.last_write = self.server.call("DeleteRange", key=b"last").header.revision
        self.compacted = requests.compacted

    def run(self, *command: str) -> None:
        done = subprocess.run(command, cwd=self.box.directory, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done

    def revision(self) -> int:
        return self.server.ask("Range", key=b"a").header.revision

    def lose(self) -> None:
        self.cluster.stop()
        shutil.rmtree(self.box.directory / self.name)

    def restore_with_etcdutl(self, bump: int) -> None:
        parts = self.server.stub("Snapshot")(pb.SnapshotRequest(), timeout=DEADLINE_S)
        (self.box.directory / "saved").write_bytes(b"".join(part.blob for part in parts))
        self.lose()

        options = [f"--bump-revision={bump}", "--mark-compacted"] if bump else []
        member = [flag for flag in self.command if flag.startswith(RESTORED_FLAGS)]
        self.run(os.environ["ETCDUTL"], "snapshot", "restore", "saved", *options, *member)
        self.start()

    def restore_with_mokv(self) -> None:
        self.run(*MOKV, "snapshot", "save", "saved", f"--endpoints={self.server.address}")
        self.lose()
        self.run(*MOKV, "snapshot", "restore", "saved", *self.command[1:])
        self.start()

    def bump(self, in_mokv: Callable[[], None]) -> None:
        if self.name == "mokv":
            in_mokv()
        else:
            self.restore_with_etcdutl(self.clock_revision - self.last_write)
        self.clock_revision = self.compacted = self.bumped_to = self.revision()

    def restart(self, *flags: str) -> None:
        self.cluster.stop()
        self.command += flags
        self.start()

    def migrate(self) -> None:
        """Replaces etcd by mökv in place. The etcd to compare with only restarts."""
        if self.name == "mokv":
            self.run(*MOKV, "migrate", "freeze", "--yes", f"--endpoints={self.server.address}")
            self.command[: len(ETCD)] = [*MOKV, "etcd"]
        self.restart()

    def compact(self) -> None:
        self.compacted = self.server.call("Compact", revision=self.last_write, physical=True).header.revision


def restored(subject: Subject) -> None:
    subject.bump(subject.restore_with_mokv)


def forced(subject: Subject) -> None:
    subject.bump(lambda: subject.restart("--force-new-cluster"))


def bumped_by_etcdutl(subject: Subject) -> None:
    subject.bump(lambda: subject.restore_with_etcdutl(1_000_000_000))


def bumped_and_restored_again(subject: Subject) -> None:
    """No write lies between the two, so no key has the revision of the second snapshot."""
    bumped_by_etcdutl(subject)
    subject.restore_with_etcdutl(0)


def bumped_and_moved_to_etcd(subject: Subject) -> None:
    bumped_by_etcdutl(subject)
    if subject.name == "mokv":
        subject.command[: len(MOKV) + 1] = ETCD
    subject.restore_with_etcdutl(0)

    # Both sides run etcd now, and only the file of mökv is not compacted to its revision yet.
    subject.server.ask("Compact", revision=subject.bumped_to, physical=True)
    subject.bumped_to = 0


def compacted_and_migrated(subject: Subject) -> None:
    subject.compact()
    subject.migrate()


def bumped_and_migrated(subject: Subject) -> None:
    subject.restore_with_etcdutl(1000)
    subject.compacted = subject.bumped_to = subject.revision()
    subject.migrate()


def compacted_and_restored_again(subject: Subject) -> None:
    subject.compact()
    subject.restore_with_etcdutl(0)

    # The snapshot of mökv lacks the name of the key that the compacted revision has deleted: docs/etcd.md.
    subject.erased = erased = subject.last_write
    for start, on_etcd in (erased - 1, erased), (erased, 0):
        late = Watches(subject.server)
        late.create(**ALL_KEYS, start_revision=start)
        subject.server.differs(late.next().compact_revision, etcd=on_etcd, mokv=erased + 1)
        late.call.cancel()


# Each state, with the program that mökv's side begins with. An empty one is mökv with its own settings.
STATES = {
    restored: [],
    forced: [],
    bumped_by_etcdutl: [*MOKV, "etcd"],
    bumped_and_restored_again: [*MOKV, "etcd"],
    bumped_and_moved_to_etcd: [*MOKV, "etcd"],
    Subject.migrate: ETCD,
    compacted_and_migrated: ETCD,
    bumped_and_migrated: ETCD,
    Subject.compact: [],
    compacted_and_restored_again: [*MOKV, "etcd"],
}


@contextlib.contextmanager
def prepared(name: str, state: Callable[[Subject], None], clock_revision: int) -> Iterator[Subject]:
    """Runs one side in a state. `clock_revision` is the revision that a bump has given to mökv's side."""
    with Sandbox() as box:
        subject = Subject(box, name, STATES[state] if name == "mokv" else ETCD, clock_revision)
        with subject.server.channel:
            state(subject)
            yield subject


def nearby(subject: Subject) -> list[int]:
    """Returns the revisions around the present one, the compacted one and the last write."""
    centres = (subject.revision(), subject.compacted, subject.last_write)
    return sorted({max(1, centre + step) for centre in centres for step in range(-2, 3)})


def read_around(subject: Subject, *differing: int) -> None:
    server = subject.server
    for revision in (it for it in nearby(subject) if it not in differing):
        request = pb.RangeRequest(**ALL_KEYS, revision=revision)
        for method in ("Range", "RangeStream"):
            server.send(method, request)
        server.call("Range", **ALL_KEYS, revision=revision, count_only=True, serializable=True)
        server.call("Txn", success=[{"request_range": request}])
        gateway.fetch(server, "kv/range", MessageToDict(request))


def watch_around(subject: Subject) -> Watches:
    """Starts watches at all nearby revisions. Those that are compacted end at once."""
    watches = Watches(subject.server)
    for revision in (it for it in nearby(subject) if it > subject.erased):
        for prev_kv in (False, True):
            if revision >= subject.compacted:
                watches.create(**ALL_KEYS, start_revision=revision, prev_kv=prev_kv)
                continue
            late = Watches(subject.server)
            late.create(**ALL_KEYS, start_revision=revision, prev_kv=prev_kv)
            subject.server.record("compacted", late.next())
            late.call.cancel()
    return watches


def compare_first_calls(subject: Subject) -> None:
    differing = []
    if subject.bumped_to:
        # The revision before a bumped one has no events either, and mökv compacts to that one: docs/etcd.md.
        differing.append(subject.bumped_to - 1)
        before = subject.server.ask("Range", key=b"a", revision=subject.bumped_to - 1)
        subject.server.differs("compacted" in str(before), etcd=True, mokv=False)

    read_around(subject, *differing)
    subject.server.call("LeaseLeases")
    watches = watch_around(subject)

    # The first write is a delete, whose event is the easiest to lose.
    subject.server.call("DeleteRange", **ALL_KEYS, prev_kv=True)
    watches.record_events()
    read_around(subject, *differing)


def compare_first_compaction(subject: Subject) -> None:
    server, present = subject.server, subject.revision()
    server.call("Compact", revision=present + 1)
    server.call("Compact", revision=max(1, subject.compacted - 1))
    if subject.bumped_to:
        result = server.ask("Compact", revision=present, physical=True)
        server.differs("compacted" in str(result), etcd=True, mokv=False)
    else:
        server.call("Compact", revision=present, physical=True)
    subject.compacted = present

    read_around(subject)
    watch_around(subject).record_events()

    requests = Requests(subject.revision(), max(present, subject.erased + 1))
    for _ in range(300):
        requests.send(server, *requests.next())
    random_watches(server, requests, rounds=2)
