"""Runs the commands of docs/tutorial.md, and compares their output. A line `...` there stands for any lines."""

import os
import re
import subprocess
from pathlib import Path

from manual import DOCS
from sandbox import HOST, Failed, Sandbox, flags, sandbox

# The distances of the client ports of `mokv dev` from the first. Peers use the next port, and metrics here the third.
OFFSETS = [0, 10, 20]
COMMAND_LIMIT_S = int(os.environ.get("COMMAND_LIMIT_S", "60"))
# A command, with its here-document, and the lines up to the next command.
STEP = re.compile(r"^\$ ([^\n]*<<'EOF'\n.*?\nEOF|[^\n]*)\n(.*?)(?=^\$ |^```)", re.DOTALL | re.MULTILINE)
# What differs between runs: ids, the leader with its term and log positions, and the version.
VARYING = [r"\b[0-9a-f]{10,16}\b", r"(leader|follower) node-\d \d+ \d+ \d+", r"(?<= )\d+\.\d+\.\d+$"]


def normalize(text: str) -> list[str]:
    return [re.sub("|".join(VARYING), "*", " ".join(line.split())) for line in text.splitlines()]


def matches(shown: str, printed: str) -> bool:
    pattern = "".join("(.*\n)*" if line == "..." else re.escape(f"{line}\n") for line in normalize(shown))
    return re.fullmatch(pattern, "".join(f"{line}\n" for line in normalize(printed))) is not None


def run(box: Sandbox, command: str) -> str:
    """Runs a command with the variables of the earlier ones, and returns its stdout and stderr."""
    script = f"exec 2>&1; set -a; source ./variables\n{command}\nexport -p >variables"
    variables = {"PATH": f"{box.directory}:{os.environ['PATH']}", "HOME": str(box.directory)}
    return subprocess.check_output(
        ["bash", "-c", script], cwd=box.directory, env=variables, input="", text=True, timeout=COMMAND_LIMIT_S
    )


def check(box: Sandbox, command: str, shown: str) -> None:
    # A reader is slower than this test: a killed member is gone, or back, before the next command.
    if command == "mokv status":
        box.until("the cluster is healthy", lambda: run(box, "mokv status &>/dev/null && echo healthy"))

    printed = run(box, command)
    if command == "mokv status":
        printed = re.sub(r"(?m)^mokv: .*slow.*\n", "", printed)
    if not matches(shown, printed):
        raise Failed(f"$ {command}\nprinted:\n{printed}\nbut the tutorial shows:\n{shown}")

    if command.startswith("kill "):
        box.until("the leader is gone", lambda: "killed by signal 9" in box.log("dev").read_text())


def read_steps(base: int) -> list[tuple[str, str]]:
    """Returns each command and its output, with the ports from `base` on."""
    page = (DOCS / "tutorial.md").read_text()
    for offset in OFFSETS:
        page = page.replace(f"{HOST}:{8400 + offset}", f"{HOST}:{base + offset}")
    steps = STEP.findall(page)
    assert len(steps) == page.count("\n$ "), "a command of the tutorial was not parsed"
    return steps


def main() -> None:
    with sandbox("tutorial") as box:
        base = box.port(OFFSETS[-1] + 3)
        (start, banner), *steps = read_steps(base)
        (box.directory / "mokv").symlink_to(Path(os.environ["MOKV"]))
        box.write("variables", "")
        box.start("dev", [*f"./{start}".split(), *flags(base_port=base, metrics_base_port=base + 2)])
        try:
            box.until("`mokv dev` prints what the tutorial shows", lambda: matches(banner, box.log("dev").read_text()))
            for command, shown in steps:
                check(box, command, shown)
        finally:
            box.terminate("dev")
    print(f"{1 + len(steps)} commands print what the tutorial shows")


if __name__ == "__main__":
    main()
