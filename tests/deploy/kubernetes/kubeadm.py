"""kubeadm founds a control plane with mökv as its etcd, joins two nodes and resets the first, while a client writes.

The nodes run real kubelets, and mökv is a static pod. Only the image differs from a cluster with etcd. Started by `run`.
"""

import base64
import contextlib
import functools
import itertools
import json
import os
import secrets
import socket
import ssl
import sys
import threading
import time
import urllib.error
import urllib.request
from http import HTTPStatus
from pathlib import Path
from typing import Any

import cluster
from cluster import CONTROL, HERE, HOST, NODES, PROGRAMS, START_LIMIT_S, URL, WORK, Failed, run
from sandbox import Late, until

VERSION = f"v{os.environ['KUBERNETES_VERSION']}"
REPOSITORY = "mokv.test"
ETCD_TAG = "0.13.0"
API_PORT = 6443
CALL_LIMIT_S = 5
WRITE_PERIOD_S = 0.1
WRITES_PER_STEP = 20
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
TOKEN = f"{secrets.token_hex(3)}.{secrets.token_hex(8)}"
CERTIFICATE_KEY = secrets.token_hex(32)
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "cgroupDriver": "cgroupfs",
    "failSwapOn": False,
    "failCgroupV1": False,
    "resolvConf": "/dev/null",
    "evictionHard": {"nodefs.available": "0%", "imagefs.available": "0%"},
    "imageGCHighThresholdPercent": 100,
}


def address(node: int) -> str:
    return f"10.97.0.1{node}"


def on(node: int, *command: str) -> str:
    path = f"PATH={HERE}/bin:{PROGRAMS}:{os.environ['PATH']}"
    enter = ["nsenter", f"--target={cluster.init_of(node)}", "--net", "--mount", "--pid", "--uts"]
    return run(*enter, "env", "-i", path, f"WORK={WORK}", f"NODES_CGROUP={os.environ['NODES_CGROUP']}", *command)


def start_nodes(*more_images: cluster.Image) -> None:
    cluster.start_network()
    path = {"Env": ["PATH=/usr/local/bin"]}
    variables = {"etcd": "MOKV", "etcdctl": "ETCDCTL", "etcdutl": "ETCDUTL"}
    programs = {f"/usr/local/bin/{name}": Path(os.environ[variable]) for name, variable in variables.items()}
    images = [cluster.image([f"{REPOSITORY}/etcd:{ETCD_TAG}"], programs, path | {"WorkingDir": "/var/lib/etcd"})]
    for name in ["kube-apiserver", "kube-controller-manager", "kube-scheduler"]:
        images += [cluster.image([f"{REPOSITORY}/{name}:{VERSION}"], {f"/usr/local/bin/{name}": PROGRAMS / name}, path)]
    cluster.save_images([*images, *more_images])
    for node in NODES:
        # kubeadm writes below /etc, so each node gets its own.
        etc = WORK / f"node-{node}" / "own-etc"
        names = f"echo {address(node)} node-{node} >>/etc/hosts; : >/etc/resolv.conf"
        script = f'cp -a /etc "$0"; rm -f "$0/resolv.conf"; mount --bind "$0" /etc; {names}; touch "$0/booted"'
        cluster.boot(node, "sh", "-ec", script, str(etc))
        until(f"node {node} has booted", (etc / "booted").exists, START_LIMIT_S)


