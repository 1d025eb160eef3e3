//! Declares every server setting, once. A setting's flag, environment variable, YAML key, help
//! text, line in `mokv config` and row in docs/reference/configuration.md are all generated from
//! [`SETTINGS`]. Its default comes from [`ServeOptions`].

use std::fmt::Display;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use tracing::Level;

use super::ports::{ClientCertAuth, ServeOptions};
use super::token;
use crate::cli::input::values;
use crate::cli::quoting::quote;
use crate::duration;
use crate::server::{IoBackend, JwtConfig, LogFormat};

/// One setting of a server.
pub(in crate::cli) struct SettingSpec {
    /// The flag without its dashes, which is also the key in the file.
    pub(in crate::cli) name: &'static str,
    pub(in crate::cli) help: &'static str,
    /// The placeholder of the value in the help.
    pub(in crate::cli) value_name: &'static str,
    pub(super) shape: SettingShape,
    tags: &'static [SettingTag],
    /// A description of the default, if that is empty or depends on the machine.
    default: Option<&'static str>,
    pub(super) set: fn(&mut ServeOptions, &str) -> Result<(), String>,
    /// Returns the value in a form that `set` accepts.
    pub(super) get: fn(&ServeOptions) -> String,
}

/// A category of server settings. It tells `mokv dev`, `mokv doctor` and `mokv etcd` which settings
/// to reject, skip or pass on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SettingTag {
    /// The setting describes one particular server, such as its directory or address, rather than
    /// tuning it. `mokv dev` chooses such settings itself for each of its servers, and rejects
    /// their flags.
    Server,
    /// The setting affects how a server bootstraps or joins a cluster, so `mokv dev` does not
    /// accept it.
    Bootstrap,
    /// The setting names a file that belongs to one server, such as its audit log or its JWT key.
    /// `mokv dev`, which runs a local test cluster, takes it only from a flag. A value in the
    /// environment or a config file is probably that of a real server, whose log and key the test
    /// cluster must not use.
    File,
    /// `mokv etcd`, which starts a server with etcd's flags, has a flag with the same name and
    /// meaning. Its value is passed to this setting without translation.
    Etcd,
}

/// The number of values that a flag takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SettingShape {
    One,
    /// One value that is kept as written, even if YAML would read it as a number.
    Text,
    /// The flag alone means true.
    Switch,
    /// The flag may be repeated, and a config file may have a YAML sequence.
    List,
}

/// Makes a table of rows `"name" [tags] => field: kind, "help", default "description";`. Tags and
/// default are optional.
macro_rules! settings {
    ($($name:literal $([$($tag:ident),+])? => $($field:ident).+: $kind:expr, $help:literal $(, default $default:literal)?;)*) => {
        &[$(SettingSpec {
            name: $name,
            help: $help,
            value_name: $kind.value_name,
            shape: $kind.shape,
            tags: &[$($(SettingTag::$tag),+)?],
            default: [$(Some($default),)? None][0],
            set: |settings, text| ($kind.parse)(text).map(|value| settings.$($field).+ = value),
            get: |settings| ($kind.show)(&settings.$($field).+),
        }),*]
    };
}

