//! Lists the flags of etcd 3.4 to 3.7, and how `mokv etcd` treats each. Its help and
//! docs/reference/etcd-flags.md are generated from these lists.

/// One flag of etcd. `name` has no leading dashes.
#[derive(Clone, Copy)]
pub(super) struct EtcdFlag {
    pub(super) name: &'static str,
    /// The flag is boolean, and means true without a value.
    pub(super) is_switch: bool,
    pub(super) effect: EtcdFlagEffect,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EtcdFlagEffect {
    /// Translated into a mökv setting.
    Mapped,
    /// Translated into a mökv setting that concerns security, such as TLS. If such a flag is set
    /// but cannot take effect, the server does not start. With a data directory that etcd has
    /// created, it only warns, so that a migration is not interrupted.
    Security,
    /// Has no effect, and is listed in a warning.
    Ignored,
    /// The flag asks for a feature that mökv lacks, such as proxy mode. That is an error at a
    /// member's first start, and only a warning once its data directory knows the cluster. The
    /// string tells the user what to do instead.
    Unsupported(&'static str),
}

/// Rows of space-separated flag names, each with its meaning in mökv. A name that ends in `?` is a
/// boolean flag.
type FlagRows = &'static [(&'static str, &'static str)];

pub(super) const MAPPED: FlagRows = &[
    ("config-file", "etcd's YAML file; other flags and variables then have no effect"),
    ("name", "the node name, shortened to 64 bytes; default `default`"),
    ("data-dir", "the data directory; default `NAME.etcd`"),
    ("wal-dir", "where `etcdutl` has restored a log; the log of mokv is in the data directory"),
    (
        "listen-client-urls",
        "serve clients at each URL: `http`, `https`, `unix` or `unixs`; default `http://localhost:2379`",
    ),
    ("listen-client-http-urls", "serve JSON at these URLs, and not at those above"),
    ("listen-metrics-urls", "serve only `/metrics`, `/health`, `/livez`, `/readyz` and `/version`"),
    ("listen-peer-urls", "serve peers at each URL; default `http://localhost:2380`"),
    ("advertise-client-urls", "the URLs in the member list; default the listening URL"),
    ("initial-advertise-peer-urls", "other members dial one of these; default the listening URL"),
    (
        "initial-cluster",
        "the members, as `NAME=URL,...`; default this member alone. A member with data needs none",
    ),
    ("initial-cluster-state", "`new` forms a cluster with a majority of them; `existing` joins"),
    ("force-new-cluster?", "create a cluster from this member's data; acts once"),
    (
        "auto-compaction-retention auto-compaction-mode",
        "the time (`periodic`) or the number of revisions (`revision`) of the history; by default it stays until memory needs it",
    ),
    (
        "quota-backend-bytes",
        "if given, the limit of live keys and values. The history may grow to this size (2 GiB if unset), or to a quarter of the memory limit if that is more",
    ),
    ("max-txn-ops max-request-bytes", "as for `mokv serve`"),
    ("watch-progress-notify-interval", "the interval of progress notifications"),
    (
        "grpc-keepalive-interval grpc-keepalive-timeout",
        "as for `mokv serve`, and with its defaults",
    ),
    ("heartbeat-interval election-timeout", "as for `mokv serve`, and with its defaults"),
    ("corrupt-check-time", "the interval of the checks of files and hashes; `0s` means `10m`"),
    ("heal-timeout", "not a flag of etcd; as for `mokv serve`, and `0` never rebuilds from peers"),
    (
        "max-memory-bytes min-voters shards io drain-timeout-ms etcd-monitoring? audit-log",
        "not flags of etcd; as for `mokv serve`",
    ),
    ("log-level debug?", "the level; `panic` and `fatal` mean `error`"),
    ("log-format", "`json`, the default, or `console`"),
    ("log-outputs", "the first of `stderr`, `stdout` or a file"),
    (
        "warning-unary-request-duration warning-apply-duration",
        "log calls that take longer, in all or in the store; `0s` means `300ms` and `100ms`",
    ),
    ("log-keys?", "not a flag of etcd; `false` leaves the keys of slow calls out of the log"),
    ("version?", "print the version of etcd's API and that of mökv"),
];

pub(super) const SECURITY: FlagRows = &[
    ("cert-file key-file", "the certificate of the `https` URLs for clients and metrics"),
    ("trusted-ca-file", "clients need a certificate of this CA"),
    ("client-cert-auth?", "the common name of that certificate is the client's user"),
    ("client-cert-allowed-hostname", "that certificate must be valid for one of these hosts"),
    (
        "peer-cert-file peer-key-file",
        "the certificate for peers; an `http` URL then takes TLS and plaintext, with a warning",
    ),
    ("peer-client-cert-file peer-client-key-file", "another certificate for dialing peers"),
    (
        "peer-trusted-ca-file peer-client-cert-auth?",
        "peers need a certificate of this CA that names their address",
    ),
    ("peer-skip-client-san-verification?", "do not check the address of a peer that dials"),
    ("peer-cert-allowed-cn peer-cert-allowed-hostname", "peers need one of these names"),
    ("client-crl-file peer-crl-file", "refuse the certificates in this revocation list"),
    (
        "auto-tls? peer-auto-tls? self-signed-cert-validity",
        "encrypt with a self-signed certificate in `DATA_DIR/fixtures/client` or `peer`",
    ),
    ("tls-min-version tls-max-version", "`TLS1.2` or `TLS1.3`"),
    ("cipher-suites", "limit TLS 1.2 to those of these that use ECDHE with GCM or ChaCha20"),
    ("host-whitelist", "further names that browsers may use without TLS"),
    ("enable-grpc-gateway?", "`false` turns JSON and the console off"),
    ("auth-token auth-token-ttl bcrypt-cost", "as for `mokv serve`"),
];

/// etcd's discovery flags, which are its alternative to `--initial-cluster`.
pub(super) const DISCOVERY: &str = "discovery discovery-srv discovery-endpoints discovery-token";

pub(super) const UNSUPPORTED: FlagRows = &[
    (DISCOVERY, "there is no discovery service; list the members in `--initial-cluster`"),
    ("proxy", "there is no proxy mode; let clients connect to the members"),
    ("cors", "web pages of other origins are always refused; serve them through one proxy"),
];

/// The flags that have no effect in mökv. Each may also have the prefix `experimental-`.
pub(super) const IGNORED: &str = "\
    backend-batch-interval backend-batch-limit backend-bbolt-freelist-type \
    bootstrap-defrag-threshold-megabytes client-cert-file client-key-file \
    compact-hash-check-enabled? compact-hash-check-time \
    compaction-batch-limit compaction-sleep-interval discovery-cacert discovery-cert \
    discovery-dial-timeout discovery-fallback discovery-insecure-skip-tls-verify? \
    discovery-insecure-transport? discovery-keepalive-time discovery-keepalive-timeout \
    discovery-key discovery-password discovery-proxy discovery-request-timeout \
    discovery-srv-name discovery-user distributed-tracing-address \
    distributed-tracing-instance-id distributed-tracing-sampling-rate \
    distributed-tracing-service-name downgrade-check-time \
    enable-distributed-tracing? enable-lease-checkpoint? enable-lease-checkpoint-persist? \
    enable-log-rotation? enable-pprof? enable-v2? enable-v2v3 feature-gates \
    grpc-keepalive-min-time initial-cluster-token \
    initial-corrupt-check? initial-election-tick-advance? log-output log-package-levels \
    log-rotation-config-json logger max-concurrent-streams max-learners \
    max-snapshots max-wals memory-mlock? metrics next-cluster-version-compatible? \
    pre-vote? proxy-dial-timeout proxy-failure-wait proxy-read-timeout proxy-refresh-interval \
    proxy-write-timeout raft-read-timeout raft-write-timeout \
    snapshot-catchup-entries snapshot-count socket-reuse-address? socket-reuse-port? \
    stop-grpc-service-on-defrag? strict-reconfig-check? txn-mode-write-with-shared-buffer? \
    unsafe-no-fsync? v2-deprecation";

/// etcd's defaults for the security flags and the unsupported flags. Boolean flags that are not
/// listed default to `false`.
const DEFAULTS: [(&str, &str); 9] = [
    ("auth-token", "simple"),
    ("auth-token-ttl", "300"),
    ("bcrypt-cost", "10"),
    ("cors", "*"),
    ("enable-grpc-gateway", "true"),
    ("host-whitelist", "*"),
    ("proxy", "off"),
    ("self-signed-cert-validity", "1"),
    ("tls-min-version", "TLS1.2"),
];

impl EtcdFlag {
    /// Returns whether the value `text` asks for a security feature, and so must not be ignored
    /// silently.
    pub(super) fn requests_protection(self, text: &str) -> bool {
        self.effect == EtcdFlagEffect::Security && !self.is_default(text)
    }

    /// Returns what to do instead if the value `text` asks for a feature that mökv lacks.
    pub(super) fn remedy(self, text: &str) -> Option<&'static str> {
        let EtcdFlagEffect::Unsupported(remedy) = self.effect else { return None };
        (!self.is_default(text) && !matches!(text, "false" | "off")).then_some(remedy)
    }

    /// Returns whether `text` is empty or etcd's default value for this flag. Start scripts often
    /// set flags to their defaults, such as `--proxy=off`. Such a value must not be rejected as a
    /// request for an unsupported or ineffective feature.
    fn is_default(self, text: &str) -> bool {
        let default = DEFAULTS.iter().find(|(name, _)| *name == self.name).map(|(_, value)| *value);
        text.is_empty() || Some(text) == default.or(self.is_switch.then_some("false"))
    }
}

/// Returns all flags.
pub(super) fn flags() -> impl Iterator<Item = EtcdFlag> {
    let mapped = MAPPED.iter().map(|(names, _)| (*names, EtcdFlagEffect::Mapped));
    let security = SECURITY.iter().map(|(names, _)| (*names, EtcdFlagEffect::Security));
    let unsupported =
        UNSUPPORTED.iter().map(|(names, remedy)| (*names, EtcdFlagEffect::Unsupported(remedy)));
    let rows =
        mapped.chain(security).chain(unsupported).chain([(IGNORED, EtcdFlagEffect::Ignored)]);
    rows.flat_map(|(names, effect)| {
        names.split(' ').map(move |name| EtcdFlag {
            name: name.trim_end_matches('?'),
            is_switch: name.ends_with('?'),
            effect,
        })
    })
}

/// Returns the flag with this name. Accepts the prefix `experimental-`, which many flags had until
/// etcd 3.6.
pub(super) fn find(name: &str) -> Option<EtcdFlag> {
    let name = name.trim_prefix("experimental-");
    flags().find(|flag| flag.name == name)
}

/// Returns the flag names of a row in their command-line form, `--name`.
pub(super) fn dashed_names(names: &str) -> impl Iterator<Item = String> {
    names.split(' ').map(|name| format!("--{}", name.trim_end_matches('?')))
}
