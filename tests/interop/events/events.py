"""What happens to a cluster while programs use it. Each event has a like on etcd, which is the control."""

import os
import shutil
import time
from abc import ABC, abstractmethod
from urllib.error import HTTPError

from cluster import ETCDCTL_TIMEOUTS, MEMBERS
from members import Members, encode
from sandbox import Sandbox

FIRST, *OTHERS = MEMBERS
# One member runs alone for so long. That is part of an event, and no check relies on it. It is well above the 5 s after
# which go-zero gives up at its start, so that etcd and mökv are not told apart by chance.
ALONE_S = 8
HISTORY_BYTES = 1 << 20
FILLER = "x" * 100_000


class Event(ABC):
    # If so, the cluster serves, and each program has worked, before the event happens.
    is_serving_before = True

    def __init__(self, box: Sandbox, on_etcd: bool) -> None:
        self.on_etcd = on_etcd
        self.members = self._plan(box)

    def _plan(self, box: Sandbox) -> Members:
        return Members(box, self.on_etcd)

    @abstractmethod
    def happen(self) -> None:
        """Returns once it has started the last member."""

    def _start_apart(self) -> None:
        self.members.start(FIRST)
        time.sleep(ALONE_S)
        for name in OTHERS:
            self.members.start(name)


class FirstStart(Event):
    """The programs start before the cluster, whose first member waits for the others."""

    is_serving_before = False

    def happen(self) -> None:
        self._start_apart()


class KilledLeader(Event):
    """The leader is killed, and returns after the election."""

    def happen(self) -> None:
        leader = self.members.wait_for_leader()
        self.members.box.kill(leader)
        self.members.wait_for_leader()
        self.members.start(leader)


class Crash(Event):
    """All members are killed, and return some seconds apart."""

    def happen(self) -> None:
        self.members.stop()
        self._start_apart()


class Upgrade(Event):
    """Follows docs/upgrade.md from the previous release, and finishes the upgrade. etcd restarts its members in turn."""

    def _plan(self, box: Sandbox) -> Members:
        members = super()._plan(box)
        if not self.on_etcd:
            for name in MEMBERS:
                members.replace_program(name, os.environ["RELEASED_BINARY"])
        return members

    def happen(self) -> None:
        for name in MEMBERS:
            self.members.box.terminate(name)
            if not self.on_etcd:
                self.members.replace_program(name, os.environ["MOKV"])
            self.members.start(name)
            self.members.wait_for_all()
        if not self.on_etcd:
            self.members.mokv("upgrade", "finish")


class Migration(Event):
    """Follows docs/migrate.md, in place. etcd restarts all members at once."""

    def _plan(self, box: Sandbox) -> Members:
        return Members(box, is_etcd=True)

    def happen(self) -> None:
        if not self.on_etcd:
            self.members.mokv("migrate", "freeze", "--yes")
            for name in MEMBERS:
                self.members.replace_program(name, os.environ["MOKV"], "etcd")
        self.members.stop()
        for name in MEMBERS:
            self.members.start(name)


class Restore(Event):
    """Follows docs/restore.md. etcdutl restores each member of etcd, and raises the revision as mökv does."""

    def happen(self) -> None:
        members = self.members
        members.run(os.environ["ETCDCTL"], f"--endpoints={members.urls[FIRST]}", *ETCDCTL_TIMEOUTS, "snapshot", "save", "backup")
        members.stop()
        for name in MEMBERS:
            shutil.rmtree(members.box.directory / name)

        if self.on_etcd:
            for name in MEMBERS:
                flags = [it for it in members.commands[name] if it.startswith(("--name=", "--data-dir=", "--initial-"))]
                bump = ["--bump-revision=1000000000", "--mark-compacted"]
                members.run(os.environ["ETCDUTL"], "snapshot", "restore", "backup", *flags, *bump)
        else:
            program, *flags = members.commands[FIRST]
            members.run(program, "snapshot", "restore", "backup", *flags)
        self._start_apart()


class Compaction(Event):
    """Other clients write until the leader has compacted past the programs' watches. Then each member is killed in turn.

    A small history stands in for the default's ten minutes. etcd gets the same writes, and by default keeps all history.
    """

    def _plan(self, box: Sandbox) -> Members:
        return Members(box, self.on_etcd, history_bytes=None if self.on_etcd else HISTORY_BYTES)

    def happen(self) -> None:
        members = self.members
        passed = members.put("busy/start", "")
        for number in range(4 * HISTORY_BYTES // len(FILLER)):
            members.put(f"busy/{number}", FILLER)
            members.delete(f"busy/{number}")
        if not self.on_etcd:
            members.box.until("the leader compacts", lambda: all(self._is_compacted(name, passed) for name in MEMBERS))

        for name in MEMBERS:
            members.wait_for_all()
            members.box.kill(name)
            members.start(name)

    def _is_compacted(self, member: str, revision: int) -> bool:
        try:
            self.members.call("kv/range", member, key=encode("busy/start"), revision=revision)
        except HTTPError as error:
            return b"has been compacted" in error.read()
        return False


EVENTS: dict[str, type[Event]] = {
    "first-start": FirstStart,
    "killed-leader": KilledLeader,
    "crash": Crash,
    "upgrade": Upgrade,
    "migration": Migration,
    "restore": Restore,
    "compaction": Compaction,
}
