"""Runs each command that moves data over slow links, with default options.

A command must end within twice the time that its keys and values need on the link, plus ten seconds. Each pair of
a link and a size of values has three members and network namespaces of its own, so the pairs run side by side.
"""

import argparse
import json
import os
import random
import re
import subprocess
import sys
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from cluster import MEMBERS, Cluster
from link import FAR_HOST, Link
from sandbox import Failed, Sandbox, flags, sandbox, until

ROUND_TRIP_S = 0.2
SLACK_S = 10
# The data of a run keeps the link busy for this long. With much less, the slack would hide a slow command.
DATA_S = 15
MAX_KEYS = 60_000
MAX_LEASES = 3000
MAX_VERSIONS = 5000
# A mirror that follows writes one transaction at a time, so more small keys would measure round trips.
MAX_FOLLOWED_KEYS = 5000
# One request with this much takes longer than the default timeout on the slower link.
LARGE_VALUE_BYTES = 1_000_000
DEFAULT_TIMEOUT_S = 5

# Returns the size of a value by its number.
SIZES: dict[str, Callable[[int], int]] = {
    "100": lambda _: 100,
    "5000": lambda _: 5000,
    "100000": lambda _: 100_000,
    # Runs of the largest values follow many small ones, so no page predicts the next.
    "mixed": lambda number: 100_000 if number % 1000 >= 992 else 100,
}

type Pairs = dict[str, str]


def size_of(pairs: Pairs) -> int:
    return sum(len(key) + len(value) for key, value in pairs.items())


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise Failed(f"{what}: {str(found)[:200]} instead of {str(expected)[:200]}")


def parse(lines: str) -> Pairs:
    return {line["key"]: line["value"] for line in map(json.loads, lines.splitlines())}


class Run:
    def __init__(self, box: Sandbox, kbits: int, values: str) -> None:
        self.box = box
        self.name = f"{kbits} kbit/s, values {values}"
        self.link = Link(box, kbits, ROUND_TRIP_S)
        self.cluster = Cluster(box).launch()
        self.mokv = ["env", f"MOKV_ENDPOINTS={self.cluster.addresses[0]}", os.environ["MOKV"]]
        self.size = SIZES[values]
        self.random = random.Random(values)

    def pairs(self, prefix: str, most_keys: int = MAX_KEYS, link_s: float = DATA_S) -> Pairs:
        pairs: Pairs = {}
        left = self.link.bytes_per_s * link_s
        while left > 0 and len(pairs) < most_keys:
            key = f"{prefix}{len(pairs):07}"
            pairs[key] = self.random.randbytes(self.size(len(pairs)) // 2).hex()
            left -= len(key) + len(pairs[key])
        return pairs

    def call(self, prefix: list[str], *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*prefix, *self.mokv, *words],
            input=stdin,
            cwd=self.box.directory,
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )

    def near(self, *words: str, stdin: str = "") -> str:
        """Runs a command beside the members."""
        done = self.call([], "--timeout=1m", *words, stdin=stdin)
        expect(f"the exit code of {words} ({done.stderr})", done.returncode, 0)
        return done.stdout

    def far(self, data_bytes: int, *words: str, stdin: str = "") -> str:
        """Runs a command over the link, and checks its time."""
        began = time.monotonic()
        done = self.call(self.link.prefix, *words, stdin=stdin)
        expect(f"the exit code of {words} ({done.stderr})", done.returncode, 0)
        self.check_time(" ".join(words), data_bytes, began)
        return done.stdout

    def check_time(self, command: str, data_bytes: int, began: float) -> None:
        elapsed_s, needed_s = time.monotonic() - began, data_bytes / self.link.bytes_per_s
        report = f"`{command}` took {elapsed_s:.1f} s, and its bytes need {needed_s:.1f} s"
        if elapsed_s > 2 * needed_s + SLACK_S:
            raise Failed(report)
        print(f"{self.name}: {report}\n", end="")

    def file_of(self, pairs: Pairs, is_leased: bool = False) -> str:
        def line(number: int, key: str) -> str:
            lease = {"lease": f"{number:x}", "ttl": 3600} if is_leased else {}
            return json.dumps({"key": key, "value": pairs[key], **lease}) + "\n"

        self.box.write("keys.jsonl", "".join(line(*numbered) for numbered in enumerate(pairs, 1)))
        return "keys.jsonl"

    def fill(self, pairs: Pairs) -> Pairs:
        self.near("import", self.file_of(pairs))
        return pairs

    def expect_stored(self, prefix: str, pairs: Pairs) -> None:
        expect(f"the keys below {prefix}", parse(self.near("export", f"--prefix={prefix}")), pairs)

    def revision(self) -> int:
        self.near("set", "marker", "")
        return int(json.loads(self.near("get", "marker", "-o", "json"))["revision"])


