"""The programs that live through an event, and the check that one works.

A check publishes a word through the program's own writes, such as a registration. The program must then learn of the
word as it does in production, which for most is a watch. A library runs in a small service that offers this over HTTP.
"""

import json
import os
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from urllib.request import Request

from cluster import CALL_LIMIT_S, DIRECT, ETCDCTL_TIMEOUTS
from members import Members
from sandbox import HOST, Failed, Sandbox, flags

HERE = Path(__file__).parent
PROCESS = "program"
# A program whose watch has ended may give no sign of that, so it takes this long to find.
SEEN_LIMIT_S = 45


class Program(ABC):
    """Has a sandbox of its own, so that its exit fails no other program."""

    # The program's keys begin with this.
    prefix: str
    # If so, the program writes the word `first` under a lease at its start, and must keep it.
    is_registered = False

    def __init__(self, box: Sandbox, members: Members) -> None:
        self._box, self._members = box, members
        self._expected: set[str] = set()

    def start(self) -> None:
        self._expected = {"first"} if self.is_registered else set()
        self._launch()

    def stop(self) -> None:
        if PROCESS in self._box.processes:
            self._box.kill(PROCESS)

    def check(self, word: str) -> None:
        """Fails unless the program publishes a word, and then knows it and those that it has published since its start."""
        self._expected.add(word)
        self._box.until(f"it has published {word!r}", lambda: self._publish(word) or True)
        self._box.until(f"it knows {sorted(self._expected)}", lambda: self._expected <= self._words(), SEEN_LIMIT_S)
        if not self._box.until("its keys are listed", lambda: [self._members.keys(self.prefix)])[0]:
            raise Failed(f"the store has no key that begins with {self.prefix}")

    def check_renewals(self) -> None:
        """Waits until the program has renewed each of its leases. Otherwise its keys could still expire after the test."""
        last_ttls: dict[str, int] = {}
        renewed: set[str] = set()

        def are_renewed() -> bool:
            leases = {key["lease"] for key in self._members.keys(self.prefix) if "lease" in key}
            for lease in leases - renewed:
                ttl = int(self._members.call("lease/timetolive", ID=lease).get("TTL", 0))
                if ttl > last_ttls.get(lease, ttl):
                    renewed.add(lease)
                last_ttls[lease] = ttl
            return bool(leases) and leases <= renewed

        if self.is_registered:
            self._box.until("it has leases, and has renewed each", are_renewed, SEEN_LIMIT_S)

    @abstractmethod
    def _launch(self) -> None: ...

    @abstractmethod
    def _publish(self, word: str) -> None:
        """Raises an `OSError` if it is worth trying again."""

    @abstractmethod
    def _words(self) -> set[str]: ...


class Service(Program):
    """Takes `PUT /WORD`, and lists its words at `GET /`."""

    # This is followed by the address to listen on, and the endpoints.
    command: tuple[str, ...]

    def _launch(self) -> None:
        self._address = self._box.address()
        command = [*self.command, self._address, *self._members.addresses]
        self._box.start(PROCESS, command, NODE_PATH=os.environ["NODE_PATH"])

    def _request(self, method: str, path: str, body: bytes | None = None) -> bytes:
        request = Request(f"http://{self._address}/{path}", body, {"Accept": "application/json"}, method=method)
        with DIRECT.open(request, timeout=CALL_LIMIT_S) as response:
            return bytes(response.read())

    def _publish(self, word: str) -> None:
        self._request("PUT", word)

    def _words(self) -> set[str]:
        return set(json.loads(self._request("GET", "")))


class GoZero(Service):
    command, prefix, is_registered = (os.environ["GO_PROGRAMS"], "go-zero"), "go-zero/", True


class GoKit(Service):
    command, prefix, is_registered = (os.environ["GO_PROGRAMS"], "go-kit"), "go-kit/", True


class GrpcResolver(Service):
    command, prefix, is_registered = (os.environ["GO_PROGRAMS"], "grpc-resolver"), "grpc-resolver/", True


class Dapr(Service):
    command, prefix = (os.environ["GO_PROGRAMS"], "dapr"), "dapr/"


