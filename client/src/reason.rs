//! Recognizes the server errors that the client has to act on. No other module compares a server's
//! error text.
//!
//! If a status has a reason code (`ErrorInfo.reason`), the code decides. etcd sends no such code,
//! and neither does a cancelled watch. In those cases the whole text must equal an entry of
//! [`REASONS`], so that a key or a user name within a message cannot cause a false match.

use tonic::{Code, Status};

use crate::details::StatusDetails;
use crate::proto::v1::StatusResponse;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorReason {
    AuthFailed,
    AuthNotEnabled,
    Compacted,
    InvalidAuthToken,
    Learner,
    NotANumber,
    NotAdmin,
    NumberOverflow,
    OldAuthRevision,
    PermissionDenied,
    PrefixQuota,
    RangeTooLarge,
    TooManyOperations,
    Unsupported,
    UrlExists,
    UserEmpty,
}

/// The text of [`ErrorReason::Unsupported`].
const UNSUPPORTED: &str = "not supported";

/// Each reason with its code and its error texts. Most of the texts are etcd's, so they never
/// change. Older releases of etcd send the texts that begin with `auth:`, with the gRPC code
/// `UNKNOWN`.
#[rustfmt::skip]
const REASONS: &[(ErrorReason, &str, &[&str])] = &[
    (ErrorReason::AuthFailed,       "AUTH_FAILED",        &[
        "etcdserver: authentication failed, invalid user ID or password",
        "auth: authentication failed, password was given for no password user",
    ]),
    (ErrorReason::AuthNotEnabled,   "AUTH_NOT_ENABLED",   &["etcdserver: authentication is not enabled"]),
    (ErrorReason::Compacted,        "COMPACTED",          &["etcdserver: mvcc: required revision has been compacted"]),
    (ErrorReason::InvalidAuthToken, "INVALID_AUTH_TOKEN", &["etcdserver: invalid auth token", "auth: invalid auth token"]),
    (ErrorReason::Learner,          "LEARNER",            &["etcdserver: rpc not supported for learner"]),
    (ErrorReason::NotANumber,       "NOT_A_NUMBER",       &["not a number"]),
    (ErrorReason::NumberOverflow,   "NUMBER_OVERFLOW",    &["number overflow"]),
    (ErrorReason::OldAuthRevision,  "OLD_AUTH_REVISION",  &["etcdserver: revision of auth store is old", "auth: revision in header is old"]),
    (ErrorReason::PermissionDenied, "PERMISSION_DENIED",  &["etcdserver: permission denied", "auth: permission denied"]),
    (ErrorReason::PrefixQuota,      "PREFIX_QUOTA_EXCEEDED", &["prefix quota exceeded"]),
    (ErrorReason::RangeTooLarge,    "RANGE_TOO_LARGE",    &[]),
    (ErrorReason::TooManyOperations, "TOO_MANY_OPERATIONS", &["etcdserver: too many operations in txn request"]),
    (ErrorReason::Unsupported,      "NOT_UPGRADED",       &[UNSUPPORTED]),
    (ErrorReason::UrlExists,        "URL_EXISTS",         &["etcdserver: Peer URLs already exists"]),
    (ErrorReason::UserEmpty,        "USER_EMPTY",         &["etcdserver: user name is empty"]),
    (ErrorReason::NotAdmin,         "NOT_ADMIN",          &[
        "only members, and clients named in --tls-admin-names, may change the members or the leader; \
         use such a certificate",
    ]),
];

impl ErrorReason {
    /// Returns the reason with this code or, if `code` is empty, with this text.
    pub(crate) fn find(code: &str, text: &str) -> Option<ErrorReason> {
        // The cancel reason of a watch is a gRPC status as Go formats it:
        // `rpc error: code = X desc = TEXT`.
        let go_status =
            text.strip_prefix("rpc error: code = ").and_then(|rest| rest.split_once(" desc = "));
        let text = go_status.map_or(text, |(_, text)| text);
        let row = REASONS.iter().find(|(_, known, texts)| match code {
            "" => texts.contains(&text),
            _ => *known == code,
        });
        row.map(|(reason, ..)| *reason)
    }