def backups(run: Run) -> None:
    """Runs first, while the store has no history that would add to the bytes."""
    data_bytes = size_of(run.fill(run.pairs("saved/")))
    run.far(data_bytes, "snapshot", "save", "backup")
    expect("the exit code of the backup's check", run.call([], "snapshot", "status", "backup").returncode, 0)

    began = time.monotonic()
    run.box.start("archiver", [*run.link.prefix, *run.mokv, "archive", "run", "archive"])
    try:
        until(lambda: run.box.tail("archiver"), lambda: "is current" in run.box.tail("archiver"))
        run.check_time("archive run", data_bytes, began)

        pairs = run.fill(run.pairs("archived/"))
        began = time.monotonic()
        export = ("export", "--from=archive", "--prefix=archived/")
        until("the archive has the writes", lambda: parse(run.call([], *export).stdout) == pairs, max_pause_s=1)
        run.check_time("archive run, with new writes", size_of(pairs), began)
    finally:
        run.box.kill("archiver")


def imports(run: Run) -> None:
    # The first import creates the keys, the second finds them equal, and the third overwrites them. Small values are
    # then sent twice: for their comparison, and for their put.
    first, other = run.pairs("import/"), run.pairs("import/")
    compared = {key: value for key, value in other.items() if len(value) < 1024}
    for pairs, repeated in (first, {}), (first, {}), (other, compared):
        run.far(size_of(pairs) + size_of(repeated), "import", run.file_of(pairs))
        run.expect_stored("import/", pairs)

    # The old values must not cross the link. Each key does so three times.
    small = dict.fromkeys(other, "small")
    run.far(3 * size_of(small), "import", run.file_of(small))
    run.expect_stored("import/", small)


def reads(run: Run) -> None:
    first = run.revision() + 1
    pairs = run.fill(run.pairs("read/"))
    data_bytes, limit = size_of(pairs), f"--limit={len(pairs)}"
    expect("the export", parse(run.far(data_bytes, "export", "--prefix=read/")), pairs)
    for words in ["list"], ["watch", "--prefix", "--initial", limit], ["watch", "--prefix", f"--revision={first}", limit]:
        expect("the lines", run.far(data_bytes, *words, "read/").count("\n"), len(pairs))

    # The entry of a key has the start of its value.
    entries = {key: value[:128] for key, value in pairs.items()}
    usage = json.loads(run.far(size_of(entries), "du", "read/", "-o", "json"))
    expect("the size", usage["size_bytes"], data_bytes)


def leases(run: Run) -> None:
    pairs = run.pairs("leased/", MAX_LEASES)
    run.far(size_of(pairs), "import", run.file_of(pairs, is_leased=True))
    expect("the export", parse(run.far(size_of(pairs), "export", "--prefix=leased/")), pairs)


def files(run: Run) -> None:
    # The smaller push may fit into one transaction, which the link may not carry in time.
    for name, link_s in ("large", DATA_S), ("small", DEFAULT_TIMEOUT_S + 1):
        pairs = run.pairs(f"{name}/", link_s=link_s)
        (run.box.directory / name).mkdir()
        for key, value in pairs.items():
            run.box.write(key, value)
        run.far(size_of(pairs), "push", "--split", name, name)
        run.expect_stored(f"{name}/", pairs)

    run.far(size_of(pairs), "pull", name, "pulled")
    pulled = {f"{name}/{file.name}": file.read_text() for file in (run.box.directory / "pulled").iterdir()}
    expect("the files", pulled, pairs)


def history(run: Run) -> None:
    values = run.pairs("", MAX_VERSIONS)
    for value in values.values():
        put = {"key": b64encode(b"versions").decode(), "value": b64encode(value.encode()).decode()}
        run.cluster.fetch(MEMBERS[0], "/v3/kv/put", json.dumps(put).encode())
    expect("the versions", run.far(size_of(values), "history", "versions").count("\n"), len(values))


def undo(run: Run) -> None:
    """Undoes a delete that is too large for one transaction. It reads the old values, and then writes them."""
    pairs = run.fill(run.pairs("undo/", link_s=max(DATA_S, 2.2e6 / run.link.bytes_per_s)))
    revision = run.revision() + 1
    run.near("delete", "--prefix", "undo/")
    run.far(2 * size_of(pairs), "undo", f"--revision={revision}", "--yes")
    run.expect_stored("undo/", pairs)


