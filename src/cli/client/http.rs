//! Sends one HTTP request to a client port, with the certificates of a command.

use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

use rustls::ClientConfig;

use crate::cli::https;
use crate::cli::input::values;
use crate::server::{crypto_provider, pem, server_verifier};

/// The maximum number of bytes that are read from a response body.
const MAX_RESPONSE_BYTES: u64 = 4 << 10;

/// Sends plain HTTP requests to a client port, with the timeout and the TLS files of a command.
pub(crate) struct HttpClient {
    pub(super) timeout: Duration,
    pub(super) cacert: Option<PathBuf>,
    pub(super) cert: Option<PathBuf>,
    pub(super) key_file: Option<PathBuf>,
    pub(super) tls_server_name: Option<String>,
}

impl HttpClient {
    /// Sends a blocking GET request. Returns the status code and the start of the body, or `None`
    /// on any failure.
    pub(crate) fn get(&self, endpoint: &str, path: &str) -> Option<(u16, String)> {
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(self.timeout))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None);
        let (scheme, agent) = match self.cacert {
            Some(_) => {
                ("https", https::with_tls(config, self.tls()?, self.tls_server_name.clone()))
            }
            None => ("http", config.build().new_agent()),
        };

        let addr = endpoint.rsplit("://").next()?.trim_end_matches('/');
        let mut response = agent.get(format!("{scheme}://{addr}{path}")).call().ok()?;
        let mut body = Vec::new();
        response.body_mut().as_reader().take(MAX_RESPONSE_BYTES).read_to_end(&mut body).ok()?;
        Some((response.status().as_u16(), String::from_utf8_lossy_owned(body)))
    }

    fn tls(&self) -> Option<ClientConfig> {
        // Read only regular files. If a path is a pipe, the command's gRPC client has already
        // consumed its contents.
        let read = |path: &Option<PathBuf>| {
            pem::read(&values::expand_home(path.clone()?).ok().filter(|file| file.is_file())?).ok()
        };
        let tls = ClientConfig::builder_with_provider(crypto_provider().into());
        let tls = tls.with_safe_default_protocol_versions().ok()?.dangerous();
        let tls = tls.with_custom_certificate_verifier(server_verifier(&read(&self.cacert)?).ok()?);
        let tls = match read(&self.cert).zip(read(&self.key_file)) {
            Some((cert, key)) => {
                let chain = pem::certificates(&cert).ok()?;
                let key = pem::private_key(&key).ok()?;
                tls.with_client_auth_cert(chain, key).ok()?
            }
            None => tls.with_no_client_auth(),
        };
        Some(tls)
    }
}
