"""Fills a real Kubernetes control plane on etcd, and moves it to mökv and back as docs/migrate.md says.

Every object must keep its content and `resourceVersion`, and a Deployment must then roll over.
"""

import argparse
import base64
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from control_plane import CONFIG_MAPS, Phase
from import_keys import compare, etcdutl, restore
from kubernetes import ELECTED
from sandbox import Failed, sandbox
from store import Store

NEW_MEMBERS = ["mokv-1", "mokv-2", "mokv-3"]
# Each API server renews a lease with this label.
IDENTITY = "apiserver.kubernetes.io/identity"
WIDGETS = {
    "group": "example.com",
    "scope": "Namespaced",
    "names": {"plural": "widgets", "kind": "Widget"},
    "versions": [
        {
            "name": "v1",
            "served": True,
            "storage": True,
            "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
        }
    ],
}


class Move(Phase):
    def move(self) -> None:
        self._fill()
        self._move_to("mokv", "2", lambda file: Store(self._box, members=NEW_MEMBERS, restore=partial(restore, file)))
        self._move_to("etcd", "3", lambda file: Store(self._box, True, ["etcd-again"], partial(etcdutl, file, [])))

    def _move_to(self, target: str, version: str, restored: Callable[[Path], Store]) -> None:
        """Moves the objects by a snapshot, compares them, and rolls the pods over to a version."""
        for name in ELECTED:
            self._box.kill(name)
        before = self._objects()
        self._box.kill("kube-apiserver")
        source = self._store
        self._name, self._store = target, restored(source.save(f"to-{target}.db"))
        keys, revision = compare(source, self._store)
        self._report(f"each member has the {keys} keys and the leases of the source, at revision {revision}")
        source.stop()

        self._box.log("kube-apiserver").rename(self._box.log(f"kube-apiserver-before-{target}"))
        self._api.start_api_server(self._store)
        after = self._objects()
        if different := [path for path in before.keys() | after.keys() if before.get(path) != after.get(path)]:
            first = min(different)
            raise Failed(f"{len(different)} objects differ; {first} was {before.get(first)}, and is {after.get(first)}")
        # Two resources show the same events.
        objects = len({item["metadata"]["uid"] for item in before.values()})
        kinds = len({collection for collection, _, _ in before})
        self._report(f"{objects} objects of {kinds} resources have their content and resourceVersion")

        self._api.start_controllers()
        self._roll_out(version)
        self._check_objects()
        self._api.check_store_errors()

    def _fill(self) -> None:
        self._create_nodes()
        self._create_deployment()
        self._roll_out("1")
        create = self._api.create
        create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "widgets.example.com", {"spec": WIDGETS})
        widget = {"apiVersion": "example.com/v1", "kind": "Widget", "spec": {"name": "mökv"}}
        create("/apis/example.com/v1/namespaces/default/widgets", "one", widget)
        large = base64.b64encode(bytes(range(256)) * 4000).decode()
        create("/api/v1/namespaces/default/secrets", "large", {"data": {"bytes": large}})
        create("/api/v1/namespaces/default/services", "web", {"spec": {"ports": [{"port": 80}]}})
        create(CONFIG_MAPS, "deleted", {})
        self._api.call("DELETE", f"{CONFIG_MAPS}/deleted")

    def _objects(self) -> dict[tuple[str, str, str], Any]:
        """Returns the objects of every stored resource, but for the API server's own lease."""
        groups = self._api.get("/apis")["groups"]
        paths = ["/api/v1", *(f"/apis/{group['preferredVersion']['groupVersion']}" for group in groups)]
        objects = {}
        # The discovery of a custom resource may lag behind the API server's readiness.
        for path in {*paths, "/apis/example.com/v1"}:
            for resource in self._api.get(path)["resources"]:
                collection = f"{path}/{resource['name']}"
                for item in self._api.get(collection)["items"] if "watch" in resource["verbs"] else []:
                    metadata = item["metadata"]
                    if IDENTITY not in metadata.get("labels", {}):
                        objects[collection, metadata.get("namespace", ""), metadata["name"]] = item
        return objects


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=10, help="default: %(default)s")
    parser.add_argument("--pods", type=int, default=60, help="default: %(default)s")
    parser.set_defaults(no_kwok=True)
    options = parser.parse_args()
    with sandbox("import-kubernetes") as box:
        Move(box, "etcd", options).move()


if __name__ == "__main__":
    main()
