"""A release that has users from its start is never open, and a parent chart's pods can wait for it."""

import json
from pathlib import Path

import arrivals
import charts
import users
from cluster import START_LIMIT_S, Failed, helm, kubectl
from sandbox import until

SET = "kv-mokv"
REFUSAL = "takes none until access control is on"


def install_and_lose_all_volumes() -> None:
    """Installs a parent chart whose pod needs a key, scales it without a network policy, and loses all volumes."""
    values = users.VALUES | {"enabled": "true", "image.tag": "one", "networkPolicy.enabled": "false"}
    upgrade = ["upgrade", "--install", "kv", parent_with_client(), "--hide-notes"]
    upgrade += [f"--set=mokv.{name}={value}" for name, value in values.items()]

    with charts.namespace("users"):
        # The first Job cannot start without the secret. The next attempt is an upgrade, and needs such a Job too.
        charts.check_refusal("deadline", *upgrade, "--wait", "--timeout=5s")
        users.create_secret()
        helm(*upgrade, "--wait")
        helm("test", "kv", "--hide-notes")

        upgrade.append("--set=mokv.replicas=5")
        helm(*upgrade, "--wait")
        until("five members vote", lambda: count_voters() == 5, START_LIMIT_S, (Failed,))

        kubectl("scale", f"statefulset/{SET}", "--replicas=0")
        kubectl("delete", "pvc", "--all")
        kubectl("scale", f"statefulset/{SET}", "--replicas=5")
        kubectl("rollout", "status", f"statefulset/{SET}")
        check_closed()
        helm(*upgrade)
        helm("test", "kv", "--hide-notes")
        helm("uninstall", "kv", "--cascade=foreground", "--wait")
    print("a release with users takes no keys before access control is on, also on new volumes", flush=True)


def parent_with_client() -> str:
    """Returns a chart that depends on today's. Its own pod is ready only while it can write a key."""
    login = f"--user={users.CLIENT}:{users.PASSWORDS[users.CLIENT]}"
    write = ["/mokv", "set", f"{users.PREFIX}ready", "yes", f"--endpoints={SET}:8400", login]
    container = {
        "name": "client",
        "image": "mokv:one",
        # This server only keeps the container running.
        "command": ["/mokv", "serve", "--io=epoll", "--data-dir=/idle"],
        "volumeMounts": [{"name": "idle", "mountPath": "/idle"}],
        "readinessProbe": {"exec": {"command": write}, "periodSeconds": 2, "timeoutSeconds": 10},
    }
    spec = {"containers": [container], "volumes": [{"name": "idle", "emptyDir": {}}], "enableServiceLinks": False}

    path = Path(charts.parent("shop-with-client"))
    (path / "templates").mkdir()
    (path / "templates/client.yaml").write_text(json.dumps(arrivals.resource("Pod", "client", spec=spec)))
    return str(path)


def mokv(*words: str) -> str:
    return kubectl("exec", f"{SET}-0", "--", "/mokv", *words)


def count_voters() -> int:
    return sum(server["role"] in {"leader", "voter"} for server in json.loads(mokv("servers", "--output=json")))


def check_closed() -> None:
    try:
        mokv("set", "open", "yes")
    except Failed as refusal:
        if REFUSAL not in str(refusal):
            raise
    else:
        raise Failed("the empty cluster has taken a key")
