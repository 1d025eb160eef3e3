"""A pattern that selects no Rust test fails its suite, and CI names its slowest tests."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from stand_ins import DEADLINE_S, ROOT

# Lists and runs like Rust's harness. It has the tests NAME::usual and NAME::rare, which is ignored.
HARNESS = """#!/bin/sh
name=$1
shift
case "$*" in
    *--list*--ignored*) echo "$name::rare: test" ;;
    *--list*) printf '%s: test\\n' "$name::rare" "$name::usual" ;;
    *) echo "$name ran with $*"; test "$name" != failing ;;
esac
"""


def run(*command):
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=DEADLINE_S, check=False)


class Selection(unittest.TestCase):
    def setUp(self):
        self.file = Path(self.enterContext(tempfile.TemporaryDirectory())) / "file"

    def select(self, arguments, names=("a", "b")):
        self.file.write_text(HARNESS)
        return run("tests/tools/run-selected", *(f"sh {self.file} {name}" for name in names), "--", *arguments.split())

    def test_each_command_runs_if_each_pattern_matches_in_one_of_them(self):
        for arguments in ("", "a:: b::usual", "--test-threads 4 --skip a::", "rare --ignored", "--exact b::usual"):
            with self.subTest(arguments):
                done = self.select(arguments)
                self.assertEqual((done.returncode, done.stdout), (0, f"a ran with {arguments}\nb ran with {arguments}\n"))

    def test_nothing_runs_if_a_pattern_selects_nothing(self):
        for arguments in ("a:: c::", "--skip c::", "rare", "usual --ignored", "--exact usual", "a:: --skip usual"):
            with self.subTest(arguments):
                done = self.select(arguments)
                self.assertEqual((done.returncode, done.stdout), (1, ""))
                self.assertIn("no test", done.stderr)

    def test_a_failure_of_the_first_command_is_the_result(self):
        self.assertEqual(self.select("usual", ("failing", "b")).returncode, 1)

    def test_the_ten_slowest_tests_are_listed_apart_from_those_in_the_background(self):
        lines = ["== unit (at 1 s)", *(f"test quick_{number} ... ok <{number}.000s>" for number in range(12))]
        lines += ["test noisy ... output of a child", "ok <99.500s>", "test untimed ... ok"]
        lines += ["== wait for rust (at 9 s)", "test starved ... FAILED <500.000s>"]
        self.file.write_text("\n".join(lines) + "\n")

        first, second = (table.splitlines()[1:] for table in run(".ci/slowest", self.file).stdout.strip().split("\n\n"))
        self.assertEqual([row.split()[1] for row in first], ["noisy", *(f"quick_{number}" for number in range(11, 2, -1))])
        self.assertEqual(second, ["  500.0  starved (wait for rust)"])

    def test_a_log_without_times_fails(self):
        self.file.write_text("test untimed ... ok\n")
        self.assertEqual(run(".ci/slowest", self.file).returncode, 1)
