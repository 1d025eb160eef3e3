//! The Rust client of one Python client in one process, and the settings from which it is built.

use std::fs;
use std::panic::RefUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mokv_client::{Certificate, Client, ClientTlsConfig, Credentials, Identity, Options};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::arguments;
use crate::reply::OutputType;
use crate::runtime::{ProcessRuntime, lock};

/// The attributes of `Settings` in `_settings.py`.
#[derive(Clone, FromPyObject)]
pub(crate) struct PySettings {
    endpoints: Vec<String>,
    cacert: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    tls_server_name: Option<String>,
    user: Option<String>,
    password: Option<String>,
    password_file: Option<PathBuf>,
}

/// All that is needed to create the client again in a forked child.
pub(crate) struct SessionFactory {
    endpoints: Vec<String>,
    options: Options,
    tls: Option<RereadFiles<ClientTlsConfig>>,
    user: Option<(String, RereadFiles<String>)>,
    output: OutputType,
}

pub(crate) struct PySession {
    pub(crate) client: Client,
    pub(crate) runtime: &'static ProcessRuntime,
    pub(crate) output: OutputType,
    pub(crate) timeout: Duration,
    /// Cancelled when the client is closed. Each watch, cache, lease and lock has a child of it.
    pub(crate) closed: CancellationToken,
    /// Has a receiver for each lease or lock that has not been released.
    pub(crate) holders: watch::Sender<()>,
}

impl SessionFactory {
    pub(crate) fn new(
        settings: PySettings,
        timeout: &Bound<'_, PyAny>,
        output: OutputType,
    ) -> PyResult<SessionFactory> {
        let timeout = arguments::positive_duration("timeout", timeout)?;
        let tls = settings.cacert.clone().map(|cacert| {
            let settings = settings.clone();
            RereadFiles::new(move || read_tls(&cacert, &settings))
        });

        let PySettings { endpoints, user, password, password_file, .. } = settings;
        let read_password = move || match &password_file {
            Some(path) => read_password(path),
            None => Ok(password.clone().unwrap_or_default()),
        };
        let user = user.map(|user| PyResult::Ok((user, RereadFiles::new(read_password)?)));

        let options = Options { timeout, ..Options::default() };
        let (tls, user) = (tls.transpose()?, user.transpose()?);
        Ok(SessionFactory { endpoints, options, tls, user, output })
    }

    /// Creates a session. Does no I/O.
    pub(crate) fn create(&self, py: Python<'_>) -> PyResult<PySession> {
        let runtime = ProcessRuntime::current(py)?;
        let _context = runtime.tokio.enter();

        let (endpoints, options) = (self.endpoints.clone(), self.options.clone());
        let client = match self.tls.as_ref().map(RereadFiles::source) {
            Some(tls) => Client::with_tls_source(endpoints, options, move || (tls(), None)),
            None => Client::new(endpoints, options),
        };
        let mut client = client
            .map_err(|error| PyValueError::new_err(format!("endpoints: {error}")))?
            .with_specific_errors();
        if let Some((user, password)) = &self.user {
            let credentials = Credentials::with_password_source(user, password.source());
            client = client.with_credentials(credentials);
        }

        Ok(PySession {
            client,
            runtime,
            output: self.output,
            timeout: self.options.timeout,
            closed: CancellationToken::new(),
            holders: watch::Sender::new(()),
        })
    }
}

/// A value that is read from files for each use, so that renewed files take effect.
struct RereadFiles<T> {
    read: Arc<dyn Fn() -> Result<T, String> + Send + Sync + RefUnwindSafe>,
    initial: T,
}

impl<T: Clone + Send + 'static> RereadFiles<T> {
    fn new(
        read: impl Fn() -> Result<T, String> + Send + Sync + RefUnwindSafe + 'static,
    ) -> PyResult<RereadFiles<T>> {
        Ok(RereadFiles { initial: read().map_err(PyValueError::new_err)?, read: Arc::new(read) })
    }

    /// Returns a function that reads the files. While they are invalid, as in the middle of a
    /// renewal, it returns the last valid value.
    fn source(&self) -> impl Fn() -> T + Send + Sync + RefUnwindSafe + use<T> {
        let read = Arc::clone(&self.read);
        let last = Mutex::new(self.initial.clone());
        move || {
            let mut last = lock(&last);
            if let Ok(value) = read() {
                *last = value;
            }
            last.clone()
        }
    }
}

fn read_tls(cacert: &Path, settings: &PySettings) -> Result<ClientTlsConfig, String> {
    let (authorities, _) = read_certificates("cacert", cacert)?;
    let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authorities));
    if let Some(name) = &settings.tls_server_name {
        tls = tls.domain_name(name);
    }
    let Some((cert, key)) = settings.cert.as_ref().zip(settings.key.as_ref()) else {
        return Ok(tls);
    };

    let (cert_pem, chain) = read_certificates("cert", cert)?;
    let key_pem = read_file("key", key)?;
    let key_der = PrivateKeyDer::from_pem_slice(&key_pem)
        .map_err(|_| format!("key: {} has no unencrypted private key in PEM", key.display()))?;
    CertifiedKey::from_der(chain, key_der, &rustls::crypto::aws_lc_rs::default_provider())
        .map_err(|error| format!("key: {} does not fit the cert: {error}", key.display()))?;
    Ok(tls.identity(Identity::from_pem(cert_pem, key_pem)))
}

/// Returns the contents of a PEM file, and its certificates.
fn read_certificates(
    name: &str,
    path: &Path,
) -> Result<(Vec<u8>, Vec<CertificateDer<'static>>), String> {
    let pem = read_file(name, path)?;
    match CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok((pem, certificates)),
        _ => Err(format!("{name}: {} has no certificate in PEM", path.display())),
    }
}

fn read_password(path: &Path) -> Result<String, String> {
    let text = String::from_utf8(read_file("password_file", path)?).unwrap_or_default();
    match text.lines().collect::<Vec<_>>()[..] {
        [password] if !password.is_empty() => Ok(password.to_owned()),
        _ => Err(format!("password_file: {} must have one line of UTF-8", path.display())),
    }
}

fn read_file(name: &str, path: &Path) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|error| format!("{name}: cannot read {}: {error}", path.display()))
}
