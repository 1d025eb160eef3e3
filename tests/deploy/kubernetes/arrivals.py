"""Releases of other charts move to mökv's by the manual. Stand-ins have the names, labels and files of those charts.

Each has a release of its own, without load. `bitnami` and `go-program` move after a mistaken upgrade. The stand-in for
Bitnami's chart is etcd with its layout, user id, password and probes; its image has none of Bitnami's scripts.
"""

import base64
import json
import os
from pathlib import Path
from typing import Any

import grpc
from etcd import rpc_pb2, rpc_pb2_grpc

import charts
import cluster
import users
from cluster import START_LIMIT_S, Failed, helm, kubectl, run
from load import connect, members
from sandbox import until

SET = "kv-etcd"
PODS = [f"{SET}-{ordinal}" for ordinal in range(3)]
KEYS = 200
IMAGE = {"REPOSITORY": "mokv", "TAG": "one"}
MANUAL = ("bitnami.md", "Migrate the release")


def etcd_image() -> cluster.Image:
    programs = {"/etcd": Path(os.environ["ETCD"]), "/etcdctl": Path(os.environ["ETCDCTL"])}
    return cluster.image(["etcd:etcd"], programs, {"Entrypoint": ["/etcd"]})


def bitnami() -> None:
    with charts.namespace("bitnami"):
        kubectl("label", "namespace", "bitnami", "pod-security.kubernetes.io/enforce=restricted")
        install("kv", *bitnami_objects())
        keys = fill_etcd()
        swap_without_the_manual()

        charts.follow(*MANUAL, slice(3), **IMAGE)
        pause_while_frozen()

        before = addresses()
        with open(cluster.CONTROL / "mokv-values.yaml", "a") as values:
            values.write("service: {type: NodePort}\n")
        charts.follow(*MANUAL, slice(3, None))
        if (after := addresses()) != before:
            raise Failed(f"the Service's address, node port or selector has changed from {before} to {after}")
        check_members(PODS, keys)
        helm("test", "kv", "--hide-notes")

        upgrade = ["upgrade", "kv", charts.CHART, "--reset-then-reuse-values"]
        charts.check_refusal("would restart without it", *upgrade, "--set=dataSubdirectory=")
        helm(*upgrade, "--set=replicas=4")
        check_members([*PODS, f"{SET}-3"], keys)
        kubectl("delete", f"pvc/data-{PODS[0]}", f"pod/{PODS[0]}")
        check_members([*PODS, f"{SET}-3"], keys)
        helm("uninstall", "kv", "--cascade=foreground", "--wait")
    print(f"{len(keys)} keys have moved from Bitnami's volumes, with their revisions and root's password", flush=True)


def bitnami_in_parent() -> None:
    """The parent reads a value of its own below `etcd`, as the charts of APISIX and Milvus do."""
    parent = write_chart("parent", resource("ConfigMap", "parent", data={"prefix": "{{ .Values.etcd.prefix }}"}))
    write_chart("parent/charts/etcd", *bitnami_objects())
    dependency = {"name": "etcd", "version": "*", "condition": "etcd.enabled"}
    chart = json.loads((parent / "Chart.yaml").read_text()) | {"dependencies": [dependency]}
    (parent / "Chart.yaml").write_text(json.dumps(chart))
    (parent / "values.yaml").write_text("etcd: {enabled: true, prefix: /routes}")
    (cluster.CONTROL / "parent-values.yaml").write_text("etcd: {enabled: false}")

    with charts.namespace("parent"):
        helm("install", "kv", str(parent))
        keys = fill_etcd()
        charts.follow(*MANUAL, slice(3), **IMAGE)
        charts.follow("bitnami.md", "Under a parent chart", PARENT=str(parent))
        check_members(PODS, keys)

        if kubectl("get", "configmap", "parent", "--output=jsonpath={.data.prefix}") != "/routes":
            raise Failed("the parent has lost its value")
        selector = f"--selector=app.kubernetes.io/instance={SET},app.kubernetes.io/component=member"
        if len(kubectl("get", "pvc", selector, "--output=name").split()) != len(PODS):
            raise Failed("the claims lack the labels of the new release")
        helm("uninstall", SET, "--cascade=foreground", "--wait")
    print(f"{len(keys)} keys have moved out of a parent chart", flush=True)


