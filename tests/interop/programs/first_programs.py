"""Runs the examples by the commands of the README, and generates Go from kv.proto."""

import os
import shutil
import subprocess
import sys
import unittest
from pathlib import Path

from cluster import Cluster
from manual import DOCS, scripts
from sandbox import Sandbox

# It includes downloads and a first build.
LIMIT_S = 900


class FirstPrograms(unittest.TestCase):
    def setUp(self) -> None:
        self.box = self.enterContext(Sandbox())
        self.cluster = Cluster(self.box).launch()
        self.examples = self.box.directory / "examples"
        shutil.copytree(DOCS.parent / "examples", self.examples, ignore=shutil.ignore_patterns("node_modules", ".venv"))

    def output(self, directory: Path, *command: str) -> str:
        variables = os.environ | {"MOKV_ENDPOINTS": ",".join(self.cluster.addresses), "PYTHONPATH": ""}
        return subprocess.check_output(command, cwd=directory, env=variables, text=True, timeout=LIMIT_S)

    def test_each_example_prints_what_the_manual_shows(self) -> None:
        shown = (DOCS / "clients.md").read_text().split("```text\n")[1].split("```")[0]
        [command] = scripts("../README.md", "Write a program")
        printed = self.output(self.box.directory, *command)
        self.assertEqual(printed.count(shown), len(list(self.examples.iterdir())), printed)

    def test_protoc_generates_go_without_options(self) -> None:
        module = self.examples / "go"
        self.output(module, "go", "build", "google.golang.org/protobuf/cmd/protoc-gen-go")
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "--plugin=./protoc-gen-go"]
        self.output(module, *protoc, f"-I{DOCS.parent}/proto", "--go_out=.", "kv.proto")
        self.assertIn("\npackage api\n", (module / "mokv/api/kv.pb.go").read_text())
        self.output(module, "go", "build", "./mokv/api")


if __name__ == "__main__":
    unittest.main(verbosity=2)
