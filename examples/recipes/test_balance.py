"""Gives each test an empty cluster. Save balance.py of docs/patterns.md beside this file."""

import mokv
from balance import deposit


def test_a_repeated_request_adds_once(mokv_cluster: str) -> None:
    with mokv.Client(mokv_cluster) as kv:
        assert deposit(kv, "app/balance", 10, "order-1") == 10
        assert deposit(kv, "app/balance", 10, "order-1") == 10


def test_each_test_begins_empty(mokv_cluster: str) -> None:
    with mokv.Client(mokv_cluster) as kv:
        assert deposit(kv, "app/balance", 5, "order-2") == 5
