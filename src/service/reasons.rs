//! Lists every error, for the table of reasons in docs/reference/errors.md.

use strum::{EnumCount, EnumMessage, VariantArray};

use super::error::{Error, OverloadCause, WriteOutcome};
use crate::replica::NotReadyReason;
use crate::store::{AuthError, StoreError};
use crate::types::MemberChangeError;

impl Error {
    /// Returns an example of each error that a client can get.
    #[must_use]
    pub fn examples() -> Vec<Error> {
        // Leave out `PermissionDenied`, because clients get `Error::Denied` in its place.
        let auth =
            AuthError::VARIANTS.iter().filter(|error| **error != AuthError::PermissionDenied);

        let mut all = Vec::from(own_examples());
        all.extend(store_examples().map(Error::from));
        all.extend(auth.copied().map(Error::from));
        all.extend(MemberChangeError::VARIANTS.iter().copied().map(Error::from));
        all
    }

    /// Returns the cause and the remedy, as the manual gives them.
    #[must_use]
    pub fn explanation(&self) -> Option<&'static str> {
        match self {
            Error::Store(StoreError::Auth(error)) => error.get_documentation(),
            Error::Store(error) => error.get_documentation(),
            Error::Change(error) => error.get_documentation(),
            _ => self.get_documentation(),
        }
    }
}

/// Returns an example of each variant of `Error`, except the two that wrap other errors. The
/// array's length makes compilation fail if a new variant is missing here.
#[rustfmt::skip]
fn own_examples() -> [Error; Error::COUNT - 2] {
    use Error::*;
    let text = String::new;
    let quota = Box::new(super::error::PrefixQuotaError::PrefixOnly(bytes::Bytes::new()));
    [
        Denied(text()), KeyNotFound, InvalidKey(0), ValueTooLarge(0), RequestTooLarge, MisplacedExtension,

        NoLeader, NotLeader(text()), OutcomeUnknown, Overloaded(OverloadCause::Backlog), DiskFull, MemoryFull,
        PrefixQuotaExceeded(quota), ShuttingDown, NotAMember, NotServing(NotReadyReason::Stalled), NoMajority,
        NotUpgraded, UnfinishedUpgrade, NotCaughtUp, BackupEnded, ReadEnded,

        Stalled, WatchRevoked, NotStreamable(""), TtlTooLarge, TooManyLeases, TooManyEmptyLeases, TooManyLeasedKeys,
        TooManyListedLeases(0), TooManyLeaseIds, SessionExpired, NotElected, NoElectedLeader, MissingLeaderKey, NoSuchMember(text()),
        Refused(text()), BadTransferee, ChangeUnfinished, LeaveUnfinished, TransferUnfinished, NotAdmin,
        AuthNotEnabled, AwaitingAuth,

        DeadlineExceeded(WriteOutcome::Unknown), Unread, Unsent, PrevKvsUnsent(0, ""), UnknownMethod(text()),
        UnsupportedEncoding(text()), MessageTooLarge(0, 0), RangeTooLarge(0), MalformedMessage(text()),
        MalformedHeader(text()), ProtocolViolation(text()), UnknownHealthService(text()),
    ]
}

/// Returns an example of each variant of `StoreError`, except `Auth`, which wraps an [`AuthError`],
/// and `PrefixQuotaExceeded`, which becomes an [`Error`] of its own.
#[rustfmt::skip]
fn store_examples() -> [StoreError; StoreError::COUNT - 2] {
    use StoreError::*;
    [
        EmptyKey, LongKey(0), KeyNotFound, ValueProvided, LeaseProvided, TooManyOperations, LargeTxn,
        DuplicateKey, InvalidSort, LeaseNotFound, LeaseExists, Compacted, FutureRevision, LargeResponse,
        TooManyQuotas, NotANumber(Box::default()), NumberOverflow(Box::default()), InvalidTtl, TtlWithLease,
        LeaseOfOtherKey, InvalidVersion,
    ]
}
