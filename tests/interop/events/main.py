"""Keeps programs running through each event, on mökv and on etcd. Fails if one fares worse on mökv."""

import os
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import NamedTuple

from events import EVENTS, Event
from programs import PROGRAMS, TESTS, Program
from sandbox import Failed, Sandbox, sandbox

# The programs and their checks mostly wait. But on a starved machine, clients miss their own deadlines.
CLUSTERS = int(os.environ.get("CLUSTERS", "4"))
PROBLEM_COLUMNS = 160


class Outcome(IntEnum):
    """Says how a program fares after an event, from worst to best."""

    FAILS = 0
    # It works only once it has been restarted.
    RESTART = 1
    WORKS = 2


class Result(NamedTuple):
    outcome: Outcome
    problem: str = ""


def open_box(directory: Path) -> Sandbox:
    directory.mkdir()
    return Sandbox(directory)


def check_before(name: str, program: Program) -> None:
    try:
        program.check("before")
    except Failed as problem:
        raise Failed(f"{name} does not work before the event: {problem}") from None


def judge_program(program: Program) -> Result:
    try:
        program.check_renewals()
        program.check("after")
    except Failed as problem:
        program.stop()
        program.start()
        try:
            program.check("restarted")
        except Failed as next_problem:
            return Result(Outcome.FAILS, f"{problem}\nafter a restart: {next_problem}")
        return Result(Outcome.RESTART, str(problem))
    return Result(Outcome.WORKS)


def judge_test(name: str, box: Sandbox, event: Event) -> Result:
    try:
        TESTS[name](box, event.members, not event.is_serving_before)
    except Failed as problem:
        return Result(Outcome.FAILS, str(problem))
    return Result(Outcome.WORKS)


def live_through(directory: Path, event_name: str, on_etcd: bool, names: Sequence[str]) -> dict[str, Result]:
    """Runs all programs at once beside one cluster. Raises `Failed` if the event itself goes wrong."""
    with ThreadPoolExecutor(len(names)) as threads, ExitStack() as cleanup:
        event = EVENTS[event_name](cleanup.enter_context(open_box(directory)), on_etcd)
        members = event.members
        boxes = {name: cleanup.enter_context(open_box(directory / name)) for name in names}
        programs = {name: PROGRAMS[name](boxes[name], members) for name in names if name in PROGRAMS}

        if event.is_serving_before:
            for member in members.members:
                members.start(member)
            members.wait_for_all()
        for program in programs.values():
            program.start()
            cleanup.callback(program.stop)
        if event.is_serving_before:
            list(threads.map(check_before, programs, programs.values()))

        event.happen()
        members.wait_for_all()

        def judge(name: str) -> Result:
            return judge_program(programs[name]) if name in programs else judge_test(name, boxes[name], event)

        return dict(zip(names, threads.map(judge, names), strict=True))


def run_event(work: Path, names: Sequence[str], event: str, on_etcd: bool) -> dict[str, Result]:
    store = "etcd" if on_etcd else "mokv"
    try:
        results = live_through(work / f"{event}-{store}", event, on_etcd, names)
    except Failed as problem:
        results = dict.fromkeys(names, Result(Outcome.FAILS, "the event failed"))
        print(f"{event} on {store} failed: {problem}")
    working = sum(result.outcome == Outcome.WORKS for result in results.values())
    print(f"{event} on {store}: {working} of {len(names)} work")
    return results


def is_passed(on_mokv: Result, on_etcd: Result) -> bool:
    """A program that does not work on etcd, even after a restart, would prove nothing."""
    return Outcome.FAILS < on_etcd.outcome <= on_mokv.outcome


def describe(on_mokv: Result, on_etcd: Result) -> str:
    text = on_mokv.outcome.name.lower() if is_passed(on_mokv, on_etcd) else on_mokv.outcome.name
    return text if on_etcd.outcome == on_mokv.outcome else f"{text} (etcd: {on_etcd.outcome.name.lower()})"


def print_table(rows: Sequence[Sequence[str]]) -> None:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(map(str.ljust, row, widths)).rstrip())


def main(selected: Sequence[str]) -> None:
    all_names = [*PROGRAMS, *TESTS]
    if unknown := [name for name in selected if name not in (*EVENTS, *all_names)]:
        sys.exit(f"unknown name {unknown[0]}; the events are {', '.join(EVENTS)}; the programs are {', '.join(all_names)}")
    events = [name for name in EVENTS if name in selected] or list(EVENTS)
    names = [name for name in all_names if name in selected] or all_names
    if "upgrade" in events and not os.environ.get("RELEASED_BINARY"):
        sys.exit("the event upgrade needs the previous release; set RELEASED_BINARY, or use `make events`")

    with sandbox("events") as box, ThreadPoolExecutor(CLUSTERS) as threads:
        runs = [(event, on_etcd) for event in events for on_etcd in (False, True)]
        finished = threads.map(partial(run_event, box.directory, names), *zip(*runs, strict=True))
        results = dict(zip(runs, finished, strict=True))
        pairs = {(name, event): (results[event, False][name], results[event, True][name]) for name in names for event in events}

        failed = {cell: pair for cell, pair in pairs.items() if not is_passed(*pair)}
        for (name, event), (on_mokv, on_etcd) in failed.items():
            store, result = ("etcd", on_etcd) if on_etcd.outcome == Outcome.FAILS else ("mokv", on_mokv)
            print(f"\n{name} after {event} on {store}:")
            for line in result.problem.splitlines():
                print(f"  {line[:PROBLEM_COLUMNS]}")

        print("\nThe programs on mökv, and on etcd where that differs. Capitals mark a failure.")
        print_table([["", *events], *([name, *(describe(*pairs[name, event]) for event in events)] for name in names)])
        print(f"{len(pairs) - len(failed)} passed, {len(failed)} failed")
        if failed:
            raise Failed(", ".join(f"{name} after {event}" for name, event in failed))


if __name__ == "__main__":
    main(sys.argv[1:])
