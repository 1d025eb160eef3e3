"""Measures what the servers use at rest."""

import re
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from machines import PEER_PORT, Machine, run

# A series with one of these labels appears with the first such outcome. Their values come from fixed lists.
OUTCOME = re.compile(r"[{,](code|reason|cause)=")
# These bounded pools of threads, of the server and of the kernel, follow the recent load.
POOLS = ("mokv-disk", "iou-wrk")
# At four samples a second, these outlast the second after which the allocator returns free pages.
STEADY_SAMPLES = 16


class Usage(NamedTuple):
    memory_mib: float
    disk_mib: float
    descriptors: int
    threads: int
    series: int
    members: int


Census = dict[str, Usage]


def read_all[T](paths: Iterable[Path], read: Callable[[Path], T]) -> Iterator[T]:
    """Skips the files, descriptors and threads that vanish meanwhile."""
    for path in paths:
        with suppress(FileNotFoundError, ProcessLookupError):
            yield read(path)


def peer_connections() -> set[Path]:
    """Returns the established connections between servers, named as in /proc/PID/fd."""
    ports = f"( sport = :{PEER_PORT} or dport = :{PEER_PORT} )"
    listed = run("ss", "--tcp", "--numeric", "--extended", "state", "established", ports)
    return {Path(f"socket:[{inode}]") for inode in re.findall(r"ino:(\d+)", listed)}


def measure(server: Machine, connections: set[Path]) -> Usage:
    # The log prepares its next segment once the present one is a quarter full. That depends on chance, not on age.
    spares = read_all(server.volume.glob("spare-*"), Path.stat)
    spare_bytes = max((spare.st_blocks * 512 for spare in spares), default=0)

    # A cache keeps some of the present files open, once each. Descriptors of deleted files do count.
    targets = list(read_all((server.process / "fd").iterdir(), Path.readlink))
    cached = set(targets) & set(server.volume.iterdir())

    # There is a link to and from each peer. One that has ever been busy keeps a second connection.
    links = 2 * (len(server.network.machines) - 1)
    doubled = min(len(connections.intersection(targets)) - links, links)

    threads = read_all((server.process / "task").iterdir(), lambda task: (task / "comm").read_text())
    metrics = server.metrics()
    return Usage(
        memory_mib=round(server.status("RssAnon") / 1024, 1),
        disk_mib=round((shutil.disk_usage(server.volume).used - spare_bytes) / 2**20, 1),
        descriptors=len(targets) - len(cached) - max(doubled, 0),
        threads=sum(not name.startswith(POOLS) for name in threads),
        series=sum(not OUTCOME.search(series) for series in metrics),
        members=int(sum(count for series, count in metrics.items() if series.startswith("mokv_raft_members{"))),
    )


def at_rest(servers: Sequence[Machine]) -> Census:
    """Waits until no figure falls any more, and returns the lowest of each. That omits passing lookups and dials."""
    lows: Census = {}
    steady = 0

    def is_steady() -> bool:
        nonlocal steady
        steady += 1
        connections = peer_connections()
        for server in servers:
            now = measure(server, connections)
            before = lows.get(server.name, now)
            # Right after a transfer, the new leader still lacks the series of its followers.
            lows[server.name] = Usage(*map(min, now, before))._replace(series=now.series)
            if any(int(new) < int(old) for new, old in zip(now, before)):
                steady = 0
        return steady >= STEADY_SAMPLES

    servers[0].box.until("the servers are at rest", is_steady)
    return lows


def lowest(censuses: Sequence[Census]) -> Census:
    """Returns the lowest value of each figure of each server."""
    return {name: Usage(*map(min, zip(*(census[name] for census in censuses)))) for name in censuses[0]}


def print_heading() -> None:
    print(f"month  {'memory, MiB':<27}{'disk, MiB':<22}{'descriptors':<22}threads  series  members")


def print_row(label: object, census: Census) -> None:
    """Prints three figures for each server, and the others for the first."""
    usages = list(census.values())
    memory = " ".join(f"{usage.memory_mib:4.1f}" for usage in usages)
    disk = " ".join(f"{usage.disk_mib:3.0f}" for usage in usages)
    descriptors = " ".join(f"{usage.descriptors:3}" for usage in usages)
    first = usages[0]
    print(f"{label:>5}  {memory:<27}{disk:<22}{descriptors:<22}{first.threads:7}{first.series:8}{first.members:9}")
