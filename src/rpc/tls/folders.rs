//! Stores a CA, and the certificates that it issues, as files in folders.
//!
//! ```text
//!   of the CA     ca.crt  ca.key            gossip.key
//!   of a member   ca.crt  tls.crt  tls.key  gossip.key
//!   of a client   ca.crt  tls.crt  tls.key
//! ```
//!
//! A key is never overwritten. A renewal keeps the key and replaces only the certificate, so a
//! running program never reads a mismatched pair.

use std::fmt::Display;
use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rcgen::{Issuer, KeyPair};
use rustls::pki_types::{CertificateDer, UnixTime};
use tempfile::NamedTempFile;

use super::authority::{CertificateAuthority, CertificateSubject, new_key, random};
use super::config::{NamedFile, TlsConfig};
use super::expiry::expires_soon;
use super::key_ring::KeyRing;
use super::pem;
use super::verifier::ChainVerifier;
use super::x509::{DecodedCertificate, KeyUsage};
use crate::runtime::private;

pub(super) const CA_KEY: &str = "ca.key";
const CA_CERT: &str = "ca.crt";
const CERT: &str = "tls.crt";
const KEY: &str = "tls.key";
const GOSSIP_KEY: &str = "gossip.key";
/// The file names of a member's certificate, its key, the trusted CAs and the gossip keys.
pub const MEMBER_FILES: [&str; 4] = [CERT, KEY, CA_CERT, GOSSIP_KEY];

/// The prefix of a CA's name. A random suffix follows, which distinguishes two CAs in the same
/// trusted file.
const CA_NAME: &str = "mokv CA ";

/// The folder of a CA. The errors of its methods name the file, and how to fix the problem.
pub struct CaFolder<'a>(pub &'a Path);

