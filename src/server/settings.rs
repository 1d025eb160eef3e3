//! Defines the settings of a server: plain values, checked once, constant while the server runs.
//! The command line reads them from flags, the environment and a file.

use std::net::{IpAddr, Ipv6Addr};
use std::path::PathBuf;
use std::thread::available_parallelism;

use tracing::Level;
use tracing_subscriber::filter::Targets;

use super::jwt::JwtConfig;
use super::network::{NetworkSettings, storable_urls};
use crate::replica::MAX_MEMBERS;
use crate::replica::lifecycle::startup::{EffectiveSettings, MemberSettings};
use crate::runtime::IoBackend;
use crate::store::TxnLimits;
use crate::types::{AdaptiveTiming, MemberEntry, host_and_port};

/// The longest node name, in bytes. It must fit into gossip packets of one MTU.
pub const MAX_NODE_NAME_BYTES: usize = 64;
/// The maximum length of a `host:port`, in bytes. A DNS name has at most 253 bytes, and a stored
/// member address at most 255.
const MAX_ADDR_BYTES: usize = 255;
/// The maximum number of seed addresses. One seed that responds is enough to join.
const MAX_JOIN_ADDRS: usize = 64;
/// The maximum number of executors (single-threaded event loops), which the setting `shards`
/// chooses.
const MAX_SHARDS: usize = 256;
/// The share of the memory limit that each executor (event-loop thread) needs. By default, a server
/// runs no more executors than the limit divided by this, because each has its own memory budgets
/// for client calls.
const MEMORY_BYTES_PER_EXECUTOR: usize = 256 << 20;

/// The tracing target for changes of users and members. These lines are logged regardless of the
/// log level.
pub(super) const CHANGES_TARGET: &str = "mokv::changes";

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

/// The settings of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerSettings {
    /// The directory of the log, the snapshots and the identity. Only one server may use it.
    /// It is empty until it is set, and a server does not start without it.
    pub data_dir: PathBuf,
    /// The value of etcd's `--wal-dir`. An import of etcd's data looks there for the WAL that etcd
    /// or `etcdutl` has written. It is set only by `mokv etcd`, which accepts etcd's flags.
    pub etcd_wal_dir: Option<PathBuf>,
    /// The `host:port` or `unix://path` that other members dial. They resolve the name themselves.
    pub bind_addr: String,
    /// Extra host names under which a browser may reach the client port in plaintext.
    pub host_whitelist: Vec<String>,
    /// Serves the console at `/ui` on the client port.
    pub console: bool,
    /// The names and peer URLs of the other initial members, from etcd's `--initial-cluster`. Empty
    /// unless the server runs with etcd's flags. With this list, a majority of the members is
    /// enough to bootstrap the cluster, instead of all that `bootstrap_expect` counts.
    pub listed: Vec<(String, Vec<String>)>,
    /// The resident memory at which writes of new values are rejected, in bytes; 0 means 75% of the
    /// memory that this process may use.
    pub max_memory_bytes: usize,
    /// The maximum number of operations in one list of a transaction.
    pub max_txn_ops: usize,
    /// The largest write, in bytes.
    pub max_request_bytes: usize,
    /// The keys for issuing and verifying JWTs. If they are set, a login returns a JWT.
    pub jwt: Option<JwtConfig>,
    /// If true, calls that read or write keys are rejected until access control is turned on, so
    /// that a new cluster is never open to all clients. It has no effect on a store that has ever
    /// had a key.
    pub await_auth: bool,
    /// If true, the metrics are also exported under etcd's names, and JSON log lines also have
    /// etcd's fields.
    pub etcd_monitoring: bool,
    /// The interval of progress notifications for idle watches, in milliseconds.
    pub watch_progress_ms: u64,
    /// The idle time after which an HTTP/2 client gets a keepalive ping, in milliseconds; 0 means
    /// never.
    pub keepalive_interval_ms: u64,
    /// The time within which a client must respond to a keepalive ping, in milliseconds; 0 means no
    /// limit.
    pub keepalive_timeout_ms: u64,
    /// The time after which a token expires, counted from its issue or its last use, in seconds.
    pub auth_token_ttl_s: u64,
    /// The bcrypt cost of new passwords.
    pub bcrypt_cost: u32,
    /// The number of executors that serve clients; 0 means one per core. With `None`, the server
    /// chooses it from the cores and the memory limit.
    pub shards: Option<usize>,
    /// The kernel interface for sockets and files.
    pub io: IoBackend,
    /// The least severe level that is logged.
    pub log_level: Level,
    /// The format of the log.
    pub log_format: LogFormat,
    /// Whether keys may appear in the server log. With `None`, only the ranges of compacted watches
    /// do.
    pub log_keys: Option<bool>,
    /// A call that takes longer is logged, in milliseconds; 0 means never.
    pub slow_call_ms: u64,
    /// A call that spends longer than this in the store is logged, in milliseconds; 0 means never.
    pub slow_store_ms: u64,
    /// The file of the audit log, or an empty path.
    pub audit_log: PathBuf,
    /// The time that open calls have to finish when the server stops, in milliseconds. Writes that
    /// are still in flight and the leadership transfer then get the same time again.
    pub drain_timeout_ms: u64,
    /// The interval between the leader's heartbeats, in milliseconds.
    pub heartbeat_interval_ms: u64,
    /// The minimum election timeout, in milliseconds.
    pub election_timeout_ms: u64,
    /// The settings that are passed to the replica unchanged.
    pub member: MemberSettings,
    /// The listeners and their TLS.
    pub network: NetworkSettings,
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