def balance() -> None:
    """Passes connections to the control plane's endpoint on, to the API servers in turn."""

    def copy(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    nodes = itertools.cycle(NODES)
    with socket.create_server((HOST, API_PORT)) as listener:
        while True:
            client, _ = listener.accept()
            for node in itertools.islice(nodes, len(NODES)):
                with contextlib.suppress(OSError):
                    server = socket.create_connection((address(node), API_PORT))
                    for ends in [(client, server), (server, client)]:
                        threading.Thread(target=copy, args=ends, daemon=True).start()
                    break
            else:
                client.close()


def document(kind: str, **fields: Any) -> dict[str, Any]:
    return {"apiVersion": "kubeadm.k8s.io/v1beta4", "kind": kind, **fields}


def kubeadm(node: int, command: str, *documents: dict[str, Any], options: tuple[str, ...] = ()) -> str:
    file = CONTROL / f"{command}-{node}.yaml"
    file.write_text("\n---\n".join(map(json.dumps, documents)))
    return on(node, "kubeadm", command, f"--config={file}", "--ignore-preflight-errors=all", *options)


def init(node: int, etcd_tag: str = ETCD_TAG) -> None:
    own = document(
        "InitConfiguration",
        nodeRegistration={"imagePullPolicy": "Never"},
        localAPIEndpoint={"advertiseAddress": address(node)},
        bootstrapTokens=[{"token": TOKEN}],
        certificateKey=CERTIFICATE_KEY,
        skipPhases=["addon"],
    )
    shared = document(
        "ClusterConfiguration",
        kubernetesVersion=VERSION,
        controlPlaneEndpoint=f"{HOST}:{API_PORT}",
        imageRepository=REPOSITORY,
        etcd={"local": {"imageRepository": REPOSITORY, "imageTag": etcd_tag}},
    )
    kubeadm(node, "init", own, shared, KUBELET, options=("--upload-certs",))


def join(node: int) -> None:
    token = {"token": TOKEN, "apiServerEndpoint": f"{HOST}:{API_PORT}", "unsafeSkipCAVerification": True}
    own = document(
        "JoinConfiguration",
        nodeRegistration={"imagePullPolicy": "Never"},
        discovery={"bootstrapToken": token},
        controlPlane={"localAPIEndpoint": {"advertiseAddress": address(node)}, "certificateKey": CERTIFICATE_KEY},
    )
    kubeadm(node, "join", own)


def reset(node: int) -> None:
    kubeadm(node, "reset", document("ResetConfiguration", force=True))


def voters(node: int) -> list[str]:
    """Asks the member on a node, with the etcdctl in its pod. Fails if any member does not vote."""
    pki = "/etc/kubernetes/pki/etcd"
    tls = [f"--cacert={pki}/ca.crt", f"--cert={pki}/healthcheck-client.crt", f"--key={pki}/healthcheck-client.key"]
    kubectl = ["kubectl", "--kubeconfig=/etc/kubernetes/admin.conf", "--namespace=kube-system"]
    # The API has a static pod some time after its start.
    until("the pod is listed", lambda: f"etcd-node-{node}" in on(node, *kubectl, "get", "pods"), START_LIMIT_S)
    listed = on(node, *kubectl, "exec", f"etcd-node-{node}", "--", "etcdctl", *tls, "member", "list", "-w", "json")
    members = json.loads(listed)["members"]
    if any(member.get("isLearner") for member in members):
        raise Failed(f"a member is still a learner: {members}")
    return sorted(member["name"] for member in members)


class Client:
    """Creates config maps through the control plane's endpoint, and retries until each is acknowledged."""

    def __init__(self, node: int) -> None:
        config = json.loads(on(node, "kubectl", "--kubeconfig=/etc/kubernetes/admin.conf", "config", "view", "--raw", "-ojson"))
        user, authority = config["users"][0]["user"], config["clusters"][0]["cluster"]["certificate-authority-data"]
        identity = CONTROL / "admin.pem"
        identity.write_bytes(b"".join(base64.b64decode(user[f"client-{it}-data"]) for it in ["certificate", "key"]))
        self._context = ssl.create_default_context(cadata=base64.b64decode(authority).decode())
        self._context.load_cert_chain(identity)
        self.written: dict[str, str | None] = {}
        self.longest_s = 0.0
        threading.Thread(target=self._write, daemon=True).start()

    def _call(self, url: str, body: object = None) -> Any:
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(url + CONFIG_MAPS, data, {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, context=self._context, timeout=CALL_LIMIT_S) as response:
            return json.load(response)

    def _create(self, name: str) -> str | None:
        """Returns the object's version, unless only an unanswered attempt has created it."""
        while True:
            try:
                return str(self._call(URL, {"metadata": {"name": name}})["metadata"]["resourceVersion"])
            except OSError as error:
                if isinstance(error, urllib.error.HTTPError) and error.code == HTTPStatus.CONFLICT:
                    return None
            time.sleep(WRITE_PERIOD_S)

    def _write(self) -> None:
        for number in itertools.count():
            began = time.monotonic()
            self.written[f"map-{number}"] = self._create(f"map-{number}")
            self.longest_s = max(self.longest_s, time.monotonic() - began)
            time.sleep(WRITE_PERIOD_S)

    def check(self, nodes: list[int]) -> int:
        """Waits for more writes, and then finds all that were acknowledged through each node. Returns their number."""
        wanted = len(self.written) + WRITES_PER_STEP
        until("the client writes", lambda: len(self.written) >= wanted, START_LIMIT_S)
        written = dict(self.written)
        for node in nodes:
            items = until(f"node {node} lists", functools.partial(self._list, node), START_LIMIT_S)
            found = {item["metadata"]["name"]: item["metadata"]["resourceVersion"] for item in items}
            if lost := [name for name, version in written.items() if name not in found or version not in (None, found[name])]:
                raise Failed(f"node {node} has lost {lost}")
        return len(written)

    def _list(self, node: int) -> Any:
        try:
            return self._call(f"https://{address(node)}:{API_PORT}")["items"]
        except OSError:
            return None


def main() -> None:
    start_nodes()
    threading.Thread(target=balance, daemon=True).start()
    init(1)
    client = Client(1)
    for step, node, members in [(None, 1, [1]), (join, 2, [1, 2]), (join, 3, [1, 2, 3]), (reset, 1, [2, 3])]:
        if step:
            step(node)
        written = client.check(members)
        if (found := voters(members[-1])) != [f"node-{member}" for member in members]:
            raise Failed(f"the voters are {found}, not those of the nodes {members}")
        print(f"kubeadm {(step or init).__name__} on node {node}: {len(members)} vote, and have all {written} writes", flush=True)
    print(f"the longest write took {client.longest_s:.1f} s")


if __name__ == "__main__":
    try:
        main()
    except (Failed, Late) as problem:
        sys.exit(f"FAILED: {problem}")
