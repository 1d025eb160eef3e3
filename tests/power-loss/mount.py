"""Mounts a new filesystem with slow flushes, prints its path, and unmounts it at the end of the input.

usage: mount.py ext4|xfs DIRECTORY
"""

import sys
from pathlib import Path

from device import Device

directory = Path(sys.argv[2])
path = directory / "mounted"
path.mkdir()
with Device(directory, sys.argv[1]).recording(path):
    print(path, flush=True)
    sys.stdin.read()
