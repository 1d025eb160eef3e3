"""The image for etcd's place, used as a compose file uses etcd's."""

import io
import json
import os
import subprocess
import tarfile
import unittest

from cluster import wait_until
from docker import DEPLOY, LABEL, attempt, docker, inspect


class EtcdImage(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        environment = {**os.environ, "VARIANT": "etcd"}
        built = subprocess.run([DEPLOY / "build"], env=environment, stdout=subprocess.PIPE, text=True, check=True)
        cls.image = built.stdout.splitlines()[-1].split()[0]

    def start(self, *options):
        container = docker("run", "--detach", "--network=none", *LABEL, *options, self.image)
        self.wait_for(container)
        return container

    def wait_for(self, container):
        wait_until(
            lambda: attempt("exec", container, "etcdctl", "endpoint", "health").returncode == 0,
            lambda: f"it is healthy: {attempt('logs', container).stderr}",
        )

    def test_it_has_the_command_and_user_of_etcd(self):
        config = inspect(self.image)["Config"]
        self.assertEqual(config["Cmd"], ["/usr/local/bin/etcd"])
        self.assertFalse(config.get("Entrypoint") or config.get("User"))

    def test_it_follows_its_variables_and_keeps_its_data(self):
        container = self.start("--env=ETCD_NAME=first", "--env=ETCD_DATA_DIR=/etcd-data")
        self.assertIn(", first, ", docker("exec", container, "etcdctl", "member", "list"))
        docker("exec", container, "etcdctl", "put", "greeting", "hello")
        docker("restart", container)
        self.wait_for(container)
        self.assertEqual(docker("exec", container, "etcdctl", "get", "--print-value-only", "greeting"), "hello")

    def test_it_has_mokv_once_and_that_finds_the_server(self):
        container = self.start("--env=ETCD_NAME=first")
        archive = subprocess.run(["docker", "cp", f"{container}:/usr/local/bin", "-"], capture_output=True, check=True)
        with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
            links = {os.path.basename(it.name): it.linkname for it in files if not it.isdir()}
        self.assertEqual(links, {"etcd": "mokv", "etcdctl": "", "etcdutl": "", "mokv": ""})
        self.assertIn("first", docker("exec", container, "mokv", "status"))
        self.assertIn("first.etcd", attempt("exec", container, "mokv", "doctor").stdout)

    def test_its_tools_save_and_check_a_backup(self):
        container = self.start()
        docker("exec", container, "etcdctl", "put", "greeting", "hello")
        docker("exec", container, "etcdctl", "snapshot", "save", "/tmp/backup.db")
        status = docker("exec", container, "etcdutl", "snapshot", "status", "--write-out=json", "/tmp/backup.db")
        self.assertEqual(json.loads(status)["revision"], 2)
