"""Writes keys through /kv/, and records which puts were acknowledged."""

import http.client
import itertools
import json
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Self

from sandbox import Failed, Sandbox

# Emulation is slow, and slower beside other work.
LIMIT_S = 600
CALL_LIMIT_S = 60
RETRY_PAUSE_S = 0.5
PREFIX = "app/"


class Lost(Failed):
    """A member lacks an acknowledged put."""


class Client:
    """A connection to one port. With the operator's directory, it uses TLS and the user `app` of the guide."""

    def __init__(self, address: str, port: int = 8400, operator: Path | None = None) -> None:
        self.address = address
        self._operator = operator
        self._token = ""
        if operator:
            context = ssl.create_default_context(cafile=operator / "tls/ca.crt")
            self._connection = http.client.HTTPSConnection(address, port, timeout=CALL_LIMIT_S, context=context)
        else:
            self._connection = http.client.HTTPConnection(address, port, timeout=CALL_LIMIT_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()

    def call(self, method: str, path: str, body: bytes | None = None) -> bytes:
        """Returns the body of the response. Raises `OSError` unless the call has succeeded."""
        if self._operator and not self._token:
            login = {"name": "app", "password": (self._operator / "app.password").read_text().strip()}
            self._token = json.loads(self._send("POST", "/v3/auth/authenticate", json.dumps(login).encode()))["token"]
        return self._send(method, path, body)

    def _send(self, method: str, path: str, body: bytes | None) -> bytes:
        try:
            self._connection.request(method, path, body, {"Authorization": self._token} if self._token else {})
            response = self._connection.getresponse()
            answer = response.read()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            raise OSError(repr(error)) from error

        if response.status == http.client.UNAUTHORIZED:
            self._token = ""
        if response.status >= http.client.MULTIPLE_CHOICES:
            raise OSError(f"{response.status} {answer.decode(errors='replace')}")
        return answer

    def items(self, query: str) -> list[dict[str, str]]:
        """Lists the keys below `PREFIX`, with a linearizable read."""
        items = []
        page = json.loads(self.call("GET", f"/kv/{PREFIX}?{query}"))
        while "next" in page:
            items += page["items"]
            page = json.loads(self.call("GET", f"/kv/{PREFIX}?{query}&after={page['next']}"))
        return items + page["items"]


def numbered_keys() -> Iterator[str]:
    # Unlike a generator, this can be shared by threads.
    return map(f"{PREFIX}{{}}".format, itertools.count())


class Load:
    """Puts keys during a `with` block, with a thread for each client. A value is its key, padded to `value_bytes`."""

    def __init__(
        self, box: Sandbox, clients: list[Client], keys: Iterator[str], value_bytes: int = 0, pause_s: float = 0
    ) -> None:
        self._box = box
        self._clients = clients
        self._keys = keys
        self._value_bytes = value_bytes
        self._pause_s = pause_s
        self._is_over = threading.Event()
        self._threads = ThreadPoolExecutor(len(clients))
        self.acknowledged: list[str] = []
        self.errors: list[str] = []

    def __enter__(self) -> Self:
        self._writers = [self._threads.submit(self._write, client) for client in self._clients]
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._threads.shutdown()
        for writer in self._writers:
            writer.result()

    def _write(self, client: Client) -> None:
        with client:
            while not self._is_over.wait(self._pause_s):
                key = next(self._keys)
                try:
                    client.call("PUT", f"/kv/{key}", key.ljust(self._value_bytes).encode())
                    self.acknowledged.append(key)
                except OSError as error:
                    self.errors.append(str(error))
                    self._is_over.wait(RETRY_PAUSE_S)

    def wait_for_more(self, count: int) -> None:
        wanted = len(self.acknowledged) + count
        self._box.until(
            lambda: f"{count} more puts are acknowledged; the last errors are {self.errors[-3:]}",
            lambda: len(self.acknowledged) >= wanted,
            LIMIT_S,
        )

    def verify(self, client: Client) -> None:
        """Checks that a member has each put that was acknowledged so far. Padded values are too large to read back."""
        wanted = set(self.acknowledged)
        query = "prefix&keys" if self._value_bytes else "prefix"
        with client:
            [items] = self._box.until(f"{client.address} lists its keys", lambda: [client.items(query)], LIMIT_S)

        found = {item["key"] for item in items if self._value_bytes or item["value"] == item["key"]}
        if lost := wanted - found:
            raise Lost(f"{client.address} lacks {len(lost)} of {len(wanted)} acknowledged puts, such as {min(lost)}")
