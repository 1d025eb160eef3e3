//! Makes certificates and keys: for `mokv dev --tls`, for etcd's `--auto-tls`, and for tests.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, Error, IsCa, KeyPair,
    KeyUsagePurpose,
};
use ring::rand::{SecureRandom, SystemRandom};
use x509_parser::time::ASN1Time;

use super::config::{NamedFile, PeerRule, TlsConfig};
use super::pem;

/// The DNS name by which members know each other, unless a setting has another.
pub const PEER_NAME: &str = "peer.mokv";

const HOUR: Duration = Duration::from_secs(60 * 60);

/// An authority with a new key, which exists only in memory.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    /// Creates an authority.
    ///
    /// # Errors
    /// When the system has no randomness.
    pub fn new(common_name: &str) -> Result<Authority, Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        CertifiedIssuer::self_signed(params, KeyPair::generate()?).map(Authority)
    }

    /// Returns the certificate of the authority, in PEM.
    #[must_use]
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Returns a new certificate and its key, in PEM. `names` are DNS names and IP addresses.
    ///
    /// # Errors
    /// When a name is invalid.
    pub fn sign(&self, common_name: &str, names: &[&str]) -> Result<(String, String), Error> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name.push(DnType::CommonName, common_name);
        let key = KeyPair::generate()?;
        Ok((params.signed_by(&key, &self.0)?.pem(), key.serialize_pem()))
    }
}

/// Returns a new key for gossip, as a line of its file.
///
/// # Panics
/// When the system has no randomness.
#[must_use]
pub fn gossip_key() -> String {
    let mut key = [0; 32];
    SystemRandom::new().fill(&mut key).expect("the system has randomness");
    BASE64.encode(key) + "\n"
}

/// Returns the TLS for peers on this machine, whose files are in `dir`. Writes them if there are none.
///
/// # Errors
/// When a file cannot be written.
pub fn local(dir: &Path) -> io::Result<TlsConfig> {
    let files = ["tls.crt", "tls.key", "ca.crt", "gossip.key"]
        .map(|name| NamedFile { flag: name.to_owned(), path: dir.join(name) });
    if !files.iter().all(|file| file.path.exists()) {
        // OpenSSL takes a certificate with the name of its authority for self-signed.
        let authority = Authority::new("mokv dev CA").map_err(io::Error::other)?;
        let names = ["localhost", "127.0.0.1", "::1", PEER_NAME];
        let (cert, key) = authority.sign("mokv dev", &names).map_err(io::Error::other)?;
        fs::create_dir_all(dir)?;
        for (file, text) in files.iter().zip([cert, key, authority.pem(), gossip_key()]) {
            write_secret(&file.path, &text)?;
        }
    }
    let [cert, key, trusted_ca, gossip_keys] = files;
    let peer_rule = PeerRule::Name(PEER_NAME.to_owned());
    Ok(TlsConfig { cert, key, trusted_ca, gossip_keys, peer_rule, ..TlsConfig::default() })
}

/// Writes the certificate and the key of a port that signs its own, unless they exist. Returns the
/// configuration with the files to use.
///
/// Scripts read these files at etcd's paths and at those of the preferred pair, so either is copied to the
/// other. Files that etcd has left stay. Their key is on the curve P-521, so the server then needs another pair.
///
/// # Errors
/// When a file cannot be written.
pub fn self_sign(tls: &TlsConfig) -> io::Result<TlsConfig> {
    let Some(years) = tls.self_signed_years else { return Ok(tls.clone()) };
    let own = [tls.cert.path.clone(), tls.key.path.clone()];
    let copy_mark = |pair: &[PathBuf; 2]| pair[0].with_extension("is-copy");
    match (exists(&own), &tls.preferred_pair) {
        // The original was deleted to renew it.
        (false, Some(pair)) if copy_mark(pair).exists() => {
            generate(pair, &tls.hosts, years).and_then(|()| copy_pair(pair, &own))?;
        }
        (false, Some(pair)) if exists(pair) => copy_pair(pair, &own)?,
        (false, _) => generate(&own, &tls.hosts, years)?,
        (true, Some(pair)) if !exists(pair) && pem::private_key(&fs::read(&own[1])?).is_err() => {
            generate(pair, &tls.hosts, years)?;
        }
        (true, _) => {}
    }
    let missing = tls.preferred_pair.as_ref().filter(|pair| !exists(pair));
    let copy = |pair| copy_pair(&own, pair).and_then(|()| fs::write(copy_mark(pair), ""));
    // A full disk must not keep a member from running.
    if let Some(Err(error)) = missing.map(copy) {
        tracing::warn!(%error, "cannot copy the certificate to `auto-tls`");
    }
    Ok(in_use(tls))
}

