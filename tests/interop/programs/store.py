"""A cluster of mökv or of etcd, with mutual TLS and otherwise default settings."""

import base64
import os
import secrets
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from etcd import rpc_pb2, rpc_pb2_grpc
from google.protobuf.json_format import MessageToDict

from cluster import CALL_LIMIT_S, ETCDCTL_TIMEOUTS, MEMBERS, Cluster
from sandbox import HOST, WAIT_LIMIT_S, Failed, Sandbox, flags

PROGRESS_INTERVAL_S = 0.05
CHANNEL_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", 256 << 20)]


class Usage(NamedTuple):
    """The sums over all members since their start."""

    cpu_s: float
    peak_mib: float
    # Resident now, without mapped files such as etcd's database.
    anonymous_mib: float


class Store(Cluster):
    scheme = "https"

    def __init__(
        self,
        box: Sandbox,
        etcd: bool | Sequence[str] = False,
        members: Sequence[str] = MEMBERS,
        restore: Callable[[list[str]], None] | None = None,
        **options: Any,
    ) -> None:
        """Starts all members. Before that, `restore` gets the flags of the first one. `etcd=True` runs $ETCD."""
        self.certificate, self.key = box.sign("client")
        certificate, key = box.sign("member", f"IP:{HOST},DNS:peer.mokv")
        self._tls = {"cert_file": certificate, "key_file": key, "trusted_ca_file": box.ca, "client_cert_auth": "true"}
        self._gossip_key = box.write("gossip.key", base64.b64encode(secrets.token_bytes(32)).decode())
        super().__init__(box, members, [os.environ["ETCD"]] if etcd is True else etcd or (), **options)

        if restore:
            restore(self.commands[members[0]][1:])
        self.launch(limit_s=WAIT_LIMIT_S)

    def _mokv(self, name: str) -> dict[str, object]:
        return {
            **self._identity(name),
            "start_join_addrs": ",".join(self._peers.values()),
            "bootstrap_expect": len(self.members),
            "tls_gossip_key_file": self._gossip_key,
            **{f"tls_{flag}": value for flag, value in self._tls.items()},
        }

    def _etcd(self, name: str) -> dict[str, object]:
        return {
            **super()._etcd(name),
            # Without a port for HTTP, etcd serves gRPC over TLS through Go's slower HTTP server.
            "listen_client_http_urls": f"https://{self._box.address()}",
            "log_level": "error",
            **self._tls,
            **{f"peer_{flag}": value for flag, value in self._tls.items()},
        }

    def etcdctl(self) -> list[str]:
        """Returns the start of a command that calls the first member."""
        options = flags(endpoints=self.urls[self.members[0]], cacert=self._box.ca, cert=self.certificate, key=self.key)
        return [os.environ["ETCDCTL"], *options, *ETCDCTL_TIMEOUTS]

    def save(self, name: str) -> Path:
        """Saves a snapshot with etcdctl."""
        file = self._box.directory / name
        ran = subprocess.run([*self.etcdctl(), "snapshot", "save", file], capture_output=True, text=True, check=False)
        if ran.returncode:
            raise Failed(f"etcdctl cannot save {name}: {ran.stderr}")
        return file

    def _connect(self, member: str) -> grpc.Channel:
        files = [Path(path).read_bytes() for path in (self._box.ca, self.key, self.certificate)]
        return grpc.secure_channel(self.endpoints[member], grpc.ssl_channel_credentials(*files), CHANNEL_OPTIONS)

    def call(self, service: str, method: str, member: str | None = None, **fields: object) -> Any:
        """Calls etcd's API on a member, by default on the first that runs."""
        member = member or self.running()[0]
        with self._connect(member) as channel:
            call = getattr(getattr(rpc_pb2_grpc, f"{service}Stub")(channel), method)
            request = rpc_pb2.DESCRIPTOR.services_by_name[service].methods_by_name[method].input_type.name
            try:
                return call(getattr(rpc_pb2, request)(**fields), timeout=CALL_LIMIT_S)
            except grpc.RpcError as error:
                raise ConnectionError(f"{method} on {member}: {error.details()}") from None

    def events(self, watches: Sequence[dict[str, Any]], last: int) -> list[list[Any]]:
        """Returns the past events of each watch, up to revision `last`."""
        created, ended = threading.Event(), threading.Event()
        found: list[list[Any]] = [[] for _ in watches]

        def requests() -> Iterator[Any]:
            yield from (rpc_pb2.WatchRequest(create_request=watch) for watch in watches)
            # etcd ignores a request for progress while a watch is behind.
            while not ended.wait(PROGRESS_INTERVAL_S):
                if created.is_set():
                    yield rpc_pb2.WatchRequest(progress_request={})

        with self._connect(self.running()[0]) as channel:
            try:
                for response in rpc_pb2_grpc.WatchStub(channel).Watch(requests(), timeout=CALL_LIMIT_S):
                    if response.canceled:
                        raise Failed(f"{self.members[0]} ends a watch of {watches}: {response}")
                    if response.watch_id < 0:
                        break
                    if response.created and response.watch_id == len(watches) - 1:
                        created.set()
                    found[response.watch_id] += [event for event in response.events if event.kv.mod_revision <= last]
            finally:
                ended.set()
        return found

    def _is_ready(self, name: str) -> bool:
        """Returns true if the member lists all members as voters."""
        listed = self.call("Cluster", "MemberList", name, linearizable=True).members
        return sum("isLearner" not in MessageToDict(member) for member in listed) == len(self.members)

    def _leader(self) -> str | None:
        """Returns the leader if it runs and all running members follow it."""
        statuses = {name: self.call("Maintenance", "Status", name) for name in self.running()}
        leaders = {status.leader for status in statuses.values()}
        return next((name for name, status in statuses.items() if leaders == {status.header.member_id}), None)

    def wait_for_leader(self) -> str:
        return self._box.until("the members follow one leader", self._leader)

    def term(self) -> int:
        return int(self.call("Maintenance", "Status", self.wait_for_leader()).header.raft_term)

    def kill_leader(self) -> str:
        """Kills the leader with SIGKILL, waits for the next one, and returns the killed member."""
        leader = self.wait_for_leader()
        self._box.kill(leader)
        self.wait_for_leader()
        return leader

    def revisions(self, member: str, directory: str, revision: int) -> dict[str, int]:
        """Returns the names below `directory/` at a revision, with their modification revisions."""
        start, end = f"{directory}/".encode(), f"{directory}0".encode()
        response = self._box.until(
            f"{member} lists {directory}",
            lambda: self.call("KV", "Range", member, key=start, range_end=end, revision=revision, keys_only=True),
        )
        return {kv.key.removeprefix(start).decode(): kv.mod_revision for kv in response.kvs}

    def usage(self) -> Usage:
        ticks = peak_kib = anonymous_kib = 0
        for name in self.members:
            process = Path(f"/proc/{self._box.processes[name].pid}")
            user, system = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
            status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
            ticks += int(user) + int(system)
            peak_kib += int(status["VmHWM"].split()[0])
            anonymous_kib += int(status["RssAnon"].split()[0])
        return Usage(ticks / os.sysconf("SC_CLK_TCK"), peak_kib / 1024, anonymous_kib / 1024)
