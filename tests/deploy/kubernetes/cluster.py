"""A Kubernetes cluster on this machine. `run` has given this process a network namespace, which is the
machine of the control plane; each node has namespaces of its own.

    10.97.0.1      control plane: etcd, API server, controllers, scheduler, CoreDNS; the test's clients
    10.97.0.1N     node N: containerd, kubelet, kube-proxy, kube-router
    10.244.N.0/24  the pods on node N
    10.96.0.0/16   services
"""

import hashlib
import io
import json
import os
import re
import secrets
import ssl
import subprocess
import tarfile
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from sandbox import until

HERE = Path(__file__).parent
PROGRAMS = Path(os.environ["KUBERNETES"])
WORK = Path(os.environ["WORK"])
LOGS = WORK / "logs"
CONTROL = WORK / "control-plane"

NODES = [1, 2, 3]
VOLUMES_PER_NODE = 20
HOST = "10.97.0.1"
URL = f"https://{HOST}:6443"
ETCD = "http://127.0.0.1:2379"
DNS = "10.96.0.10"
NAMESPACE = "shop"

START_LIMIT_S = 120
COMMAND_LIMIT_S = 300

# The users of the API, and their groups.
USERS = {
    "admin": "system:masters",
    "system:kube-controller-manager": "",
    "system:kube-scheduler": "",
    "system:kube-proxy": "",
    "kube-router": "system:masters",
    **{f"system:node:node-{node}": "system:nodes" for node in NODES},
}
TOKENS = {user: secrets.token_hex() for user in USERS}

# An entry in the manifest of a Docker archive, and its files there.
Image = tuple[dict[str, Any], dict[str, bytes]]


class Failed(Exception):
    """A command failed; the text has its output."""


def start_network() -> None:
    """Makes the directories, and the bridge between this machine and the nodes."""
    CONTROL.mkdir()
    LOGS.mkdir()
    for command in [
        "ip link set lo up",
        "ip link add nodes type bridge",
        f"ip address add {HOST}/24 dev nodes",
        "ip link set nodes up",
        "sysctl -qw net.ipv4.ip_forward=1",
        "ip route add 10.96.0.0/16 dev nodes",
        *(f"ip route add 10.244.{node}.0/24 via 10.97.0.1{node}" for node in NODES),
    ]:
        run(*command.split())


def start(*images: Image) -> None:
    """Starts the control plane and all nodes, and returns when the nodes are ready."""
    start_network()
    # This machine uses the DNS server of the cluster.
    (CONTROL / "resolv.conf").write_text(f"nameserver {HOST}\n")
    run("mount", "--bind", str(CONTROL / "resolv.conf"), "/etc/resolv.conf")
    _start_control_plane()
    save_images([image(["mokv:one", "mokv:two"], {"/mokv": Path(os.environ["MOKV"])}, {"Entrypoint": ["/mokv"]}), *images])
    for node in NODES:
        start_node(node)
    ready = "--output=jsonpath={.items[*].status.conditions[?(@.type=='Ready')].status}"
    until("all nodes are ready", lambda: kubectl("get", "nodes", ready).count("True") == len(NODES), START_LIMIT_S)


def start_node(node: int) -> None:
    """Starts a node; after `crash_node` it has the files from before, like a machine that restarts."""
    name = f"node-{node}"
    boot(node, str(HERE / "services"), str(node), str(WORK / name), config_of(f"system:node:{name}"))


