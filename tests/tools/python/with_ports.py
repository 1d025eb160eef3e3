#!/usr/bin/env python3
"""Runs a command with adjacent ports that no other test gets. FIRST_PORT has the first of them.

usage: with_ports.py COUNT COMMAND...
"""

import os
import signal
import sys
from pathlib import Path

from sandbox import Sandbox

if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)

    box = Sandbox(Path.cwd())
    os.environ["FIRST_PORT"] = str(box.port(int(sys.argv[1]), inheritable=True))

    # Python ignores these signals, and the command would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    os.execvp(sys.argv[2], sys.argv[2:])
