//! Rereads a command's certificate and password files for each connection or login, so that a
//! long-running command picks up rotated ones.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use mokv_client::{ClientTlsConfig, Identity};
use rustls::client::danger::ServerCertVerifier;

use crate::cli::exit::{CliError, note, usage};
use crate::cli::file::with_path;
use crate::cli::input::values;
use crate::cli::quoting::display_name;
use crate::server::{crypto_provider, pem, server_verifier};

/// A file and its contents.
pub(super) type LoadedFile = (PathBuf, Vec<u8>);

/// A value that is parsed from files, and parsed again when their contents change.
pub(super) struct ReloadingValue<T> {
    read: fn(&Path) -> io::Result<Vec<u8>>,
    parse: fn(&[LoadedFile]) -> Result<T, CliError>,
    /// The last contents of the files that parsed, and their value.
    last_valid: Mutex<(Vec<LoadedFile>, T)>,
}

impl<T: Clone> ReloadingValue<T> {
    pub(super) fn load(
        paths: &[&Path],
        read: fn(&Path) -> io::Result<Vec<u8>>,
        parse: fn(&[LoadedFile]) -> Result<T, CliError>,
    ) -> Result<ReloadingValue<T>, CliError> {
        let mut files = Vec::new();
        for path in paths {
            let path = values::expand_home(path.into()).map_err(CliError::Usage)?;
            let unreadable = |error| usage!("{}: {error}", display_name(&path));
            let contents = read(&path).map_err(unreadable)?;
            files.push((path, contents));
        }

        let value = parse(&files)?;
        Ok(ReloadingValue { read, parse, last_valid: Mutex::new((files, value)) })
    }

    /// Rereads the files and returns their value. If they do not parse, returns the last valid
    /// value: a rotation may have replaced the certificate but not yet its key.
    pub(super) fn current(&self) -> T {
        let mut last_valid = self.last_valid.lock().expect("no parser panics");
        let (valid_files, valid_value) = &mut *last_valid;
        let mut files = valid_files.clone();
        for (path, contents) in &mut files {
            // A pipe cannot be read a second time.
            if path.is_file()
                && let Ok(latest) = (self.read)(path)
            {
                *contents = latest;
            }
        }

        if files != *valid_files
            && let Ok(value) = (self.parse)(&files)
        {
            *valid_files = files;
            *valid_value = value;
            note!("using the new certificates or password");
        }
        valid_value.clone()
    }
}

/// The TLS files of a client command. Server certificates are verified against the CA file by the
/// same rules that members use.
pub(crate) struct TlsFiles {
    verifier: ReloadingValue<Arc<dyn ServerCertVerifier>>,
    identity: Option<ReloadingValue<Identity>>,
    server_name: Option<String>,
}

impl TlsFiles {
    /// Reads the CA file and, if given, `pair`: the client's certificate and its private key.
    pub(crate) fn load(
        cacert: &Path,
        pair: Option<[&Path; 2]>,
        server_name: Option<String>,
    ) -> Result<Arc<TlsFiles>, CliError> {
        let identity =
            pair.map(|pair| ReloadingValue::load(&pair, pem::read, identity)).transpose()?;
        let verifier = ReloadingValue::load(&[cacert], pem::read, |files| {
            let (path, trusted) = &files[0];
            server_verifier(trusted).map_err(|problem| with_path(path, problem))
        })?;
        Ok(Arc::new(TlsFiles { verifier, identity, server_name }))
    }

    /// Returns the TLS configuration and the certificate verifier for a new connection.
    pub(super) fn current(&self) -> (ClientTlsConfig, Option<Arc<dyn ServerCertVerifier>>) {
        let mut tls = ClientTlsConfig::new();
        if let Some(identity) = &self.identity {
            tls = tls.identity(identity.current());
        }
        if let Some(name) = &self.server_name {
            tls = tls.domain_name(name);
        }
        (tls, Some(self.verifier.current()))
    }
}

/// Parses a certificate and its private key, which are the two `files`, and checks that they match.
fn identity(files: &[LoadedFile]) -> Result<Identity, CliError> {
    let (cert_file, cert) = &files[0];
    let (key_file, key) = &files[1];
    let parsed = pem::private_key(key).map_err(|problem| with_path(key_file, problem))?;
    pem::check_pair(cert, parsed).map_err(|problem| with_path(cert_file, problem))?;

    // tonic loads the key with rustls's process-wide crypto provider. The error only means that the
    // provider is already installed.
    let _ = crypto_provider().install_default();
    Ok(Identity::from_pem(cert, key))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::server::certificates::CertificateAuthority;

    #[test]
    fn the_last_valid_pair_serves_until_both_files_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let [cert, key] = ["crt", "key"].map(|name| dir.path().join(name));
        let authority = CertificateAuthority::new("ca").unwrap();
        let [old, new] = ["old", "new"].map(|name| authority.sign(name, &[]).unwrap());
        fs::write(&cert, &old.0).unwrap();
        fs::write(&key, &old.1).unwrap();
        let certificate = |files: &[LoadedFile]| identity(files).map(|_| files[0].1.clone());
        let pair = ReloadingValue::load(&[&cert, &key], pem::read, certificate).unwrap();

        fs::write(&cert, &new.0).unwrap();
        assert_eq!(pair.current(), old.0.as_bytes());
        fs::remove_file(&key).unwrap();
        assert_eq!(pair.current(), old.0.as_bytes());
        fs::write(&key, &new.1).unwrap();
        assert_eq!(pair.current(), new.0.as_bytes());
    }
}
