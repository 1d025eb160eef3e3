//! Talks to the server for `mokv recover`.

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

use super::protocol::{Outcome, Request, SOCKET, at_socket, receive, send};
use crate::replica::{RecoveryOrder, RecoveryPlan};
use crate::server::data_dir::{LOCK_FILE, home_of, is_superseded};
use crate::server::error::ServeError;

/// The time in which a running server connects.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The same after its restart, which may wait for DNS.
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
pub struct Session {
    socket: Socket,
    server: UnixStream,
}

impl Session {
    /// Waits for the server of `dir`.
    ///
    /// # Errors
    /// When none answers, this user has no access, or another command runs.
    pub fn open(dir: &Path) -> Result<Session, ServeError> {
        let owner =
            home_of(dir).join(LOCK_FILE).metadata().map_err(|error| match error.kind() {
                ErrorKind::NotFound => {
                    "no server has run here; give the --data-dir of a running member".to_owned()
                }
                _ => format!("{error}; run this command as root, or as the server's user"),
            })?;

        let lock = File::open(dir)?;
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err("another `mokv recover` runs here; finish or end it".into());
        }
        let socket = Socket::bind(dir, lock, owner.uid()).map_err(|error| {
            format!(
                "cannot create {SOCKET}: {error}; if this volume cannot hold a socket, use --force-new-cluster \
                 (docs/lost-majority.md)"
            )
        })?;

        let server = socket.accept(CONNECT_TIMEOUT).map_err(|_| socket.explain(SILENT))?;
        Ok(Session { socket, server })
    }

    /// Has the server ask its peers. Nothing changes.
    ///
    /// # Errors
    /// When it objects, or stops.
    pub fn plan(&self) -> Result<RecoveryPlan, ServeError> {
        self.call(&Request::Plan)
    }

    /// Has the server force a new cluster, and waits until that takes writes.
    ///
    /// # Errors
    /// When it objects after all, fails, or stops.
    pub fn execute(mut self, order: RecoveryOrder) -> Result<Outcome, ServeError> {
        self.call::<()>(&Request::Execute(order))?;

        // The restart closes the connection.
        let _ = receive::<()>(&self.server);
        self.server =
            self.socket.accept(RESTART_TIMEOUT).map_err(|_| self.socket.explain(NOT_RESTARTED))?;
        self.call(&Request::Outcome)
    }

    fn call<T: DeserializeOwned>(&self, request: &Request) -> Result<T, ServeError> {
        let reply =
            send(&self.server, request).and_then(|()| receive::<Result<T, String>>(&self.server));
        Ok(reply.map_err(|_| self.socket.explain(STOPPED))??)
    }
}

/// The socket in a data directory. Dropping it removes its file.
#[derive(Debug)]
struct Socket {
    path: PathBuf,
    listener: UnixListener,
    /// Keeps a second command from replacing the file.
    _lock: File,
}

impl Socket {
    /// Creates the socket with the mode 0600. Root gives it to the user `owner`.
    fn bind(dir: &Path, lock: File, owner: u32) -> io::Result<Socket> {
        let path = dir.join(SOCKET);
        // A killed command may have left one. If it stays, the next step says so.
        let _ = fs::remove_file(&path);

        let usual = umask(Mode::from_raw_mode(0o177));
        let listener = at_socket(dir, UnixListener::bind_addr);
        umask(usual);

        let socket = Socket { path, listener: listener?, _lock: lock };
        if geteuid().is_root() {
            lchown(&socket.path, Some(owner), None)?;
        }
        Ok(socket)
    }

    /// Returns the reason why the server does not answer. A fenced one stops at each start, so trying again is no help.
    fn explain(&self, usual: &'static str) -> &'static str {
        if self.path.parent().is_some_and(is_superseded) { FENCED } else { usual }
    }

    fn accept(&self, timeout: Duration) -> io::Result<UnixStream> {
        set_socket_timeout(&self.listener, Timeout::Recv, Some(timeout))?;
        let (stream, _) = self.listener.accept()?;

        // The force of a large store takes minutes.
        stream.set_read_timeout(None)?;
        Ok(stream)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // Otherwise the server removes it.
        let _ = fs::remove_file(&self.path);
    }
}
