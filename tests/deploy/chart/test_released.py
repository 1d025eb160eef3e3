"""Checks that the values of released charts still install."""

import itertools
import shutil
import tempfile
import unittest
from pathlib import Path

import yaml

from rendering import Refused, render
from values import CHART

# The oldest chart, whose gaps `--reuse-values` carries through every upgrade, and the last one.
RELEASED = sorted((CHART / "tests" / "released").iterdir())


def member(objects):
    return objects["StatefulSet", "kv-mokv"]["spec"]["template"]["spec"]["containers"][0]


def render_reusing(file, values):
    """Renders like `helm upgrade --reuse-values`, which replaces the chart's defaults with the old ones."""
    with tempfile.TemporaryDirectory() as directory:
        chart = shutil.copytree(CHART, Path(directory) / "mokv")
        shutil.copy(file, chart / "values.yaml")
        return render(values, chart=chart)


class Released(unittest.TestCase):
    def test_old_values_install_the_same_members(self):
        for file in RELEASED:
            with self.subTest(file.stem):
                old = yaml.safe_load(file.read_text())
                grace = {"terminationGracePeriodSeconds": old["terminationGracePeriodSeconds"]}
                self.assertEqual(member(render(old)), member(render(grace)))

    def test_reused_values_need_none_of_the_newer_ones(self):
        tls = {"tls": {"enabled": True, "existingSecret": "certificate"}}
        for file in RELEASED:
            with self.subTest(file.stem):
                old = yaml.safe_load(file.read_text())
                self.assertEqual(render_reusing(file, {}), render(old))
                self.assertEqual(member(render_reusing(file, tls)), member(render(old | tls)))

    def test_reused_values_need_only_the_secret_for_a_user(self):
        for file, applies in itertools.product(RELEASED, [{}, {"apply": True}]):
            with self.subTest(file.stem, **applies):
                auth = {"auth": {"existingSecret": "root"} | applies}
                self.assertEqual(render_reusing(file, auth), render(yaml.safe_load(file.read_text()) | auth))

    def test_leave_on_scale_down_is_refused_only_if_ignoring_it_would_turn_the_hook_on(self):
        without_hook = member(render({"preStopHook": False}))
        self.assertNotIn("lifecycle", without_hook)
        for file in [*RELEASED, CHART / "values.yaml"]:
            with self.subTest(file.stem):
                self.assertIn("lifecycle", member(render_reusing(file, {"leaveOnScaleDown": True})))
                with self.assertRaisesRegex(Refused, "Set preStopHook=false"):
                    render_reusing(file, {"leaveOnScaleDown": False})
                advised = {"leaveOnScaleDown": False, "preStopHook": False}
                self.assertEqual(member(render_reusing(file, advised)), without_hook)
