//! Decides how closely the frames and trailers of a response follow etcd's.
//!
//! gRPC allows any framing and additional trailers. But clients that implement gRPC themselves,
//! such as Erlang's `eetcd`, rely on exactly what etcd sends. The user agent distinguishes them
//! from the standard gRPC libraries:
//!
//! ```text
//!             grpc-message on success     one frame per message   error details after headers
//!  Native                -                           -                        yes
//!  Tonic                yes                          -                        yes
//!  Library              yes                         yes                       yes
//!  Strict               yes                         yes                        -
//! ```

use crate::service::{ApiFamily, ClientIdentity, ClientQuirk};

/// The style of frames and trailers that a client gets, chosen by its API and its user agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::rpc::client_port) enum GrpcDialect {
    /// mökv's own API.
    Native,
    /// etcd's API, called with tonic. Messages may share frames, because tonic's HTTP/2 library
    /// closes the connection if many small frames are unread.
    Tonic,
    /// etcd's API, called with another standard gRPC library.
    Library,
    /// etcd's API, called by any other client. It gets exactly the frames and trailers that etcd
    /// sends.
    Strict,
}

impl GrpcDialect {
    pub(in crate::rpc::client_port) fn of(api: ApiFamily, source: &ClientIdentity) -> GrpcDialect {
        if api == ApiFamily::Native {
            GrpcDialect::Native
        } else if source.agent.has(ClientQuirk::LimitsSmallFrames) {
            GrpcDialect::Tonic
        } else if source.agent.has(ClientQuirk::AcceptsDetails) {
            GrpcDialect::Library
        } else {
            GrpcDialect::Strict
        }
    }

    pub(in crate::rpc::client_port) fn frames_each_message(self) -> bool {
        matches!(self, GrpcDialect::Library | GrpcDialect::Strict)
    }
}