@contextmanager
def mirroring(run: Run, name: str, data_bytes: int, *words: str) -> Iterator[None]:
    """Runs a mirror beside the members during a block, and checks the times of its first copy and of its end."""
    began = time.monotonic()
    run.box.start(name, [os.environ["MOKV"], "mirror", *words])
    process = run.box.processes[name]
    try:
        until(lambda: run.box.tail(name), lambda: "caught up" in run.box.tail(name))
        run.check_time(name, data_bytes, began)
        yield

        # The final comparison reads the source's values again, and the target's keys.
        began = time.monotonic()
        process.terminate()
        until(lambda: run.box.tail(name), lambda: process.poll() is not None)
        expect(f"the exit code ({run.box.tail(name)})", process.returncode, 0)
        run.check_time(f"{name}, at its end", data_bytes, began)
    finally:
        run.box.kill(name)


def mirror(run: Run) -> None:
    """Copies keys to a server behind the link, follows their changes, and copies them back."""
    near, far = run.cluster.addresses[0], f"{FAR_HOST}:8400"
    settings = flags(data_dir="far", node_name="far", bind_addr=f"{FAR_HOST}:8401", rpc_port=8400)
    run.box.start("far", [*run.link.prefix, os.environ["MOKV"], "--bootstrap", *settings])
    try:
        run.near("set", "ready", "", f"--endpoints={far}")
        pairs = run.fill(run.pairs("there/"))

        # Each key crosses the link twice, because a compare guards its put.
        sent_bytes = size_of(pairs) + size_of(dict.fromkeys(pairs, ""))
        with mirroring(run, "mirror-there", sent_bytes, "there/", f"--from={near}", f"--endpoints={far}"):
            began = time.monotonic()
            changed = run.fill(run.pairs("there/", MAX_FOLLOWED_KEYS))
            pairs |= changed
            run.near("set", "there/last", "")
            get = ("get", "there/last", f"--endpoints={far}")
            until("the last write arrives", lambda: run.call([], *get).returncode == 0, max_pause_s=1)
            run.check_time("mirror-there, with new writes", size_of(changed), began)

        back = ("there/", "--to-prefix=back/", f"--from={far}", f"--endpoints={near}")
        with mirroring(run, "mirror-back", size_of(pairs), *back):
            copies = {key.replace("there/", "back/"): value for key, value in pairs.items()}
            run.expect_stored("back/", copies | {"back/last": ""})
    finally:
        run.box.kill("far")


def single_values(run: Run) -> None:
    value = "v" * run.size(999)
    run.far(len(value), "set", "value", "-", stdin=value)
    expect("the value", run.far(len(value), "get", "value").strip(), value)

    value = "v" * LARGE_VALUE_BYTES
    for words in ["set", "large", "-"], ["get", "large"]:
        if len(value) / run.link.bytes_per_s > DEFAULT_TIMEOUT_S:
            error = run.call(run.link.prefix, *words, stdin=value).stderr
            expect(f"the advice of {words} ({error})", "(--timeout)" in error, True)
        run.far(len(value), *words, "--timeout=1m", stdin=value)


CHECKS = [backups, imports, reads, leases, files, history, undo, mirror, single_values]


def check_link(kbits: int, values: str, commands: str) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with sandbox(f"{kbits}-{values}") as box:
        run = Run(box, kbits, values)
        checks = [check for check in CHECKS if re.search(commands, check.__name__)]
        expect(f"whether {commands!r} selects a check", bool(checks), True)

        failed = []
        for check in checks:
            try:
                check(run)
            except Failed as problem:
                print(f"{run.name}: FAILED: {problem}")
                failed.append(check.__name__)
        expect(f"{run.name}: the failed checks", failed, [])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kbits", type=int, nargs="+", default=[1000, 10_000], help="the rates of the links")
    parser.add_argument("--values", choices=SIZES, nargs="+", default=list(SIZES), help="the sizes of the values")
    parser.add_argument("--commands", default="", help=f"a pattern for {', '.join(it.__name__ for it in CHECKS)}")
    parser.add_argument("--jobs", type=int, default=4, help="the links that run side by side")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.in_namespace:
        return check_link(args.kbits[0], args.values[0], args.commands)

    script = ["unshare", "--net", sys.executable, "-Bu", __file__, "--in-namespace", f"--commands={args.commands}"]
    runs = [[*script, f"--kbits={kbits}", f"--values={values}"] for values in args.values for kbits in args.kbits]
    with ThreadPoolExecutor(args.jobs) as pool:
        failures = sum(code != 0 for code in pool.map(subprocess.call, runs))
    if failures:
        sys.exit(f"{failures} of {len(runs)} links have failed")
    print(f"all commands have ended in time on {len(runs)} links")


if __name__ == "__main__":
    main()
