"""Runs `mokv push` and `mokv pull --watch` as users of one prefix, on mökv and etcd, through crashes and compactions.

A pull must reload only whole pushes.
"""

import os
import shutil
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from cluster import ETCDCTL_TIMEOUTS, Cluster
from manual import scripts
from sandbox import Failed, Sandbox, sandbox

# More than one list of a transaction holds.
FILES = 200
PUSHES_PER_CRASH = 5
SET_UP = [
    "user add root:secret",
    "role add root",
    "user grant-role root root",
    *(f"{kind} add {name}{password}" for name in ("ci", "app") for kind, password in (("user", ":secret"), ("role", ""))),
    "role grant-permission ci readwrite app/ --prefix",
    "role grant-permission app read app/ --prefix",
    "user grant-role ci ci",
    "user grant-role app app",
    "auth enable",
]


class Pipeline:
    """Each file has the number of its push. Each reload notes how many files have which number."""

    def __init__(self, box: Sandbox, etcd: Sequence[str]) -> None:
        self.box, self.pushes = box, 0
        self.cluster = Cluster(box, etcd=etcd, bcrypt_cost=4).launch()
        self.endpoints = f"--endpoints={','.join(self.cluster.addresses)}"
        for line in SET_UP:
            self.run("root", line)

        box.write("reloads", "")
        reload = ["sh", "-c", "cat conf/* | sort | uniq -c >>reloads"]
        box.start("pull", [*self.command("app", "pull app conf --watch -- timeout 60"), *reload])

    def command(self, user: str, line: str) -> list[str]:
        return [os.environ["MOKV"], self.endpoints, "--timeout=20s", f"--user={user}:secret", *line.split()]

    def run(self, user: str, line: str) -> str:
        ran = subprocess.run(self.command(user, line), cwd=self.box.directory, capture_output=True, text=True, check=False)
        if ran.returncode:
            raise Failed(f"{line}: {ran.stderr}")
        return ran.stdout

    def push(self) -> None:
        self.pushes += 1
        shutil.rmtree(self.box.directory / "settings", ignore_errors=True)
        (self.box.directory / "settings").mkdir()
        for name in range(self.pushes, self.pushes + FILES):
            self.box.write(f"settings/{name}", f"{self.pushes}\n")
        self.run("ci", "push settings app --prune")

    def push_through_crash(self, member: str) -> None:
        with ThreadPoolExecutor(1) as pool:
            first, *rest = [pool.submit(self.push) for _ in range(PUSHES_PER_CRASH)]
            first.result()
            self.box.kill(member)
            for push in rest:
                push.result()
        self.cluster.start(member)
        self.cluster.wait_until_ready()

        # This revision exists only if each push has made one.
        compact = [os.environ["ETCDCTL"], self.endpoints, "--user=root:secret", *ETCDCTL_TIMEOUTS, "compact"]
        subprocess.run([*compact, str(self.pushes + 1)], check=True, stdout=subprocess.DEVNULL)

    def reloads(self) -> list[tuple[int, ...]]:
        return [tuple(map(int, line.split())) for line in (self.box.directory / "reloads").read_text().splitlines()]

    def await_last_push(self) -> None:
        self.box.until("the program has the last push", lambda: self.reloads()[-1:] == [(FILES, self.pushes)])

    def follow_the_recipe(self) -> None:
        """Runs the manual's lines for CI after each slip that they guard against, and undoes a prune."""
        [script, _] = scripts("recipes.md", "Guard against mistakes")
        directory = self.box.directory / "ci"
        (directory / "settings").mkdir(parents=True)
        (directory / "mokv").symlink_to(os.environ["MOKV"])
        login = {"PATH": f"{directory}:{os.environ['PATH']}", "MOKV_USER": "ci:secret"}

        def run(command: Sequence[str], **variables: str) -> subprocess.CompletedProcess[str]:
            return subprocess.run(command, cwd=directory, env=login | variables, input="y", capture_output=True, text=True, check=False)

        def push(features: str, env: str, expected: str) -> str:
            (directory / "settings/features.json").write_text(features)
            before = self.run("ci", "list --prefix app/")
            ran = run(script, MOKV_ENDPOINTS=",".join(self.cluster.addresses), ENV=env)
            has_written = self.run("ci", "list --prefix app/") != before
            if expected not in ran.stderr or has_written != (ran.returncode == 0):
                raise Failed(f"expected {expected!r}, but got {ran}")
            return ran.stderr

        for number in range(FILES):
            (directory / f"settings/{number}").write_text("")
        push("{}", "staging", "")
        push("{", "staging", "Expecting")
        push("[]", "", "more than half")
        for number in range(FILES):
            (directory / f"settings/{number}").unlink()
        push("[]", "staging", f"would delete {FILES} keys")

        before = self.run("ci", "list --prefix app/")
        pruned = run(self.command("ci", f"push settings app --prune --max-delete {3 * FILES} --split"))
        undone = run(["sh", "-c", pruned.stderr.partition(", run: ")[2]])
        if not pruned.stdout or self.run("ci", "list --prefix app/") != before:
            raise Failed(f"the printed command has not reverted {pruned.stderr}: {undone.stderr}")


def main() -> None:
    for name, etcd in [("mokv", []), ("etcd", [os.environ["ETCD"]])]:
        with sandbox(f"pushed-settings-{name}") as box:
            pipeline = Pipeline(box, etcd)
            for member in pipeline.cluster.members:
                pipeline.push_through_crash(member)
            pipeline.await_last_push()

            # The pull loses its member, and the changes that it has missed are compacted.
            with box.paused(["pull"]):
                for member in pipeline.cluster.members:
                    pipeline.push_through_crash(member)
            pipeline.await_last_push()

            reloads = pipeline.reloads()
            if reloads != sorted(set(reloads)) or any(count != FILES for count, _ in reloads):
                raise Failed(f"a reload was partial, repeated or out of order: {reloads}")
            if changes := pipeline.run("app", "push settings app --prune"):
                raise Failed(f"a repeated push has changed {changes}")
            print(f"on {name}, {pipeline.pushes} pushes gave {len(reloads)} whole reloads")
            pipeline.follow_the_recipe()
