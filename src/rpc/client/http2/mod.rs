//! Carries calls over HTTP/2, with `h2`. Its own limits are:
//!
//! ```text
//!  bytes for the socket               256 KiB                the connection waits
//!  silence in and after a handshake   10 s, 50 s by default  closed, logged
//!  frames that belong to no call      some 8,000 in 5 s      ENHANCE_YOUR_CALM
//! ```
//!
//! Some clients and proxies need more than `h2` does, so three filters sit between it and the socket:
//!
//! | direction | file | does |
//! |---|---|---|
//! | in | `fields.rs`, `resets.rs` | removes `:authority`, and drops DATA that follows its stream's reset |
//! | out | `messages.rs` | gives each message of etcd's API its own frame |
//! | out | `grants.rs` | gives each stream its own window |
//!
//! A library that implements gRPC itself, such as Erlang's `eetcd`, may rely on details of etcd's responses that gRPC
//! does not promise. So in etcd's API, the trailers are `grpc-status` and `grpc-message`, also after a success. An error
//! after the headers adds `grpc-status-details-bin` only for the user agents of gRPC's own libraries, whereas one before
//! them always has it. `tonic` gets small messages together, since it closes a connection with many unread frames.

mod fields;
mod frames;
mod grants;
mod headers;
mod io;
mod keepalive;
mod linger;
mod messages;
mod resets;
mod stream;
mod transport;
mod windows;

/// The log filter of this module: any client can cause the warnings of `h2`, as often as it likes.
pub(crate) const LOG_FILTER: &str = "h2=error";

pub(super) use io::CorkedSocket;
pub(super) use transport::Http2;
