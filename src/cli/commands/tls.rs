//! Creates a CA, and issues the certificates of members and clients: `mokv tls`.
//!
//! The CA has a folder, and each member or client gets a subfolder of it. A member's certificate
//! has the member's own hosts, and also the *peer name*: a DNS name that all members of a cluster
//! share, and by which they recognize each other.

use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};
use jiff::{SignedDuration, Timestamp};
use rustls::pki_types::{DnsName, ServerName};

use crate::cli::config::ListenerFlags;
use crate::cli::config::yaml;
use crate::cli::exit::{CliError, warning};
use crate::cli::file::with_path;
use crate::cli::input::values;
use crate::cli::output::print;
use crate::cli::quoting::{SuggestedCommand, display_name};
use crate::server::certificates::{
    CA_DAYS, CERTIFICATE_DAYS, CaFolder, CertificateSubject, MEMBER_FILES, PEER_NAME,
    certifies_host, subject_in,
};
use crate::server::host_and_port;

/// The maximum length of a common name, from RFC 5280.
const MAX_NAME_CHARS: usize = 64;
const MAX_DAYS: i64 = 36_500;
const SETTINGS_FILE: &str = "settings.yaml";

const CA_HELP: &str = "\
Writes ca.crt, ca.key and gossip.key. Anyone who has ca.key can issue a member certificate, so do \
not store it on the servers. After --renew, copy ca.crt to all members and clients; their \
certificates remain valid.";

const MEMBER_HELP: &str = "\
Writes tls.crt, tls.key, ca.crt, gossip.key and settings.yaml to the directory DIR/NAME. \
settings.yaml contains the lines to add to the member's config file. --renew replaces only tls.crt \
and ca.crt.";

