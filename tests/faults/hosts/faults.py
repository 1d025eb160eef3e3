"""Builds the cluster of docs/production.md on three guests, and fails its machines under load.

Each part leaves three members that serve, and that have every acknowledged put.
"""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager

from client import LIMIT_S, Client, Load, Lost, numbered_keys
from guests import READY, Guest, boot, cut_power
from machines import ARCHIVE, NUMBERS, follow, prepare_operator, section, succeed
from sandbox import Failed, Sandbox
from tutorial import run

# The acknowledged puts between two faults, and each writer's pause after a put.
STEP_PUTS = 30
PAUSE_S = 0.2
# Beside other work, a command with many calls takes minutes.
TIMEOUT = "--timeout 5m"


class Cluster:
    def __init__(self, box: Sandbox) -> None:
        self.box = box
        self.guests = [Guest(box, number, mount_point="/var/lib/mokv") for number in NUMBERS]

    def follow(self, page: str, heading: str, repeats: bool = False) -> None:
        follow(self.box, section(page, heading).replace("--timeout 1m", TIMEOUT), repeats, self._shell)

    def _shell(self, _: Sandbox, machine: str, command: str) -> str:
        [guest] = [guest for guest in self.guests if guest.name == machine]
        # The pages omit this line of `systemctl enable`.
        return re.sub(r"Created symlink .*\n", "", guest.run(command))

    def install(self) -> None:
        """Follows the guide but for its alerts, and copies the files that it tells the reader to copy."""
        files = self.box.directory
        boot(self.guests)
        prepare_operator(self.box)
        self.follow("production.md", "1.", repeats=True)

        for guest in self.guests:
            guest.write("cluster.yaml", (files / "cluster.yaml").read_bytes())
            for path in (files / "tls" / guest.name).iterdir():
                guest.write(f"{guest.name}/{path.name}", path.read_bytes())
        self.follow("production.md", "2.", repeats=True)
        for guest in self.guests:
            guest.wait_until_ready()
        self.follow("production.md", "3.")

        for name in ["archive.env", "archiver.password"]:
            self.guests[2].write(name, (files / name).read_bytes())
        self.follow("production.md", "4.")

        # A power cut seconds after the installation would lose its files.
        for guest in self.guests:
            guest.run("sync")

    def client(self, guest: Guest) -> Client:
        return Client(guest.address, operator=self.box.directory)

    def check(self, load: Load) -> None:
        """Waits until the three guests are the cluster's voters, and checks their data."""

        def is_healthy() -> bool:
            servers = run(self.box, f"mokv status {TIMEOUT} >/dev/null && mokv servers {TIMEOUT} -o plain")
            roles = re.findall(r"^node-\d\t\S+\t(\S+)\t", servers, re.MULTILINE)
            return sorted(roles) == ["leader", "voter", "voter"]

        for guest in self.guests:
            guest.wait_until_ready()
        self.box.until(lambda: f"the cluster is healthy:\n{run(self.box, 'mokv status')}", is_healthy, LIMIT_S)

        load.wait_for_more(STEP_PUTS)
        for guest in self.guests:
            load.verify(self.client(guest))


def reboots(cluster: Cluster, load: Load) -> None:
    """Reboots each guest. Its server must stop in order, while it still has a network for the handover."""
    for guest in cluster.guests:
        guest.reboot()
        if not re.search(r"mokv.service: Deactivated successfully.*Stopping network", guest.console(), re.DOTALL):
            raise Failed(f"the server of {guest.name} did not stop before its network:\n{guest.console()}")
        cluster.check(load)


def power_cut(cluster: Cluster, load: Load) -> None:
    cut_power(cluster.guests)
    boot(cluster.guests)
    cluster.check(load)


def lost_majority(cluster: Cluster, load: Load) -> None:
    """Follows docs/lost-majority.md. Then one lost guest returns with its data, and one with an empty volume."""
    survivor, returning, emptied = cluster.guests

    # A recovery loses the puts that had not reached the survivor. With two members left, each put must reach it.
    cut_power([returning])
    load.wait_for_more(STEP_PUTS)
    cut_power([emptied])
    cluster.box.until("the survivor has no leader", lambda: survivor.metric("mokv_raft_has_leader") == 0, LIMIT_S)

    cluster.follow("lost-majority.md", "1.")
    cluster.follow("lost-majority.md", "2.")
    load.wait_for_more(STEP_PUTS)

    emptied.replace_volume()
    boot([returning, emptied])
    returning.wait_for_line("mokv.service: Scheduled restart")
    cluster.follow("lost-majority.md", "3.")
    cluster.check(load)


def missing_volume(cluster: Cluster, load: Load) -> None:
    """Boots a guest without its volume, so that a new member on its root disk replaces it, and then with the volume."""
    guest = cluster.guests[1]
    guest.power_off()
    guest.power_on(has_volume=False)
    guest.wait_for_boot()
    cluster.check(load)

    guest.power_off()
    boot([guest])
    if guest.wait_for_line(f"{READY}|mokv.service: Deactivated successfully") != READY:
        raise Failed(f"with its volume back, the server has exited with 0:\n{cluster.box.tail(guest.name)}")
    cluster.check(load)


def check_archive(cluster: Cluster) -> None:
    """Checks that the archiver has come through the faults without an operator."""
    archiver = cluster.guests[2]
    revision = json.loads(succeed(cluster.box, f"mokv set last v -o json {TIMEOUT}"))["revision"]
    archived = re.compile(rf"restorable\s+\d+\s+{revision}\s")
    status = f"mokv archive status {ARCHIVE} || true"
    cluster.box.until("the archive is current", lambda: archived.search(archiver.run(status)), LIMIT_S)
    archiver.run(f"mokv archive verify {ARCHIVE}")


def control(cluster: Cluster, load: Load) -> None:
    """Checks that the loss of one put is noticed."""
    succeed(cluster.box, f"mokv delete {load.acknowledged[0]} {TIMEOUT}")
    try:
        load.verify(cluster.client(cluster.guests[0]))
    except Lost:
        return
    raise Failed("the check has missed the control's loss")


@contextmanager
def under_load(box: Sandbox) -> Iterator[tuple[Cluster, Load]]:
    cluster = Cluster(box)
    cluster.install()
    clients = [cluster.client(guest) for guest in cluster.guests]
    with Load(box, clients, numbered_keys(), pause_s=PAUSE_S) as load:
        cluster.check(load)
        yield cluster, load

    for guest in cluster.guests:
        load.verify(cluster.client(guest))
    check_archive(cluster)
    control(cluster, load)
    print(f"each member has all {len(load.acknowledged)} acknowledged puts, and the archive is current")
