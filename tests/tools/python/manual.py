"""Reads the commands of the manual, so that tests run what users copy."""

import re
import textwrap
from pathlib import Path

DOCS = Path(__file__).resolve().parents[3] / "docs"


def scripts(page: str, heading: str) -> list[list[str]]:
    """Returns a command for each shell block between a heading and the next one."""
    _, rest = (DOCS / page).read_text().split(f"# {heading}\n")
    blocks = re.findall(r"```sh\n(.*?)```", rest.partition("\n##")[0], re.DOTALL)
    return [["bash", "-euo", "pipefail", "-c", textwrap.dedent(block)] for block in blocks]
