"""The conditions and operations of transactions. Each checks its arguments when it is created, and can be reused."""

from collections.abc import Iterable
from typing import ClassVar, NoReturn, SupportsIndex

from ._arguments import Data, Duration
from ._native import Comparison, Request


class Condition:
    """A condition for `txn`, such as `Exists("a")` or `Value("a") == "x"`. The cluster evaluates it."""

    def __init__(self, comparison: Comparison) -> None:
        self._comparison = comparison

    def __bool__(self) -> NoReturn:
        # `a and b` or `1 < a < 5` would silently drop one of the conditions.
        raise TypeError("a condition has no truth value; pass each one in the list `when` of a transaction")


class Exists(Condition):
    """Holds if the key exists. With `prefix=True`, holds if at least one key has that prefix."""

    def __init__(self, key: Data, *, prefix: bool = False) -> None:
        super().__init__(Comparison("create_revision", key, prefix, ">", 0))


class Absent(Condition):
    """Holds if the key does not exist. With `prefix=True`, holds if no key has that prefix."""

    def __init__(self, key: Data, *, prefix: bool = False) -> None:
        super().__init__(Comparison("create_revision", key, prefix, "==", 0))


class _Operand[T]:
    _target: ClassVar[str]

    def __init__(self, key: Data, *, prefix: bool = False) -> None:
        """Selects a key. With `prefix=True`, the comparison must hold for every key with that prefix."""
        self._key, self._prefix = key, prefix

    def _compare(self, operator: str, other: object) -> Condition:
        return Condition(Comparison(self._target, self._key, self._prefix, operator, other))

    def __eq__(self, other: T) -> Condition:  # type: ignore[override]
        return self._compare("==", other)

    def __ne__(self, other: T) -> Condition:  # type: ignore[override]
        return self._compare("!=", other)

    def __lt__(self, other: T) -> Condition:
        return self._compare("<", other)

    def __gt__(self, other: T) -> Condition:
        return self._compare(">", other)


class _IntegerOperand(_Operand[int]):
    def __le__(self, other: int) -> Condition:
        return self._compare("<=", other)

    def __ge__(self, other: int) -> Condition:
        return self._compare(">=", other)


class Value(_Operand[Data]):
    """Compares a key's value byte by byte, with `==`, `!=`, `<` or `>`. Each comparison is false for a missing key."""

    _target = "value"


class Number(_IntegerOperand):
    """Compares a key's value as an integer, which is 0 for a missing key. Not available on etcd."""

    _target = "number"


class Revision(_IntegerOperand):
    """Compares the revision of a key's last write, which is 0 for a missing key."""

    _target = "revision"


class CreateRevision(_IntegerOperand):
    """Compares the revision at which a key was created, which is 0 for a missing key."""

    _target = "create_revision"


class Version(_IntegerOperand):
    """Compares the number of writes since a key was created, which is 0 for a missing key."""

    _target = "version"


class Operation:
    """The base class of the operations of a transaction."""

    _request: Request


class Get(Operation):
    """Reads a key, and results in its `Entry` or `None`. With `prefix=True`, results in a list sorted by key."""

    def __init__(self, key: Data, *, prefix: bool = False, limit: int | None = None, keys_only: bool = False) -> None:
        self._request = Request.get(key, prefix, limit, keys_only)


class Put(Operation):
    """Writes a key, and results in `None`. The options are those of `Client.set`."""

    def __init__(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        lease: SupportsIndex | None = None,
        keep_ttl: bool = False,
    ) -> None:
        self._request = Request.put(key, value, ttl, lease, keep_ttl)


class Delete(Operation):
    """Deletes a key, or all keys with a prefix, and results in the number of deleted keys."""

    def __init__(self, key: Data, *, prefix: bool = False) -> None:
        self._request = Request.delete(key, prefix)


class Add(Operation):
    """Adds to a counter, and results in the sum. `ttl` applies only if it creates the key. Not available on etcd."""

    def __init__(self, key: Data, amount: int = 1, *, ttl: Duration | None = None) -> None:
        self._request = Request.add(key, amount, ttl)


class Renew(Operation):
    """Restarts the TTL of a key, and results in `True` if the key exists. Not available on etcd."""

    def __init__(self, key: Data) -> None:
        self._request = Request.renew(key)


class Txn(Operation):
    """Nests a transaction in another one, and results in a `TxnResult`. The arguments are those of `Client.txn`."""

    def __init__(
        self, when: Iterable[Condition] = (), then: Iterable[Operation] = (), otherwise: Iterable[Operation] = ()
    ) -> None:
        self._request = Request.txn(
            [condition._comparison for condition in _checked("when", when, Condition)],
            [operation._request for operation in _checked("then", then, Operation)],
            [operation._request for operation in _checked("otherwise", otherwise, Operation)],
        )


def _checked[T](name: str, items: Iterable[T], kind: type[T]) -> list[T]:
    try:
        iterator = iter(items)
    except TypeError:
        raise TypeError(f"{name} must be a list, not {type(items).__name__}") from None

    checked = list(iterator)
    for item in checked:
        if not isinstance(item, kind):
            raise TypeError(f"each item of {name} must be a mokv.{kind.__name__}, not {type(item).__name__}")
    return checked
