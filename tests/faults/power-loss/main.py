"""Records the disk of a member under concurrent puts, and starts a member on what power cuts would leave of it.

Each start must succeed, and have every put that was acknowledged before its cut. Two controls must fail: a device
that ignores flushes, and a server without the sync flag. A lone put must also cost only one flush.
"""

import argparse
import itertools
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
from base64 import b64decode, b64encode
from bisect import bisect_left
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

from cluster import Cluster
from device import MKFS, Device, mounted, run
from sandbox import WAIT_LIMIT_S, Failed, Sandbox

WORK = Path(os.environ["WORK"])
IMAGES, MOUNT = WORK / "images", WORK / "mount"
DATA = MOUNT / "data"
SERVER = "server"
BACK_ENDS = ["uring", "epoll"]
WRITERS = 8
LONE_PUTS = 40
# Every eighth put of a writer is large. So these fill several segments, which snapshots retire.
PUTS, LARGE_BYTES = 160, 1_000_000
CONTROL_PUTS, CONTROL_CUTS = 24, 30


class Lost(Failed):
    """A member lacks acknowledged data, or finds its files damaged."""


class Put(NamedTuple):
    key: bytes
    # It is unique, and rises with each put of a key.
    number: int
    size: int
    sent: int
    acknowledged: int


