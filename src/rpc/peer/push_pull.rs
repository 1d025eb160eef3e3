//! Gossip's push-pull, as in memberlist: two servers exchange their full state over TCP, in one
//! request and one reply. A server joins the gossip this way, because the full state does not fit
//! into a UDP packet.
//!
//! ```text
//!   dialer    --hello-->             --request-->            --close-->
//!   acceptor            <--response--             <--reply--             (or closes, to decline)
//! ```

use bytes::{BufMut, Bytes};

use super::connection::{PeerConnection, PeerConnectionError};
use super::dial::{dial_with_hello, hello};
use super::frame;
use super::hello::ConnectionPurpose;
use super::local::LocalNode;
use crate::runtime::wait::within;
use crate::types::DiscoveryRequest;

/// The longest request or reply, in bytes.
pub const MAX_PUSH_PULL_BYTES: usize = 1 << 20;

/// The most concurrent outgoing push-pulls. Any more fail immediately.
pub const MAX_OUTGOING_PUSH_PULLS: usize = 32;

/// Sends `request` to the server at `to` and returns its reply.
///
/// # Errors
/// The cause, as text for the log.
pub(super) async fn request_state(
    local: &LocalNode,
    to: &str,
    request: Bytes,
) -> Result<Bytes, String> {
    if request.len() > MAX_PUSH_PULL_BYTES {
        return Err(format!(
            "the request has {} bytes; a push-pull carries at most {MAX_PUSH_PULL_BYTES}",
            request.len()
        ));
    }
    match exchange(local, to, &request).await {
        Ok(reply) => Ok(reply),
        Err(PeerConnectionError::Closed) => {
            Err("it declined: it closed without a reply".to_owned())
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Serves one exchange on a connection whose hello was accepted.
///
/// # Errors
/// When the connection broke or timed out.
pub(super) async fn serve(
    local: &LocalNode,
    connection: &PeerConnection,
) -> Result<(), PeerConnectionError> {
    let timeout = local.timeout.get();
    let served = within(timeout, async {
        connection.set_frame_limit(MAX_PUSH_PULL_BYTES);
        let request = connection.next_frame().await?;
        let Some(reply) = local.events.push_pull_request(&connection.remote(), request) else {
            return Ok(());
        };
        if reply.len() > MAX_PUSH_PULL_BYTES {
            tracing::warn!(
                bytes = reply.len(),
                "a push-pull's reply is over the limit; none is sent"
            );
            return Ok(());
        }

        connection.write_all(frame::build(|out| out.put_slice(&reply))).await?;
        // The dialer closes first, so that TIME_WAIT is on its side and not on this port.
        match connection.next_frame().await {
            Err(PeerConnectionError::Closed) => Ok(()),
            Err(error) => Err(error),
            Ok(_) => Err(PeerConnectionError::UnexpectedMessage),
        }
    });
    served.await.unwrap_or(Err(PeerConnectionError::TimedOut(timeout)))
}

/// Dials `to`, sends `request`, and waits for the reply.
async fn exchange(
    local: &LocalNode,
    to: &str,
    request: &[u8],
) -> Result<Bytes, PeerConnectionError> {
    let mut hello = hello(local, ConnectionPurpose::PushPull, None);
    // A `DiscoveryRequest` asks for a server's state, and may go to a server of any cluster. So
    // omit the cluster id, or a server of another cluster would reject the handshake.
    if DiscoveryRequest::is_encoded_in(request) {
        hello.cluster = None;
    }

    let connection = dial_with_hello(local, to, &hello).await?;
    connection.set_frame_limit(MAX_PUSH_PULL_BYTES);
    let timeout = local.timeout.get();
    let reply = within(timeout, async {
        connection.write_all(frame::build(|out| out.put_slice(request))).await?;
        connection.next_frame().await
    });
    reply.await.unwrap_or(Err(PeerConnectionError::TimedOut(timeout)))
}
