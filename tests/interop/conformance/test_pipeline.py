"""Runs the example of a pipeline in proto/README.md."""

import pathlib
import shutil
import subprocess
import sys
import tempfile
import unittest

from cluster import Cluster
from manual import scripts
from sandbox import Sandbox

ROOT = pathlib.Path(__file__).parents[3]
SECTION = (ROOT / "proto/README.md").read_text().split("\n## Pipelines\n")[1]


def block(language):
    return SECTION.split(f"```{language}\n")[1].split("```")[0]


class Example(unittest.TestCase):
    def test_the_example_prints_what_the_page_shows(self):
        cluster = Cluster(self.enterContext(Sandbox())).launch()
        with tempfile.TemporaryDirectory() as directory:
            shutil.copytree(ROOT / "proto", f"{directory}/proto")
            for *shell, script in scripts("../proto/README.md", "Generate code for Python"):
                subprocess.run([*shell, script.replace("python3", sys.executable)], cwd=directory, check=True)
            program = block("python").replace("127.0.0.1:8400", cluster.addresses[0])
            printed = subprocess.check_output([sys.executable, "-c", program], cwd=directory, text=True, timeout=60)
        self.assertEqual(printed, block("text"))
