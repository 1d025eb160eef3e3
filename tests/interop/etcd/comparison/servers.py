"""Starts etcd or mökv, and records what a client sees of it."""

import contextlib
import os
import queue
import threading
from collections.abc import Callable, Iterator
from typing import Any

import grpc
from etcd import election_pb2, lock_pb2, rpc_pb2
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from cluster import Cluster
from sandbox import Sandbox

DEADLINE_S = 30
ETCD = [os.environ["ETCD"]]
CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
]
METHODS = {
    method.name: method
    for module in (rpc_pb2, lock_pb2, election_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


def comparable(response: Any) -> Any:
    """Removes what depends on the member, on time, or on the order of a hash table."""
    if response.HasField("header"):
        for field in ("cluster_id", "member_id", "raft_term"):
            response.header.ClearField(field)
    if isinstance(response, rpc_pb2.LeaseTimeToLiveResponse):
        response.keys.sort()
        if max(0, response.grantedTTL - 600) <= response.TTL <= response.grantedTTL:
            response.TTL = response.grantedTTL
    if isinstance(response, rpc_pb2.LeaseLeasesResponse):
        response.leases.sort(key=lambda lease: lease.ID)
    return response


def outcome(call: Callable[[], Any]) -> Any:
    """Returns the response, or the code and text of the error."""
    try:
        response = call()
        if not isinstance(response, Message):
            # A server chooses the parts of a RangeStream. Merged, they are the response of a Range.
            parts = b"".join(part.range_response.SerializeToString() for part in response)
            response = rpc_pb2.RangeResponse.FromString(parts)
        return comparable(response)
    except grpc.RpcError as error:
        return f"{error.code().name}: {error.details()}"


class Server:
    """A client of one server. The transcripts of etcd and mökv must be equal."""

    def __init__(self, name: str, address: str, channel: grpc.Channel) -> None:
        self.name, self.address, self.channel = name, address, channel
        self.transcript: list[tuple[object, object]] = []

    def record(self, label: object, seen: Any) -> Any:
        self.transcript.append((label, seen))
        return seen

    def differs(self, seen: object, **expected: object) -> None:
        """Checks a difference that docs/etcd.md or ../README.md lists."""
        assert seen == expected[self.name], f"{self.name}: {seen!r} instead of {expected[self.name]!r}"

    def stub(self, name: str) -> Any:
        method = METHODS[name]
        kind = "_".join("stream" if it else "unary" for it in (method.client_streaming, method.server_streaming))
        return getattr(self.channel, kind)(
            f"/{method.containing_service.full_name}/{name}",
            GetMessageClass(method.input_type).SerializeToString,
            GetMessageClass(method.output_type).FromString,
        )

    def begin(self, method: str, /, **fields: Any) -> Any:
        """Returns the future of a call."""
        return self.stub(method).future(GetMessageClass(METHODS[method].input_type)(**fields), timeout=DEADLINE_S)

    def ask(self, method: str, /, **fields: Any) -> Any:
        """Returns the outcome of a call without recording it."""
        return outcome(self.begin(method, **fields).result)

    def send(self, method: str, request: Message) -> Any:
        """Records and returns the outcome of a call."""
        return self.record((method, request), outcome(lambda: self.stub(method)(request, timeout=DEADLINE_S)))

    def call(self, method: str, /, **fields: Any) -> Any:
        return self.send(method, GetMessageClass(METHODS[method].input_type)(**fields))

    def record_keys(self) -> None:
        self.call("Range", key=b"\0", range_end=b"\0")


class Stream:
    """A call with many requests and responses. The request `None` ends the requests."""

    def __init__(self, server: Server, method: str) -> None:
        self.requests: queue.Queue[Any] = queue.Queue()
        self.responses: queue.Queue[Any] = queue.Queue()
        self.call = server.stub(method)(iter(self.requests.get, None))
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        with contextlib.suppress(grpc.RpcError):
            for response in self.call:
                self.responses.put(comparable(response))
        self.responses.put(self.call.code().name)

    def next(self, timeout_s: float = DEADLINE_S) -> Any:
        """Returns the next response, and at last the status."""
        return self.responses.get(timeout=timeout_s)


class Member:
    """A new cluster of one member, and its client. Without a `program`, it runs mökv with its own settings."""

    def __init__(self, box: Sandbox, name: str, program: list[str]) -> None:
        self.box, self.name = box, name
        self.cluster = Cluster(box, [name], program, log_level="error", watch_progress_notify_interval="200ms")
        self.command = self.cluster.commands[name]
        address = self.cluster.endpoints[name]
        self.server = Server(name, address, grpc.insecure_channel(address, CHANNEL_OPTIONS))

    def start(self) -> None:
        self.cluster.launch(lambda _: isinstance(self.server.ask("Range", key=b"ready"), Message))


@contextlib.contextmanager
def running(name: str) -> Iterator[Server]:
    """Runs a new cluster of one member."""
    with Sandbox() as box:
        member = Member(box, name, [*ETCD, "--unsafe-no-fsync"] if name == "etcd" else [])
        with member.server.channel:
            member.start()
            yield member.server
