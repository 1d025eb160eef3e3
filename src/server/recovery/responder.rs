//! The server's side of `mokv recover`: a dedicated thread that connects to the command's socket
//! and handles its requests.
//!
//! A recovery forces a new cluster from this member's data. The command first asks for a *plan*,
//! which the operator reads, and then sends an *order*. The server restarts to execute the order,
//! and the command then asks for the *outcome*.

use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, thread};

use nix::sys::socket::{getsockopt, sockopt};

use super::protocol::{RecoveredCluster, RecoveryRequest, SOCKET, at_socket, receive, send};
use crate::replica::{RecoveryBlocker, RecoveryOrder, RecoveryPlan};
use crate::server::data_dir::inherited_recovery;
use crate::server::preflight::check_restart;
use crate::server::retry::retry;
use crate::server::settings::ServerSettings;
use crate::server::shared::{POLL_INTERVAL, ServerPhase, SharedServerState};

/// A function that reads the settings of this process again, as a restart would.
pub type SettingsReader = Box<dyn Fn() -> Result<ServerSettings, String> + Send>;

/// The interval at which the server checks whether the command's socket exists.
const SOCKET_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the replica to poll its peers and report whether `mokv recover` may force a
/// new cluster. It is long because the replica cannot answer until it has loaded its data.
const PLAN_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a restarted server waits for `mokv recover` to confirm that it still wants the
/// recovery.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the only member of the new cluster may take to begin serving, once it has loaded its
/// data.
const SERVING_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts the thread that handles `mokv recover`. The caller must hold the lock of the data
/// directory.
pub(in crate::server) fn start_responder(
    settings: &ServerSettings,
    reread: SettingsReader,
    shared: Arc<SharedServerState>,
) -> io::Result<()> {
    let responder = RecoveryResponder { reread, running: settings.clone(), shared };
    thread::Builder::new().name("mokv-recover".to_owned()).spawn(move || responder.run()).map(drop)
}

/// Returns the request to force a new cluster, if this process has restarted for one and the
/// `mokv recover` command is still waiting for the result. Otherwise the request is dropped, so
/// that no cluster is forced after the operator has given up. The thread of [`start_responder`]
/// must already be running.
pub(in crate::server) fn awaited_order(
    settings: &ServerSettings,
    shared: &SharedServerState,
) -> Option<RecoveryOrder> {
    let order = inherited_recovery()?;
    let is_awaited = || shared.recovery.is_awaited.load(Ordering::Relaxed);
    let is_settled = || is_awaited() || !settings.data_dir.join(SOCKET).exists();
    if retry(COMMAND_TIMEOUT, || is_settled().ok_or(())).is_ok() && is_awaited() {
        return Some(order);
    }

    tracing::warn!("`mokv recover` has ended before this restart, so its order is cancelled");
    None
}

struct RecoveryResponder {
    reread: SettingsReader,
    /// The settings with which this process has started.
    running: ServerSettings,
    shared: Arc<SharedServerState>,
}

impl RecoveryResponder {
    /// Polls for the command's socket and serves each command, until the server drains.
    fn run(self) {
        let socket = self.running.data_dir.join(SOCKET);
        let mut was_refused = false;
        while !self.shared.has_reached(ServerPhase::Draining) {
            let served = socket.exists().then(|| self.serve());
            let is_refused =
                matches!(served, Some(Err(error)) if error.kind() == ErrorKind::ConnectionRefused);

            // Remove a stale socket, as a killed command leaves it. A live command refuses
            // connections only between `bind` and `listen`, so two refused attempts in a row prove
            // that it is gone.
            if is_refused && was_refused {
                let _ = fs::remove_file(&socket);
            }
            was_refused = is_refused;
            thread::sleep(SOCKET_POLL_INTERVAL);
        }
    }

    /// Connects to the command's socket, and handles its requests until it disconnects.
    fn serve(&self) -> io::Result<()> {
        let stream = at_socket(&self.running.data_dir, UnixStream::connect_addr)?;

        // Accept only root or the server's own user, because some volumes let every user create the
        // socket.
        let user = getsockopt(&stream, sockopt::PeerCredentials)?.uid();
        if user != 0 && user != rustix::process::geteuid().as_raw() {
            return Err(ErrorKind::PermissionDenied.into());
        }

        loop {
            match receive(&stream)? {
                RecoveryRequest::Plan => send(&stream, &self.plan())?,
                RecoveryRequest::Outcome => send(&stream, &self.outcome())?,
                RecoveryRequest::Execute(order) => {
                    let check_result = self.check_order();
                    send(&stream, &check_result)?;
                    if check_result.is_err() {
                        continue;
                    }

                    tracing::warn!(
                        user,
                        "`mokv recover` orders a new cluster; draining and restarting"
                    );
                    self.shared.recovery.order.get_or_init(|| order);
                    self.shared.enter(ServerPhase::Draining);
                }
            }
        }
    }

    fn plan(&self) -> Result<RecoveryPlan, String> {
        let reply = self.shared.recovery.request_plan().recv_timeout(PLAN_TIMEOUT);
        let plan = reply
            .map_err(|_| "the server has not finished its start; see its log, and try again")?
            .map_err(|blocker| blocker.to_string())?;

        self.check_restart().map(|()| plan)
    }

    /// Checks again, just before a new cluster is forced, that this server could restart and that
    /// its old cluster still has no leader. Both may have changed while the operator was deciding
    /// whether to confirm.
    fn check_order(&self) -> Result<(), String> {
        self.check_restart()?;
        if self.is_serving() {
            return Err(
                RecoveryBlocker::HasLeader(self.running.member.node_name.clone()).to_string()
            );
        }
        Ok(())
    }

    fn check_restart(&self) -> Result<(), String> {
        let checked = (self.reread)().and_then(|settings| check_restart(&self.running, &settings));
        checked.map_err(|problem| {
            format!("the recovery restarts this member, and that would fail: {problem}")
        })
    }

    /// Tells the restarted server that `mokv recover` still wants the new cluster, and waits for
    /// the result. Returns once the new cluster accepts writes, or with the reason why it was not
    /// created or does not serve.
    fn outcome(&self) -> Result<RecoveredCluster, String> {
        self.shared.recovery.is_awaited.store(true, Ordering::Relaxed);
        while !self.shared.has_reached(ServerPhase::Running) {
            thread::sleep(POLL_INTERVAL);
        }

        match self.shared.recovery.outcome.get() {
            Some(Ok(revision)) => retry(SERVING_TIMEOUT, || match self.is_serving() {
                true => Ok(RecoveredCluster {
                    revision: revision.0,
                    is_managed: self.running.member.is_managed,
                }),
                false => {
                    Err("the new cluster exists, but does not serve yet; see the server's log"
                        .to_owned())
                }
            }),
            Some(Err(reason)) => {
                Err(format!("{reason}. The member runs in its old cluster, with all its data"))
            }
            None => Err(
                "the server was restarted meanwhile; if `mokv status` shows no leader, try again"
                    .to_owned(),
            ),
        }
    }

    fn is_serving(&self) -> bool {
        self.shared.serving.load(Ordering::Relaxed)
    }
}
