//! Reports that a server is ready, in the two ways that the start scripts of etcd wait for: a line
//! in the log, and systemd's `Type=notify` (sd_notify(3)).

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::shared::{POLL_INTERVAL, Shared};
use crate::runtime::Timer;

/// Waits until the server knows a leader and has caught up, and reports that once.
pub(super) async fn announce(shared: Arc<Shared>) {
    while !shared.serving.load(Ordering::Relaxed) {
        Timer::new(POLL_INTERVAL).await;
    }
    tracing::info!("ready to serve client requests");
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|it| !it.is_empty()) else {
        return;
    };
    loop {
        match notify(&socket) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Timer::new(POLL_INTERVAL).await;
            }
            Err(error) => return tracing::warn!(?socket, %error, "cannot notify systemd"),
            Ok(()) => return,
        }
    }
}

fn notify(socket: &OsStr) -> io::Result<()> {
    let addr = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_nonblocking(true)?;
    sender.send_to_addr(b"READY=1", &addr).map(drop)
}