impl Default for ServerSettings {
    fn default() -> Self {
        ServerSettings {
            data_dir: PathBuf::new(),
            etcd_wal_dir: None,
            bind_addr: "127.0.0.1:8401".to_owned(),
            host_whitelist: Vec::new(),
            console: true,
            listed: Vec::new(),
            max_memory_bytes: 0,
            max_txn_ops: TxnLimits::DEFAULT.operations,
            max_request_bytes: TxnLimits::DEFAULT.bytes,
            jwt: None,
            await_auth: false,
            etcd_monitoring: false,
            watch_progress_ms: crate::service::ClientLimits::default().progress_interval_ms,
            keepalive_interval_ms: crate::service::ClientLimits::default().keepalive_interval_ms,
            keepalive_timeout_ms: crate::service::ClientLimits::default().keepalive_timeout_ms,
            auth_token_ttl_s: crate::service::ClientLimits::default().token_ttl_ms / 1000,
            bcrypt_cost: crate::service::ClientLimits::default().bcrypt_cost,
            shards: None,
            io: IoBackend::Auto,
            log_level: Level::INFO,
            log_format: LogFormat::Text,
            log_keys: None,
            slow_call_ms: crate::service::ClientLimits::default().slow_call_ms,
            slow_store_ms: crate::service::ClientLimits::default().slow_store_ms,
            audit_log: PathBuf::new(),
            drain_timeout_ms: crate::service::ClientLimits::default().drain_ms,
            heartbeat_interval_ms: crate::types::HEARTBEAT_INTERVAL_MS,
            election_timeout_ms: crate::types::ELECTION_TIMEOUT_MS,
            member: MemberSettings::named(host_name()),
            network: NetworkSettings::default(),
        }
    }
}

impl ServerSettings {
    /// Returns the settings for the replica, with the values that depend on this machine filled in.
    pub(super) fn effective(&self) -> EffectiveSettings {
        let to_entry = |(name, urls): &(String, Vec<String>)| MemberEntry {
            name: name.clone(),
            peer_urls: storable_urls(urls),
            ..MemberEntry::default()
        };

        // While access control is on, the leader normally admits only servers that it expects. Lift
        // that restriction if peers need a trusted certificate, because such a certificate already
        // authorizes a server to read all keys.
        let mut member = self.member.clone();
        member.membership.open_joins |= !self.network.are_peers_open();

        EffectiveSettings {
            data_dir: self.data_dir.display().to_string(),
            member,
            listed: self.listed.iter().map(to_entry).collect(),
            peers: self.network.peer_settings(self.bind_addr.clone()),
            client_urls: storable_urls(&self.network.client_urls),
            tunnels_gossip: self.network.tunnels_gossip,
            timing: AdaptiveTiming::new(self.heartbeat_interval_ms, self.election_timeout_ms),
            max_memory_bytes: super::host::machine::memory_limit_bytes(self.max_memory_bytes),
            executors: self.executor_count(),
        }
    }

    /// Returns the host names under which a browser may reach the client port in plaintext. Browser
    /// requests for other names are rejected, to prevent DNS rebinding attacks. Some of the names
    /// include a port.
    pub(super) fn browser_hosts(&self) -> Vec<String> {
        let own = [&self.member.node_name, &self.bind_addr, &self.member.advertise_rpc_addr];
        own.into_iter().chain(&self.host_whitelist).cloned().collect()
    }

    /// Returns whether a data directory is set. An empty path would name the working directory.
    #[must_use]
    pub fn has_data_dir(&self) -> bool {
        !self.data_dir.is_empty()
    }

    /// Returns whether the server has an audit log.
    pub(super) fn audits(&self) -> bool {
        !self.audit_log.is_empty()
    }

