"""Checks the values that fit the chart to a cluster: settings, scheduling, users, and other programs' rules."""

import json
import os
import subprocess
import unittest

import yaml

from rendering import EVERYTHING, EXTRAS, Refused, render
from test_released import RELEASED, member, render_reusing
from values import CHART, settings

TLS = {"enabled": True, "certManager": {"enabled": True, "issuerRef": {"name": "ca"}}, "adminNames": ["a"]}
AUTH = {"apply": True, "existingSecret": "passwords"}


def pods(objects):
    """Returns the pod or the pod template of each kind of object that has one."""
    found = {}
    for (kind, _), item in objects.items():
        owner = item.get("spec", {}).get("jobTemplate", item)
        if pod := item if kind == "Pod" else owner.get("spec", {}).get("template"):
            found[kind] = pod
    return found


class Settings(unittest.TestCase):
    def test_the_server_reads_each_kind_of_value(self):
        config = {"max-request-bytes": 4194304, "quota-bytes": "2Gi", "console": False, "leader-priority": 0}
        config |= {"host-whitelist": ["a.test", "b.test"], "audit-log": "/a: #b", "heal-timeout": None}
        flags = set(member(render({"config": config}))["args"]) - set(member(render())["args"])
        command = [os.environ["MOKV"], "config", "--output=json", *flags]
        shown = json.loads(subprocess.run(command, capture_output=True, check=True, timeout=60).stdout)
        expected = {"max-request-bytes": "4194304", "quota-bytes": "2147483648", "console": "false"}
        expected |= {"leader-priority": "0", "host-whitelist": "a.test,b.test", "audit-log": "/a: #b"}
        self.assertEqual({it["name"]: it["value"] for it in shown if it["source"] != "default"}, expected)

    def test_clients_may_be_free_to_show_a_certificate(self):
        container = member(render({"tls": TLS | {"clientCertAuth": "optional"}}))
        self.assertIn("--tls-client-cert-auth=optional", container["args"])
        self.assertIn({"name": "MOKV_CERT", "value": "/etc/mokv/tls/tls.crt"}, container["env"])

    def test_probes_use_http_because_a_starting_server_holds_grpc_clients(self):
        probes = [probe for name, probe in member(render(EVERYTHING)).items() if name.endswith("Probe")]
        self.assertEqual([probe["httpGet"]["port"] for probe in probes], ["metrics"] * 3)

    def test_only_the_name_of_the_pod_is_expanded(self):
        flags = member(render({"config": {"audit-log": "/$(HOME)/$(POD_NAME)"}, "listenIP": "::"}))["args"]
        self.assertIn("--audit-log=/$$(HOME)/$(POD_NAME)", flags)
        self.assertIn("--listen-ip=::", flags)

    def test_a_setting_is_either_the_charts_or_free(self):
        container = member(render({"tls": TLS, "io": "epoll", "finishUpgradeAfter": "1h", "auth": AUTH}))
        used = {flag[2:].split("=")[0] for flag in container["args"]}
        used |= {it["name"].removeprefix("MOKV_").lower().replace("_", "-") for it in container["env"]}
        table = (CHART / "templates/_checks.tpl").read_text().split('"mokv.ownSettings" -}}')[1].split("{{")[0]
        self.assertEqual(set(yaml.safe_load(table)), used & settings().keys())
        free = settings().keys() - used - {"bootstrap", "force-new-cluster", "non-voter", "confirm-joins"}
        flags = member(render({"config": dict.fromkeys(free, 1)}))["args"]
        self.assertLessEqual({f"--{name}=1" for name in free}, set(flags))

    def test_conflicts_are_refused_with_advice(self):
        for values, text in [
            ({"config": {"rpc-port": 2379}}, "config.rpc-port: .* Use the value rpcPort"),
            ({"config": {"data-dir": "/data"}}, "config.data-dir: the chart sets this"),
            ({"config": {"bootstrap": True}}, "config.bootstrap: each pod"),
            ({"config": {"non-voter": True}}, "needs voters"),
            ({"config": {"confirm-joins": True}}, "could not join"),
            ({"extraEnv": [{"name": "MOKV_FORCE_NEW_CLUSTER", "value": "1"}]}, "lost-majority.md"),
            ({"config": {"await-auth": True}}, "Use the value auth.apply"),
            ({"config": {"tls-client-cert-auth": "optional"}}, "Use the value tls.clientCertAuth"),
            ({"auth": {"quotas": {"a/": 1}}}, "auth.quotas: nothing would set them"),
            ({"auth": {"apply": True}}, "auth.existingSecret"),
            ({"auth": {"users": {"shop": {}}}}, "Set auth.apply"),
            ({"auth": AUTH | {"user": "chart"}}, "needs the user root"),
            ({"auth": AUTH | {"users": {"root": {}}}}, "this is auth.user"),
        ]:
            with self.subTest(values), self.assertRaisesRegex(Refused, text):
                render(values)

    def test_the_server_chooses_its_executors_under_a_cpu_limit(self):
        self.assertNotIn("--shards", str(member(render({"resources": {"limits": {"cpu": 16}}}))["args"]))


