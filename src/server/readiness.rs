//! Reports that a server is ready, in the two ways that the start scripts of etcd wait for: a line
//! in the log, and systemd's `Type=notify` (sd_notify(3)).
//!
//! systemd aborts a start after 90 s by default, so a large import would be killed and restarted
//! forever. A server therefore extends that timeout while it works on its data. Waiting for a
//! majority still times out, as it does with etcd.

use std::ffi::{OsStr, OsString};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{io, thread};

use super::shared::{POLL_INTERVAL, SharedServerState};
use crate::runtime::AsyncTimer;

/// The interval between two `EXTEND_TIMEOUT_USEC` messages, which keep systemd from killing a
/// server that is still loading or importing its data.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(1);
/// The time that each extension of systemd's timeout allows for the rest of the start.
const REMAINING_START_TIME: Duration = Duration::from_secs(90);

/// A guard that keeps extending systemd's start timeout until it is dropped. If it is dropped
/// within a second, no extension is sent.
#[must_use]
pub(super) struct TimeoutExtension {
    /// Dropping this sender closes the channel, which ends the thread that sends the extensions.
    _running: mpsc::Sender<()>,
}

impl TimeoutExtension {
    /// Starts extending systemd's start timeout, until the returned guard is dropped. Returns
    /// `None` if the server does not run under systemd's `Type=notify`. `wait` is extra time to
    /// request for a delay that is expected afterwards, such as waiting for the peers to load their
    /// data.
    pub(super) fn begin(wait: Duration) -> Option<TimeoutExtension> {
        socket().map(|socket| TimeoutExtension::at(socket, wait))
    }

    fn at(socket: OsString, wait: Duration) -> TimeoutExtension {
        let message = format!("EXTEND_TIMEOUT_USEC={}", (wait + REMAINING_START_TIME).as_micros());
        let (_running, ended) = mpsc::channel();
        let extend = move || {
            while ended.recv_timeout(EXTENSION_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // Errors are ignored here, because `announce` later logs a socket that does not
                // work.
                _ = notify(&socket, &message);
            }
        };

        if let Err(error) = thread::Builder::new().name("mokv-notify".to_owned()).spawn(extend) {
            tracing::warn!(%error, "cannot extend the start timeout of systemd");
        }
        TimeoutExtension { _running }
    }
}

/// Waits until the server has a leader and has caught up, and then reports its readiness once, in
/// the log and to systemd.
pub(super) async fn announce(shared: Arc<SharedServerState>) {
    while !shared.serving.load(Ordering::Relaxed) {
        AsyncTimer::new(POLL_INTERVAL).await;
    }
    // Testcontainers waits for the field `status` in a JSON log.
    tracing::info!(status = "SERVING", "ready to serve client requests");
    let Some(socket) = socket() else { return };
    loop {
        match notify(&socket, "READY=1") {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                AsyncTimer::new(POLL_INTERVAL).await;
            }
            Err(error) => return tracing::warn!(?socket, %error, "cannot notify systemd"),
            Ok(()) => return,
        }
    }
}

fn socket() -> Option<OsString> {
    std::env::var_os("NOTIFY_SOCKET").filter(|value| !value.is_empty())
}

fn notify(socket: &OsStr, message: &str) -> io::Result<()> {
    let addr = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_nonblocking(true)?;
    sender.send_to_addr(message.as_bytes(), &addr).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_is_extended_only_while_the_work_lasts() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("notify");
        let systemd = UnixDatagram::bind(&path).expect("a socket");
        systemd.set_read_timeout(Some(REMAINING_START_TIME)).expect("a timeout");

        drop(TimeoutExtension::at(path.clone().into(), Duration::ZERO));
        let _lasting = TimeoutExtension::at(path.into(), Duration::from_secs(5));

        for _ in 0..2 {
            let mut message = [0; 64];
            let len = systemd.recv(&mut message).expect("an extension");
            assert_eq!(&message[..len], b"EXTEND_TIMEOUT_USEC=95000000");
        }
    }
}
