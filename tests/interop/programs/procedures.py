"""Follows the manual's procedures on the cluster of docs/production.md. Each leaves a healthy cluster."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from machines import NUMBERS, STEP, boot, execute, follow, for_member, on, section, start_unit, succeed, wait_for_exit
from sandbox import Sandbox
from tutorial import run

# The keys that the pages show.
KEYS = {"app/config": "v1", "app/owner": "alice", "app/mode": "test"}


def wait_until_healthy(box: Sandbox) -> None:
    box.until("all members serve", lambda: run(box, "mokv status &>/dev/null && echo healthy"))


def check_status(box: Sandbox, third: int = 3) -> None:
    """Waits until `mokv status` succeeds with the runbook's table, in which the last member has the number `third`."""
    _, (prompt, command, shown) = STEP.findall(section("runbook.md", "Read the status"))
    execute(box, prompt, command, re.sub(r"(node-|10\.0\.0\.)3", rf"\g<1>{third}", shown))


def write(box: Sandbox, key: str, value: str) -> int:
    return json.loads(succeed(box, f"mokv set {key} {value} -o json"))["revision"]


def wait_for_archive(box: Sandbox) -> None:
    archived = re.compile(rf"restorable\s+\d+\s+{write(box, 'last', 'v')}\s")
    box.until("the archive is current", lambda: archived.search(run(box, "mokv archive status bucket")))


@contextmanager
def under_load(box: Sandbox, occasion: str) -> Iterator[None]:
    """Checks that no write fails or is lost during a block."""
    # Each write opens new connections. A failed one ends its writer, and so the test.
    writer = 'source variables; until [[ -e stop ]]; do mokv incr "load/$0"; done; echo stopped; exec sleep infinity'
    writers = [f"{occasion}-1", f"{occasion}-2"]
    for name in writers:
        box.start(name, ["bash", "-ec", writer, name])

    def writes(name: str) -> int:
        return len(re.findall(r"^\d+$", box.log(name).read_text(), re.MULTILINE))

    box.until("all write", lambda: all(map(writes, writers)))
    yield
    before = max(map(writes, writers))
    box.until("the writes go on", lambda: min(map(writes, writers)) > before + 10)

    box.write("stop", "")
    box.until("the writers stop", lambda: all("stopped" in box.log(name).read_text() for name in writers))
    for name in writers:
        assert int(succeed(box, f"mokv get load/{name}")) == writes(name), name
        box.kill(name)
    (box.directory / "stop").unlink()
    print(f"none of {sum(map(writes, writers))} writes failed during the {occasion}")


def upgrade(box: Sandbox) -> None:
    follow(box, section("upgrade.md", "1."))
    with under_load(box, "upgrade"):
        for number in NUMBERS:
            succeed(box, f"ln -sf ../mokv node-{number}/mokv")
            follow(box, for_member(number, section("upgrade.md", "2.")))
    wait_until_healthy(box)
    follow(box, section("upgrade.md", "3."))
    wait_for_archive(box)

    for name, process in box.processes.items():
        if ".mokv" in name:
            executable = Path(f"/proc/{process.pid}/exe").readlink()
            assert executable.name == "mokv", f"{name} still runs {executable}"


def change_passwords(box: Sandbox, users: str) -> None:
    succeed(box, f"for user in {users}; do head -c 24 /dev/urandom | base64 >$user.password; done")
    succeed(box, "mokv auth apply users.yaml --timeout 1m")


def restore(box: Sandbox) -> None:
    """Restores the archive, and then a backup whose passwords are all lost."""
    from_file, from_archive = section("restore.md", "2.").split("For an archive")
    by_archiver, by_certificate = section("security.md", "Reset a lost root password").split("If no administrator")
    succeed(box, "mokv delete app/ --prefix")
    revision = max(write(box, key, value) for key, value in KEYS.items())

    def lose_keys() -> None:
        succeed(box, "mokv delete app/ --prefix")
        change_passwords(box, "app")
        wait_for_archive(box)

    def restore_with(commands: str) -> None:
        follow(box, section("restore.md", "1."), repeats=True)
        follow(box, commands + section("restore.md", "3."))

    def check() -> None:
        follow(box, section("restore.md", "4."))
        check_status(box)
        follow(box, section("restore.md", "5."))
        succeed(box, "mokv get app/mode --user app --password-file app.password")
        wait_for_archive(box)

    succeed(box, "mokv snapshot save monday.mokv")
    lose_keys()
    log = succeed(box, "mokv archive log bucket app/ --prefix --since '1h ago'")
    changes = [line.rstrip().split("\t")[2:] for line in log.splitlines()[-4:]]
    assert changes == [["PUT", "app/mode", "test"], *(["DELETE", key] for key in sorted(KEYS))], log
    restore_with(from_archive.replace("--at 5", f"--at {revision}"))
    check()

    succeed(box, "mokv snapshot save monday.mokv")
    follow(box, by_archiver)
    change_passwords(box, "archiver")
    execute(box, "node-3#", "install -o mokv -m 600 archiver.password /etc/mokv/")
    lose_keys()
    restore_with(from_file)
    assert "no administrator's present password" in run(box, "mokv auth apply users.yaml --timeout 1m")
    follow(box, by_certificate)
    check()
    print("the archive and a backup are restored, and root gets a new password in both ways")


