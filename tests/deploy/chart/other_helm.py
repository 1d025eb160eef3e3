"""Compares what the Helm at OTHER_HELM renders with what the Helm at HELM renders. Used by
`make chart OTHER_HELM=VERSION`."""

import os
import unittest

from rendering import render
from test_objects import SETS


class OtherHelm(unittest.TestCase):
    def test_it_renders_the_same(self):
        for name, values in SETS.items():
            with self.subTest(values=name):
                self.assertEqual(render(values, os.environ["OTHER_HELM"]), render(values))
