"""The exceptions. The extension module raises them by name."""


class Error(Exception):
    """The base class of all errors that come from the cluster or from the state of a client."""


class OutcomeUnknownError(Error):
    """A write may or may not have been applied, and may still be applied shortly after this error.

    Repeat it only if applying it twice is harmless, or if it has a condition or an idempotency key.
    """


class LockLostError(Error):
    """A lock was lost before its release, so another holder may have begun, or a waiter lost its place."""


class NotAppliedError(Error):
    """The request failed, and changed nothing."""


class UnavailableError(NotAppliedError):
    """No member could serve the request within the client's timeout. It is safe to retry."""


class LockTimeoutError(NotAppliedError):
    """A `with` statement could not acquire its lock within the timeout."""


class InvalidRequestError(NotAppliedError):
    """The cluster rejected the request as invalid, so a retry does not help."""


class CounterError(InvalidRequestError):
    """An add or a numeric condition found a value that is not an integer, or the sum would overflow 64 bits."""


class AuthenticationError(NotAppliedError):
    """The cluster requires a user, or the name or the password is wrong."""


class PermissionDeniedError(NotAppliedError):
    """The user lacks the permission for the request."""


class UnsupportedError(NotAppliedError):
    """The cluster lacks the operation, because it runs etcd or its upgrade is not finalized."""


class NoSpaceError(NotAppliedError):
    """The store is full, or the request would exceed a quota or another limit."""


class LeaseNotFoundError(NotAppliedError):
    """A write named a lease that has expired or was revoked."""


class CompactedError(NotAppliedError):
    """The required history is gone, because it was compacted or the cluster was restored. Read the keys again."""


class ClosedError(NotAppliedError):
    """The client or the handle is closed, or the handle was inherited through a fork."""
