//! Answers other servers on the peer port while this server writes and loads its data for a forced recovery. The reply reports that the recovery is in progress here.

use std::io;
use std::rc::Rc;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::rpc::peer::{PeerConfig, PeerError, PeerEvents, PeerTransport};
use crate::runtime::{self, Io};
use crate::types::StateRequest;

/// The handle of a thread that answers discovery requests on the peer port during a forced recovery. Dropping it stops the thread and frees the port.
pub(in crate::server) struct Announcer(Option<(oneshot::Sender<()>, JoinHandle<()>)>);

struct Announcement(Bytes);

impl Announcer {
    pub(super) fn start(peers: PeerConfig, announcement: Bytes) -> io::Result<Announcer> {
        let (stop, stopped) = oneshot::channel();
        let serve = async move || {
            let transport = PeerTransport::start(peers, Rc::new(Announcement(announcement)))?;
            let _ = stopped.await;
            transport.shutdown().await;
            Ok::<_, PeerError>(())
        };
        let thread = thread::Builder::new().name("announcer".to_owned()).spawn(move || {
            let served = runtime::block_on(Io::Epoll, serve());
            if !matches!(served, Ok(Ok(()))) {
                tracing::warn!(?served, "cannot tell the other servers of the force");
            }
        })?;
        Ok(Announcer(Some((stop, thread))))
    }
}

impl Drop for Announcer {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            // The result is ignored, because a panic of the thread ends the whole process.
            let _ = thread.join();
        }
    }
}

impl PeerEvents for Announcement {
    fn push_pull_request(&self, _: &str, request: Bytes) -> Option<Bytes> {
        StateRequest::is_in(&request).then(|| self.0.clone())
    }
}
