"""Runs the commands of docs/production.md, in an empty network namespace. A machine is a mount namespace in it."""

import json
import os
import re
import shutil
import ssl
import urllib.parse
from pathlib import Path

import user_commands
from cluster import DIRECT, ETCDCTL_TIMEOUTS
from manual import DOCS
from sandbox import Failed, Sandbox, sandbox
from tutorial import run

ROOT = DOCS.parent
NUMBERS = [1, 2, 3]
MAX_COMMANDS = 10
ARCHIVE = "/var/lib/mokv-archive"
# The prompt, the command with its continued lines, and its output.
PROMPT = r"(?:\$|[\w-]+#)"
STEP = re.compile(rf"^({PROMPT}) ((?:.*\\\n)*.*)\n((?:(?!{PROMPT} |```).*\n)*)", re.MULTILINE)
FILE = re.compile(r"^```\w+\n# (\S+)\n(.*?)^```", re.MULTILINE | re.DOTALL)
DATE = re.compile(r"\d{4}-\d\d-\d\d")
MACHINE = """
cd "$0"
mkdir -p layers
mount -t tmpfs layers layers
mkdir layers/upper layers/work
mount -t overlay etc -o lowerdir=/etc,upperdir=layers/upper,workdir=layers/work /etc
mkdir -p /etc/systemd/system
for path in /var/lib /var/cache /var/log /usr/local/bin; do mkdir -p ".$path"; mount --bind ".$path" "$path"; done
echo booted
exec sleep infinity
"""


def succeed(box: Sandbox, command: str) -> str:
    printed = run(box, f"{{ {command}\n}} && echo SUCCEEDED")
    if not printed.endswith("SUCCEEDED\n"):
        raise Failed(f"$ {command}\n{printed}")
    return printed.removesuffix("SUCCEEDED\n")


def boot(box: Sandbox, number: int) -> None:
    name = f"node-{number}"
    succeed(box, f"ip address add 10.0.0.{number}/32 dev lo && mkdir {name}")
    succeed(box, f"ln -s ../mokv {name}/mokv && ln -s '{ROOT}/packaging' {name}/systemd")
    box.start(name, ["unshare", "--mount", "sh", "-ec", MACHINE, name])
    box.until(f"{name} has its mounts", lambda: "booted" in box.log(name).read_text())


def enter(box: Sandbox, machine: str) -> list[str]:
    return ["nsenter", "--mount", "--wd", f"--target={box.processes[machine].pid}"]


def on(box: Sandbox, machine: str, command: str) -> str:
    return succeed(box, f"{' '.join(enter(box, machine))} sh -ec '{command}'")


def start_unit(box: Sandbox, machine: str, unit: str) -> None:
    """Starts a unit with its user, directories and variables."""
    text = on(box, machine, f"cat /etc/systemd/system/{unit}.service")
    settings = re.findall(r"^(\w+)=(.*)", text, re.MULTILINE)
    user = dict(settings)["User"]
    steps = {
        "Environment": "export {}",
        "EnvironmentFile": ". {}",
        "StateDirectory": f"install -d -o {user} -m 700 /var/lib/{{}}",
        "CacheDirectory": f"install -d -o {user} -m 700 /var/cache/{{}}",
    }
    lines = [steps[key].format(value) for key, value in settings if key in steps]
    lines += ["cd /", f"exec setpriv --reuid={user} --regid={user} --clear-groups {dict(settings)['ExecStart']}"]
    box.start(f"{machine}.{unit}", [*enter(box, machine), "sh", "-aec", "\n".join(lines)])


def execute(box: Sandbox, prompt: str, command: str, shown: str) -> None:
    machine = prompt.removesuffix("#")
    if command == "systemctl reload prometheus":
        shutil.copy(ROOT / "deploy/mokv/files/alerts.yaml", box.directory)
        # A new Prometheus records no alert in its first two evaluations.
        succeed(box, "echo 'global: {evaluation_interval: 2s}' >>prometheus.yml")
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=series", "--web.listen-address=127.0.0.1:9090"]
        box.start("prometheus", [os.environ["PROMETHEUS"], *options])
    elif command.startswith("systemctl enable --now "):
        start_unit(box, machine, command.split()[-1])
    elif prompt != "$":
        succeed(box, f"cp -r tls/{machine} cluster.yaml archive* {machine}/")
        on(box, machine, command)
    elif DATE.sub("", printed := succeed(box, command)) != DATE.sub("", shown):
        raise Failed(f"$ {command}\nprinted:\n{printed}\nbut the page shows:\n{shown}")


def follow(box: Sandbox, text: str) -> None:
    """Runs the commands of a part of the page. Those for node-1 are repeated for the others."""
    for step in STEP.findall(text):
        for number in NUMBERS if "node-1" in step[0] + step[1] else [1]:
            execute(box, *(re.sub(r"(node-|10\.0\.0\.)1", rf"\g<1>{number}", part) for part in step))


