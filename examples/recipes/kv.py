"""Calls a cluster over HTTP, and repeats a failed request at the next member. docs/recipes.md says when that is safe.

MEMBERS has the members' URLs, separated by spaces. With access control, LOGIN is NAME:PASSWORD.
"""

import base64
import http.client
import logging
import os
import re
import time
from urllib.parse import urlsplit

log = logging.getLogger(__name__)


class Cluster:
    """Calls one member until it fails. Each thread needs its own."""

    def __init__(self) -> None:
        self.members: list[http.client.HTTPConnection] = []
        for url in map(urlsplit, os.environ["MEMBERS"].split()):
            kind = http.client.HTTPConnection if url.scheme == "http" else http.client.HTTPSConnection
            self.members.append(kind(url.netloc, timeout=3))
        login = base64.b64encode(os.environ.get("LOGIN", ":").encode()).decode()
        self.headers = {"Authorization": f"Basic {login}"}

    def call(
        self,
        method: str,
        target: str,
        body: bytes | None = None,
        timeout: float = 3,
        headers: dict[str, str] | None = None,
        root: str = "/kv/",
    ) -> tuple[int, str, bytes]:
        """Returns the status, the revision and the body of the response."""
        while True:
            member = self.members[0]
            try:
                member.request(method, root + target, body, self.headers | (headers or {}))
                member.sock.settimeout(timeout)
                response = member.getresponse()
                status, answer = response.status, response.read()
                if status < 300 or status in (404, 409, 410, 412):
                    written = response.getheader("ETag", "").strip('"')
                    return status, response.getheader("Mokv-Revision", written), answer
                if status < 500 and status != 429:
                    raise RuntimeError(f"{status} {answer.decode()}")
                raise OSError(f"{status} {answer.decode()}")
            except (OSError, http.client.HTTPException) as error:
                log.warning("%s:%s: %s", member.host, member.port, error)

            # The cluster may have gone back to older data, so a repeated wait asks for the present state.
            target = re.sub(r"since=\d+", "since=0", target)
            member.close()
            self.members.append(self.members.pop(0))
            time.sleep(0.2)
