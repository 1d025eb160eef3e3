"""The JSON gateway, and the other HTTP paths of the client port."""

import http.client
import json
import re
from typing import Any

from google.protobuf.json_format import MessageToDict
from random_requests import Requests
from servers import DEADLINE_S, Server, wait_until

PATHS = {
    "Range": "kv/range",
    "Put": "kv/put",
    "DeleteRange": "kv/deleterange",
    "Txn": "kv/txn",
    "Compact": "kv/compaction",
}
KEY = "YQ=="


def parse(text: bytes, *varying: str) -> Any:
    """Parses JSON. Of the fields that vary between servers, only the type stays."""
    varying += ("cluster_id", "member_id", "raft_term")
    try:
        return json.loads(text, object_hook=lambda it: it | {key: type(it[key]) for key in varying if key in it})
    except ValueError:
        return text


def begin(server: Server, path: str, body: object, method: str = "POST") -> http.client.HTTPResponse:
    connection = http.client.HTTPConnection(server.address, timeout=DEADLINE_S)
    connection.request(method, path, body if isinstance(body, str) else json.dumps(body))
    return connection.getresponse()


def fetch(server: Server, path: str, body: object, *varying: str, method: str = "POST") -> Any:
    """Records a whole response, and returns its lines. A relative path is below /v3."""
    with begin(server, path if path.startswith("/") else f"/v3/{path}", body, method) as response:
        lines = [parse(line, *varying) for line in response]
        server.record((method, path, str(body)[:1000]), (response.status, response.headers["content-type"], lines))
        return lines


def compare_random_requests(server: Server) -> None:
    requests = Requests()
    for _ in range(600):
        method, request = requests.next()
        if method in PATHS:
            body = MessageToDict(
                request, preserving_proto_field_name=requests.once_in(2), use_integers_for_enums=requests.once_in(2)
            )
            (response,) = fetch(server, PATHS[method], body)
            requests.revision = int(response.get("header", {}).get("revision", requests.revision))


def compare_spellings_and_errors(server: Server) -> None:
    for key in (KEY, "YQ", "+/8=", "-_8="):
        fetch(server, "kv/put", {"key": key, "value": key, "prev_kv": True, "lease": None, "unknown": [{}]})
    for fields in ({"limit": 1}, {"limit": "1"}, {"limit": 1.0}, {"sort_order": "DESCEND"}, {"sort_order": "NEW"}):
        fetch(server, "kv/range", {"key": "AA==", "range_end": "AA==", **fields})
    for empty in ("", "{}"):
        fetch(server, "kv/range", empty)
    # The texts come from the JSON parser.
    for body in ("{", "[]", "text", {"key": 1}, {"key": "!"}, {"key": KEY, "limit": "x"}, {"key": KEY, "limit": 2**63}):
        fetch(server, "kv/range", body, "message")
    fetch(server, "kv/put", {"key": KEY, "value": "AAAA" * 600_000})
    fetch(server, "kv/put", {"key": KEY, "value": "AAAA" * 750_000}, "message")
    fetch(server, "kv/unknown", {})
    fetch(server, "kv/range", "", method="GET")
    fetch(server, "/v3beta/kv/range", {"key": KEY})
    fetch(server, "auth/authenticate", {"name": "a", "password": "b"})


def has_numeric_versions(server: Server) -> bool:
    versions = json.load(begin(server, "/version", "", "GET")).values()
    return all(re.fullmatch(r"3\.\d+\.\d+", version) for version in versions)


def compare_status(server: Server) -> None:
    # etcd decides on its versions after its start.
    wait_until(lambda: has_numeric_versions(server))
    for path in ("/health", "/health?serializable=true", "/livez", "/readyz", "/unknown"):
        fetch(server, path, "", method="GET")
    fetch(server, "/version", "", "etcdserver", "etcdcluster", "storage", method="GET")
    fetch(server, "cluster/member/list", {}, "header", "ID", "name", "peerURLs", "clientURLs")
    fetch(server, "maintenance/alarm", {})
    status = json.load(begin(server, "/v3/maintenance/status", {}))
    server.differs(status.pop("downgradeInfo", None), etcd={}, mokv=None)
    server.record("fields of the status", {key: type(value) for key, value in status.items()})


def compare_watches(server: Server) -> None:
    fetch(server, "kv/put", {"key": KEY})
    create = {"key": KEY, "start_revision": "2", "prev_kv": True, "filters": []}
    with begin(server, "/v3/watch", {"create_request": create}) as watch:
        server.record("head", (watch.status, watch.headers["content-type"], watch.headers["transfer-encoding"]))
        server.record("creation and past event", [parse(watch.readline()) for _ in range(2)])
        for path, value in (("kv/put", KEY), ("kv/put", "AAAA" * 200_000), ("kv/deleterange", "")):
            fetch(server, path, {"key": KEY, "value": value})
            server.record("event", parse(watch.readline()))
    fetch(server, "kv/compaction", {"revision": 4})
    for requests in (
        [{"create_request": create}],
        [{"create_request": create | {"start_revision": 4, "filters": ["NOPUT"]}}],
        [{"create_request": {"key": KEY, "range_end": KEY}}] * 2,
        [{"create_request": {"key": KEY, "progress_notify": True}}],
        [{"create_request": {"key": KEY, "watch_id": 5}}, {"cancel_request": {"watch_id": 5}}],
    ):
        with begin(server, "/v3/watch", "\n".join(map(json.dumps, requests))) as watch:
            server.record(requests, [parse(watch.readline()) for _ in range(2)])


def compare_leases_and_locks(server: Server) -> None:
    for prefix in ("lease", "kv/lease"):
        fetch(server, "lease/grant", {"ID": 5, "TTL": 1000})
        fetch(server, "kv/put", {"key": KEY, "lease": "5"})
        for _ in range(2):
            fetch(server, "lease/keepalive", '{"ID": "5"} {"ID": 6}')
            fetch(server, f"{prefix}/timetolive", {"ID": 5, "keys": True}, "TTL")
            fetch(server, f"{prefix}/leases", {})
            fetch(server, f"{prefix}/revoke", {"ID": 5})
    fetch(server, "lease/grant", {"ID": 5, "TTL": 1000})
    (lock,) = fetch(server, "lock/lock", {"name": KEY, "lease": 5})
    fetch(server, "lock/unlock", {"key": lock["key"]})
    (won,) = fetch(server, "election/campaign", {"name": KEY, "lease": 5})
    with begin(server, "/v3/election/observe", {"name": KEY}) as observer:
        server.record("observed", parse(observer.readline()))
    for action in ("proclaim", "resign", "proclaim"):
        fetch(server, f"election/{action}", {"leader": won["leader"], "value": KEY})
        fetch(server, "election/leader", {"name": KEY})