def boot(node: int, *command: str) -> None:
    """Starts the machine of a node, which runs a command once containerd has the images."""
    name = f"node-{node}"
    if not Path(f"/run/netns/{name}").exists():
        run("ip", "netns", "add", name)
        run("ip", "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "link", "set", name, "master", "nodes", "up")
    namespaces = ["--mount", "--pid", "--uts", "--fork", "--kill-child", "--mount-proc"]
    others = ",".join(str(other) for other in NODES if other != node)
    _spawn(
        name,
        *("nsenter", f"--net=/run/netns/{name}", "unshare", *namespaces),
        *("bash", str(HERE / "node"), str(node), others, str(WORK / name), *command),
    )


def crash_node(node: int) -> None:
    """Ends all processes of a node at once, like a power failure."""
    run("kill", "-KILL", init_of(node))


def init_of(node: int) -> str:
    """Returns the id of a node's first process."""
    return run("pgrep", "--oldest", "--full", f"^bash {HERE}/node {node} ").strip()


def kubectl(*arguments: str, stdin: str = "") -> str:
    return run(str(PROGRAMS / "kubectl"), *arguments, stdin=stdin)


def helm(*arguments: str) -> str:
    return run(os.environ["HELM"], *arguments)


def run(*command: str, stdin: str = "") -> str:
    """Runs a command and returns its standard output."""
    done = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=COMMAND_LIMIT_S, check=False
    )
    with open(LOGS / "commands.log", "a") as log:
        log.write(f"{time.strftime('%T')} {' '.join(command)}: {done.returncode}\n{done.stdout}{done.stderr}\n")
    if done.returncode != 0:
        raise Failed(f"{' '.join(command)}: {done.stdout}{done.stderr}")
    return done.stdout


def get(path: str) -> Any:
    """Reads from the API without the cost of a process."""
    request = urllib.request.Request(URL + path, headers={"Authorization": f"Bearer {TOKENS['admin']}"})
    context = ssl.create_default_context(cafile=str(CONTROL / "apiserver.crt"))
    with urllib.request.urlopen(request, context=context, timeout=10) as response:
        return json.load(response)


def config_of(user: str) -> str:
    return str(CONTROL / f"{user.replace(':', '-')}.kubeconfig")


