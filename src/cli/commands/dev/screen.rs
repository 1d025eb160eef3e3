//! Shows the state of `mokv dev` on stderr. If stderr is closed, the cluster runs on.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::{Duration, Instant};

use comfy_table::{Table, presets};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::plan::NodePlan;
use crate::cli::exit::print_stderr;
use crate::cli::quoting::{display_name, shell_word};

/// The interval between two frames of a spinner.
const SPINNER_INTERVAL: Duration = Duration::from_millis(100);
/// The number of bytes that are read from the end of a log.
const TAIL_BYTES: u64 = 4096;
/// The number of lines that are shown from the end of a log.
const TAIL_LINES: usize = 10;

/// Shows a line for each node while the cluster starts, and messages afterwards.
pub(super) struct DevScreen {
    lines: MultiProgress,
    nodes: Vec<NodeLine>,
    /// True under `mokv dev -- COMMAND`, where the command uses the terminal. Only errors and node
    /// exits are shown then.
    is_quiet: bool,
}

struct NodeLine {
    name: String,
    /// The path of the node's log file, ready for display.
    log: String,
    /// When the node first started, or last exited. Its startup time is counted from here.
    since: Instant,
    bar: ProgressBar,
}

impl DevScreen {
    /// Shows every node as starting.
    pub(super) fn new(plans: &[NodePlan], data_dir: &Path, is_quiet: bool) -> DevScreen {
        let lines = MultiProgress::new();
        if is_quiet {
            lines.set_draw_target(ProgressDrawTarget::hidden());
        } else {
            print_above_spinners(
                &lines,
                &format!("starting {} nodes, data in {}", plans.len(), display_name(data_dir)),
            );
        }

        let style = ProgressStyle::with_template("  {spinner} {msg}")
            .expect("the template has no errors")
            .tick_chars("⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏ ");
        let nodes = plans
            .iter()
            .map(|plan| {
                let name = plan.settings.member.node_name.clone();
                let bar = lines.add(ProgressBar::new_spinner().with_style(style.clone()));
                bar.set_message(format!("{name} is starting"));
                bar.enable_steady_tick(SPINNER_INTERVAL);
                let log = display_name(&plan.log_path);
                NodeLine { name, log, since: Instant::now(), bar }
            })
            .collect();

        DevScreen { lines, nodes, is_quiet }
    }

    /// Shows that a node is ready.
    pub(super) fn show_ready(&mut self, node: usize) {
        let line = &self.nodes[node];
        let text =
            format!("{} is ready after {:.1} s", line.name, line.since.elapsed().as_secs_f64());
        line.bar.finish_and_clear();
        self.inform(&text);
    }

    /// Shows that a node's process has exited, as described by `how`, and restarts after `pause`.
    pub(super) fn show_ended(&mut self, node: usize, how: &str, pause: Duration) {
        let line = &mut self.nodes[node];
        line.since = Instant::now();
        let name = &line.name;
        let log = &line.log;
        let seconds = pause.as_secs_f64();
        print_above_spinners(
            &self.lines,
            &format!("{name} {how}; starting it again in {seconds:.1} s (log: {log})"),
        );
    }

    /// Shows the addresses of all nodes, and commands to try.
    pub(super) fn show_welcome(&self, plans: &[NodePlan]) {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(["NODE", "CLIENTS", "PEERS", "METRICS", "LOG"]);
        for plan in plans {
            let settings = &plan.settings;
            table.add_row([
                settings.member.node_name.clone(),
                settings.member.advertise_rpc_addr.clone(),
                settings.bind_addr.clone(),
                format!("http://127.0.0.1:{}/metrics", plan.ports.metrics),
                display_name(&plan.log_path),
            ]);
        }

        for column in table.column_iter_mut() {
            column.set_padding((0, 3));
        }
        let rows: Vec<String> =
            table.lines().map(|line| format!("  {}", line.trim_end())).collect();
        self.inform(&format!(
            "\n{}\n\n{}{}",
            rows.join("\n"),
            console_hint(plans),
            example_commands(plans)
        ));
    }

    /// Shows that the cluster stops.
    pub(super) fn show_stopping(&self) {
        for line in &self.nodes {
            line.bar.finish_and_clear();
        }
        self.inform("stopping all nodes; once more to kill them");
    }

    /// Shows that all nodes have ended.
    pub(super) fn show_stopped(&self, data_dir: &Path) {
        self.inform(&format!("stopped; the data stays in {}", display_name(data_dir)));
    }

    /// Shows the error of a node while the cluster stops.
    pub(super) fn show_error(&self, message: &str) {
        print_above_spinners(&self.lines, message);
    }

    fn inform(&self, text: &str) {
        if !self.is_quiet {
            print_above_spinners(&self.lines, text);
        }
    }
}

/// Returns the last lines of a server's log, to append to the message that the server has exited.
pub(super) fn log_tail(path: &Path) -> String {
    let path_name = display_name(path);
    match read_tail(path) {
        Ok(text) => {
            let lines: Vec<&str> = text.lines().collect();
            let last = &lines[lines.len().saturating_sub(TAIL_LINES)..];
            format!("the end of {path_name}:\n  {}", last.join("\n  "))
        }
        Err(error) => format!("{path_name} cannot be read: {error}"),
    }
}

fn read_tail(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy_owned(bytes))
}

/// Returns the paragraph with the address of the console, if that is served.
fn console_hint(plans: &[NodePlan]) -> String {
    let settings = &plans[0].settings;
    let scheme = if plans[0].ports.has_tls() { "https" } else { "http" };
    match settings.console {
        true => format!("  console: {scheme}://{}/ui\n\n", settings.member.advertise_rpc_addr),
        false => String::new(),
    }
}

/// Returns example commands for another terminal. They list all endpoints, so they work while any
/// one node is down.
fn example_commands(plans: &[NodePlan]) -> String {
    let addrs: Vec<String> =
        plans.iter().map(|plan| plan.settings.member.advertise_rpc_addr.clone()).collect();
    let tls = &plans[0].ports;
    // Include the client certificate, which also authorizes membership changes.
    let certificates = match tls.has_tls() {
        true => format!(
            "  export MOKV_CACERT={} MOKV_CERT={} MOKV_KEY={}\n",
            shell_word(&tls.trusted_ca_file),
            shell_word(&tls.cert_file),
            shell_word(&tls.key_file)
        ),
        false => String::new(),
    };

    format!(
        "{certificates}  export MOKV_ENDPOINTS={}\n  mokv set greeting hello\n  mokv get greeting\n  \
         mokv status\n\n  kill -9 any one node, and it comes back; Ctrl-C here stops them all and \
         keeps their data",
        addrs.join(",")
    )
}

/// Prints a text above the spinners.
fn print_above_spinners(lines: &MultiProgress, text: &str) {
    lines.suspend(|| print_stderr(text));
}
