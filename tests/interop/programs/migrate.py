"""Migrates clusters of etcd in place, with mutual TLS, and rolls back in each way of docs/migrate.md.

It does so under load for etcd 3.5, 3.6 and 3.7, and for 3.4 with users. `mokv migrate` must refuse obstacles.
"""

import contextlib
import http.client
import itertools
import json
import os
import pty
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import manual
from cluster import MEMBERS
from import_keys import etcdutl
from sandbox import WAIT_LIMIT_S, Failed, Sandbox, flags, sandbox
from store import Store

MOKV = [os.environ["MOKV"], "etcd"]
FIRST, SECOND, THIRD = MEMBERS
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
LEASE = 7
WRITE_PERIOD_S = 0.02
WRITES_PER_STEP = 20
FAILED, UNAVAILABLE, UNAUTHENTICATED, DENIED = 1, 4, 5, 6


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise Failed(f"{what}: found {found}, expected {expected}")


def run(command: list[str], status: int = 0, text: str = "", stdin: int = subprocess.DEVNULL) -> str:
    """Returns the output of a command. Fails unless it has this exit status, and `text` on stderr."""
    ran = subprocess.run(command, env={}, stdin=stdin, capture_output=True, text=True, timeout=WAIT_LIMIT_S, check=False)
    if ran.returncode != status or text not in ran.stderr:
        raise Failed(f"{' '.join(command)}: status {ran.returncode}, expected {status} and {text!r}:\n{ran.stderr}")
    return ran.stdout


class Cluster(Store):
    """Three members that keep their flags and directories, whichever program they run."""

    def __init__(self, box: Sandbox, *etcd: str) -> None:
        self.etcd = list(etcd)
        self._keys = (b"/app/%d" % number for number in itertools.count())
        # etcd 3.4 lacks the first flag. With this interval, a killed member has only what `mokv migrate` has flushed.
        super().__init__(box, etcd, listen_client_http_urls=None, backend_batch_interval="10m")
        self.flags = {name: command[len(etcd) :] for name, command in self.commands.items()}
        self.call("Lease", "LeaseGrant", ID=LEASE, TTL=3600)
        self.call("KV", "Put", key=b"leased", lease=LEASE)

    def switch(self, program: list[str], members: Sequence[str] = MEMBERS) -> None:
        for name in set(members) & set(self.running()):
            self._box.kill(name)
        for name in members:
            self.commands[name] = program + self.flags[name]
            self.start(name)

    def wait_for_voters(self) -> None:
        self.wait_until_ready(limit_s=WAIT_LIMIT_S)

    def mokv(self, *words: str) -> list[str]:
        """Returns a command that knows only the first member."""
        options = flags(endpoints=self.endpoints[FIRST], cacert=self._box.ca, cert=self.certificate, key=self.key)
        return [os.environ["MOKV"], *words, *options, "--output=json"]

    def migrate(self, *words: str) -> list[str]:
        """Returns the states of the members."""
        return [member["state"] for member in json.loads(run(self.mokv("migrate", *words)))["members"]]

    def put(self) -> tuple[bytes, int]:
        key = next(self._keys)
        return key, self.call("KV", "Put", FIRST, key=key, value=key).header.revision

    def refuses_writes(self) -> None:
        run([*self.etcdctl(), "put", "key", "value"], FAILED, "corrupt cluster")

    def state(self) -> Any:
        """Returns the revision, the keys, their history and the lease. Fails unless all members serve these keys."""
        self.wait_for_voters()
        first, *others = (self.call("KV", "Range", name, **ALL_KEYS) for name in MEMBERS)
        for other in others:
            expect("cluster and keys", (other.header.cluster_id, other.kvs), (first.header.cluster_id, first.kvs))
        earlier = self.call("KV", "Range", revision=first.header.revision - 1, **ALL_KEYS)
        lease = self.call("Lease", "LeaseTimeToLive", ID=LEASE, keys=True)
        return first.header.revision, list(first.kvs), list(earlier.kvs), lease.grantedTTL, list(lease.keys)

    @contextlib.contextmanager
    def under_load(self) -> Iterator[None]:
        """Writes before, during and after a block. Fails if an acknowledged write is lost."""
        written, ended = set[tuple[bytes, int]](), threading.Event()

        def write() -> None:
            while not ended.wait(WRITE_PERIOD_S):
                with contextlib.suppress(ConnectionError):
                    written.add(self.put())

        def wait_for_writes() -> None:
            wanted = len(written) + WRITES_PER_STEP
            self._box.until("the client writes", lambda: len(written) >= wanted)

        writer = threading.Thread(target=write)
        writer.start()
        try:
            wait_for_writes()
            yield
            wait_for_writes()
        finally:
            ended.set()
            writer.join()
        expect("lost writes", written - {(it.value, it.mod_revision) for it in self.state()[1]}, set())

    def move(self, *options: str) -> Any:
        """Migrates under load. Returns the state at the freeze."""
        with self.under_load():
            expect("after the freeze", self.migrate("freeze", *options), ["frozen"] * 3)
            revision, keys, _, *lease = frozen = self.state()
            self.switch(MOKV)
        expect("etcd's keys", list(self.call("KV", "Range", revision=revision, **ALL_KEYS).kvs), keys)
        expect("the lease", list(self.state()[3:]), lease)
        run(self.mokv("status"))
        return frozen

    def move_with_flags(self, change: Callable[[list[str]], list[str]]) -> None:
        """Migrates without the --initial-* flags and with a change of the others, restarts all, and rolls back."""

        def peer_urls() -> dict[str, list[str]]:
            return {it.name: list(it.peerURLs) for it in self.call("Cluster", "MemberList").members}

        listed, first = peer_urls(), self.flags
        self.flags = {name: change([it for it in first[name] if not it.startswith("--initial-")]) for name in MEMBERS}
        frozen = self.move()
        with self.under_load():
            self.switch(MOKV)
        expect("the peer URLs", peer_urls(), listed)
        self.flags = first
        self.discard_writes(frozen)

    def discard_writes(self, frozen: Any) -> None:
        self.stop()
        (script,) = manual.scripts("migrate.md", "To the time of the freeze")
        for name in MEMBERS:
            subprocess.run(script, cwd=self._box.directory / name, check=True)
        self.switch(self.etcd)
        expect("the state of etcd", self.state(), frozen)
        self.refuses_writes()
        expect("after the thaw", self.migrate("thaw"), ["etcd"] * 3)
        expect("the next revision", self.put()[1], frozen[0] + 1)


