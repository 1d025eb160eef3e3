//! Defines the settings of a server: plain values, checked once, constant while the server runs.
//! The command line reads them from flags, the environment and a file.

use std::io;
use std::net::{IpAddr, Ipv6Addr, ToSocketAddrs};
use std::path::PathBuf;
use std::thread::available_parallelism;

use rustls::pki_types::ServerName;
use tracing::Level;

use super::Listeners;
use crate::replica::MAX_MEMBERS;
use crate::rpc::credentials::TlsSettings;
use crate::rpc::grpc;
use crate::runtime::Io;

/// The longest node name, in bytes. It must fit into gossip packets of one MTU.
pub const MAX_NODE_NAME_BYTES: usize = 64;
/// The longest `host:port`, in bytes. A DNS name has at most 253, and a member's address 255.
const MAX_ADDR_BYTES: usize = 255;
/// The most addresses to join. One that answers is enough.
const MAX_JOIN_ADDRS: usize = 64;
/// The most executors.
const MAX_SHARDS: usize = 256;

/// The format of the log on stderr.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum LogFormat {
    /// One line of text per event.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The flags with which a server finds a cluster, as the log names them in its advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JoinFlags {
    /// The flag that has the seeds.
    pub seeds: &'static str,
    /// The flag that has the number of founders.
    pub founders: &'static str,
    /// The flag that has the server's name.
    pub name: &'static str,
    /// The steps to join a cluster.
    pub to_join: &'static str,
    /// The steps to create one.
    pub to_create: &'static str,
}

impl Default for JoinFlags {
    fn default() -> Self {
        JoinFlags {
            seeds: "--start-join-addrs",
            founders: "--bootstrap-expect",
            name: "--node-name",
            to_join: "name a member with --start-join-addrs",
            to_create: "start one server with --bootstrap, or all with --bootstrap-expect",
        }
    }
}

/// The settings of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The directory of the log, the snapshots and the identity. Only one server may use it.
    pub data_dir: PathBuf,
    /// The name of the server, for people. Its identity is in `data_dir`.
    pub node_name: String,
    /// `host:port` of gossip (UDP) and peer links (TCP). Other members and clients dial the host as
    /// written. This server resolves it once, at startup.
    pub bind_addr: String,
    /// The TCP port for clients.
    pub rpc_port: u16,
    /// The `host:port` that clients are told to dial. If empty, it is [`Settings::rpc_addr`].
    pub advertise_rpc_addr: String,
    /// Further names by which a browser may reach the client port in plaintext.
    pub host_whitelist: Vec<String>,
    /// Serves the console at `/ui` on the client port.
    pub console: bool,
    /// The TCP port for metrics over HTTP.
    pub metrics_port: u16,
    /// The gossip addresses (`host:port`) of members to join through. May include this server.
    pub start_join_addrs: Vec<String>,
    /// The address that all listeners bind. The default is the address of `bind_addr`.
    pub listen_ip: Option<IpAddr>,
    /// Bootstraps a cluster if no address to join has one, and the data directory never had one.
    pub bootstrap: bool,
    /// Like `bootstrap`, but for this many servers with the same setting, itself included; 0:
    /// never.
    pub bootstrap_expect: usize,
    /// The user's flags for the seeds and for bootstrapping. Only etcd's flags change it.
    pub join_flags: JoinFlags,
    /// The time after which a dead member is removed, in milliseconds; 0 disables removal.
    pub dead_server_timeout_ms: u64,
    /// Unless it is forced, a voter is removed only if at least this many voters remain.
    pub min_voters: usize,
    /// The time for which a server with damaged data waits for a leader, in milliseconds; 0 disables
    /// healing.
    pub heal_timeout_ms: u64,
    /// The interval at which files are verified and stores are compared, in milliseconds; 0 disables
    /// the periodic checks.
    pub corrupt_check_ms: u64,
    /// The resident memory at which new values are refused, in bytes; 0 means
    /// 75% of the memory that this process may have.
    pub max_memory_bytes: usize,
    /// The memory of overwritten versions at which the leader compacts the store, in bytes.
    /// Without it, history is kept for `history_ms`.
    pub history_bytes: Option<usize>,
    /// The time for which history is kept, in milliseconds. Only etcd's flags change it.
    pub history_ms: u64,
    /// The interval of progress notifications for idle watches, in milliseconds.
    pub watch_progress_ms: u64,
    /// The time after its issue or its last use at which a token ends, in seconds.
    pub auth_token_ttl_s: u64,
    /// The bcrypt cost of new passwords.
    pub bcrypt_cost: u32,
    /// The number of executors that serve clients; 0 means one per core.
    pub shards: usize,
    /// The kernel interface for sockets and files.
    pub io: Io,
    /// The least severe level that is logged.
    pub log_level: Level,
    /// The format of the log.
    pub log_format: LogFormat,
    /// The longest time to hand leadership over and answer requests when stopping, in milliseconds.
    /// Open calls then have 5 s more.
    pub drain_timeout_ms: u64,
    /// The interval between the leader's heartbeats, in milliseconds.
    pub heartbeat_interval_ms: u64,
    /// The least election timeout, in milliseconds.
    pub election_timeout_ms: u64,
    /// The certificates and keys.
    pub tls: TlsSettings,
    /// The ports, if etcd's flags define them.
    pub listeners: Option<Listeners>,
}

