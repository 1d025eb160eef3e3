//! Dials a peer: resolves its name, connects, and performs the handshake.
//!
//! In the handshake, this server sends a hello, which names it and the connection's purpose, and
//! the peer accepts or rejects it. The rejection `Fenced` means that a forced recovery has replaced
//! this server's cluster with the peer's.

use std::rc::Rc;
use std::time::Duration;

use super::connection::{PeerConnection, PeerConnectionError};
use super::frame;
use super::hello::{ConnectionPurpose, HandshakeRejection, HelloResponse, PeerHello};
use super::local::LocalNode;
use super::resolver::host_of;
use crate::rpc::stream::MaybeTlsStream;
use crate::rpc::tls::TlsContext;
use crate::runtime::wait::within;
use crate::runtime::{StreamAddress, StreamSocket};
use crate::types::{NodeId, StoreFormat};

/// Connects to one of the addresses of `target`, and performs the handshake. The server there must
/// have the id `to`, unless that is `None`.
///
/// # Errors
/// When the name does not resolve, or the other end does not respond in time, has no member's
/// certificate, or rejects the handshake.
pub(super) async fn dial_peer(
    local: &LocalNode,
    target: &str,
    purpose: ConnectionPurpose,
    to: Option<NodeId>,
) -> Result<Rc<PeerConnection>, PeerConnectionError> {
    dial_with_hello(local, target, &hello(local, purpose, to)).await
}

/// Returns the first frame that this server sends on a connection for `purpose` to the server `to`.
pub(super) fn hello(
    local: &LocalNode,
    purpose: ConnectionPurpose,
    to: Option<NodeId>,
) -> PeerHello {
    PeerHello {
        purpose,
        cluster: local.cluster.get(),
        from: local.node,
        to,
        latest_format: StoreFormat::LATEST,
    }
}

/// Works as [`dial_peer`] does, but sends the given hello.
pub(super) async fn dial_with_hello(
    local: &LocalNode,
    target: &str,
    hello: &PeerHello,
) -> Result<Rc<PeerConnection>, PeerConnectionError> {
    let mut last_error = None;
    for addr in local.resolver.resolve(target).await? {
        match dial_address(local, &addr, host_of(target), hello).await {
            Ok(connection) => {
                local.resolver.prefer(target, &addr);
                return Ok(connection);
            }
            Err(error @ PeerConnectionError::Fenced(_)) => return Err(error),
            // The name has several addresses, and an earlier one has already failed. Keep that
            // error: "connection refused" would report the peer as dead, although it may be running
            // at the earlier address.
            Err(error) if error.is_connection_refused() && last_error.is_some() => {}
            Err(error) => last_error = Some(error),
        }
    }
    Err(last_error.expect("a name that resolves has an address"))
}

/// Connects to one address. Tries TLS first, and falls back to plaintext only if this server's own
/// listeners also accept plaintext.
async fn dial_address(
    local: &LocalNode,
    addr: &StreamAddress,
    host: Option<&str>,
    hello: &PeerHello,
) -> Result<Rc<PeerConnection>, PeerConnectionError> {
    let tls = local.tls.as_deref().map(|tls| (tls, host));
    let timeout = local.timeout.get();
    match connect(addr, hello, timeout, tls).await {
        Err(
            cause @ (PeerConnectionError::Io(_)
            | PeerConnectionError::Closed
            | PeerConnectionError::Certificate(_)
            | PeerConnectionError::Untrusted(_)),
        ) if tls.is_some() && local.allows_plaintext => {
            let connection = connect(addr, hello, timeout, None).await?;
            if hello.purpose == ConnectionPurpose::Link {
                tracing::warn!(%addr, %cause, "TLS failed; the link to this peer is plaintext");
            }
            Ok(connection)
        }
        result => result,
    }
}

/// Connects to `addr`, performs the handshake, and converts a rejection to an error. `tls` holds
/// the TLS settings and the dialed host name, or is `None` for plaintext.
async fn connect(
    addr: &StreamAddress,
    hello: &PeerHello,
    timeout: Duration,
    tls: Option<(&TlsContext, Option<&str>)>,
) -> Result<Rc<PeerConnection>, PeerConnectionError> {
    // The TCP connect gets half of the timeout, because it takes one round trip, and the handshake
    // up to three.
    let socket =
        StreamSocket::connect(addr, timeout / 2).await.map_err(PeerConnectionError::Connect)?;
    let connection = PeerConnection::new(match tls {
        Some((tls, host)) => MaybeTlsStream::encrypted(socket, tls.dial(host)),
        None => MaybeTlsStream::plaintext(socket),
    })?;

    let response = within(timeout, handshake(&connection, hello)).await;
    let response = response.unwrap_or(Err(PeerConnectionError::TimedOut(timeout)))?;

    let other_cluster =
        response.cluster.filter(|theirs| hello.cluster.is_some_and(|ours| ours != *theirs));
    // The acceptor checks the node id before the cluster id. If both differ, report the other
    // cluster, which is the more serious problem.
    let rejection = match response.rejection {
        Some(HandshakeRejection::Node) if other_cluster.is_some() => {
            Some(HandshakeRejection::Cluster)
        }
        rejection => rejection,
    };

    match (rejection, tls) {
        (Some(HandshakeRejection::Certificate), Some((tls, _))) => {
            Err(PeerConnectionError::Untrusted(tls.peer_rule().requirement()))
        }
        // Check the other end's certificate before acting on its response. The rejections `Fenced`
        // and `Cluster` can stop this server or make it leave its cluster, and only a member may
        // cause that.
        (
            None | Some(HandshakeRejection::Fenced | HandshakeRejection::Cluster),
            Some((tls, host)),
        ) if !connection.is_peer(tls, host).await => {
            Err(PeerConnectionError::Certificate(tls.peer_rule().requirement()))
        }
        (Some(rejection @ HandshakeRejection::Cluster), _)
            if let Some(cluster) = response.cluster =>
        {
            Err(PeerConnectionError::OtherCluster { cause: response.explain(rejection), cluster })
        }
        (Some(rejection), _) => Err(match response.successor() {
            Some(successor) => PeerConnectionError::Fenced(successor),
            None => PeerConnectionError::Rejected(response.explain(rejection)),
        }),
        (None, _) if hello.purpose.is_too_old(response.latest_format) => {
            Err(PeerConnectionError::Outdated)
        }
        (None, _) => Ok(connection),
    }
}

async fn handshake(
    connection: &PeerConnection,
    hello: &PeerHello,
) -> Result<HelloResponse, PeerConnectionError> {
    connection.write_all(frame::build(|out| hello.encode(out))).await?;
    Ok(HelloResponse::decode(&connection.next_frame().await?)?)
}