def check_refusals(box: Sandbox) -> None:
    cluster = Cluster(box, os.environ["ETCD"])
    learner = {"peerURLs": [f"https://{box.address()}"], "isLearner": True}
    added = box.until("etcd adds a learner", lambda: cluster.call("Cluster", "MemberAdd", **learner)).member.ID
    long_key, full = b"k" * 5000, {"memberID": 1, "alarm": "NOSPACE"}
    cluster.call("KV", "Put", key=long_key)
    cluster.call("Maintenance", "Alarm", action="ACTIVATE", **full)
    for verb, text in itertools.product(["check", "freeze"], ["has not started", "is too large", "alarm NOSPACE"]):
        run(cluster.mokv("migrate", verb), FAILED, text)
    cluster.call("KV", "DeleteRange", key=long_key)
    cluster.call("Cluster", "MemberRemove", ID=added)
    run(cluster.mokv("migrate", "thaw"), text="alarm NOSPACE")
    cluster.call("Maintenance", "Alarm", action="DEACTIVATE", **full)
    expect("after the check", cluster.migrate("check"), ["etcd"] * 3)

    keyboard, terminal = pty.openpty()
    for answer, status, check in [(b"n\n", FAILED, cluster.put), (b"y\n", 0, cluster.refuses_writes)]:
        os.write(keyboard, answer)
        run(cluster.mokv("migrate", "freeze"), status, "[y/N]", terminal)
        check()

    box.kill(THIRD)
    cluster.wait_for_leader()
    for verb, state in [("freeze", "frozen"), ("check", "frozen"), ("thaw", "etcd"), ("thaw", "etcd")]:
        expect(f"after the {verb}", cluster.migrate(verb), [state, state, "unavailable"])
    cluster.put()
    box.kill(SECOND)
    run(cluster.mokv("migrate", "freeze"), UNAVAILABLE, "no quorum")
    print("obstacles, the answer no and a lost quorum prevent a freeze; a member that is down does not")


