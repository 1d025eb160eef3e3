//! Defines the socket of `mokv recover` and the messages on it. Each message is one line of JSON.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::replica::RecoveryOrder;

/// The name of the socket in the data directory.
pub(super) const SOCKET: &str = "recover.sock";
/// The maximum size of one JSON message between `mokv recover` and the server. The largest one is a
/// `RecoveryPlan`, which has the names of all members.
const MAX_MESSAGE_BYTES: u64 = 1 << 20;

/// A request from `mokv recover` to the server.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum RecoveryRequest {
    /// Asks for a dry run of forcing a new cluster from this member's data. The reply is a
    /// [`RecoveryPlan`](super::RecoveryPlan), which the operator must confirm.
    Plan,
    /// Asks the server to restart, and then to force a new cluster from its data, as the operator
    /// has confirmed.
    Execute(RecoveryOrder),
    /// Asks the restarted server whether it has forced the new cluster. The server waits for this
    /// request before it does so. Without it, the server assumes that the operator has ended the
    /// command, and cancels the recovery.
    Outcome,
}

/// The result of a successful recovery: a new cluster that accepts writes.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct RecoveredCluster {
    /// The revision at which the new cluster begins.
    pub revision: u64,
    /// True if the server runs with etcd's flags. The other members then cannot join the new
    /// cluster on their own, and the operator must add each with `member add`.
    pub is_managed: bool,
}

/// Calls `open` to bind or connect to the socket in `dir`. A Unix socket address holds only about
/// 100 bytes, so a longer path is reached through `/proc/self/fd`.
pub(super) fn at_socket<T>(dir: &Path, open: fn(&SocketAddr) -> io::Result<T>) -> io::Result<T> {
    if let Ok(addr) = SocketAddr::from_pathname(dir.join(SOCKET)) {
        return open(&addr);
    }
    let dir = File::open(dir)?;
    open(&SocketAddr::from_pathname(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()))?)
}

pub(super) fn send(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes())
}

/// Reads one message. Requests and responses alternate, so the buffered reader cannot consume a
/// part of the next message.
pub(super) fn receive<T: DeserializeOwned>(stream: &UnixStream) -> io::Result<T> {
    let mut line = String::new();
    if BufReader::new(stream.take(MAX_MESSAGE_BYTES)).read_line(&mut line)? == 0 {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_str(&line)?)
}
