//! The reasons of servers that the client acts on. No other module compares a server's text.
//!
//! A reason code decides wherever there is one. etcd sends none, nor does a cancelled watch. There
//! the whole text must be in [`REASONS`], so that a key or a name in a message decides nothing.

use tonic::{Code, Status};

use crate::details::Details;
use crate::proto::v1::StatusResponse;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    AuthFailed,
    AuthNotEnabled,
    Compacted,
    InvalidAuthToken,
    Learner,
    NotAdmin,
    OldAuthRevision,
    PermissionDenied,
    PrefixQuota,
    RangeTooLarge,
    UrlExists,
    UserEmpty,
}

/// Each reason with its code and its texts. etcd sends most of these texts, so they never change.
/// Its older releases send those that begin with `auth:`, with the code `UNKNOWN`.
#[rustfmt::skip]
const REASONS: &[(Reason, &str, &[&str])] = &[
    (Reason::AuthFailed,       "AUTH_FAILED",        &[
        "etcdserver: authentication failed, invalid user ID or password",
        "auth: authentication failed, password was given for no password user",
    ]),
    (Reason::AuthNotEnabled,   "AUTH_NOT_ENABLED",   &["etcdserver: authentication is not enabled"]),
    (Reason::Compacted,        "COMPACTED",          &["etcdserver: mvcc: required revision has been compacted"]),
    (Reason::InvalidAuthToken, "INVALID_AUTH_TOKEN", &["etcdserver: invalid auth token", "auth: invalid auth token"]),
    (Reason::Learner,          "LEARNER",            &["etcdserver: rpc not supported for learner"]),
    (Reason::OldAuthRevision,  "OLD_AUTH_REVISION",  &["etcdserver: revision of auth store is old", "auth: revision in header is old"]),
    (Reason::PermissionDenied, "PERMISSION_DENIED",  &["etcdserver: permission denied", "auth: permission denied"]),
    (Reason::PrefixQuota,      "PREFIX_QUOTA_EXCEEDED", &["prefix quota exceeded"]),
    (Reason::RangeTooLarge,    "RANGE_TOO_LARGE",    &[]),
    (Reason::UrlExists,        "URL_EXISTS",         &["etcdserver: Peer URLs already exists"]),
    (Reason::UserEmpty,        "USER_EMPTY",         &["etcdserver: user name is empty"]),
    (Reason::NotAdmin,         "NOT_ADMIN",          &[
        "only members, and clients named in --tls-admin-names, may change the members or the leader; \
         use such a certificate",
    ]),
];

impl Reason {
    /// Returns the reason with this code or, if `code` is empty, with this text.
    pub(crate) fn find(code: &str, text: &str) -> Option<Reason> {
        // A cancelled watch has a status as Go prints it.
        let printed =
            text.strip_prefix("rpc error: code = ").and_then(|it| it.split_once(" desc = "));
        let text = printed.map_or(text, |(_, text)| text);
        let row = REASONS.iter().find(|(_, known, texts)| match code {
            "" => texts.contains(&text),
            _ => *known == code,
        });
        row.map(|(reason, ..)| *reason)
    }

    /// Returns the reason of a failed call.
    pub(crate) fn of(status: &Status) -> Option<Reason> {
        Reason::find(&Details::decode(status.details()).reason, status.message())
    }

    /// Returns the message of an [`Error`](crate::Error) with this reason, whatever the server's wording.
    ///
    /// A field for the reason would break programs that match `Error`, so the message carries it.
    pub(crate) fn to_message(self, addr: &str) -> Option<String> {
        let (.., texts) = REASONS.iter().find(|(reason, ..)| *reason == self)?;
        Some(format!("{addr}: {}", texts.first()?))
    }

    /// Reverses [`Reason::to_message`]. The message of a cancelled watch has no address, and a detail may follow a text
    /// that has no colon.
    pub(crate) fn from_message(message: &str) -> Option<Reason> {
        let text = message.split_once(": ").map(|(_, text)| text);
        let before_detail = text.and_then(|text| Some(text.split_once(": ")?.0));
        [Some(message), text, before_detail]
            .into_iter()
            .flatten()
            .find_map(|it| Reason::find("", it))
    }

    /// Returns the code by which the client treats this reason, if the server's may be another. That depends on the
    /// release of etcd, and `etcd grpc-proxy` makes each code `UNKNOWN`.
    pub(crate) fn code(self) -> Option<Code> {
        match self {
            _ if self.is_unauthenticated() => Some(Code::Unauthenticated),
            Reason::Compacted => Some(Code::OutOfRange),
            Reason::Learner => Some(Code::Unavailable),
            Reason::PermissionDenied => Some(Code::PermissionDenied),
            _ => None,
        }
    }

    /// Returns whether the server refuses the caller's identity. Most of these come as `INVALID_ARGUMENT`.
    pub(crate) fn is_unauthenticated(self) -> bool {
        use Reason::{AuthFailed, InvalidAuthToken, OldAuthRevision, UserEmpty};
        matches!(self, AuthFailed | InvalidAuthToken | OldAuthRevision | UserEmpty)
    }
}

impl StatusResponse {
    /// Returns whether the member knows no leader, and reaches no majority of the voters.
    #[must_use]
    pub fn lacks_majority(&self) -> bool {
        self.unready_reason == "NO_MAJORITY"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::{Error, Failure, Intent};
    use crate::fake::detailed;

    fn error(status: &Status) -> Error {
        Failure::judge("[::1]:1", status).into_error(Intent::Write)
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
                let printed = format!("rpc error: code = Unknown desc = {text}");
                assert_eq!([*text, &printed].map(|it| Reason::find("", it)), [Some(*reason); 2]);
                assert_eq!(Reason::find("REFUSED", text), None);
                for before in ["no member ", "member: ", "member desc = "] {
                    let quoted = format!("{before}{text}");
                    assert_eq!(Reason::find("", &quoted), None, "{quoted}");
                    assert!(!error(&Status::out_of_range(&quoted)).is_compacted(), "{quoted}");
                    assert!(!error(&Status::permission_denied(&quoted)).is_not_admin(), "{quoted}");
                }
            }
        }
    }
}