def check_users(box: Sandbox) -> None:
    cluster = Cluster(box, os.environ["ETCD_3_4"])
    for line in [
        "role add root",
        "user add root:secret",
        "user grant-role root root",
        # This is the name in the test's certificate.
        "user add client --no-password",
        "user grant-role client root",
        "role add app",
        "role grant-permission app --prefix readwrite /app/",
        "user add app:password",
        "user grant-role app app",
        "auth enable",
    ]:
        run([*cluster.etcdctl(), *line.split()])

    def check_rights() -> None:
        run([*cluster.etcdctl(), "--user=app:password", "put", "/app/own", "value"])
        run([*cluster.etcdctl(), "--user=app:password", "get", "leased"], FAILED, "permission denied")
        run(cluster.mokv("export", "--user=app:wrong"), UNAUTHENTICATED)

    for verb in ["freeze", "thaw"]:
        run(cluster.mokv("migrate", verb, "--user=root:wrong"), UNAUTHENTICATED)
        run(cluster.mokv("migrate", verb, "--user=app:password"), DENIED)
    frozen = cluster.move("--user=root:secret")
    check_rights()
    cluster.discard_writes(frozen)
    check_rights()
    print("etcd 3.4 migrates with its users, passwords and rights, and returns to the moment of the freeze")


def check_missing_flags(box: Sandbox) -> None:
    cluster = Cluster(box, os.environ["ETCD_3_5"], "--enable-v2")
    check = cluster.mokv("migrate", "check")
    expect("a warning without v2 keys", "v2" in subprocess.run(check, capture_output=True, text=True, check=True).stderr, False)
    tls = ssl.create_default_context(cafile=box.ca)
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
    tls.load_cert_chain(cluster.certificate, cluster.key)
    with contextlib.closing(http.client.HTTPSConnection(cluster.endpoints[FIRST], context=tls, timeout=WAIT_LIMIT_S)) as link:
        link.request("PUT", "/v2/keys/old?value=1")
        expect("the status of a v2 write", link.getresponse().status, 201)
    run(check, text="has keys of the v2 API")

    def with_unlisted_listener(kept: list[str]) -> list[str]:
        flag, url = "--listen-peer-urls=", f"https://{box.address()}"
        return [it.replace(flag, f"{flag}{url},") for it in kept]

    cluster.move_with_flags(with_unlisted_listener)
    print("etcd 3.5 migrates without --initial-* flags, after a warning of its v2 keys")


def check_outdated_flags(box: Sandbox) -> None:
    cluster = Cluster(box, os.environ["ETCD_3_6"])
    cluster.move_with_flags(lambda kept: [*kept, f"--initial-advertise-peer-urls=https://{box.address()}"])
    print("etcd 3.6 migrates with outdated --initial-* flags")


def check_rollbacks(box: Sandbox) -> None:
    cluster = Cluster(box, os.environ["ETCD"])
    with cluster.under_load():
        cluster.migrate("freeze")
        cluster.switch(MOKV, [THIRD])
        box.until("the member runs mokv", lambda: cluster.migrate("check", "--timeout=30s")[2] == "mokv")
        run(cluster.mokv("migrate", "thaw"), FAILED, f'"{THIRD}" runs mokv')
        cluster.refuses_writes()
        cluster.switch(cluster.etcd, [THIRD])
        cluster.wait_for_voters()
        expect("after the thaw", cluster.migrate("thaw"), ["etcd"] * 3)
    print("a migration is aborted after one member has run mokv")

    cluster.discard_writes(cluster.move())
    print("three members migrate, and return to the moment of the freeze")

    cluster.move()
    state, snapshot = cluster.state(), cluster.save("back.db")
    cluster.stop()
    for name in MEMBERS:
        (box.directory / name).rename(box.directory / f"{name}.old")
        etcdutl(snapshot, [], cluster.flags[name])
    cluster.switch(cluster.etcd)
    expect("the state of etcd", cluster.state(), state)
    expect("the next revision", cluster.put()[1], state[0] + 1)
    print("they migrate again, and return to etcd with all writes")


def main() -> None:
    for check in [check_refusals, check_users, check_missing_flags, check_outdated_flags, check_rollbacks]:
        with sandbox("migrate") as box:
            check(box)


if __name__ == "__main__":
    main()
