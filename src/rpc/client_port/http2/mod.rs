//! The HTTP/2 transport of a client connection, built on `h2`. It enforces these limits:
//!
//! ```text
//!  what is limited                          limit                  beyond the limit
//!  unsent bytes for the socket              256 KiB                responses wait
//!  silence during the handshake             10 s                   the connection is closed, with a log line
//!  silence after the handshake              50 s by default        the connection is closed, with a log line
//!  control frames that belong to no call    about 8,000 in 5 s     GOAWAY with ENHANCE_YOUR_CALM
//! ```
//!
//! Some clients and proxies need behaviour that `h2` does not offer, so three filters sit between
//! `h2` and the socket:
//!
//! | direction | file | purpose |
//! |---|---|---|
//! | in | `headers.rs`, `fields.rs`, `resets.rs` | removes `:authority`, and drops DATA that follows its stream's reset |
//! | out | `messages.rs` | sends each message of etcd's API in its own frame |
//! | out | `window_updates.rs` | gives each stream its own flow-control window |
//!
//! A library that implements gRPC itself, such as Erlang's `eetcd`, may rely on details of etcd's
//! responses that gRPC does not guarantee. So in etcd's API, the trailers always have `grpc-status`
//! and `grpc-message`, even after a success. An error after the headers includes
//! `grpc-status-details-bin` only for the user agents of the standard gRPC libraries, whereas an
//! error before the headers always includes it. For `tonic`, small messages share frames, because
//! it closes a connection that has many unread frames.

mod fields;
mod frames;
mod headers;
mod io;
mod keepalive;
mod linger;
mod messages;
mod resets;
mod stream;
mod transport;
mod window_updates;
mod windows;

pub(super) use io::CorkedSocket;
pub(super) use transport::Http2Transport;
