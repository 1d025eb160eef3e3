"""Replaces an etcd by an empty one. Unlike mökv it keeps its cluster id, and shows only a lower revision."""

import os
import shutil
import subprocess

from cluster import ETCDCTL_TIMEOUTS, Cluster
from sandbox import Failed, sandbox

NAMES = ["a", "b", "c"]


def main() -> None:
    with sandbox("emptied-etcd") as box:
        cluster = Cluster(box, ["etcd"], etcd=[os.environ["ETCD"]]).launch()
        endpoints = f"--endpoints={cluster.addresses[0]}"
        mokv = [os.environ["MOKV"], endpoints, "--timeout=20s"]

        def put(names: list[str], value: str) -> None:
            for name in names:
                command = [os.environ["ETCDCTL"], endpoints, *ETCDCTL_TIMEOUTS, "put", f"app/{name}", value]
                subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

        def pull_once(directory: str) -> int:
            command = [*mokv, "pull", "app", directory]
            return subprocess.run(command, cwd=box.directory, capture_output=True, check=False).returncode

        def values(directory: str) -> list[str]:
            return [(box.directory / directory / name).read_text() for name in NAMES]

        def wait_for(process: str, text: str) -> None:
            box.until(f"{process} prints {text}", lambda: text in box.log(process).read_text())

        put(NAMES, "old")
        pull_once("once")
        pull_once("stopped")
        box.start("pull", [*mokv, "pull", "app", "followed", "--watch"])
        box.start("watch", [*mokv, "watch", "app/", "--prefix", "--initial"])
        wait_for("pull", "switched")
        wait_for("watch", "app/c")

        cluster.stop()
        shutil.rmtree(box.directory / "etcd")
        cluster.launch()
        put(NAMES[:1], "early")
        for process in ("pull", "watch"):
            wait_for(process, "rolled back: it is at revision")
        if pull_once("once") != 1 or values("once") + values("followed") != ["old"] * 2 * len(NAMES):
            raise Failed("a pull has followed the empty etcd")
        if "DELETE" in box.log("watch").read_text():
            raise Failed("the watch has reported a delete")
        wait_for("watch", "app/a\tearly")

        # The restarted pull finds neither a lower revision nor another id.
        put(["w", "x", "y", "z"], "early")
        box.start("restarted", [*mokv, "pull", "app", "stopped", "--watch"])
        wait_for("restarted", "rolled back: it is at revision")
        wait_for("watch", "app/z")

        put(NAMES, "new")
        wait_for("watch", "app/c\tnew")
        box.until("the pulls follow again", lambda: values("followed") + values("stopped") == ["new"] * 2 * len(NAMES))
        print("pulls and a watch keep their state while etcd lacks their keys")
