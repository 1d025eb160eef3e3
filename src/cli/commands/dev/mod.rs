//! Runs a cluster on this machine for experiments: `mokv dev`.
//!
//! The servers are child processes of the same executable, started with the ordinary flags of
//! `mokv serve`. This process shows their startup, restarts any that exit, and stops all of them on
//! Ctrl-C. Their data is kept for the next run.
//!
//! `mokv dev -- COMMAND` instead runs one command against a temporary cluster (see `command`). It
//! starts a child process, the *keeper* (`mokv dev --keeper`), which runs the cluster with the code
//! of this file until its stdin closes.
//!
//! A node's *plan* holds its settings and command line. The *tuning* is the set of server options
//! that the user gave, which all nodes share.

mod command;
mod plan;
mod ports;
mod scratch;
mod screen;
mod supervisor;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use self::command::DevClusterAccess;
use self::plan::NodePlan;
use self::ports::{ANY_FREE_PORT, PortReservations};
use self::scratch::TempClusterDir;
use self::screen::DevScreen;
use self::supervisor::{NodeEvent, NodeEventKind, SupervisorOrder, keep_running};
use crate::cli::config::{self, DevTuning, DevTuningArgs};
use crate::cli::exit::{CliError, failed, usage, warn_if_unoptimised, warning};
use crate::cli::input::environment;
use crate::cli::output::print_with;
use crate::cli::process::job::check_command;
use crate::cli::process::signals::SignalReceiver;
use crate::cli::quoting::display_name;
use crate::server::data_dir::has_data;
use crate::server::{certificates, preflight};

const MAX_NODES: u16 = 9;
/// The time limit for all nodes to become ready.
const READY_TIMEOUT: Duration = Duration::from_mins(1);
/// The capacity of the queue of node events to display. A sender waits while the queue is full.
const EVENT_QUEUE_CAPACITY: usize = 64;

const HELP: &str = "\
Node N serves clients and metrics at the respective base port + 10 * (N - 1), and peers at its \
client port + 1. With the default ports, commands connect to node 1 without --endpoints.

Ctrl-C stops the cluster and keeps its data, and a second Ctrl-C kills it. To start from scratch, \
delete the data directory.

With COMMAND, starts one node on free ports in a temporary directory, runs COMMAND without a \
shell, and exits with its exit code. COMMAND receives the cluster's address in MOKV_ENDPOINTS and \
ETCDCTL_ENDPOINTS, and does not inherit another cluster's user or certificates. It has exclusive \
use of the terminal, receives Ctrl-C and other signals, and bypasses any proxy for 127.0.0.1. When \
COMMAND exits, or even if `mokv dev` is killed with `kill -9`, the cluster and all of COMMAND's \
processes are stopped and the data is deleted.

Server options from flags, environment variables or --config-file apply to all nodes. Options that \
set a server's name, addresses, TLS or joining are rejected as flags. In the environment or the \
config file, they are reported and ignored, as are data-dir, audit-log and auth-token.";

/// Runs a local cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct DevArgs {
    /// The command to run and its arguments, after `--`
    #[arg(last = true)]
    command: Vec<OsString>,
    /// The number of members [default: 3, or 1 with COMMAND; more if the directory contains data
    /// for more members]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_NODES)))]
    nodes: Option<u16>,
    /// The directory for data and logs [default: mokv/dev in the user's data directory; a temporary
    /// one with COMMAND]
    #[arg(long, value_name = "DIR", value_parser = crate::cli::input::values::dev_dir())]
    data_dir: Option<PathBuf>,
    /// The client port of node 1; 0 picks free ports [default: 8400, or 0 with COMMAND]
    #[arg(long, value_name = "PORT")]
    base_port: Option<u16>,
    /// The metrics port of node 1; 0 picks free ports [default: 4000, or 0 with free client ports
    /// or COMMAND]
    #[arg(long, value_name = "PORT")]
    metrics_base_port: Option<u16>,
    /// Use TLS with automatically generated certificates
    #[arg(long)]
    tls: bool,
    /// Run the cluster for COMMAND: print its endpoints, and stop when stdin is closed
    #[arg(long, hide = true, conflicts_with = "command")]
    keeper: bool,
    #[command(flatten)]
    tuning: DevTuningArgs,
}

