//! Runs a cluster on this machine for experiments: `mokv dev`.
//!
//! The servers are child processes of the same executable, with the flags that users give them.
//! This process shows how they start, restarts those that end, and stops all of them on Ctrl-C.
//! Their data is kept for the next run.

mod plan;
mod screen;
mod supervisor;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use self::plan::NodePlan;
use self::screen::Screen;
use self::supervisor::{Event, News, Order, keep_running};
use crate::cli::exit::{CliError, tell_if_unoptimised};
use crate::cli::process::signals::Signals;
use crate::cli::quoting::shown;
use crate::server::{certificates, preflight};

/// The time limit for all nodes to become ready.
const READY_PATIENCE: Duration = Duration::from_secs(60);
/// The most events that wait to be shown. A task that finds the queue full waits.
const EVENT_QUEUE: usize = 64;

const HELP: &str = "\
Node N serves clients and metrics at their base ports + 10 * (N - 1), and peers one above its client port. \
By default, commands find node 1 without --endpoints.

Ctrl-C stops the cluster and keeps its data; delete the data directory to begin anew. \
A second Ctrl-C kills it.";

/// Runs a local cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct DevArgs {
    /// How many nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Keep data and logs here [default: mokv/dev in the user's data directory]
    #[arg(long, value_name = "DIR", value_parser = crate::cli::input::values::dev_dir())]
    data_dir: Option<PathBuf>,
    /// The client port of node 1
    #[arg(long, value_name = "PORT", default_value_t = 8400)]
    base_port: u16,
    /// The metrics port of node 1
    #[arg(long, value_name = "PORT", default_value_t = 4000)]
    metrics_base_port: u16,
    /// Use TLS, with certificates that it makes itself
    #[arg(long)]
    tls: bool,
    /// Serve the console at /ui; --console=false turns it off
    #[arg(long, value_name = "BOOL", default_value = "true", default_missing_value = "true")]
    #[arg(action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    console: bool,
}

pub(crate) fn run(args: DevArgs) -> Result<(), CliError> {
    let data_dir =
        args.data_dir.unwrap_or_else(|| default_data_dir(&|name| std::env::var_os(name)));
    let mut plans = plan::plan(args.nodes, &data_dir, args.base_port, args.metrics_base_port)
        .map_err(CliError::Usage)?;
    let unwritable = |error| {
        let dir = shown(&data_dir);
        CliError::Failed(format!("{dir} cannot be written: {error}; choose another --data-dir"))
    };
    crate::server::private::ensure_dir(&data_dir).map_err(unwritable)?;
    if args.tls {
        let tls = certificates::local(&data_dir.join("tls")).map_err(unwritable)?;
        plans.iter_mut().for_each(|plan| plan.ports.set_files(tls.clone()));
    }
    plans.iter_mut().for_each(|plan| plan.settings.console = args.console);
    plans.iter_mut().try_for_each(NodePlan::derive_network).map_err(CliError::Usage)?;
    check(&plans)?;
    tell_if_unoptimised();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::Failed(format!("cannot start an event loop: {error}")))?;
    runtime.block_on(supervise(plans, &data_dir))
}

