"""Runs one part of python-etcd3's tests ($PART of $PARTS) against its own three members."""

import functools
import os
from collections.abc import Iterator

import etcd3
import pytest
from hypothesis import HealthCheck, settings

from cluster import Cluster
from sandbox import WAIT_LIMIT_S, Sandbox

# The tests expect these names.
MEMBERS = ["pifpaf0", "pifpaf1", "pifpaf2"]

# The tests are older than these checks. Their own profile inherits from the one that is loaded.
settings.register_profile("mokv", max_examples=20, suppress_health_check=list(HealthCheck))
settings.load_profile("mokv")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Keeps the order, because the tests compact at fixed revisions."""
    items[:] = items[int(os.environ["PART"]) :: int(os.environ["PARTS"])]


@pytest.fixture(scope="module", autouse=True)
def cluster(request: pytest.FixtureRequest) -> Iterator[None]:
    with Sandbox() as box, pytest.MonkeyPatch.context() as patch:
        unset = {"advertise_client_urls": None, "initial_advertise_peer_urls": None}
        members = Cluster(box, MEMBERS, ["etcd"], log_outputs="stdout", **unset)
        members.launch(lambda name: "ready to serve" in box.log(name).read_text(), WAIT_LIMIT_S)

        host, port = members.addresses[0].split(":")
        patch.setenv("PYTHON_ETCD_HTTP_URL", members.urls[MEMBERS[0]])
        # The tests would connect to etcd's default port, and pause every process with a member's name.
        patch.setattr(etcd3, "client", functools.partial(etcd3.client, host=host, port=int(port)))
        patch.setattr(request.module, "_out_quorum", lambda: box.paused(MEMBERS[1:]))
        yield
