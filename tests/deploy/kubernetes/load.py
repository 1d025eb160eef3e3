"""Clients that write and read all the time through the service, with stock gRPC and retries.

Each write has a key and a value of its own, so a client can repeat it when its outcome is unknown. Each
acknowledged write must be found by every later read.
"""

import itertools
import random
import threading
import time
from collections.abc import Callable
from typing import Any

import cluster
import grpc
import kv_pb2
import kv_pb2_grpc
import users
from google.protobuf import empty_pb2
from mokv.v1 import admin_pb2, admin_pb2_grpc

WRITERS = 4
READERS = 4
# The time from one call of a client to the next.
PERIOD_S = 0.05
# A call has failed for its user when no attempt has succeeded for this time.
CALL_LIMIT_S = 30
ATTEMPT_LIMIT_S = 2
BACK_OFF_S = 0.1
# An attempt that takes longer, or fails, has a line in clients.log.
SLOW_S = 0.2
LOGIN_LIMIT_S = 10
STATUS_LIMIT_S = 1
LIST_LIMIT_S = 60
# A client may repeat a call after these errors.
RETRIED = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}
# Each client has connections of its own, like a process of its own.
OPTIONS = [("grpc.use_local_subchannel_pool", 1)]


class Security:
    """How all new connections are made."""

    # The CA certificates that clients trust, in PEM; empty for plaintext.
    trusted = ""
    # The name in the members' certificate.
    name = ""


def connect(endpoint: str) -> grpc.Channel:
    if not Security.trusted:
        return grpc.insecure_channel(endpoint, OPTIONS)
    credentials = grpc.ssl_channel_credentials(Security.trusted.encode())
    return grpc.secure_channel(endpoint, credentials, [*OPTIONS, ("grpc.ssl_target_name_override", Security.name)])


class Load:
    """The clients. They run from the creation of this object or `start` to `stop`."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.written: list[str] = []
        self.problems: list[str] = []
        self.calls = self.retries = self.reconnects = 0
        self.longest_gap_s = 0.0
        self._numbers = itertools.count()
        self.start()

    def start(self) -> None:
        self._last_write = time.monotonic()
        self._stopped = threading.Event()
        acts = [self._write] * WRITERS + [self._read] * READERS
        self._threads = [
            threading.Thread(target=self._repeat, args=(act, next(self._numbers)), daemon=True) for act in acts
        ]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def begin(self) -> None:
        """Starts to count anew."""
        self.calls = self.retries = 0
        self.longest_gap_s = 0.0

    def reconnect(self) -> None:
        """Makes every client use a new connection for its next call."""
        self.reconnects += 1

    def check(self, endpoint: str) -> None:
        """Reads everything through one member."""
        with connect(endpoint) as channel:
            root = users.log_in(channel, users.ROOT)
            items = kv_pb2_grpc.KVStub(channel).List(empty_pb2.Empty(), timeout=LIST_LIMIT_S, metadata=root)
            found = {item.key: item.value for item in items}
        lost = [key for key in self.written if found.get(key) != value_of(key)]
        if lost:
            self.problems.append(f"{endpoint} lost {len(lost)} acknowledged writes: {lost[:10]}")

    def _repeat(self, act: Callable[[Any, str], None], number: int) -> None:
        client = Client(self)
        for sequence in itertools.count():
            if self._stopped.wait(PERIOD_S):
                break
            try:
                act(client, f"{users.PREFIX}{number}-{sequence}")
            except Exception as error:
                self.problems.append(f"a client's call failed: {error!r}")

    def _write(self, client: Client, key: str) -> None:
        client.call("Set", kv_pb2.SetRequest(key=key, value=value_of(key)))
        self.written.append(key)
        now = time.monotonic()
        self.longest_gap_s = max(self.longest_gap_s, now - self._last_write)
        self._last_write = now

    def _read(self, client: Client, _: str) -> None:
        if not self.written:
            return
        key = random.choice(self.written)
        found = client.call("Get", kv_pb2.GetRequest(key=key))
        if found is None or found.value != value_of(key):
            self.problems.append(f"{key} was acknowledged, and a read returned {found}")


class Client:
    """A connection to the service, and a new one after an error. It logs in when a member demands that."""

    def __init__(self, load: Load) -> None:
        self._load = load
        self._token: users.Metadata | None = []
        self._connect()

    def _connect(self) -> None:
        self._reconnects = self._load.reconnects
        self._channel = connect(self._load.endpoint)

    def call(self, method: str, request: Any) -> Any:
        """Returns the response, or None when the key does not exist."""
        deadline = time.monotonic() + CALL_LIMIT_S
        self._load.calls += 1
        if self._reconnects != self._load.reconnects:
            self._channel.close()
            self._connect()
        while True:
            began, failure = time.monotonic(), ""
            try:
                if self._token is None:
                    self._token = users.log_in(self._channel, users.CLIENT, LOGIN_LIMIT_S)
                send = getattr(kv_pb2_grpc.KVStub(self._channel), method)
                return send(request, timeout=ATTEMPT_LIMIT_S, metadata=self._token)
            except grpc.RpcError as error:
                if error.code() == grpc.StatusCode.NOT_FOUND:
                    return None
                failure = f"{error.code().name}: {error.details()}"
                if time.monotonic() > deadline:
                    raise
                if users.needs_login(error):
                    self._token = None
                elif error.code() not in RETRIED:
                    raise
            finally:
                log_attempt(method, time.monotonic() - began, failure)
            self._load.retries += 1
            self._channel.close()
            time.sleep(BACK_OFF_S)
            self._connect()


def log_attempt(method: str, took_s: float, failure: str) -> None:
    if failure or took_s > SLOW_S:
        with open(cluster.LOGS / "clients.log", "a") as log:
            print(time.strftime("%T"), method, f"{took_s:.2f} s", failure, file=log)


def write_as(endpoint: str, user: str | None, key: str) -> str:
    """Writes a key once. Returns `OK`, `NEEDS_LOGIN`, or the name of another code."""
    with connect(endpoint) as channel:
        token = users.log_in(channel, user) if user else []
        try:
            kv_pb2_grpc.KVStub(channel).Set(kv_pb2.SetRequest(key=key), timeout=CALL_LIMIT_S, metadata=token)
        except grpc.RpcError as error:
            return "NEEDS_LOGIN" if users.needs_login(error) else error.code().name
    return "OK"


def status(endpoint: str) -> admin_pb2.StatusResponse | None:
    """Returns what a member says of itself, or None when it does not answer."""
    with connect(endpoint) as channel:
        try:
            return admin_pb2_grpc.AdminStub(channel).Status(admin_pb2.StatusRequest(), timeout=STATUS_LIMIT_S)
        except grpc.RpcError:
            return None


def members(endpoint: str) -> list[tuple[str, bool]]:
    """Returns the names of the members that one of them knows, and whether each is a voter."""
    with connect(endpoint) as channel:
        try:
            servers = kv_pb2_grpc.KVStub(channel).GetServers(empty_pb2.Empty(), timeout=ATTEMPT_LIMIT_S).servers
        except grpc.RpcError:
            return []
    return sorted((server.id, server.is_voter) for server in servers)


def value_of(key: str) -> bytes:
    return f"the value of {key}".encode()
