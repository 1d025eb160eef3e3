//! Defines the socket of `mokv recover`, and its messages. Each is a line of JSON.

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
/// The longest message. A plan has the names of all members.
const MAX_MESSAGE_BYTES: u64 = 1 << 20;

/// A message of the command.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Request {
    /// Asks for a [`RecoveryPlan`](super::RecoveryPlan).
    Plan,
    /// Asks to start again with this order.
    Execute(RecoveryOrder),
    /// Asks the restarted server for the [`Outcome`]. Without this request, it drops the order.
    Outcome,
}

/// A new cluster that takes writes.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Outcome {
    /// Its first revision.
    pub revision: u64,
    /// The server has etcd's flags, so each further member needs `member add`.
    pub is_managed: bool,
}

/// Binds or connects to the socket in `dir`. An address holds about 100 bytes, so a long path goes through `/proc`.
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

/// Reads one message. The two sides take turns, so nothing follows it.
pub(super) fn receive<T: DeserializeOwned>(stream: &UnixStream) -> io::Result<T> {
    let mut line = String::new();
    if BufReader::new(stream.take(MAX_MESSAGE_BYTES)).read_line(&mut line)? == 0 {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_str(&line)?)
}
