"""Machines with a host name, an address, a volume and one server each. They share a calendar.

This needs network and mount namespaces of its own, in which it replaces /etc/hosts.
"""

import base64
import itertools
import mmap
import os
import re
import secrets
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import grpc
from etcd import rpc_pb2

from cluster import CALL_LIMIT_S, DIRECT, INHERITED
from sandbox import WAIT_LIMIT_S, Failed, Sandbox, flags

DOMAIN = "mokv.test"
FIRST_ADDRESS = IPv4Address("127.1.0.0")
RPC_PORT, PEER_PORT, METRICS_PORT = 8400, 8401, 4000
DAY_S = 24 * 60 * 60
# A step can fall into a time slice. With overflow checks, glommio panics if a slice seems to take over five days.
MAX_STEP_DAYS = 4
MAX_TXN_OPS = 4096
SETTINGS = {"shards": 4, "max_memory_bytes": "128Mi", "dead_server_timeout_ms": "4s", "max_txn_ops": MAX_TXN_OPS}


class Full(Failed):
    """A put was refused because the memory or the disks are full."""


def run(*command: str | Path) -> str:
    """Returns the output of a command. A failure is an `OSError`, so a wait retries it."""
    variables = {"PATH": os.environ["PATH"]}
    ran = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=WAIT_LIMIT_S, check=False)
    if ran.returncode:
        raise ChildProcessError(f"{' '.join(map(str, command[:3]))}: {ran.stderr.strip()}")
    return ran.stdout


def is_idle(thread: Path) -> bool:
    return not thread.exists() or "(sleeping)" in (thread / "status").read_text()


class Network:
    """The host names, certificates and clocks of all machines."""

    def __init__(self, box: Sandbox) -> None:
        self.box = box
        self.numbers = itertools.count(1)
        self.machines: list[Machine] = []
        run("ip", "link", "set", "lo", "up")
        run("mount", "--bind", box.write("hosts", ""), "/etc/hosts")
        run("mount", "--bind", box.write("nsswitch.conf", "hosts: files\n"), "/etc/nsswitch.conf")

        self.certificate, self.key = box.sign("client")
        certificate, key = box.sign("member", f"DNS:*.{DOMAIN},DNS:peer.mokv")
        self.tls = flags(
            tls_cert_file=certificate,
            tls_key_file=key,
            tls_trusted_ca_file=box.ca,
            tls_gossip_key_file=box.write("gossip.key", base64.b64encode(secrets.token_bytes(32)).decode()),
            tls_client_cert_auth="true",
            tls_admin_names="client",
        )

        library, calendar = box.directory / "calendar.so", box.write("calendar", "\0" * 8)
        source = Path(__file__).with_name("calendar.c")
        run("cc", "-std=gnu23", "-shared", "-fPIC", "-O", "-Wall", "-Werror", "-o", library, source)
        self.variables = {**INHERITED, "LD_PRELOAD": str(library), "CALENDAR": calendar}
        with open(calendar, "r+b") as file:
            self._calendar = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")

    def advance_clocks(self, days: int) -> None:
        """Advances in steps, between which each executor ends its time slice."""
        for passed in range(0, days, MAX_STEP_DAYS):
            self._calendar[0] += min(MAX_STEP_DAYS, days - passed) * DAY_S
            for machine in self.machines:
                for thread in (machine.process / "task").iterdir():
                    self.box.until(f"{thread} of {machine.name} sleeps", partial(is_idle, thread))

    def publish_names(self) -> None:
        # Emptying the file first would fail the lookups of all names for a moment.
        with (self.box.directory / "hosts").open("r+") as file:
            file.write("".join(f"{machine.address} {machine.host}\n" for machine in self.machines))
            file.truncate()