pub(in crate::cli) const SETTINGS: &[SettingSpec] = settings! {
    "data-dir" [Server, Etcd] => server.data_dir: DATA_DIR,
        "The directory for the log, snapshots and identity",
        default "none; required";
    "node-name" [Server] => server.member.node_name: text("NAME"), "The name of this node",
        default "the host name";
    "bind-addr" [Server] => server.bind_addr: text("HOST:PORT"),
        "The address for gossip (UDP) and peer traffic (TCP); other members connect to this host";
    "rpc-port" [Server] => ports.rpc: PORT, "The port for client requests";
    "advertise-rpc-addr" [Server] => server.member.advertise_rpc_addr: text("HOST:PORT"),
        "The client address to advertise, for use behind NAT or a port mapping",
        default "the host of --bind-addr, and --rpc-port";
    "start-join-addrs" [Server] => server.member.start_join_addrs: list("HOST:PORT"),
        "Join the cluster through these members; comma-separated or repeated";
    "listen-ip" [Server] => ports.listen_ip: IP,
        "Listen on this address; 0.0.0.0 means all IPv4 and IPv6 addresses",
        default "the addresses of --bind-addr's host";
    "bootstrap" [Server] => server.member.bootstrap: SWITCH,
        "Create a cluster if the data directory contains none, once every server in \
         --start-join-addrs has confirmed that it is not in a cluster";
    "bootstrap-expect" [Server] => server.member.bootstrap_expect: COUNT,
        "Create a cluster once this many servers with this flag have discovered each other; 0 \
         disables this";
    "restore-expect" [Bootstrap] => server.member.restore_expect: COUNT,
        "After a restore, wait for a majority of this many servers; 0 uses the value of \
         --bootstrap-expect";
    "force-new-cluster" [Bootstrap, Etcd] => server.member.force_new_cluster: SWITCH,
        "Create a new cluster from this member's data after losing quorum; takes effect only once";
    "cluster-name" => server.member.cluster_name: text("NAME"),
        "While this server has no data or was just restored, ignore servers with a different \
         cluster name",
        default "none, which matches any name";
    "confirm-moves" => server.member.membership.confirm_moves: SWITCH,
        "After an address change, rejoin only through the seeds or a member that connects to this \
         server, because the data directory may be a copy";
    "confirm-joins" [Bootstrap] => server.member.membership.confirm_joins: SWITCH,
        "While this server has no data, join only a cluster that lists this address, or whose \
         voters are all in --initial-cluster; enabled by default in etcd-compatible mode";
    "open-joins" => server.member.membership.open_joins: SWITCH,
        "Admit any server even if authentication is enabled and peers do not use TLS; for use when \
         the peer port is behind a firewall";
    "dead-server-timeout-ms" => server.member.membership.dead_server_timeout_ms: MILLISECONDS,
        "Remove a member that has been dead for this long; with 0, it is never removed, and keeps \
         its vote even if a new server joins";
    "min-voters" [Etcd] => server.member.membership.min_voters: COUNT,
        "Do not remove a voter if fewer than this many would remain, unless forced";
    "non-voter" [Bootstrap] => server.member.non_voter: SWITCH,
        "Replicate all data and serve clients without voting, as a read replica or a standby";
    "leader-priority" => server.member.leader_priority: COUNT,
        "The priority for leadership, which moves to the healthy voter with the highest value";
    "heal-timeout" [Etcd] => server.member.heal_timeout_ms: TIME_WITH_UNIT,
        "After detecting corruption, wait this long for a leader to allow a rebuild from peers; 0 \
         disables rebuilds";
    "corrupt-check-time" => server.member.corrupt_check_ms: TIME_WITH_UNIT,
        "Verify the data files and compare the members' hashes at this interval; 0 disables the \
         checks";
    "finish-upgrade-after" => server.member.finish_upgrade_after_ms: TIME_OR_NEVER,
        "Finalize an upgrade, after which a rollback is impossible, once all members have run the \
         new release for this long; 0 finalizes immediately, and `never` waits for `mokv upgrade \
         finish`";
    "max-memory-bytes" [Etcd] => server.max_memory_bytes: SIZE,
        "Reject puts once the process uses this much memory, such as 2Gi; 0 means 75% of the \
         container's or machine's memory";
    "quota-bytes" => server.member.quota_bytes: SIZE,
        "The storage limit: reject puts that add data while live keys and values exceed this size; \
         0 means no limit";
    "history-bytes" => server.member.history_bytes: OPTIONAL_SIZE,
        "Compact the store once overwritten values use this much memory",
        default "ten minutes of history, up to a quarter of the memory limit";
    "max-txn-ops" [Etcd] => server.max_txn_ops: COUNT,
        "The maximum number of operations in each list of a transaction, up to 65536";
    "max-request-bytes" [Etcd] => server.max_request_bytes: SIZE,
        "The maximum size of a write through the etcd API, up to 8323072 bytes";
    "watch-progress-notify-interval" => server.watch_progress_ms: MILLISECONDS,
        "The interval between progress notifications for idle watches that request them; at least \
         100ms";
    "grpc-keepalive-interval" => server.keepalive_interval_ms: MILLISECONDS,
        "Ping a gRPC client after this much inactivity; 0 disables pings";
    "grpc-keepalive-timeout" => server.keepalive_timeout_ms: MILLISECONDS,
        "Close a gRPC connection if a ping is not answered within this time; 0 disables the \
         timeout";
    "await-auth" => server.await_auth: SWITCH,
        "Reject requests for keys until authentication is enabled, unless the store has ever \
         contained a key";
    "auth-token" [File, Etcd] => server.jwt: TOKEN,
        "The type of authentication token: simple, or jwt,sign-method=RS256,priv-key=FILE with the \
         optional settings pub-key=FILE and ttl=5m";
    "auth-token-ttl" [Etcd] => server.auth_token_ttl_s: SECONDS,
        "Expire an authentication token that has not been used for this long; a plain number means \
         seconds";
    "bcrypt-cost" [Etcd] => server.bcrypt_cost: COST, "The bcrypt cost of new passwords, from 4 to 31";
    "host-whitelist" [Etcd] => server.host_whitelist: list("HOST"),
        "Additional host names that browsers may use for the client port without TLS; * allows any \
         name",
        default "IP addresses, localhost and this server's names";
    "console" => server.console: SWITCH,
        "Serve the web console at /ui on the client port; --console=false disables it";
    "metrics-port" [Server] => ports.metrics: PORT, "The HTTP port for metrics";
    "etcd-monitoring" [Etcd] => server.etcd_monitoring: SWITCH,
        "Export the metrics that etcd's dashboards and alerts use, and add etcd's fields to JSON \
         logs";
    "shards" [Etcd] => server.shards: COUNT_OR_AUTO,
        "The number of executor threads; auto uses one per core if there are at least four cores, \
         up to 8 and at most one per 256 MiB of the memory limit; 0 pins one to each core";
    "io" [Etcd] => server.io: choice::<IoBackend>("KIND"),
        "The I/O backend: uring, epoll, or auto, which uses io_uring if it is allowed";
    "log-level" => server.log_level: LEVEL, "The log level: error, warn, info, debug or trace";
    "log-format" => server.log_format: choice::<LogFormat>("FORMAT"),
        "The log format: text or json";
    "log-keys" [Etcd] => server.log_keys: OPTIONAL_SWITCH,
        "Include keys in log messages about slow requests, permissions and compacted watches",
        default "only for compacted watches";
    "warning-unary-request-duration" => server.slow_call_ms: TIME_WITH_UNIT,
        "Log requests that take longer than this; 0 disables the warning";
    "warning-apply-duration" => server.slow_store_ms: TIME_WITH_UNIT,
        "Log requests that spend longer than this in the store; 0 disables the warning";
    "audit-log" [File, Etcd] => server.audit_log: path("FILE"),
        "Append a JSON line to this file for each write, administrative request and rejection",
        default "none";
    "drain-timeout-ms" [Etcd] => server.drain_timeout_ms: MILLISECONDS,
        "During shutdown, wait this long for requests in progress to finish";
    "heartbeat-interval" => server.heartbeat_interval_ms: RAFT_TIME,
        "The interval between the leader's heartbeats; a plain number means milliseconds";
    "election-timeout" => server.election_timeout_ms: RAFT_TIME,
        "The minimum time without a heartbeat before an election starts; it is raised to at least \
         three heartbeat intervals, and grows automatically on a slow network";
    "tls-cert-file" [Server] => ports.cert_file: path("FILE"),
        "Enable TLS with this certificate (PEM). This file and the next three are reloaded when \
         they change",
        default "none, plaintext";
    "tls-key-file" [Server] => ports.key_file: path("FILE"),
        "The private key of the TLS certificate";
    "tls-trusted-ca-file" [Server] => ports.trusted_ca_file: path("FILE"),
        "The CA certificates (PEM) used to verify members and clients";
    "tls-gossip-key-file" [Server] => ports.gossip_key_file: path("FILE"),
        "A file of gossip keys, one per line, each 32 bytes in base64; the first is used to \
         encrypt, and all are used to decrypt";
    "tls-client-cert-auth" [Server] => ports.client_cert_auth: SWITCH_OR_OPTIONAL,
        "Require a client certificate, and authenticate the client as the user in its common name; \
         optional also accepts clients without a certificate";
    "tls-peer-name" [Server] => ports.peer_name: text("NAME"),
        "The DNS name that must be in every member's certificate, and in no client's";
    "tls-admin-names" [Server] => ports.admin_names: list("NAME"),
        "Allow only members, and clients with these common names, to change the membership or the \
         leader; comma-separated or repeated",
        default "only members";
    "tls-allow-plaintext" [Server] => ports.allow_plaintext: SWITCH,
        "Also accept plaintext connections, while a running cluster is switching to TLS";
};

