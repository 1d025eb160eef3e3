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

/// Connects to one of the addresses of `target`, and shakes hands with server `to`, or with any
/// server there if `None`.
///
/// # Errors
/// When the name does not resolve, or the peer does not answer in time, is no peer, or refuses.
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

/// Does the same as [`call`], with any hello.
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
            // Another address may have a process behind it.
            Err(broken) if broken.is_refused_dial() && last.is_some() => {}
            Err(broken) => last = Some(broken),
        }
    }
    Err(last.expect("a name that resolves has an address"))
}

/// Tries TLS first, and plaintext only if this server also accepts it.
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
    // This takes one round trip, and the handshake up to three.
    let socket = Socket::connect(addr, timeout / 2).await.map_err(Broken::Connect)?;
    let connection = PeerConnection::new(match tls {
        Some((tls, host)) => Stream::encrypted(socket, tls.dial(host)),
        None => Stream::plaintext(socket),
    })?;
    let answer = within(timeout, shake_hands(&connection, hello)).await;
    let answer = answer.unwrap_or(Err(Broken::TimedOut(timeout)))?;
    let other = answer.cluster.filter(|theirs| hello.cluster.is_some_and(|ours| ours != *theirs));
    // The acceptor compares the nodes first, but another cluster matters more.
    let refusal = match answer.refusal {
        Some(Refusal::Node) if other.is_some() => Some(Refusal::Cluster),
        refusal => refusal,
    };
    match (refusal, tls) {
        (Some(Refusal::Certificate), Some((tls, _))) => {
            Err(Broken::Untrusted(tls.peer_rule().requirement()))
        }
        // Only a member may stop this server, or make it give its cluster up.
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
