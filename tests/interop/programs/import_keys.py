"""Imports large snapshots of etcd, compares the result with etcd's answers, and exports them again.

Both directions must take linear time. The suite prints their CPU time and memory, and also runs `make-mirror`.
"""

import functools
import itertools
import json
import os
import re
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from sandbox import Failed, Sandbox, flags, sandbox
from store import Store

SIZES = [0, 100_000, 1_000_000]
# A range and a batch of writes have this many keys. etcd allows 128 operations in a list.
PAGE_KEYS = 10_000
TXN_KEYS = 100
TXN_BYTES = 1 << 20
# The most by which the CPU time of a key may grow from one size to the next. Quadratic time would give 10.
MAX_GROWTH = 2.5
LEASES = [1, 2, 3]
MIB = 1 << 20
SMALL_MEMORY_MIB = 128


class Cost(NamedTuple):
    cpu_s: float
    peak_mib: float


def restore(file: Path, options: list[str], costs: list[Cost] | None = None) -> None:
    """Restores a file with its history for the member with these options, and adds the cost to a list."""
    command = [os.environ["MOKV"], "snapshot", "restore", str(file), "--bump-revision=0", *options]
    process = subprocess.Popen(command, cwd=file.parent, env={}, stdout=subprocess.DEVNULL)
    peak_kib = 0
    while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
        # The peak in the resource usage would include that of this script.
        if found := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text()):
            peak_kib = int(found[1])
        time.sleep(0.01)
    process.returncode = os.waitstatus_to_exitcode(ended[1])
    if process.returncode:
        raise Failed(f"the restore of {file.name} ended with status {process.returncode}")
    if costs is not None:
        costs.append(Cost(ended[2].ru_utime + ended[2].ru_stime, peak_kib / 1024))


def etcdutl(file: Path, extra: list[str], options: list[str]) -> None:
    """Restores a file for the member of etcd with these options."""
    member = [it for it in options if it.startswith(("--name=", "--data-dir=", "--initial-"))]
    command = [os.environ["ETCDUTL"], "snapshot", "restore", str(file), *member, *extra]
    subprocess.run(command, cwd=file.parent, check=True, capture_output=True)


def export(mokv: Store, keys: int, revision: int) -> float:
    """Saves a snapshot with etcdctl, and has etcdutl read it, which runs bbolt's check. Returns the server's CPU time."""
    before, file = mokv.usage().cpu_s, mokv.save("way-back.db")
    cpu_s = mokv.usage().cpu_s - before
    status = json.loads(subprocess.check_output([os.environ["ETCDUTL"], "snapshot", "status", "-w", "json", file]))
    if (status["totalKey"], max(status["revision"], 1)) != (keys, revision):
        raise Failed(f"etcdutl finds {status}, not {keys} keys at revision {revision}")
    return cpu_s


def key(number: int) -> bytes:
    return b"/keys/%08d" % number


def compare(etcd: Store, mokv: Store, size: int = 0) -> tuple[int, int]:
    """Fails unless each member has etcd's keys, revision and leases. Returns the number of keys, and the revision."""

    def leases(store: Store, member: str | None) -> dict[int, tuple[int, list[bytes]]]:
        ids = [lease.ID for lease in store.call("Lease", "LeaseLeases", member).leases]
        found = [store.call("Lease", "LeaseTimeToLive", member, ID=it, keys=True) for it in ids]
        return {lease.ID: (lease.grantedTTL, sorted(lease.keys)) for lease in found}

    count = revision = 0
    for start, end in itertools.pairwise([b"\0", *map(key, range(0, size, PAGE_KEYS)), b"\0"]):
        expected = etcd.call("KV", "Range", key=start, range_end=end)
        count, revision = count + len(expected.kvs), expected.header.revision
        for member in mokv.members:
            found = mokv.call("KV", "Range", member, key=start, range_end=end)
            if (found.header.revision, found.count, found.kvs) != (revision, expected.count, expected.kvs):
                raise Failed(f"{member} and etcd differ from {start!r} to {end!r}")
    for member in mokv.members:
        if leases(mokv, member) != leases(etcd, None):
            raise Failed(f"{member} and etcd have different leases")
    return count, revision


