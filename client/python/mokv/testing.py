"""A pytest plugin, which pytest loads automatically once the package is installed."""

import os
import subprocess
from collections.abc import Iterator

import pytest

from ._settings import VARIABLES


@pytest.fixture
def mokv_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Starts an empty cluster for one test, and returns its address.

    It sets MOKV_ENDPOINTS and removes the variables for TLS and logins, so `mokv.Client()` calls that cluster. The
    server is the file that MOKV_BINARY names, or else the program `mokv` in PATH.
    """
    for variable in VARIABLES.values():
        monkeypatch.delenv(variable, raising=False)

    # The shell waits until its input is closed, so the cluster ends even if pytest is killed.
    program = os.environ.get("MOKV_BINARY") or "mokv"
    command = [program, "dev", "--", "sh", "-c", "echo $MOKV_ENDPOINTS; cat"]
    try:
        dev = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    except FileNotFoundError:
        pytest.fail(f"cannot find the program {program}; add mokv to PATH, or set MOKV_BINARY", pytrace=False)

    with dev:
        assert dev.stdout
        if not (endpoints := dev.stdout.readline().strip()):
            pytest.fail("mokv dev did not start; see the captured stderr", pytrace=False)
        monkeypatch.setenv(VARIABLES["endpoints"], endpoints)
        yield endpoints
        # Closing the input is not enough, because a child that the test has forked keeps it open.
        dev.terminate()
