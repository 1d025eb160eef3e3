"""The values of the chart as their file describes them, and the table of them in the manual.

`values.py docs/reference/chart-values.md` writes the table anew, between the two marks in the file, and
the server's settings in the schema; test_values.py checks both.
"""

import json
import pathlib
import re
import sys

import yaml

CHART = pathlib.Path(__file__).resolve().parents[3] / "deploy" / "mokv"
BEGIN = "<!-- values: written by tests/deploy/chart/values.py -->"
END = "<!-- end of values -->"

_KEY = re.compile(r"^( *)([A-Za-z][A-Za-z0-9_]*):")


def defaults():
    """All values as the chart has them."""
    return yaml.safe_load((CHART / "values.yaml").read_text())


def descriptions():
    """The comment right above each key, by the key's path, in the file's order."""
    found, comment, parents = {}, [], []
    for line in (CHART / "values.yaml").read_text().splitlines():
        if line.lstrip().startswith("# "):
            comment.append(line.lstrip()[2:])
            continue
        if key := _KEY.match(line):
            depth = len(key[1]) // 2
            parents[depth:] = [key[2]]
            if comment:
                found[".".join(parents)] = " ".join(comment)
        comment = []
    return found


def at(tree, path):
    """What stands at `path` in nested dictionaries."""
    for key in path.split("."):
        tree = tree[key]
    return tree


def leaves(tree, path=""):
    """The paths of all that is not a dictionary with keys."""
    for key, value in tree.items():
        here = f"{path}.{key}" if path else key
        if isinstance(value, dict) and value:
            yield from leaves(value, here)
        else:
            yield here


def ends(paths):
    """Those of some paths that have no longer one among them."""
    return [path for path in paths if not any(other.startswith(f"{path}.") for other in paths)]


def table():
    """The values in Markdown: a row for each that is described and has no described part."""
    described = descriptions()
    rows = ["| value | default | what |", "|---|---|---|"]
    for path in ends(described):
        default = json.dumps(at(defaults(), path))
        rows.append(f"| `{path}` | `{default}` | {described[path]} |")
    return "\n".join(rows)


def with_table(page):
    """The text of the page with the table as it should be."""
    before, rest = page.split(BEGIN)
    after = rest.split(END)[1]
    return f"{before}{BEGIN}\n{table()}\n{END}{after}"


def settings() -> dict[str, str]:
    """Returns the kind of each setting's value, from the manual's table of the server's settings."""
    page = (CHART.parents[1] / "docs/reference/configuration.md").read_text()
    return dict(re.findall(r"^\| `([a-z0-9-]+)` \| (\S+) \| `MOKV_", page, re.MULTILINE))


def with_settings(schema: str) -> str:
    """Returns the text of the schema with these settings."""
    kinds = {"N": "N", "COST": "N", "BOOL": "BOOL", "SIZE": "SIZE", "TIME": "TIME"}
    kinds[r"BOOL\|optional"] = "BOOL_OR_OPTIONAL"
    lines = [
        f'        "{name}": {{"$ref": "#/definitions/{kinds.get(kind, "TEXT")}"}}' for name, kind in settings().items()
    ]
    place = r'(?s)("settings": \{.*?"properties": \{\n).*?(\n      \})'
    return re.sub(place, lambda found: found[1] + ",\n".join(lines) + found[2], schema)


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    path = pathlib.Path(sys.argv[1])
    path.write_text(with_table(path.read_text()))
    path = CHART / "values.schema.json"
    path.write_text(with_settings(path.read_text()))
