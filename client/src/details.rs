//! Decodes the details that mökv's servers add to a gRPC status: a `google.rpc.Status` in
//! `grpc-status-details-bin`.

use prost::{Message, Name};

use crate::proto::rpc::{ErrorInfo, RetryInfo, Status};

/// The error details of a gRPC status. They determine whether the client may retry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Details {
    /// `ErrorInfo.metadata["outcome"]`: `not_done` or `unknown`.
    pub(crate) outcome: Option<String>,
    /// `ErrorInfo.reason`, such as `USER_EMPTY`.
    pub(crate) reason: String,
    /// `ErrorInfo.metadata["detail"]`: the user, the key or the prefix that the reason is about.
    pub(crate) detail: Option<String>,
    /// True if the details contain a `RetryInfo`, by which the server asks for a retry.
    pub(crate) retry: bool,
}

impl Details {
    /// Decodes the details of a status. Treats malformed and unknown ones as absent, because a
    /// proxy may have added them.
    pub(crate) fn decode(bytes: &[u8]) -> Details {
        let mut found = Details::default();
        let Ok(status) = Status::decode(bytes) else { return found };
        for any in status.details {
            let full_name = any.type_url.rsplit('/').next().unwrap_or_default();
            if full_name == ErrorInfo::full_name() {
                if let Ok(mut info) = ErrorInfo::decode(any.value.as_slice()) {
                    found.outcome = info.metadata.remove("outcome");
                    found.detail = info.metadata.remove("detail");
                    found.reason = info.reason;
                }
            } else if full_name == RetryInfo::full_name() {
                found.retry = true;
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::status;

    #[test]
    fn the_stated_outcome_is_found() {
        let unknown = status(tonic::Code::Unavailable, Some("unknown"));
        assert_eq!(Details::decode(unknown.details()).outcome.as_deref(), Some("unknown"));
    }

    #[test]
    fn malformed_details_are_ignored() {
        for bytes in [&b""[..], b"\xff\xff\xff", b"\x1a\x02\x0a\xff"] {
            assert_eq!(Details::decode(bytes), Details::default());
        }
    }
}