/// Who uses the cluster of `mokv dev`: a person, or a command such as a test suite. This decides
/// how much is printed, and how the cluster is stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DevClusterUse {
    /// A person uses the cluster, reads stderr and stops it with Ctrl-C.
    Interactive,
    /// The parent process runs a command against the cluster. The data is kept only if `--data-dir`
    /// was given.
    Command { keeps_data: bool },
}

impl DevArgs {
    /// Returns these arguments as flags for `mokv dev --keeper`, the child process that runs the
    /// cluster while the parent runs the user's command.
    fn flags(&self, tuning: DevTuning) -> Vec<OsString> {
        let numbers = [
            ("nodes", self.nodes),
            ("base-port", self.base_port),
            ("metrics-base-port", self.metrics_base_port),
        ];
        let numbers =
            numbers.into_iter().filter_map(|(name, number)| Some(format!("--{name}={}", number?)));
        let flags = numbers.chain(self.tls.then(|| "--tls".to_owned())).chain(tuning.flags);
        let dir = self.data_dir.iter().map(|dir| crate::cli::file::absolute(dir));
        flags
            .map(OsString::from)
            .chain(dir.flat_map(|dir| ["--data-dir".into(), dir.into()]))
            .collect()
    }

    /// Returns the number of nodes to start. Rejects a `--nodes` that is not a majority of the
    /// nodes with stored data, because that cluster could never become ready.
    fn node_count(&self, data_dir: &Path) -> Result<u16, CliError> {
        let has_node = |node: &u16| has_data(&data_dir.join(plan::node_name(usize::from(*node))));
        let stored = (0..MAX_NODES).take_while(has_node).last().map_or(0, |node| node + 1);
        match self.nodes {
            None => Ok(stored.max(if self.keeper { 1 } else { 3 })),
            Some(nodes) if nodes > stored / 2 => Ok(nodes),
            Some(nodes) => Err(usage!(
                "{} has the data of {stored} nodes, and {nodes} would be no majority; give --nodes {stored}, \
                 choose another --data-dir, or delete the directories of the nodes that have left the cluster",
                display_name(data_dir)
            )),
        }
    }
}

pub(crate) fn run(args: DevArgs) -> Result<(), CliError> {
    check_command(&args.command)?;
    let tuning = args.tuning.resolve(&|name| std::env::var_os(name))?;
    if !args.keeper {
        warn_of_unused_settings(&tuning);
    }
    let runtime = crate::cli::client::event_loop()?;

    if !args.command.is_empty() {
        std::process::exit(runtime.block_on(command::run(&args.command, args.flags(tuning)))?)
    }
    runtime.block_on(run_cluster(&args, &tuning))
}

fn warn_of_unused_settings(tuning: &DevTuning) {
    if !tuning.left_out.is_empty() {
        let sources = tuning.left_out.join(", ");
        warning!("not applying the settings of another server: {sources}");
    }
    environment::misspelled(config::env_names()).for_each(|problem| warning!("{problem}"));
}

