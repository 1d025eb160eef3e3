"""Reads the chart's Grafana dashboard for its tests."""

import json
import pathlib

ROOT = pathlib.Path(__file__).resolve().parents[3]
PATH = ROOT / "deploy/mokv/files/dashboard.json"

# What Grafana puts in: every variable is left at "All".
VARIABLES = {"$namespace": ".*", "$job": ".*", "$instance": ".*"}


def load():
    return json.loads(PATH.read_text())


def panels(dashboard):
    """The panels that show something: all but the rows."""
    return [panel for panel in dashboard["panels"] if panel["type"] != "row"]


def queries(panel):
    """The panel's expressions as Grafana sends them."""
    for target in panel["targets"]:
        expression = target["expr"].replace("$__rate_interval", "1m")
        for variable, value in VARIABLES.items():
            expression = expression.replace(variable, value)
        yield expression
