"""The image, and one container of it: what is in it, and how it starts and refuses to."""

import io
import json
import os
import subprocess
import tarfile
import tempfile
import unittest

from cluster import client, wait_until
from docker import DEPLOY, IMAGE, LABEL, attempt, confined, docker, inspect

# What Docker puts into every container.
MADE_BY_DOCKER = {"dev", "etc", "proc", "sys", ".dockerenv"}
MAX_IMAGE_BYTES = 16 << 20
ALLOW_IO_URING = f"--security-opt=seccomp={DEPLOY / 'seccomp.json'}"
LITTLE_LOCKED_MEMORY = "--ulimit=memlock=65536"
FALLBACK = "using epoll"


class Image(unittest.TestCase):
    def test_it_is_the_same_when_it_is_built_again(self):
        environment = {**os.environ, "IMAGE": "mokv:built-again"}
        subprocess.run([DEPLOY / "build"], env=environment, capture_output=True, check=True)
        again = inspect("mokv:built-again")["Id"]
        docker("image", "rm", "mokv:built-again")
        self.assertEqual(again, inspect(IMAGE)["Id"])

    def test_it_has_the_binary_and_an_empty_data_directory(self):
        container = docker("create", *LABEL, IMAGE)
        archive = subprocess.run(["docker", "export", container], capture_output=True, check=True).stdout
        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            found = {
                entry.name: (oct(entry.mode & 0o7777), entry.uid, entry.gid)
                for entry in files
                if entry.name.split("/")[0] not in MADE_BY_DOCKER
            }
        self.assertEqual(set(found), {"mokv", "var", "var/lib", "var/lib/mokv"})
        self.assertEqual(found["mokv"], ("0o755", 0, 0))
        self.assertEqual(found["var/lib/mokv"], ("0o755", 65532, 65532))
        self.assertLess(inspect(IMAGE)["Size"], MAX_IMAGE_BYTES)

    def test_it_says_what_it_is(self):
        config = inspect(IMAGE)["Config"]
        self.assertEqual(config["User"], "65532:65532")
        labels = {name.removeprefix("org.opencontainers.image.") for name in config["Labels"]}
        self.assertLessEqual({"version", "revision", "created", "licenses", "title"}, labels)


class Container(unittest.TestCase):
    def run_confined(self, *arguments, options=()):
        return attempt("run", "--rm", *LABEL, *confined(), *options, IMAGE, *arguments)

    def test_confined_it_finds_nothing_in_its_way(self):
        done = self.run_confined("doctor", "-o", "json", options=[ALLOW_IO_URING])
        self.assertEqual(done.returncode, 0, done.stderr)
        outcomes = {check["name"]: check["outcome"] for check in json.loads(done.stdout)}
        self.assertEqual(set(outcomes.values()), {"ok"}, outcomes)

    def serve(self, *options):
        """Runs a server, writes from inside its container, reads from outside, and returns its log."""
        container = docker("run", "--detach", *LABEL, *options, "--publish=127.0.0.1::8400", IMAGE, "--bootstrap")
        # At once: what it has locked counts for the limits of the others.
        self.addCleanup(docker, "rm", "--force", "--volumes", container)
        wait_until(
            lambda: attempt("exec", container, "/mokv", "set", "key", "value").returncode == 0,
            lambda: "the server takes a write",
        )
        answer = client("get", "key", endpoints=docker("port", container, "8400"))
        self.assertEqual(answer.stdout, "value", answer.stderr)
        return attempt("logs", container).stderr

    def deny_io_uring(self):
        """Returns the option for a profile like the default of Docker 25 and later, on any Docker."""
        profile = json.loads((DEPLOY / "seccomp.json").read_text())
        profile["syscalls"] = [rule for rule in profile["syscalls"] if "io_uring_setup" not in rule["names"]]
        file = self.enterContext(tempfile.NamedTemporaryFile("w", suffix=".json"))
        json.dump(profile, file)
        file.flush()
        return f"--security-opt=seccomp={file.name}"

    def test_it_serves_without_any_option(self):
        self.serve()

    def test_with_its_profile_it_serves_on_io_uring(self):
        self.assertNotIn(FALLBACK, self.serve(*confined(), ALLOW_IO_URING))

    def test_without_io_uring_it_serves_on_epoll(self):
        log = self.serve(*confined(), self.deny_io_uring())
        self.assertEqual(log.count(FALLBACK), 1, log)

    def test_with_too_little_locked_memory_it_serves_on_epoll(self):
        log = self.serve(*confined(), ALLOW_IO_URING, LITTLE_LOCKED_MEMORY)
        self.assertEqual(log.count(FALLBACK), 1, log)

    def test_without_io_uring_doctor_passes(self):
        done = self.run_confined("doctor", options=[self.deny_io_uring()])
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_without_io_uring_it_says_what_to_allow(self):
        done = self.run_confined("--io=uring", options=[self.deny_io_uring()])
        self.assertEqual(done.returncode, 1, done.stderr)
        for words in ("a seccomp profile forbids it", "io_uring_setup, io_uring_enter and io_uring_register"):
            self.assertIn(words, done.stderr)

    def test_with_too_little_locked_memory_it_says_what_to_raise(self):
        done = self.run_confined("--io=uring", options=[ALLOW_IO_URING, LITTLE_LOCKED_MEMORY])
        self.assertEqual(done.returncode, 1, done.stderr)
        for words in ("memlock: the limit is 64 KiB, and 512 KiB are needed", "--ulimit memlock=-1 in Docker"):
            self.assertIn(words, done.stderr)

    def test_where_it_may_not_write_it_says_which_directory(self):
        done = self.run_confined(options=["--tmpfs=/var/lib/mokv:ro"])
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertIn("/var/lib/mokv", done.stderr)


if __name__ == "__main__":
    unittest.main()