/// Chooses the data directory and the ports, checks that all nodes can start, and runs them until
/// they are told to stop.
async fn run_cluster(args: &DevArgs, tuning: &DevTuning) -> Result<(), CliError> {
    // Catch signals first: their default action would end this process before it removes its
    // temporary directory.
    let signals = SignalReceiver::new(&[Signal::INT, Signal::TERM, Signal::HUP])?;

    let unwritable = |dir: &Path, error: std::io::Error| {
        failed!("{} cannot be written: {error}; choose another --data-dir", display_name(dir))
    };
    let scratch;
    let data_dir = match &args.data_dir {
        Some(dir) => dir.clone(),
        None if args.keeper => {
            let parent = std::env::temp_dir();
            scratch =
                TempClusterDir::create(&parent).map_err(|error| unwritable(&parent, error))?;
            scratch.path().to_owned()
        }
        None => default_data_dir(&|name| std::env::var_os(name)),
    };

    let base_port = args.base_port.unwrap_or(if args.keeper { ANY_FREE_PORT } else { 8400 });
    let has_free_ports = args.keeper || base_port == ANY_FREE_PORT;
    let metrics_port =
        args.metrics_base_port.unwrap_or(if has_free_ports { ANY_FREE_PORT } else { 4000 });
    let mut reservations = PortReservations::default();
    let ports = reservations.choose(args.node_count(&data_dir)?, base_port, metrics_port)?;

    let mut plans = plan::plan(&ports, &data_dir, tuning);
    crate::server::private::ensure_dir(&data_dir).map_err(|error| unwritable(&data_dir, error))?;
    if args.tls {
        let tls = certificates::local(&data_dir.join("tls"));
        let tls = tls.map_err(|error| unwritable(&data_dir, error))?;
        plans.iter_mut().for_each(|plan| plan.ports.set_files(tls.clone()));
    }
    plans.iter_mut().try_for_each(NodePlan::derive_network).map_err(CliError::Usage)?;
    run_preflight_checks(&plans)?;

    let purpose = if args.keeper {
        DevClusterUse::Command { keeps_data: args.data_dir.is_some() }
    } else {
        warn_if_unoptimised();
        DevClusterUse::Interactive
    };
    supervise(&plans, &data_dir, purpose, signals).await
}

