//! Answers `mokv recover` in the server, on a thread of its own.

use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, thread};

use nix::sys::socket::{getsockopt, sockopt};

use super::protocol::{Outcome, Request, SOCKET, at_socket, receive, send};
use crate::replica::{Objection, RecoveryOrder, RecoveryPlan};
use crate::server::data_dir::inherited_recovery;
use crate::server::preflight::check_restart;
use crate::server::retry::retry;
use crate::server::settings::Settings;
use crate::server::shared::{POLL_INTERVAL, Phase, Shared};

/// Reads the settings of this process again, as its restart would.
pub type Reread = Box<dyn Fn() -> Result<Settings, String> + Send>;

/// The interval at which the server looks for the socket.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait for a plan. A server makes none until it has loaded its data.
const PLAN_TIMEOUT: Duration = Duration::from_mins(1);
/// The longest wait of a restarted server for the command that has ordered the restart.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time in which the only member of a new cluster serves, once it has loaded its data.
const LEAD_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts the thread. The caller has locked the data directory.
pub(in crate::server) fn respond(
    settings: &Settings,
    reread: Reread,
    shared: Arc<Shared>,
) -> io::Result<()> {
    let responder = Responder { reread, running: settings.clone(), shared };
    thread::Builder::new().name("mokv-recover".to_owned()).spawn(move || responder.run()).map(drop)
}

/// Returns the order for which this process has started again, if its command still waits. The thread must run.
pub(in crate::server) fn awaited_order(
    settings: &Settings,
    shared: &Shared,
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

struct Responder {
    reread: Reread,
    /// The settings with which this process has started.
    running: Settings,
    shared: Arc<Shared>,
}

impl Responder {
    fn run(self) {
        let socket = self.running.data_dir.join(SOCKET);
        let mut was_refused = false;
        while !self.shared.has_reached(Phase::Draining) {
            let served = socket.exists().then(|| self.serve());
            let is_refused =
                matches!(served, Some(Err(error)) if error.kind() == ErrorKind::ConnectionRefused);

            // A killed command leaves its socket. A living one refuses only between two system calls.
            if is_refused && was_refused {
                let _ = fs::remove_file(&socket);
            }
            was_refused = is_refused;
            thread::sleep(LOOK_INTERVAL);
        }
    }

    /// Answers one command until it ends.
    fn serve(&self) -> io::Result<()> {
        let stream = at_socket(&self.running.data_dir, UnixStream::connect_addr)?;

        // Some volumes let every user create files.
        let user = getsockopt(&stream, sockopt::PeerCredentials)?.uid();
        if user != 0 && user != rustix::process::geteuid().as_raw() {
            return Err(ErrorKind::PermissionDenied.into());
        }

        loop {
            match receive(&stream)? {
                Request::Plan => send(&stream, &self.plan())?,
                Request::Outcome => send(&stream, &self.outcome())?,
                Request::Execute(order) => {
                    let verdict = self.check_order();
                    send(&stream, &verdict)?;
                    if verdict.is_err() {
                        continue;
                    }

                    tracing::warn!(
                        user,
                        "`mokv recover` orders a new cluster; draining and restarting"
                    );
                    self.shared.recovery.order.get_or_init(|| order);
                    self.shared.enter(Phase::Draining);
                }
            }
        }
    }

    fn plan(&self) -> Result<RecoveryPlan, String> {
        let verdict = self.shared.recovery.request_plan().recv_timeout(PLAN_TIMEOUT);
        let plan = verdict
            .map_err(|_| "the server has not finished its start; see its log, and try again")?
            .map_err(|objection| objection.to_string())?;

        self.check_restart().map(|()| plan)
    }

    /// Checks again what may have changed while the operator read the plan.
    fn check_order(&self) -> Result<(), String> {
        self.check_restart()?;
        if self.is_serving() {
            return Err(Objection::HasLeader(self.running.member.node_name.clone()).to_string());
        }
        Ok(())
    }

    fn check_restart(&self) -> Result<(), String> {
        let checked = (self.reread)().and_then(|settings| check_restart(&self.running, &settings));
        checked.map_err(|problem| {
            format!("the recovery restarts this member, and that would fail: {problem}")
        })
    }

    /// Waits until the restarted server has its verdict and, after a force, takes writes.
    fn outcome(&self) -> Result<Outcome, String> {
        self.shared.recovery.is_awaited.store(true, Ordering::Relaxed);
        while !self.shared.has_reached(Phase::Running) {
            thread::sleep(POLL_INTERVAL);
        }

        match self.shared.recovery.outcome.get() {
            Some(Ok(revision)) => retry(LEAD_TIMEOUT, || match self.is_serving() {
                true => {
                    Ok(Outcome { revision: revision.0, is_managed: self.running.member.is_managed })
                }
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
