//! Makes certificates and keys: for `mokv tls` and `mokv dev --tls`, for etcd's `--auto-tls`, and
//! for tests.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustls::SignatureScheme;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;

pub use super::authority::{CA_DAYS, CERTIFICATE_DAYS, CertificateAuthority, CertificateSubject};
use super::authority::{new_key, parameters};
use super::config::{NamedFile, PeerRule, TlsConfig};
use super::folders::CA_KEY;
pub use super::folders::{CaFolder, MEMBER_FILES, certifies_host, gossip_key, subject_in};
use super::pem;
use crate::runtime::private;

/// The default DNS name that marks a certificate as a member's. Clients' certificates must not have
/// it.
pub const PEER_NAME: &str = "peer.mokv";

/// Returns the peer TLS configuration for a cluster on this machine, with its files and its CA in
/// `dir`. Creates all files if any is missing, and renews a certificate that expires soon.
///
/// # Errors
/// When a file cannot be written.
pub fn local(dir: &Path) -> io::Result<TlsConfig> {
    let files = MEMBER_FILES.map(|name| NamedFile { flag: name.to_owned(), path: dir.join(name) });
    let ca = CaFolder(dir);
    if !files.iter().all(|file| file.path.exists()) {
        if dir.join(CA_KEY).exists() {
            let dir = dir.display();
            return Err(io::Error::other(format!(
                "{dir} has the key of a CA; move it, or choose another directory"
            )));
        }

        for name in MEMBER_FILES {
            // The files only work as a set, so remove the remaining ones. If a removal fails, the
            // next step reports the file that is in the way.
            let _ = fs::remove_file(dir.join(name));
        }
        let hosts = ["localhost", "127.0.0.1", "::1", PEER_NAME].map(str::to_owned).to_vec();
        let subject =
            CertificateSubject { common_name: "mokv dev".to_owned(), hosts, is_member: true };
        ca.create(CA_DAYS).map_err(io::Error::other)?;
        ca.issue(dir, &subject, CERTIFICATE_DAYS).map_err(io::Error::other)?;
    } else if let Ok((subject, expires_soon)) = subject_in(dir)
        && expires_soon
        && dir.join(CA_KEY).exists()
    {
        ca.reissue(dir, &subject, CERTIFICATE_DAYS).map_err(io::Error::other)?;
    }

    let [cert, key, trusted_ca, gossip_keys] = files;
    let peer_rule = PeerRule::Name(PEER_NAME.to_owned());
    Ok(TlsConfig { cert, key, trusted_ca, gossip_keys, peer_rule, ..TlsConfig::default() })
}

/// Creates the self-signed certificate and key for etcd's `--auto-tls`, unless they exist. Returns
/// the configuration with the files to use.
///
/// The certificate and key have two places: etcd's paths (`tls.cert` and `tls.key`), and
/// `tls.preferred_pair`. Scripts read both places, so the files are copied from either one to the
/// other. Files that etcd has left behind are not replaced. But their key is on the curve P-521,
/// which makes each handshake slow and which some clients lack, so the server then generates and
/// uses a separate pair at `preferred_pair`.
///
/// # Errors
/// When a file cannot be written.
pub fn self_sign(tls: &TlsConfig) -> io::Result<TlsConfig> {
    let Some(years) = tls.self_signed_years else { return Ok(tls.clone()) };
    let etcd_pair = [tls.cert.path.clone(), tls.key.path.clone()];
    // A pair is the paths `[certificate, key]`. A marker file beside the certificate records that
    // the pair was copied from etcd's paths, so that deleting the original there also renews the
    // copy.
    let copy_marker = |pair: &[PathBuf; 2]| pair[0].with_extension("is-copy");

    match (exists(&etcd_pair), &tls.preferred_pair) {
        // The certificate at etcd's path is gone, and the one at `preferred_pair` is marked as a
        // copy of it. An operator has deleted the original to renew it, so generate a new one
        // instead of restoring the copy.
        (false, Some(pair)) if copy_marker(pair).exists() => {
            generate(pair, &tls.hosts, years).and_then(|()| copy_pair(pair, &etcd_pair))?;
        }
        (false, Some(pair)) if exists(pair) => copy_pair(pair, &etcd_pair)?,
        (false, _) => generate(&etcd_pair, &tls.hosts, years)?,
        (true, Some(pair)) if !exists(pair) && !is_fast_key(&fs::read(&etcd_pair[1])?) => {
            generate(pair, &tls.hosts, years)?;
        }
        (true, _) => {}
    }

    let missing = tls.preferred_pair.as_ref().filter(|pair| !exists(pair));
    let copy = |pair| copy_pair(&etcd_pair, pair).and_then(|()| fs::write(copy_marker(pair), ""));
    // Copy the certificate and key from etcd's paths to `preferred_pair`, where scripts may look
    // for them. The server does not need that copy, so only warn on failure: a full disk must not
    // keep it from starting.
    if let Some(Err(error)) = missing.map(copy) {
        tracing::warn!(%error, "cannot copy the certificate to `auto-tls`");
    }
    Ok(in_use(tls))
}

