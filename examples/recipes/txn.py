"""Builds etcd's transactions as JSON, and sends them. The programs of docs/patterns.md use it."""

import json
from base64 import b64decode, b64encode
from typing import Any, NamedTuple

from kv import Cluster

type Message = dict[str, Any]


class Entry(NamedTuple):
    """A key that does not exist has the version and the revision 0."""

    value: str
    version: int
    revision: int


def encode(text: str) -> str:
    return b64encode(text.encode()).decode()


def compare(key: str, field: str, result: str, number: int) -> Message:
    target = {"version": "VERSION", "mod_revision": "MOD"}[field]
    return {"key": encode(key), "target": target, "result": result, field: number}


def unchanged(key: str, revision: int) -> Message:
    return compare(key, "mod_revision", "EQUAL", revision)


def absent(key: str) -> Message:
    return unchanged(key, 0)


def put(key: str, value: str, **options: object) -> Message:
    return {"request_put": {"key": encode(key), "value": encode(value), **options}}


def delete(key: str) -> Message:
    return {"request_delete_range": {"key": encode(key)}}


def call(cluster: Cluster, path: str, **request: object) -> Any:
    status, _, body = cluster.call("POST", path, json.dumps(request).encode(), root="/v3/kv/")
    if status != 200:
        raise RuntimeError(f"{status} {body.decode()}")
    return json.loads(body)


def txn(cluster: Cluster, comparisons: list[Message], writes: list[Message]) -> bool:
    """Makes all writes if all comparisons hold. False can also mean that an earlier attempt has made them."""
    return bool(call(cluster, "txn", compare=comparisons, success=writes).get("succeeded"))


def read(cluster: Cluster, key: str) -> Entry:
    [found] = call(cluster, "range", key=encode(key)).get("kvs", [{}])
    value = b64decode(found.get("value", "")).decode()
    return Entry(value, int(found.get("version", 0)), int(found.get("mod_revision", 0)))
