//! Dials a peer: resolves its name, connects, and performs the handshake.

use std::rc::Rc;
use std::time::Duration;

use super::connection::{Broken, PeerConnection};
use super::frame;
use super::hello::{Answer, Hello, Purpose, Refusal};
use super::local::LocalNode;
use super::names::host_of;
use crate::rpc::stream::Stream;
use crate::rpc::tls::Tls;
use crate::runtime::wait::within;
use crate::runtime::{Address, Socket};
use crate::types::{Format, NodeId};

/// Connects to one of the addresses of `target`, and performs the handshake. The server there must have the id `to`, unless that is `None`.
///
/// # Errors
/// When the name does not resolve, or the other end does not respond in time, has no member's certificate, or rejects the handshake.
pub(super) async fn call(
    local: &LocalNode,
    target: &str,
    purpose: Purpose,
    to: Option<NodeId>,
) -> Result<Rc<PeerConnection>, Broken> {
    call_with(local, target, &hello(local, purpose, to)).await
}

pub(super) fn hello(local: &LocalNode, purpose: Purpose, to: Option<NodeId>) -> Hello {
    Hello { purpose, cluster: local.cluster.get(), from: local.node, to, latest: Format::LATEST }
}

/// Works as [`call`] does, but sends the given hello.
pub(super) async fn call_with(
    local: &LocalNode,
    target: &str,
    hello: &Hello,
) -> Result<Rc<PeerConnection>, Broken> {
    let mut last = None;
    for addr in local.names.resolve(target).await? {
        match call_at(local, &addr, host_of(target), hello).await {
            Ok(connection) => {
                local.names.prefer(target, &addr);
                return Ok(connection);
            }
            Err(broken @ Broken::Superseded(_)) => return Err(broken),
            // Keep the earlier error. "Connection refused" would report the peer as dead, although its process may be running at the earlier address.
            Err(broken) if broken.is_refused_dial() && last.is_some() => {}
            Err(broken) => last = Some(broken),
        }
    }
    Err(last.expect("a name that resolves has an address"))
}

/// Connects to one address. Tries TLS first, and falls back to plaintext only if this server's own listeners also accept plaintext.
async fn call_at(
    local: &LocalNode,
    addr: &Address,
    host: Option<&str>,
    hello: &Hello,
) -> Result<Rc<PeerConnection>, Broken> {
    let tls = local.tls.as_deref().map(|tls| (tls, host));
    let timeout = local.timeout.get();
    match connect(addr, hello, timeout, tls).await {
        Err(
            cause
            @ (Broken::Io(_) | Broken::Closed | Broken::Certificate(_) | Broken::Untrusted(_)),
        ) if tls.is_some() && local.allows_plaintext => {
            let connection = connect(addr, hello, timeout, None).await?;
            if hello.purpose == Purpose::Link {
                tracing::warn!(%addr, %cause, "TLS failed; the link to this peer is plaintext");
            }
            Ok(connection)
        }
        result => result,
    }
}

async fn connect(
    addr: &Address,
    hello: &Hello,
    timeout: Duration,
    tls: Option<(&Tls, Option<&str>)>,
) -> Result<Rc<PeerConnection>, Broken> {
    // The TCP connect gets half of the timeout, because it takes one round trip, and the handshake up to three.
    let socket = Socket::connect(addr, timeout / 2).await.map_err(Broken::Connect)?;
    let connection = PeerConnection::new(match tls {
        Some((tls, host)) => Stream::encrypted(socket, tls.dial(host)),
        None => Stream::plaintext(socket),
    })?;

    let answer = within(timeout, shake_hands(&connection, hello)).await;
    let answer = answer.unwrap_or(Err(Broken::TimedOut(timeout)))?;

    let other = answer.cluster.filter(|theirs| hello.cluster.is_some_and(|ours| ours != *theirs));
    // The acceptor checks the node id before the cluster id. If both differ, report the other cluster, which is the more serious problem.
    let refusal = match answer.refusal {
        Some(Refusal::Node) if other.is_some() => Some(Refusal::Cluster),
        refusal => refusal,
    };

    match (refusal, tls) {
        (Some(Refusal::Certificate), Some((tls, _))) => {
            Err(Broken::Untrusted(tls.peer_rule().requirement()))
        }
        // Check the other end's certificate before acting on its response. Being fenced or told of another cluster can stop this server or make it leave its cluster, and only a member may cause that.
        (None | Some(Refusal::Superseded | Refusal::Cluster), Some((tls, host)))
            if !connection.is_peer(tls, host).await =>
        {
            Err(Broken::Certificate(tls.peer_rule().requirement()))
        }
        (Some(refusal @ Refusal::Cluster), _) if let Some(cluster) = answer.cluster => {
            Err(Broken::OtherCluster { cause: answer.explain(refusal), cluster })
        }
        (Some(refusal), _) => Err(match answer.successor() {
            Some(successor) => Broken::Superseded(successor),
            None => Broken::Refused(answer.explain(refusal)),
        }),
        (None, _) if hello.purpose.refuses(answer.latest) => Err(Broken::Outdated),
        (None, _) => Ok(connection),
    }
}

async fn shake_hands(connection: &PeerConnection, hello: &Hello) -> Result<Answer, Broken> {
    connection.write_all(frame::built(|out| hello.encode(out))).await?;
    Ok(Answer::decode(&connection.next_frame().await?)?)
}
