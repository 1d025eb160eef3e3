//! Translates etcd's TLS flags for the client port or the peer port into a `TlsConfig`.

use super::sources::EtcdFlags;
use crate::cli::config::layer::SettingValue;
use crate::cli::input::values;
use crate::cli::quoting::quote;
use crate::server::{NamedFile, PeerRule, TlsConfig};

/// The longest lifetime of a self-signed certificate, in years.
const MAX_YEARS: u16 = 1000;

/// The names of etcd's TLS flags for one port, client or peer.
pub(super) struct PortTlsFlags {
    name: &'static str,
    /// The prefix of the flags that exist for both ports, such as `peer-` in `peer-cert-file`.
    prefix: &'static str,
    crl: &'static str,
    allowed_hosts: &'static str,
    /// The flags that only this port has and that require its trusted CA file, besides `crl` and
    /// `allowed_hosts`.
    extra_flags: &'static [&'static str],
}

pub(super) const CLIENT: PortTlsFlags = PortTlsFlags {
    name: "client",
    prefix: "",
    crl: "client-crl-file",
    allowed_hosts: "client-cert-allowed-hostname",
    extra_flags: &[],
};

pub(super) const PEER: PortTlsFlags = PortTlsFlags {
    name: "peer",
    prefix: "peer-",
    crl: "peer-crl-file",
    allowed_hosts: "peer-cert-allowed-hostname",
    extra_flags: &["peer-cert-allowed-cn", "peer-client-cert-file", "peer-client-key-file"],
};

impl PortTlsFlags {
    /// Returns the TLS configuration of this port (client or peer), or `None` if it uses no TLS.
    ///
    /// A port uses TLS if it has an `https` URL. The peer port also does if it has a certificate
    /// but only `http` URLs: etcd's procedure for enabling TLS adds the certificates first, and
    /// changes the URLs later.
    ///
    /// etcd starts despite some TLS flags that have no effect, such as `--cert-file` without an
    /// `https` URL. The errors about those are appended to `unenforced`, so that the caller can
    /// decide whether they are fatal.
    ///
    /// The paths of a self-signed certificate are relative to the data directory.
    pub(super) fn tls(
        &self,
        flags: &EtcdFlags,
        has_https: bool,
        hosts: Vec<String>,
        unenforced: &mut Vec<String>,
    ) -> Result<Option<TlsConfig>, String> {
        let [cert, key, ca, auth, auto] =
            ["cert-file", "key-file", "trusted-ca-file", "client-cert-auth", "auto-tls"]
                .map(|name| format!("{}{name}", self.prefix));
        let flags_needing_ca = [&[&*auth, self.crl, self.allowed_hosts], self.extra_flags].concat();
        let first_on = |names: &[&str]| names.iter().find_map(|name| flags.enabled(name));
        let port = self.name;
        let protocols = protocols(flags)?;

        let has_early_peer_cert = self.name == PEER.name && first_on(&[&cert, &auto]).is_some();
        if !has_https && !has_early_peer_cert {
            if let Some(given) =
                first_on(&[&cert, &key, &ca, &auto]).or(first_on(&flags_needing_ca))
            {
                unenforced.push(format!(
                    "{} has no effect, because no URL of --listen-{port}-urls is https; change the \
                     URL, or remove the flag",
                    given.origin
                ));
            }
            return Ok(None);
        }

        // Fails if a flag is `given`, but the flag `name` that it depends on is not.
        let needs = |given: Option<&SettingValue>, name: &str| match given {
            Some(SettingValue { origin, .. }) if flags.enabled(name).is_none() => {
                Err(format!("{origin} needs --{name}; give that, too"))
            }
            _ => Ok(()),
        };
        needs(flags.enabled(&cert), &key)?;
        needs(flags.enabled(&key), &cert)?;

        let mut tls = TlsConfig { hosts, ..protocols };
        let peer_ca = if self.name == PEER.name { flags.enabled(&ca) } else { None };
        match needs(first_on(&flags_needing_ca), &ca).and(needs(peer_ca, &cert)) {
            // A TLS flag lacks the CA or certificate file that it depends on. With `--auto-tls` or
            // `--peer-auto-tls`, etcd ignores such a flag and starts. So only record the error: it
            // becomes a warning if the data directory comes from etcd, and is fatal otherwise.
            Err(error) if flags.enabled(&cert).is_none() && flags.enabled(&auto).is_some() => {
                unenforced.push(error);
            }
            complete => tls = complete.and_then(|()| self.with_files(flags, tls))?,
        }

        if self.name == PEER.name {
            needs(flags.enabled(&cert), &ca)?;
            needs(flags.enabled("peer-client-cert-file"), "peer-client-key-file")?;
            needs(flags.enabled("peer-client-key-file"), "peer-client-cert-file")?;
        }

        if !tls.cert.is_given() {
            if flags.enabled(&auto).is_none() {
                return Err(format!(
                    "an https URL for {port}s needs --{cert} and --{key}, or --{auto}"
                ));
            }
            self.use_self_signed(&mut tls, flags.origin(&auto), self_signed_years(flags)?);
        }
        Ok(Some(tls))
    }

