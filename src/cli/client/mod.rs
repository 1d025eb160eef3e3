//! The flags that all client commands share (endpoints, timeout, TLS, user, output format), and the
//! code that runs a command with a client built from them.
//!
//! *Advice* is a command that an error message suggests. It repeats these flags, so that it calls
//! the same cluster when the user pastes it.

mod connector;
mod etcd;
mod files;
mod http;
mod source;
mod user;

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use mokv_client::{Client, Options, Status};
use tokio::time::timeout;
use tracing::Level;

use crate::cli::config;
use crate::cli::exit::{CliError, CliExitCode, note, print_stderr_at, usage};
use crate::cli::input::environment::{
    self, CACERT_ENV, CERT_ENV, ENDPOINTS_ENV, EnvValue, KEY_ENV, SERVER_NAME_ENV,
};
use crate::cli::input::values;
use crate::cli::output::{OutputFormat, escape};
use crate::cli::quoting::{SuggestedCommand, display_name, quote};
use crate::duration;
use crate::server::LOST_MAJORITY_REMEDY;
pub(crate) use connector::{ClientConnector, client, event_loop};
use connector::{block_on_this_thread, reject_userinfo};
pub(crate) use files::TlsFiles;
pub(crate) use source::SourceClusterArgs;
use user::UserArgs;

/// The heading under which `--help` lists the flags of [`ClientArgs`].
pub(crate) const HEADING: &str = "Client options";
const DEFAULT_ENDPOINT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8400);
const DEFAULT_TIMEOUT: &str = "5s";
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of the extra requests that look for the cause of a failed call.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(500);
/// The `mokv` subcommands that error messages suggest for inspecting the cluster. This command's
/// connection flags are added to those suggestions.
const DIAGNOSTIC_COMMANDS: [&str; 3] = ["status", "servers", "lease list"];

/// The address of the cluster, the caller's identity, the time limit and the output format.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = HEADING)]
pub(crate) struct ClientArgs {
    /// Comma-separated member addresses; the other members are discovered automatically
    /// [default: 127.0.0.1:8400]
    #[arg(long, value_name = "HOST:PORT", env = ENDPOINTS_ENV, hide_env_values = true)]
    #[arg(value_parser = reject_userinfo)]
    endpoints: Vec<String>,
    /// The timeout for each request: 500ms, 1.5s, 1m30s
    #[arg(long, value_name = "TIME", default_value = DEFAULT_TIMEOUT)]
    #[arg(value_parser = values::time_limit)]
    pub(crate) timeout: Duration,
    /// Use TLS, and verify the members' certificates against this CA (PEM)
    #[arg(long, value_name = "FILE", env = CACERT_ENV)]
    cacert: Option<PathBuf>,
    /// The client certificate (PEM), if the cluster requires one
    #[arg(long, value_name = "FILE", env = CERT_ENV, requires_all = ["cacert", "key_file"])]
    cert: Option<PathBuf>,
    /// The private key of the client certificate
    #[arg(long = "key", value_name = "FILE", env = KEY_ENV)]
    key_file: Option<PathBuf>,
    /// Verify the members' certificates against this name instead of the host name, for example
    /// through a tunnel
    #[arg(long, value_name = "NAME", env = SERVER_NAME_ENV, requires = "cacert")]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    tls_server_name: Option<String>,
    #[command(flatten)]
    user: UserArgs,
    /// The output format: plain, table or json (see below)
    #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
    pub(crate) output: Option<OutputFormat>,
}

