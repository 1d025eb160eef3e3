"""Deletes a namespace's ConfigMaps and Deployments in the store of a running control plane, and undoes that."""

import argparse
import os
import subprocess
from typing import Any

from control_plane import CONFIG_MAPS, DEPLOYMENTS, DIRECTORIES, Phase
from kubernetes import PODS
from sandbox import Failed, flags, sandbox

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

    def _delete_and_undo(self, version: str, source: list[str]) -> None:
        """Without a source, the undo reads the cluster's history."""
        expected = self._objects(resource_version="")
        ranges = [f"{DIRECTORIES[collection]}/" for collection in (CONFIG_MAPS, DEPLOYMENTS)]
        base = self._store.call("KV", "Range", key=b"k").header.revision
        self._mokv("delete", "--prefix", *ranges)
        self._box.until("the API server has lost the objects", lambda: not self._objects())
        self._box.until("the pods are collected", lambda: not self._pods_after_sync())
        self._report(f"{len(expected)} objects are deleted in the store, and the pods are gone")

        for name in (REWRITTEN, f"new-{version}"):
            expected[CONFIG_MAPS, name] = content(self._api.create(CONFIG_MAPS, name, {"data": {"later": version}}))
        if source:
            self._store.call("KV", "Compact", revision=self._store.call("KV", "Range", key=b"k").header.revision)
        plan = "".join(self._mokv("undo", f"--prefix={it}", "--yes", *(source or [f"--to={base}"])) for it in ranges)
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

    def _mokv(self, *words: str) -> str:
        store = self._store
        options = flags(
            endpoints=",".join(store.endpoints.values()), cacert=self._box.ca, cert=store.certificate, key=store.key
        )
        command = [os.environ["MOKV"], *words, *options]
        ran = subprocess.run(command, cwd=self._box.directory, env={}, capture_output=True, text=True, check=False)
        if ran.returncode:
            raise Failed(f"mokv {' '.join(words)} exits with {ran.returncode}: {ran.stderr}")
        return ran.stdout


def content(item: Any) -> tuple[Any, ...]:
    return item["metadata"]["uid"], item.get("data"), item.get("spec")


def main() -> None:
    with sandbox("undo-kubernetes") as box:
        Undo(box, "mokv", argparse.Namespace(nodes=3, pods=10, no_kwok=True)).undo()


if __name__ == "__main__":
    main()
