"""Prints the keys below app/ and then their changes, also while members restart. It needs `pip install aetcd`."""

import asyncio
import itertools
import logging
import os

import aetcd

log = logging.getLogger(__name__)


async def follow(client: aetcd.Client) -> None:
    found = await client.get_prefix(b"app/")
    print("state", {it.key.decode(): it.value.decode() for it in found}, flush=True)
    async for event in await client.watch_prefix(b"app/", start_revision=found.header.revision + 1):
        print(event.kind, event.kv.key.decode(), event.kv.value.decode(), flush=True)


async def main() -> None:
    user, password = os.environ.get("MOKV_USER"), os.environ.get("MOKV_PASSWORD")
    for endpoint in itertools.cycle(os.environ.get("MOKV_ENDPOINTS", "127.0.0.1:8400").split(",")):
        host, port = endpoint.rsplit(":", 1)
        # After an error, a client neither watches nor logs in again. So each attempt has a new one.
        try:
            async with aetcd.Client(host, int(port), user, password, timeout=3) as client:
                await follow(client)
        except aetcd.ClientError as error:
            log.warning("%s: %r", endpoint, error)
        await asyncio.sleep(0.2)


if __name__ == "__main__":
    asyncio.run(main())
