"""Renders the chart with the Helm that the variable HELM names. Used by the tests beside it."""

import os
import subprocess
import tempfile

import yaml

from values import CHART

HELM = os.environ["HELM"]
# What `helm template`, which asks no cluster, takes for the cluster's version.
KUBERNETES = "1.34.0"

# What members and archivers take alike.
EXTRAS = {
    "extraEnv": [{"name": "TZ", "value": "UTC"}],
    "extraVolumes": [{"name": "more", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "more", "mountPath": "/more"}],
    "podAnnotations": {"note": "hello"},
    "podLabels": {"team": "shop"},
}
# Everything that can be switched on, for tests that want to see every object and field.
EVERYTHING = {
    "imagePullSecrets": [{"name": "pull"}],
    "storageClass": "fast",
    "resources": {"limits": {"cpu": "1500m", "memory": "1Gi"}},
    "seccompProfile": {"type": "Localhost", "localhostProfile": "profiles/mokv.json"},
    "seccompInstaller": {"enabled": True},
    "serviceAccount": {"annotations": {"note": "hello"}},
    "service": {"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"], "annotations": {"note": "hello"}},
    "networkPolicy": {
        "clients": [{"podSelector": {"matchLabels": {"app": "shop"}}}],
        "metrics": [{"namespaceSelector": {}}],
    },
    "auth": {"existingSecret": "root", "apply": True, "quotas": {"shop/": "500Mi"}},
    "archive": {"enabled": True, "url": "s3://backups/kv", "existingSecret": "s3", "serviceAccountName": "s3", **EXTRAS},
    "backup": {"enabled": True, "volume": {"emptyDir": {}}},
    "jobs": {"podLabels": {"team": "shop"}, "podAnnotations": {"note": "hello"}},
    "config": {"max-txn-ops": 1024},
    "antiAffinity": "required",
    "nodeSelector": {"disk": "fast"},
    "tolerations": [{"key": "store", "operator": "Exists"}],
    "priorityClassName": "high",
    **EXTRAS,
    "monitoring": {
        "serviceMonitor": {"enabled": True, "interval": "15s", "labels": {"team": "shop"}},
        "prometheusRule": {"enabled": True, "labels": {"team": "shop"}},
        "dashboard": {"enabled": True, "annotations": {"folder": "stores"}},
    },
}
# The least of it.
NOTHING = {
    "replicas": 1,
    "preStopHook": False,
    "serviceAccount": {"create": False},
    "resources": {},
    "networkPolicy": {"enabled": False},
    "podDisruptionBudget": {"enabled": False},
    "antiAffinity": "none",
    "topologySpreadConstraints": [],
}


class Refused(Exception):
    """Helm did not render the chart; its text is what Helm said."""


def render(values=None, helm=HELM, chart=CHART, release="kv"):
    """The objects of a release in the namespace `shop`, by their kind and name."""
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        yaml.safe_dump(values or {}, file)
        file.flush()
        done = subprocess.run(
            [helm, "template", release, chart, "--namespace=shop", f"--kube-version={KUBERNETES}"]
            + [f"--values={file.name}"],
            capture_output=True,
            text=True,
            timeout=60,
        )
    if done.returncode != 0:
        raise Refused(done.stderr)
    objects = [item for item in yaml.safe_load_all(done.stdout) if item]
    return {(item["kind"], item["metadata"]["name"]): item for item in objects}
