"""Puts with httpx over HTTP/2. It fails an upload whose window the server lowers."""

import asyncio
import unittest

import httpx

from cluster import Cluster
from sandbox import WAIT_LIMIT_S, Sandbox

# A member with so little memory has the narrowest windows.
MEMORY = "128MiB"
# The most streams that httpx opens on a connection. A member lowers no window for so many.
PUTS = 100


class Httpx(unittest.TestCase):
    def setUp(self):
        cluster = Cluster(self.enterContext(Sandbox()), ["member"], max_memory_bytes=MEMORY).launch()
        url = cluster.urls["member"]
        self.options = {"base_url": url, "http1": False, "http2": True, "trust_env": False, "timeout": WAIT_LIMIT_S}

    def test_the_first_put_of_a_connection_succeeds_at_any_size(self):
        for size in 1_000, 20_000, 100_000, 1_000_000:
            with self.subTest(size=size), httpx.Client(**self.options) as client:
                self.assertEqual(client.put("/kv/k", content=b"x" * size).status_code, 204)
                self.assertEqual(client.get("/kv/k").content, b"x" * size)

    def test_a_value_that_is_too_large_gets_its_status(self):
        with httpx.Client(**self.options) as client:
            self.assertEqual(client.put("/kv/k", content=bytes(5_000_000)).status_code, 413)

    def test_a_burst_waits_and_succeeds(self):
        async def burst():
            async with httpx.AsyncClient(**self.options) as first, httpx.AsyncClient(**self.options) as second:
                puts = [client.put("/kv/k", content=bytes(100_000)) for client in [first, second] * (PUTS // 2)]
                return [response.status_code for response in await asyncio.gather(*puts)]

        self.assertEqual(asyncio.run(burst()), [204] * PUTS)
