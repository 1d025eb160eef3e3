//! Creates the cluster clients that a `mokv` command uses, and the single-threaded runtime on which
//! they run.

use std::sync::Arc;

use mokv_client::{Client, Credentials, Options};

use super::files::TlsFiles;
use crate::cli::exit::{CliError, failed};

/// The endpoints, options, TLS files and credentials from which a command creates its clients.
#[derive(Clone)]
pub(crate) struct ClientConnector {
    pub(super) endpoints: Vec<String>,
    pub(super) options: Options,
    pub(super) tls: Option<Arc<TlsFiles>>,
    pub(super) credentials: Option<Credentials>,
}

impl ClientConnector {
    /// Returns a client that calls only the member at `endpoint`. There is no other member to fail
    /// over to, so connecting and each attempt may take the whole timeout.
    pub(crate) fn single_member_client(&self, endpoint: &str) -> Result<Client, CliError> {
        let mut options = Options { discover: false, ..self.options.clone() };
        options.try_timeout = options.timeout;
        options.connect_timeout = options.timeout;
        options.keepalive_timeout = options.timeout;
        self.client_at(vec![endpoint.to_owned()], options)
    }

    /// Returns a new client that shares no connections with other clients. Must be called inside a
    /// tokio runtime.
    pub(crate) fn client(&self) -> Result<Client, CliError> {
        self.client_at(self.endpoints.clone(), self.options.clone())
    }

    pub(super) fn client_at(
        &self,
        endpoints: Vec<String>,
        options: Options,
    ) -> Result<Client, CliError> {
        client(endpoints, options, self.tls.clone(), self.credentials.clone())
    }

    /// Runs `work` to completion on this thread, with a new client that shares no connections with
    /// other clients.
    pub(crate) fn run<T>(
        self,
        work: impl AsyncFnOnce(Client) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        block_on_this_thread(async { work(self.client()?).await })
    }
}

/// Rejects endpoints of the form `USER[:PASSWORD]@HOST`. Endpoints appear in error messages and
/// suggested commands, which would leak the password.
pub(super) fn reject_userinfo(endpoints: &str) -> Result<String, &'static str> {
    if endpoints.contains('@') {
        return Err("an endpoint has an @; write HOST:PORT, and give the user with --user");
    }
    Ok(endpoints.to_owned())
}

/// Creates a client. It rereads the TLS files for each connection, so it picks up renewed
/// certificates.
pub(crate) fn client(
    endpoints: Vec<String>,
    options: Options,
    tls: Option<Arc<TlsFiles>>,
    credentials: Option<Credentials>,
) -> Result<Client, CliError> {
    let client = match tls {
        Some(tls) => Client::with_tls_source(endpoints, options, move || tls.current()),
        None => Client::new(endpoints, options),
    };
    let client = client.map_err(|error| CliError::Usage(error.to_string()))?;
    Ok(match credentials {
        Some(credentials) => client.with_credentials(credentials),
        None => client,
    })
}

/// Returns a runtime whose tasks all run on this thread.
pub(crate) fn event_loop() -> Result<tokio::runtime::Runtime, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| failed!("cannot start an event loop: {error}"))
}

pub(super) fn block_on_this_thread<T>(
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    let runtime = event_loop()?;
    let result = runtime.block_on(work);
    // Do not wait for blocking tasks: one may still be stuck in the DNS lookup of a member that was
    // not needed.
    runtime.shutdown_background();
    result
}
