"""Moves a registry, an election, counters and transactions from each given etcd, by the guide "Move an application".

The subscribers of the registry must miss no live service, and lose a dead one in time. No reader may see half of a
transaction. An observer must see the source's leader, and a version must go on counting. In one of five moves,
the mirror must exit within a second of the last write.
"""

import base64
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import manual
from cluster import ETCDCTL_TIMEOUTS, Cluster
from sandbox import WAIT_LIMIT_S, Failed, Sandbox, sandbox

TTL_S = 8
RENEWAL_PAUSE_S = 0.5
# The longest time from the last write at the source to the mirror's exit. A busy machine gets several moves.
MAX_PAUSE_S = 1
MOVES = 5
ACCOUNTS = ["shop/accounts/a", "shop/accounts/b"]
TOTAL = 1000
DU, PERMIT, MIRROR, MAKE_READ_ONLY = manual.scripts("migrate.md", "Move an application")


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def decoded(text: str) -> str:
    return base64.b64decode(text).decode()


def put(key: str, value: object, lease: str = "0") -> dict[str, str]:
    return {"key": encoded(key), "value": encoded(str(value)), "lease": lease}


def check(holds: object, problem: str) -> None:
    if not holds:
        raise Failed(problem)


class Side(Cluster):
    """One member, called through its JSON gateway."""

    def call(self, path: str, **fields: object) -> Any:
        return json.loads(self.fetch(self.members[0], f"/v3/{path}", json.dumps(fields).encode()))

    def _is_ready(self, name: str) -> object:
        return self.call("kv/range", key=encoded(name))

    def pairs(self, prefix: str = "shop/") -> dict[str, dict[str, str]]:
        pairs = self.call("kv/range", key=encoded(prefix), range_end=encoded(prefix[:-1] + "0")).get("kvs", [])
        return {base64.b64decode(pair["key"]).decode(): pair for pair in pairs}

    def candidates(self) -> list[str]:
        pairs = self.pairs("shop/leader/").values()
        return [decoded(pair["value"]) for pair in sorted(pairs, key=lambda pair: int(pair["create_revision"]))]

    def balances(self) -> list[int]:
        return [int(base64.b64decode(pair["value"])) for pair in self.pairs("shop/accounts/").values()]


