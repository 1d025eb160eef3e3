"""Compares `mokv user`, `role` and `auth` with etcdctl, and applies files, on mökv and on etcd."""

import json
import os
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from cluster import ETCDCTL_TIMEOUTS, Cluster
from sandbox import WAIT_LIMIT_S, Failed, Sandbox

COMMANDS = """\
user add root:old
user add ann --interactive=false
user add system:bob --new-user-password=x
user add nopw --no-password
user passwd ann --interactive=false
role add app
role add gone
role grant-permission app read a
role grant-permission app --prefix=true readwrite a
role grant-permission app READ b d
role grant-permission app write --from-key x
role grant-permission app read --prefix p
role revoke-permission app b d
user grant-role ann app
user grant-role ann gone
user revoke-role ann gone
role delete gone
user delete system:bob
user list
role list
auth enable
--user ann:typed user get ann
--user root:old auth disable"""

# Two ranges begin at one key, of which etcd replaces only the first.
POLICY = """\
enabled: true
roles:
  app: [{access: read, key: a}, {access: ACCESS, prefix: a}]
users:
  root: {password-file: new, previous-password-file: old}
  ann: {password-file: new, roles: [app]}
"""


def call(program: str, url: str, line: str, code: int = 0) -> str:
    timeouts = ["--timeout=30s"] if program == "MOKV" else ETCDCTL_TIMEOUTS
    command = [os.environ[program], f"--endpoints={url}", *timeouts, *shlex.split(line)]
    done = subprocess.run(command, input="typed\n", capture_output=True, text=True, env={}, check=False)
    if done.returncode != code:
        raise Failed(f"{program} {line}: exit {done.returncode}: {done.stdout}{done.stderr}")
    return done.stderr if code else done.stdout


@contextmanager
def serving(box: Sandbox, server: str, name: str) -> Iterator[str]:
    cluster = Cluster(box, [name], [os.environ[server], *(["etcd"] if server == "MOKV" else [])], bcrypt_cost=4)
    # etcd 3.4 has no /readyz.
    cluster.launch(lambda _: cluster.fetch(name, "/v3/kv/put", b'{"key": "aw==", "value": "dg=="}'), WAIT_LIMIT_S)
    yield cluster.urls[name]
    cluster.stop()


def transcript(program: str, url: str) -> list[object]:
    printed = [(line, call(program, url, line)) for line in COMMANDS.splitlines()]
    alike = [(line, text) for line, text in printed if " get " not in line and "revoke-permission" not in line]
    return [*alike, json.loads(call("ETCDCTL", url, "role get app -w json"))["perm"]]


def check_apply(box: Sandbox, url: str) -> None:
    def apply(policy: str, code: int = 0) -> str:
        return call("MOKV", url, f"auth apply '{box.write('policy.yaml', policy)}'", code)

    call("MOKV", url, "user delete root")
    call("MOKV", url, "user add root --no-password")
    for old, new, access in [("", "one", "readwrite"), ("one", "two", "read"), ("two", "three", "write")]:
        box.write("old", old)
        box.write("new", new)
        policy = POLICY.replace("ACCESS", access)
        assert "user root: set the password" in apply(policy)
        assert apply(policy) == "nothing to change\n"
        assert "Status: true" in call("MOKV", url, f"--user root:{new} auth status")
        call("ETCDCTL", url, f"--user ann:{new} put ab v", code=int("write" not in access))
        call("ETCDCTL", url, f"--user ann:{new} get ab", code=int("read" not in access))
    assert "--no-password" in apply(policy + "  nopw: {password-file: new}\n", code=1)


def check(box: Sandbox) -> None:
    with serving(box, "ETCD", "users-expected") as url:
        expected = transcript("ETCDCTL", url)
    for server in ["MOKV", "ETCD", "ETCD_3_4"]:
        with serving(box, server, f"users-{server}") as url:
            for found, wanted in zip(transcript("MOKV", url), expected, strict=True):
                assert found == wanted, (server, found, wanted)
            check_apply(box, url)
    print("the commands for users work on mökv, etcd 3.7 and etcd 3.4")
