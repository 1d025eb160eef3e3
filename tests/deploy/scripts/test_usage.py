"""The scripts that people run explain themselves."""

import subprocess
import unittest

from stand_ins import DEADLINE_S, ROOT

PARTS_OF_NODES = ("tests/deploy/kubernetes/bin/systemctl", "tests/deploy/kubernetes/node")


def run(*command):
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=DEADLINE_S, check=False)


class Usage(unittest.TestCase):
    def test_each_script_prints_its_first_comment_for_help(self):
        # Users copy the examples, so these cannot depend on script.sh.
        found = run("git", "grep", "-l", "^#!/usr/bin/env bash", "--", ":!examples")
        scripts = set(found.stdout.split()).difference(PARTS_OF_NODES)
        self.assertIn("jepsen/run", scripts)
        for script in scripts:
            with self.subTest(script):
                text = (ROOT / script).read_text()
                self.assertIn("/script.sh", text)
                done = run(ROOT / script, "--help")
                self.assertEqual((done.returncode, done.stdout.splitlines()[0]), (0, text.splitlines()[1][2:]))

    def test_missing_arguments_get_the_usage(self):
        done = run(ROOT / "jepsen/run", "mokv")
        self.assertEqual(done.returncode, 2)
        self.assertIn("usage: run MOKV_BINARY DIRECTORY", done.stderr)
