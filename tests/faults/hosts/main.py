"""Runs the parts that the arguments name, or all of them. The parts on one guest come first."""

import functools
import sys
import time

import faults
import server
from guests import create_network
from sandbox import Failed, Sandbox, sandbox

ON_ONE = {
    "no-data-dir": server.no_data_dir,
    "filter": server.system_call_filter,
    "other-volume": server.other_volume,
    "fstab": server.fstab,
    "journal": server.journal,
    "memory-uring": functools.partial(server.memory, io="uring"),
    "memory-epoll": functools.partial(server.memory, io="epoll"),
}
ON_THREE = {
    "reboots": faults.reboots,
    "power-cut": faults.power_cut,
    "lost-majority": faults.lost_majority,
    "missing-volume": faults.missing_volume,
}
BEGAN = time.monotonic()


def report(text: str) -> None:
    print(f"{text} (at {time.monotonic() - BEGAN:.0f} s)")


def run_on_one(box: Sandbox, parts: list[str]) -> list[str]:
    """Returns the parts that have failed. Each resets the server, so the others can still run."""
    failed = []
    with server.installed(box) as guest:
        report("the single server of the guide serves")
        for part in parts:
            try:
                ON_ONE[part](guest)
                report(f"{part} passed")
            except Failed as problem:
                report(f"{part} FAILED: {problem}")
                failed.append(part)
    return failed


def run_on_three(box: Sandbox, parts: list[str]) -> None:
    with faults.under_load(box) as (cluster, load):
        report("the cluster of the guide serves")
        for part in parts:
            ON_THREE[part](cluster, load)
            report(f"{part} passed")


def main() -> None:
    known = [*ON_ONE, *ON_THREE]
    selected = sys.argv[1:] or known
    if unknown := [part for part in selected if part not in known]:
        sys.exit(f"there is no part {unknown[0]}; choose from: {' '.join(known)}")

    with sandbox("hosts") as box:
        box.write("variables", "")
        create_network(box)
        failed = []
        if parts := [part for part in selected if part in ON_ONE]:
            failed = run_on_one(box, parts)
        if parts := [part for part in selected if part in ON_THREE]:
            run_on_three(box, parts)
        if failed:
            raise Failed(" ".join(failed))
    report("all parts passed")


if __name__ == "__main__":
    main()
