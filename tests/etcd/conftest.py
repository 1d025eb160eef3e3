"""Runs one part of python-etcd3's tests ($PART of $PARTS) against its own three members, from $FIRST_PORT on."""

import contextlib
import functools
import os
import signal
import subprocess
from collections.abc import Iterator

import etcd3
import pytest
from hypothesis import HealthCheck, settings

PORTS = [int(os.environ["FIRST_PORT"]) + 5 * number for number in range(3)]

# The tests are older than these checks. Their own profile inherits from the one that is loaded.
settings.register_profile("mokv", max_examples=20, suppress_health_check=list(HealthCheck))
settings.load_profile("mokv")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Keeps the order, because the tests compact at fixed revisions."""
    items[:] = items[int(os.environ["PART"]) :: int(os.environ["PARTS"])]


@contextlib.contextmanager
def paused(members: list[subprocess.Popen[bytes]]) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for member in members:
            member.send_signal(signal.SIGSTOP)
            stack.callback(member.send_signal, signal.SIGCONT)
        yield


@pytest.fixture(scope="module", autouse=True)
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    peers = {f"pifpaf{number}": f"http://127.0.0.1:{port + 1}" for number, port in enumerate(PORTS)}
    initial_cluster = ",".join(f"{name}={url}" for name, url in peers.items())
    with contextlib.ExitStack() as stack:
        members = []
        for (name, peer), port in zip(peers.items(), PORTS, strict=True):
            command = [
                "etcd",
                f"--name={name}",
                f"--data-dir={tmp_path_factory.mktemp('member')}",
                f"--listen-client-urls=http://127.0.0.1:{port}",
                f"--listen-peer-urls={peer}",
                f"--initial-cluster={initial_cluster}",
                "--log-outputs=stdout",
            ]
            members.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE)))
            stack.callback(members[-1].kill)
        for member in members:
            assert member.stdout and any(b"ready to serve" in line for line in member.stdout)
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("PYTHON_ETCD_HTTP_URL", f"http://127.0.0.1:{PORTS[0]}")
        # The tests would connect to etcd's default port, and pause every process with a member's name.
        patch.setattr(etcd3, "client", functools.partial(etcd3.client, host="127.0.0.1", port=PORTS[0]))
        patch.setattr(request.module, "_out_quorum", lambda: paused(members[1:]))
        yield
