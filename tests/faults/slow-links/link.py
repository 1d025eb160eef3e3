"""A link with a rate, a delay and a short queue, between this network namespace and that of the commands.

It relays packets between two TUN devices, so the kernel needs no netem. TCP's slow start, its losses and its socket
buffers are real. The commands' namespace has no loopback device, and reaches the servers' 127.0.0.1 through the link.
"""

import fcntl
import os
import select
import struct
import subprocess
import threading
import time
from collections import deque
from contextlib import suppress
from pathlib import Path

from sandbox import Sandbox

TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_HEADER = 0x1001
# A packet that would wait longer than this is dropped, as by a router whose buffer is one round trip.
QUEUE_S = 0.2
NEAR_HOST = "192.0.2.1"
FAR_HOST = "192.0.2.2"


def _open_device(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN_WITHOUT_HEADER))
    return device


class Link:
    def __init__(self, box: Sandbox, kbits: int, round_trip_s: float) -> None:
        self.bytes_per_s = kbits * 1000 / 8
        self._delay_s = round_trip_s / 2
        near, far = _open_device("near"), _open_device("far")

        box.start("namespace", ["unshare", "--net", "sleep", "infinity"])
        holder = box.processes["namespace"].pid
        box.until("the namespace exists", lambda: Path(f"/proc/{holder}/comm").read_text() == "sleep\n")
        self.prefix = ["nsenter", "--net", f"--target={holder}"]

        def configure(prefix: list[str], device: str, address: str, route: str) -> None:
            script = f"""ip address add {address} dev {device}; ip link set {device} txqueuelen 10000 up
                echo 1 >/proc/sys/net/ipv4/conf/{device}/route_localnet; ip route add {route} dev {device}"""
            subprocess.run([*prefix, "sh", "-ec", script], check=True)

        subprocess.run(["ip", "link", "set", "far", "netns", str(holder)], check=True)
        configure([], "near", NEAR_HOST, FAR_HOST)
        configure(self.prefix, "far", FAR_HOST, "127.0.0.1")
        subprocess.run([*self.prefix, "ip", "route", "add", NEAR_HOST, "dev", "far"], check=True)
        for ends in (near, far), (far, near):
            threading.Thread(target=self._relay_until_gone, args=ends, daemon=True).start()

    def _relay_until_gone(self, source: int, target: int) -> None:
        """The far device vanishes with its namespace, at the end of the run."""
        with suppress(OSError):
            self._relay(source, target)

    def _relay(self, source: int, target: int) -> None:
        packets: deque[tuple[float, bytes]] = deque()
        idle_at = 0.0
        while True:
            wait_s = max(packets[0][0] - time.monotonic(), 0) if packets else None
            if select.select([source], [], [], wait_s)[0]:
                packet, now = os.read(source, 1 << 16), time.monotonic()
                if idle_at < now + QUEUE_S:
                    idle_at = max(idle_at, now) + len(packet) / self.bytes_per_s
                    packets.append((idle_at + self._delay_s, packet))

            while packets and packets[0][0] <= time.monotonic():
                os.write(target, packets.popleft()[1])
