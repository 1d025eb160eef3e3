"""The JSON gateway, and the other HTTP paths of the client port."""

import http.client
import json
import random
import re
from typing import Any

from google.protobuf.json_format import MessageToDict
from random_requests import Requests
from servers import DEADLINE_S, Server

from sandbox import until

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


def begin(server: Server, path: str, body: object, method: str = "POST", token: str = "") -> http.client.HTTPResponse:
    connection = http.client.HTTPConnection(server.address, timeout=DEADLINE_S)
    headers = {"Authorization": token} if token else {}
    connection.request(method, path, body if isinstance(body, str) else json.dumps(body), headers)
    return connection.getresponse()


def fetch(server: Server, path: str, body: object, *varying: str, method: str = "POST", token: str = "") -> Any:
    """Records a whole response, and returns its lines. A relative path is below /v3."""
    with begin(server, path if path.startswith("/") else f"/v3/{path}", body, method, token) as response:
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
    until("the versions are known", lambda: has_numeric_versions(server), DEADLINE_S)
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


def compare_access_control(server: Server) -> None:
    def login(name: str, password: str) -> str:
        text = begin(server, "/v3/auth/authenticate", {"name": name, "password": password}).read()
        server.record(("login", name, password), parse(text, "token"))
        return json.loads(text).get("token", "")

    for name in ("", "alice", "alice", "root"):
        fetch(server, "auth/enable", {})
        fetch(server, "auth/user/add", {"name": name, "password": "p"})
    fetch(server, "auth/enable", {})
    fetch(server, "auth/user/grant", {"user": "root", "role": "root"})
    fetch(server, "auth/enable", {})
    root, alice, _, _ = login("root", "p"), login("alice", "p"), login("alice", "q"), login("nobody", "p")
    (lease,) = fetch(server, "lease/grant", {"ID": 5, "TTL": 1000}, token=alice)
    assert lease["ID"] == "5"
    choose = random.Random(1).choice
    keys = ["YQ==", "YQA=", "Yg==", "Yw==", "ZA=="]
    for _ in range(600):
        # alice never gets the role root.
        user, role = choose(["alice", "alice", "nobody"]), choose(["one", "two", "one", "two", ""])
        key = choose(keys)
        span = {"key": key, "range_end": choose(["", "", "AA==", *keys[keys.index(key) + 1 :]])}
        permission = {"name": role, "perm": span | {"permType": choose(["READ", "WRITE", "READWRITE"])}}
        put = {"key": key, "prev_kv": choose([True, False]), "lease": choose([0, 0, 5])}
        delete = span | {"prev_kv": choose([True, False])}
        inner = choose([{"compare": [span]}, {"failure": [{"request_put": put}]}])
        changes = [
            ("auth/role/add", {"name": role}),
            ("auth/role/grant", permission),
            ("auth/user/grant", {"user": user, "role": role}),
        ]
        removals = [
            ("auth/role/revoke", {"role": role, **span}),
            ("auth/role/delete", {"role": choose([role, "root"])}),
            ("auth/user/revoke", choose([{"name": user, "role": role}, {"name": "root", "role": "root"}])),
        ]
        reads = [
            ("auth/role/get", {"role": role}),
            ("auth/user/get", {"name": choose([user, "root"])}),
            (choose(["auth/role/list", "auth/user/list", "lease/leases"]), {}),
        ]
        uses = [
            ("kv/range", span),
            ("kv/put", put),
            ("kv/deleterange", delete),
            ("kv/txn", {"success": [{"request_txn": inner}]}),
            ("lease/timetolive", {"ID": 5, "keys": True}),
        ]
        path, body = choose(2 * changes + removals + reads + 3 * uses)
        tokens = [root] * 5 if path.startswith("auth/") else [alice] * 5
        if path in ("auth/role/get", "lease/timetolive"):
            # Their lists have no fixed order.
            with begin(server, f"/v3/{path}", body, token=choose([root, alice])) as response:
                answer = parse(response.read(), "TTL")
                lists = {name: sorted(map(str, answer.get(name, []))) for name in ("perm", "keys")}
                server.record((path, body), answer | lists)
        else:
            fetch(server, path, body, token=choose([*tokens, alice, "", "forged"]))
    fetch(server, "auth/status", {})
    fetch(server, "auth/user/changepw", {"name": "alice", "password": "q"}, token=root)
    fetch(server, "lease/leases", {}, token=alice)
    fetch(server, "auth/user/delete", {"name": "root"}, token=root)
    fetch(server, "auth/disable", {}, token=root)
    fetch(server, "auth/status", {}, token=root)
