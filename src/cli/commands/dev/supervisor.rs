//! Keeps the servers of a dev cluster running, with one task per node.
//!
//! ```text
//!             spawned            SERVING
//!   (start) ──────────► starting ────────► ready
//!                 ▲        │                 │
//!                 │        │ process ends    │ process ends
//!     after a     │        ▼                 ▼
//!     pause       └──────── ended ◄──────────┘
//!
//!   in any state, on Stop: SIGTERM, then SIGKILL after a time limit or on Kill
//! ```
//!
//! The *supervisor* is the main task of `mokv dev`. It sends each node's task a
//! [`SupervisorOrder`], and receives [`NodeEvent`]s. A node's *plan* holds its settings and command
//! line.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use mokv_client::Options;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use super::plan::NodePlan;
use crate::cli::client::{TlsFiles, client};
use crate::cli::config;
use crate::cli::input::environment::PARENT_PID_ENV;
use crate::cli::process::parent::own_program;

/// The pause before the first restart of a server. It doubles with each restart.
const FIRST_RESTART_DELAY: Duration = Duration::from_millis(500);
/// The longest pause before a restart.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(10);
/// If a server has run for this long, the restart delay is reset to [`FIRST_RESTART_DELAY`].
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(30);
/// The pause between two health checks.
const HEALTH_INTERVAL: Duration = Duration::from_millis(20);
/// The time limit of a health check.
const HEALTH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a stopping server may take beyond its drain timeout before it is killed.
const STOP_GRACE: Duration = Duration::from_secs(5);

/// What the supervisor wants the servers to do. It only advances: `Run`, then `Stop`, then `Kill`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SupervisorOrder {
    /// Run, and restart after an exit.
    Run,
    /// Stop gracefully.
    Stop,
    /// Stop at once.
    Kill,
}

/// A change in the state of one server. `node` is the index of the server, counted from 0.
#[derive(Debug)]
pub(crate) struct NodeEvent {
    pub(crate) node: usize,
    pub(crate) kind: NodeEventKind,
}

#[derive(Debug)]
pub(crate) enum NodeEventKind {
    /// The server responds to health checks with SERVING: it has a leader and has caught up.
    Ready,
    /// The server's process exited although `mokv dev` did not stop it, and will be restarted after
    /// `pause`. `was_killed` is true if a signal ended it.
    Ended { description: String, was_killed: bool, pause: Duration },
}

/// Runs the server that `plan` describes, and restarts it whenever it exits. Stops it and returns
/// once `orders` says so. Clears the server's log file first.
///
/// # Errors
/// When the log file or the process cannot be created.
pub(crate) async fn keep_running(
    node: usize,
    plan: NodePlan,
    mut orders: watch::Receiver<SupervisorOrder>,
    events: mpsc::Sender<NodeEvent>,
) -> io::Result<()> {
    File::create(&plan.log_path)?;
    let mut pause = FIRST_RESTART_DELAY;
    loop {
        let mut child = spawn(&plan)?;
        let started = Instant::now();
        let health = tokio::spawn(report_when_ready(node, plan.clone(), events.clone()));

        let ended = tokio::select! {
            ended = child.wait() => Some(ended?),
            () = ordered_to_stop(&mut orders) => None,
        };
        health.abort();

        let Some(status) = ended else {
            let grace_period = Duration::from_millis(plan.settings.drain_timeout_ms) + STOP_GRACE;
            return stop(child, &mut orders, grace_period).await;
        };

        if started.elapsed() >= BACKOFF_RESET_AFTER {
            pause = FIRST_RESTART_DELAY;
        }
        let was_killed = status.signal().is_some();
        let kind = NodeEventKind::Ended { description: describe(status), was_killed, pause };
        if events.send(NodeEvent { node, kind }).await.is_err() {
            return Ok(()); // the supervisor is stopping
        }

        tokio::select! {
            () = sleep(pause) => {}
            () = ordered_to_stop(&mut orders) => return Ok(()),
        }
        pause = (pause * 2).min(MAX_RESTART_DELAY);
    }
}

fn spawn(plan: &NodePlan) -> io::Result<Child> {
    let log = OpenOptions::new().append(true).open(&plan.log_path)?;
    let mut command = Command::new(own_program(std::env::current_exe().ok()));
    // `plan.arguments()` already has every setting that applies to this server. Remove the user's
    // configuration variables, which may hold settings that are meant for another server.
    for name in config::env_names() {
        command.env_remove(name);
    }
    command
        .args(plan.arguments())
        .env(PARENT_PID_ENV, std::process::id().to_string())
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        // In its own process group, the server does not get the SIGINT of Ctrl-C. The supervisor
        // stops it instead.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
}

