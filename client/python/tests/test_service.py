"""Runs two instances of examples/python/service.py while the leader is killed."""

import itertools
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError
from urllib.request import Request

from support import LIMIT_S, ROOT, Servers

from cluster import DIRECT

INSTANCES = ["first", "second"]
REQUESTS_PER_MINUTE = 100


def call(address, method, path, token=""):
    request = Request(f"http://{address}{path}", method=method, headers={"Authorization": f"Bearer {token}"})
    try:
        with DIRECT.open(request, timeout=LIMIT_S) as response:
            return response.status, response.read().decode()
    except HTTPError as error:
        with error:
            return error.code, ""


def log_in(box, address, user):
    def attempt():
        status, token = call(address, "POST", f"/login/{user}")
        return status == 200 and token

    return box.until(f"{user} is logged in", attempt)


def test_the_service_outlasts_a_killed_leader():
    with Servers() as cluster, cluster.client() as kv, kv.watch("app/report") as reports:
        box = cluster.box
        first, second = addresses = [box.address() for _ in INSTANCES]
        for name, address in zip(INSTANCES, addresses, strict=True):
            options = [f"--app-dir={ROOT}/examples/python", f"--port={address.split(':')[1]}", "--no-access-log"]
            box.start(name, [sys.executable, "-Bm", "uvicorn", "service:app", *options], **cluster.variables)
        ann, bob = log_in(box, first, "ann"), log_in(box, second, "bob")
        box.until("both instances are candidates", lambda: kv.count("app/reporter/") == 2)

        # Both instances share one limit, and only requests that are in flight at the kill may fail.
        with ThreadPoolExecutor(2) as pool:
            targets = itertools.islice(itertools.cycle(addresses), 2 * REQUESTS_PER_MINUTE)
            leader = cluster.leader()
            responses = pool.map(lambda address: call(address, "GET", "/", ann)[0], targets)
            statuses = Counter(itertools.islice(responses, 10))
            box.kill(leader)
            statuses.update(responses)
        assert statuses.keys() <= {200, 429, 503} and statuses[503] <= 4
        assert REQUESTS_PER_MINUTE - statuses[503] <= statuses[200] <= REQUESTS_PER_MINUTE

        kv.set("app/flags/greeting", "welcome")
        for address in addresses:
            box.until("the flag applies", lambda at=address: call(at, "GET", "/", bob) == (200, "welcome, bob"))
        assert (call(first, "POST", "/logout", bob)[0], call(second, "GET", "/", bob)[0]) == (204, 401)

        # The job continues, whichever instance stops.
        for name in INSTANCES:
            revision = kv.set("marker", "")
            while reports.wait(LIMIT_S) and (report := next(reports)).revision < revision:
                pass
            assert report.revision > revision and " sessions at " in report.value
            box.terminate(name)
        assert kv.count("app/reporter/") == 0


def test_the_service_starts_twice_in_one_process_as_under_a_test_client(server):
    printed = server.output(f"""
        import asyncio, sys
        sys.dont_write_bytecode = True
        sys.path.append("{ROOT}/examples/python")
        import service

        async def start():
            async with service.lifespan(service.app) as state:
                print(await state["kv"].add("starts"))

        asyncio.run(start())
        asyncio.run(start())
    """)
    assert printed == "1\n2\n"
