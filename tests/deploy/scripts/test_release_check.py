"""packaging/release-check, with the real git and make, in a repository whose suites are trivial."""

import datetime
import os
import pathlib
import subprocess
import tempfile
import unittest

from stand_ins import DEADLINE_S, ROOT

MAKEFILE = """
SHELL = /bin/bash
.RECIPEPREFIX = >
dist:
> @echo $@ >>ran; mkdir -p target/dist release; $(MEANWHILE)
> @echo "echo commit: $$(git rev-parse HEAD)" >release/mokv; chmod +x release/mokv
> @echo another build >>release/builds
> @tar -czf target/dist/mokv-1-linux.tar.gz release
good: dist
> @echo $@ >>ran; test "$$($(MOKV_BINARY))" = "commit: $(DIST_COMMIT)"
age:
> @echo $@ >>ran; test -z "$(MOKV_BINARY)$(AGE_ARGS)"
bad:
> @echo $@ >>ran; test -e fixed
replacing:
> @echo other >target/dist/mokv-1-linux.tar.gz
unable:
> @echo it needs root >&2; exit 77
interrupted:
> @echo $@ >>ran; test -e fixed || exec bash suite
first second third:
> @echo $@ >>ran
slow:
> @sleep 1
sender:
> @chrt --pid $$$$ >pipe
receiver:
> @grep -q SCHED_IDLE pipe && chrt --pid $$$$ | grep -q SCHED_OTHER
blocked:
> @exec cat pipe
endless:
> @exec tail --follow /dev/null 8>pipe 8>&-
"""
# Has release-check, the leader of its session, signalled. Its cleanup takes time, and forgets a process.
# That process starts before the trap is set: a child that is signalled right after its fork runs the trap too.
SUITE = """
exec 9>lock; flock 9
read -r < <(trap '' INT; echo; exec sleep 600)
trap 'sleep 0.2; echo cleanup >>ran' EXIT
read -r _ _ _ _ _ leader _ </proc/self/stat
bash -c "kill -$SIGNAL $leader; exec sleep 600"
"""