/// A setting with an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {problem}")]
pub struct SettingsError {
    /// The flag's name without dashes, which is also the key in the file.
    pub key: &'static str,
    /// What is wrong, and which value is valid.
    pub problem: String,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            data_dir: std::env::temp_dir().join("mokv"),
            node_name: host_name(),
            bind_addr: "127.0.0.1:8401".to_owned(),
            rpc_port: 8400,
            advertise_rpc_addr: String::new(),
            host_whitelist: Vec::new(),
            console: true,
            metrics_port: 4000,
            start_join_addrs: Vec::new(),
            listen_ip: None,
            bootstrap: false,
            bootstrap_expect: 0,
            join_flags: JoinFlags::default(),
            dead_server_timeout_ms: 600_000,
            min_voters: 3,
            heal_timeout_ms: 30_000,
            corrupt_check_ms: 10 * 60 * 1_000,
            max_memory_bytes: 0,
            history_bytes: None,
            // Kubernetes expects five minutes.
            history_ms: 10 * 60 * 1_000,
            watch_progress_ms: crate::service::Limits::default().progress_interval_ms,
            auth_token_ttl_s: crate::service::Limits::default().token_ttl_ms / 1000,
            bcrypt_cost: crate::service::Limits::default().bcrypt_cost,
            shards: 1,
            io: Io::Auto,
            log_level: Level::INFO,
            log_format: LogFormat::Text,
            drain_timeout_ms: 10_000,
            heartbeat_interval_ms: crate::types::HEARTBEAT_INTERVAL_MS,
            election_timeout_ms: crate::types::ELECTION_TIMEOUT_MS,
            tls: TlsSettings::default(),
            listeners: None,
        }
    }
}

impl Settings {
    /// Returns the names by which a browser may reach the client port in plaintext, some with a port.
    pub(super) fn browser_hosts(&self) -> Vec<String> {
        let own = [&self.node_name, &self.bind_addr, &self.advertise_rpc_addr];
        own.into_iter().chain(&self.host_whitelist).cloned().collect()
    }

    /// Returns whether the peer port accepts a server without a trusted certificate.
    pub(super) fn are_peers_open(&self) -> bool {
        match &self.listeners {
            Some(ports) => ports.peer_tls.as_ref().is_none_or(|tls| !tls.trusted_ca.is_given()),
            None => !self.tls.is_enabled() || self.tls.allow_plaintext,
        }
    }

