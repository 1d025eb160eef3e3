"""Three members of mökv or of etcd, and the calls that an event or a check makes, through the JSON gateway."""

import base64
import json
import os
import subprocess
from typing import Any

from cluster import Cluster
from sandbox import WAIT_LIMIT_S, Failed, Sandbox


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Members(Cluster):
    def __init__(self, box: Sandbox, is_etcd: bool, **options: object) -> None:
        super().__init__(box, etcd=[os.environ["ETCD"]] if is_etcd else (), **options)
        self.box = box

    def _mokv(self, name: str) -> dict[str, object]:
        seeds = ",".join(self._peers.values())
        return {**self._identity(name), "start_join_addrs": seeds, "bootstrap_expect": len(self.members)}

    def replace_program(self, name: str, *program: str) -> None:
        """Chooses what a member runs from its next start, with the same flags."""
        self.commands[name] = [*program, *(word for word in self.commands[name] if word.startswith("--"))]

    def run(self, *command: str) -> None:
        """Runs a command in the members' directory."""
        ran = subprocess.run(
            command, cwd=self.box.directory, env={}, capture_output=True, text=True, timeout=WAIT_LIMIT_S, check=False
        )
        if ran.returncode:
            raise Failed(f"{' '.join(command)} exited with status {ran.returncode}:\n{ran.stderr}")

    def mokv(self, *words: str) -> None:
        self.run(os.environ["MOKV"], *words, f"--endpoints={','.join(self.addresses)}", f"--timeout={WAIT_LIMIT_S}s")

    def call(self, path: str, member: str | None = None, **fields: object) -> Any:
        """Calls etcd's API on a member, by default on the first that runs. Raises an `OSError` if that fails."""
        return json.loads(self.fetch(member or self.running()[0], f"/v3/{path}", json.dumps(fields).encode()))

    def put(self, key: str, value: str) -> int:
        """Retries until the key is written, and returns the revision."""
        fields = {"key": encode(key), "value": encode(value)}
        return int(self.box.until(f"{key} is written", lambda: self.call("kv/put", **fields))["header"]["revision"])

    def delete(self, key: str) -> None:
        self.box.until(f"{key} is deleted", lambda: self.call("kv/deleterange", key=encode(key)))

    def keys(self, prefix: str) -> list[dict[str, str]]:
        return list(self.call("kv/range", key=encode(prefix), range_end=encode(f"{prefix}\U0010ffff")).get("kvs", []))

    def _is_ready(self, name: str) -> bool:
        """Returns true if the member has a leader, and lists all members as voters."""
        listed = self.call("cluster/member/list", name, linearizable=True)["members"]
        return sum(not member.get("isLearner") for member in listed) == len(self.members)

    def wait_for_all(self) -> None:
        self.wait_until_ready(limit_s=WAIT_LIMIT_S)

    def wait_for_leader(self) -> str:
        """Waits until the leader runs and all running members follow it, and returns its name."""

        def leader() -> str | None:
            statuses = {name: self.call("maintenance/status", name) for name in self.running()}
            leaders = {status.get("leader") for status in statuses.values()}
            return next((name for name, it in statuses.items() if leaders == {it["header"]["member_id"]}), None)

        return self.box.until("the members follow one leader", leader)
