//! Runs a command against a throw-away cluster: `mokv dev -- COMMAND`.
//!
//! ```text
//!   mokv dev -- COMMAND ── signals ──────────> the command
//!       │   ▲
//!  pipe │   │ the endpoints
//!       ▼   │
//!   mokv dev --keeper ───────────────────────> the servers, and their directory
//! ```
//!
//! The *keeper* is a child process that runs the cluster. It stops the cluster and removes its
//! directory when its stdin pipe closes, which also happens if this process is killed. The keeper
//! has its own process group, so a signal to this process's group does not reach it.
//!
//! The *job* is the command with all processes that it starts. As under `mokv lock`, these end even
//! if this process is killed.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;
use tokio::time::Instant;

use super::plan::NodePlan;
use super::scratch;
use crate::cli::config::{self, DevTuning};
use crate::cli::exit::{CliError, CliExitCode, failed};
use crate::cli::input::environment::{
    CACERT_ENV, CERT_ENV, ENDPOINTS_ENV, KEY_ENV, PASSWORD_ENV, PASSWORD_FILE_ENV, SERVER_NAME_ENV,
    USER_ENV, VERBATIM_ENV,
};
use crate::cli::process::job::{self, ChildJob, ProcessGroupMode};
use crate::cli::process::parent::own_program;
use crate::cli::process::signals::{SignalReceiver, signal_exit_code};

/// The time between SIGTERM and SIGKILL for processes that are still running after the command has
/// exited.
const LEFTOVER_GRACE: Duration = Duration::from_secs(2);
/// The environment variables of `mokv`, other than the endpoints, that are specific to one cluster.
const CLUSTER_SPECIFIC_VARS: [&str; 7] =
    [CACERT_ENV, CERT_ENV, KEY_ENV, SERVER_NAME_ENV, USER_ENV, PASSWORD_ENV, PASSWORD_FILE_ENV];
/// The environment variables of etcdctl that are not specific to a cluster, without their
/// `ETCDCTL_` prefix.
const CLUSTER_INDEPENDENT_ETCDCTL_VARS: [&str; 9] = [
    "WRITE_OUT",
    "HEX",
    "DEBUG",
    "DIAL_TIMEOUT",
    "COMMAND_TIMEOUT",
    "KEEPALIVE_TIME",
    "KEEPALIVE_TIMEOUT",
    "MAX_REQUEST_BYTES",
    "MAX_RECV_BYTES",
];
/// The environment variables that make gRPC libraries and HTTP clients connect through a proxy.
const PROXY_VARS: [&str; 4] = ["http_proxy", "https_proxy", "all_proxy", "grpc_proxy"];

/// The endpoints and TLS files of the temporary cluster of `mokv dev -- COMMAND`. The child process
/// that runs the cluster prints this as one line of JSON once the cluster is ready, and the parent
/// passes it on to COMMAND in environment variables.
#[derive(Serialize, Deserialize)]
pub(super) struct DevClusterAccess {
    endpoints: Vec<String>,
    /// The paths of the CA certificate, the client certificate and its key, in this order. `None`
    /// if the cluster does not use TLS.
    tls: Option<[PathBuf; 3]>,
}

impl DevClusterAccess {
    pub(super) fn from_plans(plans: &[NodePlan]) -> DevClusterAccess {
        let ports = &plans[0].ports;
        let files = [&ports.trusted_ca_file, &ports.cert_file, &ports.key_file];
        DevClusterAccess {
            endpoints: plans
                .iter()
                .map(|plan| plan.settings.member.advertise_rpc_addr.clone())
                .collect(),
            tls: ports.has_tls().then(|| files.map(|path| crate::cli::file::absolute(path))),
        }
    }