    /// Checks everything that can be checked without system calls.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn validate(&self) -> Result<(), SettingsError> {
        let expected = self.bootstrap_expect;
        let ports = [("rpc-port", self.rpc_port), ("metrics-port", self.metrics_port)];
        let (key, problem) = if self.data_dir.as_os_str().is_empty() {
            ("data-dir", "it is empty; give a directory".to_owned())
        } else if !is_name(&self.node_name) {
            let limit = format!("give 1 to {MAX_NODE_NAME_BYTES} bytes without spaces");
            ("node-name", format!("{:?} is not a name: {limit}", self.node_name))
        } else if let Some(problem) = undialable(&self.bind_addr) {
            ("bind-addr", problem)
        } else if !self.advertise_rpc_addr.is_empty()
            && let Some(problem) = undialable(&self.advertise_rpc_addr)
        {
            ("advertise-rpc-addr", problem)
        } else if self.start_join_addrs.len() > MAX_JOIN_ADDRS {
            let problem =
                format!("more than {MAX_JOIN_ADDRS} addresses; one that answers is enough");
            ("start-join-addrs", problem)
        } else if let Some(addr) = self.start_join_addrs.iter().find(|addr| !is_addr(addr)) {
            ("start-join-addrs", no_addr(addr))
        } else if self.shards > MAX_SHARDS {
            ("shards", format!("{} is too many; give at most {MAX_SHARDS}", self.shards))
        } else if self.bootstrap && expected > 0 {
            let problem = "it says the same as bootstrap, for many servers; give one of the two";
            ("bootstrap-expect", problem.to_owned())
        } else if expected > MAX_MEMBERS {
            ("bootstrap-expect", format!("{expected} is too many; give at most {MAX_MEMBERS}"))
        } else if expected > 1 && self.start_join_addrs.is_empty() {
            let problem =
                "servers that expect each other find each other through it; give addresses";
            ("start-join-addrs", problem.to_owned())
        } else if self.auth_token_ttl_s == 0 {
            ("auth-token-ttl", "no token would be valid; give at least 1s".to_owned())
        } else if !(4..=31).contains(&self.bcrypt_cost) {
            ("bcrypt-cost", format!("{} is no cost of bcrypt; give 4 to 31", self.bcrypt_cost))
        } else if self.min_voters == 0 {
            ("min-voters", "a cluster needs a voter; give at least 1".to_owned())
        } else if self.listeners.is_some() {
            return Ok(());
        } else if let Some((key, _)) = ports.iter().find(|(_, port)| *port == 0) {
            (*key, "0 is not a port; give one from 1 to 65535".to_owned())
        } else if let Some((key, port)) = ports.iter().find(|(_, port)| *port == self.bind_port()) {
            (*key, format!("{port} is also the port of bind-addr; choose another"))
        } else if self.rpc_port == self.metrics_port {
            ("metrics-port", format!("{} is also the rpc-port; choose another", self.metrics_port))
        } else if let Some(fault) = self.tls_fault() {
            fault
        } else {
            return Ok(());
        };
        Err(SettingsError { key, problem })
    }

    fn tls_fault(&self) -> Option<(&'static str, String)> {
        let TlsSettings { peer_name, client_cert_auth, admin_names, allow_plaintext, .. } =
            &self.tls;
        if self.tls.is_enabled() {
            let files = self.tls.files();
            let missing = files.iter().find(|(_, path)| path.as_os_str().is_empty());
            let needs = "it is not given; TLS needs tls-cert-file, tls-key-file, tls-trusted-ca-file and \
                         tls-gossip-key-file";
            return match missing {
                Some((key, _)) => Some((key, needs.to_owned())),
                None if !matches!(
                    ServerName::try_from(peer_name.as_str()),
                    Ok(ServerName::DnsName(_))
                ) =>
                {
                    Some(("tls-peer-name", format!("{peer_name:?} is not a DNS name")))
                }
                None => None,
            };
        }
        let needless = [
            ("tls-client-cert-auth", *client_cert_auth),
            ("tls-admin-names", !admin_names.is_empty()),
            ("tls-allow-plaintext", *allow_plaintext),
        ];
        let (key, _) = needless.into_iter().find(|(_, is_given)| *is_given)?;
        Some((key, "it has no effect without TLS; give tls-cert-file, too".to_owned()))
    }

    /// Returns the host of `bind_addr` as written, without the brackets of an IPv6 address.
    pub fn bind_host(&self) -> &str {
        split_addr(&self.bind_addr).0
    }

    /// Returns the port of gossip and peer links.
    pub fn bind_port(&self) -> u16 {
        split_addr(&self.bind_addr).1
    }

    /// Returns the `host:port` for clients, which this server announces to the cluster.
    pub fn advertised_rpc_addr(&self) -> String {
        if self.advertise_rpc_addr.is_empty() {
            self.rpc_addr()
        } else {
            self.advertise_rpc_addr.clone()
        }
    }

    /// Returns the host of `bind_addr` with the port for clients.
    pub fn rpc_addr(&self) -> String {
        self.addr_with_port(self.rpc_port)
    }

    /// Returns the `host:port` of the metrics endpoint.
    pub fn metrics_addr(&self) -> String {
        self.addr_with_port(self.metrics_port)
    }

    /// Returns the first address of `bind_addr`'s host. May block: do not call it on an executor.
    ///
    /// # Errors
    /// When the host has no address.
    pub fn resolve_bind_ip(&self) -> io::Result<IpAddr> {
        let mut found = (self.bind_host(), self.bind_port()).to_socket_addrs()?;
        let nothing = || io::Error::new(io::ErrorKind::NotFound, "the name has no address");
        found.next().map(|addr| addr.ip()).ok_or_else(nothing)
    }

    /// Returns the address that all listeners bind. `ip` is the address of `bind_addr`.
    pub fn listen_ip(&self, ip: IpAddr) -> IpAddr {
        self.listen_ip.unwrap_or(ip)
    }

    /// Returns the number of executors on this machine.
    pub fn executor_count(&self) -> usize {
        match self.shards {
            // If the number of cores is unknown, one executor runs.
            0 => available_parallelism().map_or(1, usize::from).min(MAX_SHARDS),
            given => given,
        }
    }

    /// Returns the log filter, in the syntax of `tracing_subscriber::EnvFilter`.
    pub fn log_directives(&self) -> String {
        // glommio tries polled I/O on each disk and logs an error on most, which do not support it.
        // Its warnings about buffers that cannot be registered need no action. Anyone can cause
        // those of rustls, with long texts.
        let libraries = "glommio::reactor=off,glommio::sys=error,rustls=error";
        format!("{},{libraries},{}", self.log_level, grpc::LOG_FILTER)
    }

    fn addr_with_port(&self, port: u16) -> String {
        let host = self.bind_host();
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

/// Splits a validated `host:port`.
fn split_addr(addr: &str) -> (&str, u16) {
    let (host, port) = addr.rsplit_once(':').expect("validate() checked that there is a port");
    let host = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host);
    (host, port.parse().expect("validate() checked the port"))
}

