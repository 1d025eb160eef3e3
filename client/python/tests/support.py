"""Servers and child processes for the tests."""

import os
import re
import subprocess
import sys
import textwrap
from contextlib import contextmanager
from pathlib import Path

import mokv

from cluster import MEMBERS, Cluster
from sandbox import Sandbox

ROOT = Path(__file__).resolve().parents[3]
README = (ROOT / "client/python/README.md").read_text()
README_BLOCKS = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
# The output of the first block.
[README_OUTPUT] = re.findall(r"```text\n(.*?)```", README, re.DOTALL)
[README_TEST] = (block for block in README_BLOCKS if "mokv_cluster" in block)
# A bound for waits that should end at once. It is generous, because other tests load the machine.
LIMIT_S = 60


class Servers(Cluster):
    """A cluster in its own sandbox, which runs during a `with` statement."""

    def __init__(self, members=MEMBERS, etcd=(), box=None, **options):
        self.box, self.is_etcd = box or Sandbox(), bool(etcd)
        super().__init__(self.box, members, etcd, {"MOKV_SHARDS": "1"}, **options)
        self.variables = {"MOKV_ENDPOINTS": ",".join(self.addresses), "PYTHONPATH": os.environ["PYTHONPATH"]}

    def __enter__(self):
        try:
            return self.launch(limit_s=LIMIT_S)
        except BaseException:
            self.box.__exit__(*sys.exc_info())
            raise

    def __exit__(self, *failure):
        self.box.__exit__(*failure)

    def _is_ready(self, name):
        # Older releases of etcd lack /readyz.
        return self.fetch(name, "/health" if self.is_etcd else "/readyz")

    @contextmanager
    def frozen(self, member):
        """Pauses a member during a block. Unlike the signal alone, it waits until all threads have stopped."""
        with self.box.paused([member]):
            os.waitid(os.P_PID, self.box.processes[member].pid, os.WSTOPPED)
            yield

    def client(self, kind=mokv.Client, **options):
        return kind(self.addresses, **{"decode": True, "timeout": LIMIT_S} | options)

    def command(self, *arguments):
        """Runs the `mokv` command, and returns its output."""
        command = [os.environ["MOKV"], f"--endpoints={','.join(self.addresses)}", f"--timeout={LIMIT_S}s", *arguments]
        return subprocess.check_output(command, cwd=self.box.directory, text=True)

    def leader(self):
        def find():
            rows = map(str.split, self.command("servers").splitlines())
            return next((row[0] for row in rows if row[2] == "leader" and row[0] in self.running()), None)

        return self.box.until("a member leads", find)

    @contextmanager
    def python(self, code):
        """Runs a program that has the client `kv`, and yields its process, with pipes for its input and output."""
        code = f"import mokv\nkv = mokv.Client(decode=True, timeout={LIMIT_S})\n{textwrap.dedent(code)}"
        # The alarm ends a program that hangs, so that reads of its output end too.
        code = f"import signal\nsignal.alarm({LIMIT_S})\n{code}"
        command = [sys.executable, "-u", "-W", "ignore::DeprecationWarning", "-c", code]
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        with subprocess.Popen(command, env=self.variables, text=True, **pipes) as process:
            try:
                yield process
            finally:
                process.kill()

    def output(self, code):
        """Runs such a program to its end, and returns its output. It must succeed without any message."""
        with self.python(code) as process:
            printed, errors = process.communicate(timeout=LIMIT_S)
        assert (process.returncode, errors) == (0, ""), errors
        return printed
