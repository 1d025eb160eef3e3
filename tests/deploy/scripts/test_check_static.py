"""packaging/check-static, with the real cargo and C compiler."""

import os
import platform
import subprocess
import tempfile
import unittest
from pathlib import Path

from stand_ins import ROOT

TARGET = f"{platform.machine()}-unknown-linux-gnu"
DEADLINE_S = 120


class CheckStatic(unittest.TestCase):
    def setUp(self) -> None:
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def check(self, linker: str) -> subprocess.CompletedProcess[str]:
        """Runs the script with a linker that is a line of shell."""
        program = self.work / "linker"
        program.write_text(f"#!/bin/sh\n{linker}\n")
        program.chmod(0o755)
        variable = f"CARGO_TARGET_{TARGET.upper().replace('-', '_')}_LINKER"
        return subprocess.run(
            ["packaging/check-static", TARGET, self.work],
            cwd=ROOT, env=os.environ | {variable: str(program)}, capture_output=True, text=True, timeout=DEADLINE_S, check=False,
        )  # fmt: skip

    def test_a_crash_is_reported_until_the_linker_is_mended(self) -> None:
        crashed = self.check('exec cc "$@" -Wl,--entry=0')
        self.assertEqual(crashed.returncode, 1)
        self.assertIn("links static programs that crash", crashed.stderr)

        mended = self.check('exec cc "$@"')
        self.assertEqual((mended.returncode, mended.stderr), (0, ""))

    def test_a_failed_link_shows_the_linkers_error(self) -> None:
        done = self.check("echo no libc.a here >&2; exit 1")
        self.assertEqual(done.returncode, 1)
        self.assertIn("no libc.a here", done.stderr)
        self.assertIn("cannot link a static program", done.stderr.splitlines()[-1])