def recover(box: Sandbox) -> None:
    """Recovers node-1 twice. The watch and the archiver keep running, since their exit would fail the test."""
    choose, force, rejoin = (section("lost-majority.md", f"{step}.") for step in range(1, 4))
    box.start("watch", ["bash", "-ec", "source variables; exec mokv watch app/ --prefix --initial"])

    def wait_for_event(event: str) -> None:
        box.until(f"the watch reports {event}", lambda: f"\t{event}" in box.log("watch").read_text())

    def write_and_follow(key: str) -> int:
        revision = write(box, key, "v")
        wait_for_event(f"PUT\t{key}\t")
        wait_for_archive(box)
        return revision

    def lose_majority() -> None:
        box.kill("node-2.mokv")
        box.kill("node-3.mokv")

    def start_empty(machine: str) -> None:
        on(box, machine, "rm -r /var/lib/mokv")
        start_unit(box, machine, "mokv")

    # The survivor keeps running, and empty replacements wait for it.
    write_and_follow("app/before")
    keys = succeed(box, "mokv ls app/")
    succeed(box, "mokv check")
    lose_majority()
    follow(box, section("lost-majority.md", "Recover from"))
    start_empty("node-2")
    start_empty("node-3")
    box.until("the replacements wait", lambda: len(re.findall(r"node-\d +joining", run(box, "mokv status"))) == 2)
    follow(box, choose + force)
    check_status(box)
    assert succeed(box, "mokv ls app/") == keys

    # The survivor restarts without a write that the clients have seen, and a lost member returns.
    box.terminate("node-1.mokv")
    lost_revision = write_and_follow("app/lost")
    lose_majority()
    start_unit(box, "node-1", "mokv")
    box.until("the survivor runs", lambda: "candidate" in run(box, "mokv status"))
    follow(box, re.sub(r"(its revision: +)\d+", r"\1unknown", choose) + force)
    wait_for_event("DELETE\tapp/lost")
    wait_for_archive(box)

    start_unit(box, "node-2", "mokv")
    assert wait_for_exit(box, "node-2.mokv") == 1, "systemd must restart a fenced member"
    follow(box, rejoin)
    start_unit(box, "node-2", "mokv")
    start_empty("node-3")
    check_status(box)

    assert succeed(box, "mokv ls app/ --user app --password-file app.password") == keys
    succeed(box, "! env -u MOKV_USER -u MOKV_PASSWORD_FILE mokv get app/mode")
    assert write_and_follow("app/after") > lost_revision
    box.kill("watch")
    print("a watch and the archiver go on through two recoveries, and the other members join")


def replace(box: Sandbox) -> None:
    """Replaces the dead node-3 by node-4, and then the running node-4 by node-5."""
    start, wait, retire, readdress = (section("replace.md", f"{step}.") for step in range(1, 5))
    start += for_member(4, section("production.md", "2."))
    remove, leave = retire.split("If the old member still runs")

    box.kill("node-3.mokv")
    box.kill("node-3.mokv-archive")
    follow(box, section("replace.md", "Replace a machine"))
    boot(box, 4)
    with under_load(box, "replacement"):
        follow(box, start + wait + remove + readdress)
        check_status(box, third=4)
    wait_for_archive(box)

    def shifted(text: str) -> str:
        return re.sub(r"(node-|10\.0\.0\.)([34])", lambda found: f"{found[1]}{int(found[2]) + 1}", text)

    boot(box, 5)
    follow(box, shifted(start + wait.partition("$ mokv servers")[0]))
    follow(box, shifted(leave))
    assert wait_for_exit(box, "node-4.mokv") == 0
    box.terminate("node-4.mokv-archive")
    follow(box, shifted(readdress))
    check_status(box, third=5)
    succeed(box, "mokv check")
    wait_for_archive(box)
    print("a dead and a running machine are replaced")