class Patroni(Service):
    command, prefix, is_registered = (os.environ["PATRONI_PYTHON"], f"{HERE}/patroni_nodes.py"), "/service/patroni/", True


class NodeElections(Service):
    command, prefix, is_registered = ("node", f"{HERE}/elections.cjs"), "election/node/", True


class SeaweedFs(Service):
    """A master, a volume server and a filer, which keeps the directories in the store. Each word is a file."""

    prefix = "seaweedfs."

    def _launch(self) -> None:
        box = self._box
        self._ports = {f"{role}.{port}": box.port() for role in ("master", "volume", "filer") for port in ("port", "port.grpc")}
        self._address = f"{HOST}:{self._ports['filer.port']}"

        # The filer exits if its first call times out, by default after 3 s.
        settings = {"enabled": True, "servers": ",".join(self._members.addresses), "key_prefix": self.prefix, "timeout": "1m"}
        box.write("filer.toml", "[etcd]\n" + "".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))
        options = {
            "ip": HOST,
            "dir": ".",
            "master.telemetry": "false",
            "master.electionTimeout": "1s",
            "volume.max": 100,
            "volume.minFreeSpace": 0,
            "filer": "true",
            "filer.localSocket": "filer.sock",
        }
        box.start(PROCESS, ["weed", "server", *flags(**options, **self._ports)])

    def stop(self) -> None:
        super().stop()
        # No flag moves these sockets.
        for name, port in self._ports.items():
            Path(f"/tmp/seaweedfs-{name.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)

    def _publish(self, word: str) -> None:
        self._request("PUT", f"words/{word}", word.encode())

    def _words(self) -> set[str]:
        entries = json.loads(self._request("GET", "words/"))["Entries"] or []
        return {self._request("GET", entry["FullPath"].removeprefix("/")).decode() for entry in entries}


class EtcdctlWatch(Program):
    """Requires a leader for its watch, and exits if the watch ends."""

    prefix = "etcdctl/"

    def _launch(self) -> None:
        options = [f"--endpoints={','.join(self._members.addresses)}", *ETCDCTL_TIMEOUTS]
        self._box.start(PROCESS, [os.environ["ETCDCTL"], *options, "watch", "--prefix", self.prefix])

    def _publish(self, word: str) -> None:
        # etcdctl does not say when its watch has begun.
        marker = f"watching-{self._box.processes[PROCESS].pid}"
        if marker not in self._words():
            self._members.put(self.prefix, marker)
            raise ConnectionError("the watch has not begun")
        self._members.put(self.prefix, word)

    def _words(self) -> set[str]:
        return set(self._box.log(PROCESS).read_text().splitlines())


def check_dapr_conformance(box: Sandbox, members: Members, is_new: bool) -> None:
    """Runs Dapr's tests of its state store, with both schemas."""
    # One test writes a thousand keys in turn, and takes longer than all others together.
    skipped = [] if is_new else ["-test.skip=TestDaprConformance//no_page_size_limit"]
    command = [f"{os.environ['GO_PROGRAMS']}.test", "-test.v", "-test.timeout=10m", *skipped, *members.addresses]
    ran = subprocess.run(command, env={}, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    box.log(PROCESS).write_text(ran.stdout)
    if ran.returncode or "--- PASS" not in ran.stdout:
        failures = [line.strip() for line in ran.stdout.splitlines() if "--- FAIL" in line]
        raise Failed("\n".join(failures) or box.tail(PROCESS))


PROGRAMS: dict[str, type[Program]] = {
    "go-zero": GoZero,
    "go-kit": GoKit,
    "grpc-resolver": GrpcResolver,
    "patroni": Patroni,
    "node-elections": NodeElections,
    "dapr": Dapr,
    "seaweedfs": SeaweedFs,
    "etcdctl-watch": EtcdctlWatch,
}
# These start after the event, and end by themselves. The last argument is true for a new cluster.
TESTS: dict[str, Callable[[Sandbox, Members, bool], None]] = {"dapr-conformance": check_dapr_conformance}