def pause_while_frozen() -> None:
    """Waits for the readiness probes to fail, which takes longer than for the liveness probes with the same command."""
    pods = ["get", "pods", *PODS]
    ready = "--output=jsonpath={.items[*].status.containerStatuses[0].ready}"
    until("no frozen pod is ready", lambda: "true" not in kubectl(*pods, ready), START_LIMIT_S)

    for pod in json.loads(kubectl(*pods, "--output=json"))["items"]:
        name, status = pod["metadata"]["name"], pod["status"]["containerStatuses"][0]
        if status["restartCount"] or not status["started"]:
            raise Failed(f"the kubelet restarts the frozen {name}")
        if {"name": "ETCD_DISASTER_RECOVERY", "value": "yes"} in pod["spec"]["containers"][0]["env"]:
            raise Failed(f"a restart of {name} would restore the last snapshot")


def addresses() -> list[str]:
    """Returns what clients and their network policies may know the Service and its pods by."""
    fields = "{.spec.clusterIP} {.spec.ports[?(@.port==2379)].nodePort} {.spec.selector.app\\.kubernetes\\.io/name}"
    return kubectl("get", "service", SET, f"--output=jsonpath={fields}").split()


def swap_without_the_manual() -> None:
    """Helm refuses the plain upgrade. Once the StatefulSet is gone, the pods refuse to begin empty."""
    values = f"--set=fullnameOverride={SET},image.tag=one,seccompProfile.type=RuntimeDefault"
    upgrade = ["upgrade", "kv", charts.CHART, "--reset-values", values]
    charts.check_refusal("is from another chart", *upgrade)

    kubectl("delete", "statefulset", SET, "--cascade=foreground")
    helm(*upgrade)

    def all_wait() -> bool:
        return all("so this server creates no empty cluster" in kubectl("logs", pod) for pod in PODS)

    until("all pods name etcd's directory", all_wait, START_LIMIT_S, (Failed,))
    charts.follow("bitnami.md", "If the new pods do not become ready", REVISION="1")


def fill_etcd() -> list[Any]:
    """Writes keys, turns access control on as Bitnami's image does, and returns the keys."""
    kubectl("rollout", "status", "statefulset", SET)
    endpoint = endpoint_of(PODS[0])
    with connect(endpoint) as channel:
        for number in range(KEYS):
            put = rpc_pb2.PutRequest(key=b"/routes/%d" % number, value=os.urandom(number))
            rpc_pb2_grpc.KVStub(channel).Put(put, timeout=START_LIMIT_S)

    password = users.PASSWORDS[users.ROOT]
    for words in [f"user add root:{password}", "auth enable"]:
        run(os.environ["ETCDCTL"], f"--endpoints={endpoint}", f"--command-timeout={START_LIMIT_S}s", *words.split())
    return read_all(endpoint)


def check_members(pods: list[str], keys: list[Any]) -> None:
    """Waits until exactly these pods vote. Each of them and both Services must then have the keys."""
    voters = [(pod, True) for pod in pods]
    until("all pods vote", lambda: all(members(endpoint_of(pod)) == voters for pod in pods), START_LIMIT_S, (Failed,))
    kubectl("rollout", "status", "statefulset", SET)

    namespace = kubectl("get", "service", SET, "--output=jsonpath={.metadata.namespace}")
    names = [SET, f"{SET}-headless", *(f"{pod}.{SET}-headless" for pod in pods)]
    for endpoint in [f"{name}.{namespace}.svc.cluster.local:2379" for name in names]:
        if read_all(endpoint) != keys:
            raise Failed(f"{endpoint} has other keys than etcd had")


def read_all(endpoint: str) -> list[Any]:
    def attempt() -> Any:
        with connect(endpoint) as channel:
            if not (root := users.log_in(channel, users.ROOT)):
                raise Failed(f"access control is off at {endpoint}")
            request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")
            return rpc_pb2_grpc.KVStub(channel).Range(request, timeout=START_LIMIT_S, metadata=root)

    return list(until(f"{endpoint} answers", attempt, START_LIMIT_S, (grpc.RpcError,)).kvs)


def endpoint_of(pod: str) -> str:
    if not (host := kubectl("get", "pod", pod, "--output=jsonpath={.status.podIP}")):
        raise Failed(f"{pod} has no address")
    return f"{host}:2379"


