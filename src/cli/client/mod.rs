//! The options that all commands of a client share, and their runtime.

mod user;

use std::ffi::OsString;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mokv_client::{Client, ClientTlsConfig, Credentials, Identity, Options};

use crate::cli::config;
use crate::cli::exit::{CliError, tell};
use crate::cli::file::about;
use crate::cli::input::environment::{
    self, CACERT_ENV, CERT_ENV, ENDPOINTS_ENV, KEY_ENV, SERVER_NAME_ENV, Unknown, Value,
};
use crate::cli::input::values;
use crate::cli::output::Format;
use crate::server::pem;
use user::UserArgs;

/// The heading of these flags in the help.
pub(crate) const HEADING: &str = "Client options";

/// The address of the cluster, the caller's identity, the time limit and the output format.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = HEADING)]
pub(crate) struct ClientArgs {
    /// Members to talk to, comma separated; the others are found through them
    #[arg(long, value_name = "HOST:PORT", env = ENDPOINTS_ENV)]
    #[arg(default_value = "127.0.0.1:8400")]
    endpoints: Vec<String>,
    /// Give up after this time: 500ms, 1.5s, 1m30s
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = values::time_limit)]
    pub(crate) timeout: Duration,
    /// Use TLS, and trust members whose certificate this CA has signed, in PEM
    #[arg(long, value_name = "FILE", env = CACERT_ENV)]
    cacert: Option<PathBuf>,
    /// The certificate of this client, in PEM, if the members require one
    #[arg(long, value_name = "FILE", env = CERT_ENV, requires_all = ["cacert", "key_file"])]
    cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long = "key", value_name = "FILE", env = KEY_ENV)]
    key_file: Option<PathBuf>,
    /// Expect this name in the members' certificates instead of the host, as through a tunnel
    #[arg(long, value_name = "NAME", env = SERVER_NAME_ENV, requires = "cacert")]
    tls_server_name: Option<String>,
    #[command(flatten)]
    user: UserArgs,
    /// plain, table or json; each is described below
    #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
    pub(crate) output: Option<Format>,
}

