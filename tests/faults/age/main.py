"""Ages a cluster by a year, and compares it with its fourth month and with a restored twin.

| voter          | its year                                                                    |
|----------------|-----------------------------------------------------------------------------|
| node-1, node-2 | never restart; node-1 leads whenever the cluster is measured                |
| node-3         | restarts after the last month, from files that are a year old               |
| node-4         | is cut off each month until the leader removes it, and then joins by itself |
| node-5         | is replaced by node-6; its name is deleted, but stays among the seeds       |
"""

import argparse
from collections.abc import Sequence
from pathlib import Path

import census
import load
from census import Census, Usage
from machines import Machine, Network
from sandbox import Failed, sandbox

VOTERS = 5
MONTH_DAYS = 31
TRANSFERS = 50
WAVES = 5
REPLICAS_PER_WAVE = 5
REPLACEMENT_MONTH = 2
# By then, caches and the list of members have reached their limits.
BASELINE_MONTH = 4
MAX_EXTRA_MONTHS = 3

MAX_GROWTH = Usage(memory_mib=1.1, disk_mib=1.1, descriptors=1, threads=1, series=1, members=1)
MAX_TIMES_TWIN = 2
MIN_SHARE_OF_TWIN = 0.9


def save(server: Machine) -> Path:
    backup = server.box.directory / f"{server.name}.mokv"
    server.box.until(f"{server.name} saves a backup", lambda: server.mokv("snapshot", "save", backup))
    return backup


def wait_for_voters(voters: Sequence[Machine]) -> None:
    """Waits until exactly these servers vote, and have caught up."""
    first, names = voters[0], {voter.name for voter in voters}
    first.box.until(
        lambda: f"the voters are {sorted(names)}; the members and their votes: {first.members()}",
        lambda: {name for name, votes in first.members().items() if votes} == names,
    )
    for voter in voters:
        voter.revision()


def restore(network: Network, prefix: str, backup: Path) -> list[Machine]:
    voters = [Machine(network, f"{prefix}-{number}") for number in range(1, VOTERS + 1)]
    for voter in voters:
        voter.restore(backup)
    for voter in voters:
        voter.start(voters, bootstrap_expect=VOTERS)
    wait_for_voters(voters)
    voters[0].lead()
    return voters


def found_cluster(network: Network, months: int) -> list[Machine]:
    """Starts a cluster from a backup, since a restore raises the revision to that of an old cluster."""
    origin = Machine(network, "origin")
    origin.start([], bootstrap="true")
    load.populate(origin, months)
    backup = save(origin)
    origin.destroy()
    return restore(network, "node", backup)


def replace_last(voters: list[Machine]) -> None:
    """Gives the new machine the same outdated seeds, so that the members do not depend on which voter leads."""
    first, old = voters[0], voters[-1]
    new = Machine(old.network, f"node-{VOTERS + 1}")
    old.destroy()
    new.start(voters)
    voters[-1] = new

    wait_for_voters(voters)
    first.box.until(f"{old.name} is removed", lambda: old.name not in first.members())


def come_and_go(first: Machine, month: int, wave: int) -> None:
    """Starts replicas with new names, and destroys them once they serve."""
    replicas = [Machine(first.network, f"replica-{month}-{wave}-{number}") for number in range(REPLICAS_PER_WAVE)]
    for replica in replicas:
        replica.start([first], non_voter="true", shards=1)

    first.box.until(
        lambda: f"the replicas of month {month} join; the members are {', '.join(sorted(first.members()))}",
        lambda: {replica.name for replica in replicas} <= first.members().keys(),
    )
    for replica in replicas:
        replica.revision()
    for replica in replicas:
        replica.destroy()


def pass_month(voters: list[Machine], month: int) -> None:
    first, second, _, away, _ = voters
    if month == REPLACEMENT_MONTH:
        replace_last(voters)

    with away.cut_off():
        first.box.until(f"{away.name} is removed", lambda: away.name not in first.members())
        for wave in range(WAVES):
            come_and_go(first, month, wave)
    load.work_off_queue(second, month)
    load.connect_clients(voters, month)
    wait_for_voters(voters)

    for transfer in range(1, TRANSFERS + 1):
        voters[transfer % VOTERS].lead()
    load.pass_peak(first)

    wait_for_voters(voters)
    first.network.advance_clocks(MONTH_DAYS)