class Machine:
    def __init__(self, network: Network, name: str) -> None:
        """Creates the host name and the volume, and starts nothing."""
        self.network, self.box, self.name = network, network.box, name
        self._number = next(network.numbers)
        self.host, self.address = f"{name}.{DOMAIN}", str(FIRST_ADDRESS + self._number)
        network.machines.append(self)
        network.publish_names()

        self.volume = self.box.directory / name
        self.volume.mkdir()
        run("mount", "-t", "tmpfs", "-o", "size=1G,mode=700", name, self.volume)
        self._identity = flags(node_name=name, data_dir=self.volume, bind_addr=f"{self.host}:{PEER_PORT}")

        files = [Path(path).read_bytes() for path in (self.box.ca, network.key, network.certificate)]
        options = [
            ("grpc.ssl_target_name_override", self.host),
            ("grpc.enable_http_proxy", 0),
            ("grpc.max_receive_message_length", -1),
            ("grpc.max_reconnect_backoff_ms", 1000),
        ]
        self._channel = grpc.secure_channel(f"{self.address}:{RPC_PORT}", grpc.ssl_channel_credentials(*files), options)

    def restore(self, backup: Path) -> None:
        run(os.environ["MOKV"], "snapshot", "restore", backup, *self._identity, *flags(**SETTINGS))

    def start(self, seeds: Sequence[Machine], **settings: object) -> None:
        settings["start_join_addrs"] = ",".join(f"{seed.host}:{PEER_PORT}" for seed in seeds) or None
        server = [os.environ["MOKV"], *self._identity, *self.network.tls, *flags(**SETTINGS | settings)]
        # On loopback, all servers dial from one address. So `cut_off` tells their packets apart by the group.
        group = ["setpriv", f"--regid={self._number}", "--clear-groups"]
        self.box.start(self.name, [*group, *server], **self.network.variables)

    def restart(self) -> None:
        command = self.box.processes[self.name].args
        self.box.terminate(self.name)
        self.box.start(self.name, command, **self.network.variables)

    def destroy(self) -> None:
        """Kills the server, and deletes the volume and the host name."""
        self._channel.close()
        self.box.kill(self.name)
        run("umount", "--lazy", self.volume)
        self.volume.rmdir()
        self.network.machines.remove(self)
        self.network.publish_names()

    @contextmanager
    def cut_off(self) -> Iterator[None]:
        """Drops all packets from and to this machine during a block."""
        rules = f"meta skgid {self._number} drop; ip daddr {self.address} drop;"
        run("nft", f"table ip outage {{ chain output {{ type filter hook output priority 0; {rules} }}; }}")
        yield
        run("nft", "delete table ip outage")

    def mokv(self, *arguments: str | Path) -> str:
        """Runs a command against this server."""
        tls = flags(cacert=self.box.ca, cert=self.network.certificate, key=self.network.key)
        return run(os.environ["MOKV"], *arguments, f"--endpoints={self.host}:{RPC_PORT}", *tls)

    def call(self, service: str, method: str, **fields: object) -> Any:
        """Calls etcd's API. Repeats the call after elections and overload, so it must be idempotent."""
        types = rpc_pb2.DESCRIPTOR.services_by_name[service].methods_by_name[method]
        request = getattr(rpc_pb2, types.input_type.name)(**fields).SerializeToString()
        send = self._channel.unary_unary(f"/etcdserverpb.{service}/{method}")

        def attempt() -> Any:
            try:
                return getattr(rpc_pb2, types.output_type.name).FromString(send(request, timeout=CALL_LIMIT_S))
            except grpc.RpcError as error:
                if "database space exceeded" in error.details():
                    raise Full(f"{self.name} is full:\n{self.box.tail(self.name)}") from None
                if method == "Compact" and "has been compacted" in error.details():
                    return rpc_pb2.CompactionResponse()
                raise ConnectionError(error.details()) from None

        return self.box.until(f"{self.name} answers {method}", attempt)

    def revision(self) -> int:
        """Waits until this server has applied all acknowledged writes, and returns its revision."""
        return self.call("KV", "Range", key=b"none").header.revision

    def members(self) -> dict[str, bool]:
        """Returns the names of all members, and true for those that vote."""
        listed = self.call("Cluster", "MemberList", linearizable=True).members
        return {member.name: not member.isLearner for member in listed}

    def lead(self) -> None:
        self.box.until(f"{self.name} leads", lambda: self.mokv("transfer-leadership", self.name))

    def metrics(self) -> dict[str, float]:
        with DIRECT.open(f"http://{self.address}:{METRICS_PORT}/metrics", timeout=CALL_LIMIT_S) as response:
            lines = [line.rsplit(" ", 1) for line in response.read().decode().splitlines() if line[:1].isalpha()]
        return {series: float(value) for series, value in lines}

    def days_in_log(self) -> int:
        first, *_, last = re.findall(r"^\S+Z", self.box.log(self.name).read_text(), re.MULTILINE)
        return (datetime.fromisoformat(last) - datetime.fromisoformat(first)).days

    @property
    def process(self) -> Path:
        return Path(f"/proc/{self.box.processes[self.name].pid}")

    def status(self, field: str) -> int:
        """Returns a number from the kernel's status of the server. Sizes are in KiB."""
        fields = dict(line.split(":", 1) for line in (self.process / "status").read_text().splitlines())
        return int(fields[field].split()[0])
