//! Decodes the details that mökv's servers add to a gRPC status: a `google.rpc.Status` in
//! `grpc-status-details-bin`.

use prost::{Message, Name};

use crate::proto::rpc::{ErrorInfo, RetryInfo, Status};

/// The error details of a gRPC status. They determine whether the client may retry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StatusDetails {
    /// `ErrorInfo.metadata["outcome"]`: `not_done` or `unknown`.
    pub(crate) outcome: Option<String>,
    /// `ErrorInfo.reason`, such as `USER_EMPTY`.
    pub(crate) reason: String,
    /// `ErrorInfo.metadata["detail"]`: the user, the key or the prefix that the reason is about.
    pub(crate) detail: Option<String>,
    /// True if the details contain a `RetryInfo`, by which the server asks for a retry.
    pub(crate) has_retry_info: bool,
}

impl StatusDetails {
    /// Decodes the details of a status. Treats malformed and unknown ones as absent, because a
    /// proxy may have added them.
    pub(crate) fn decode(bytes: &[u8]) -> StatusDetails {
        let mut details = StatusDetails::default();
        let Ok(status) = Status::decode(bytes) else { return details };
        for any in status.details {
            let full_name = any.type_url.rsplit('/').next().unwrap_or_default();
            if full_name == ErrorInfo::full_name() {
                if let Ok(mut info) = ErrorInfo::decode(any.value.as_slice()) {
                    details.outcome = info.metadata.remove("outcome");
                    details.detail = info.metadata.remove("detail");
                    details.reason = info.reason;
                }
            } else if full_name == RetryInfo::full_name() {
                details.has_retry_info = true;
            }
        }
        details
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::status;

    #[test]
    fn the_outcome_is_decoded() {
        let unknown = status(tonic::Code::Unavailable, Some("unknown"));
        assert_eq!(StatusDetails::decode(unknown.details()).outcome.as_deref(), Some("unknown"));
    }

    #[test]
    fn malformed_details_are_ignored() {
        for bytes in [&b""[..], b"\xff\xff\xff", b"\x1a\x02\x0a\xff"] {
            assert_eq!(StatusDetails::decode(bytes), StatusDetails::default());
        }
    }
}
