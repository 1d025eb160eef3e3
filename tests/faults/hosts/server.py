"""Runs the single server of docs/production.md on one guest, with other settings and additions to its unit."""

import itertools
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager

from client import LIMIT_S, PREFIX, Client, Load, numbered_keys
from guests import READY, Guest, boot, cut_power
from machines import section
from manual import scripts
from sandbox import Failed, Sandbox

DATA_DIR = "data-dir: /var/lib/mokv"
DROP_IN = "/etc/systemd/system/mokv.service.d/test.conf"
HARDENED = "[Service]\nSystemCallFilter=@system-service\nSystemCallFilter=~@privileged @resources\n"
MEMORY_MAX_MIB = 192
VALUE_BYTES = 100_000
WRITERS = 8
SNAPSHOTS = 2
MAX_OVERWRITES = 10_000


def expect(pattern: str, text: str) -> None:
    if not re.search(pattern, text):
        raise Failed(f"expected `{pattern}` in:\n{text}")


class Server(Guest):
    # The time of the last start, as journalctl takes it.
    _since = "@0"

    def reset(self, settings: str = DATA_DIR, unit: str = "") -> None:
        """Stops and empties the server, and gives it settings and a drop-in for the packaged unit."""
        self.run("systemctl stop mokv; rm -rf /var/lib/mokv/*")
        self.write("/etc/mokv/mokv.yaml", f"bootstrap: true\nbind-addr: {self.address}:8401\n{settings}\n".encode())
        self.write(DROP_IN, unit.encode())
        self.run("systemctl daemon-reload; systemctl reset-failed")

    def start(self, must_serve: bool = True) -> None:
        """Stops and starts the unit, and waits until the server is ready or has failed."""
        self._since = self.run("systemctl stop mokv; journalctl --sync; date +@%s.%6N").strip()
        log = f"journalctl --unit=mokv --since={self._since} --lines=all --follow 2>/dev/null"
        outcome = self.run(f"systemctl start mokv; grep -Em1 '{READY}|Failed with result' <({log})")
        if (READY in outcome) != must_serve:
            raise Failed(f"the server must {'serve' if must_serve else 'refuse to start'}:\n{self.journal()}")

    def journal(self, priority: str = "info") -> str:
        """Returns the unit's lines since `start`, of this priority and more urgent ones."""
        return self.run(f"journalctl --unit=mokv --since={self._since} --priority={priority} --output=cat")

    def describe(self, command: str) -> str:
        """Runs a command in the server's directory below /proc."""
        return self.run(f"cd /proc/$(systemctl show --value --property=MainPID mokv); {command}")

    def oom_kills(self) -> int:
        """Returns the count of the whole guest, because that of a control group ends with its unit."""
        return int(self.run("sed -n 's/^oom_kill //p' /proc/vmstat"))

    def load(self, keys: Iterator[str], value_bytes: int = 0) -> Load:
        return Load(self.box, [Client(self.address) for _ in range(WRITERS)], keys, value_bytes)

    def check_restart(self) -> None:
        """Checks that the running server takes puts, stops without a failure, and starts again with them."""
        with self.load(numbered_keys()) as load:
            load.wait_for_more(WRITERS)
        expect("^success$", self.run("systemctl stop mokv; systemctl show --value --property=Result mokv"))
        self.start()
        load.verify(Client(self.address))


def no_data_dir(server: Server) -> None:
    """The setting has no default, and the journal must say so."""
    server.reset(settings="")
    server.start(must_serve=False)
    expect("data-dir", server.journal("warning"))


def system_call_filter(server: Server) -> None:
    """Serves under the usual filter, also if a forbidden call kills the process, as in a user's own unit."""
    for unit in [HARDENED, f"{HARDENED}SystemCallErrorNumber=kill\n"]:
        server.reset(unit=unit)
        server.start()
        expect(r"Seccomp:\s+2", server.describe("cat status"))
        server.check_restart()


def other_volume(server: Server) -> None:
    """The unit's sandbox makes the volume read-only. The message must say so, and the guide's remedy must work."""
    settings = "data-dir: /data/mokv"
    server.run("install -d -o mokv -m 700 /data/mokv")
    server.reset(settings)
    server.start(must_serve=False)
    expect("ReadWritePaths", server.journal())

    [remedy] = re.findall(r"```ini\n(.*?)```", section("production.md", "Mount the volume"), re.DOTALL)
    server.reset(settings, remedy)
    server.start()
    server.check_restart()