/// Returns the configuration with its preferred pair as the certificate and key, if that exists.
#[must_use]
pub fn in_use(tls: &TlsConfig) -> TlsConfig {
    let mut tls = tls.clone();
    if let Some(pair) = tls.preferred_pair.take().filter(exists) {
        [tls.cert.path, tls.key.path] = pair;
    }
    tls
}

fn exists(pair: &[PathBuf; 2]) -> bool {
    pair.iter().all(|file| file.exists())
}

fn generate(pair: &[PathBuf; 2], hosts: &[String], years: u16) -> io::Result<()> {
    let mut params = CertificateParams::new(hosts).map_err(io::Error::other)?;
    let now = ASN1Time::now().to_datetime();
    // The clock of a client may be behind.
    (params.not_before, params.not_after) = (now - HOUR, now + HOUR * 24 * 365 * u32::from(years));
    params.distinguished_name.push(DnType::CommonName, "mokv");
    let key = KeyPair::generate().map_err(io::Error::other)?;
    let cert = params.self_signed(&key).map_err(io::Error::other)?;
    write_pair(pair, &cert.pem(), &key.serialize_pem())
}

fn copy_pair([cert, key]: &[PathBuf; 2], to: &[PathBuf; 2]) -> io::Result<()> {
    write_pair(to, &fs::read_to_string(cert)?, &fs::read_to_string(key)?)
}

fn write_pair([cert_file, key_file]: &[PathBuf; 2], cert: &str, key: &str) -> io::Result<()> {
    fs::create_dir_all(cert_file.parent().unwrap_or(cert_file))?;
    // The certificate appears last and whole, so a crash leaves no broken pair.
    let part = cert_file.with_extension("part");
    write_secret(key_file, key)?;
    write_secret(&part, cert)?;
    fs::rename(part, cert_file)
}

fn write_secret(path: &Path, text: &str) -> io::Result<()> {
    let mut file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_self_signed_certificate_is_kept_and_scripts_find_it_at_both_paths() {
        let dir = tempfile::tempdir().unwrap();
        let files = |name: &str| ["crt", "key"].map(|it| dir.path().join(name).join(it));
        let read = |pair: [PathBuf; 2]| pair.map(|file| fs::read_to_string(file).unwrap());
        let start = |own, preferred| {
            let [cert, key] = files(own).map(|path| NamedFile { path, ..NamedFile::default() });
            let (self_signed_years, preferred_pair) = (Some(1), Some(files(preferred)));
            let tls =
                TlsConfig { cert, key, self_signed_years, preferred_pair, ..TlsConfig::default() };
            let used = self_sign(&tls).unwrap();
            read([used.cert.path, used.key.path])
        };
        let first = start("new", "copy");
        assert_eq!([start("new", "copy"), read(files("new"))], [first.clone(), first.clone()]);
        assert_eq!(read(files("copy")), first);
        assert_eq!([start("new", "lost"), read(files("lost"))], [first.clone(), first.clone()]);

        let renewed = start("deleted", "copy");
        assert!(renewed != first && read(files("deleted")) == renewed);

        assert_eq!([start("upgraded", "new"), read(files("upgraded"))], [first.clone(), first]);

        write_pair(&files("etcd"), "certificate", "unsupported key").unwrap();
        let beside = start("etcd", "beside");
        assert!(pem::private_key(beside[1].as_bytes()).is_ok());
        assert_eq!(start("etcd", "beside"), beside);
        assert_eq!(read(files("etcd")), ["certificate", "unsupported key"]);
    }
}