def put(store: Store, numbers: Iterable[int], value_bytes: int) -> None:
    """Writes keys in nested transactions, which etcd applies much faster than single puts."""

    def request(number: int) -> dict[str, Any]:
        value = (b"%d." % number * value_bytes)[:value_bytes]
        lease = LEASES[number % len(LEASES)] if number % 1000 == 0 else 0
        return {"request_put": {"key": key(number), "value": value, "lease": lease}}

    requests = map(request, numbers)
    lists = iter(lambda: list(itertools.islice(requests, TXN_KEYS)), [])
    while batch := list(itertools.islice(lists, min(PAGE_KEYS // 1000, TXN_BYTES // (TXN_KEYS * value_bytes)))):
        store.call("KV", "Txn", success=[{"request_txn": {"success": puts}} for puts in batch])


def start_etcd(box: Sandbox) -> Store:
    etcd = Store(box, etcd=True, members=["etcd"])
    for lease in LEASES:
        etcd.call("Lease", "LeaseGrant", ID=lease, TTL=86400)
    return etcd


def measure(box: Sandbox, etcd: Store, size: int) -> tuple[float, float]:
    """Imports, compares and exports a snapshot. Returns the CPU time of the import and of the export."""
    file, costs = etcd.save("etcd.db"), list[Cost]()
    mokv = Store(box, members=[f"mokv-{size}"], restore=functools.partial(restore, file, costs=costs))
    keys, revision = compare(etcd, mokv, size)
    export_s = export(mokv, keys, revision)
    mokv.stop()
    if keys != size:
        raise Failed(f"etcd has {keys} keys, not {size}")
    (cost,), file_mib = costs, file.stat().st_size / MIB
    print(
        f"{keys:>9,} keys equal etcd's at revision {revision:>4}: a file of {file_mib:3.0f} MiB took "
        f"{cost.cpu_s:5.2f} s of CPU and {cost.peak_mib:3.0f} MiB of memory; the export took {export_s:.2f} s"
    )
    return cost.cpu_s, export_s


def check_time(box: Sandbox) -> None:
    etcd, times = start_etcd(box), []
    for written, size in itertools.pairwise([0, *SIZES]):
        # A tenth of the keys is overwritten, and the last change is a delete.
        put(etcd, range(written, size + size // 100), 100)
        put(etcd, range(written, size, 10), 120)
        etcd.call("KV", "DeleteRange", key=key(size), range_end=b"\0")
        times.append([cpu_s / max(size, 1) for cpu_s in measure(box, etcd, size)])
    if any(large > MAX_GROWTH * small for small, large in zip(*times[-2:])):
        raise Failed("the time grows faster than the keys")


def check_history(box: Sandbox) -> None:
    etcd = start_etcd(box)
    for _ in range(100):
        put(etcd, range(1000), 2000)
    file, costs = etcd.save("etcd.db"), list[Cost]()
    limit = f"--max-memory-bytes={SMALL_MEMORY_MIB}MiB"
    mokv = Store(box, members=["mokv"], restore=lambda options: restore(file, [*options, limit], costs))
    _, revision = compare(etcd, mokv, 1000)
    mokv.call("KV", "Range", key=key(0), revision=revision - 10)
    if costs[0].peak_mib > SMALL_MEMORY_MIB:
        raise Failed(f"the restore took {costs[0].peak_mib} MiB with {limit}")
    print(f"a history of {file.stat().st_size // MIB} MiB is cut to its newest part in {costs[0].peak_mib:.0f} MiB")


def check_mirror(box: Sandbox) -> None:
    mokv, etcd = Store(box), Store(box, etcd=True, members=["etcd"])

    def is_mirrored() -> bool:
        ranges = [store.call("KV", "Range", key=b"\0", range_end=b"\0").kvs for store in (mokv, etcd)]
        ours, theirs = ([(kv.key, kv.value) for kv in kvs] for kvs in ranges)
        return ours == theirs

    for lease in LEASES:
        mokv.call("Lease", "LeaseGrant", ID=lease, TTL=86400)
    put(mokv, range(1500), 100)
    tls = flags(dest_cacert=box.ca, dest_cert=etcd.certificate, dest_key=etcd.key, dest_insecure_transport="false")
    box.start("mirror", [*mokv.etcdctl(), "make-mirror", *tls, f"https://{etcd.endpoints['etcd']}"])
    box.until("etcd has the keys", is_mirrored)
    put(mokv, range(1450, 1550), 10)
    mokv.call("KV", "DeleteRange", key=key(0), range_end=key(100))
    box.until("etcd has the changes", is_mirrored)
    print("etcdctl make-mirror copied 1,500 keys back to etcd, and then followed puts and deletes")


def main() -> None:
    for check in (check_mirror, check_history, check_time):
        with sandbox("import-keys") as box:
            check(box)


if __name__ == "__main__":
    main()