/// Returns `$XDG_DATA_HOME/mokv/dev` or `$HOME/.local/share/mokv/dev`, which survive a reboot.
/// Falls back to a path in the temporary directory.
fn default_data_dir(env: &dyn Fn(&str) -> Option<std::ffi::OsString>) -> PathBuf {
    let absolute = |name| env(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute("XDG_DATA_HOME")
        .or_else(|| absolute("HOME").map(|home_dir| home_dir.join(".local/share")))
        .unwrap_or_else(std::env::temp_dir);
    base.join("mokv").join("dev")
}

/// Runs the preflight checks of all servers before any starts, so that an error is shown only once.
fn run_preflight_checks(plans: &[NodePlan]) -> Result<(), CliError> {
    let failures = |plan: &NodePlan| preflight::failures(&preflight::run(&plan.settings));
    let messages: BTreeSet<String> = plans.iter().flat_map(failures).collect();
    if messages.is_empty() {
        return Ok(());
    }
    let messages: Vec<String> = messages.into_iter().collect();
    Err(failed!("the cluster cannot start:\n{}", messages.join("\n")))
}

/// Runs the servers until a signal arrives, the parent's command ends or the cluster fails to
/// start. Then stops them.
async fn supervise(
    plans: &[NodePlan],
    data_dir: &Path,
    purpose: DevClusterUse,
    mut signals: SignalReceiver,
) -> Result<(), CliError> {
    let (orders, order) = watch::channel(SupervisorOrder::Run);
    let (sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let mut nodes = JoinSet::new();
    for (node, plan) in plans.iter().enumerate() {
        nodes.spawn(keep_running(node, plan.clone(), order.clone(), sender.clone()));
    }

    let mut screen = DevScreen::new(plans, data_dir, purpose != DevClusterUse::Interactive);
    let result = tokio::select! {
        _ = signals.next() => Ok(()),
        () = end_of_stdin(), if purpose != DevClusterUse::Interactive => Ok(()),
        failure = monitor_nodes(plans, events, &mut nodes, purpose, &mut screen) => Err(failure),
    };

    // Tell the tasks that run the servers to stop. None of them can miss this by being blocked on a
    // full `events` channel, because the `select!` above has dropped the receiver. If the data is
    // temporary, kill the servers instead of waiting for a graceful shutdown.
    let is_throw_away = purpose == DevClusterUse::Command { keeps_data: false };
    orders.send_replace(if is_throw_away { SupervisorOrder::Kill } else { SupervisorOrder::Stop });
    screen.show_stopping();
    loop {
        tokio::select! {
            ended = nodes.join_next() => match ended {
                None => break,
                Some(Ok(Ok(()))) => {}
                Some(Ok(Err(error))) => screen.show_error(&error.to_string()),
                Some(Err(panic)) => screen.show_error(&panic.to_string()),
            },
            _ = signals.next() => drop(orders.send_replace(SupervisorOrder::Kill)),
        }
    }
    screen.show_stopped(data_dir);
    result
}

/// Waits until stdin is closed, and discards its input.
async fn end_of_stdin() {
    let (sender, ended) = oneshot::channel();
    std::thread::spawn(move || {
        sender.send(std::io::copy(&mut std::io::stdin(), &mut std::io::sink()))
    });
    let _ = ended.await;
}

/// Displays node events. Returns only when the cluster cannot run, with the reason.
async fn monitor_nodes(
    plans: &[NodePlan],
    mut events: mpsc::Receiver<NodeEvent>,
    nodes: &mut JoinSet<std::io::Result<()>>,
    purpose: DevClusterUse,
    screen: &mut DevScreen,
) -> CliError {
    let deadline = Instant::now() + READY_TIMEOUT;
    let mut waiting: BTreeSet<usize> = (0..plans.len()).collect();
    loop {
        let started = waiting.is_empty();
        tokio::select! {
            () = sleep_until(deadline), if !started => {
                let names: Vec<&str> = waiting.iter().map(|n| name(&plans[*n])).collect();
                let logs = screen::log_tail(&plans[*waiting.first().expect("a node is not ready")].log_path);
                return failed!("not ready after {} s: {}\n{logs}", READY_TIMEOUT.as_secs(), names.join(", "));
            }
            Some(ended) = nodes.join_next() => {
                let cause = match ended {
                    Ok(Ok(())) => continue,
                    Ok(Err(error)) => error.to_string(),
                    Err(panic) => panic.to_string(),
                };
                return failed!("a server cannot be run: {cause}");
            }
            Some(NodeEvent { node, kind }) = events.recv() => match kind {
                NodeEventKind::Ready => {
                    screen.show_ready(node);
                    if waiting.remove(&node) && waiting.is_empty() {
                        screen.show_welcome(plans);
                        if purpose != DevClusterUse::Interactive && let Err(error) = print_access(plans) {
                            return error;
                        }
                    }
                }
                // Give up on a server that exits by itself before it is ready: a restart would fail
                // in the same way.
                NodeEventKind::Ended { description: how, was_killed: false, .. } if waiting.contains(&node) => {
                    let log = screen::log_tail(&plans[node].log_path);
                    return failed!("{} {how}\n{log}", name(&plans[node]));
                }
                NodeEventKind::Ended { description: how, pause, .. } => screen.show_ended(node, &how, pause),
            },
        }
    }
}

fn print_access(plans: &[NodePlan]) -> Result<(), CliError> {
    print_with(|out| out.json(&DevClusterAccess::from_plans(plans)))
}

fn name(plan: &NodePlan) -> &str {
    &plan.settings.member.node_name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_data_directory_follows_xdg() {
        let dir_for = |vars: &[(&str, &str)]| {
            default_data_dir(&|name| {
                vars.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into())
            })
        };
        let home_var = ("HOME", "/u");
        assert_eq!(dir_for(&[home_var, ("XDG_DATA_HOME", "/x")]), Path::new("/x/mokv/dev"));
        assert_eq!(dir_for(&[home_var]), Path::new("/u/.local/share/mokv/dev"));
        assert_eq!(
            dir_for(&[home_var, ("XDG_DATA_HOME", "not/absolute")]),
            Path::new("/u/.local/share/mokv/dev")
        );
        assert_eq!(dir_for(&[]), std::env::temp_dir().join("mokv/dev"));
    }
}