impl ClientArgs {
    /// Returns the given endpoints.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        values::list(&self.endpoints.join(","))
    }

    /// Returns the variables with which a child's `mokv` calls this cluster as this user. An
    /// environment that names another cluster gets none, and one that names another user keeps it.
    pub(crate) fn variables_for_command(&self) -> Vec<(&'static str, OsString)> {
        let cluster = environment::additions(&[
            (ENDPOINTS_ENV, Some(Value::Text(&self.endpoints.join(",")))),
            (CACERT_ENV, self.cacert.as_deref().map(Value::File)),
            (CERT_ENV, self.cert.as_deref().map(Value::File)),
            (KEY_ENV, self.key_file.as_deref().map(Value::File)),
            (SERVER_NAME_ENV, self.tls_server_name.as_deref().map(Value::Text)),
        ]);
        let Some(mut variables) = cluster else { return Vec::new() };
        variables.extend(self.user.variables_for_command().unwrap_or_default());
        variables
    }

    /// Returns whether an endless output is JSON. Refuses a table, which needs all rows first.
    pub(crate) fn streams_json(&self) -> Result<bool, CliError> {
        if self.output == Some(Format::Table) {
            return Err(CliError::Usage(
                "this command prints no table; use -o plain or -o json".to_owned(),
            ));
        }
        Ok(self.output == Some(Format::Json))
    }

    /// Removes and returns the value of the flag `--key`, if there is no certificate for it.
    pub(crate) fn take_lone_key(&mut self) -> Option<String> {
        let of_variable = std::env::var_os(KEY_ENV).map(PathBuf::from);
        let is_lone = self.cert.is_none() && self.key_file != of_variable;
        self.key_file.take_if(|_| is_lone).map(|key| key.to_string_lossy().into_owned())
    }

    /// Runs `work` with a client. All tasks run on this thread.
    pub(crate) fn run<F, Fut>(&self, work: F) -> Result<(), CliError>
    where
        F: FnOnce(Client) -> Fut,
        Fut: Future<Output = Result<(), CliError>>,
    {
        let options = self.options()?;
        let credentials = self.credentials()?;
        on_this_thread(async {
            work(client(self.endpoints(), options, self.cacert.as_deref(), credentials)?).await
        })
    }

    fn credentials(&self) -> Result<Option<Credentials>, CliError> {
        self.user.credentials(&self.endpoints().join(","))
    }

    fn options(&self) -> Result<Options, CliError> {
        // Other unknown variables may belong to the user's scripts.
        for Unknown { name, similar } in environment::unknown(config::env_names()) {
            if let Some(similar) = similar {
                tell(&format!("mokv: unknown variable {name} is ignored; did you mean {similar}?"));
            }
        }
        if self.endpoints().is_empty() {
            return Err(CliError::Usage("--endpoints is empty; give HOST:PORT".to_owned()));
        }
        let mut tls = self.cacert.as_ref().map(|_| ClientTlsConfig::new());
        if let Some(key) = &self.key_file {
            let lone = || CliError::Usage("--key needs its certificate; give --cert".to_owned());
            let identity = identity(self.cert.as_deref().ok_or_else(lone)?, key)?;
            tls = tls.map(|tls| tls.identity(identity));
        }
        if let Some(name) = &self.tls_server_name {
            tls = tls.map(|tls| tls.domain_name(name));
        }
        Ok(Options { timeout: self.timeout, tls, ..Options::default() })
    }

    /// Runs `work` with a client for each endpoint. A client calls no other member.
    pub(crate) fn run_at_each<F, Fut>(&self, work: F) -> Result<(), CliError>
    where
        F: FnOnce(Vec<(String, Client)>) -> Fut,
        Fut: Future<Output = Result<(), CliError>>,
    {
        let options = Options { discover: false, ..self.options()? };
        let credentials = self.credentials()?;
        on_this_thread(async {
            let client_at = |endpoint: &String| {
                let client = client(
                    vec![endpoint.clone()],
                    options.clone(),
                    self.cacert.as_deref(),
                    credentials.clone(),
                )?;
                Ok((endpoint.clone(), client))
            };
            let clients: Result<_, CliError> = self.endpoints().iter().map(client_at).collect();
            work(clients?).await
        })
    }
}

/// Returns a client that trusts the file `cacert` as a member would.
pub(crate) fn client(
    endpoints: Vec<String>,
    options: Options,
    cacert: Option<&Path>,
    credentials: Option<Credentials>,
) -> Result<Client, CliError> {
    let client = match cacert {
        Some(cacert) => {
            let verifier =
                crate::server::server_verifier(&read(cacert)?).map_err(|it| about(cacert, &it))?;
            Client::with_verifier(endpoints, options, verifier)
        }
        None => Client::new(endpoints, options),
    };
    let client = client.map_err(|it| CliError::Usage(it.to_string()))?;
    Ok(match credentials {
        Some(credentials) => client.with_credentials(credentials),
        None => client,
    })
}

/// Fails if the cluster refuses the credentials. For commands whose calls need no user.
pub(crate) async fn check_credentials(client: &Client) -> Result<(), CliError> {
    match client.log_in().await {
        Err(error) if error.is_unauthenticated() => Err(error.into()),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn identity(cert_file: &Path, key_file: &Path) -> Result<Identity, CliError> {
    let (cert, key) = (read(cert_file)?, read(key_file)?);
    let parsed = pem::private_key(&key).map_err(|problem| about(key_file, &problem))?;
    pem::check_pair(&cert, parsed).map_err(|problem| about(cert_file, &problem))?;
    Ok(Identity::from_pem(cert, key))
}

fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    let path = values::expand_home(path.to_owned()).map_err(CliError::Usage)?;
    pem::read(&path).map_err(|error| CliError::Usage(format!("{}: {error}", path.display())))
}

fn on_this_thread(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::Failed(format!("cannot start an event loop: {error}")))?;
    let result = runtime.block_on(work);
    // A DNS lookup of another member may still block a thread.
    runtime.shutdown_background();
    result
}
