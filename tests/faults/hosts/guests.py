"""Starts Debian guests in qemu, on a bridge in this process's network namespace, and runs commands on them.

A guest's console has its whole journal, and goes to the file NAME.log of the sandbox.
"""

import base64
import os
import re
import shlex
import socket
from pathlib import Path

from client import LIMIT_S, Client
from machines import NUMBERS, succeed
from sandbox import Failed, Sandbox

READY = "ready to serve client requests"
SHELL_PORT = 23
METRICS_PORT = 4000
# qemu emulates AVX and five levels of page tables more slowly than their alternatives.
CPU = "max,-avx2,-avx,-la57"


def create_network(box: Sandbox) -> None:
    succeed(box, "ip link set lo up && ip link add br0 up type bridge && ip address add 10.0.0.254/24 dev br0")
    for number in NUMBERS:
        succeed(box, f"ip tuntap add tap{number} mode tap && ip link set tap{number} master br0 up")


class Guest:
    """A machine with one core, a root disk, and a volume that is mounted at `mount_point`."""

    def __init__(self, box: Sandbox, number: int, mount_point: str) -> None:
        self.box = box
        self.number = number
        self.name = f"node-{number}"
        self.address = f"10.0.0.{number}"
        self._mount_point = mount_point
        self._seen_bytes = 0
        succeed(box, f"cp --sparse=always '{os.environ['WORK']}/root.img' {self.name}.root")
        self.replace_volume()

    def replace_volume(self) -> None:
        succeed(self.box, f"rm -f {self.name}.volume && mkfs.ext4 -q {self.name}.volume 4G")

    def power_on(self, has_volume: bool = True) -> None:
        work = Path(os.environ["WORK"])
        options = [
            f"console=ttyS0 {os.environ['KERNEL_OPTIONS']} volume={self._mount_point}",
            f"systemd.hostname={self.name} systemd.setenv=ADDRESS={self.address}",
            "systemd.journald.forward_to_console systemd.show_status=false",
        ]
        command = ["qemu-system-x86_64", "-cpu", CPU, "-m", "1G", "-nodefaults", "-display", "none", "-serial", "stdio"]
        command += ["-kernel", str(work / "vmlinuz"), "-initrd", str(work / "initrd"), "-append", " ".join(options)]
        command += ["-netdev", f"tap,id=net,ifname=tap{self.number},script=no,downscript=no"]
        command += ["-device", f"virtio-net-pci,netdev=net,mac=52:54:00:00:00:0{self.number},romfile="]
        for disk in ["root", "volume"] if has_volume else ["root"]:
            command += ["-drive", f"file={self.name}.{disk},format=raw,if=virtio,cache=unsafe"]

        self.box.start(self.name, command)
        self.forget_console()

    def wait_for_boot(self) -> None:
        self.wait_for_line("Startup finished")
        self.box.until(f"{self.name} has a shell", lambda: self.run("echo up"), LIMIT_S)

    def reboot(self) -> None:
        self._shut_down("reboot")
        self.wait_for_boot()

    def power_off(self) -> None:
        self._shut_down("poweroff")
        self.box.processes[self.name].wait(LIMIT_S)
        del self.box.processes[self.name]

    def _shut_down(self, verb: str) -> None:
        self.forget_console()
        # The network may stop before an answer is sent.
        with socket.create_connection((self.address, SHELL_PORT), LIMIT_S) as connection:
            connection.sendall(f"systemctl {verb} &>/dev/null\n".encode())

    def console(self) -> str:
        """Returns the output since the last start, shutdown or `forget_console`."""
        return self.box.log(self.name).read_bytes()[self._seen_bytes :].decode(errors="replace")

    def forget_console(self) -> None:
        self._seen_bytes = self.box.log(self.name).stat().st_size

    def wait_for_line(self, pattern: str) -> str:
        found = self.box.until(
            lambda: f"{self.name} logs `{pattern}`:\n{self.box.tail(self.name)}",
            lambda: re.search(pattern, self.console()),
            LIMIT_S,
        )
        return found[0]

    def run(self, script: str) -> str:
        """Runs a script as root in the directory of the release, and returns its output. Each command must succeed."""
        line = f"cd /release; PATH=/usr/local/bin:/usr/sbin:/usr/bin bash -ec {shlex.quote(script)} </dev/null 2>&1"
        with socket.create_connection((self.address, SHELL_PORT), LIMIT_S) as connection:
            connection.sendall(f'{line}; echo "status $?"; exit\n'.encode())
            with connection.makefile(errors="replace") as answer:
                printed = answer.read()

        if not printed.endswith("status 0\n"):
            raise Failed(f"{self.name}# {script}\n{printed}")
        return printed.removesuffix("status 0\n")

    def write(self, path: str, content: bytes) -> None:
        self.run(f"base64 --decode <<<'{base64.b64encode(content).decode()}' | install -D -m 644 /dev/stdin {path}")

    def _monitor(self, path: str) -> str:
        with Client(self.address, METRICS_PORT) as client:
            return client.call("GET", path).decode()

    def metric(self, name: str) -> float:
        text = self.box.until(f"{self.name} has metrics", lambda: self._monitor("/metrics"), LIMIT_S)
        return float(text.split(f"\n{name} ")[1].partition("\n")[0])

    def wait_until_ready(self) -> None:
        self.box.until(
            lambda: f"{self.name} is ready:\n{self.box.tail(self.name)}\n",
            lambda: self._monitor("/health/readiness") is not None,
            LIMIT_S,
        )


def cut_power(guests: list[Guest]) -> None:
    """Stops guests at once. They lose their page cache, and keep all that they have sent to their disks."""
    for guest in guests:
        guest.box.processes[guest.name].kill()
    for guest in guests:
        guest.box.kill(guest.name)


def boot(guests: list[Guest]) -> None:
    for guest in guests:
        guest.power_on()
    for guest in guests:
        guest.wait_for_boot()
