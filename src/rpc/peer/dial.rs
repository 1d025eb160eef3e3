//! Dials a peer: resolves its name, connects, and performs the handshake.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::rc::Rc;
use std::time::Duration;

use super::Local;
use super::connection::{Broken, Connection};
use super::frame;
use super::hello::{Answer, Hello, Purpose};
use crate::rpc::lookup;
use crate::rpc::stream::Stream;
use crate::runtime::TcpStream;
use crate::runtime::wait::within;
use crate::types::{Format, NodeId};

/// Resolves `target`, a `host:port`, to its current addresses.
///
/// # Errors
/// When the name cannot be resolved or has no address.
pub(super) async fn resolve(target: &str) -> Result<Vec<SocketAddr>, Broken> {
    if let Ok(addr) = target.parse() {
        return Ok(vec![addr]);
    }
    let target = target.to_owned();
    let resolving = move || target.to_socket_addrs().map(Iterator::collect::<Vec<_>>);
    let resolved = lookup::on_a_thread(resolving).await;
    let addrs = resolved.unwrap_or_else(|| Err(io::Error::other("no thread for a lookup")))?;
    if addrs.is_empty() { Err(Broken::NoAddress) } else { Ok(addrs) }
}

/// Connects to `addr` and shakes hands with server `to`, or with any server there if `None`.
///
/// # Errors
/// When the peer does not answer in time, is no peer, or refuses.
pub(super) async fn call(
    local: &Local,
    addr: SocketAddr,
    purpose: Purpose,
    to: Option<NodeId>,
) -> Result<Rc<Connection>, Broken> {
    let hello = Hello {
        purpose,
        cluster: local.cluster.get(),
        from: local.node,
        to,
        latest: Format::LATEST,
    };
    let timeout = local.timeout.get();
    match &local.credentials {
        None => connect(addr, &hello, timeout, Stream::plaintext).await,
        Some(credentials) => {
            match connect(addr, &hello, timeout, |socket| credentials.dial_peer(socket)).await {
                Ok(connection) => match connection.is_peer(credentials, true).await {
                    true => Ok(connection),
                    false => Err(Broken::Certificate),
                },
                Err(cause @ (Broken::Io(_) | Broken::Closed)) if credentials.allow_plaintext() => {
                    // The peer may not have been restarted with TLS yet.
                    tracing::info!(%addr, %cause, "TLS failed; trying plaintext");
                    connect(addr, &hello, timeout, Stream::plaintext).await
                }
                other => other,
            }
        }
    }
}

async fn connect(
    addr: SocketAddr,
    hello: &Hello,
    timeout: Duration,
    secure: impl FnOnce(TcpStream) -> Stream,
) -> Result<Rc<Connection>, Broken> {
    // This takes one round trip, and the handshake up to three.
    let socket = TcpStream::connect(addr, timeout / 2).await.map_err(Broken::Connect)?;
    let connection = Connection::new(secure(socket))?;
    let answered = within(timeout, shake_hands(&connection, hello)).await;
    answered.unwrap_or(Err(Broken::TimedOut(timeout)))?;
    Ok(connection)
}

async fn shake_hands(connection: &Connection, hello: &Hello) -> Result<(), Broken> {
    connection.write_all(frame::built(|out| hello.encode(out))).await?;
    let answer = Answer::decode(&connection.next_frame().await?)?;
    match answer.refusal {
        None => Ok(()),
        Some(refusal) => Err(Broken::Refused(answer.explain(refusal))),
    }
}
