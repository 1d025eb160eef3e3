"""What the chart tells the server: that the binary the variable MOKV names understands it."""

import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from cluster import Cluster
from rendering import render
from sandbox import Sandbox


def help_of(*command):
    done = subprocess.run(
        [os.environ["MOKV"], *command, "--help"],
        capture_output=True,
        check=True,
        text=True,
        timeout=60,
    )
    return done.stdout


class Server(unittest.TestCase):
    def setUp(self):
        volume = {"persistentVolumeClaim": {"claimName": "backups"}}
        saved = {"enabled": True, "volume": volume}
        objects = render({"backup": saved, "archive": saved, "auth": {"existingSecret": "root", "apply": True}})
        (self.member,) = objects["StatefulSet", "kv-mokv"]["spec"]["template"]["spec"]["containers"]
        test = objects["Pod", "kv-mokv-test"]["spec"]
        job = objects["CronJob", "kv-mokv-backup"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
        self.commands = [
            [*self.member["command"], *self.member["args"]],
            self.member["lifecycle"]["preStop"]["exec"]["command"],
            test["containers"][0]["command"],
            job["containers"][0]["command"],
            objects["Deployment", "kv-mokv-archive"]["spec"]["template"]["spec"]["containers"][0]["command"],
            objects["Job", "kv-mokv-auth"]["spec"]["template"]["spec"]["containers"][0]["command"],
        ]

    def test_every_command_and_flag_is_one_of_the_binarys(self):
        for binary, command, *arguments in self.commands:
            self.assertEqual(binary, "/mokv")
            words = [command, arguments[0]] if command in ("snapshot", "archive", "auth") else [command]
            known = help_of(*words)
            for flag in (argument for argument in arguments if argument.startswith("--")):
                with self.subTest(command=command, flag=flag):
                    self.assertRegex(known, rf"(?m)^ +(-\w, )?{flag.split('=')[0]}\b")

    def test_every_variable_is_one_of_the_binarys(self):
        known = help_of("serve") + help_of("pre-stop")
        for variable in self.member["env"]:
            if variable["name"].startswith("MOKV_"):
                self.assertRegex(known, rf"\[env: {variable['name']}\b")

    def test_the_server_and_commands_in_its_pod_use_one_directory_of_the_volume(self):
        for value, below in [("", ""), ("data", "/data"), ("etcd/default.etcd/", "/etcd/default.etcd")]:
            pod = render({"dataSubdirectory": value})["StatefulSet", "kv-mokv"]["spec"]["template"]["spec"]
            (member,) = pod["containers"]
            self.assertIn({"name": "data", "mountPath": "/var/lib/mokv"}, member["volumeMounts"])
            self.assertIn(f"--data-dir=/var/lib/mokv{below}", member["args"])
            self.assertIn({"name": "MOKV_DATA_DIR", "value": f"/var/lib/mokv{below}"}, member["env"])


class Team(unittest.TestCase):
    def test_the_hooks_give_a_new_cluster_its_users_and_quotas(self):
        auth = {"apply": True, "existingSecret": "passwords", "users": {"shop": {"passwordKey": "password"}}}
        quotas = {"shop/": "1.5Mi", "a&b: #": 10737418240, "007": 1e9, "logs/": "2 GB"}
        objects = render({"auth": auth | {"quotas": quotas}})

        # This directory stands for /etc/mokv.
        etc = Path(self.enterContext(tempfile.TemporaryDirectory()))
        files = {f"users/{name}": text for name, text in objects["ConfigMap", "kv-mokv-auth"]["data"].items()}
        for name, text in (files | {"passwords/password": "secret"}).items():
            (etc / name).parent.mkdir(exist_ok=True)
            (etc / name).write_text(text.replace("/etc/mokv", str(etc)))
        cluster = Cluster(self.enterContext(Sandbox()), ["only"], variables={"MOKV_AWAIT_AUTH": "true"}).launch()

        def mokv(*arguments: str) -> str:
            command = [os.environ["MOKV"], *arguments, f"--endpoints={cluster.addresses[0]}", "--user=root:secret"]
            return subprocess.run(command, stdout=subprocess.PIPE, check=True, text=True, timeout=180).stdout

        for job in ["kv-mokv-auth", "kv-mokv-quotas"]:
            _, *arguments = objects["Job", job]["spec"]["template"]["spec"]["containers"][0]["command"]
            mokv(*(it.replace("/etc/mokv", str(etc)) for it in arguments[: arguments.index("--endpoints")]))

        self.assertIn("shop", mokv("user", "list", "--timeout=2m"))
        listed = json.loads(mokv("quota", "list", "--output=json", "--timeout=2m"))
        expected = {"shop/": 3 << 19, "a&b: #": 10 << 30, "007": 10**9, "logs/": 2 * 10**9}
        self.assertEqual({it["prefix"]: it["quota_bytes"] for it in listed}, expected)


if __name__ == "__main__":
    unittest.main()
