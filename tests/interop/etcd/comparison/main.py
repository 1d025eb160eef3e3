"""Runs each scenario against a new etcd server and a new mökv server, and compares the transcripts.

A scenario is a function whose name begins with `compare_`. Those of states.py run from each of its states.
$SEED (1) chooses the random requests.

usage: ETCD=BINARY ETCDUTL=BINARY MOKV=BINARY main.py [REGEX_OF_SCENARIOS]
"""

import difflib
import itertools
import re
import sys
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import gateway
import keys
import leases
import locks
import states
import watches
from servers import Server, running

MAX_SHOWN = 20

type Transcript = list[tuple[object, object]]


def play[T](scenario: Callable[[T], None], subject: T, server: Server) -> Transcript:
    try:
        scenario(subject)
    except Exception:  # noqa: BLE001 - an earlier difference often explains it
        server.record(f"{server.name} failed", traceback.format_exc())
    return server.transcript


def from_new_servers(scenario: Callable[[Server], None]) -> list[Transcript]:
    def side(name: str) -> Transcript:
        with running(name) as server:
            return play(scenario, server, server)

    with ThreadPoolExecutor() as pool:
        return list(pool.map(side, ["etcd", "mokv"]))


def from_state(scenario: Callable[[states.Subject], None], state: Callable[[states.Subject], None]) -> list[Transcript]:
    with states.prepared("mokv", state, 0) as mokv:
        ours = play(scenario, mokv, mokv.server)
    with states.prepared("etcd", state, mokv.clock_revision) as etcd:
        return [play(scenario, etcd, etcd.server), ours]


def comparisons() -> Iterator[tuple[str, Callable[[], list[Transcript]]]]:
    """Yields the name of each comparison, and the function that returns the transcripts of etcd and mökv."""
    for module in (keys, watches, leases, locks, gateway, states):
        for function, scenario in vars(module).items():
            name = f"{module.__name__}.{function}"
            if not function.startswith("compare_"):
                continue
            if module is states:
                yield from ((f"{name}.{it.__name__}", partial(from_state, scenario, it)) for it in states.STATES)
            else:
                yield name, partial(from_new_servers, scenario)


def show(theirs: tuple[object, object], ours: tuple[object, object]) -> None:
    print(" ".join(str(ours[0]).split())[:2000])
    lines = difflib.unified_diff(str(theirs[1]).splitlines(), str(ours[1]).splitlines(), lineterm="")
    for line in itertools.islice(lines, 3, 40):
        print("   ", line[:400])


def main(selected: str = "") -> bool:
    total = different = 0
    for name, compare in comparisons():
        if not re.search(selected, name):
            continue
        theirs, ours = compare()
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