def fstab(server: Server) -> None:
    """The guide lists the volume in /etc/fstab. The unit must then not start without it, even with `nofail`."""
    server.write("/etc/fstab", b"/dev/missing /var/lib/mokv ext4 nofail,x-systemd.device-timeout=1\n")
    server.reset()
    printed = server.run("systemctl start mokv || true; : >/etc/fstab")
    expect("dependency job for mokv.service failed", printed)


def journal(server: Server) -> None:
    """`journalctl -p warning` has a warning, and the causes of failed starts, but no ordinary line."""
    server.reset(unit="[Service]\nEnvironment=MOKV_MISSPELT=1\n")
    server.start()
    warnings = server.journal("warning")
    expect("MOKV_MISSPELT", warnings)
    if READY in warnings:
        raise Failed(f"an ordinary line has the priority of a warning:\n{warnings}")

    # The first start fails in the server, and the second before it has a log.
    server.run("systemctl stop mokv; chown root /var/lib/mokv/identity")
    server.start(must_serve=False)
    expect("identity.*Permission denied", server.journal("warning"))
    server.reset(f"{DATA_DIR}\nmisspelt: 1")
    server.start(must_serve=False)
    expect("misspelt", server.journal("warning"))


def memory(server: Server, io: str) -> None:
    """Fills the store under `MemoryMax`, restarts it, and overwrites most of it through snapshots."""
    limit_mib = MEMORY_MAX_MIB * 3 // 4
    kills = server.oom_kills()
    # Debian's kernel fills the gaps of a heap to make huge pages. That takes minutes, and here seconds.
    server.run("echo 500 >/sys/kernel/mm/transparent_hugepage/khugepaged/scan_sleep_millisecs")
    server.reset(f"{DATA_DIR}\nio: {io}", f"[Service]\nMemoryMax={MEMORY_MAX_MIB}M\n")
    server.start()
    first_lines = server.journal()
    if ("io_uring" in server.describe("ls -l fd")) != (io == "uring"):
        raise Failed(f"the server does not run on {io}:\n{first_lines}")

    with server.load(numbered_keys(), VALUE_BYTES) as fill:
        server.box.until(
            lambda: f"a put is refused; the last errors are {fill.errors[-3:]}",
            lambda: any("memory limit reached" in error for error in fill.errors),
            LIMIT_S,
        )
    filled_mib = len(fill.acknowledged) * VALUE_BYTES >> 20
    if not limit_mib / 2 < filled_mib < limit_mib:
        raise Failed(f"{filled_mib} MiB of values fill a limit of {limit_mib} MiB")
    server.start()
    fill.verify(Client(server.address))

    # A full store refuses overwrites too, so about a tenth of the keys goes.
    deleted = f"{PREFIX}2"
    server.run(f"mokv delete --prefix {deleted} --endpoints {server.address}:8400 --timeout 5m")
    kept = [key for key in fill.acknowledged if not key.startswith(deleted)]
    snapshots = "mokv_snapshot_duration_seconds_count"
    wanted = server.metric(snapshots) + SNAPSHOTS
    with server.load(itertools.cycle(kept), VALUE_BYTES) as overwrites:
        while server.metric(snapshots) < wanted:
            if len(overwrites.acknowledged) > MAX_OVERWRITES:
                raise Failed(f"{MAX_OVERWRITES} overwrites have caused fewer than {SNAPSHOTS} snapshots")
            overwrites.wait_for_more(len(kept) // 10)
    peak_kib = int(server.describe("grep VmHWM status").split()[1])
    server.start()
    overwrites.verify(Client(server.address))

    if server.oom_kills() != kills:
        raise Failed("the OOM killer has ended a process")
    print(f"{filled_mib} MiB of values, {len(overwrites.acknowledged)} overwrites, a peak of {peak_kib >> 10} MiB")

    # The control: the kernel enforces the limit, and the count shows it.
    server.run("echo 16M >/sys/fs/cgroup/system.slice/mokv.service/memory.max")
    server.box.until("the OOM killer ends the control", lambda: server.oom_kills() > kills, LIMIT_S)
    expect(rf"{limit_mib} MiB.*memory\.max", first_lines)


@contextmanager
def installed(box: Sandbox) -> Iterator[Server]:
    server = Server(box, 1, mount_point="/data")
    boot([server])
    [commands] = scripts("production.md", "A single server")
    server.run(shlex.join(commands))
    server.wait_for_line(READY)
    expect("leader", server.run("mokv status --timeout 5m"))
    yield server
    cut_power([server])
