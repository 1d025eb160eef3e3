""".ci/cache.sh: an entry is kept only while it is whole, and no state of the cache fails a run."""

import fcntl
import os
import pathlib
import shutil
import subprocess
import tempfile
import time
import unittest

from stand_ins import DEADLINE_S, ROOT

# Opens an entry, prints what it has, fills it, and seals it unless the run is killed.
RUN = """
set -euo pipefail
source .ci/cache.sh
cache_lock "$1/cache" "$1/fallback"
cache_open ENTRY tool <<<"$2"
echo "has: $(ls "$ENTRY" | xargs)"
[[ -e $ENTRY/program ]] || { echo built >"$ENTRY/program"; chmod 755 "$ENTRY/program"; ln -s program "$ENTRY/link"; }
[[ $3 == killed ]] || cache_seal "$ENTRY"
"""
EMPTY, WHOLE = "has: ", "has: link program"


def relink(entry):
    (entry / "link").unlink()
    (entry / "link").symlink_to("other")


def replace_by_file(entry):
    shutil.rmtree(entry)
    entry.write_text("")


def replace_seal_by_directory(entry):
    entry.with_suffix(".seal").unlink()
    entry.with_suffix(".seal").mkdir()


DAMAGE = {
    "changed": lambda entry: (entry / "program").write_text("burnt\n"),
    "truncated": lambda entry: (entry / "program").write_text(""),
    "missing": lambda entry: (entry / "link").unlink(),
    "added": lambda entry: (entry / "stray").write_text(""),
    "mode": lambda entry: (entry / "program").chmod(0o644),
    "read-only": lambda entry: entry.chmod(0o555),
    "link": relink,
    "no directory": replace_by_file,
    "no seal": lambda entry: entry.with_suffix(".seal").unlink(),
    "empty seal": lambda entry: entry.with_suffix(".seal").write_text(""),
    "unreadable seal": replace_seal_by_directory,
}


class Cache(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.top = pathlib.Path(directory.name)
        self.cache = self.top / "cache"

    def run_ci(self, version="1", end="sealed"):
        """Returns what the run found in its entry."""
        command = ["bash", "-c", RUN, "bash", self.top, version, end]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout.splitlines()[-1]

    def entries(self):
        return [path for path in self.cache.glob("tool-*") if not path.suffix]

    def test_an_entry_is_kept_for_its_version(self):
        self.assertEqual([self.run_ci(version) for version in "1121"], [EMPTY, WHOLE, EMPTY, WHOLE])

    def test_a_damaged_entry_is_emptied_and_filled_again(self):
        self.run_ci()
        for kind, damage in DAMAGE.items():
            with self.subTest(kind):
                damage(self.entries()[0])
                self.assertEqual([self.run_ci(), self.run_ci()], [EMPTY, WHOLE])

    def test_the_work_of_a_killed_run_is_not_trusted(self):
        self.run_ci(end="killed")
        self.assertEqual(self.run_ci(), EMPTY)

    def test_a_cache_in_use_is_left_alone(self):
        self.run_ci()
        with (self.cache / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self.assertEqual(self.run_ci(), EMPTY)
        self.assertEqual(self.run_ci(), WHOLE)

    def test_a_run_needs_no_writable_cache(self):
        self.cache.write_text("not a directory")
        self.assertEqual(self.run_ci(), EMPTY)

    def test_only_unused_entries_expire(self):
        self.run_ci("1")
        self.run_ci("2")
        long_ago = time.time() - 30 * 86400
        for entry in self.entries():
            os.utime(entry, (long_ago, long_ago))
        self.assertEqual(self.run_ci("1"), WHOLE)
        self.assertEqual(len(list(self.cache.glob("tool-*"))), 2, "one entry and its seal")
