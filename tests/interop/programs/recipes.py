"""Runs the programs of docs/recipes.md with TLS and a user, through crashes, compactions and restores.

Each reader must end with the last state, and no living entry may expire. A paused leader must be replaced and fenced.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from functools import partial
from typing import Any

import emptied_etcd
import patterns
import pushed_settings
from curl_keys import curl, put
from sandbox import Failed, Sandbox, sandbox
from store import Store

LANGUAGES = {"py": [sys.executable, "-S"], "sh": ["bash"]}
PASSWORD = "pä:ss word"
# Shorter than the recipes' wait, so that only a change can end that in time.
PROMPT_S = 25


class PasswordStore(Store):
    """Its clients need no certificate."""

    def __init__(self, box: Sandbox) -> None:
        shards = {"MOKV_SHARDS": os.environ.get("MOKV_SHARDS", "1")}
        super().__init__(box, variables=shards, tls_client_cert_auth=None, bcrypt_cost=4)

    def restore(self, file: str, *options: str) -> None:
        """Stops all members, and leaves only the first with data."""
        self.stop()
        for name in self.members:
            shutil.rmtree(self._box.directory / name)
        program, *settings = self.commands[self.members[0]]
        command = [program, "snapshot", "restore", file, *settings, *options]
        subprocess.run(command, cwd=self._box.directory, check=True)


class Application:
    def __init__(self, box: Sandbox) -> None:
        self.box, self.store = box, PasswordStore(box)
        self.urls = self.store.urls
        self.as_root = ["--cacert", box.ca, "-u", f"root:{PASSWORD}"]
        self.services: dict[str, str] = {}
        self.config = ""

        patterns.write_programs(box)
        for name in ["root", "alice"]:
            self.call("auth/user/add", name=name, password=PASSWORD)
            self.call("auth/role/add", name=name)
            self.call("auth/user/grant", user=name, role=name)
        # The range is the prefix app/.
        self.call("auth/role/grant", name="alice", perm={"permType": 2, "key": "YXBwLw==", "range_end": "YXBwMA=="})
        self.call("auth/enable")

    def url(self) -> str:
        return next(url for name, url in self.urls.items() if name in self.box.processes)

    def call(self, path: str, token: str = "", **request: object) -> Any:
        options = ["--cacert", self.box.ca, "-H", f"Authorization:{token}", "-d", json.dumps(request)]
        reply = curl(f"{self.url()}/v3/{path}", *options)
        if reply.status != 200:
            raise Failed(f"{path}: {reply}")
        return json.loads(reply.body)

    def put(self, key: str, value: str) -> int:
        tag = self.box.until("a put succeeds", lambda: put(f"{self.url()}/kv/{key}", value.encode(), *self.as_root).tag)
        return int(tag.strip('"'))

    def run(self, name: str, file: str, *arguments: str) -> None:
        # Each program has a process group, so that its curl ends with it.
        command = ["setsid", *LANGUAGES[file[-2:]], file, *arguments]
        variables = {"MEMBERS": " ".join(self.urls.values()), "LOGIN": f"alice:{PASSWORD}"}
        variables |= {"MOKV_ENDPOINTS": ",".join(self.store.addresses), "MOKV_USER": variables["LOGIN"]}
        variables |= {"MOKV_CACERT": self.box.ca, "PYTHONPATH": patterns.PACKAGE}
        self.box.start(name, command, SSL_CERT_FILE=self.box.ca, TMPDIR=str(self.box.directory), **variables)

    def end(self, name: str) -> None:
        os.killpg(self.box.processes[name].pid, signal.SIGKILL)
        self.box.kill(name)

    def register(self, name: str, language: str) -> None:
        self.services[f"app/services/{name}"] = address = f"<b>{name}</b>:80"
        self.run(name, f"register.{language}", name, address)

    def printed(self, name: str, start: str) -> list[str]:
        # The last line may end within a character.
        lines = self.box.log(name).read_text(errors="replace").split("\n")[:-1]
        return [line for line in lines if line.startswith(start)]

    def change(self, value: str) -> None:
        """Changes the configuration and an entry, and compacts both changes."""
        self.config = self.services["app/services/static"] = value
        self.put("app/config", value)
        self.put("app/services/static", value)
        revision = self.put("other", "")
        token = self.call("auth/authenticate", name="root", password=PASSWORD)["token"]
        self.call("kv/compaction", token, revision=revision)

    def is_known(self, language: str) -> bool:
        lists = [json.loads(line) for line in self.printed(f"discover.{language}", '{"app/')[-1:]]
        configs = self.printed(f"config.{language}", "loaded")[-1:]
        return lists == [self.services] and configs == [f"loaded {self.config}"]

    def await_readers(self, event: str, limit_s: float = PROMPT_S) -> None:
        self.box.until(f"all readers have the state after {event}", lambda: all(map(self.is_known, LANGUAGES)), limit_s)
        print(f"all readers have the state after {event}")

    def await_page(self, member: str, page: str) -> None:
        url = f"{self.urls[member]}/{page}"
        self.box.until(f"{url} passes", lambda: curl(url, "--cacert", self.box.ca).status == 200)

    def living_revisions(self) -> Any:
        return json.loads(curl(f"{self.url()}/kv/app/services/living?prefix&keys", *self.as_root).body)["items"]


def kill_each_member(app: Application) -> None:
    living = app.living_revisions()
    for language in LANGUAGES:
        app.register(f"dying-{language}", language)
    app.await_readers("two more registrations")

    for member in [*app.urls, *app.urls]:
        app.box.kill(member)
        app.change(f"without {member}")
        app.await_readers(f"a crash of {member}")
        app.store.start(member)
        app.await_page(member, "readyz")

    # The living entries are older than these, so only renewals at the other members can keep them.
    first = app.store.members[0]
    app.box.kill(first)
    for language in LANGUAGES:
        app.end(f"dying-{language}")
        del app.services[f"app/services/dying-{language}"]
    app.await_readers("two entries have expired")
    app.store.start(first)
    app.await_page(first, "readyz")

    if len(living) != len(LANGUAGES) or app.living_revisions() != living:
        raise Failed(f"a living entry was put again: {living}, then {app.living_revisions()}")


def elect_leaders(app: Application) -> None:
    """Pauses the leader of each language until its rival leads. Over HTTP, only the new fence then passes."""

    def fence_of(name: str) -> int:
        return max((int(line.split()[-1]) for line in app.printed(name, "leading")), default=0)

    def writes_with(fence: int) -> Any:
        login = f"alice:{PASSWORD}"
        variables = {"PATH": os.environ["PATH"], "MEMBERS": app.url(), "SSL_CERT_FILE": app.box.ca, "LOGIN": login}
        command = ["bash", "fenced.sh", str(fence), "app/report", "done"]
        ran = subprocess.run(command, cwd=app.box.directory, env=variables, stdout=subprocess.PIPE, check=False)
        has_written = json.loads(ran.stdout)
        assert has_written == (ran.returncode == 0), ran
        return has_written

    def replace(leader: str, successor: str) -> None:
        app.box.until(f"{successor} follows", lambda: app.printed(successor, "")[-1:] == ["following"])
        old = fence_of(leader)
        app.box.until(f"{leader} keeps its key", lambda: len(app.printed(leader, f"leading with fence {old}")) > 2)
        with app.box.paused([leader]):
            app.box.until(f"{successor} leads", lambda: fence_of(successor) > old)
        app.box.until(f"{leader} steps down", lambda: app.printed(leader, "")[-1:] == ["following"])
        if leader.endswith(".sh") and (writes_with(old) or not writes_with(fence_of(successor))):
            raise Failed(f"the fence {old} passes, or the later one of {successor} does not")
        print(f"{successor} has replaced {leader}")

    for language in LANGUAGES:
        ann, bob = f"ann.{language}", f"bob.{language}"
        app.run(ann, f"elect.{language}", "ann")
        app.box.until("the first candidate leads", partial(fence_of, ann))
        app.run(bob, f"elect.{language}", "bob")
        replace(ann, bob)


def follow_with_curl(app: Application) -> None:
    # config.sh writes the same file.
    app.end("config.sh")
    app.run("follow.sh", "follow.sh")
    for value in ("one", "two"):
        app.config = value
        app.put("app/config", value)
        app.box.until("the loop has the value", lambda: (app.box.directory / "app.conf").read_text() == app.config)
    app.end("follow.sh")


def start_without_a_majority(app: Application) -> None:
    survivor, *others = app.urls
    app.await_page(survivor, "readyz")
    for member in others:
        app.box.kill(member)
    (app.box.directory / "app.conf").unlink()

    app.run("late.sh", "config.sh")
    app.box.until("a new reader loads", lambda: app.printed("late.sh", f"loaded {app.config}"))
    print("a new reader starts without a majority")


def restore(app: Application, name: str, *options: str) -> None:
    client = ["--endpoints", app.url(), "--cacert", app.box.ca, "--user", f"root:{PASSWORD}"]
    subprocess.run([os.environ["MOKV"], "snapshot", "save", name, *client], cwd=app.box.directory, check=True)
    saved = app.config

    # The backup lacks these entries, so their programs must put them again.
    for language in LANGUAGES:
        app.register(f"{name}-{language}", language)
    app.change("lost")
    app.await_readers("changes that the backup lacks")

    app.store.restore(name, *options)
    for member in app.urls:
        app.store.start(member)
        app.await_page(member, "version")
    for member in app.urls:
        app.await_page(member, "readyz")
    app.config = app.services["app/services/static"] = saved
    app.await_readers(f"a {name} restore")


def check_that_no_list_lacks_a_living_entry(app: Application) -> None:
    for language in LANGUAGES:
        counts = [line.count("app/services/living") for line in app.printed(f"discover.{language}", '{"app/')]
        if counts != sorted(counts) or app.printed(f"discover.{language}", "{}"):
            raise Failed(f"the lists of discover.{language} had these numbers of living entries: {counts}")


def main() -> None:
    patterns.main()
    pushed_settings.main()
    emptied_etcd.main()
    with sandbox("recipes") as box:
        app = Application(box)
        # These make the list longer than a page.
        for key in ["app/services/large-1", "app/services/large-2"]:
            app.services[key] = "ö" * 300_000
            app.put(key, app.services[key])

        try:
            for language in LANGUAGES:
                app.register(f"living #ö?{language}", language)
                for file in [f"config.{language}", f"discover.{language}"]:
                    app.run(file, file)
            app.change("first")
            app.await_readers("the start")

            elect_leaders(app)
            kill_each_member(app)
            restore(app, "plain", "--bump-revision=0")
            restore(app, "bumped")
            app.change("last")
            app.await_readers("a last change")
            check_that_no_list_lacks_a_living_entry(app)
            follow_with_curl(app)
            start_without_a_majority(app)
        finally:
            for name in set(box.processes) - set(app.urls):
                if box.processes[name].poll() is None:
                    app.end(name)


if __name__ == "__main__":
    main()
