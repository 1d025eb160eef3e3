"""Deletes a namespace's ConfigMaps and Deployments in the store of a running control plane, and undoes that.

`mokv undo` must bring them back from the history and from a backup, and keep later writes.
Then the store loses its majority, and `mokv recover` brings it back. The API server runs throughout.
"""

import argparse
import os
import shutil
import subprocess
from typing import Any

from control_plane import CONFIG_MAPS, DEPLOYMENTS, DIRECTORIES, Phase
from kubernetes import ELECTED, PODS
from sandbox import Failed, flags, sandbox, until

SETTINGS = 300
REWRITTEN = "settings-7"


class Undo(Phase):
    def undo(self) -> None:
        leases = self._api.leases()
        self._create_nodes()
        self._create_deployment()
        self._roll_out("1")
        for number in range(SETTINGS):
            self._api.create(CONFIG_MAPS, f"settings-{number}", {"data": {"number": str(number)}})
        self._delete_and_undo("2", [])

        self._mokv("snapshot", "save", "backup.mokv")
        self._delete_and_undo("3", ["--from=backup.mokv"])

        if (now := self._api.leases()) != leases:
            raise Failed(f"a component lost its lease: {leases} became {now}")
        self._api.check_store_errors()

    def recover(self) -> None:
        """The survivor lacks a write that the API server has cached, so that cache must be built again."""
        box, store = self._box, self._store
        survivor, *lost = store.members
        # These exit by themselves if an outage outlasts their leader lease.
        for component in ELECTED:
            box.kill(component)

        # The survivor applies all earlier writes for this read, and stores them as it stops.
        expected = self._objects(resource_version="")
        store.call("KV", "Range", survivor, key=b"k")
        box.terminate(survivor)
        last = self._api.create(CONFIG_MAPS, "lost", {})
        box.until("the API server has cached the last write", lambda: (CONFIG_MAPS, "lost") in self._objects())
        for member in lost:
            box.kill(member)
            shutil.rmtree(box.directory / member)

        store.start(survivor)
        recover = [os.environ["MOKV"], "recover", f"--data-dir={survivor}"]
        until("the survivor can be recovered", lambda: self._run(*recover, "--dry-run") or True, retried=(Failed,))
        self._run(*recover, "--yes", f"--lost={','.join(lost)}")
        box.until("the API server's cache has the survivor's objects", lambda: self._objects() == expected)
        first = self._api.create(CONFIG_MAPS, "recovered", {})
        if int(first["metadata"]["resourceVersion"]) <= int(last["metadata"]["resourceVersion"]):
            raise Failed(f"a resource version repeats: {last} was followed by {first}")
        self._report("recovered from one of three: the same API server takes writes, and has dropped the lost one")

        for member in lost:
            store.start(member)
        store.wait_until_ready()
        self._api.start_controllers()
        self._roll_out("4")
        self._check_objects()

    def _delete_and_undo(self, version: str, source: list[str]) -> None:
        """Without a source, the undo reads the cluster's history."""
        expected = self._objects(resource_version="")
        ranges = [f"{DIRECTORIES[collection]}/" for collection in (CONFIG_MAPS, DEPLOYMENTS)]
        base = self._store.call("KV", "Range", key=b"k").header.revision
        for prefix in ranges:
            self._mokv("delete", "--prefix", prefix)
        self._box.until("the API server has lost the objects", lambda: not self._objects())
        self._box.until("the pods are collected", lambda: not self._pods_after_sync())
        self._report(f"{len(expected)} objects are deleted in the store, and the pods are gone")

        for name in (REWRITTEN, f"new-{version}"):
            expected[CONFIG_MAPS, name] = content(self._api.create(CONFIG_MAPS, name, {"data": {"later": version}}))
        if source:
            self._store.call("KV", "Compact", revision=self._store.call("KV", "Range", key=b"k").header.revision)
        # The undo of the ConfigMaps fails, because it skips the rewritten one.
        origin = source or [f"--to={base}"]
        plan = self._mokv("undo", f"--prefix={ranges[0]}", "--yes", *origin, code=1)
        self._mokv("undo", f"--prefix={ranges[1]}", "--yes", *origin)
        if f"skip\t{ranges[0]}{REWRITTEN}\twritten later" not in plan:
            raise Failed(f"the undo does not list {REWRITTEN} as skipped: {plan}")
        self._box.until("the API server has the objects again", lambda: self._objects() == expected)
        self._report(f"undone from {source or 'the history'}: all have their uid and content, and later writes stay")

        self._box.until("the pods return", lambda: len(self._pods_after_sync()) == self._options.pods)
        self._roll_out(version)
        self._check_objects()

    def _pods_after_sync(self) -> list[Any]:
        self._kubelets.sync()
        return self._api.get(PODS)["items"]

    def _objects(self, resource_version: str = "0") -> dict[tuple[str, str], Any]:
        """Reads the API server's cache, which follows the store by a watch. An empty version reads the latest state."""
        return {
            (collection, item["metadata"]["name"]): content(item)
            for collection in (CONFIG_MAPS, DEPLOYMENTS)
            for item in self._api.get(f"{collection}?resourceVersion={resource_version}")["items"] or []
            # A controller creates this one again.
            if item["metadata"]["name"] != "kube-root-ca.crt"
        }

    def _mokv(self, *words: str, code: int = 0) -> str:
        store = self._store
        options = flags(
            endpoints=",".join(store.endpoints.values()), cacert=self._box.ca, cert=store.certificate, key=store.key
        )
        return self._run(os.environ["MOKV"], *words, *options, code=code)

    def _run(self, *command: str, code: int = 0) -> str:
        ran = subprocess.run(command, cwd=self._box.directory, env={}, capture_output=True, text=True, check=False)
        if ran.returncode != code:
            raise Failed(f"{' '.join(command)} exits with {ran.returncode}: {ran.stderr}")
        return ran.stdout


def content(item: Any) -> tuple[Any, ...]:
    return item["metadata"]["uid"], item.get("data"), item.get("spec")


def main() -> None:
    with sandbox("undo-kubernetes") as box:
        phase = Undo(box, "mokv", argparse.Namespace(nodes=3, pods=10, no_kwok=True))
        phase.undo()
        phase.recover()


if __name__ == "__main__":
    main()