    /// Adds this port's certificate files, and its rules for verifying the remote end, to `tls`.
    fn with_files(&self, flags: &EtcdFlags, tls: TlsConfig) -> Result<TlsConfig, String> {
        let port_file = |name| file(flags, &format!("{}{name}", self.prefix));
        let mut tls = TlsConfig {
            cert: port_file("cert-file")?,
            key: port_file("key-file")?,
            trusted_ca: port_file("trusted-ca-file")?,
            crl: file(flags, self.crl)?,
            allowed_hosts: flags.list(self.allowed_hosts),
            common_name_is_user: flags.enabled("client-cert-auth").is_some(),
            ..tls
        };

        if self.name == PEER.name {
            tls.dial_cert = file(flags, "peer-client-cert-file")?;
            tls.dial_key = file(flags, "peer-client-key-file")?;
            tls.allowed_common_names = flags.list("peer-cert-allowed-cn");
            if flags.enabled("peer-skip-client-san-verification").is_some() {
                tls.peer_rule = PeerRule::DialedAddress;
            }
        }
        Ok(tls)
    }

    /// Configures `tls` for etcd's `--auto-tls` or `--peer-auto-tls`: a self-signed certificate at
    /// etcd's paths, below `fixtures/` in the data directory.
    ///
    /// If `auto-tls/` has a certificate and key, the server uses those instead. The key that etcd
    /// leaves in `fixtures/` is on the curve P-521, which is slow and which some clients lack.
    fn use_self_signed(&self, tls: &mut TlsConfig, flag: String, years: u16) {
        let port = self.name;
        tls.self_signed_years = Some(years);
        [tls.cert, tls.key] = ["cert", "key"].map(|kind| NamedFile {
            flag: flag.clone(),
            path: format!("fixtures/{port}/{kind}.pem").into(),
        });
        tls.preferred_pair =
            Some(["crt", "key"].map(|kind| format!("auto-tls/{port}.{kind}").into()));
    }
}

/// Returns the file that the flag `name` gives, with an empty path if the flag is not set.
fn file(flags: &EtcdFlags, name: &str) -> Result<NamedFile, String> {
    let path = flags.get(name).map(|given| values::expand_home((&given.text).into())).transpose();
    let path = path.map_err(|problem| flags.error_for(name, problem))?;
    Ok(NamedFile { flag: flags.origin(name), path: path.unwrap_or_default() })
}

/// Returns a configuration with only the TLS versions and cipher suites, which both ports share.
fn protocols(flags: &EtcdFlags) -> Result<TlsConfig, String> {
    let is_version = |name, version| match flags.get(name).map(|given| &*given.text) {
        None => Ok(false),
        Some(text @ ("TLS1.2" | "TLS1.3")) => Ok(text == version),
        Some(text) => {
            Err(flags.error_for(name, format!("{} is not TLS1.2 or TLS1.3", quote(text))))
        }
    };
    let rejects_tls12 = is_version("tls-min-version", "TLS1.3")?;
    let rejects_tls13 = is_version("tls-max-version", "TLS1.2")?;
    let cipher_suites = flags.list("cipher-suites");
    if rejects_tls12 && rejects_tls13 {
        return Err(flags.error_for("tls-min-version", "it is above --tls-max-version; lower it"));
    }
    if rejects_tls12 && !cipher_suites.is_empty() {
        return Err(flags.error_for("cipher-suites", "it has no effect on TLS 1.3; remove it"));
    }
    Ok(TlsConfig {
        disables_tls12: rejects_tls12,
        disables_tls13: rejects_tls13,
        cipher_suites,
        ..TlsConfig::default()
    })
}

fn self_signed_years(flags: &EtcdFlags) -> Result<u16, String> {
    const NAME: &str = "self-signed-cert-validity";
    let Some(given) = flags.get(NAME) else { return Ok(1) };
    let years = given.text.parse().ok().filter(|years| (1..=MAX_YEARS).contains(years));
    years.ok_or_else(|| flags.error_for(NAME, format!("give 1 to {MAX_YEARS} years")))
}
