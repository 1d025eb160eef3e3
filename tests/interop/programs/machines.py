"""Runs the commands of the manual on the machines that their prompts name, and compares their output.

A machine is a mount namespace with an address on loopback. This module stands in for systemd and for copying files.
"""

import os
import re
import shlex
import shutil
import signal
from collections.abc import Callable

from manual import DOCS
from sandbox import WAIT_LIMIT_S, Failed, Sandbox
from tutorial import matches, run

ROOT = DOCS.parent
NUMBERS = [1, 2, 3]
# All machines mount the sandbox's directory `bucket` here.
ARCHIVE = "/var/lib/mokv-archive"
# The prompt, the command with its continued lines, and its output.
PROMPT = r"(?:\$|[\w-]+#)"
STEP = re.compile(rf"^({PROMPT}) ((?:.*\\\n)*.*)\n((?:(?!{PROMPT} |```).*\n)*)", re.MULTILINE)
FILE = re.compile(r"^```\w+\n# (\S+)\n(.*?)^```", re.MULTILINE | re.DOTALL)
# What differs between runs: ids, the leader, and numbers that are no part of a name or an address.
VARYING = re.compile(
    r"\b[0-9a-f]{16}\b|(leader|follower) +node-\d|\b(leader|voter)\b|(?<![\w.:-])(?!10\.0\.0\.\d)\d[\d.:-]*"
)
SLOWNESS = re.compile(r"^mokv: \S+ has a slow .*\n", re.MULTILINE)
MACHINE = f"""
cd "$0"
mkdir -p layers
mount -t tmpfs layers layers
mkdir layers/upper layers/work
mount -t overlay etc -o lowerdir=/etc,upperdir=layers/upper,workdir=layers/work /etc
mkdir -p /etc/systemd/system
for path in /var/lib /var/cache /var/log /usr/local/bin; do mkdir -p ".$path"; mount --bind ".$path" "$path"; done
mkdir -p {ARCHIVE} ../bucket
mount --bind ../bucket {ARCHIVE}
touch variables
echo booted
exec sleep infinity
"""

# Runs a page's command on the machine with that name, and returns its output.
Shell = Callable[[Sandbox, str, str], str]


def read(page: str) -> str:
    return (DOCS / page).read_text().replace("s3://backups/mokv", ARCHIVE)


def section(page: str, heading: str) -> str:
    """Returns the text between the heading that begins with these words and the next one."""
    _, rest = read(page).split(f"# {heading}")
    return rest.partition("\n##")[0]


def prepare_operator(box: Sandbox) -> None:
    """Gives the operator's computer `mokv`, and the files that docs/production.md shows."""
    (box.directory / "mokv").symlink_to(os.environ["MOKV"])
    for name, text in [("variables", ""), *FILE.findall(read("production.md"))]:
        box.write(name, text)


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
    """Runs a command as root on a machine, with the variables of the earlier ones there."""
    script = f". ./variables\n{command}\nexport -p >variables"
    shell = ["env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "sh", "-ec", script]
    return succeed(box, shlex.join([*enter(box, machine), *shell]))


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


def wait_for_exit(box: Sandbox, name: str) -> int:
    code = box.processes[name].wait(WAIT_LIMIT_S)
    del box.processes[name]
    return code


def reload_prometheus(box: Sandbox) -> None:
    if "prometheus" in box.processes:
        box.processes["prometheus"].send_signal(signal.SIGHUP)
        return

    shutil.copy(ROOT / "deploy/mokv/files/alerts.yaml", box.directory)
    # A new Prometheus records no alert in its first two evaluations.
    succeed(box, "echo 'global: {evaluation_interval: 2s}' >>prometheus.yml")
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=series", "--web.listen-address=127.0.0.1:9090"]
    box.start("prometheus", [os.environ["PROMETHEUS"], *options])


def systemctl(box: Sandbox, machine: str, words: list[str]) -> None:
    match words:
        case ["reload", "prometheus"]:
            reload_prometheus(box)
        case ["start", unit] | ["enable", "--now", unit]:
            start_unit(box, machine, unit)
        case ["stop", unit]:
            box.terminate(f"{machine}.{unit}")
        case ["restart", unit]:
            box.terminate(f"{machine}.{unit}")
            start_unit(box, machine, unit)
        case _:
            raise Failed(f"this test has no stand-in for systemctl {words}")


def is_alike(shown: str, printed: str) -> bool:
    return matches(VARYING.sub("*", shown), VARYING.sub("*", SLOWNESS.sub("", printed)))


def in_namespace(box: Sandbox, machine: str, command: str) -> str:
    if command.startswith("systemctl "):
        systemctl(box, machine, command.split()[1:])
        return ""

    succeed(box, f"shopt -s nullglob; cp -r tls/{machine} cluster.yaml archive* *.mokv {machine}/")
    return on(box, machine, command)


def execute(box: Sandbox, prompt: str, command: str, shown: str = "", shell: Shell = in_namespace) -> None:
    # A reader is slower than this test, and finds the members settled.
    if command in ("mokv status", "mokv servers"):
        box.until(
            lambda: f"`{command}` prints:\n{shown}and not:\n{run(box, command)}",
            lambda: is_alike(shown, run(box, command)),
        )
        if "unreachable" not in shown:
            succeed(box, command)
        return

    printed = succeed(box, command) if prompt == "$" else shell(box, prompt.removesuffix("#"), command)
    if not is_alike(shown, printed):
        raise Failed(f"{prompt} {command}\nprinted:\n{printed}\nbut the page shows:\n{shown}")


def for_member(number: int, text: str) -> str:
    return re.sub(r"(node-|10\.0\.0\.)1", rf"\g<1>{number}", text)


def follow(box: Sandbox, text: str, repeats: bool = False, shell: Shell = in_namespace) -> None:
    """Runs the commands of a part of a page. With `repeats`, each one for node-1 also runs for the others."""
    steps = STEP.findall(text)
    assert steps, f"no command in: {text}"
    for step in steps:
        for number in NUMBERS if repeats and "node-1" in step[0] + step[1] else [1]:
            execute(box, *(for_member(number, part) for part in step), shell=shell)
