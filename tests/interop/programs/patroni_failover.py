"""Checks that Patroni keeps its primary when mökv's leader dies, and replaces a primary that dies."""

import json
import os
import secrets
import subprocess
import time
from contextlib import ExitStack

from sandbox import HOST, Failed, Sandbox, sandbox
from store import Store

# The shortest that Patroni accepts. It must cover a loop and two retry timeouts.
TTL_S = 20
LOOP_S = 2
RETRY_S = 9
LEADER_KEY = b"/service/test/leader"
PASSWORD = secrets.token_hex()
# PostgreSQL does not run as root. In a user namespace, it can still read a checkout that only root may read.
UNPRIVILEGED = ["unshare", "--map-user=nobody"] if os.geteuid() == 0 else []


class Database:
    """One Patroni and its PostgreSQL."""

    def __init__(self, box: Sandbox, store: Store, name: str) -> None:
        self._box, self.name, self._port = box, name, box.port()
        address, api = f"{HOST}:{self._port}", box.address()
        tls = {"protocol": "https", "cacert": box.ca, "cert": store.certificate, "key": store.key}
        users = {"superuser": "postgres", "replication": "replicator"}
        config = {
            "scope": "test",
            "name": name,
            "etcd3": {"hosts": list(store.endpoints.values()), **tls},
            "restapi": {"listen": api, "connect_address": api, "auth": f"test:{PASSWORD}"},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"ttl": TTL_S, "loop_wait": LOOP_S, "retry_timeout": RETRY_S}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(box.directory / name),
                "pgpass": str(box.directory / f"{name}.pgpass"),
                "authentication": {role: {"username": user, "password": PASSWORD} for role, user in users.items()},
                "pg_hba": [f"host all,replication all {HOST}/32 scram-sha-256"],
                "parameters": {"unix_socket_directories": "", "wal_log_hints": "on"},
                "basebackup": {"checkpoint": "fast"},
                "use_pg_rewind": True,
            },
        }
        self._config = box.write(f"{name}.yaml", json.dumps(config))

    def start(self) -> None:
        self._box.start(self.name, [*UNPRIVILEGED, "patroni", self._config])

    def crash(self) -> None:
        """Kills Patroni, so that it cannot release its lease, and stops PostgreSQL without a checkpoint."""
        if self.name in self._box.processes:
            self._box.kill(self.name)
            command = ["pg_ctl", "stop", "--mode=immediate", f"--pgdata={self._box.directory / self.name}"]
            subprocess.run([*UNPRIVILEGED, *command], check=False, stdout=subprocess.DEVNULL)

    def query(self, statement: str) -> str:
        url = f"postgresql://postgres@{HOST}:{self._port}/postgres"
        command = ["psql", "--no-psqlrc", "--no-align", "--tuples-only", f"--command={statement}", url]
        variables = {"PATH": os.environ["PATH"], "PGPASSWORD": PASSWORD}
        result = subprocess.run(command, env=variables, check=False, capture_output=True, text=True, timeout=TTL_S)
        if result.returncode:
            raise ConnectionError(f"{self.name}: {result.stderr.strip()}")
        return result.stdout.strip()

    def is_primary(self) -> bool:
        return self.query("SELECT pg_is_in_recovery()") == "f"

    def insert(self) -> None:
        self.query("INSERT INTO written DEFAULT VALUES")

    def count(self) -> int:
        return int(self.query("SELECT count(*) FROM written"))


def leader_key(store: Store) -> list[tuple[str, int, int]]:
    """Returns the holder, lease and creation revision of Patroni's leader key, if it exists."""
    return [(kv.value.decode(), kv.lease, kv.create_revision) for kv in store.call("KV", "Range", key=LEADER_KEY).kvs]


def keep_primary(box: Sandbox, store: Store, primary: Database, replica: Database) -> None:
    """Kills mökv's leader, and writes for longer than the lease would last without renewals."""

    def state() -> object:
        # A demotion restarts PostgreSQL.
        return leader_key(store), primary.query("SELECT pg_postmaster_start_time()"), replica.is_primary()

    def write() -> bool:
        try:
            primary.insert()
        except OSError as error:
            raise Failed(f"the primary refused a write: {error}") from None
        return time.monotonic() > end

    before = state()
    killed = store.kill_leader()
    end = time.monotonic() + TTL_S + RETRY_S
    box.until("the TTL has passed", write)
    if (after := state()) != before:
        raise Failed(f"the primary changed: {before} became {after}")
    store.start(killed)
    store.wait_for_leader()
    print(f"killed mökv's leader {killed}: {primary.name} kept its lease, and accepted all {primary.count()} writes")


def fail_over(box: Sandbox, store: Store, primary: Database, replica: Database) -> None:
    rows = primary.count()
    box.until("the replica has all rows", lambda: replica.count() == rows)
    began = time.monotonic()
    primary.crash()
    box.until("the replica is promoted", replica.is_primary, 3 * TTL_S)
    waited = time.monotonic() - began
    if waited < TTL_S - LOOP_S - RETRY_S:
        raise Failed(f"a lease of {TTL_S} s ended {waited:.1f} s after its holder")
    if (holders := [holder for holder, _, _ in leader_key(store)]) != [replica.name]:
        raise Failed(f"{replica.name} is the primary, but the leader key names {holders}")
    replica.insert()
    print(f"killed {primary.name}: {replica.name} is the primary after {waited:.1f} s, with a TTL of {TTL_S} s")
    primary.start()
    box.until("the old primary follows the new one", lambda: not primary.is_primary() and primary.count() == rows + 1)
    print(f"{primary.name} is back as a replica, with all {rows + 1} rows")


def main() -> None:
    with sandbox("patroni") as box, ExitStack() as cleanup:
        store = Store(box)
        first, second = Database(box, store, "postgres-1"), Database(box, store, "postgres-2")
        cleanup.callback(first.crash)
        cleanup.callback(second.crash)
        first.start()
        box.until("the first database is the primary", lambda: leader_key(store) and first.is_primary())
        first.query("CREATE TABLE written (id serial)")
        second.start()
        box.until("the second database replicates", lambda: second.count() == 0)
        keep_primary(box, store, first, second)
        fail_over(box, store, first, second)


if __name__ == "__main__":
    main()