impl ClientArgs {
    /// Returns the configured endpoints, or the default endpoint if there are none.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        values::list(&self.endpoints_text())
    }

    /// Returns an HTTP client for the non-gRPC paths of a client port.
    pub(crate) fn http(&self) -> http::HttpClient {
        let ClientArgs { timeout, cacert, cert, key_file, tls_server_name, .. } = self.clone();
        http::HttpClient { timeout, cacert, cert, key_file, tls_server_name }
    }

    fn endpoints_text(&self) -> String {
        if self.endpoints.is_empty() {
            DEFAULT_ENDPOINT.to_string()
        } else {
            self.endpoints.join(",")
        }
    }

    /// Fills in missing options from the `ETCDCTL_*` and `ETCD_*` environment variables, and prints
    /// a note that lists them.
    ///
    /// The variables may be meant for another cluster, so commands that write or make a backup must
    /// not call this.
    pub(crate) fn fill_from_etcd_env(&mut self) {
        let given = (!self.endpoints.is_empty()).then(|| self.endpoints_text());

        // If the user has given endpoints, use etcd's environment variables only if an endpoint is
        // https:// and `--cacert` is missing. The variables may describe another cluster, whose
        // credentials should not be sent to these endpoints.
        if given
            .as_ref()
            .is_some_and(|endpoints| !endpoints.contains("https://") || self.cacert.is_some())
        {
            return;
        }

        let from_env = match etcd::find(&Vec::from_iter(std::env::vars_os()), given.clone()) {
            Ok(Some(from_env)) if given.is_none() || from_env.cacert.is_some() => from_env,
            Ok(_) => return,
            Err(problem) => {
                return print_stderr_at(
                    Level::WARN,
                    &format!("mokv: ignoring the ETCD_* variables: {problem}"),
                );
            }
        };

        let mut used = Vec::new();
        if given.is_none() {
            self.endpoints = vec![from_env.endpoints.clone()];
            // `connector` rejects endpoints that contain a user, so do not print them here.
            let Ok(endpoints) = reject_userinfo(&from_env.endpoints) else { return };
            used.push(format!("{} from {}", display_name(endpoints), from_env.source));
        }
        if self.cacert.is_none()
            && let Some(cacert) = from_env.cacert
        {
            used.push(format!("the CA {}", display_name(&cacert)));
            self.cacert = Some(cacert);
        }
        if self.key_file.is_none()
            && let Some([cert, key]) = from_env.identity
        {
            used.push(format!("the certificate {}", display_name(&cert)));
            self.cert = Some(cert);
            self.key_file = Some(key);
        }
        if from_env.user.is_some_and(|user| self.user.set_if_missing(user, from_env.password)) {
            used.push("ETCDCTL_USER".to_owned());
        }

        note!("using {}", used.join(", "));
    }

    /// Takes missing connection options from the `ETCDCTL_*` and `ETCD_*` variables, like
    /// [`Self::fill_from_etcd_env`]. But if no endpoints are given and a server listens at mökv's
    /// default endpoint, the command calls that server and ignores the variables. Read commands
    /// such as `mokv get` use this.
    pub(crate) fn fill_from_etcd_env_if_no_local_server(&mut self) {
        let has_local_server =
            || TcpStream::connect_timeout(&DEFAULT_ENDPOINT, self.timeout).is_ok();
        if !self.endpoints.is_empty()
            || self.ignored_etcd_cluster().is_some() && !has_local_server()
        {
            self.fill_from_etcd_env();
        }
    }

    /// Returns the connection options in the `ETCDCTL_*` or `ETCD_*` variables, if this command has
    /// no endpoints and so calls the default one. If nothing responds there, the user has probably
    /// meant the cluster that those variables name.
    fn ignored_etcd_cluster(&self) -> Option<etcd::EtcdEnvOptions> {
        let find = || etcd::find(&Vec::from_iter(std::env::vars_os()), None).ok()?;
        self.endpoints.is_empty().then(find)?
    }

    /// Returns the environment variables with which `mokv` in a child process calls the same
    /// cluster as the same user.
    ///
    /// Returns none if the inherited environment already names another cluster. If it names another
    /// user, the user's variables are omitted.
    pub(crate) fn variables_for_command(&self) -> Vec<(&'static str, OsString)> {
        let cluster = environment::variables_for_child(&[
            (ENDPOINTS_ENV, Some(EnvValue::Text(&self.endpoints_text()))),
            (CACERT_ENV, self.cacert.as_deref().map(EnvValue::File)),
            (CERT_ENV, self.cert.as_deref().map(EnvValue::File)),
            (KEY_ENV, self.key_file.as_deref().map(EnvValue::File)),
            (SERVER_NAME_ENV, self.tls_server_name.as_deref().map(EnvValue::Text)),
        ]);
        let Some(mut variables) = cluster else { return Vec::new() };
        variables.extend(self.user.variables_for_command().unwrap_or_default());
        variables
    }

    /// Begins to build a `mokv VERB` command line for a message to suggest. It has this command's
    /// endpoints, TLS and user flags, so that it calls the same cluster when pasted. It never
    /// contains a password.
    ///
    /// Endpoints that came from environment variables are spelled out as a flag, because the
    /// command may be pasted into a shell whose variables name another cluster.
    pub(crate) fn advice(&self, verb: &'static str) -> SuggestedCommand {
        self.advice_with(verb, (!self.endpoints.is_empty()).then(|| self.endpoints_text()))
    }

    /// Like [`Self::advice`], for a suggested command that must call the member at `endpoint`.
    pub(crate) fn advice_at(&self, verb: &'static str, endpoint: &str) -> SuggestedCommand {
        self.advice_with(verb, Some(endpoint.to_owned()))
    }

    /// Starts a suggested `etcdctl VERB` command that calls this cluster as this user.
    pub(crate) fn etcdctl_advice(&self, verb: &'static str) -> SuggestedCommand {
        let options = [
            ("endpoints", Some(self.endpoints().join(",").into())),
            ("cacert", self.cacert.as_deref().map(absolute)),
            ("cert", self.cert.as_deref().map(absolute)),
            ("key", self.key_file.as_deref().map(absolute)),
            ("user", self.user.plain_name().map(OsString::from)),
        ];
        let given = options.into_iter().filter_map(|(name, value)| Some((name, value?)));
        SuggestedCommand::etcdctl(verb, &Vec::from_iter(given))
    }

    /// Starts a suggested `mokv VERB` command with `endpoints`, and with this command's timeout,
    /// TLS and user flags.
    fn advice_with(&self, verb: &'static str, endpoints: Option<String>) -> SuggestedCommand {
        let endpoints = endpoints.filter(|text| reject_userinfo(text).is_ok());
        let timeout = Some(duration::format(self.timeout).replace(' ', ""))
            .filter(|text| text != DEFAULT_TIMEOUT);
        let (user, password_file) = self.user.for_advice();

        let flags = [
            ("endpoints", endpoints.map(OsString::from)),
            ("timeout", timeout.map(OsString::from)),
            ("cacert", self.cacert.as_deref().map(absolute)),
            ("cert", self.cert.as_deref().map(absolute)),
            ("key", self.key_file.as_deref().map(absolute)),
            ("tls-server-name", self.tls_server_name.clone().map(OsString::from)),
            ("user", user.map(OsString::from)),
            (
                "password-file",
                password_file
                    .map(absolute)
                    .filter(|path| is_readable_by_other_process(path.as_ref())),
            ),
        ];
        let given = flags.into_iter().filter_map(|(name, value)| Some((name, value?)));
        given
            .fold(SuggestedCommand::local(verb), |advice, (name, value)| advice.option(name, value))
            .mark_as_cluster_options()
    }

    /// Returns whether a streaming command prints JSON. Rejects `-o table`, because a table needs
    /// all rows before it can be printed.
    pub(crate) fn streams_json(&self) -> Result<bool, CliError> {
        if self.output == Some(OutputFormat::Table) {
            return Err(usage!("this command prints no table; use -o plain or -o json"));
        }
        Ok(self.output == Some(OutputFormat::Json))
    }

    /// Runs `work` with a client. All tasks run on this thread.
    pub(crate) fn run<F, Fut>(&self, work: F) -> Result<(), CliError>
    where
        F: FnOnce(Client) -> Fut,
        Fut: Future<Output = Result<(), CliError>>,
    {
        self.run_with_connector(|client, _| work(client))
    }

    /// Like [`Self::run`], but also passes the connector, so that `work` can create more clients
    /// without another password prompt.
    pub(crate) fn run_with_connector<F, Fut>(&self, work: F) -> Result<(), CliError>
    where
        F: FnOnce(Client, ClientConnector) -> Fut,
        Fut: Future<Output = Result<(), CliError>>,
    {
        let connector = self.connector()?;
        connector.clone().run(async |client| {
            self.explain_result(work(client.clone(), connector).await, &client).await
        })
    }

    /// Returns the client options. The connect timeout grows with `--timeout`, so that a distant
    /// member can be reached. It is capped, because a write waits that long for a machine that is
    /// down before it tries the next member.
    fn options(&self) -> Options {
        let defaults = Options::default();
        let connect_timeout =
            (self.timeout / 10).clamp(defaults.connect_timeout, MAX_CONNECT_TIMEOUT);
        Options { timeout: self.timeout, connect_timeout, ..defaults }
    }

    /// Validates the flags, loads the TLS files, and prompts for a password if one is needed.
    fn connector(&self) -> Result<ClientConnector, CliError> {
        for problem in environment::misspelled(config::env_names()) {
            print_stderr_at(Level::WARN, &format!("mokv: {problem}"));
        }

        if self.endpoints().is_empty() {
            return Err(usage!("--endpoints is empty; give HOST:PORT"));
        }

        // An empty variable, as from `MOKV_ENDPOINTS=$UNSET`, was meant to name a remote cluster.
        // Do not fall back to the local server.
        if self.endpoints.is_empty() && std::env::var_os(ENDPOINTS_ENV).is_some() {
            return Err(usage!(
                "{ENDPOINTS_ENV} is empty; set it to HOST:PORT, or give --endpoints={DEFAULT_ENDPOINT} for this machine"
            ));
        }
        reject_userinfo(&self.endpoints_text())
            .map_err(|problem| usage!("ETCDCTL_ENDPOINTS: {problem}"))?;

        let missing_cert = || {
            usage!(
                "--key needs its certificate; give --cert, or name a key of the store as in `mokv check KEY`"
            )
        };
        let pair = match self.key_file.as_deref() {
            Some(key) => Some([self.cert.as_deref().ok_or_else(missing_cert)?, key]),
            None => None,
        };

        let load = |cacert| TlsFiles::load(cacert, pair, self.tls_server_name.clone());
        Ok(ClientConnector {
            endpoints: self.endpoints(),
            options: self.options(),
            tls: self.cacert.as_deref().map(load).transpose()?,
            credentials: self.user.credentials(&self.endpoints().join(","))?,
        })
    }

    /// Runs `work` with one client per endpoint. Each client calls only its own endpoint.
    pub(crate) fn run_at_each<F, Fut>(&self, work: F) -> Result<(), CliError>
    where
        F: FnOnce(Vec<(String, Client)>) -> Fut,
        Fut: Future<Output = Result<(), CliError>>,
    {
        let mut connector = self.connector()?;
        connector.options.discover = false;
        block_on_this_thread(async {
            let mut clients = Vec::new();
            for endpoint in self.endpoints() {
                let client =
                    connector.client_at(vec![endpoint.clone()], connector.options.clone())?;
                clients.push((endpoint, client));
            }
            let first = clients[0].1.clone();
            self.explain_result(work(clients).await, &first).await
        })
    }

    /// Passes `result` through. If it is an error, adds the likely cause and what to do about it.
    async fn explain_result(
        &self,
        result: Result<(), CliError>,
        client: &Client,
    ) -> Result<(), CliError> {
        Err(self.with_advice(match result {
            Ok(()) => return Ok(()),
            Err(CliError::Client(error))
                if CliExitCode::from(&error) == CliExitCode::Unavailable =>
            {
                self.diagnose(error, client).await
            }
            Err(error) => error,
        }))
    }

    /// Adds this command's connection flags to the commands that `error` suggests, and a hint if
    /// the login failed.
    fn with_advice(&self, error: CliError) -> CliError {
        let (exit, original, mut advice) = error.parts();
        let cause = DIAGNOSTIC_COMMANDS.into_iter().fold(original.clone(), |cause, verb| {
            cause.replace(
                &format!("`{}`", SuggestedCommand::local(verb)),
                &format!("`{}`", self.advice(verb)),
            )
        });

        let login_hint = if exit == CliExitCode::Unauthenticated {
            self.user.login_failure_hint()
        } else {
            None
        };
        if cause == original && login_hint.is_none() {
            return error;
        }
        advice.extend(login_hint);
        CliError::Advised { exit, cause, advice }
    }

    /// Queries the members' statuses to explain why the cluster was unavailable for a call.
    async fn diagnose(&self, error: mokv_client::Error, client: &Client) -> CliError {
        let mut statuses = fetch_statuses(client, self.endpoints()).await;
        if statuses.is_empty()
            && let Some(etcd::EtcdEnvOptions { endpoints, source, .. }) =
                self.ignored_etcd_cluster()
        {
            let endpoints =
                reject_userinfo(&endpoints).map_or("HOST:PORT".to_owned(), display_name);
            let advice = format!(
                "this command ignores {source}; for that cluster, give --endpoints {endpoints}"
            );
            return CliError::Unreachable(format!("{error}; {advice}"));
        }

        // The endpoints may be partitioned from a healthy majority, so ask the other members before
        // reporting a lost majority.
        if has_lost_majority(&statuses)
            && let Ok(Ok(members)) = timeout(DIAGNOSIS_TIMEOUT, client.servers()).await
        {
            let cluster = statuses[0].cluster_id.clone();
            let others = self::fetch_statuses(
                client,
                members.into_iter().map(|member| member.rpc_addr).collect(),
            )
            .await;
            statuses.extend(others.into_iter().filter(|status| status.cluster_id == cluster));
        }

        match has_lost_majority(&statuses) {
            true => CliError::Unreachable(format!("{error}; {}", lost_majority_message(&statuses))),
            false => error.into(),
        }
    }
}

