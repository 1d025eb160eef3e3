"""A block device that records its writes and flushes, and the images that a power cut could leave of it.

    filesystem ──> loop device ──> a file on FUSE ──> image, and record

A moment is a length of the record. At a cut, the writes before the last complete flush are durable.
"""

import errno
import math
import os
import stat
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random

from fuse import FUSE, FuseOSError, Operations

from sandbox import until

MKFS = {
    "ext4": ["mkfs.ext4", "-q", "-b4096", "-Ohas_journal", "-Elazy_itable_init=0,lazy_journal_init=0"],
    "xfs": ["mkfs.xfs", "-q"],
}
SIZE_BYTES = 1 << 30
SECTOR_BYTES = 512
# Filesystems rely on an atomic write of their superblock.
SUPERBLOCK_BYTES = 4096
# An answer that does not wait for its flush overtakes it, and each write gives its file a new time.
FLUSH_S = 0.005
# The offset and the length of a write, whose data follows. A flush has no data.
EVENT = struct.Struct("<QI")


def run(*command: object) -> str:
    return subprocess.check_output([str(word) for word in command], text=True).strip()


def unmount(path: Path) -> None:
    """Retries, because the ring of a killed server keeps its files open for a moment."""
    until(f"{path} is unmounted", lambda: subprocess.call(["umount", path], stderr=subprocess.DEVNULL) == 0)


@contextmanager
def mounted(image: Path, path: Path) -> Iterator[None]:
    run("mount", "-o", "loop", image, path)
    try:
        yield
    finally:
        unmount(path)


class Recorder(Operations):
    """Serves the image, one request at a time."""

    use_ns = True

    def __init__(self, directory: Path) -> None:
        self.image = os.open(directory / "live", os.O_RDWR)
        self.record = os.open(directory / "record", os.O_WRONLY | os.O_CREAT)

    def getattr(self, path: str, _handle: int | None = None) -> dict[str, int]:
        return {"st_mode": (stat.S_IFDIR if path == "/" else stat.S_IFREG) | 0o700, "st_size": SIZE_BYTES}

    def read(self, _path: str, size: int, offset: int, _handle: int) -> bytes:
        return os.pread(self.image, size, offset)

    def write(self, _path: str, data: bytes, offset: int, _handle: int) -> int:
        self.note(offset, data)
        return os.pwrite(self.image, data, offset)

    def fsync(self, *_: object) -> None:
        time.sleep(FLUSH_S)
        self.note(0, b"")

    def note(self, offset: int, data: bytes) -> None:
        if os.writev(self.record, [EVENT.pack(offset, len(data)), data]) < EVENT.size + len(data):
            raise FuseOSError(errno.ENOSPC)


class Device:
    """A new filesystem with a journal. Its images are in `directory`."""

    def __init__(self, directory: Path, filesystem: str) -> None:
        self.directory = directory
        run("truncate", "--size", SIZE_BYTES, directory / "empty")
        run(*MKFS[filesystem], directory / "empty")

    @contextmanager
    def recording(self, path: Path) -> Iterator[None]:
        """Mounts the filesystem at `path`."""
        fuse = self.directory / "fuse"
        fuse.mkdir()
        with ExitStack() as cleanup:
            cleanup.callback(self.copy("empty", "live").unlink)
            # The recorder must outlast Ctrl-C for the unmount, but not this process.
            command = ["setpriv", "--pdeathsig=KILL", sys.executable, "-B", __file__, self.directory]
            cleanup.callback(cleanup.enter_context(subprocess.Popen(command, start_new_session=True)).kill)
            until("FUSE is mounted", fuse.is_mount)
            cleanup.callback(unmount, fuse)
            with mounted(fuse / "disk", path):
                yield

    def now(self) -> int:
        return (self.directory / "record").stat().st_size

    def events(self) -> Iterator[tuple[int, int, bytes]]:
        """Yields the moment just before each event was complete, its offset and its data."""
        with (self.directory / "record").open("rb") as record:
            while header := record.read(EVENT.size):
                offset, size = EVENT.unpack(header)
                yield record.tell() - EVENT.size, offset, record.read(size)

    def flushes(self) -> list[int]:
        return [moment for moment, _, data in self.events() if not data]

    def cut(self, moments: set[int], random: Random, deaf_from: float = math.inf) -> Iterator[tuple[int, Path]]:
        """Yields an image for each moment. From `deaf_from` on, the device ignores flushes and stores nothing."""
        cache: list[tuple[int, bytes]] = []
        with self.copy("empty", "flushed").open("r+b") as flushed:
            for moment, offset, data in self.events():
                if moment in moments:
                    image = self.copy("flushed", "cut")
                    store_some(cache, image, random)
                    yield moment, image
                    image.unlink()
                if moment >= deaf_from:
                    continue
                if data:
                    cache.append((offset, data))
                else:
                    for at, cached in cache:
                        os.pwrite(flushed.fileno(), cached, at)
                    cache.clear()

    def copy(self, source: str, target: str) -> Path:
        run("cp", "--sparse=always", "--remove-destination", self.directory / source, self.directory / target)
        return self.directory / target


def store_some(writes: list[tuple[int, bytes]], image: Path, random: Random) -> None:
    """Keeps, loses or tears each write."""
    share = random.choice([0, 0.5, 0.9])
    with image.open("r+b") as file:
        for offset, data in writes:
            unit = SECTOR_BYTES if offset >= SUPERBLOCK_BYTES and random.random() < 0.5 else len(data)
            for at in range(0, len(data), unit):
                if random.random() < share:
                    os.pwrite(file.fileno(), data[at : at + unit], offset + at)


if __name__ == "__main__":
    home = Path(sys.argv[1])
    FUSE(Recorder(home), str(home / "fuse"), foreground=True, nothreads=True, direct_io=True, big_writes=True)
