"""Shared fixtures. Each file runs in one worker of pytest-xdist, and its tests share their servers."""

import os

import mokv
import pytest
from mokv._settings import VARIABLES
from support import Servers

pytest_plugins = ["pytester"]

# The variables of the user's shell may name a real cluster.
for variable in VARIABLES.values():
    os.environ.pop(variable, None)


@pytest.fixture(scope="module")
def server():
    with Servers(["member"]) as servers:
        yield servers


@pytest.fixture
def kv(server):
    """Returns a client of a store without keys."""
    with server.client() as client:
        for prefix in {entry.key[0] for entry in client.get_prefix("", keys_only=True)}:
            client.delete_prefix(prefix)
        yield client


@pytest.fixture
def unreachable(server):
    """Returns a client whose only endpoint refuses connections."""
    with mokv.Client(server.box.address(), timeout=0.2) as client:
        yield client