def bitnami_objects() -> list[dict[str, Any]]:
    """Returns the templates of a chart before 10.1, with `disasterRecovery` and a Service of the type NodePort."""
    domain = "{{ .Release.Namespace }}.svc.cluster.local"
    headless = f"{SET}-headless.{domain}"
    health = ["/etcdctl", "endpoint", "health", f"--user={users.ROOT}:{users.PASSWORDS[users.ROOT]}"]
    probe = {"exec": {"command": health}, "periodSeconds": 2, "timeoutSeconds": 10}
    labels = {"name": "etcd", "instance": "kv", "component": "etcd"}
    labels = {f"app.kubernetes.io/{name}": value for name, value in labels.items()}
    container = {
        "name": "etcd",
        "image": "etcd:etcd",
        "env": [
            {"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
            {"name": "ETCD_DISASTER_RECOVERY", "value": "yes"},
        ],
        "args": [
            "--name=$(POD)",
            "--data-dir=/bitnami/etcd/data",
            "--listen-client-urls=http://0.0.0.0:2379",
            "--listen-peer-urls=http://0.0.0.0:2380",
            f"--advertise-client-urls=http://$(POD).{headless}:2379,http://{SET}.{domain}:2379",
            f"--initial-advertise-peer-urls=http://$(POD).{headless}:2380",
            "--initial-cluster=" + ",".join(f"{pod}=http://{pod}.{headless}:2380" for pod in PODS),
        ],
        # This takes the place of the initial delay of the other probes.
        "startupProbe": {"httpGet": {"path": "/readyz", "port": 2379}, "periodSeconds": 1, "failureThreshold": 600},
        "livenessProbe": probe | {"failureThreshold": 5},
        "readinessProbe": probe | {"failureThreshold": 15},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": "data", "mountPath": "/bitnami/etcd"}],
    }
    user = {"runAsNonRoot": True, "runAsUser": 1001, "runAsGroup": 1001, "fsGroup": 1001}
    pod = {"containers": [container], "securityContext": user | {"seccompProfile": {"type": "RuntimeDefault"}}}
    service = {"selector": labels, "ports": [{"name": "client", "port": 2379}, {"name": "peer", "port": 2380}]}
    password = base64.b64encode(users.PASSWORDS[users.ROOT].encode()).decode()

    return [
        stateful_set(SET, f"{SET}-headless", labels, pod),
        resource("Service", SET, spec=service | {"type": "NodePort"}),
        resource("Service", f"{SET}-headless", spec=service | {"clusterIP": "None", "publishNotReadyAddresses": True}),
        resource("Secret", SET, data={"etcd-root-password": password}),
    ]


def go_program() -> None:
    """The Go program's release stays as it is, after a mistaken upgrade and beside the new one. No node takes its pods."""
    labels = {"app.kubernetes.io/name": "mokv", "app.kubernetes.io/instance": "mokv"}
    pod = {"containers": [{"name": "mokv", "image": "mokv:go"}], "nodeSelector": {"node": "none"}}
    service = {"selector": labels, "clusterIP": "None", "ports": [{"port": 8400}]}
    specs = ["get", "service/mokv", "statefulset/mokv", "--output=jsonpath={.items[*].spec}"]

    with charts.namespace("go"):
        install("mokv", stateful_set("mokv", "mokv", labels, pod), resource("Service", "mokv", spec=service))
        before = kubectl(*specs)
        charts.check_refusal("is from another chart", "upgrade", "mokv", charts.CHART)

        charts.follow("go-program.md", "With Helm", **IMAGE)
        if kubectl(*specs) != before:
            raise Failed("the Go program's release has changed")
        helm("uninstall", "kv", "--cascade=foreground", "--wait")
    print("a release runs beside that of the Go program", flush=True)


def install(release: str, *objects: dict[str, Any]) -> None:
    """Installs a chart that consists of these objects."""
    helm("install", release, str(write_chart(f"stand-in-{release}", *objects)))


def write_chart(directory: str, *objects: dict[str, Any]) -> Path:
    path = cluster.CONTROL / directory
    (path / "templates").mkdir(parents=True, exist_ok=True)
    (path / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": path.name, "version": "1.0.0"}))
    (path / "templates/all.yaml").write_text("\n---\n".join(map(json.dumps, objects)))
    return path


def stateful_set(name: str, service: str, labels: dict[str, str], pod: dict[str, Any]) -> dict[str, Any]:
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "8Gi"}}}
    spec = {
        "serviceName": service,
        "replicas": len(PODS),
        "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": pod},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
    }
    return resource("StatefulSet", name, apiVersion="apps/v1", spec=spec)


def resource(kind: str, name: str, **fields: Any) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
