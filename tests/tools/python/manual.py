"""Reads the commands of the manual, so that tests run what users copy."""

import re
import textwrap
from pathlib import Path

DOCS = Path(__file__).resolve().parents[3] / "docs"
EXAMPLES = DOCS.parent / "examples"


def scripts(page: str, heading: str) -> list[list[str]]:
    """Returns a command for each shell block between a heading and the next one."""
    _, rest = (DOCS / page).read_text().split(f"# {heading}\n")
    blocks = re.findall(r"```sh\n(.*?)```", rest.partition("\n##")[0], re.DOTALL)
    return [["bash", "-euo", "pipefail", "-c", textwrap.dedent(block)] for block in blocks]


def files(page: str) -> dict[str, str]:
    """Returns the code blocks whose first line is a comment with the name of a file, by that name."""
    blocks = re.findall(r"```\w+\n(# (\w+\.\w+)\n.*?)```", (DOCS / page).read_text(), re.DOTALL)
    return {name: text for text, name in blocks}