def take_census(voters: Sequence[Machine]) -> Census:
    """Measures again after an election, because a leader has more series than a follower."""
    first = voters[0]

    def attempt() -> Census | None:
        wait_for_voters(voters)
        first.lead()
        usages = census.at_rest(voters)
        status = first.call("Maintenance", "Status")
        return usages if status.leader == status.header.member_id else None

    return first.box.until(f"{first.name} stays the leader", attempt)


def growth(young: Census, old: Census) -> list[str]:
    return [
        f"{name}: {figure} has grown from {before} to {after}"
        for name in old
        for figure, before, after, factor in zip(Usage._fields, young[name], old[name], MAX_GROWTH)
        if after > factor * before
    ]


def grow_old(voters: list[Machine], months: int) -> tuple[dict[int, Census], list[str]]:
    """Returns the census of each month, and the figures that have grown beyond their bounds.

    A server's memory at rest varies by some MiB from month to month, and waiting does not lower it. So a figure that
    is too high in the last month must be so in some extra months as well. A leak only grows in those.
    """
    by_month = {}
    census.print_heading()
    for month in range(1, months + MAX_EXTRA_MONTHS + 1):
        pass_month(voters, month)
        by_month[month] = take_census(voters)
        census.print_row(month, by_month[month])

        if month >= months:
            old = census.lowest([by_month[late] for late in range(months, month + 1)])
            problems = growth(by_month[BASELINE_MONTH], old)
            if not problems:
                break
    return by_month, problems


def examine(voters: Sequence[Machine], months: int) -> tuple[int, int]:
    """Returns the peak of memory at a restart, and the room for further values, in MiB. Destroys the cluster."""
    first, _, restarted, *_ = voters
    restarted.restart()
    wait_for_voters(voters)
    peak_mib = restarted.status("VmHWM") // 1024

    first.lead()
    for voter in voters:
        load.check_survivors(voter, months)
    room_mib = load.fill(first)

    for voter in voters:
        voter.destroy()
    return peak_mib, room_mib


def compare_with_twin(voters: Sequence[Machine], aged: Census, months: int) -> list[str]:
    backup = save(voters[0])
    peak, room = examine(voters, months)

    twins = restore(voters[0].network, "twin", backup)
    fresh = take_census(twins)
    census.print_row("twin", fresh)
    twin_peak, twin_room = examine(twins, months)

    disk, twin_disk = (max(usage.disk_mib for usage in usages.values()) for usages in (aged, fresh))
    verdicts = {
        f"disk: {disk:.0f} MiB, and {twin_disk:.0f} in the twin": disk <= MAX_TIMES_TWIN * twin_disk,
        f"peak at a restart: {peak} MiB, and {twin_peak} in the twin": peak <= MAX_TIMES_TWIN * twin_peak,
        f"room for values: {room} MiB, and {twin_room} in the twin": room >= MIN_SHARE_OF_TWIN * twin_room > 0,
    }
    print(*verdicts, sep="\n")
    return [finding for finding, is_good in verdicts.items() if not is_good]


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--months", type=int, default=12)
    months = parser.parse_args().months
    if months <= BASELINE_MONTH:
        parser.error(f"--months must exceed {BASELINE_MONTH}, the month with which the last is compared")

    with sandbox("age") as box:
        most_months = months + MAX_EXTRA_MONTHS
        box.certificate_days = 2 * most_months * MONTH_DAYS
        voters = found_cluster(Network(box), most_months)
        assert voters[0].revision() > 2**32, "the revision fits into 32 bits"

        by_month, problems = grow_old(voters, months)
        age = max(by_month)
        assert voters[0].days_in_log() >= age * MONTH_DAYS, "the clocks have not advanced"

        problems += compare_with_twin(voters, by_month[age], age)
        if problems:
            raise Failed("\n  ".join(["the cluster has aged:", *problems]))
        print(f"after {age} months, the cluster works like a new one")


if __name__ == "__main__":
    main()