class ReleaseCheck(unittest.TestCase):
    def setUp(self):
        self.root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.git("init")
        self.git("config", "user.name", "test")
        self.git("config", "user.email", "test@localhost")
        self.commit("Makefile", MAKEFILE)
        self.first = self.commit("src", "1")

    def run_here(self, *command, **variables):
        return subprocess.run(
            command, cwd=self.root, env={"PATH": os.environ["PATH"], **variables},
            capture_output=True, text=True, timeout=DEADLINE_S, start_new_session=True, check=False,
        )  # fmt: skip

    def git(self, *arguments):
        done = self.run_here("git", *arguments)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def commit(self, name, text):
        (self.root / name).write_text(text)
        self.git("add", name)
        self.git("commit", "-m", name)
        return self.git("rev-parse", "HEAD")[:10]

    def check(self, suites, *options, **variables):
        """Returns the exit code and the targets that ran, and sets the table and the durations."""
        (self.root / "ran").write_text("")
        # A shell cannot trap a signal that it inherits as ignored.
        script = "env", "--default-signal", ROOT / "packaging/release-check"
        done = self.run_here(*script, *options, "results", *suites.split(), **variables)
        rows = [[cell.strip() for cell in line.split("|")] for line in done.stdout.splitlines() if line[:1] == "|"]
        self.table = {row[1]: (row[2], row[4]) for row in rows}
        self.seconds = {row[1]: row[3] for row in rows}
        return done.returncode, (self.root / "ran").read_text().split()

    def rotate(self, suites, minutes, **variables):
        return self.check(suites, "--rotate", "record", str(minutes), **variables)

    def recorded(self):
        return [line.split() for line in (self.root / "record").read_text().splitlines()]

    def test_it_goes_on_after_a_failure_and_repeats_only_that(self):
        self.assertEqual(self.check("bad unable good"), (1, ["dist", "bad", "good"]))
        self.assertEqual(self.table["good"], (self.first, "passed"))
        self.assertEqual(self.table["unable"][1], "not run: it needs root")
        self.assertRegex(self.table["bad"][1], "^failed: see .*/bad.log$")
        self.commit("fixed", "")
        self.assertEqual(self.check("bad unable good"), (1, ["bad"]))
        self.assertEqual(self.check("bad good"), (0, []))

    def test_it_resumes_at_the_suite_that_was_interrupted(self):
        self.commit("suite", SUITE)
        self.assertEqual(self.check("good")[0], 0)
        for signal, code in ("HUP", 129), ("INT", 130), ("TERM", 143):
            self.assertEqual(self.check("good interrupted bad", SIGNAL=signal), (code, ["interrupted", "cleanup"]))
            self.assertEqual(self.run_here("flock", "lock", "true").returncode, 0)
        self.assertEqual(self.table["interrupted"][1], "not run: interrupted")
        self.assertEqual(self.table["bad"], ("-", "not run: not started"))
        self.commit("fixed", "")
        self.assertEqual(self.check("good interrupted bad"), (0, ["interrupted", "bad"]))

    def test_a_change_of_the_sources_outdates_all_results(self):
        self.commit("fixed", "")
        self.assertEqual(self.check("good bad")[0], 0)
        (self.root / "src").write_text("2")
        self.assertEqual(self.check("good bad"), (77, []))
        second = self.commit("src", "2")
        self.assertEqual(self.check("good bad", CHECKS=""), (1, []))
        self.assertEqual(self.check("good bad", CHECKS="good"), (0, ["dist", "good"]))
        self.assertEqual(self.table["good"], (second, "passed"))
        self.assertEqual(self.table["bad"][1], "not run: the release has changed since")

    def test_another_build_outdates_all_results(self):
        self.assertEqual(self.check("good")[0], 0)
        self.assertEqual(self.check("good", CHECKS=""), (0, []))
        self.assertEqual(self.check("good", CHECKS="dist"), (0, ["dist"]))
        (self.root / "target/dist/mokv-1-linux.tar.gz").unlink()
        self.assertEqual(self.check("good"), (0, ["dist", "good"]))

    def test_files_that_are_replaced_during_a_suite_have_not_passed_it(self):
        self.assertEqual(self.check("replacing", CHECKS="replacing")[0], 1)
        self.assertEqual(self.table["replacing"][1], "not run: the release has changed since")

    def test_a_commit_during_the_build_is_that_of_the_results(self):
        self.assertEqual(self.check("good", MEANWHILE="git commit --allow-empty -m later"), (0, ["dist", "good"]))
        self.assertEqual(self.table["good"], (self.git("rev-parse", "HEAD")[:10], "passed"))
        self.assertNotEqual(self.table["good"][0], self.first)

    def test_an_edit_during_the_build_fails_it_even_if_it_is_undone(self):
        self.assertEqual(self.check("good", MEANWHILE="echo 2 >src; git checkout src"), (1, ["dist"]))
        self.assertRegex(self.table["dist"][1], "^failed")

    def test_the_flags_of_make_hide_no_failure(self):
        self.assertEqual(self.check("bad", MAKEFLAGS="i", GNUMAKEFLAGS="-i")[0], 1)

    def test_age_runs_in_full_on_a_server_that_it_builds(self):
        self.assertEqual(self.check("age", MOKV_BINARY="other", AGE_ARGS="--months=5"), (0, ["dist", "age"]))

    def test_no_suite_runs_without_a_release(self):
        self.commit("Makefile", MAKEFILE.replace("$(MEANWHILE)", "exit 1"))
        self.assertEqual(self.check("good"), (1, ["dist"]))

    def test_a_background_suite_runs_concurrently_and_at_idle_priority(self):
        # Each of the two suites blocks until the other has opened the pipe.
        os.mkfifo(self.root / "pipe")
        self.assertEqual(self.check("sender receiver", "--background", "sender")[0], 0)

    def test_a_failure_in_the_background_fails_the_run_and_stops_no_other_suite(self):
        self.assertEqual(self.check("good")[0], 0)
        self.assertEqual(self.check("bad first", "--background", "bad first"), (1, ["bad", "first"]))
        self.assertEqual(self.table["first"], (self.first, "passed"))

    def test_the_background_runs_during_the_build_and_its_results_last_until_the_sources_change(self):
        os.mkfifo(self.root / "pipe")
        self.assertEqual(self.check("sender", "--background", "sender", MEANWHILE="cat pipe"), (0, ["dist"]))
        self.assertEqual(self.check("sender", CHECKS="dist"), (0, ["dist"]))
        self.assertEqual(self.table["sender"], (self.first, "passed"))
        self.commit("src", "2")
        self.assertEqual(self.check("sender", CHECKS="dist"), (0, ["dist"]))
        self.assertEqual(self.table["sender"][1], "not run: the release has changed since")

    def test_a_failed_build_interrupts_the_background(self):
        os.mkfifo(self.root / "pipe")
        done = self.check("endless", "--background", "endless", MEANWHILE="cat pipe; exit 1")
        self.assertEqual(done, (1, ["dist"]))
        self.assertEqual(self.table["endless"][1], "not run: interrupted")

    def test_a_signal_interrupts_the_foreground_and_the_background(self):
        os.mkfifo(self.root / "pipe")
        # The signal is sent once `blocked` has opened the pipe.
        self.commit("suite", "exec 8>pipe" + SUITE)
        done = self.check("blocked first interrupted", "--background", "blocked first", SIGNAL="TERM")
        self.assertEqual(done, (143, ["dist", "interrupted", "cleanup"]))
        self.assertEqual(self.table["blocked"][1], "not run: interrupted")

    def test_the_rotation_runs_the_oldest_first_and_records_only_passes(self):
        self.commit("record", "# comment\nsecond 2020-01-01 -\nbad 2020-01-02 5\nremoved 2020-01-03 5\nfirst 2020-01-04 5\n")
        self.assertEqual(self.rotate("first second third bad", 60), (1, ["dist", "third", "second", "bad", "first"]))
        self.assertEqual([line[0] for line in self.recorded()], ["#", "bad", "removed", "third", "second", "first"])
        self.assertEqual(self.recorded()[1], ["bad", "2020-01-02", "5"])
        self.assertEqual(self.rotate("first second third bad", 60), (1, ["bad"]))

    def test_the_rotation_postpones_what_exceeds_its_budget_except_the_oldest_suite(self):
        self.commit("record", "first 2020-01-01 999\nsecond 2020-01-02 999\nthird 2020-01-03 1\n")
        self.assertEqual(self.rotate("first second third", 10), (0, ["dist", "first", "third"]))
        self.assertEqual(self.rotate("first second third good bad", 0), (0, ["good"]))
        self.assertEqual(self.rotate("first second third", 0, CHECKS="first second"), (0, ["first", "second"]))
        self.assertEqual([line[0] for line in self.recorded()], ["third", "good", "first", "second"])

    def test_the_date_and_the_duration_of_a_pass_are_recorded(self):
        self.commit("record", "")
        yesterday = datetime.date.today() - datetime.timedelta(days=1)
        self.assertEqual(self.rotate("slow", 1)[0], 0)
        [(suite, date, seconds)] = self.recorded()
        self.assertEqual((suite, seconds), ("slow", self.seconds["slow"]))
        self.assertGreaterEqual(datetime.date.fromisoformat(date), yesterday)
        self.assertGreaterEqual(int(seconds), 1)

    def test_the_rotation_rejects_a_missing_record_and_a_budget_that_is_not_a_number(self):
        self.assertEqual(self.rotate("good", 1), (77, []))
        self.commit("record", "")
        self.assertEqual(self.rotate("good", "2h"), (77, []))