def value(number: int, size: int) -> bytes:
    return b"%08d" % number * (size // 8)


class Member(Cluster):
    """A sole voter, which keeps its ports through all starts."""

    def __init__(self, box: Sandbox, io: str) -> None:
        super().__init__(box, [SERVER], io=io, data_dir=DATA, history_bytes=8 << 20)

    def call(self, method: str, **fields: bytes) -> dict:
        with closing(HTTPConnection(self.endpoints[SERVER], timeout=WAIT_LIMIT_S)) as connection:
            body = json.dumps({name: b64encode(it).decode() for name, it in fields.items()})
            connection.request("POST", f"/v3/kv/{method}", body)
            response = connection.getresponse()
            if response.status != 200:
                raise ConnectionError(f"{method} failed: {response.read()!r}")
            return json.load(response)

    def _is_ready(self, name: str) -> object:
        return self.call("put", key=b"started")

    @contextmanager
    def serving(self, **variables: str) -> Iterator[None]:
        """Starts the member, waits until it has taken a write, and kills it at the end."""
        self._box.log(SERVER).unlink(missing_ok=True)
        self._box.start(SERVER, ["setpriv", "--pdeathsig=KILL", *self.commands[SERVER]], **variables)
        try:
            self.wait_until_ready(limit_s=WAIT_LIMIT_S)
        except Failed:
            status, reason = self._box.processes[SERVER].poll(), self._box.tail(SERVER).rpartition("\n")[2]
            if status is not None and "damaged" in reason:
                raise Lost(f"the member exited with {status}: {reason}") from None
            raise
        else:
            yield
        finally:
            self.stop()


class Recording:
    """The life of a member from its first start: lone puts, and then `count` puts of each writer."""

    def __init__(self, device: Device, member: Member, count: int, **variables: str) -> None:
        self.device, self.member, self.numbers = device, member, itertools.count()
        self.puts: list[Put] = []
        with device.recording(MOUNT), member.serving(**variables), ThreadPoolExecutor(WRITERS) as pool:
            first_files = set(DATA.iterdir())
            # The times in which files were created, renamed or removed.
            self.changes = [range(device.now())]
            for _ in range(LONE_PUTS):
                self.put("lone", 8)
            list(pool.map(self.write, range(WRITERS), [count] * WRITERS))
            self.has_retired_log = any(it.match("wal-*") for it in first_files - set(DATA.iterdir()))
        self.flushes = device.flushes()

    def write(self, writer: int, count: int) -> None:
        for step in range(count):
            if (writer + step) % 8 == 0:
                self.put(f"{writer}/large", LARGE_BYTES)
            else:
                self.put(f"{writer}/{step}", (8, 400, 5000)[step % 3])

    def put(self, name: str, size: int) -> None:
        key, number = f"put/{name}".encode(), next(self.numbers)
        sent, files = self.device.now(), set(DATA.iterdir())
        self.member.call("put", key=key, value=value(number, size))
        self.puts.append(Put(key, number, size, sent, self.device.now()))
        if files != set(DATA.iterdir()):
            self.changes.append(range(sent, self.device.now()))

    def flushes_of_lone_put(self) -> int:
        times = [range(put.sent, put.acknowledged) for put in self.puts[:LONE_PUTS]]
        return statistics.median_low(sum(flush in time for flush in self.flushes) for time in times)

    def check(self, count: int, random: Random, **device_options: float) -> int:
        """Checks up to `count` cuts, and returns their number.

        Each is just before the end of a flush: half near a change of the files, and half after an acknowledgement.
        """
        near = [flush for flush in self.flushes if any(flush in time for time in self.changes)]
        moments = set(random.sample(near, min(count // 2, len(near))))
        # The unmount has flushed after the last put.
        others = sorted({self.flushes[bisect_left(self.flushes, put.acknowledged)] for put in self.puts} - moments)
        moments.update(random.sample(others, min(count - len(moments), len(others))))
        for moment, image in self.device.cut(moments, random, **device_options):
            with mounted(image, MOUNT):
                shutil.rmtree(WORK / "data", ignore_errors=True)
                try:
                    with self.member.serving():
                        self.verify(moment)
                except Failed:
                    shutil.copytree(DATA, WORK / "data")
                    raise
        return len(moments)

    def verify(self, moment: int) -> None:
        """Checks that each key has its last acknowledged value, or a later one that was sent before the cut."""
        pairs = self.member.call("range", key=b"put/", range_end=b"put0").get("kvs", [])
        found = {b64decode(pair["key"]): b64decode(pair.get("value", "")) for pair in pairs}
        least = {put.key: put.number for put in self.puts if put.acknowledged <= moment}
        allowed = [put for put in self.puts if put.sent <= moment and put.number >= least.get(put.key, 0)]
        right = {put.key for put in allowed if found.get(put.key) == value(put.number, put.size)}
        if wrong := (least.keys() | found.keys()) - right:
            raise Lost(f"{len(wrong)} of {len(wrong | right)} keys are missing or wrong, such as {min(wrong)!r}")


def control(name: str, recording: Recording, random: Random, **device_options: float) -> None:
    try:
        recording.check(CONTROL_CUTS, random, **device_options)
    except Lost as loss:
        print(f"  {name} fails, as it must: {loss}")
    else:
        raise Failed(f"{name} loses nothing, so this suite proves nothing")


def test(box: Sandbox, filesystem: str, io: str, cuts: int, random: Random) -> None:
    print(f"{filesystem}, {io}")
    member = Member(box, io)
    with TemporaryDirectory(dir=IMAGES) as directory:
        recording = Recording(Device(Path(directory), filesystem), member, PUTS)
        if not recording.has_retired_log:
            raise Failed("no snapshot has retired the first segment; raise PUTS")
        cuts = recording.check(cuts, random)
        print(f"  no loss in {cuts} cuts, among {len(recording.puts)} puts and {len(recording.flushes)} flushes")
        if (flushes := recording.flushes_of_lone_put()) != 1:
            raise Failed(f"the median lone put costs {flushes} flushes instead of 1")
        control("a device that ignores flushes", recording, random, deaf_from=recording.puts[0].acknowledged)
    if b"INTERP" not in subprocess.check_output(["readelf", "--program-headers", os.environ["MOKV"]]):
        print("  SKIPPED control: a server without the sync flag needs dynamic linking")
        return
    with TemporaryDirectory(dir=IMAGES) as directory:
        device = Device(Path(directory), filesystem)
        recording = Recording(device, member, CONTROL_PUTS, LD_PRELOAD=f"{WORK}/no_sync.so")
        control("a server without the sync flag", recording, random)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cuts", type=int, default=40, help="for each filesystem and back end (40)")
    parser.add_argument("--filesystems", nargs="+", choices=MKFS, default=list(MKFS))
    parser.add_argument("--io", nargs="+", choices=BACK_ENDS, default=BACK_ENDS)
    options = parser.parse_args()
    if options.cuts < 1:
        parser.error("--cuts must be at least 1")
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    IMAGES.mkdir()
    MOUNT.mkdir()
    run("mount", "-t", "tmpfs", "images", IMAGES)
    run("ip", "link", "set", "lo", "up")
    try:
        for filesystem, io in itertools.product(options.filesystems, options.io):
            with Sandbox(WORK) as box:
                test(box, filesystem, io, options.cuts, Random())
    except (Failed, ConnectionError, TimeoutError) as problem:
        sys.exit(f"FAILED: {problem}\nthe last log, and the data of a failed cut, are in {WORK}")
    print("passed")


if __name__ == "__main__":
    main()