/// Returns whether the setting with this name has a tag.
pub(super) fn has_tag(name: &str, tag: SettingTag) -> bool {
    SETTINGS.iter().any(|setting| setting.name == name && setting.has(tag))
}

impl SettingSpec {
    pub(super) fn has(&self, tag: SettingTag) -> bool {
        self.tags.contains(&tag)
    }

    /// Returns the name of the environment variable.
    pub(in crate::cli) fn variable(&self) -> String {
        format!("MOKV_{}", self.name.replace('-', "_").to_ascii_uppercase())
    }

    /// Returns the default for the help. It is the same on every machine, and may be empty.
    pub(in crate::cli) fn default_text(&self) -> String {
        self.default.map_or_else(|| (self.get)(&ServeOptions::default()), str::to_owned)
    }
}

/// How the values of one type of setting are parsed and displayed.
struct SettingKind<T> {
    value_name: &'static str,
    shape: SettingShape,
    parse: fn(&str) -> Result<T, String>,
    show: fn(&T) -> String,
}

const PORT: SettingKind<u16> =
    scalar("PORT", |text| parsed(text, "a port; give a number from 1 to 65535"));
const COUNT: SettingKind<usize> = scalar("N", |text| parsed(text, "a whole number from 0"));
const COUNT_OR_AUTO: SettingKind<Option<usize>> = SettingKind {
    value_name: "N",
    shape: SettingShape::One,
    parse: |text| {
        (text != "auto").then(|| parsed(text, "a whole number from 0, or auto")).transpose()
    },
    show: |count| count.map_or("auto".to_owned(), |count| count.to_string()),
};
const SIZE: SettingKind<usize> = scalar("SIZE", values::size);
const OPTIONAL_SIZE: SettingKind<Option<usize>> = SettingKind {
    value_name: "SIZE",
    shape: SettingShape::One,
    parse: |text| values::size(text).map(Some),
    show: |size| size.map_or_default(|size| size.to_string()),
};
const SWITCH: SettingKind<bool> =
    SettingKind { shape: SettingShape::Switch, ..scalar("BOOL", boolean) };