def _start_control_plane() -> None:
    lines = [f'{TOKENS[user]},{user},{user},"{group}"\n' for user, group in USERS.items()]
    (CONTROL / "tokens").write_text("".join(lines))
    server = {"server": URL, "certificate-authority": str(CONTROL / "apiserver.crt")}
    for user in USERS:
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "it", "cluster": server}],
            "users": [{"name": "it", "user": {"token": TOKENS[user]}}],
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it", "namespace": NAMESPACE}}],
            "current-context": "it",
        }
        Path(config_of(user)).write_text(json.dumps(config))
    os.environ |= {"KUBECONFIG": config_of("admin"), "HOME": str(CONTROL)}

    _spawn("etcd", os.environ["ETCD"], f"--data-dir={CONTROL}/etcd", "--unsafe-no-fsync")
    # The API server makes a certificate for itself. Its key also signs the tokens of service accounts.
    key = CONTROL / "apiserver.key"
    _spawn(
        "kube-apiserver",
        str(PROGRAMS / "kube-apiserver"),
        f"--etcd-servers={ETCD}",
        f"--advertise-address={HOST}",
        f"--bind-address={HOST}",
        f"--cert-dir={CONTROL}",
        "--service-cluster-ip-range=10.96.0.0/16",
        "--authorization-mode=Node,RBAC",
        "--enable-admission-plugins=NodeRestriction",
        f"--token-auth-file={CONTROL}/tokens",
        "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
        f"--service-account-key-file={key}",
        f"--service-account-signing-key-file={key}",
        "--kubelet-preferred-address-types=InternalIP",
        # Clients have to survive that the API server closes connections.
        "--goaway-chance=0.02",
    )
    until("the API is ready", _is_api_ready, START_LIMIT_S)
    for name in ["kube-controller-manager", "kube-scheduler"]:
        config = config_of(f"system:{name}")
        options = [f"--{use}kubeconfig={config}" for use in ["", "authentication-", "authorization-"]]
        if name == "kube-controller-manager":
            options += ["--use-service-account-credentials", f"--service-account-private-key-file={key}"]
            options += [f"--root-ca-file={CONTROL}/apiserver.crt"]
        _spawn(name, str(PROGRAMS / name), *options, f"--cert-dir={CONTROL}/{name}", "--leader-elect=false")
    proxy = {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": "nftables",
        "clientConnection": {"kubeconfig": config_of("system:kube-proxy")},
        # The kernel lets only the first network namespace change these.
        "conntrack": {"maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
    }
    (CONTROL / "kube-proxy.json").write_text(json.dumps(proxy))
    objects = {"apiVersion": "v1", "kind": "List", "items": list(_objects())}
    kubectl("apply", "--filename=-", stdin=json.dumps(objects))
    config = f"--config={CONTROL}/kube-proxy.json"
    _spawn("kube-proxy", str(PROGRAMS / "kube-proxy"), config, "--hostname-override=control-plane")
    _spawn("coredns", str(PROGRAMS / "coredns"), "-conf", str(HERE / "Corefile"))


def _is_api_ready() -> bool:
    try:
        return bool(kubectl("get", "--raw=/readyz"))
    except Failed:
        return False


def _objects() -> Any:
    """The objects that a cluster has before anything is installed."""
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    yield {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE, "labels": labels}}
    # The control plane's kube-proxy looks for its node.
    status = {"addresses": [{"type": "InternalIP", "address": HOST}]}
    meta = {"name": "control-plane"}
    yield {"apiVersion": "v1", "kind": "Node", "metadata": meta, "spec": {"unschedulable": True}, "status": status}
    meta = {"name": "kube-dns", "namespace": "kube-system"}
    ports = [{"name": "dns", "port": 53, "protocol": "UDP"}, {"name": "dns-tcp", "port": 53, "protocol": "TCP"}]
    yield {"apiVersion": "v1", "kind": "Service", "metadata": meta, "spec": {"clusterIP": DNS, "ports": ports}}
    subsets = [{"addresses": [{"ip": HOST}], "ports": ports}]
    yield {"apiVersion": "v1", "kind": "Endpoints", "metadata": meta, "subsets": subsets}
    storage = {
        "provisioner": "kubernetes.io/no-provisioner",
        "allowVolumeExpansion": True,
        "volumeBindingMode": "WaitForFirstConsumer",
        "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    }
    yield {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", **storage}
    for node in NODES:
        on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [f"node-{node}"]}
        for volume in range(VOLUMES_PER_NODE):
            path = WORK / f"node-{node}" / "lib" / "volumes" / str(volume)
            path.mkdir(parents=True)
            spec = {
                "capacity": {"storage": "8Gi"},
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": "local",
                "local": {"path": f"/var/lib/volumes/{volume}"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
            }
            meta = {"name": f"node-{node}-{volume}"}
            yield {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": meta, "spec": spec}


def save_images(images: list[Image]) -> None:
    """Writes the images for the nodes, and that of the container that holds a pod's namespaces."""
    pause = CONTROL / "pause"
    source = "#include <signal.h>\n#include <unistd.h>\nint main() { signal(SIGTERM, _exit); for (;;) pause(); }"
    run("cc", "-static", "-x", "c", "-o", str(pause), "-", stdin=source)
    images = [*images, image(["pause:local"], {"/pause": pause}, {"Entrypoint": ["/pause"]})]
    with tarfile.open(CONTROL / "images.tar", "w") as archive:
        for _, files in images:
            for name, content in files.items():
                _add(archive, name, content)
        _add(archive, "manifest.json", json.dumps([manifest for manifest, _ in images]).encode())


def image(tags: list[str], programs: dict[str, Path], settings: dict[str, Any]) -> Image:
    """Makes an image of programs, and of the libraries that they load."""
    # ldd names no loader for a program that needs nothing else.
    ldd: list[str | Path] = ["ldd", "/bin/true", *programs.values()]
    linked = subprocess.run(ldd, capture_output=True, text=True, check=False).stdout
    files = programs | {os.path.normpath(path): Path(path) for path in re.findall(r"(/\S+) \(0x", linked)}
    # The loader needs it for libraries outside its own directories, such as those of a newer GCC.
    files["/etc/ld.so.cache"] = Path("/etc/ld.so.cache")
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, path in files.items():
            _add(archive, name, path.read_bytes())
    layer = buffer.getvalue()
    digest = hashlib.sha256(layer).hexdigest()
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "os": "linux",
        "config": settings,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    text = json.dumps(config).encode()
    name = f"{hashlib.sha256(text).hexdigest()}.json"
    manifest = {"Config": name, "RepoTags": tags, "Layers": [f"{digest}.tar"]}
    return manifest, {name: text, f"{digest}.tar": layer}


def _add(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    entry = tarfile.TarInfo(name.lstrip("/"))
    entry.size, entry.mode = len(content), 0o755
    archive.addfile(entry, io.BytesIO(content))


def _spawn(name: str, *command: str) -> None:
    with open(LOGS / f"{name}.log", "ab") as log:
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
