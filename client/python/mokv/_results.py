"""The results of requests. The extension module creates them, and relies on the order of their fields."""

from typing import Any, NamedTuple


class Entry[T](NamedTuple):
    """A key with its value and its metadata."""

    key: T
    value: T
    revision: int
    """The revision of the last write."""
    create_revision: int
    """The revision of the write that created the key."""
    version: int
    """The number of writes since the key was created."""
    lease: int | None
    """The id of the key's lease, or `None` if the key never expires."""


class Event[T](NamedTuple):
    """One change of a watched key."""

    key: T
    value: T | None
    """The new value, or `None` if the key was deleted or has expired."""
    revision: int
    """The revision of the change. All changes of one transaction have the same revision."""
    previous: Entry[T] | None
    """The key before the change, if it existed and the watch has `previous=True`."""


class TxnResult(NamedTuple):
    """The result of a transaction. It is true if all conditions held."""

    succeeded: bool
    revision: int
    """The revision of the writes, or the current revision if the transaction changed nothing."""
    results: list[Any]
    """The result of each operation of the branch that ran. Each operation's class describes its result."""

    def __bool__(self) -> bool:
        return self.succeeded