    /// Points the environment of `command` at this cluster, and removes inherited variables that
    /// belong to another one.
    fn configure_env(&self, command: &mut Command, inherited: &[(OsString, OsString)]) {
        let server_vars = Vec::from_iter(DevTuning::server_specific_variables());
        let names_other_cluster = |name: &str| match name.strip_prefix("ETCDCTL_") {
            Some(flag) => !CLUSTER_INDEPENDENT_ETCDCTL_VARS.contains(&flag),
            None => {
                CLUSTER_SPECIFIC_VARS.contains(&name)
                    || server_vars.iter().any(|server_var| server_var == name)
            }
        };
        for (name, _) in
            inherited.iter().filter(|(name, _)| name.to_str().is_some_and(names_other_cluster))
        {
            command.env_remove(name);
        }

        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let urls = Vec::from_iter(self.endpoints.iter().map(|addr| format!("{scheme}://{addr}")));
        command.env(ENDPOINTS_ENV, self.endpoints.join(","));
        command.env("ETCDCTL_ENDPOINTS", urls.join(","));
        if let Some(files) = &self.tls {
            command.envs([CACERT_ENV, CERT_ENV, KEY_ENV].into_iter().zip(files));
            command.envs(["ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"].into_iter().zip(files));
        }

        bypass_proxies(command, inherited);
    }
}

/// Adds 127.0.0.1 to `no_proxy` and `NO_PROXY` if the command inherits a proxy variable.
fn bypass_proxies(command: &mut Command, inherited: &[(OsString, OsString)]) {
    let is_proxy = |name: &OsStr| PROXY_VARS.iter().any(|proxy| name.eq_ignore_ascii_case(proxy));
    if !inherited.iter().any(|(name, _)| is_proxy(name)) {
        return;
    }

    // Programs differ in which spelling they read first, and fall back to the other. So add the
    // address to both. If one is unset or empty, start it from the other's value, so that the hosts
    // listed there still bypass the proxy.
    let value =
        |wanted: &str| inherited.iter().find(|(name, value)| name == wanted && !value.is_empty());
    for (name, fallback) in [("no_proxy", "NO_PROXY"), ("NO_PROXY", "no_proxy")] {
        let mut hosts = value(name).or(value(fallback)).map_or_default(|(_, hosts)| hosts.clone());
        if hosts != "*" {
            hosts.push(if hosts.is_empty() { "127.0.0.1" } else { ",127.0.0.1" });
            command.env(name, hosts);
        }
    }
}

/// Starts the keeper (the child process that runs the cluster) with `keeper_flags`, and runs the
/// command `argv` against that cluster. Returns the exit code.
pub(super) async fn run(argv: &[OsString], keeper_flags: Vec<OsString>) -> Result<i32, CliError> {
    let mut signals = SignalReceiver::forwarded()?;
    let mut keeper = start_keeper(keeper_flags)?;
    let mut output = BufReader::new(keeper.stdout.take().expect("it is a pipe")).lines();

    let code = tokio::select! {
        biased;
        signal = signals.next() => Some(signal_exit_code(signal.as_raw())),
        line = output.next_line() => {
            match line.ok().flatten().and_then(|line| serde_json::from_str(&line).ok()) {
                Some(access) => Some(run_job(argv, &access, &mut signals).await),
                None => None,
            }
        }
    };

    // `wait` closes the stdin of the keeper process, which makes it stop the cluster. `wait` fails
    // if the cleanup after the command has already reaped the keeper; its exit code is then
    // unknown.
    let keeper_code = keeper.wait().await.ok().and_then(|status| status.code());
    scratch::remove_abandoned(&std::env::temp_dir());

    // `code` is `None` if the keeper (the child process that runs the cluster) failed to start the
    // cluster, so the user's command never ran. The keeper has already printed the reason, so only
    // pass on its exit code.
    Ok(code.or(keeper_code.filter(|code| *code != 0)).unwrap_or(CliExitCode::Failure as i32))
}

