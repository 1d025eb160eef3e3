"""Runs each scenario against a new etcd server and a new mökv server, and compares the transcripts.

A scenario is a function whose name begins with `compare_`. $SEED (1) chooses the random requests.

usage: ETCD=BINARY MOKV=BINARY main.py [REGEX_OF_SCENARIOS]
"""

import difflib
import itertools
import re
import sys
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import gateway
import keys
import leases
import locks
import watches
from servers import Server, running

MAX_SHOWN = 20


def play(scenario: Callable[[Server], None], name: str) -> list[tuple[object, object]]:
    with running(name) as server:
        try:
            scenario(server)
        except Exception:  # noqa: BLE001 - an earlier difference often explains it
            server.record(f"{name} failed", traceback.format_exc())
        return server.transcript


def show(theirs: tuple[object, object], ours: tuple[object, object]) -> None:
    print(" ".join(str(ours[0]).split())[:2000])
    lines = difflib.unified_diff(str(theirs[1]).splitlines(), str(ours[1]).splitlines(), lineterm="")
    for line in itertools.islice(lines, 3, 40):
        print("   ", line[:400])


def main(selected: str = "") -> bool:
    total = different = 0
    for module in (keys, watches, leases, locks, gateway):
        for function, scenario in vars(module).items():
            name = f"{module.__name__}.{function}"
            if not function.startswith("compare_") or not re.search(selected, name):
                continue
            with ThreadPoolExecutor() as pool:
                theirs, ours = pool.map(play, [scenario] * 2, ["etcd", "mokv"])
            differences = [(a, b) for a, b in itertools.zip_longest(theirs, ours, fillvalue=("", "")) if a != b]
            if differences:
                print(f"== {name}: {len(differences)} differences (- etcd, + mökv)")
            for difference in differences[:MAX_SHOWN]:
                show(*difference)
            total += len(theirs)
            different += len(differences)
    print(f"{total} responses compared with those of etcd, {different} differ")
    return total > 0 and different == 0


sys.exit(not main(*sys.argv[1:]))