/// Polls the health of the server until it is ready, then sends [`NodeEventKind::Ready`].
async fn report_when_ready(node: usize, plan: NodePlan, events: mpsc::Sender<NodeEvent>) {
    let cacert = plan.ports.has_tls().then_some(&*plan.ports.trusted_ca_file);
    let tls = cacert.map(|file| TlsFiles::load(file, None, None).expect("the plan is valid"));
    let rpc_addr = &plan.settings.member.advertise_rpc_addr;
    let options = Options { timeout: HEALTH_TIMEOUT, ..Options::default() };
    let client = client(vec![rpc_addr.clone()], options, tls, None).expect("the plan is valid");
    // Any error means "not yet": the process may still be opening its port.
    while !matches!(client.health(rpc_addr, "").await, Ok(true)) {
        sleep(HEALTH_INTERVAL).await;
    }
    // The send fails if the supervisor is already stopping, which is harmless.
    let _closed = events.send(NodeEvent { node, kind: NodeEventKind::Ready }).await;
}

/// Waits until the order is to stop or the supervisor has ended.
async fn ordered_to_stop(orders: &mut watch::Receiver<SupervisorOrder>) {
    let _closed = orders.wait_for(|order| *order >= SupervisorOrder::Stop).await;
}

/// Sends SIGTERM to the server, and kills it if it has not exited within `grace_period` or
/// [`SupervisorOrder::Kill`] arrives.
async fn stop(
    mut child: Child,
    orders: &mut watch::Receiver<SupervisorOrder>,
    grace_period: Duration,
) -> io::Result<()> {
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32)) {
        match kill_process(pid, Signal::TERM) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(error) => return Err(error.into()),
        }
    }

    tokio::select! {
        ended = timeout(grace_period, child.wait()) => {
            if let Ok(ended) = ended {
                return ended.map(drop);
            }
        }
        _killed = orders.wait_for(|order| *order >= SupervisorOrder::Kill) => {}
    }

    child.kill().await
}

fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("ended with exit code {code}"),
        (None, Some(signal)) => format!("was killed by signal {signal}"),
        (None, None) => format!("ended: {status}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::dev::plan::example;

    /// Starts the test harness instead of `mokv`. It rejects the flags of a server, so each process
    /// ends at once.
    #[tokio::test]
    async fn a_server_that_ends_is_reported_and_restarted_until_the_order_to_stop() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let plan = example(1, temp.path(), ("MOKV_SHARDS", "1")).remove(0);
        let log_path = plan.log_path.clone();
        let (orders, order) = watch::channel(SupervisorOrder::Run);
        let (sender, mut events) = mpsc::channel(8);
        let running = tokio::spawn(keep_running(0, plan, order, sender));
        for expected in [FIRST_RESTART_DELAY, FIRST_RESTART_DELAY * 2] {
            let Some(NodeEvent { kind: NodeEventKind::Ended { description, pause, .. }, .. }) =
                events.recv().await
            else {
                panic!("the server did not end")
            };
            assert!(description.starts_with("ended with exit code"), "{description}");
            assert_eq!(pause, expected);
        }
        orders.send_replace(SupervisorOrder::Stop);
        running.await.expect("no panic").expect("no error");
        let log = std::fs::read_to_string(log_path).expect("the log is kept");
        assert!(log.contains("data-dir"), "what the server printed is in its log: {log}");
    }

    #[tokio::test]
    async fn a_server_is_killed_after_the_time_limit_or_on_the_second_order() {
        let deaf = || {
            let script = "trap '' TERM; echo deaf; while true; do sleep 1; done";
            Command::new("sh").args(["-c", script]).stdout(Stdio::piped()).spawn().expect("sh")
        };
        for (grace_period, order) in [
            (Duration::from_millis(50), SupervisorOrder::Stop),
            (Duration::from_hours(1), SupervisorOrder::Kill),
        ] {
            let mut child = deaf();
            // After this output, the process ignores SIGTERM.
            let mut stdout = child.stdout.take().expect("piped");
            let mut word = [0; 4];
            tokio::io::AsyncReadExt::read_exact(&mut stdout, &mut word).await.expect("it speaks");
            let (_orders, mut orders) = watch::channel(order);
            stop(child, &mut orders, grace_period).await.expect("it can be killed");
        }
    }
}
