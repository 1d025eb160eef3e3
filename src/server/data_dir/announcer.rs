//! Answers other servers on the peer port while this server writes and loads its data for a forced
//! recovery, which makes a new cluster from one member's data. The reply reports that the recovery
//! is in progress here.

use std::io;
use std::rc::Rc;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::rpc::peer::{PeerConfig, PeerError, PeerEvents, PeerTransport};
use crate::runtime::{self, IoBackend};
use crate::types::DiscoveryRequest;

/// The handle of a thread that listens on the peer port while this server forces a new cluster from
/// its own data. That work may block the start for minutes, so the thread tells each server that
/// asks for this server's state that the recovery is in progress. Dropping the handle stops the
/// thread and frees the port.
pub(in crate::server) struct RecoveryAnnouncer(Option<(oneshot::Sender<()>, JoinHandle<()>)>);

/// Answers each peer that asks for this server's state with the same encoded reply, which says that
/// this server is forcing a new cluster from its own data.
struct AnnouncementHandler(Bytes);

impl RecoveryAnnouncer {
    pub(super) fn start(peers: PeerConfig, announcement: Bytes) -> io::Result<RecoveryAnnouncer> {
        let (stop, stopped) = oneshot::channel();
        let serve = async move || {
            let transport =
                PeerTransport::start(peers, Rc::new(AnnouncementHandler(announcement)))?;
            let _ = stopped.await;
            transport.shutdown().await;
            Ok::<_, PeerError>(())
        };
        let thread = thread::Builder::new().name("announcer".to_owned()).spawn(move || {
            let served = runtime::block_on(IoBackend::Epoll, serve());
            if !matches!(served, Ok(Ok(()))) {
                tracing::warn!(?served, "cannot tell the other servers of the force");
            }
        })?;
        Ok(RecoveryAnnouncer(Some((stop, thread))))
    }
}

impl Drop for RecoveryAnnouncer {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            // The result is ignored, because a panic of the thread ends the whole process.
            let _ = thread.join();
        }
    }
}

impl PeerEvents for AnnouncementHandler {
    fn push_pull_request(&self, _: &str, request: Bytes) -> Option<Bytes> {
        DiscoveryRequest::is_encoded_in(&request).then(|| self.0.clone())
    }
}