class Move:
    def __init__(self, box: Sandbox, etcd: str) -> None:
        self.box = box
        self.old = Side(box, ["etcd"], [etcd]).launch()
        self.new = Side(box, ["mokv"]).launch()
        # The cluster and the lease of each service that is alive.
        self.alive: dict[str, tuple[Side, str]] = {}
        (box.directory / "bin").mkdir()
        (box.directory / "bin/mokv").symlink_to(os.environ["MOKV"])
        self.variables = {"OLD": self.old.addresses[0], "MOKV_ENDPOINTS": self.new.addresses[0]}
        self.path = f"{box.directory}/bin:{os.environ['PATH']}"

    def run(self, command: Sequence[str], text: str = "", **more: str) -> str:
        variables = self.variables | {"PATH": self.path} | more
        ran = subprocess.run(command, env=variables, input=text, capture_output=True, text=True, check=False)
        check(ran.returncode == 0, f"{command[-1]} has failed: {ran.stdout}{ran.stderr}")
        return ran.stdout

    @contextmanager
    def mirroring(self, flags: str = "") -> Iterator[None]:
        """Runs the mirror during a block, and requires that a signal ends it with 0."""
        self.box.log("mirror").unlink(missing_ok=True)
        command = [*MIRROR[:-1], f"PATH={self.path} exec {MIRROR[-1].strip()} {flags}"]
        self.box.start("mirror", command, **self.variables)
        self.box.until("the mirror has caught up", lambda: "caught up" in self.box.log("mirror").read_text())
        yield

        mirror = self.box.processes["mirror"]
        self.box.terminate("mirror")
        check(mirror.returncode == 0, f"the mirror has failed:\n{self.box.tail('mirror')}")

    def check_equal(self, prefix: str) -> None:
        old, new = (
            {key: (pair.get("value"), pair["version"]) for key, pair in side.pairs(prefix).items()}
            for side in (self.old, self.new)
        )
        check(old == new, f"the new cluster has {new} instead of {old}")

    def register(self, name: str, side: Side) -> None:
        lease = side.call("lease/grant", TTL=TTL_S)["ID"]
        side.call("kv/put", **put(f"shop/services/{name}", name, lease))
        self.alive[name] = side, lease

    def renew(self, is_over: threading.Event) -> None:
        while not is_over.wait(RENEWAL_PAUSE_S):
            for side, lease in list(self.alive.values()):
                side.call("lease/keepalive", ID=lease)

    def services(self) -> dict[str, str]:
        """Returns what a moved subscriber sees. A service that was ever missing has a new revision."""
        keys = self.new.pairs("shop/services/")
        return {key.rpartition("/")[2]: pair["create_revision"] for key, pair in keys.items()}

    def await_lag(self) -> None:
        """Waits until the new cluster has all that the old one has written so far."""
        mark = put("shop/mark", time.monotonic_ns())
        self.old.call("kv/put", **mark)
        self.box.until("the mark arrives", lambda: self.new.pairs().get("shop/mark", {}).get("value") == mark["value"])

    def move_registry(self) -> None:
        for name in "early", "late", "dies", "dies-last":
            self.register(name, self.old)
        check("(total)" in self.run(DU), "du shows no total")
        du = json.loads(self.run(["mokv", "du", "shop/", "-o", "json", "--endpoints", self.old.addresses[0]]))
        check((du["prefix"], du["keys"], du["charge_bytes"]) == ("shop/services/", 4, 612), f"du shows {du}")

        with self.mirroring():
            self.check_equal("shop/")
            first = self.services()
            check(first.keys() == self.alive.keys(), f"the subscribers see {first}")

            # This takes a whole time to live, which the other services outlast only by the mirror's renewals.
            del self.alive["dies"]
            self.box.until("the dead service expires", lambda: "shop/services/dies" not in self.old.pairs())
            self.await_lag()
            check("dies" not in self.services(), "a dead service has outlasted its TTL and the lag")

            # One old instance deregisters while the mirror runs, and the other afterwards.
            _, old_lease = self.alive["early"]
            self.register("early", self.new)
            self.old.call("lease/revoke", ID=old_lease)
            self.await_lag()
            self.register("late", self.new)
            del self.alive["dies-last"]

        last_lease = self.new.pairs()["shop/services/dies-last"]["lease"]
        left_s = int(self.new.call("lease/timetolive", ID=last_lease).get("TTL", 0))
        check(left_s <= TTL_S, f"a dead service stays for {left_s} s after the mirror's end")
        self.box.until("the last dead service expires", lambda: "dies-last" not in self.services())
        check(self.services() == {name: first[name] for name in self.alive}, "the subscribers have missed a service")

    def campaign(self, name: str) -> None:
        command = [os.environ["ETCDCTL"], f"--endpoints={self.old.addresses[0]}", *ETCDCTL_TIMEOUTS]
        self.box.start(name, [*command, "elect", "shop/leader", name])
        self.box.until(f"{name} is a candidate", lambda: name in self.old.candidates())

    def check_election(self, expected: list[str]) -> None:
        self.await_lag()
        for side in self.old, self.new:
            leader = decoded(side.call("election/leader", name=encoded("shop/leader"))["kv"]["value"])
            check((leader, side.candidates()) == (expected[0], expected), f"{leader} leads {side.candidates()}")

    def move_election(self) -> None:
        """Mirrors the candidates of `etcdctl elect`, and one whose key sorts before theirs but is created later."""
        for name in "first", "second":
            self.campaign(name)
        self.old.call("lease/grant", ID=1, TTL=3600)
        self.old.call("kv/put", **put("shop/leader/1", "third", "1"))

        with self.mirroring("--further delete --differing overwrite"):
            self.check_election(["first", "second", "third"])
            with self.box.paused(["mirror"]):
                for name in "fourth", "fifth":
                    self.campaign(name)
            self.check_election(["first", "second", "third", "fourth", "fifth"])

            # The leader resigns when it is terminated.
            self.box.terminate("first")
            self.check_election(["second", "third", "fourth", "fifth"])
            for name in "second", "fourth", "fifth":
                self.box.kill(name)

    def move_counter(self) -> None:
        """Numbers ledgers as Pulsar does: by the previous version of a key without a value."""

        def next_id(side: Side) -> int:
            previous = side.call("kv/put", key=encoded("shop/idgen"), prev_kv=True).get("prev_kv", {})
            return int(previous.get("version", 0))

        ids = [next_id(self.old) for _ in range(40)]
        with self.mirroring("--further delete --differing overwrite"):
            with self.box.paused(["mirror"]):
                ids += [next_id(self.old) for _ in range(10)]
            ids.append(next_id(self.old))
        check("fencing tokens will fall" in self.box.tail("mirror"), "the mirror has not warned of lower tokens")

        ids += [next_id(self.new) for _ in range(5)]
        check(ids == list(range(56)), f"the ledgers have the ids {ids}")

    def transfer(self, amount: int) -> None:
        puts = [put(key, balance) for key, balance in zip(ACCOUNTS, [amount, TOTAL - amount], strict=True)]
        self.old.call("kv/txn", success=[{"request_put": it} for it in puts])

    def move_transactions(self) -> None:
        pauses = []
        for _ in range(MOVES):
            self.transfer(0)
            with self.mirroring("--further delete --differing overwrite"):
                for amount in range(1, 101):
                    self.transfer(amount)
                    check(sum(self.new.balances()) == TOTAL, "a reader has seen half of a transaction")
                self.transfer(777)
                last_write = time.monotonic()
            pauses.append(time.monotonic() - last_write)

            check(self.new.balances() == [777, TOTAL - 777], "the last transaction is missing")
            if pauses[-1] < MAX_PAUSE_S:
                print(f"  from the last write to the mirror's exit: {pauses[-1]:.2f} s")
                return
        raise Failed(f"the mirror's exit has taken {pauses} s")

    def put_and_delete(self) -> None:
        """Mirrors and undoes a revision that has two events each for a new and for an old key."""
        keys = ["shop/twice/new", "shop/twice/old"]
        writes = [{"request_put": put(key, "short-lived")} for key in keys]
        writes += [{"request_delete_range": {"key": encoded(key)}} for key in keys]
        self.old.call("kv/put", **put(keys[1], "kept"))

        with self.mirroring("--further delete --differing overwrite"):
            response = self.old.call("kv/txn", success=[{"request_txn": {"success": [it]}} for it in writes])
            self.await_lag()
            check(not self.new.pairs("shop/twice/"), "a deleted key has stayed")
            undo = ["mokv", "undo", "--yes", "--endpoints", self.old.addresses[0]]
            self.run([*undo, "--revision", response["header"]["revision"]])

        found = {key: pair["value"] for key, pair in self.new.pairs("shop/twice/").items()}
        check(found == {keys[1]: encoded("kept")}, f"the undo has left {found}")

    def move_with_users(self) -> None:
        """Gives the mirror only the guide's permissions. etcd before 3.4.31 gives such a user no history."""
        password = self.box.write("password", "secret")
        policy = self.box.write(
            "users.yaml",
            "enabled: false\nroles: {shop: [{access: readwrite, prefix: shop/}]}\n"
            "users: {root: {password-file: password}, ann: {password-file: password, roles: [shop]}}\n",
        )
        old, new = (["--endpoints", side.addresses[0], "--timeout=1m"] for side in (self.old, self.new))
        for side in old, new:
            self.run(["mokv", "auth", "apply", policy, *side])
        self.run(PERMIT)
        for side in old, new:
            self.run(["mokv", "auth", "enable", *side])

        write = ["mokv", "set", "shop/last", "v", "--user=ann:secret", *old]
        users = f"--user ann --password-file {password} --from-user ann --from-password-file {password}"
        with self.mirroring(f"{users} --timeout=1m"):
            self.run(write)
            self.run(MAKE_READ_ONLY, MOKV_USER="root:secret")
            self.run(["sh", "-c", '"$@"; [ $? = 6 ]', "sh", *write])
        last = self.run(["mokv", "get", "shop/last", "--user=ann:secret", *new])
        check(last.strip() == "v", "the last write is missing")

    def refuse_etcd_as_target(self) -> None:
        back = ["mokv", "mirror", "shop/", "--from", self.new.addresses[0], "--endpoints", self.old.addresses[0]]
        said = self.run(["sh", "-c", '"$@" 2>&1; [ $? = 1 ]', "sh", *back])
        check("it must be mökv" in said, f"a mirror into etcd says: {said}")


def main() -> None:
    for etcd in sys.argv[1:]:
        print(subprocess.check_output([etcd, "--version"], text=True).splitlines()[0])
        with sandbox(Path(__file__).stem) as box:
            move, is_over = Move(box, etcd), threading.Event()
            renewals = threading.Thread(target=move.renew, args=[is_over])
            renewals.start()
            try:
                move.move_registry()
            finally:
                is_over.set()
                renewals.join(WAIT_LIMIT_S)

            move.move_election()
            move.move_counter()
            move.move_transactions()
            move.put_and_delete()
            move.refuse_etcd_as_target()
            move.move_with_users()


if __name__ == "__main__":
    main()