impl CaFolder<'_> {
    /// Writes a new CA, and a gossip key unless there is one.
    pub fn create(&self, days: u32) -> Result<(), String> {
        check_absent(self.0, [CA_KEY, CA_CERT])?;
        let name = format!("{CA_NAME}{:08x}", u32::from_le_bytes(random()));
        let authority = new_key().and_then(|key| CertificateAuthority::with_key(&name, key, days));
        let authority = authority.map_err(with_path(self.0))?;

        write(self.0, CA_KEY, authority.issuer.key().serialize_pem())?;
        write(self.0, CA_CERT, authority.trusted)?;
        if !self.0.join(GOSSIP_KEY).exists() {
            write(self.0, GOSSIP_KEY, gossip_key())?;
        }
        Ok(())
    }

    /// Renews the CA's certificate with the same name and key, so the certificates that it has
    /// issued stay valid.
    pub fn renew(&self, days: u32) -> Result<(), String> {
        let path = self.0.join(CA_CERT);
        let (key, trusted) = self.read()?;
        let name = DecodedCertificate::parse(&trusted[0]).ok().and_then(|own| own.common_name());
        let name = name.filter(|name| name.starts_with(CA_NAME));
        let name =
            name.ok_or("another program made this CA; renew it there").map_err(with_path(&path))?;

        let renewed = CertificateAuthority::with_key(&name, key, days).map_err(with_path(&path))?;
        write(self.0, CA_CERT, renewed.trusted + &encode(&trusted[1..]))
    }

    /// Writes a new key into `folder`, with its certificate and the other files that `subject`
    /// needs.
    pub fn issue(
        &self,
        folder: &Path,
        subject: &CertificateSubject,
        days: u32,
    ) -> Result<(), String> {
        check_absent(folder, [KEY, CERT])?;
        let key = new_key().map_err(with_path(folder))?;
        let (cert, trusted) = self.certify(subject, &key, days)?;

        if subject.is_member && !folder.join(GOSSIP_KEY).exists() {
            let path = self.0.join(GOSSIP_KEY);
            let advised =
                |error| format!("{error}; copy the tls-gossip-key-file of the cluster there");
            let keys = pem::read(&path).map_err(advised).map_err(with_path(&path))?;
            KeyRing::parse(&keys).map_err(with_path(&path))?;
            write(folder, GOSSIP_KEY, keys)?;
        }
        write(folder, KEY, key.serialize_pem())?;
        write(folder, CA_CERT, trusted)?;
        write(folder, CERT, cert)
    }

    /// Writes a new certificate for the existing key in `folder`, and updates the folder's trusted
    /// CAs.
    pub fn reissue(
        &self,
        folder: &Path,
        subject: &CertificateSubject,
        days: u32,
    ) -> Result<(), String> {
        check_paired(folder, [KEY, CERT])?;
        let (cert, trusted) = self.certify(subject, &read_key(&folder.join(KEY))?, days)?;
        write(folder, CA_CERT, trusted)?;
        write(folder, CERT, cert)
    }

    /// Signs a certificate for `key`. Returns it and the trusted CAs, both in PEM.
    fn certify(
        &self,
        subject: &CertificateSubject,
        key: &KeyPair,
        days: u32,
    ) -> Result<(String, String), String> {
        let path = self.0.join(CA_CERT);
        let (own_key, trusted) = self.read()?;
        let issuer = Issuer::from_ca_cert_der(&trusted[0], own_key).map_err(with_path(&path))?;
        let authority = CertificateAuthority { issuer, trusted: encode(&trusted) };
        let cert = authority.certify(subject, key, days).map_err(with_path(&path))?;

        // Verify the new certificate as a member would, because the CA may have expired or have
        // constraints that it violates.
        let trusted_ca = NamedFile { flag: "the CA".to_owned(), path: path.clone() };
        let config = TlsConfig { trusted_ca, ..TlsConfig::default() };
        ChainVerifier::new(&config, authority.trusted.as_bytes(), &[])?
            .verify_chain(cert.der(), &[], KeyUsage::Client, UnixTime::now())
            .map_err(|error| {
                format!("members would refuse what it signs: {}", pem::explain(&error))
            })
            .map_err(with_path(&path))?;
        Ok((cert.pem(), authority.trusted))
    }

    /// Returns the CA's key and the trusted certificates. The certificate that belongs to the key
    /// comes first.
    fn read(&self) -> Result<(KeyPair, Vec<CertificateDer<'static>>), String> {
        let key_path = self.0.join(CA_KEY);
        let path = self.0.join(CA_CERT);
        check_paired(self.0, [CA_KEY, CA_CERT])?;
        if let Ok(false) = key_path.try_exists() {
            return Err(with_path(&key_path)(
                "it is missing; run `mokv tls ca`, or give the CA's --dir",
            ));
        }
        let key = read_key(&key_path)?;
        let mut trusted = read_certificates(&path)?;

        let has_key = |ca: DecodedCertificate<'_>| {
            *ca.fields.public_key().subject_public_key.data == *key.public_key_raw()
        };
        let own = trusted.iter().position(|der| DecodedCertificate::parse(der).is_ok_and(has_key));
        let own = own.ok_or("it does not belong to ca.key; copy both from one CA");
        trusted.swap(0, own.map_err(with_path(&path))?);
        Ok((key, trusted))
    }
}

/// Returns the subject of the certificate in `folder`, and whether the certificate expires soon.
///
/// # Errors
/// When the folder has no certificate.
pub fn subject_in(folder: &Path) -> Result<(CertificateSubject, bool), String> {
    let path = folder.join(CERT);
    let chain = read_certificates(&path)?;
    let own = DecodedCertificate::parse(&chain[0]).map_err(|error| pem::explain(&error.into()));
    let own = own.map_err(with_path(&path))?;
    Ok((
        CertificateSubject::from_certificate(&own),
        expires_soon(&own.lifetime(), UnixTime::now().as_secs()),
    ))
}

/// Returns whether `folder` has a certificate that is valid for a DNS name or an IP address.
#[must_use]
pub fn certifies_host(folder: &Path, host: &str) -> bool {
    read_certificates(&folder.join(CERT)).is_ok_and(|chain| {
        DecodedCertificate::parse(&chain[0]).is_ok_and(|own| own.is_valid_for(host))
    })
}

/// Returns a new key for gossip, as a line of its file.
///
/// # Panics
/// When the system has no randomness.
#[must_use]
pub fn gossip_key() -> String {
    BASE64.encode(random::<32>()) + "\n"
}