    /// Checks the values, as far as that needs no system calls. [`preflight`](super::preflight)
    /// checks the rest.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn validate(&self) -> Result<(), SettingsError> {
        let member = &self.member;
        let expected = member.bootstrap_expect;
        // An advertised client URL may have port 0, although clients cannot dial that. The server
        // replaces it with the free port that it has bound, so the check of `advertise-rpc-addr` is
        // skipped then.
        let has_free_port = self.network.client_urls.first().is_some_and(|url| url.ends_with(":0"));
        let (key, problem) = if !is_name(&member.node_name) {
            ("node-name", invalid_name_message(&member.node_name))
        } else if !member.cluster_name.is_empty() && !is_name(&member.cluster_name) {
            ("cluster-name", invalid_name_message(&member.cluster_name))
        } else if let Some(problem) = dial_problem(&self.bind_addr) {
            ("bind-addr", problem)
        } else if !member.advertise_rpc_addr.is_empty()
            && !has_free_port
            && let Some(problem) = dial_problem(&member.advertise_rpc_addr)
        {
            ("advertise-rpc-addr", problem)
        } else if member.start_join_addrs.len() > MAX_JOIN_ADDRS {
            let problem =
                format!("more than {MAX_JOIN_ADDRS} addresses; one that answers is enough");
            ("start-join-addrs", problem)
        } else if let Some(addr) = member.start_join_addrs.iter().find(|addr| !is_addr(addr)) {
            ("start-join-addrs", invalid_addr_message(addr))
        } else if let Some(shards) = self.shards.filter(|shards| *shards > MAX_SHARDS) {
            ("shards", format!("{shards} is too many; give at most {MAX_SHARDS}"))
        } else if member.bootstrap && expected > 0 {
            let problem = "it says the same as bootstrap, for many servers; give one of the two";
            ("bootstrap-expect", problem.to_owned())
        } else if member.non_voter
            && (member.bootstrap || expected > 0)
            && !member.force_new_cluster
        {
            let to_join = member.flag_names.to_join;
            (
                "non-voter",
                format!(
                    "a non-voter cannot bootstrap a cluster; instead of bootstrapping, {to_join}"
                ),
            )
        } else if expected > MAX_MEMBERS {
            ("bootstrap-expect", format!("{expected} is too many; give at most {MAX_MEMBERS}"))
        } else if member.restore_expect > MAX_MEMBERS {
            (
                "restore-expect",
                format!("{} is too many; give at most {MAX_MEMBERS}", member.restore_expect),
            )
        } else if expected > 1 && member.start_join_addrs.is_empty() {
            let problem =
                "servers that expect each other find each other through it; give addresses";
            ("start-join-addrs", problem.to_owned())
        } else if self.auth_token_ttl_s == 0 {
            ("auth-token-ttl", "no token would be valid; give at least 1s".to_owned())
        } else if !(4..=31).contains(&self.bcrypt_cost) {
            ("bcrypt-cost", format!("{} is no cost of bcrypt; give 4 to 31", self.bcrypt_cost))
        } else if self.max_txn_ops == 0 {
            ("max-txn-ops", "no transaction would be accepted; give at least 1".to_owned())
        } else if self.max_request_bytes == 0 {
            ("max-request-bytes", "no write would be accepted; give a size such as 2Mi".to_owned())
        } else if member.membership.min_voters == 0 {
            ("min-voters", "a cluster needs a voter; give at least 1".to_owned())
        } else {
            return Ok(());
        };
        Err(SettingsError { key, problem })
    }

    /// Returns the host of `bind_addr`, unless that is a Unix socket.
    pub fn bind_host(&self) -> Option<&str> {
        host_and_port(&self.bind_addr).map(|(host, _)| host)
    }

    /// Returns the number of executors on this machine.
    pub fn executor_count(&self) -> usize {
        // If the number of cores is unknown, one executor runs.
        let cores = available_parallelism().map_or(1, usize::from);
        match self.shards {
            None => default_executor_count(
                cores,
                super::host::machine::memory_limit_bytes(self.max_memory_bytes),
            ),
            Some(0) => cores.min(MAX_SHARDS),
            Some(given) => given,
        }
    }

    /// Returns the filter that decides which events are logged.
    pub(super) fn log_filter(&self) -> Targets {
        Targets::new()
            .with_default(self.log_level)
            .with_target(CHANGES_TARGET, Level::INFO)
            // glommio warns of buffers that it cannot register, which needs no action.
            .with_target("glommio::sys", Level::ERROR)
            // Any client can cause warnings of these libraries, and could fill the log with them.
            .with_target("rustls", Level::ERROR)
            .with_target("h2", Level::ERROR)
    }
}

/// Returns whether `addr` is `host:port` or `unix://path`.
fn is_addr(addr: &str) -> bool {
    if let Some(path) = addr.strip_prefix("unix://") {
        return !path.is_empty() && addr.len() <= MAX_ADDR_BYTES;
    }
    let is_host_char = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    let Some((host, port)) = addr.rsplit_once(':') else { return false };
    let is_host = match host.strip_circumfix('[', ']') {
        Some(inside) => inside.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.chars().all(is_host_char),
    };
    // Check the digits first, because `parse` also accepts a leading `+`.
    let is_port =
        port.bytes().all(|b| b.is_ascii_digit()) && port.parse().is_ok_and(|port: u16| port > 0);
    addr.len() <= MAX_ADDR_BYTES && is_host && is_port
}

