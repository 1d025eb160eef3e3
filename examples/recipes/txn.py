"""Builds transactions as JSON, and sends them. The programs of docs/patterns.md use it.

proto/mokv/v1/txn.proto defines the messages, and the fields that `options` can set.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from kv import Cluster

type Message = dict[str, Any]


class Outcome(NamedTuple):
    """The store's revision after a transaction, and the keys that it has read, in order and with their values."""

    revision: int
    found: dict[str, str]


def txn(cluster: Cluster, *operations: Message) -> Outcome:
    """Runs the operations atomically. Comparisons see the state before all of them, and reads see earlier writes."""
    status, _, body = cluster.call("POST", "txn", json.dumps({"success": operations}).encode(), root="/v3/mokv/")
    if status != 200:
        raise RuntimeError(f"{status} {body.decode()}")
    response = json.loads(body)
    return Outcome(int(response["header"]["revision"]), dict(entries(response)))


def when(comparisons: Sequence[Message], then: Sequence[Message], otherwise: Sequence[Message] = ()) -> Message:
    return {"request_txn": {"compare": comparisons, "success": then, "failure": otherwise}}


def get(key: str, **options: object) -> Message:
    return {"request_range": select(key) | options}


def keys(prefix: str, **options: object) -> Message:
    """Reads the keys with a prefix, without their values."""
    return {"request_range": select(prefix, prefix=True) | {"keys_only": True} | options}


def put(key: str, value: str, **options: object) -> Message:
    return {"request_put": select(key) | {"value": encode(value)} | options}


def add(key: str, amount: int, **options: object) -> Message:
    return {"request_add": select(key) | {"amount": amount} | options}


def delete(key: str) -> Message:
    return {"request_delete_range": select(key)}


def exists(key: str) -> Message:
    return select(key) | {"target": "VERSION", "result": "GREATER", "version": 0}


def absent(key: str) -> Message:
    return select(key) | {"target": "VERSION", "result": "EQUAL", "version": 0}


def less_than(key: str, number: int) -> Message:
    """Compares the value as a number. A missing key counts as 0."""
    return select(key) | {"result": "LESS", "number": number}


def not_put_after(key: str, revision: int, prefix: bool = False) -> Message:
    """Holds if the key is missing, or was last put at `revision` or earlier. With `prefix`, all its keys must pass."""
    return select(key, prefix) | {"target": "MOD", "result": "LESS", "mod_revision": revision + 1}


def select(key: str, prefix: bool = False) -> Message:
    if prefix:
        return {"key": encode(key), "range_end": encode(key[:-1] + chr(ord(key[-1]) + 1))}
    return {"key": encode(key)}


def encode(text: str) -> str:
    return b64encode(text.encode()).decode()


def entries(response: Message) -> Iterator[tuple[str, str]]:
    """Yields each key that a transaction or its nested ones have read, with its value."""
    for result in response.get("responses", []):
        yield from entries(result.get("response_txn", {}))
        for entry in result.get("response_range", {}).get("kvs", []):
            yield b64decode(entry["key"]).decode(), b64decode(entry.get("value", "")).decode()