const OPTIONAL_SWITCH: SettingKind<Option<bool>> = SettingKind {
    value_name: "BOOL",
    shape: SettingShape::Switch,
    parse: |text| boolean(text).map(Some),
    show: |switch| switch.map_or_default(|switch| switch.to_string()),
};
const SWITCH_OR_OPTIONAL: SettingKind<ClientCertAuth> = SettingKind {
    shape: SettingShape::Switch,
    ..scalar("BOOL|optional", |text| match boolean(text) {
        Ok(true) => Ok(ClientCertAuth::Required),
        Ok(false) => Ok(ClientCertAuth::Off),
        Err(_) if text.eq_ignore_ascii_case("optional") => Ok(ClientCertAuth::Optional),
        Err(_) => Err(format!("{} is not true, false or optional", quote(text))),
    })
};
const LEVEL: SettingKind<Level> =
    SettingKind { show: |level| level.as_str().to_lowercase(), ..scalar("LEVEL", log_level) };
const MILLISECONDS: SettingKind<u64> = SettingKind {
    show: |ms| duration::format(Duration::from_millis(*ms)),
    ..scalar("TIME", values::milliseconds)
};
/// A duration that needs a unit, for settings where a plain number could be mistaken for seconds or
/// minutes.
const TIME_WITH_UNIT: SettingKind<u64> = SettingKind {
    show: MILLISECONDS.show,
    ..scalar("TIME", |text| match text.parse::<u64>() {
        Ok(1..) => Err(format!("{} has no unit; write {text}ms, {text}s or {text}m", quote(text))),
        _ => values::milliseconds(text)
            .map_err(|_| format!("{} is not a time; write 500ms, 1.5s or 10m", quote(text))),
    })
};
const TIME_OR_NEVER: SettingKind<Option<u64>> = SettingKind {
    value_name: "TIME",
    shape: SettingShape::One,
    parse: |text| {
        let time = || (TIME_WITH_UNIT.parse)(text).map_err(|problem| problem + ", or never");
        (!text.eq_ignore_ascii_case("never")).then(time).transpose()
    },
    show: |ms| ms.as_ref().map_or("never".to_owned(), MILLISECONDS.show),
};
/// A heartbeat interval or election timeout. The upper limit of 50 s is etcd's.
const RAFT_TIME: SettingKind<u64> = SettingKind {
    show: MILLISECONDS.show,
    ..scalar("TIME", |text| match values::milliseconds(text)? {
        ms @ 1..=50_000 => Ok(ms),
        _ => Err(format!("{} is out of range; give 1ms to 50s", quote(text))),
    })
};
const SECONDS: SettingKind<u64> = SettingKind {
    show: |seconds| duration::format(Duration::from_secs(*seconds)),
    ..scalar("TIME", |text| {
        let seconds = text.parse().or_else(|_| values::milliseconds(text).map(|ms| ms / 1000));
        seconds.map_err(|_| {
            format!("{} is not a time; give whole seconds, or write 90s or 10m", quote(text))
        })
    })
};
const TOKEN: SettingKind<Option<JwtConfig>> = SettingKind {
    value_name: "KIND",
    shape: SettingShape::Text,
    parse: token::parse,
    show: token::show,
};
const COST: SettingKind<u32> =
    scalar("COST", |text| parsed(text, "a cost; give a number from 4 to 31"));