    /// Returns the reason of a failed call.
    pub(crate) fn of(status: &Status) -> Option<ErrorReason> {
        ErrorReason::find(&StatusDetails::decode(status.details()).reason, status.message())
    }

    /// Returns the canonical message for an [`Error`](crate::Error) with this reason, regardless of
    /// the server's wording.
    ///
    /// `Error` has no field for the reason, because adding one would break programs that match on
    /// it. Methods such as `is_compacted` recover the reason from this message instead.
    pub(crate) fn to_message(self, addr: &str) -> Option<String> {
        let (.., texts) = REASONS.iter().find(|(reason, ..)| *reason == self)?;
        Some(format!("{addr}: {}", texts.first()?))
    }

    /// Returns whether the server's message must follow the canonical one, because only the former
    /// names the key or the remedy.
    pub(crate) fn needs_server_text(self) -> bool {
        use ErrorReason::{NotANumber, NumberOverflow, Unsupported};
        matches!(self, NotANumber | NumberOverflow | Unsupported)
    }

    /// Recovers the reason from a message of [`ErrorReason::to_message`], which has the form
    /// `ADDR: TEXT`. Also accepts a bare `TEXT`, as from a cancelled watch, and
    /// `ADDR: TEXT: DETAIL` if the text has no colon.
    pub(crate) fn from_message(message: &str) -> Option<ErrorReason> {
        let text = message.split_once(": ").map(|(_, text)| text);
        let before_detail = text.and_then(|text| Some(text.split_once(": ")?.0));
        [Some(message), text, before_detail]
            .into_iter()
            .flatten()
            .find_map(|candidate| ErrorReason::find("", candidate))
    }

    /// Returns the gRPC code that the client uses for this reason in place of the server's code, if
    /// that is unreliable. The server's code differs between releases of etcd, and
    /// `etcd grpc-proxy` replaces every code by `UNKNOWN`.
    pub(crate) fn code(self) -> Option<Code> {
        match self {
            _ if self.is_unauthenticated() => Some(Code::Unauthenticated),
            ErrorReason::Compacted => Some(Code::OutOfRange),
            ErrorReason::Learner => Some(Code::Unavailable),
            ErrorReason::PermissionDenied => Some(Code::PermissionDenied),
            _ => None,
        }
    }

    /// Returns whether the server has rejected the caller's identity. Servers send most of these
    /// errors as `INVALID_ARGUMENT`, not as `UNAUTHENTICATED`.
    pub(crate) fn is_unauthenticated(self) -> bool {
        use ErrorReason::{AuthFailed, InvalidAuthToken, OldAuthRevision, UserEmpty};
        matches!(self, AuthFailed | InvalidAuthToken | OldAuthRevision | UserEmpty)
    }
}

/// If a server lacks a method of `mokv.v1.KV`, replaces its `status` by one with the reason
/// [`ErrorReason::Unsupported`] and a remedy. Returns any other status unchanged.
pub(crate) fn explain_unsupported(status: Status, is_mokv: bool) -> Status {
    if status.code() != Code::Unimplemented {
        return status;
    }
    let advice = match is_mokv {
        true => {
            "this member runs a release of mökv without this operation; nothing was done. Upgrade \
             all members, and run `mokv upgrade finish`"
        }
        false => {
            "only mökv has this operation, and this server is etcd or its gRPC proxy; nothing was \
             done. Call a member of a mökv cluster"
        }
    };
    Status::unimplemented(format!("{UNSUPPORTED}: {advice}"))
}

