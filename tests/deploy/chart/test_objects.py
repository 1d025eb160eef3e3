"""The rendered objects: that Kubernetes would take them, and what an upgrade changes."""

import copy
import json
import os
import subprocess
import unittest

import kubernetes_validate
import yaml

from rendering import EVERYTHING, NOTHING, render
from values import CHART

VERSIONS = ["1.29", "1.30", "1.31", "1.32", "1.33", "1.34"]
# The program in operator/.
OPERATOR_DECODER = os.environ["OPERATOR_DECODER"]

# What each object's labels look like.
RELEASE_LABELS = {
    "app.kubernetes.io/name": "mokv",
    "app.kubernetes.io/instance": "kv",
    "app.kubernetes.io/version": r"\d+\.\d+\.\d+",
    "app.kubernetes.io/managed-by": "Helm",
    "helm.sh/chart": r"mokv-\d+\.\d+\.\d+",
}
SETS = {"defaults": {}, "everything": EVERYTHING, "nothing": NOTHING}


class Objects(unittest.TestCase):
    def test_kubernetes_takes_them(self):
        for name, values in SETS.items():
            for key, item in render(values).items():
                if item["apiVersion"].startswith("monitoring.coreos.com/"):
                    continue
                for version in VERSIONS:
                    with self.subTest(values=name, object=key, kubernetes=version):
                        used = kubernetes_validate.validate(item, version, strict=True)
                        self.assertEqual(used, version, "no schema of this version")

    def test_kubernetes_schemas_find_a_misspelt_field(self):
        service = copy.deepcopy(render()["Service", "kv-mokv"])
        service["spec"]["selectors"] = {}
        for version in VERSIONS:
            with self.assertRaises(kubernetes_validate.ValidationError):
                kubernetes_validate.validate(service, version, strict=True)

    def test_the_prometheus_operator_takes_them(self):
        objects = render(EVERYTHING)
        for kind in ["ServiceMonitor", "PrometheusRule"]:
            with self.subTest(kind):
                done = decode_as_operator(objects[kind, "kv-mokv"])
                self.assertEqual(done.returncode, 0, done.stderr)

    def test_the_operators_types_find_a_misspelt_field_and_a_wrong_type(self):
        for field, value in [("intervall", "5s"), ("Interval", "5s"), ("port", 4000)]:
            with self.subTest(field):
                monitor = copy.deepcopy(render(EVERYTHING)["ServiceMonitor", "kv-mokv"])
                monitor["spec"]["endpoints"][0][field] = value
                done = decode_as_operator(monitor)
                self.assertEqual(done.returncode, 1)
                self.assertIn(field, done.stderr)

    def test_alerts_and_dashboard_arrive_as_they_are_in_their_files(self):
        objects = render(EVERYTHING)
        alerts = yaml.safe_load((CHART / "files" / "alerts.yaml").read_text())
        self.assertEqual(objects["PrometheusRule", "kv-mokv"]["spec"], alerts)
        dashboard = json.loads((CHART / "files" / "dashboard.json").read_text())
        installed = objects["ConfigMap", "kv-mokv-dashboard"]["data"]["mokv.json"]
        self.assertEqual(json.loads(installed), dashboard)

    def test_everything_has_every_kind(self):
        kinds = [kind for kind, _ in render(EVERYTHING)]
        self.assertEqual(
            sorted(kinds),
            ["ConfigMap", "ConfigMap", "ConfigMap", "CronJob", "DaemonSet", "Deployment", "Job", "Job", "Job"]
            + ["NetworkPolicy", "Pod", "PodDisruptionBudget"]
            + ["PrometheusRule", "Role", "RoleBinding", "Service", "Service", "Service", "ServiceAccount"]
            + ["ServiceMonitor", "ServiceMonitor", "StatefulSet"],
        )

    def test_all_are_in_the_releases_namespace_and_carry_its_labels(self):
        for key, item in render(EVERYTHING).items():
            with self.subTest(object=key):
                namespace = "kube-system" if key[0] == "DaemonSet" else "shop"
                self.assertEqual(item["metadata"]["namespace"], namespace)
                labels = item["metadata"]["labels"]
                for name, value in RELEASE_LABELS.items():
                    self.assertRegex(labels[name], f"^{value}$")

    def test_prometheus_finds_the_members_through_one_service(self):
        objects = render(EVERYTHING)
        monitor = objects["ServiceMonitor", "kv-mokv"]["spec"]
        wanted = monitor["selector"]["matchLabels"].items()
        services = [item for (kind, _), item in objects.items() if kind == "Service"]
        found = [item for item in services if wanted <= item["metadata"]["labels"].items()]
        self.assertEqual([item["metadata"]["name"] for item in found], ["kv-mokv-headless"])
        ports = [port["name"] for port in found[0]["spec"]["ports"]]
        self.assertIn(monitor["endpoints"][0]["port"], ports)

    def test_scaling_changes_only_numbers_and_no_pod(self):
        before, after = render({"replicas": 3}), render({"replicas": 5})
        self.assertEqual(after["StatefulSet", "kv-mokv"]["spec"].pop("replicas"), 5)
        self.assertEqual(before["StatefulSet", "kv-mokv"]["spec"].pop("replicas"), 3)
        for objects, count in [(before, "3"), (after, "5")]:
            data = objects["ConfigMap", "kv-mokv"].pop("data")
            self.assertEqual(data, {"bootstrap-expect": count, "restore-expect": count})
        # The pod of `helm test` names every member; it is not part of the release.
        for objects in [before, after]:
            del objects["Pod", "kv-mokv-test"]
        self.assertEqual(before, after)


def decode_as_operator(item):
    return subprocess.run([OPERATOR_DECODER], input=json.dumps(item), capture_output=True, text=True, check=False)


if __name__ == "__main__":
    unittest.main()
