"""Gives each test an empty cluster. Save balance.py and conftest.py of docs/patterns.md beside this file."""

from balance import deposit
from kv import Cluster


def test_a_repeated_request_adds_once(cluster: Cluster) -> None:
    assert deposit(cluster, "app/balance", 10, "order-1") == 10
    assert deposit(cluster, "app/balance", 10, "order-1") == 10


def test_each_test_begins_empty(cluster: Cluster) -> None:
    assert deposit(cluster, "app/balance", 5, "order-2") == 5