fn start_keeper(flags: Vec<OsString>) -> Result<Child, CliError> {
    let mut keeper = Command::new(own_program(std::env::current_exe().ok()));
    keeper.args(["dev", "--keeper"]).args(flags).env(VERBATIM_ENV, "1");

    // `flags` already holds every setting that applies. The keeper must not read the config file
    // again, which may have been a pipe.
    for name in config::env_names() {
        keeper.env_remove(name);
    }

    keeper.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
    let started = tokio::process::Command::from(keeper).spawn();
    started.map_err(|error| failed!("cannot start the cluster: {error}"))
}

/// Runs the command `argv`, then ends any processes that it left running. Returns its exit code.
async fn run_job(
    argv: &[OsString],
    access: &DevClusterAccess,
    signals: &mut SignalReceiver,
) -> i32 {
    let mut command = Command::new(&argv[0]);
    access.configure_env(command.args(&argv[1..]), &Vec::from_iter(std::env::vars_os()));
    let mut job = match ChildJob::start(command, ProcessGroupMode::Own) {
        Ok(job) => job,
        Err(error) => return job::cannot_run(&argv[0], &error),
    };

    let code = job.wait(signals).await;
    job.terminate(Instant::now() + LEFTOVER_GRACE, signals).await;
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the changes to these variables: `NAME=VALUE`, or `-NAME` for a removal.
    fn changes(inherited: &str, tls: Option<[PathBuf; 3]>) -> String {
        let inherited = inherited.split_whitespace().filter_map(|it| it.split_once('='));
        let inherited = Vec::from_iter(inherited.map(|(name, value)| (name.into(), value.into())));
        let mut command = Command::new("true");
        DevClusterAccess { endpoints: vec!["a:1".into(), "b:2".into()], tls }
            .configure_env(&mut command, &inherited);

        let change = |(name, value): (&OsStr, Option<&OsStr>)| match value {
            Some(value) => format!("{}={}", name.to_string_lossy(), value.to_string_lossy()),
            None => format!("-{}", name.to_string_lossy()),
        };
        Vec::from_iter(command.get_envs().map(change)).join(" ")
    }

    #[test]
    fn a_command_inherits_nothing_that_leads_to_another_cluster() {
        let inherited = "MOKV_ENDPOINTS=p:1 MOKV_USER=u MOKV_CACERT=c MOKV_DATA_DIR=d MOKV_SHARDS=2 \
                         ETCDCTL_DISCOVERY_SRV=p ETCDCTL_PASSWORD=s ETCDCTL_WRITE_OUT=json HOME=h";
        assert_eq!(
            changes(inherited, None),
            "-ETCDCTL_DISCOVERY_SRV ETCDCTL_ENDPOINTS=http://a:1,http://b:2 -ETCDCTL_PASSWORD \
             -MOKV_CACERT -MOKV_DATA_DIR MOKV_ENDPOINTS=a:1,b:2 -MOKV_USER"
        );

        assert_eq!(
            changes("MOKV_CACERT=other", Some(["ca", "c", "k"].map(PathBuf::from))),
            "ETCDCTL_CACERT=ca ETCDCTL_CERT=c ETCDCTL_ENDPOINTS=https://a:1,https://b:2 ETCDCTL_KEY=k \
             MOKV_CACERT=ca MOKV_CERT=c MOKV_ENDPOINTS=a:1,b:2 MOKV_KEY=k"
        );
    }

    #[test]
    fn a_command_calls_the_cluster_without_a_proxy() {
        for (inherited, expected) in [
            ("HTTPS_PROXY=p", " NO_PROXY=127.0.0.1 no_proxy=127.0.0.1"),
            ("http_proxy=p NO_PROXY=x", " NO_PROXY=x,127.0.0.1 no_proxy=x,127.0.0.1"),
            ("http_proxy=p no_proxy=*", ""),
            ("no_proxy=x", ""),
        ] {
            assert_eq!(changes(inherited, None), changes("", None) + expected);
        }
    }
}
