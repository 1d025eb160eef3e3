"""The asyncio client. This module runs its calls, and the other two are also the source of the blocking client."""

import functools
import os
from asyncio import AbstractEventLoop, Future, get_running_loop
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakKeyDictionary

from .._native import Call, CallQueue

if TYPE_CHECKING:
    from .handles import AsyncStream

_queues: WeakKeyDictionary[AbstractEventLoop, CallQueue] = WeakKeyDictionary()
os.register_at_fork(after_in_child=_queues.clear)


async def run[T](call: Call[T]) -> T:
    """Runs a call on the queue of the running event loop."""
    loop = get_running_loop()
    queue = _queues.get(loop) or _create_queue(loop)
    waiter: Future[T] = loop.create_future()
    call_id = 0
    try:
        is_first, call_id = queue.submit(call, waiter)
        if is_first:
            loop.call_soon(queue.flush)
        return await waiter
    except BaseException:
        queue.cancel(call_id, waiter)
        # A signal handler may have raised before the flush was scheduled, and no later call would schedule it.
        queue.flush()
        raise


def _create_queue(loop: AbstractEventLoop) -> CallQueue:
    # An undelivered call refers to its loop, so a weak key alone would not free the queue of a closed loop.
    for reference in _queues.keyrefs():
        if (other := reference()) and other.is_closed():
            _queues.pop(other, None)

    queue = _queues[loop] = CallQueue()
    loop.add_reader(queue.fileno(), queue.deliver)
    return queue


class Closable(Protocol):
    async def close(self) -> None: ...


class Opening[T: Closable]:
    """A handle that is not open yet. Use it with `await` or `async with`, or with `async for` if it is a stream."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, T]:
        return self._coroutine.__await__()

    async def __aenter__(self) -> T:
        self._handle = await self._coroutine
        return self._handle

    async def __aexit__(self, *_: object) -> None:
        await self._handle.close()

    async def __aiter__[Item](self: Opening[AsyncStream[Item]]) -> AsyncIterator[Item]:
        async with self as stream:
            async for item in stream:
                yield item


def opening[**P, T: Closable](method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Opening[T]]:
    """Lets the result of a method be used with `async with`, without a separate `await`."""

    @functools.wraps(method)
    def wrapper(*arguments: P.args, **options: P.kwargs) -> Opening[T]:
        return Opening(method(*arguments, **options))

    return wrapper