/// Returns whether a later process could read `path` too. That excludes pipes, which this process
/// has drained, and paths that refer to its own file descriptors.
fn is_readable_by_other_process(path: &Path) -> bool {
    path.is_file() && !["/dev/stdin", "/dev/fd", "/proc"].iter().any(|own| path.starts_with(own))
}

/// Returns the absolute form of a path option, with a leading `~` expanded.
fn absolute(path: &Path) -> OsString {
    let expanded = values::expand_home(path.to_owned()).unwrap_or_else(|_| path.to_owned());
    crate::cli::file::absolute(&expanded).into()
}

/// Returns the statuses of the servers at `addrs` that respond within [`DIAGNOSIS_TIMEOUT`].
async fn fetch_statuses(client: &Client, addrs: Vec<String>) -> Vec<Status> {
    let responses =
        join_all(addrs.iter().map(|addr| timeout(DIAGNOSIS_TIMEOUT, client.status(addr)))).await;
    responses.into_iter().flatten().flatten().collect()
}

/// Returns whether the members' `statuses` show that the cluster has lost its quorum: at least one
/// member cannot reach a majority of the voters, and none reports a leader. If any member has a
/// leader, the others may merely be partitioned from a healthy majority.
pub(crate) fn has_lost_majority<'a>(
    statuses: impl IntoIterator<Item = &'a Status> + Clone,
) -> bool {
    statuses.clone().into_iter().any(Status::lacks_majority)
        && statuses.into_iter().all(|status| status.leader.is_empty())
}

/// Returns the error message, with the remedy, for a cluster for which [`has_lost_majority`] is
/// true.
pub(crate) fn lost_majority_message<'a>(statuses: impl IntoIterator<Item = &'a Status>) -> String {
    let format_note = |status: &Status| {
        format!("; on {}: {}", quote(&status.name), escape(status.unready_caveat.as_bytes()))
    };
    let notes = statuses.into_iter().filter(|status| !status.unready_caveat.is_empty());
    let notes = String::from_iter(notes.map(format_note));
    format!("a majority of the voters is out of reach; {LOST_MAJORITY_REMEDY}{notes}")
}

/// Logs in, and fails if the cluster rejects the credentials. For commands whose calls need no
/// user, and so would not notice a wrong password.
pub(crate) async fn check_credentials(client: &Client) -> Result<(), CliError> {
    match client.log_in().await {
        Err(error) if error.is_unauthenticated() => Err(error.into()),
        Ok(()) | Err(_) => Ok(()),
    }
}
