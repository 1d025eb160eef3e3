"""A StatefulSet of etcd migrates to mökv by the commands of docs/migrate.md, while a client writes. Started by `run`.

It needs each step: its pods start in order and have a preStop hook, and its Services drop unready pods.
"""

import contextlib
import itertools
import json
import os
import sys
import threading
import time
from pathlib import Path
from typing import Any

import grpc
from etcd import rpc_pb2, rpc_pb2_grpc

import cluster
import manual
from cluster import CONTROL, PROGRAMS, START_LIMIT_S, Failed, kubectl, run
from load import ATTEMPT_LIMIT_S, PERIOD_S, connect, members
from sandbox import Late, until

PODS = ["etcd-0", "etcd-1", "etcd-2"]
DOMAIN = "etcd-headless.default.svc.cluster.local"
SERVICE_IP = "10.96.0.79"
LABELS = {"app": "etcd"}
WRITES_PER_STEP = 20
CONTAINER = {
    "name": "etcd",
    "image": "etcd:etcd",
    "env": [{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
    "command": [
        "etcd",
        "--name=$(POD)",
        "--data-dir=/data/etcd",
        "--listen-client-urls=http://0.0.0.0:2379",
        "--listen-peer-urls=http://0.0.0.0:2380",
        f"--advertise-client-urls=http://$(POD).{DOMAIN}:2379",
        f"--initial-advertise-peer-urls=http://$(POD).{DOMAIN}:2380",
        "--initial-cluster=" + ",".join(f"{pod}=http://{pod}.{DOMAIN}:2380" for pod in PODS),
    ],
    "readinessProbe": {"httpGet": {"path": "/readyz", "port": 2379}, "periodSeconds": 1},
    "livenessProbe": {"httpGet": {"path": "/livez", "port": 2379}, "initialDelaySeconds": 30},
    "lifecycle": {"preStop": {"exec": {"command": ["etcd", "--version"]}}},
    "volumeMounts": [{"name": "data", "mountPath": "/data"}],
}


def image(tag: str, program: str, names: list[str]) -> cluster.Image:
    programs = {f"/usr/local/bin/{name}": Path(program) for name in names}
    return cluster.image([tag], programs, {"Env": ["PATH=/usr/local/bin"], "WorkingDir": "/tmp"})


def apply(version: str, kind: str, name: str, **spec: Any) -> None:
    document = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
    kubectl("apply", "--filename=-", stdin=json.dumps(document))


def install(policy: str, publishes_unready: bool) -> None:
    service = {"selector": LABELS, "ports": [{"port": 2379}], "publishNotReadyAddresses": publishes_unready}
    apply("v1", "Service", "etcd", clusterIP=SERVICE_IP, **service)
    apply("v1", "Service", "etcd-headless", clusterIP="None", **service)
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    apply(
        *("apps/v1", "StatefulSet", "etcd"),
        serviceName="etcd-headless",
        replicas=len(PODS),
        podManagementPolicy=policy,
        updateStrategy={"type": "RollingUpdate"},
        selector={"matchLabels": LABELS},
        template={"metadata": {"labels": LABELS}, "spec": {"containers": [CONTAINER]}},
        volumeClaimTemplates=[{"metadata": {"name": "data"}, "spec": claim}],
    )
    kubectl("rollout", "status", "statefulset/etcd")


def of_pods(field: str) -> list[str]:
    return kubectl("get", "pods", "--selector=app=etcd", f"--output=jsonpath={{.items[*].{field}}}").split()


class Client:
    """Writes new keys through the Service."""

    def __init__(self) -> None:
        self.written: list[tuple[bytes, int]] = []
        self.longest_gap_s = 0.0
        threading.Thread(target=self._write, daemon=True).start()

    def _write(self) -> None:
        last = time.monotonic()
        for key in (b"key-%d" % number for number in itertools.count()):
            with contextlib.suppress(grpc.RpcError), connect(f"{SERVICE_IP}:2379") as channel:
                put = rpc_pb2_grpc.KVStub(channel).Put(rpc_pb2.PutRequest(key=key), timeout=ATTEMPT_LIMIT_S)
                self.longest_gap_s, last = max(self.longest_gap_s, time.monotonic() - last), time.monotonic()
                self.written.append((key, put.header.revision))
            time.sleep(PERIOD_S)

    def wait_for_writes(self) -> None:
        wanted = len(self.written) + WRITES_PER_STEP
        until("the client writes", lambda: len(self.written) >= wanted, START_LIMIT_S)

    def check(self, host: str) -> None:
        """Finds every acknowledged write, with its revision."""
        written, request = set(self.written), rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")
        with connect(f"{host}:2379") as channel:
            found = rpc_pb2_grpc.KVStub(channel).Range(request, timeout=START_LIMIT_S).kvs
        if lost := written - {(it.key, it.mod_revision) for it in found}:
            raise Failed(f"{host} has lost {len(lost)} writes, such as {min(lost)}")


def main() -> None:
    cluster.start(
        image("etcd:etcd", os.environ["ETCD"], ["etcd"]), image("etcd:mokv", os.environ["MOKV"], ["etcd", "mokv"])
    )
    os.environ |= {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "IMAGE": "etcd:mokv"}
    os.chdir(CONTROL)
    kubectl("config", "set-context", "--current", "--namespace=default")
    # etcd cannot bootstrap with the second settings.
    install("Parallel", True)
    kubectl("delete", "statefulset/etcd", "--cascade=orphan")
    install("OrderedReady", False)
    client = Client()
    client.wait_for_writes()

    prepare, recreate, freeze, switch = manual.scripts("migrate.md", "StatefulSet")
    run(*prepare)
    if hooks := of_pods("spec.containers[0].lifecycle.preStop"):
        raise Failed(f"pods still have hooks: {hooks}")
    pods = of_pods("metadata.uid")
    run(*recreate)
    client.wait_for_writes()
    if of_pods("metadata.uid") != pods:
        raise Failed("the new StatefulSet has replaced pods")
    print("the StatefulSet of etcd is prepared", flush=True)

    client.longest_gap_s = 0
    print(run(*freeze), end="", flush=True)
    until("no frozen pod is ready", lambda: "true" not in of_pods("status.containerStatuses[0].ready"), START_LIMIT_S)
    client.check(SERVICE_IP)
    run(*switch)
    client.wait_for_writes()
    voters = [(pod, True) for pod in PODS]
    until("all pods vote", lambda: members(f"{SERVICE_IP}:2379") == voters, START_LIMIT_S)
    for host in of_pods("status.podIP"):
        client.check(host)
    print(kubectl("exec", PODS[0], "--", "mokv", "status", "--endpoints=127.0.0.1:2379"), end="")
    print(f"each member has all {len(client.written)} writes; writes paused for {client.longest_gap_s:.1f} s")


if __name__ == "__main__":
    try:
        main()
    except (Failed, Late) as problem:
        sys.exit(f"FAILED: {problem}")