/// Returns the configuration with `preferred_pair` as its certificate and key, if those files
/// exist.
#[must_use]
pub fn in_use(tls: &TlsConfig) -> TlsConfig {
    let mut tls = tls.clone();
    if let Some(pair) = tls.preferred_pair.take().filter(exists) {
        [tls.cert.path, tls.key.path] = pair;
    }
    tls
}

/// Returns whether a PEM file has a usable private key that is not on the curve P-521. etcd
/// generates keys on that curve, but they make handshakes slow, and some clients do not support
/// them.
fn is_fast_key(text: &[u8]) -> bool {
    let key = pem::private_key(text).ok().and_then(|key| any_supported_type(&key).ok());
    key.is_some_and(|key| key.choose_scheme(&[SignatureScheme::ECDSA_NISTP521_SHA512]).is_none())
}

fn exists(pair: &[PathBuf; 2]) -> bool {
    pair.iter().all(|file| file.exists())
}

fn generate(pair: &[PathBuf; 2], hosts: &[String], years: u16) -> io::Result<()> {
    let params = parameters("mokv", hosts, 365 * u32::from(years)).map_err(io::Error::other)?;
    let key = new_key().map_err(io::Error::other)?;
    let cert = params.self_signed(&key).map_err(io::Error::other)?;
    write_pair(pair, &cert.pem(), &key.serialize_pem())
}

fn copy_pair([cert, key]: &[PathBuf; 2], to: &[PathBuf; 2]) -> io::Result<()> {
    write_pair(to, &fs::read_to_string(cert)?, &fs::read_to_string(key)?)
}

fn write_pair([cert_file, key_file]: &[PathBuf; 2], cert: &str, key: &str) -> io::Result<()> {
    private::ensure_dir(cert_file.parent().unwrap_or(cert_file))?;
    // Write the key first, and rename the certificate into place last. After a crash, the
    // certificate exists only if the pair is complete.
    let temp_file = cert_file.with_extension("part");
    write_secret(key_file, key)?;
    write_secret(&temp_file, cert)?;
    fs::rename(temp_file, cert_file)
}

fn write_secret(path: &Path, text: &str) -> io::Result<()> {
    let mut file = private::create_file(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_certificate_is_renewed_by_its_ca_once_it_expires() {
        let dir = tempfile::tempdir().unwrap();
        let trusted = || fs::read(local(dir.path()).unwrap().trusted_ca.path).unwrap();
        let first = trusted();
        let (subject, _) = subject_in(dir.path()).unwrap();
        let key = new_key().unwrap();
        let expired = CertificateAuthority::new("ca").unwrap().certify(&subject, &key, 0).unwrap();
        fs::write(dir.path().join("tls.crt"), expired.pem()).unwrap();

        assert_eq!(trusted(), first);
        assert_eq!(subject_in(dir.path()), Ok((subject, false)));
    }

    #[test]
    fn new_keys_are_on_p256() {
        let dir = tempfile::tempdir().unwrap();
        let config = local(dir.path()).unwrap();

        for path in [config.key.path, dir.path().join(CA_KEY)] {
            let key = rcgen::KeyPair::from_pem(&fs::read_to_string(path).unwrap()).unwrap();
            assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
        }
    }

    #[test]
    fn a_local_certificate_replaces_no_ca() {
        let dir = tempfile::tempdir().unwrap();
        CaFolder(dir.path()).create(CA_DAYS).unwrap();
        let key = fs::read(dir.path().join(CA_KEY)).unwrap();

        assert!(local(dir.path()).is_err());
        assert_eq!(fs::read(dir.path().join(CA_KEY)).unwrap(), key);
    }

    #[test]
    fn a_self_signed_certificate_is_kept_and_scripts_find_it_at_both_paths() {
        let dir = tempfile::tempdir().unwrap();
        let files = |name: &str| ["crt", "key"].map(|it| dir.path().join(name).join(it));
        let read = |pair: [PathBuf; 2]| pair.map(|file| fs::read_to_string(file).unwrap());
        let start = |etcd_pair, preferred| {
            let [cert, key] =
                files(etcd_pair).map(|path| NamedFile { path, ..NamedFile::default() });
            let self_signed_years = Some(1);
            let preferred_pair = Some(files(preferred));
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

        let p521 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap();
        write_pair(&files("etcd"), "certificate", &p521.serialize_pem()).unwrap();
        let beside = start("etcd", "beside");
        assert!(pem::private_key(beside[1].as_bytes()).is_ok());
        assert_eq!(start("etcd", "beside"), beside);
        assert_eq!(read(files("etcd")), ["certificate", &p521.serialize_pem()]);
    }
}
