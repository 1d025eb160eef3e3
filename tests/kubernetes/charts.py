"""Prepares the charts that are installed beside today's, and runs the manual's commands for them."""

import json
import os
import shutil

import cluster
import manual
from cluster import helm, kubectl, run

ROOT = cluster.HERE.parent.parent
CHART = str(ROOT / "deploy/mokv")


def released() -> list[str]:
    """Unpacks the chart of each release from the history. Returns their paths, the oldest first."""
    git = ["git", "-C", str(ROOT)]
    commits = [file.stem for file in (ROOT / "deploy/mokv/tests/released").iterdir()]
    paths = []
    for commit in run(*git, "rev-list", "--no-walk", "--reverse", *commits).split():
        path = str(cluster.CONTROL / commit)
        run(*git, "archive", f"--output={path}.tar", f"{commit}:deploy/mokv")
        shutil.unpack_archive(f"{path}.tar", path)
        paths.append(path)
    return paths


def upgrade_each_release() -> None:
    """Fails if the API server finds a change of an immutable field. No node takes these pods."""
    kubectl("create", "namespace", "old")
    for number, chart in enumerate(released()):
        flags = ["--namespace=old", "--set=replicas=1,nodeSelector.node=none"]
        if os.path.exists(f"{chart}/templates/archive.yaml"):
            flags.append("--set=archive.enabled=true,archive.volume.emptyDir.sizeLimit=1Gi")
        helm("install", f"kv{number}", chart, *flags)
        helm("upgrade", f"kv{number}", CHART, "--reuse-values", *flags)
        helm("upgrade", f"kv{number}", CHART, "--reset-values", *flags)
    kubectl("delete", "namespace", "old", "--wait=false")
    print(f"the charts of {number + 1} releases are upgraded", flush=True)


def parent() -> str:
    """Returns the path of a new chart that depends on today's."""
    path = cluster.CONTROL / "shop"
    shutil.copytree(CHART, path / "charts/mokv")
    dependency = {"name": "mokv", "version": "*", "condition": "mokv.enabled"}
    chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    (path / "Chart.yaml").write_text(json.dumps(chart))
    return str(path)


def follow(page: str, heading: str) -> str:
    """Runs the commands below a heading of the manual in one shell, and returns their output."""
    blocks = manual.scripts(page, heading)
    path = f"PATH={cluster.PROGRAMS}:{os.path.dirname(os.environ['HELM'])}:{os.environ['PATH']}"
    return run("env", f"--chdir={ROOT}", path, *blocks[0][:-1], "\n".join(block[-1] for block in blocks))