/// Fails if the key exists without its certificate, or the reverse. Such half a pair can be neither
/// renewed nor safely created anew.
fn check_paired(folder: &Path, [key, cert]: [&str; 2]) -> Result<(), String> {
    let (missing, left) = match [key, cert].map(|name| folder.join(name).try_exists()) {
        [Ok(false), Ok(true)] => (key, cert),
        [Ok(true), Ok(false)] => (cert, key),
        _ => return Ok(()),
    };

    // If the CA's key or certificate is lost, advise creating the new CA in the same folder. The
    // folder also holds the gossip key, and a new folder would get a new one, which the running
    // members lack.
    let replacement = match key {
        CA_KEY => {
            "create a new CA in this folder, which all members and clients must then trust (docs/security.md)"
        }
        _ => "create a new pair",
    };
    Err(with_path(&folder.join(missing))(format!(
        "it is missing, but {left} exists; copy it from your backup; if it is lost, move only {left} aside, and {replacement}"
    )))
}

fn check_absent(folder: &Path, names: [&str; 2]) -> Result<(), String> {
    check_paired(folder, names)?;
    match names.iter().map(|name| folder.join(name)).find(|path| path.exists()) {
        Some(path) => Err(format!(
            "{} exists; give --renew to issue its certificate again, or move the folder aside for a new key",
            path.display()
        )),
        None => Ok(()),
    }
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    pem::certificates(&pem::read(path).map_err(with_path(path))?).map_err(with_path(path))
}

fn read_key(path: &Path) -> Result<KeyPair, String> {
    let key =
        pem::private_key(&pem::read(path).map_err(with_path(path))?).map_err(with_path(path))?;
    KeyPair::try_from(&key).map_err(with_path(path))
}

/// Encodes certificates as PEM. Copying their source file instead could leak the CA's key, which
/// that file may also contain.
fn encode(certificates: &[CertificateDer<'_>]) -> String {
    let block = |der: &CertificateDer<'_>| {
        let lines = Vec::from_iter(der.chunks(48).map(|chunk| BASE64.encode(chunk))).join("\n");
        format!("-----BEGIN CERTIFICATE-----\n{lines}\n-----END CERTIFICATE-----\n")
    };
    certificates.iter().map(block).collect()
}

/// Writes a file atomically and durably. Certificates are made world-readable, so that a server can
/// read one that root has renewed. Keys stay private, and are never overwritten.
fn write(folder: &Path, name: &str, contents: impl AsRef<[u8]>) -> Result<(), String> {
    let path = folder.join(name);
    let write = || -> io::Result<()> {
        private::ensure_dir(folder)?;
        let mut temp_file = NamedTempFile::new_in(folder)?;
        temp_file.write_all(contents.as_ref())?;
        temp_file.as_file().sync_all()?;
        if [CERT, CA_CERT].contains(&name) {
            // Ignore an error: some file systems do not support permissions.
            let _ = temp_file.as_file().set_permissions(Permissions::from_mode(0o644));
            temp_file.persist(&path)?;
        } else {
            temp_file.persist_noclobber(&path)?;
        }
        File::open(folder)?.sync_all()
    };
    write().map_err(with_path(&path))
}

fn with_path<E: Display>(path: &Path) -> impl Fn(E) -> String {
    move |problem| format!("{}: {problem}", path.display())
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::encoding::AsDer;
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};

    use super::*;

    #[test]
    fn a_key_in_the_form_of_openssl_ecparam_signs() {
        let dir = tempfile::tempdir().unwrap();
        let ca = CaFolder(dir.path());
        let path = dir.path().join(CA_KEY);
        ca.create(1).unwrap();

        let pkcs8 = read_key(&path).unwrap().serialize_der();
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &pkcs8).unwrap();
        let body = BASE64.encode(key.private_key().as_der().unwrap().as_ref());
        let text =
            format!("-----BEGIN EC PRIVATE KEY-----\n{body}\n-----END EC PRIVATE KEY-----\n");
        std::fs::write(&path, text).unwrap();

        assert_eq!(ca.renew(2), Ok(()));
    }
}