/// Returns the reason why other machines cannot dial `addr`, or `None` if they can.
fn dial_problem(addr: &str) -> Option<String> {
    if !is_addr(addr) {
        return Some(invalid_addr_message(addr));
    }
    let ip = host_and_port(addr)?.0.parse().ok().filter(IpAddr::is_unspecified)?;
    Some(format!("others cannot dial {ip}; give this node's own address or DNS name"))
}

fn invalid_addr_message(addr: &str) -> String {
    format!("{addr:?} is not host:port, such as 127.0.0.1:8401 or node-1.kv:8401")
}

fn invalid_name_message(name: &str) -> String {
    format!("{name:?} is not a name: give 1 to {MAX_NODE_NAME_BYTES} bytes without spaces")
}

fn is_name(name: &str) -> bool {
    let is_name_char = |c: char| !c.is_control() && !c.is_whitespace();
    (1..=MAX_NODE_NAME_BYTES).contains(&name.len()) && name.chars().all(is_name_char)
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns the default number of executors. With fewer than four cores it is one: the kernel and
/// the disk threads need the other cores, and passing requests between cores costs more than it
/// gains.
fn default_executor_count(cores: usize, memory_bytes: usize) -> usize {
    if cores < 4 { 1 } else { cores.min(memory_bytes / MEMORY_BYTES_PER_EXECUTOR).clamp(1, 8) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(change: impl FnOnce(&mut ServerSettings)) -> ServerSettings {
        let mut settings = ServerSettings::default();
        settings.member.node_name = "node-1".to_owned();
        change(&mut settings);
        settings
    }

    #[test]
    fn hosts_may_be_names_or_ip_addresses() {
        for host in ["127.0.0.1", "[::1]", "mokv-0.mokv.default.svc.cluster.local", "unix://a"] {
            assert_eq!(with(|s| s.bind_addr = format!("{host}:8401")).validate(), Ok(()));
        }
    }

    #[test]
    fn each_invalid_value_is_reported_with_a_fix() {
        let cases: [(ServerSettings, &str); 5] = [
            (
                with(|s| s.member.node_name = "a b".to_owned()),
                "node-name: \"a b\" is not a name: give 1 to 64 bytes without spaces",
            ),
            (
                with(|s| s.bind_addr = "localhost".to_owned()),
                "bind-addr: \"localhost\" is not host:port, such as 127.0.0.1:8401 or node-1.kv:8401",
            ),
            (
                with(|s| s.bind_addr = "0.0.0.0:8401".to_owned()),
                "bind-addr: others cannot dial 0.0.0.0; \
                 give this node's own address or DNS name",
            ),
            (
                with(|s| s.member.start_join_addrs = vec!["a:8401".to_owned(), "b:+1".to_owned()]),
                "start-join-addrs: \"b:+1\" is not host:port, such as 127.0.0.1:8401 or node-1.kv:8401",
            ),
            (with(|s| s.shards = Some(257)), "shards: 257 is too many; give at most 256"),
        ];
        for (settings, expected) in cases {
            let error = settings.validate().expect_err(expected);
            assert_eq!(error.to_string(), expected);
        }
    }

    #[test]
    fn by_default_there_is_an_executor_for_each_core_from_four_to_eight_that_the_memory_allows() {
        let machines = [(3, 8192), (4, 8192), (64, 8192), (8, 768), (8, 100)];
        assert_eq!(
            machines.map(|(cores, mib)| default_executor_count(cores, mib << 20)),
            [1, 4, 8, 3, 1]
        );
    }

    #[test]
    fn zero_shards_means_one_executor_per_core() {
        assert_eq!(with(|s| s.shards = Some(3)).executor_count(), 3);
        assert!(with(|s| s.shards = Some(0)).executor_count() >= 1);
    }

    #[test]
    fn libraries_log_only_errors_and_changes_are_logged_at_every_level() {
        let debug = with(|s| s.log_level = Level::DEBUG).log_filter();
        assert!(debug.would_enable("mokv::server", &Level::DEBUG));
        for library in ["glommio::sys::uring", "rustls::conn", "h2::proto"] {
            assert!(debug.would_enable(library, &Level::ERROR), "{library}");
            assert!(!debug.would_enable(library, &Level::WARN), "{library}");
        }

        let error = with(|s| s.log_level = Level::ERROR).log_filter();
        assert!(error.would_enable(CHANGES_TARGET, &Level::INFO));
        assert!(!error.would_enable("mokv::server", &Level::WARN));
    }
}
