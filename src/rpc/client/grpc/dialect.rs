//! Decides how closely the frames and trailers of a response follow etcd's.
//!
//! gRPC allows any framing and additional trailers. But clients that implement gRPC themselves, such as Erlang's `eetcd`, rely on exactly what etcd sends. The user agent distinguishes them from the standard gRPC libraries:
//!
//! ```text
//!             grpc-message on success     one frame per message   error details after headers
//!  Native                -                           -                        yes
//!  Tonic                yes                          -                        yes
//!  Library              yes                         yes                       yes
//!  Strict               yes                         yes                        -
//! ```

use crate::service::{Api, Quirk, Source};

/// The style of frames and trailers that a client gets, chosen by its API and its user agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::rpc::client) enum Dialect {
    /// mökv's own API.
    Native,
    /// etcd's API, called with tonic. Messages may share frames, because its `h2` closes the connection if many small frames are unread.
    Tonic,
    /// etcd's API, called with another standard gRPC library.
    Library,
    /// etcd's API, called by any other client. It gets exactly the frames and trailers that etcd sends.
    Strict,
}

impl Dialect {
    pub(in crate::rpc::client) fn of(api: Api, source: &Source) -> Dialect {
        if api == Api::Native {
            Dialect::Native
        } else if source.agent.has(Quirk::LimitsSmallFrames) {
            Dialect::Tonic
        } else if source.agent.has(Quirk::AcceptsDetails) {
            Dialect::Library
        } else {
            Dialect::Strict
        }
    }

    pub(in crate::rpc::client) fn frames_each_message(self) -> bool {
        matches!(self, Dialect::Library | Dialect::Strict)
    }
}
