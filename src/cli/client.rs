//! The options that all commands of a client share, and their runtime.

use std::fs;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mokv_client::{Certificate, Client, ClientTlsConfig, Identity, Options};

use super::exit::CliError;
use super::output::Format;
use super::values;

/// The address of the cluster, the time limit and the output format.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Client options")]
pub(crate) struct ClientArgs {
    /// Members to talk to, comma separated; the others are found through them
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', env = "MOKV_ENDPOINTS")]
    #[arg(default_value = "127.0.0.1:8400")]
    pub(crate) endpoints: Vec<String>,
    /// Give up after this time: 500ms, 5s, 1m
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = values::time_limit)]
    timeout: Duration,
    /// Use TLS, and trust members whose certificate this CA has signed, in PEM
    #[arg(long, value_name = "FILE", env = "MOKV_CACERT")]
    cacert: Option<PathBuf>,
    /// The certificate of this client, in PEM, if the members require one
    #[arg(long, value_name = "FILE", env = "MOKV_CERT", requires_all = ["cacert", "key_file"])]
    cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long = "key", value_name = "FILE", env = "MOKV_KEY", requires = "cert")]
    key_file: Option<PathBuf>,
    /// plain, table or json; each is described below
    #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
    pub(crate) output: Option<Format>,
}

impl ClientArgs {
    /// Runs `work` with a client. All tasks run on this thread.
    pub(crate) fn run<F, Fut>(&self, work: F) -> Result<(), CliError>
    where
        F: FnOnce(Client) -> Fut,
        Fut: Future<Output = Result<(), CliError>>,
    {
        let options = self.options()?;
        on_this_thread(async {
            let client = Client::new(self.endpoints.iter().cloned(), options)
                .map_err(|error| CliError::Usage(error.to_string()))?;
            work(client).await
        })
    }

    fn options(&self) -> Result<Options, CliError> {
        let mut tls = self.cacert.as_deref().map(trusting).transpose()?;
        if let (Some(cert), Some(key)) = (&self.cert, &self.key_file) {
            let identity = Identity::from_pem(read(cert)?, read(key)?);
            tls = tls.map(|tls| tls.identity(identity));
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
        on_this_thread(async {
            let client_at = |endpoint: &String| {
                let client = Client::new([endpoint], options.clone())
                    .map_err(|error| CliError::Usage(error.to_string()))?;
                Ok((endpoint.clone(), client))
            };
            let clients: Result<_, CliError> = self.endpoints.iter().map(client_at).collect();
            work(clients?).await
        })
    }
}

/// Returns the TLS configuration of a client that trusts the authority in the file `cacert`.
pub(super) fn trusting(cacert: &Path) -> Result<ClientTlsConfig, CliError> {
    Ok(ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(cacert)?)))
}

fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    fs::read(path).map_err(|error| CliError::Usage(format!("{}: {error}", path.display())))
}

fn on_this_thread(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::Failed(format!("cannot start an event loop: {error}")))?;
    runtime.block_on(work)
}
