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
    ("config-file", "etcd's YAML file; all other flags and variables are then ignored"),
    ("name", "the node name, truncated to 64 bytes; default `default`"),
    ("data-dir", "the data directory; default `NAME.etcd`"),
    (
        "wal-dir",
        "the directory into which `etcdutl` restored a log; mokv keeps its own log in the data directory",
    ),
    (
        "listen-client-urls",
        "serve clients at each URL: `http`, `https`, `unix` or `unixs`; default `http://localhost:2379`",
    ),
    ("listen-client-http-urls", "serve the JSON API at these URLs instead of the client URLs"),
    ("listen-metrics-urls", "serve only `/metrics`, `/health`, `/livez`, `/readyz` and `/version`"),
    ("listen-peer-urls", "serve peers at each URL; default `http://localhost:2380`"),
    (
        "advertise-client-urls",
        "the client URLs shown in the member list; defaults to the listen URL",
    ),
    (
        "initial-advertise-peer-urls",
        "the URLs that other members connect to; defaults to the listen URL",
    ),
    (
        "initial-cluster",
        "the members, as `NAME=URL,...`; defaults to this member alone. Not required once the member has data",
    ),
    (
        "initial-cluster-state",
        "`new` forms a cluster once a majority of those members is running; `existing` joins a cluster",
    ),
    ("force-new-cluster?", "create a new cluster from this member's data; takes effect only once"),
    (
        "auto-compaction-retention auto-compaction-mode",
        "the amount of history to keep, as a time (`periodic`) or a number of revisions (`revision`); by default, history is kept until the memory is needed",
    ),
    (
        "quota-backend-bytes",
        "if set, the storage limit for live keys and values. The history may grow to this size (2 GiB if unset), or to a quarter of the memory limit if that is larger",
    ),
    ("max-txn-ops max-request-bytes", "same as in `mokv serve`"),
    ("watch-progress-notify-interval", "the interval between progress notifications"),
    (
        "grpc-keepalive-interval grpc-keepalive-timeout",
        "same as in `mokv serve`, including the defaults",
    ),
    ("heartbeat-interval election-timeout", "same as in `mokv serve`, including the defaults"),
    ("corrupt-check-time", "the interval between file and hash checks; `0s` means `10m`"),
    (
        "heal-timeout",
        "not an etcd flag; same as in `mokv serve`, where `0` disables rebuilds from peers",
    ),
    (
        "max-memory-bytes min-voters shards io drain-timeout-ms etcd-monitoring? audit-log",
        "not etcd flags; same as in `mokv serve`",
    ),
    ("log-level debug?", "the log level; `panic` and `fatal` mean `error`"),
    ("log-format", "`json`, the default, or `console`"),
    ("log-outputs", "`stderr`, `stdout` or a file; only the first is used"),
    (
        "warning-unary-request-duration warning-apply-duration",
        "log requests that take longer than this in total, or in the store; `0s` means `300ms` and `100ms` respectively",
    ),
    ("log-keys?", "not an etcd flag; `false` omits the keys of slow requests from the log"),
    ("version?", "print the etcd API version and the mökv version"),
];

pub(super) const SECURITY: FlagRows = &[
    ("cert-file key-file", "the certificate and key for the `https` client and metrics URLs"),
    ("trusted-ca-file", "require client certificates signed by this CA"),
    ("client-cert-auth?", "authenticate a client as the user in its certificate's common name"),
    ("client-cert-allowed-hostname", "the client certificate must be valid for one of these hosts"),
    (
        "peer-cert-file peer-key-file",
        "the certificate and key for peer connections; an `http` URL then accepts both TLS and plaintext, with a warning",
    ),
    (
        "peer-client-cert-file peer-client-key-file",
        "a separate certificate and key for outgoing peer connections",
    ),
    (
        "peer-trusted-ca-file peer-client-cert-auth?",
        "require peer certificates that are signed by this CA and contain the peer's address",
    ),
    ("peer-skip-client-san-verification?", "do not verify the address of a connecting peer"),
    (
        "peer-cert-allowed-cn peer-cert-allowed-hostname",
        "a peer's certificate must contain one of these names",
    ),
    ("client-crl-file peer-crl-file", "reject the certificates in this revocation list"),
    (
        "auto-tls? peer-auto-tls? self-signed-cert-validity",
        "encrypt with a self-signed certificate in `DATA_DIR/fixtures/client` or `peer`",
    ),
    ("tls-min-version tls-max-version", "`TLS1.2` or `TLS1.3`"),
    (
        "cipher-suites",
        "restrict TLS 1.2 to these suites; only those that use ECDHE with GCM or ChaCha20 are supported",
    ),
    ("host-whitelist", "additional host names that browsers may use without TLS"),
    ("enable-grpc-gateway?", "`false` disables the JSON API and the console"),
    ("auth-token auth-token-ttl bcrypt-cost", "same as in `mokv serve`"),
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
