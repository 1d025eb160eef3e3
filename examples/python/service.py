"""A web service with sessions, a rate limit, feature flags and a singleton job. Any number of instances can run.

usage: uvicorn service:app
"""

import asyncio
import hashlib
import logging
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import mokv
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

SESSION_SECONDS = 1800
REQUESTS_PER_MINUTE = 100

log = logging.getLogger(__name__)


def client_of(request: Request) -> mokv.AsyncClient[str]:
    kv: mokv.AsyncClient[str] = request.state.kv
    return kv


def session_key(token: str) -> str:
    # Backups and logs contain keys, so a key must not reveal its token.
    return "app/sessions/" + hashlib.sha256(token.encode()).hexdigest()


def token_of(request: Request) -> str:
    authorization: str = request.headers.get("Authorization", "")
    return authorization.removeprefix("Bearer ")


async def log_in(request: Request) -> Response:
    """Starts a session for the name in the path. A real service would check a password first."""
    token = secrets.token_urlsafe()
    await client_of(request).set(session_key(token), request.path_params["user"], ttl=SESSION_SECONDS)
    return PlainTextResponse(token)


async def log_out(request: Request) -> Response:
    await client_of(request).delete(session_key(token_of(request)))
    return Response(status_code=204)


async def greet(request: Request) -> Response:
    kv = client_of(request)
    user = await kv.get(session_key(token_of(request)), renew=True)
    if user is None:
        return PlainTextResponse("log in first", 401)
    if await kv.add(f"app/limits/{user}", max=REQUESTS_PER_MINUTE, ttl=60) is None:
        return PlainTextResponse("too many requests", 429)

    greeting = request.state.flags.get("app/flags/greeting", "hello")
    return PlainTextResponse(f"{greeting}, {user}")


async def report_sessions(kv: mokv.AsyncClient[str]) -> None:
    """Writes the number of sessions once a second, in the one instance that holds the lock."""
    while True:
        try:
            async with kv.lock("app/reporter", ttl=5) as lock:
                while not await lock.wait_lost(timeout=1):
                    report = f"{await kv.count('app/sessions/')} sessions at {time.ctime()}"
                    # The fence rejects the write if this instance was paused, and another one has taken over.
                    await kv.txn(when=[lock.fence], then=[mokv.Put("app/report", report)])
        except mokv.Error as error:
            log.warning("the reporter will start again: %s", error)
            await asyncio.sleep(1)


async def unavailable(_request: Request, error: Exception) -> Response:
    log.warning("a request has failed: %s", error)
    return PlainTextResponse("try again", 503)


@asynccontextmanager
async def lifespan(_app: Starlette) -> AsyncIterator[dict[str, object]]:
    async with mokv.AsyncClient(decode=True) as kv, kv.cache("app/flags/") as flags, asyncio.TaskGroup() as tasks:
        reporter = tasks.create_task(report_sessions(kv))
        yield {"kv": kv, "flags": flags}
        reporter.cancel()


app = Starlette(
    routes=[
        Route("/login/{user}", log_in, methods=["POST"]),
        Route("/logout", log_out, methods=["POST"]),
        Route("/", greet),
    ],
    exception_handlers={mokv.UnavailableError: unavailable, mokv.OutcomeUnknownError: unavailable},
    lifespan=lifespan,
)