impl StatusResponse {
    /// Returns whether the member has no leader, and cannot reach a majority of the voters.
    #[must_use]
    pub fn lacks_majority(&self) -> bool {
        self.unready_reason == "NO_MAJORITY"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::{AttemptFailure, CallKind, Error};
    use crate::fake::detailed;

    fn error(status: &Status) -> Error {
        AttemptFailure::from_status("[::1]:1", status).into_error(CallKind::Write)
    }

    #[test]
    fn a_code_reaches_the_caller_whatever_the_wording() {
        let refused = |code, reason| error(&detailed(code, reason, "not_done", "new words"));
        assert!(refused(Code::OutOfRange, "COMPACTED").is_compacted());
        assert!(!refused(Code::OutOfRange, "FUTURE_REVISION").is_compacted());
        assert!(refused(Code::PermissionDenied, "NOT_ADMIN").is_not_admin());
        assert!(!refused(Code::PermissionDenied, "PERMISSION_DENIED").is_not_admin());
        assert!(refused(Code::FailedPrecondition, "URL_EXISTS").is_url_taken());
        assert!(!refused(Code::FailedPrecondition, "TOO_MANY_MEMBERS").is_url_taken());
        assert!(
            refused(Code::ResourceExhausted, "PREFIX_QUOTA_EXCEEDED").is_prefix_quota_exceeded()
        );
        assert!(!refused(Code::ResourceExhausted, "MEMORY_FULL").is_prefix_quota_exceeded());
        assert!(refused(Code::InvalidArgument, "USER_EMPTY").is_unauthenticated());
    }

    #[test]
    fn an_error_about_a_number_keeps_the_name_of_its_key() {
        let refused = |reason| error(&detailed(Code::InvalidArgument, reason, "not_done", "a: b"));
        let [text, overflow] = ["NOT_A_NUMBER", "NUMBER_OVERFLOW"].map(refused);
        assert!(text.is_not_a_number() && !text.is_overflow());
        assert!(overflow.is_overflow() && !overflow.is_not_a_number());
        assert_eq!(text.to_string(), "[::1]:1: not a number: a: b");
    }

    #[test]
    fn an_unsupported_operation_has_the_remedy_for_its_server() {
        let lacking = |is_mokv| explain_unsupported(Status::unimplemented("no method"), is_mokv);
        let unfinished = detailed(Code::FailedPrecondition, "NOT_UPGRADED", "not_done", "finish");
        for (status, remedy) in [
            (lacking(false), "only mökv"),
            (lacking(true), "`mokv upgrade finish`"),
            (unfinished, "finish"),
        ] {
            let failure = AttemptFailure::from_status("a:1", &status);
            assert!(!failure.allows_retry(CallKind::DeduplicatedWrite) && !failure.connection_lost);
            let error = error(&status);
            assert!(error.is_unsupported() && error.to_string().contains(remedy), "{error}");
        }

        assert!(!error(&Status::unimplemented("another call")).is_unsupported());
        assert_eq!(explain_unsupported(Status::unavailable("busy"), true).message(), "busy");
    }

    #[test]
    fn a_text_of_etcd_reaches_the_caller_although_a_proxy_has_dropped_its_code() {
        let proxied = |text| error(&Status::unknown(text));
        assert!(proxied("etcdserver: mvcc: required revision has been compacted").is_compacted());
        assert!(proxied("etcdserver: permission denied").is_permission_denied());
        assert!(proxied("etcdserver: user name is empty").is_unauthenticated());
    }

    #[test]
    fn a_text_counts_only_if_it_is_whole_and_has_no_code() {
        for (reason, _, texts) in REASONS {
            for text in *texts {
                let go_status = format!("rpc error: code = Unknown desc = {text}");
                assert_eq!(
                    [*text, &go_status].map(|it| ErrorReason::find("", it)),
                    [Some(*reason); 2]
                );
                assert_eq!(ErrorReason::find("REFUSED", text), None);
                for before in ["no member ", "member: ", "member desc = "] {
                    let quoted = format!("{before}{text}");
                    assert_eq!(ErrorReason::find("", &quoted), None, "{quoted}");
                    assert!(!error(&Status::out_of_range(&quoted)).is_compacted(), "{quoted}");
                    assert!(!error(&Status::permission_denied(&quoted)).is_not_admin(), "{quoted}");
                }
            }
        }
    }
}
