"""Prepares the charts that are installed beside today's, and runs the manual's commands for them."""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

import cluster
import manual
from cluster import Failed, helm, kubectl, run

ROOT = cluster.HERE.parents[2]
CHART = str(ROOT / "deploy/mokv")
ALL_STEPS = slice(None)


def released() -> list[str]:
    """Unpacks the charts of the oldest and the last release from the history. Returns their paths, the oldest first."""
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


def parent(directory: str = "shop") -> str:
    """Returns the path of a new chart that depends on today's."""
    path = cluster.CONTROL / directory
    shutil.copytree(CHART, path / "charts/mokv")
    dependency = {"name": "mokv", "version": "*", "condition": "mokv.enabled"}
    chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    (path / "Chart.yaml").write_text(json.dumps(chart))
    return str(path)


def upgrade_with_helm_4() -> None:
    """Helm 4 applies objects on the server, where each field has an owner. No node takes these pods."""

    def upgrade(values: str, *flags: str) -> None:
        run(os.environ["HELM_4"], "upgrade", "--install", "kv", CHART, "--reset-then-reuse-values", values, *flags)

    def check(name: str, field: str, expected: str) -> None:
        if (found := kubectl("get", name, f"--output=jsonpath={{.spec.{field}}}")) != expected:
            raise Failed(f"{name} has the {field} {found}, not {expected}")

    with namespace("helm-4"):
        upgrade("--set=nodeSelector.node=none,archive.enabled=true,archive.url=s3://backups/kv")
        upgrade("--set=archive.url=,archive.volume.persistentVolumeClaim.claimName=archive")
        check("deployment/kv-mokv-archive", "strategy.type", "Recreate")

        for replicas, flags in [("3", ["--force-conflicts"]), ("5", ["--set=replicas=5"])]:
            kubectl("scale", "statefulset/kv-mokv", "--replicas=5")
            upgrade("--set=logLevel=debug", *flags)
            check("statefulset/kv-mokv", "replicas", replicas)
    print("Helm 4 moves the archive to a volume, and upgrades after `kubectl scale`", flush=True)


@contextmanager
def namespace(name: str) -> Iterator[None]:
    """Makes kubectl and Helm work in a new namespace during the block."""
    kubectl("create", "namespace", name)
    kubectl("config", "set-context", "--current", f"--namespace={name}")
    yield
    kubectl("config", "set-context", "--current", f"--namespace={cluster.NAMESPACE}")
    kubectl("delete", "namespace", name, "--wait=false")


def check_refusal(reason: str, *arguments: str) -> None:
    """Fails unless Helm refuses a command for this reason."""
    try:
        helm(*arguments)
    except Failed as refusal:
        if reason not in str(refusal):
            raise
    else:
        raise Failed(f"helm {' '.join(arguments)} was not refused")


def follow(page: str, heading: str, steps: slice = ALL_STEPS, **variables: str) -> str:
    """Runs these blocks of commands below a heading of the manual in one shell, and returns their output."""
    # The commands name the chart as in a checkout, and may write files.
    if not (cluster.CONTROL / "deploy").exists():
        (cluster.CONTROL / "deploy").symlink_to(ROOT / "deploy")

    blocks = manual.scripts(page, heading)[steps]
    variables["PATH"] = f"{cluster.PROGRAMS}:{os.path.dirname(os.environ['HELM'])}:{os.environ['PATH']}"
    settings = [f"{name}={value}" for name, value in variables.items()]
    script = "\n".join(block[-1] for block in blocks)
    return run("env", f"--chdir={cluster.CONTROL}", *settings, *blocks[0][:-1], script)
