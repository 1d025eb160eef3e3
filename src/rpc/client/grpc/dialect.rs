//! Decides how closely the frames and trailers of a response follow etcd's.
//!
//! gRPC allows any framing and further trailers. Clients that have their own gRPC, such as Erlang's
//! `eetcd`, rely on what etcd sends. The user agent tells them from gRPC's libraries:
//!
//! ```text
//!             grpc-message in a success   a frame for each message   details after the head
//!  Native                -                           -                        yes
//!  Tonic                yes                          -                        yes
//!  Library              yes                         yes                       yes
//!  Strict               yes                         yes                        -
//! ```

use crate::service::{Api, Quirk, Source};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::rpc::client) enum Dialect {
    /// mökv's own API.
    Native,
    /// etcd's API for Rust's gRPC. Its `h2` ends the connection if many small frames are unread.
    Tonic,
    /// etcd's API for another library of gRPC.
    Library,
    /// etcd's API for any other client.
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
