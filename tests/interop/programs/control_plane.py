"""Scales a Deployment up and rolls it over, on a real Kubernetes control plane. Each phase starts empty.

The API server, the controller manager and the scheduler run on three members with mutual TLS. kwok simulates the nodes.

kills   on mökv, while its leader is killed
mokv    on mökv; prints the members' CPU time and memory
etcd    the same on etcd

A run fails if the rollout stalls, an object is lost or differs from the watch cache, or a component exits or loses its
leader lease. Rate limits are raised, and nodes are not scored. When you compare the memory, note that mökv has the
history of all revisions in its own memory, whereas etcd has its values in the page cache.
"""

import argparse
import math
import time
from typing import Any

from kubelets import READY, Kwok, Poller
from kubernetes import METADATA_ONLY, NODES, PODS, Kubernetes
from sandbox import Failed, Sandbox, sandbox
from store import Store, Usage

PHASES = ["kills", "mokv", "etcd"]
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
# The directory in the store of each collection that is checked.
DIRECTORIES = {
    NODES: "/registry/minions",
    PODS: "/registry/pods/default",
    CONFIG_MAPS: "/registry/configmaps/default",
    DEPLOYMENTS: "/registry/deployments/default",
    "/apis/apps/v1/namespaces/default/replicasets": "/registry/replicasets/default",
    "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases": "/registry/leases/kube-node-lease",
}
PODS_PER_NODE = 110
ROLLOUT_LIMIT_S = 3600
STALL_LIMIT_S = 90
REPORT_INTERVAL_S = 15


def template(version: str) -> dict[str, Any]:
    return {
        "metadata": {"labels": {"app": "web", "version": version}},
        "spec": {"containers": [{"name": "web", "image": f"web:{version}"}]},
    }