/// Returns `$XDG_DATA_HOME/mokv/dev` or its equivalent in the home directory, which survive a
/// reboot, or else a path in the temporary directory.
fn default_data_dir(env: &dyn Fn(&str) -> Option<std::ffi::OsString>) -> PathBuf {
    let absolute = |name| env(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute("XDG_DATA_HOME")
        .or_else(|| absolute("HOME").map(|home| home.join(".local/share")))
        .unwrap_or_else(std::env::temp_dir);
    base.join("mokv").join("dev")
}

/// Runs the preflight checks of all servers before any starts, so that an error is shown only once.
fn check(plans: &[NodePlan]) -> Result<(), CliError> {
    let failures = |plan: &NodePlan| preflight::failures(&preflight::run(&plan.settings));
    let told: BTreeSet<String> = plans.iter().flat_map(failures).collect();
    if told.is_empty() {
        return Ok(());
    }
    let told: Vec<String> = told.into_iter().collect();
    Err(CliError::Failed(format!("the cluster cannot start:\n{}", told.join("\n"))))
}

/// Runs the servers until a signal arrives or the cluster fails to start, then stops them.
async fn supervise(plans: Vec<NodePlan>, data_dir: &Path) -> Result<(), CliError> {
    let (orders, order) = watch::channel(Order::Run);
    let (sender, events) = mpsc::channel(EVENT_QUEUE);
    let mut signals = Signals::new(&[Signal::INT, Signal::TERM, Signal::HUP])?;
    let mut nodes = JoinSet::new();
    for (node, plan) in plans.iter().enumerate() {
        nodes.spawn(keep_running(node, plan.clone(), order.clone(), sender.clone()));
    }
    let mut screen = Screen::new(&plans, data_dir);
    let result = watch_over(&plans, events, &mut nodes, &mut signals, &mut screen).await;
    // `watch_over` has dropped `events`, so the tasks only wait for orders from now on.
    orders.send_replace(Order::Stop);
    screen.stopping();
    loop {
        tokio::select! {
            ended = nodes.join_next() => match ended {
                None => break,
                Some(Ok(Ok(()))) => {}
                Some(Ok(Err(error))) => screen.trouble(&error.to_string()),
                Some(Err(panic)) => screen.trouble(&panic.to_string()),
            },
            _ = signals.next() => drop(orders.send_replace(Order::Kill)),
        }
    }
    screen.stopped(data_dir);
    result
}

/// Shows events until a signal arrives or the cluster cannot run.
async fn watch_over(
    plans: &[NodePlan],
    mut events: mpsc::Receiver<Event>,
    nodes: &mut JoinSet<std::io::Result<()>>,
    signals: &mut Signals,
    screen: &mut Screen,
) -> Result<(), CliError> {
    let deadline = Instant::now() + READY_PATIENCE;
    let mut waiting: BTreeSet<usize> = (0..plans.len()).collect();
    loop {
        let started = waiting.is_empty();
        tokio::select! {
            _ = signals.next() => return Ok(()),
            () = sleep_until(deadline), if !started => {
                let names: Vec<&str> = waiting.iter().map(|n| name(&plans[*n])).collect();
                let logs = screen::tail(&plans[*waiting.first().expect("a node is not ready")].log_path);
                return Err(CliError::Failed(format!(
                    "not ready after {} s: {}\n{logs}", READY_PATIENCE.as_secs(), names.join(", ")
                )));
            }
            Some(ended) = nodes.join_next() => {
                let cause = match ended {
                    Ok(Ok(())) => continue,
                    Ok(Err(error)) => error.to_string(),
                    Err(panic) => panic.to_string(),
                };
                return Err(CliError::Failed(format!("a server cannot be run: {cause}")));
            }
            Some(Event { node, news }) = events.recv() => match news {
                News::Ready => {
                    screen.ready(node);
                    if waiting.remove(&node) && waiting.is_empty() {
                        screen.welcome(plans);
                    }
                }
                // A server that ends by itself before it is ready would fail again.
                News::Ended { how, was_killed: false, .. } if waiting.contains(&node) => {
                    let log = screen::tail(&plans[node].log_path);
                    return Err(CliError::Failed(format!("{} {how}\n{log}", name(&plans[node]))));
                }
                News::Ended { how, pause, .. } => screen.ended(node, &how, pause),
            },
        }
    }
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
        let home = ("HOME", "/u");
        assert_eq!(dir_for(&[home, ("XDG_DATA_HOME", "/x")]), Path::new("/x/mokv/dev"));
        assert_eq!(dir_for(&[home]), Path::new("/u/.local/share/mokv/dev"));
        assert_eq!(
            dir_for(&[home, ("XDG_DATA_HOME", "not/absolute")]),
            Path::new("/u/.local/share/mokv/dev")
        );
        assert_eq!(dir_for(&[]), std::env::temp_dir().join("mokv/dev"));
    }
}