def certificates() -> set[str]:
    return {ssl.get_server_certificate((f"10.0.0.{number}", 8400)) for number in NUMBERS}


def renew_under_load(box: Sandbox, text: str) -> None:
    # Each write opens new connections. A failed one ends its writer, and so the test.
    writer = 'source ./variables; until [[ -e stop ]]; do mokv incr "app/$0"; done; echo stopped; exec sleep infinity'
    writers = ["writer-1", "writer-2"]
    for name in writers:
        box.start(name, ["bash", "-ec", writer, name])

    def writes(name: str) -> int:
        return len(re.findall(r"^\d+$", box.log(name).read_text(), re.MULTILINE))

    box.until("all write", lambda: all(map(writes, writers)))
    old = certificates()
    follow(box, text)
    box.until("all members show new certificates", lambda: not certificates() & old)
    before = max(map(writes, writers))
    box.until("the writes go on", lambda: min(map(writes, writers)) > before + 10)

    box.write("stop", "")
    box.until("the writers stop", lambda: all("stopped" in box.log(name).read_text() for name in writers))
    for name in writers:
        assert int(succeed(box, f"mokv get app/{name}")) == writes(name), name
    print(f"none of {sum(map(writes, writers))} writes failed during the renewal")


def query(expression: str) -> list[object]:
    url = f"http://127.0.0.1:9090/api/v1/query?query={urllib.parse.quote(expression)}"
    with DIRECT.open(url, timeout=10) as response:
        return json.load(response)["data"]["result"]


def check_other_programs(box: Sandbox) -> None:
    url = "https://10.0.0.1:8400"
    files = '--cacert "$MOKV_CACERT" --cert "$MOKV_CERT" --key "$MOKV_KEY"'
    etcdctl = f"'{os.environ['ETCDCTL']}' --endpoints {url} {files} {' '.join(ETCDCTL_TIMEOUTS)}"
    succeed(box, f'{etcdctl} --user "app:$(cat app.password)" put app/k v')
    succeed(box, f"curl --fail --silent --show-error {files} {url}/version")
    program = f"""
import ssl, urllib.request
context = ssl.create_default_context(cafile="tls/ca.crt")
assert context.verify_flags & ssl.VERIFY_X509_STRICT
context.load_cert_chain("tls/root/tls.crt", "tls/root/tls.key")
urllib.request.urlopen("{url}/version", context=context)
"""
    succeed(box, f"'{os.environ['STRICT_PYTHON']}' -c '{program}'")

    # The console of one member must report the wrong certificate of another.
    succeed(box, "mokv tls member node-2 elsewhere.example.com --renew")
    execute(box, "node-2#", "cp node-2/tls.crt /etc/mokv/tls/", "")
    certutil = "certutil -d sql:.pki/nssdb"
    succeed(box, f"mkdir -p .pki/nssdb && {certutil} -N --empty-password && {certutil} -A -n ca -t C,, -i tls/ca.crt")
    browser = f"node '{ROOT}/tests/console/sign-in.js' {shutil.which('chromium')} {url}"
    succeed(box, f'{browser} root "$(cat root.password)" "node-2: the certificate lacks the host of 10.0.0.2:8400"')
    print("etcdctl, curl, Python 3.13 and Chromium accept the certificates")


def main() -> None:
    page = (DOCS / "production.md").read_text().replace("s3://backups/mokv", ARCHIVE)
    set_up, rest = page.split("\n## Checklist\n")
    commands = [command for _, command, _ in STEP.findall(set_up) if "install " not in command]
    assert len(commands) <= MAX_COMMANDS, commands

    with sandbox("production") as box:
        (box.directory / "mokv").symlink_to(Path(os.environ["MOKV"]))
        for name, text in [("variables", ""), *FILE.findall(page)]:
            box.write(name, text)
        succeed(box, "ip link set lo up")
        user_commands.check(box)

        for number in NUMBERS:
            boot(box, number)
        follow(box, set_up)
        box.until("all members serve", lambda: run(box, "mokv status &>/dev/null && echo healthy"))
        for command in re.findall(r"\. \| `(mokv .*?)`", rest):
            succeed(box, f"{command} --timeout 50s")
        print(f"{len(commands)} commands make a cluster that passes the commands of the checklist")

        renew_under_load(box, rest)
        revision = json.loads(succeed(box, "mokv set app/last v -o json"))["revision"]
        archived = re.compile(rf"restorable\s+\d+\s+{revision}\s")
        box.until("the archive is current", lambda: archived.search(run(box, f"mokv archive status node-3{ARCHIVE}")))
        box.until("Prometheus scrapes all four targets", lambda: query("sum(up) == 4"))
        check_other_programs(box)
        box.until("an alert names the wrong certificate", lambda: query('ALERTS{alertname="MokvCertificateLacksHost"}'))


if __name__ == "__main__":
    main()
