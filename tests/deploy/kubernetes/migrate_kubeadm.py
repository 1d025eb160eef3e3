"""kubeadm builds a control plane on etcd, which migrates to mökv during a rollout, by the commands of docs/migrate.md.

No write may be lost, and no API server may restart. Started by `run`.
"""

import functools
import json
import os
import sys
import threading
from pathlib import Path

import cluster
import kubeadm
import manual
from cluster import CONTROL, NODES, START_LIMIT_S, Failed, run
from kubeadm import REPOSITORY, on
from sandbox import Late, until

# kubeadm chooses etcd's flags by the tag.
ETCD_TAG = "3.7.0-0"
IMAGE = f"{REPOSITORY}/etcd:{kubeadm.ETCD_TAG}"
PODS = 6
ROLLOUT_LIMIT_S = 300
POD = {
    "containers": [{"name": "web", "image": "pause:local"}],
    "tolerations": [{"operator": "Exists"}],
    "automountServiceAccountToken": False,
}
DEPLOYMENT = {
    "apiVersion": "apps/v1",
    "kind": "Deployment",
    "metadata": {"name": "web"},
    "spec": {
        "replicas": PODS,
        # The rollout must last until the freeze.
        "minReadySeconds": 5,
        "strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
        "selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": POD},
    },
}


def kubectl(*arguments: str) -> str:
    return on(1, "kubectl", "--kubeconfig=/etc/kubernetes/admin.conf", *arguments)


def is_rolling_out() -> bool:
    return 0 < int(kubectl("get", "deployment/web", "--output=jsonpath={.status.updatedReplicas}") or 0) < PODS


def finish_rollout() -> None:
    kubectl("rollout", "status", "deployment/web", f"--timeout={ROLLOUT_LIMIT_S}s")


def api_servers() -> list[str]:
    """Returns their process ids."""
    return run("pgrep", "--exact", "kube-apiserver").split()


def has_new_pod(node: int) -> bool:
    """Returns whether a node's API server has the pod of the edited manifest."""
    server = f"--server=https://{kubeadm.address(node)}:{kubeadm.API_PORT}"
    pod = ["--namespace=kube-system", f"pod/etcd-node-{node}"]
    try:
        return bool(kubectl(server, "wait", *pod, f"--for=jsonpath={{.spec.containers[0].image}}={IMAGE}"))
    except Failed:
        return False


def check_members() -> None:
    """Fails unless all nodes vote in one healthy cluster of mökv."""
    pki = "/etc/kubernetes/pki/etcd"
    tls = [f"--cacert={pki}/ca.crt", f"--cert={pki}/healthcheck-client.crt", f"--key={pki}/healthcheck-client.key"]
    on(1, "mokv", "status", "--endpoints=127.0.0.1:2379", *tls)
    if (found := kubeadm.voters(1)) != [f"node-{node}" for node in NODES]:
        raise Failed(f"the voters are {found}")


def main() -> None:
    etcd = {"/usr/local/bin/etcd": Path(os.environ["ETCD"])}
    kubeadm.start_nodes(cluster.image([f"{REPOSITORY}/etcd:{ETCD_TAG}"], etcd, {"Env": ["PATH=/usr/local/bin"]}))
    (CONTROL / "mokv").symlink_to(os.environ["MOKV"])
    os.environ["PATH"] = f"{CONTROL}:{os.environ['PATH']}"
    threading.Thread(target=kubeadm.balance, daemon=True).start()
    kubeadm.init(1, ETCD_TAG)
    for node in NODES[1:]:
        kubeadm.join(node)
    client = kubeadm.Client(1)
    (CONTROL / "web.json").write_text(json.dumps(DEPLOYMENT))
    kubectl("create", f"--filename={CONTROL}/web.json")
    finish_rollout()
    print(f"kubeadm has built three nodes on etcd, with {client.check(NODES)} writes", flush=True)

    freeze, switch, edit_manifest = manual.scripts("migrate.md", "kubeadm")
    before, client.longest_s = api_servers(), 0
    kubectl("rollout", "restart", "deployment/web")
    until("the rollout has begun", is_rolling_out, START_LIMIT_S)
    if (listed := on(1, *freeze)).count("frozen") != len(NODES):
        raise Failed(f"not all members are frozen:\n{listed}")
    if not is_rolling_out():
        raise Failed("the rollout has ended before the freeze")
    for node in NODES:
        on(node, f"IMAGE={IMAGE}", *switch)
    client.check(NODES)
    finish_rollout()
    written = client.check(NODES)
    check_members()
    if len(before) != len(NODES) or api_servers() != before:
        raise Failed(f"the API servers were the processes {before}, and are {api_servers()}")
    print(f"the rollout has finished on mokv; no API server has restarted, and each has all {written} writes")
    print(f"the longest write took {client.longest_s:.1f} s", flush=True)

    for node in NODES:
        on(node, f"IMAGE={IMAGE}", *edit_manifest)
        until(f"node {node} has the new pod", functools.partial(has_new_pod, node), ROLLOUT_LIMIT_S)
        print(f"node {node} has the new manifest, and all have {client.check(NODES)} writes", flush=True)
    check_members()
    print(f"{len(set(before) - set(api_servers()))} API servers have restarted meanwhile")


if __name__ == "__main__":
    try:
        main()
    except (Failed, Late) as problem:
        sys.exit(f"FAILED: {problem}")
