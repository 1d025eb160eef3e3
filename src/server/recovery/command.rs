//! The command's side of `mokv recover`: creates the socket in the data directory, and sends
//! requests to the server that connects to it.
//!
//! A recovery forces a new cluster from one member's data, after the loss of a majority. The other
//! members of the old cluster are then *fenced*: they stop once they detect the new cluster.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, lchown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::Mode;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::process::{geteuid, umask};
use serde::de::DeserializeOwned;

use super::protocol::{RecoveredCluster, RecoveryRequest, SOCKET, at_socket, receive, send};
use crate::replica::{RecoveryOrder, RecoveryPlan};
use crate::server::data_dir::{LOCK_FILE, is_fenced, member_dir_of};
use crate::server::error::ServeError;

/// How long to wait for a running server to connect to the socket.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the server to connect again after its restart. It is longer because the
/// restart may wait for DNS.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);

const STOPPED: &str = "the server has stopped; its log says why. If `mokv status` shows no \
    leader after its next start, try again";
const SILENT: &str = "no server answers; start the member, with this release, and run this command as \
    root or as its user";
const FENCED: &str = "this member is fenced, because a recovered cluster has replaced its own; to join that \
    cluster, repeat this command with --rejoin. If that cluster is lost too, see docs/lost-majority.md";
const NOT_RESTARTED: &str = "the server has not started again in time, so the recovery is cancelled. \
    The server's log says why; once it runs, try again";

/// A connection to the server of a data directory.
#[derive(Debug)]
pub struct RecoverySession {
    socket: RecoverySocket,
    server: UnixStream,
}

impl RecoverySession {
    /// Creates the socket in `dir`, and waits for the server of that directory to connect.
    ///
    /// # Errors
    /// When no server connects, this user has no access, or another `mokv recover` is running.
    pub fn open(dir: &Path) -> Result<RecoverySession, ServeError> {
        let owner =
            member_dir_of(dir).join(LOCK_FILE).metadata().map_err(|error| match error.kind() {
                ErrorKind::NotFound => {
                    "no server has run here; give the --data-dir of a running member".to_owned()
                }
                _ => format!("{error}; run this command as root, or as the server's user"),
            })?;

        let lock = File::open(dir)?;
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err("another `mokv recover` runs here; finish or end it".into());
        }
        let socket = RecoverySocket::bind(dir, lock, owner.uid()).map_err(|error| {
            format!(
                "cannot create {SOCKET}: {error}; if this volume cannot hold a socket, use --force-new-cluster \
                 (docs/lost-majority.md)"
            )
        })?;

        let server = socket.accept(CONNECT_TIMEOUT).map_err(|_| socket.explain(SILENT))?;
        Ok(RecoverySession { socket, server })
    }

    /// Asks the server for a dry run of forcing a new cluster from its data. The server polls its
    /// peers, and returns which members respond and which log the new cluster would begin with, for
    /// the operator to confirm. Changes nothing.
    ///
    /// # Errors
    /// When the server rejects the recovery, or stops.
    pub fn plan(&self) -> Result<RecoveryPlan, ServeError> {
        self.call(&RecoveryRequest::Plan)
    }

    /// Asks the server to force a new cluster, and waits until that cluster accepts writes.
    ///
    /// # Errors
    /// When the server fails or stops, or rejects the request because the situation has changed
    /// since `plan`, for example because the old cluster has a leader again.
    pub fn execute(mut self, order: RecoveryOrder) -> Result<RecoveredCluster, ServeError> {
        self.call::<()>(&RecoveryRequest::Execute(order))?;

        // Wait until the server's restart closes the connection.
        let _ = receive::<()>(&self.server);
        self.server =
            self.socket.accept(RESTART_TIMEOUT).map_err(|_| self.socket.explain(NOT_RESTARTED))?;
        self.call(&RecoveryRequest::Outcome)
    }

    fn call<T: DeserializeOwned>(&self, request: &RecoveryRequest) -> Result<T, ServeError> {
        let reply =
            send(&self.server, request).and_then(|()| receive::<Result<T, String>>(&self.server));
        Ok(reply.map_err(|_| self.socket.explain(STOPPED))??)
    }
}

/// The listening Unix socket of `mokv recover` in a data directory. Dropping it removes its file.
#[derive(Debug)]
struct RecoverySocket {
    path: PathBuf,
    listener: UnixListener,
    /// A lock on the data directory itself, which keeps a second command from replacing the socket
    /// file.
    _lock: File,
}

impl RecoverySocket {
    /// Creates the socket with the mode 0600. If this process is root, it changes the owner to
    /// `owner`, so that the server can connect.
    fn bind(dir: &Path, lock: File, owner: u32) -> io::Result<RecoverySocket> {
        let path = dir.join(SOCKET);
        // Remove a socket that a killed command may have left. If that fails, the bind below
        // reports the error.
        let _ = fs::remove_file(&path);

        let previous_umask = umask(Mode::from_raw_mode(0o177));
        let listener = at_socket(dir, UnixListener::bind_addr);
        umask(previous_umask);

        let socket = RecoverySocket { path, listener: listener?, _lock: lock };
        if geteuid().is_root() {
            lchown(&socket.path, Some(owner), None)?;
        }
        Ok(socket)
    }

    /// Returns the message for a server that does not respond: `default_message`, unless the member
    /// is fenced (a recovered cluster has replaced its own). A fenced member stops at each start,
    /// so the usual advice to retry would not help.
    fn explain(&self, default_message: &'static str) -> &'static str {
        if self.path.parent().is_some_and(is_fenced) { FENCED } else { default_message }
    }

    fn accept(&self, timeout: Duration) -> io::Result<UnixStream> {
        set_socket_timeout(&self.listener, Timeout::Recv, Some(timeout))?;
        let (stream, _) = self.listener.accept()?;

        // Read without a timeout, because the forced recovery of a large store takes minutes.
        stream.set_read_timeout(None)?;
        Ok(stream)
    }
}

impl Drop for RecoverySocket {
    fn drop(&mut self) {
        // If this fails, the server removes the stale socket later.
        let _ = fs::remove_file(&self.path);
    }
}