const CLIENT_HELP: &str = "\
Writes tls.crt, tls.key and ca.crt to the directory DIR/NAME, for use with --cert, --key and \
--cacert.";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum TlsCommand {
    /// Create a certificate authority (CA) and the gossip key
    #[command(after_help = CA_HELP)]
    Ca(IssueArgs),
    /// Create the certificate, keys and settings for a member
    #[command(after_help = MEMBER_HELP)]
    Member(TlsMemberArgs),
    /// Create the certificate and key for a client
    #[command(after_help = CLIENT_HELP)]
    Client {
        /// The common name: a user name, or a name listed in tls-admin-names
        #[arg(value_parser = parse_name)]
        name: String,
        #[command(flatten)]
        issuing: IssueArgs,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct IssueArgs {
    /// The directory of the CA
    #[arg(long, default_value = "tls")]
    #[arg(value_parser = PathBufValueParser::new().try_map(values::expand_home))]
    dir: PathBuf,
    /// Reissue the certificate with the same names and key
    #[arg(long)]
    renew: bool,
    /// The validity period in days. Use at most 825 for a member, or macOS and iOS reject its
    /// certificate [default: 365, and 3650 for a CA]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=MAX_DAYS))]
    days: Option<u32>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TlsMemberArgs {
    /// The name of the member
    #[arg(value_parser = parse_name)]
    name: String,
    /// All DNS names and IP addresses that clients connect to; peers use the first. With --renew,
    /// these replace the previous hosts
    #[arg(value_name = "HOST", value_parser = parse_host, value_delimiter = ',')]
    #[arg(required_unless_present = "renew")]
    hosts: Vec<String>,
    #[command(flatten)]
    issuing: IssueArgs,
    /// The directory where the files will be installed on the member's machine, used in the
    /// generated settings
    #[arg(long, value_name = "PATH", default_value = "/etc/mokv/tls", conflicts_with = "renew")]
    install_dir: PathBuf,
    /// The members' tls-peer-name; clusters that share a CA must use different names
    #[arg(long, value_name = "NAME", default_value = PEER_NAME, conflicts_with = "renew")]
    #[arg(value_parser = |text: &str| DnsName::try_from(text).map(|_| text.to_owned()))]
    peer_name: String,
}

pub(crate) fn run(command: &TlsCommand) -> Result<(), CliError> {
    match command {
        TlsCommand::Ca(issuing) => {
            let ca = CaFolder(&issuing.dir);
            let days = issuing.days.unwrap_or(CA_DAYS);
            let written = if issuing.renew { ca.renew(days) } else { ca.create(days) };
            written.map_err(CliError::Failed)?;
            issuing.report(&format!("the CA in {}", display_name(&issuing.dir)), days)
        }
        TlsCommand::Member(args) => member(args),
        TlsCommand::Client { name, issuing } => {
            let subject = issuing.subject(name, CertificateHolder::Client)?;
            issuing.issue(name, &subject, None)
        }
    }
}

/// The kind of program that a certificate identifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CertificateHolder {
    Member,
    Client,
}

/// Issues or renews the certificate of a member. Warns if a renewed one lacks the member's address.
fn member(args: &TlsMemberArgs) -> Result<(), CliError> {
    let mut subject = args.issuing.subject(&args.name, CertificateHolder::Member)?;
    let folder = args.issuing.dir.join(&args.name);
    let first_host = dialed_host(&subject.hosts).cloned();

    if !args.hosts.is_empty() {
        // The hosts are replaced, but the peer name (the DNS name that all members share) must
        // stay. `mokv tls` puts it last, so a renewal keeps the last name. Other tools may put it
        // elsewhere, so prefer the expected name if the certificate has it.
        let last = subject.hosts.last().filter(|_| !subject.hosts.contains(&args.peer_name));
        let peer_name = last.unwrap_or(&args.peer_name).clone();
        subject.hosts = args.hosts.iter().cloned().chain([peer_name]).collect();
    }
    args.issuing.issue(
        &args.name,
        &subject,
        (!args.issuing.renew).then(|| member_settings(args)),
    )?;

    // A renewed certificate that lacks the member's current address is a warning and not an error,
    // because the member may be about to move to another address.
    if args.issuing.renew
        && let Some(host) = bound_host(&folder).or(first_host)
        && !certifies_host(&folder, &host)
    {
        warning!(
            "the certificate lacks {}, the address of {}, so clients that dial it will \
             fail; renew it again with all hosts of this one member, or change its bind-addr if it moves",
            display_name(&host),
            args.name
        );
    }
    Ok(())
}

/// Returns the host that peers dial: the first that is not a wildcard.
fn dialed_host(hosts: &[String]) -> Option<&String> {
    hosts.iter().find(|host| !host.starts_with('*'))
}

/// Returns the host of `bind-addr` in the settings of a member's folder, if they still name one.
fn bound_host(folder: &Path) -> Option<String> {
    let text = crate::text::read(&folder.join(SETTINGS_FILE)).ok()?;
    let settings = yaml::documents(&text).ok()?.pop()?;
    let (_, addr) = settings.iter().find(|(key, _)| key.name() == Some("bind-addr"))?;
    let (host, _) = host_and_port(addr.name()?)?;
    let is_unspecified =
        host.is_empty() || host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    (!is_unspecified).then(|| host.to_owned())
}

impl IssueArgs {
    /// Returns the subject of the existing certificate with `--renew`, or else a new subject
    /// without hosts.
    fn subject(
        &self,
        name: &str,
        holder: CertificateHolder,
    ) -> Result<CertificateSubject, CliError> {
        let is_member = holder == CertificateHolder::Member;
        if !self.renew {
            return Ok(CertificateSubject {
                common_name: name.to_owned(),
                hosts: Vec::new(),
                is_member,
            });
        }
        let folder = self.dir.join(name);
        if let Ok(false) = folder.try_exists() {
            return Err(with_path(
                &folder,
                "there is nothing to renew; omit --renew, or give the CA's --dir",
            ));
        }

        let (subject, _) = subject_in(&folder).map_err(CliError::Failed)?;
        if subject.is_member != is_member {
            let (kind, verb) =
                if subject.is_member { ("member", "tls member") } else { ("client", "tls client") };
            let renewal =
                SuggestedCommand::local(verb).operand(name).flag("renew").option("dir", &self.dir);
            return Err(with_path(&folder, format!("it belongs to a {kind}"))
                .with_remedy(format!("use `{renewal}`")));
        }
        Ok(subject)
    }

    /// Writes the certificate for `subject` into the subfolder `name`, with any `settings` for the
    /// member's config file, and prints when it expires.
    fn issue(
        &self,
        name: &str,
        subject: &CertificateSubject,
        settings: Option<String>,
    ) -> Result<(), CliError> {
        let folder = self.dir.join(name);
        let days = self.days.unwrap_or(CERTIFICATE_DAYS);
        let write = if self.renew { CaFolder::reissue } else { CaFolder::issue };
        write(&CaFolder(&self.dir), &folder, subject, days).map_err(CliError::Failed)?;
        if let Some(settings) = settings {
            let path = folder.join(SETTINGS_FILE);
            std::fs::write(&path, settings).map_err(|error| with_path(&path, error))?;
        }

        let names =
            if subject.is_member { &subject.hosts.join(", ") } else { &subject.common_name };
        self.report(&format!("the certificate in {} for {names}", display_name(&folder)), days)
    }

    fn report(&self, description: &str, days: u32) -> Result<(), CliError> {
        let verb = if self.renew { "renewed" } else { "created" };
        let end =
            (Timestamp::now() + SignedDuration::from_hours(24 * i64::from(days))).strftime("%F");
        print(format!("{verb} {description}; it expires on {end}\n").as_bytes())
    }
}

/// Returns the lines for the member's config file.
fn member_settings(args: &TlsMemberArgs) -> String {
    let mut lines = String::new();
    let mut set = |key: &str, value: &str| lines += &yaml::entry(key, value);
    set("node-name", &args.name);
    if let Some(host) = dialed_host(&args.hosts) {
        let host = if host.contains(':') { &format!("[{host}]") } else { host };
        set("bind-addr", &format!("{host}:8401"));
    }
    for ((key, _), file) in ListenerFlags::default().files().into_iter().zip(MEMBER_FILES) {
        set(key, &args.install_dir.join(file).to_string_lossy());
    }
    if args.peer_name != PEER_NAME {
        set("tls-peer-name", &args.peer_name);
    }
    set("tls-admin-names", "root");
    lines
}

/// Parses a common name. It is also used as a folder name, so it must be valid as one.
fn parse_name(text: &str) -> Result<String, String> {
    let is_folder =
        !text.starts_with('.') && !text.contains('/') && !text.contains(char::is_control);
    if is_folder && (1..=MAX_NAME_CHARS).contains(&text.chars().count()) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "it also names a folder; give 1 to {MAX_NAME_CHARS} characters without a slash or a leading dot"
    ))
}

fn parse_host(text: &str) -> Result<String, &'static str> {
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<Ipv6Addr>() {
        return Ok(ip.to_string());
    }
    let text = text.trim().trim_end_matches('.');
    let is_valid = match text.strip_prefix("*.") {
        Some(domain) => DnsName::try_from(domain).is_ok(),
        None => ServerName::try_from(text).is_ok(),
    };
    is_valid
        .then(|| text.to_ascii_lowercase())
        .ok_or("give an IP address or a DNS name in ASCII, without a scheme or a port")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_an_address_or_a_dns_name() {
        for (text, parsed) in [("[::1]", "::1"), ("KV.example.", "kv.example"), ("*.a.b", "*.a.b")]
        {
            assert_eq!(parse_host(text).as_deref(), Ok(parsed));
        }
        for text in ["", "10.0.0.1:8400", "10.0.0.256", "https://a", "DNS:a", "mökv", "[::1]:1"] {
            assert!(parse_host(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_name_stays_in_the_folder_of_the_ca() {
        assert!(["", ".", "..", "../a", "/a", "a\n"].iter().all(|text| parse_name(text).is_err()));
        assert!(["system:ann", "Zoë", "007"].iter().all(|text| parse_name(text).is_ok()));
    }
}
