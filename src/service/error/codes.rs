//! Defines the status codes of gRPC, and assigns them to the errors of the store and of membership
//! changes.

use strum::{IntoStaticStr, VariantArray};

use crate::store::{AuthError, StoreError};
use crate::types::MemberChangeError;

/// A gRPC status code that this server sends, with its number in the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
#[allow(missing_docs, reason = "gRPC defines them")]
pub enum GrpcCode {
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

impl GrpcCode {
    /// Returns the status of an HTTP response with this code, as in etcd's gateway.
    #[must_use]
    pub fn http_status(self) -> u16 {
        match self {
            GrpcCode::InvalidArgument | GrpcCode::FailedPrecondition | GrpcCode::OutOfRange => 400,
            GrpcCode::Unauthenticated => 401,
            GrpcCode::PermissionDenied => 403,
            GrpcCode::NotFound => 404,
            GrpcCode::ResourceExhausted => 429,
            GrpcCode::Unknown | GrpcCode::Internal => 500,
            GrpcCode::Unimplemented => 501,
            GrpcCode::Unavailable => 503,
            GrpcCode::DeadlineExceeded => 504,
        }
    }
}

pub(super) fn store_code(error: &StoreError) -> GrpcCode {
    match error {
        StoreError::LeaseNotFound => GrpcCode::NotFound,
        StoreError::Auth(error) => auth_code(*error),
        StoreError::LeaseExists | StoreError::NotANumber(_) => GrpcCode::FailedPrecondition,
        StoreError::Compacted | StoreError::FutureRevision | StoreError::NumberOverflow(_) => {
            GrpcCode::OutOfRange
        }
        StoreError::LargeResponse
        | StoreError::TooManyQuotas
        | StoreError::LeaseOfOtherKey
        | StoreError::PrefixQuotaExceeded(_) => GrpcCode::ResourceExhausted,
        StoreError::EmptyKey
        | StoreError::LongKey(_)
        | StoreError::KeyNotFound
        | StoreError::ValueProvided
        | StoreError::LeaseProvided
        | StoreError::TooManyOperations
        | StoreError::LargeTxn
        | StoreError::DuplicateKey
        | StoreError::InvalidTtl
        | StoreError::TtlWithLease
        | StoreError::InvalidVersion
        | StoreError::InvalidSort => GrpcCode::InvalidArgument,
    }
}

fn auth_code(error: AuthError) -> GrpcCode {
    use AuthError::*;
    match error {
        InvalidAuthToken => GrpcCode::Unauthenticated,
        PermissionDenied => GrpcCode::PermissionDenied,
        RootUserMissing | RootRoleMissing | UserExists | UserNotFound | RoleExists
        | RoleNotFound | RoleNotGranted | PermissionNotGranted => GrpcCode::FailedPrecondition,
        UserEmpty
        | OldAuthRevision
        | RoleEmpty
        | AuthFailed
        | PermissionNotGiven
        | InvalidAuthManagement
        | LongName
        | LongPermission
        | LongPassword
        | InvalidPasswordHash => GrpcCode::InvalidArgument,
        TooManyRoles | TooManyPermissions | TooManyUsers => GrpcCode::ResourceExhausted,
    }
}

pub(super) fn change_code(error: MemberChangeError) -> GrpcCode {
    use MemberChangeError::*;
    match error {
        Unhealthy => GrpcCode::Unavailable,
        NoSuchMember => GrpcCode::NotFound,
        InvalidUrls => GrpcCode::InvalidArgument,
        UrlExists
        | NotLearner
        | LearnerNotReady
        | LastVoter
        | TooManyMembers
        | MemberChangeError::NonVoter => GrpcCode::FailedPrecondition,
    }
}
