//! Answers `mokv recover` in the server, on a thread of its own.

use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, thread};

use nix::sys::socket::{getsockopt, sockopt};

use super::protocol::{Outcome, Request, SOCKET, at_socket, receive, send};
use crate::replica::{Objection, RecoveryPlan};
use crate::server::preflight::check_restart;
use crate::server::retry::retry;
use crate::server::settings::Settings;
use crate::server::shared::{POLL_INTERVAL, Phase, Shared};

/// Reads the settings of this process again, as its restart would.
pub type Reread = Box<dyn Fn() -> Result<Settings, String> + Send>;

/// The interval at which the server looks for the socket.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait for a plan. A server makes none until it has loaded its data.
const PLAN_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time in which the only member of a new cluster serves, once it has loaded its data.
const LEAD_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts the thread. The caller has locked the data directory.
pub(in crate::server) fn respond(
    settings: &Settings,
    reread: Reread,
    shared: Arc<Shared>,
) -> io::Result<()> {
    let responder = Responder {
        reread,
        dir: settings.data_dir.clone(),
        name: settings.member.node_name.clone(),
        is_managed: settings.member.is_managed,
        shared,
    };
    thread::Builder::new().name("mokv-recover".to_owned()).spawn(move || responder.run()).map(drop)
}

struct Responder {
    reread: Reread,
    dir: PathBuf,
    name: String,
    is_managed: bool,
    shared: Arc<Shared>,
}

impl Responder {
    fn run(self) {
        let socket = self.dir.join(SOCKET);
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
        let stream = at_socket(&self.dir, UnixStream::connect_addr)?;

        // Some volumes let every user create files.
        let user = getsockopt(&stream, sockopt::PeerCredentials)?.uid();
        if user != 0 && user != rustix::process::geteuid().as_raw() {
            return Err(ErrorKind::PermissionDenied.into());
        }

        loop {
            match receive(&stream)? {
                Request::Plan => send(&stream, &self.plan())?,
                Request::Outcome => send(&stream, &self.outcome())?,
                Request::Execute(_) if self.is_serving() => {
                    send(
                        &stream,
                        &Err::<(), _>(Objection::HasLeader(self.name.clone()).to_string()),
                    )?;
                }
                Request::Execute(order) => {
                    send(&stream, &Ok::<_, String>(()))?;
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

        (self.reread)().and_then(|settings| check_restart(&settings)).map_err(|problem| {
            format!("the recovery restarts this member, and that would fail: {problem}")
        })?;
        Ok(plan)
    }

    /// Waits until the restarted server has its verdict and, after a force, takes writes.
    fn outcome(&self) -> Result<Outcome, String> {
        while !self.shared.has_reached(Phase::Running) {
            thread::sleep(POLL_INTERVAL);
        }

        match self.shared.recovery.outcome.get() {
            Some(Ok(revision)) => retry(LEAD_TIMEOUT, || match self.is_serving() {
                true => Ok(Outcome { revision: revision.0, is_managed: self.is_managed }),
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