/// Returns whether `addr` is `host:port`.
fn is_addr(addr: &str) -> bool {
    let is_host_char = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    let Some((host, port)) = addr.rsplit_once(':') else { return false };
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(inside) => inside.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.chars().all(is_host_char),
    };
    // `parse` accepts a sign.
    let is_port =
        port.bytes().all(|b| b.is_ascii_digit()) && port.parse().is_ok_and(|port: u16| port > 0);
    addr.len() <= MAX_ADDR_BYTES && is_host && is_port
}

/// Returns the reason why others cannot dial `addr`.
fn undialable(addr: &str) -> Option<String> {
    if !is_addr(addr) {
        return Some(no_addr(addr));
    }
    let ip = split_addr(addr).0.parse().ok().filter(IpAddr::is_unspecified)?;
    Some(format!(
        "{ip} is no address that others can dial; give this node's own address or DNS name"
    ))
}

fn no_addr(addr: &str) -> String {
    format!("{addr:?} is not host:port, such as 127.0.0.1:8401 or node-1.kv:8401")
}

fn is_name(name: &str) -> bool {
    let is_name_char = |c: char| !c.is_control() && !c.is_whitespace();
    (1..=MAX_NODE_NAME_BYTES).contains(&name.len()) && name.chars().all(is_name_char)
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(change: impl FnOnce(&mut Settings)) -> Settings {
        let mut settings = Settings { node_name: "node-1".to_owned(), ..Settings::default() };
        change(&mut settings);
        settings
    }

    #[test]
    fn the_defaults_are_valid_and_as_specified() {
        let settings = Settings::default();
        assert_eq!(settings.rpc_addr(), "127.0.0.1:8400");
        assert_eq!(settings.metrics_addr(), "127.0.0.1:4000");
        assert_eq!(settings.bind_port(), 8401);
        assert_eq!(settings.data_dir, std::env::temp_dir().join("mokv"));
        assert_eq!(with(|_| ()).validate(), Ok(()));
    }

    #[test]
    fn hosts_may_be_names_or_ip_addresses() {
        for (bind_addr, rpc_addr) in [
            ("10.0.0.7:8401", "10.0.0.7:8400"),
            ("[::1]:8401", "[::1]:8400"),
            (
                "mokv-0.mokv.default.svc.cluster.local:8401",
                "mokv-0.mokv.default.svc.cluster.local:8400",
            ),
        ] {
            let settings = with(|s| s.bind_addr = bind_addr.to_owned());
            assert_eq!(settings.validate(), Ok(()));
            assert_eq!(settings.rpc_addr(), rpc_addr);
        }
    }

    #[test]
    fn each_invalid_value_is_reported_with_a_fix() {
        let cases: [(Settings, &str); 12] = [
            (with(|s| s.data_dir = PathBuf::new()), "data-dir: it is empty; give a directory"),
            (
                with(|s| s.node_name = "a b".to_owned()),
                "node-name: \"a b\" is not a name: give 1 to 64 bytes without spaces",
            ),
            (
                with(|s| s.bind_addr = "localhost".to_owned()),
                "bind-addr: \"localhost\" is not host:port, such as 127.0.0.1:8401 or node-1.kv:8401",
            ),
            (
                with(|s| s.bind_addr = "0.0.0.0:8401".to_owned()),
                "bind-addr: 0.0.0.0 is no address that others can dial; \
                 give this node's own address or DNS name",
            ),
            (
                with(|s| s.start_join_addrs = vec!["a:8401".to_owned(), "b:+1".to_owned()]),
                "start-join-addrs: \"b:+1\" is not host:port, such as 127.0.0.1:8401 or node-1.kv:8401",
            ),
            (with(|s| s.rpc_port = 0), "rpc-port: 0 is not a port; give one from 1 to 65535"),
            (
                with(|s| s.rpc_port = 8401),
                "rpc-port: 8401 is also the port of bind-addr; choose another",
            ),
            (
                with(|s| s.metrics_port = 8400),
                "metrics-port: 8400 is also the rpc-port; choose another",
            ),
            (with(|s| s.shards = 257), "shards: 257 is too many; give at most 256"),
            (
                with(|s| s.tls.cert_file = "a".into()),
                "tls-key-file: it is not given; TLS needs tls-cert-file, tls-key-file, \
                 tls-trusted-ca-file and tls-gossip-key-file",
            ),
            (
                with(|s| s.tls.client_cert_auth = true),
                "tls-client-cert-auth: it has no effect without TLS; give tls-cert-file, too",
            ),
            (
                with(|s| {
                    let tls = &mut s.tls;
                    for file in [
                        &mut tls.cert_file,
                        &mut tls.key_file,
                        &mut tls.trusted_ca_file,
                        &mut tls.gossip_key_file,
                    ] {
                        *file = "a".into();
                    }
                    tls.peer_name = "10.0.0.1".to_owned();
                }),
                "tls-peer-name: \"10.0.0.1\" is not a DNS name",
            ),
        ];
        for (settings, expected) in cases {
            let error = settings.validate().expect_err(expected);
            assert_eq!(error.to_string(), expected);
        }
    }

    #[test]
    fn zero_shards_means_one_executor_per_core() {
        assert_eq!(with(|s| s.shards = 3).executor_count(), 3);
        assert!(with(|s| s.shards = 0).executor_count() >= 1);
    }

    #[test]
    fn log_lines_of_glommio_are_filtered_at_every_level() {
        let debug = with(|s| s.log_level = Level::DEBUG);
        assert_eq!(
            debug.log_directives(),
            "DEBUG,glommio::reactor=off,glommio::sys=error,rustls=error,h2=error"
        );
    }

    #[test]
    fn a_literal_address_resolves_to_itself() {
        let ip = with(|_| ()).resolve_bind_ip().expect("no lookup is needed");
        assert!(ip.is_loopback());
    }
}