class Phase:
    def __init__(self, box: Sandbox, name: str, options: argparse.Namespace) -> None:
        self._box, self._name, self._options = box, name, options
        self._began = self._changed = self._reported = time.monotonic()
        self._counts: list[int] = []
        self._kills = 0
        self._next_kill = self._began if name == "kills" else math.inf
        # The uids of the objects that this test created and the API server acknowledged.
        self._created: set[str] = set()
        self._store = Store(box, etcd=name == "etcd")
        self._api = Kubernetes(box, self._store, heartbeats=not options.no_kwok)
        self._kubelets = Poller(self._api) if options.no_kwok else Kwok(box, self._api)

    def run(self) -> Usage:
        leases = self._api.leases()
        self._report("the control plane is ready")
        self._create_nodes()
        term = self._store.term()
        self._create_deployment()
        self._roll_out("1")
        self._roll_out("2")
        usage = self._store.usage()
        self._check_objects()
        if (now := self._api.leases()) != leases:
            raise Failed(f"a component lost its lease: {leases} became {now}")
        self._api.check_store_errors()
        terms = self._store.term() - term
        self._box.check_running()
        self._report(f"no component exited or lost its lease; leaders killed: {self._kills}, new Raft terms: {terms}")
        return usage

    def _report(self, text: str) -> None:
        self._reported = time.monotonic()
        print(f"{self._name:<5} {self._reported - self._began:6.1f} s  {text}")

    def _create(self, collection: str, name: str, **fields: object) -> None:
        self._created.add(self._api.create(collection, name, fields)["metadata"]["uid"])

    def _create_nodes(self) -> None:
        resources = {"cpu": "32", "memory": "256Gi", "pods": str(PODS_PER_NODE)}
        status = {"capacity": resources, "allocatable": resources, **(READY if self._options.no_kwok else {})}
        for number in range(self._options.nodes):
            self._create(NODES, f"node-{number}", status=status)
        # A new node is tainted until the controller manager finds it ready.
        self._box.until(
            "all nodes are ready", lambda: not any("taints" in node["spec"] for node in self._api.get(NODES)["items"])
        )
        self._report(f"{self._options.nodes} nodes are ready")

    def _create_deployment(self) -> None:
        spec = {
            "replicas": 0,
            "selector": {"matchLabels": {"app": "web"}},
            "strategy": {"rollingUpdate": {"maxSurge": "50%", "maxUnavailable": "50%"}},
            "template": template("1"),
        }
        self._create(DEPLOYMENTS, "web", spec=spec)

    def _roll_out(self, version: str) -> None:
        change = {"spec": {"replicas": self._options.pods, "template": template(version)}}
        self._box.until("the Deployment is changed", lambda: self._api.call("PATCH", f"{DEPLOYMENTS}/web", change))
        self._changed = time.monotonic()
        self._box.until("the Deployment converges", lambda: self._step(version), ROLLOUT_LIMIT_S)
        self._report(f"{self._options.pods} pods of version {version} are available, and no other pod exists")

    def _step(self, version: str) -> bool:
        """Writes a ConfigMap, kills the leader if that is due, and returns whether the rollout is complete."""
        if time.monotonic() - self._changed > STALL_LIMIT_S:
            raise Failed(f"no progress for {STALL_LIMIT_S} s; pods, updated, available: {self._counts}")
        self._kubelets.sync()
        deployment = self._api.call("GET", f"{DEPLOYMENTS}/web")
        status = deployment["status"]
        counts = [status.get(field, 0) for field in ("replicas", "updatedReplicas", "availableReplicas")]
        if counts != self._counts:
            self._counts, self._changed = counts, time.monotonic()
        if time.monotonic() - self._reported > REPORT_INTERVAL_S:
            self._report("{} pods, {} updated, {} available".format(*counts))
        # A controller would replace a lost pod. Nothing replaces these.
        self._create(CONFIG_MAPS, f"written-{len(self._created)}")
        if any(counts) and time.monotonic() >= self._next_kill:
            self._next_kill = time.monotonic() + self._options.kill_interval
            killed = self._store.kill_leader()
            self._store.start(killed)
            self._kills += 1
            self._report(f"killed the leader {killed}, and restarted it after the election")
        return (
            status.get("observedGeneration") == deployment["metadata"]["generation"]
            and set(counts) == {self._options.pods}
            and not self._api.get(f"{PODS}?labelSelector=version!%3D{version}&limit=1", METADATA_ONLY)["items"]
        )

    def _check_objects(self) -> None:
        """Compares each member's keys with the API server's caches, which were built from watch events."""
        found: set[str] = set()
        for collection, directory in DIRECTORIES.items():
            # The first read waits until the cache is current. The second never falls back to the store.
            self._api.get(f"{collection}?limit=1", METADATA_ONLY)
            cache = self._api.get(f"{collection}?resourceVersion=0", METADATA_ONLY)
            revision = int(cache["metadata"]["resourceVersion"])
            objects = [item["metadata"] for item in cache["items"] or []]
            cached = {item["name"]: int(item["resourceVersion"]) for item in objects}
            for member in self._store.members:
                if different := cached.items() ^ self._store.revisions(member, directory, revision).items():
                    raise Failed(f"{member} and the API server differ in {directory}: {sorted(different)[:10]}")
            if collection == PODS and len(objects) != self._options.pods:
                raise Failed(f"{len(objects)} pods exist, not {self._options.pods}")
            found.update(item["uid"] for item in objects)
        if lost := self._created - found:
            raise Failed(f"{len(lost)} acknowledged objects are lost: {sorted(lost)[:10]}")
        self._report(f"no object is lost: {len(found)} are the same on every member, after {revision} revisions")


def print_usage(usages: dict[str, Usage]) -> None:
    print(f"\n{'sum of three members':<20} {'CPU s':>10} {'peak RSS MiB':>14} {'final anonymous MiB':>21}")
    rows = {name: list(usage) for name, usage in usages.items()}
    if {"mokv", "etcd"} <= rows.keys():
        rows["mokv / etcd"] = [ours / theirs for ours, theirs in zip(rows["mokv"], rows["etcd"], strict=True)]
    for name, (cpu, peak, anonymous) in rows.items():
        print(f"{name:<20} {cpu:10.2f} {peak:14.2f} {anonymous:21.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=500, help="default: %(default)s")
    parser.add_argument("--pods", type=int, default=5000, help="default: %(default)s")
    parser.add_argument("--phases", nargs="+", choices=PHASES, default=PHASES, help="default: all")
    parser.add_argument("--kill-interval", type=float, default=30, metavar="SECONDS", help="default: %(default)s")
    parser.add_argument("--no-kwok", action="store_true", help="update the pods from this script; for small runs")
    options = parser.parse_args()
    if not 0 < options.pods <= options.nodes * PODS_PER_NODE:
        parser.error(f"--pods must be at least 1, and at most {PODS_PER_NODE} a node")
    usages = {}
    for name in options.phases:
        with sandbox(f"control-plane-{name}") as box:
            usage = Phase(box, name, options).run()
        if name != "kills":
            usages[name] = usage
    if usages:
        print_usage(usages)


if __name__ == "__main__":
    main()
