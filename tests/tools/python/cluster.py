"""Starts members of mökv or etcd in a sandbox, in plaintext. `Store` in tests/interop/programs adds TLS and a gRPC client."""

import os
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from typing import Self

from sandbox import HOST, WAIT_LIMIT_S, Sandbox, flags

MEMBERS = ["member-1", "member-2", "member-3"]
CALL_LIMIT_S = 10
START_LIMIT_S = 30
# These choose the executors and the back end for a whole run.
INHERITED = {name: os.environ[name] for name in ("MOKV_SHARDS", "MOKV_IO") if name in os.environ}
# Opens URLs without the user's proxies.
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))
# The defaults are 2 s and 5 s. A login counts against both, and its hash and flush can take longer on a busy machine.
ETCDCTL_TIMEOUTS = flags(dial_timeout=f"{WAIT_LIMIT_S}s", command_timeout=f"{WAIT_LIMIT_S}s")


class Cluster:
    """A member's name is also that of its process, its log and its data directory."""

    scheme = "http"

    def __init__(
        self,
        box: Sandbox,
        members: Sequence[str] = MEMBERS,
        etcd: Sequence[str] = (),
        variables: Mapping[str, str] | None = None,
        **options: object,
    ) -> None:
        """Chooses the ports and the commands, and starts nothing.

        `etcd` is a command that takes etcd's flags. Without it, the members run $MOKV with its own settings.
        `options` add flags or replace them, and `None` removes one.
        """
        self._box, self.members = box, members
        self._variables = {**INHERITED, **(variables or {})}
        self.endpoints = {name: box.address() for name in members}
        self.urls = {name: f"{self.scheme}://{address}" for name, address in self.endpoints.items()}
        self._peers = {name: box.address() for name in members}
        self.metrics_urls: dict[str, str] = {}

        program, settings = (etcd, self._etcd) if etcd else ([os.environ["MOKV"]], self._mokv)
        self.commands = {name: [*program, *flags(**settings(name) | options)] for name in members}

    @property
    def addresses(self) -> list[str]:
        return list(self.endpoints.values())

    def _identity(self, name: str) -> dict[str, object]:
        """Returns the name, the directory and the ports of a member, as settings of mökv."""
        metrics_port = self._box.port()
        self.metrics_urls[name] = f"http://{HOST}:{metrics_port}/metrics"
        return {
            "node_name": name,
            "data_dir": name,
            "bind_addr": self._peers[name],
            "rpc_port": self.endpoints[name].split(":")[1],
            "metrics_port": metrics_port,
        }

    def _mokv(self, name: str) -> dict[str, object]:
        """Writes a file like those of the Go program: the first member bootstraps, and the others join it."""
        first = self.members[0]
        text = "".join(f"{key.replace('_', '-')}: {value}\n" for key, value in self._identity(name).items())
        text += "bootstrap: true\n" if name == first else f"start-join-addrs:\n  - {self._peers[first]}\n"
        return {"config_file": self._box.write(f"{name}.yaml", text)}

    def _etcd(self, name: str) -> dict[str, object]:
        peers = {peer: f"{self.scheme}://{address}" for peer, address in self._peers.items()}
        return {
            "name": name,
            "data_dir": name,
            "listen_client_urls": self.urls[name],
            "advertise_client_urls": self.urls[name],
            "listen_peer_urls": peers[name],
            "initial_advertise_peer_urls": peers[name],
            "initial_cluster": ",".join(f"{peer}={url}" for peer, url in peers.items()),
        }

    def start(self, name: str) -> None:
        self._box.start(name, self.commands[name], **self._variables)

    def launch(self, is_ready: Callable[[str], object] | None = None, limit_s: float = START_LIMIT_S) -> Self:
        """Starts all members, and waits until they are ready."""
        for name in self.members:
            self.start(name)
        self.wait_until_ready(is_ready, limit_s)
        return self

    def wait_until_ready(self, is_ready: Callable[[str], object] | None = None, limit_s: float = START_LIMIT_S) -> None:
        """Waits until `is_ready` is true for the name of each member."""
        self._box.until(
            lambda: "all members are ready" + "".join(f"\n{name}:\n{self._box.tail(name)}" for name in self.members),
            lambda: all(map(is_ready or self._is_ready, self.members)),
            limit_s,
        )

    def _is_ready(self, name: str) -> object:
        return self.fetch(name, "/readyz")

    def fetch(self, member: str, path: str, body: bytes | None = None, limit_s: float = CALL_LIMIT_S) -> str:
        """Returns a response from the client port. Raises an `OSError` if its status is a failure."""
        with DIRECT.open(self.urls[member] + path, body, timeout=limit_s) as response:
            return str(response.read().decode())

    def running(self) -> list[str]:
        return [name for name in self.members if name in self._box.processes]

    def stop(self) -> None:
        for name in self.running():
            self._box.kill(name)