OPEN_SERVICE = {"service": {"type": "LoadBalancer"}}


class LoadBalancer(unittest.TestCase):
    REFUSAL = "service.loadBalancerSourceRanges: .* List your clients' ranges"

    def test_ranges_are_required_unless_each_client_needs_tls_and_a_login(self):
        for values in [
            {},
            {"service": {"type": "LoadBalancer", "loadBalancerSourceRanges": None}},
            {"auth": AUTH},
            {"tls": TLS},
            {"tls": TLS, "auth": {"existingSecret": "root"}},
            {"tls": TLS | {"allowPlaintext": True}, "auth": AUTH},
        ]:
            with self.subTest(values), self.assertRaisesRegex(Refused, self.REFUSAL):
                render(OPEN_SERVICE | values)

        service = render(OPEN_SERVICE | {"tls": TLS, "auth": AUTH})["Service", "kv-mokv"]["spec"]
        self.assertEqual((service["type"], service.get("loadBalancerSourceRanges")), ("LoadBalancer", None))

    def test_only_a_load_balancer_gets_the_ranges(self):
        ranges = ["0.0.0.0/0", "::/0", "192.168.7.1/32", "2001:db8::/128"]
        for kind, expected in [("LoadBalancer", {"kv-mokv": ranges}), ("NodePort", {}), ("ClusterIP", {})]:
            with self.subTest(kind):
                objects = render({"service": {"type": kind, "loadBalancerSourceRanges": ranges}})
                specs = {key[1]: item["spec"] for key, item in objects.items() if key[0] == "Service"}
                field = "loadBalancerSourceRanges"
                self.assertEqual({name: spec[field] for name, spec in specs.items() if field in spec}, expected)

    def test_other_types_need_no_ranges(self):
        self.assertEqual(render({"service": {"type": "NodePort"}})["Service", "kv-mokv"]["spec"]["type"], "NodePort")

    def test_reused_values_follow_the_same_rule(self):
        limited = {"service": {"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]}}
        for file in RELEASED:
            with self.subTest(file.stem):
                with self.assertRaisesRegex(Refused, self.REFUSAL):
                    render_reusing(file, OPEN_SERVICE)
                service = render_reusing(file, limited)["Service", "kv-mokv"]["spec"]
                self.assertEqual(service["loadBalancerSourceRanges"], ["10.0.0.0/8"])


class Users(unittest.TestCase):
    def ordinary_job(self, values):
        jobs = [item for (kind, _), item in render({"auth": AUTH} | values).items() if kind == "Job"]
        [job] = [job for job in jobs if "helm.sh/hook" not in job["metadata"].get("annotations", {})]
        return job

    def test_only_members_whose_job_turns_access_control_on_wait_for_it(self):
        variable = {"name": "MOKV_AWAIT_AUTH", "value": "true"}
        self.assertIn(variable, member(render({"auth": AUTH}))["env"])
        self.assertNotIn(variable, member(render({"auth": AUTH | {"apply": False}}))["env"])

    def test_any_server_may_join_only_behind_the_network_policy(self):
        self.assertIn({"name": "MOKV_OPEN_JOINS", "value": "true"}, member(render({"auth": AUTH}))["env"])

        # A new pod is then expected because a seed resolves to it, even before it is ready.
        objects = render({"auth": AUTH, "networkPolicy": {"enabled": False}})
        self.assertNotIn("OPEN_JOINS", str(member(objects)))
        self.assertIn("--start-join-addrs=kv-mokv-headless.shop.svc.cluster.local:8401,", str(member(objects)["args"]))
        self.assertTrue(objects["Service", "kv-mokv-headless"]["spec"]["publishNotReadyAddresses"])

    def test_the_first_job_is_no_hook_and_stays(self):
        job, hook = self.ordinary_job({}), render({"auth": AUTH})["Job", "kv-mokv-auth"]
        self.assertEqual(job["spec"]["template"], hook["spec"]["template"])
        self.assertNotIn("ttlSecondsAfterFinished", job["spec"])

    def test_the_first_job_gets_another_name_exactly_if_it_must_run_again(self):
        changes = [{}, {"replicas": 5}, {"image": {"tag": "two"}}, {"tls": TLS}, {"jobs": {"podLabels": {"a": "b"}}}]
        changes.append({"auth": AUTH | {"roles": {"app": [{"access": "read", "prefix": "app/"}]}}})
        names = {self.ordinary_job(values)["metadata"]["name"] for values in changes}
        self.assertEqual(len(names), len(changes))
        self.assertEqual(self.ordinary_job({"logLevel": "debug"}), self.ordinary_job({}))

    def test_quotas_follow_the_users_in_a_hook_of_their_own_and_change_nothing_else(self):
        before, after = render({"auth": AUTH}), render({"auth": AUTH | {"quotas": {"shop/": "1Mi"}}})
        hooks = [after["Job", "kv-mokv-auth"], after.pop(("Job", "kv-mokv-quotas"))]
        users, quotas = (int(hook["metadata"]["annotations"]["helm.sh/hook-weight"]) for hook in hooks)
        self.assertLess(users, quotas)
        del after["ConfigMap", "kv-mokv-auth"]["data"]["quotas.yaml"]
        self.assertEqual(after, before)

    def test_scaling_restarts_no_member(self):
        before, after = (render({"auth": AUTH, "replicas": count})["StatefulSet", "kv-mokv"] for count in [3, 5])
        self.assertEqual(before["spec"]["template"], after["spec"]["template"])


class Platforms(unittest.TestCase):
    def test_every_pod_has_requests_scheduling_and_the_digest_and_needs_no_fixed_user(self):
        digest, nodes = "sha256:" + "a" * 64, {"preferredDuringSchedulingIgnoredDuringExecution": []}
        values = {"image": {"digest": digest}, "affinity": {"nodeAffinity": nodes}, "podSecurityContext": None}
        found = pods(render(EVERYTHING | values))
        self.assertEqual(len(found), 6)
        for kind, pod in found.items():
            with self.subTest(kind):
                [container] = pod["spec"]["containers"]
                self.assertEqual(container["resources"]["requests"].keys(), {"cpu", "memory"})
                self.assertTrue(container["image"].endswith(f"@{digest}"))
                self.assertEqual(pod["spec"]["affinity"]["nodeAffinity"], nodes)
                self.assertNotIn("65532", str(pod))
                for name in ["nodeSelector", "tolerations", "priorityClassName"]:
                    self.assertEqual(pod["spec"][name], EVERYTHING[name])

    def test_pods_have_their_extras_and_pass_the_network_policy(self):
        objects = render(EVERYTHING)
        found, peers = pods(objects), objects["NetworkPolicy", "kv-mokv"]["spec"]["ingress"][1]["from"]
        for kind in found.keys() - {"DaemonSet"}:
            labels, annotations = (found[kind]["metadata"][name] for name in ["labels", "annotations"])
            self.assertEqual((labels["team"], annotations["note"]), ("shop", "hello"), kind)
            self.assertTrue(any(it["podSelector"]["matchLabels"].items() <= labels.items() for it in peers), kind)
        for spec in [found["StatefulSet"]["spec"], found["Deployment"]["spec"]]:
            self.assertEqual(spec["volumes"][-1:], EXTRAS["extraVolumes"])
            self.assertEqual(spec["containers"][0]["env"][-1:], EXTRAS["extraEnv"])
            self.assertEqual(spec["containers"][0]["volumeMounts"][-1:], EXTRAS["extraVolumeMounts"])

    def test_a_secret_alone_enables_nothing(self):
        self.assertNotIn("Job", pods(render({"auth": {"existingSecret": "root"}})))

    def test_istio_argo_cd_drains_and_short_names_find_their_fields(self):
        specs = {key: item.get("spec") for key, item in render({"tls": TLS}).items()}
        for name in ["kv-mokv", "kv-mokv-headless"]:
            self.assertEqual(specs["Service", name]["ports"][0]["appProtocol"], "tls")
        [claim] = specs["StatefulSet", "kv-mokv"]["volumeClaimTemplates"]
        self.assertEqual((claim["apiVersion"], claim["kind"]), ("v1", "PersistentVolumeClaim"))
        self.assertEqual(specs["PodDisruptionBudget", "kv-mokv"]["unhealthyPodEvictionPolicy"], "AlwaysAllow")
        self.assertIn("kv-mokv", specs["Certificate", "kv-mokv"]["dnsNames"])

    def test_only_a_name_that_is_too_long_is_shortened(self):
        keys = [key for length in [40, 41, 53] for key in render(EVERYTHING, release="r" * length)]
        self.assertLessEqual(max(len(name) for _, name in keys), 63)
        backups = {name for kind, name in keys if kind == "CronJob"}
        self.assertEqual([len(name) for name in backups], [52] * 3)
        self.assertIn("r" * 40 + "-mokv-backup", backups)