const IP: SettingKind<Option<IpAddr>> = SettingKind {
    value_name: "IP",
    shape: SettingShape::One,
    parse: |text| parsed(text, "an IP address, such as 0.0.0.0").map(Some),
    show: |ip| ip.map_or_default(|ip| ip.to_string()),
};

const fn scalar<T: Display>(
    value_name: &'static str,
    parse: fn(&str) -> Result<T, String>,
) -> SettingKind<T> {
    SettingKind { value_name, shape: SettingShape::One, parse, show: T::to_string }
}

const fn text(value_name: &'static str) -> SettingKind<String> {
    SettingKind { shape: SettingShape::Text, ..scalar(value_name, |text| Ok(text.to_owned())) }
}

/// Returns the kind for an enum setting, whose variants are parsed case-insensitively from their
/// `Display` form.
const fn choice<T: strum::VariantArray + Display + Copy>(
    value_name: &'static str,
) -> SettingKind<T> {
    scalar(value_name, |text| {
        let names: Vec<String> = T::VARIANTS.iter().map(T::to_string).collect();
        let index = names.iter().position(|name| name.eq_ignore_ascii_case(text));
        index
            .map(|at| T::VARIANTS[at])
            .ok_or_else(|| format!("{} is not {}", quote(text), names.join(" or ")))
    })
}

const DATA_DIR: SettingKind<PathBuf> = SettingKind {
    parse: |text| match text {
        "" => Err("it is empty; give a directory".to_owned()),
        _ => values::expand_data_dir(text.into()),
    },
    ..path("DIR")
};

const fn path(value_name: &'static str) -> SettingKind<PathBuf> {
    SettingKind {
        value_name,
        shape: SettingShape::Text,
        parse: |text| {
            values::check_quotes(text.as_ref())?;
            values::expand_home(text.into())
        },
        show: |path| path.to_string_lossy().into_owned(),
    }
}

const fn list(value_name: &'static str) -> SettingKind<Vec<String>> {
    SettingKind {
        value_name,
        shape: SettingShape::List,
        parse: |text| Ok(values::list(text)),
        show: |items| items.join(","),
    }
}

fn parsed<T: FromStr>(text: &str, expected: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("{} is not {expected}", quote(text)))
}

fn boolean(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(format!("{} is neither true nor false", quote(text))),
    }
}

fn log_level(text: &str) -> Result<Level, String> {
    match text.to_ascii_lowercase().as_str() {
        "error" => Ok(Level::ERROR),
        "warn" | "warning" => Ok(Level::WARN),
        "info" => Ok(Level::INFO),
        "debug" => Ok(Level::DEBUG),
        "trace" => Ok(Level::TRACE),
        _ => Err(format!("{} is not a level; give error, warn, info, debug or trace", quote(text))),
    }
}
