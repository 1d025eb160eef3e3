//! Translates etcd's flags into the settings of a server.
//!
//! Most flags become text in a *layer*: the unparsed values of mökv's own settings, each with the
//! flag that it came from, so that errors name that flag. The layer is then merged with the
//! `MOKV_*` variables and parsed as for `mokv serve`. Listeners and TLS have no such settings, and
//! are set directly.
//!
//! etcd takes a list of URLs where mökv needs one address for peers to dial, and one for clients.
//! `EtcdUrl::best` picks it: the first URL that is neither a loopback address nor a Unix socket, if
//! there is one. The addresses of the other members in `--initial-cluster` become the *seeds*, the
//! peers that a member contacts to find its cluster.

use std::ffi::OsString;

use super::sources::EtcdFlags;
use super::table::{DISCOVERY, EtcdFlagEffect};
use super::tls;
use super::url::{EtcdUrl, MAX_URLS};
use crate::cli::config::layer::{SettingValue, SettingsLayer};
use crate::cli::config::resolve::{ResolvedSettings, resolve_for_etcd};
use crate::cli::config::table::{SETTINGS, SettingTag};
use crate::cli::input::values;
use crate::cli::quoting::quote;
use crate::duration;
use crate::server::preflight::PreflightCheck;
use crate::server::{
    FlagNames, HistoryPolicy, InitialState, ListenAddr, ListenerScheme, ListenerServices,
    LogFormat, MAX_NODE_NAME_BYTES, MemberSettings, MembershipPolicy, NetworkSettings,
    ServerSettings, StreamAddress,
};

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// etcd's default for `--quota-backend-bytes`. Without that flag, mökv sets no quota on the current
/// keys and values. It uses this size only as the amount of MVCC history that it may keep while
/// memory is free.
const DEFAULT_QUOTA_BYTES: usize = 2 << 30;
/// The `--initial-cluster` of etcd's sample config files. It means a single-member cluster,
/// whatever the member's name.
const DEFAULT_CLUSTER: &str = "default=http://localhost:2380";

const STATE_FLAG: &str = "initial-cluster-state";

/// The names of etcd's flags, which the server's messages use in place of those of `mokv serve`.
const FLAG_NAMES: FlagNames = FlagNames {
    seeds: "--initial-cluster",
    initial_members: "--initial-cluster",
    name: "--name",
    address: "--initial-advertise-peer-urls",
    confirm_joins: "MOKV_CONFIRM_JOINS=true",
    to_join: "name this server and the members in --initial-cluster, with \
              --initial-cluster-state=existing",
    to_create: "start all servers of --initial-cluster with --initial-cluster-state=new",
    tls: "--cert-file and --peer-cert-file",
    peer_ca: "--peer-trusted-ca-file",
    to_require_tls: "change --listen-peer-urls to https",
};

/// The result of translating etcd's flags: the server's settings, and what to warn about.
#[derive(Debug)]
pub(crate) struct TranslatedFlags {
    pub(crate) settings: ServerSettings,
    pub(crate) warnings: Vec<PreflightCheck>,
    /// The log destination: `stdout` or a file name. `None` means stderr.
    pub(crate) log_output: Option<String>,
    /// The config file, if one has replaced the flags and variables.
    pub(crate) config_file: Option<String>,
    /// The names of the flags, variables and values that were given but that mökv ignores, such as
    /// `--snapshot-count`. A warning lists them, so that the operator does not rely on them.
    pub(crate) ignored: Vec<String>,
    /// An error message for each security flag that has no effect, such as `--cert-file` without an
    /// `https` URL. etcd would start despite them. mökv does so only if the data directory comes
    /// from etcd.
    pub(super) unenforced: Vec<String>,
}

/// The partial result of a translation, which each group of etcd's flags adds to.
struct FlagTranslator<'a> {
    flags: &'a EtcdFlags,
    /// The unparsed values of the mökv settings that were derived from etcd's flags. They override
    /// the `MOKV_*` variables for the same settings.
    layer: SettingsLayer,
    /// The listeners, advertised URLs and TLS, which are set directly instead of through `layer`.
    network: NetworkSettings,
    /// Becomes `TranslatedFlags::ignored`.
    ignored: Vec<String>,
    /// Becomes `TranslatedFlags::unenforced`.
    unenforced: Vec<String>,
}

/// Translates `flags` into a server's settings. `env` supplies the `MOKV_*` variables.
pub(super) fn translate(
    flags: &EtcdFlags,
    env: &[(OsString, OsString)],
) -> Result<TranslatedFlags, String> {
    // etcd's flags describe no UDP port, so gossip travels over the peer connections.
    let network = NetworkSettings { tunnels_gossip: true, ..NetworkSettings::default() };
    let mut ignored = flags.unused.clone();
    let unenforced = flags.unenforced.clone();
    let without_effect = flags.iter().filter(|(flag, _)| flag.effect == EtcdFlagEffect::Ignored);
    ignored.extend(without_effect.map(|(_, given)| given.origin.clone()));
    let mut translator =
        FlagTranslator { flags, layer: SettingsLayer::new(), network, ignored, unenforced };

    let name = flags.get("name").map_or("default", |given| &given.text);
    translator.layer.insert("node-name", SettingValue::new(node_name(name), flags.origin("name")));

    let shared_settings = SETTINGS.iter().filter(|setting| setting.has(SettingTag::Etcd));
    for (setting, given) in shared_settings.filter_map(|row| Some((row.name, flags.get(row.name)?)))
    {
        match (setting, given.text.parse::<u64>()) {
            // etcd uses its default instead of these values.
            ("auth-token-ttl" | "max-txn-ops" | "max-request-bytes", Ok(0))
            | ("bcrypt-cost", Ok(..4 | 32..)) => translator.ignored.push(given.origin.clone()),
            _ => drop(translator.layer.insert(setting, given.clone())),
        }
    }

    translator.check_quotes()?;
    translator.translate_client_flags()?;
    // The names and peer URLs of the other members in `--initial-cluster`.
    let listed = translator.translate_peer_flags(name)?;

    let defaults = ServerSettings {
        data_dir: format!("{name}.etcd").into(),
        etcd_wal_dir: flags.get("wal-dir").map(|given| given.text.clone().into()),
        listed,
        etcd_monitoring: true,
        log_format: LogFormat::Json,
        log_keys: Some(true),
        network: std::mem::take(&mut translator.network),
        member: MemberSettings {
            // A new member keeps its files in `member/mokv` below the data directory.
            has_data_in_member: true,
            initial_state: initial_state(flags)?,
            // As in etcd, a member that `MemberRemove` has removed does not rejoin by itself.
            is_managed: true,
            flag_names: FLAG_NAMES,
            quota_bytes: given_quota(flags)?.unwrap_or(0),
            retention: retention(flags)?,
            membership: MembershipPolicy {
                // Match etcd: never remove a dead member automatically (a timeout of 0), and let an
                // operator remove voters until only one is left.
                dead_server_timeout_ms: 0,
                min_voters: 1,
                confirm_joins: true,
                ..MembershipPolicy::default()
            },
            ..ServerSettings::default().member
        },
        ..ServerSettings::default()
    };

    translator.translate_durations()?;
    let log_output = translator.translate_logging()?;

    let variable =
        |name: &str| env.iter().find(|(key, _)| key == name).map(|(_, value)| value.clone());
    let ResolvedSettings { mut settings, warnings, .. } =
        resolve_for_etcd(defaults, translator.layer, &variable)
            .map_err(|error| error.to_string())?;

    // The paths of self-signed certificates are relative to the data directory, which is only known
    // now. That includes `preferred_pair`, a second certificate and key that replace the first if
    // their files exist.
    let tls_configs = [&mut settings.network.client_tls, &mut settings.network.peer_tls];
    for tls in tls_configs.into_iter().flatten().filter(|tls| tls.self_signed_years.is_some()) {
        let own = [&mut tls.cert.path, &mut tls.key.path];
        for path in own.into_iter().chain(tls.preferred_pair.iter_mut().flatten()) {
            *path = settings.data_dir.join(&*path);
        }
    }

    let FlagTranslator { ignored, unenforced, .. } = translator;
    Ok(TranslatedFlags { settings, warnings, log_output, config_file: None, ignored, unenforced })
}

impl FlagTranslator<'_> {
    /// Rejects stray quotes in `wal-dir` and `log-outputs`. No setting validates these paths, and a
    /// wrong name would otherwise go unnoticed.
    fn check_quotes(&self) -> Result<(), String> {
        let wal_dir = self.flags.get("wal-dir").map(|given| given.text.clone());
        let log = self.flags.list("log-outputs").into_iter().next();
        for (name, path) in [("wal-dir", wal_dir), ("log-outputs", log)] {
            if let Some(path) = path {
                values::check_quotes(path.as_ref())
                    .map_err(|problem| self.flags.error_for(name, problem))?;
            }
        }
        Ok(())
    }

    /// Sets `setting` to `text`. An error in the value will name `flag` as its origin.
    fn set(&mut self, setting: &'static str, flag: &str, text: impl ToString) {
        self.layer.insert(setting, SettingValue::new(text.to_string(), self.flags.origin(flag)));
    }

    /// Returns the listen addresses for the `urls` of the flag `name`. An address that appears with
    /// both `http` and `https` accepts either.
    fn listeners(
        &self,
        name: &str,
        urls: &[EtcdUrl],
    ) -> Result<Vec<(ListenAddr, ListenerScheme)>, String> {
        let mut listeners: Vec<(ListenAddr, ListenerScheme)> = Vec::new();
        for url in urls {
            let addr = ListenAddr::At(
                url.to_bind().map_err(|problem| self.flags.error_for(name, problem))?,
            );
            let is_taken = self.network.clients.iter().any(|(other, _)| overlap(other, &addr));
            match listeners.iter_mut().find(|(other, _)| overlap(other, &addr)) {
                None if !is_taken => listeners.push((addr, url.scheme())),
                Some((other, scheme)) if *other == addr && *scheme == url.scheme() => {}
                Some((other, scheme)) if *other == addr => *scheme = ListenerScheme::Either,
                _ => {
                    let problem =
                        format!("another URL has the address of {url}; choose another port");
                    return Err(self.flags.error_for(name, problem));
                }
            }
        }
        Ok(listeners)
    }

    /// Sets the listeners for clients and metrics, their TLS, and the advertised client URLs.
    fn translate_client_flags(&mut self) -> Result<(), String> {
        let flags = self.flags;
        let grpc = EtcdUrl::list_or(flags, "listen-client-urls", CLIENT_PORT)?;
        let http = EtcdUrl::list(flags, "listen-client-http-urls")?;
        let metrics = EtcdUrl::list(flags, "listen-metrics-urls")?;
        let gateway = flags.get("enable-grpc-gateway").is_none_or(|given| given.text == "true");
        for (name, urls, grpc, gateway) in [
            ("listen-client-urls", &grpc, true, gateway && http.is_empty()),
            ("listen-client-http-urls", &http, false, gateway),
            ("listen-metrics-urls", &metrics, false, false),
        ] {
            for (addr, scheme) in self.listeners(name, urls)? {
                self.network
                    .clients
                    .push((addr, ListenerServices { scheme, grpc, gateway, metrics: true }));
            }
        }

        let advertised = EtcdUrl::list(flags, "advertise-client-urls")?;
        let urls = if advertised.is_empty() { &grpc } else { &advertised };
        // etcd advertises several client URLs, but mökv's own API advertises one `host:port`
        // without a scheme. Clients that discover that address use TLS if any gRPC listener does.
        // So take it from an `https` URL in that case, and from an `http` URL otherwise, if there
        // is one.
        let is_https = grpc.iter().any(|url| url.is_https);
        let best =
            EtcdUrl::best(urls.iter().filter(|url| url.is_https == is_https)).unwrap_or(&urls[0]);
        self.set("advertise-rpc-addr", "advertise-client-urls", best.to_dial());
        self.network.client_urls = with_first(best, urls);

        let has_https = self
            .network
            .clients
            .iter()
            .any(|(_, services)| services.scheme != ListenerScheme::Plaintext);
        let hosts = hosts([&grpc[..], &http, &metrics, &advertised].concat());
        self.network.client_tls = tls::CLIENT.tls(flags, has_https, hosts, &mut self.unenforced)?;
        Ok(())
    }

    /// Sets the peer listeners, their TLS, the address at which peers dial this member, and the
    /// addresses that it contacts to find its cluster. Returns the names and peer URLs of the other
    /// members in `--initial-cluster`.
    fn translate_peer_flags(&mut self, name: &str) -> Result<Vec<(String, Vec<String>)>, String> {
        const ADVERTISE: &str = "initial-advertise-peer-urls";
        // The peer URLs come from three flags:
        // - `listening`: where this member binds, from `--listen-peer-urls`.
        // - `advertised`: where it says that peers can dial it, from
        //   `--initial-advertise-peer-urls`.
        // - `listed`: where peers expect it, from its own entry in `--initial-cluster`.
        // - `others`: the URLs of the remaining entries in `--initial-cluster`, which stay in
        //   `members`.
        let flags = self.flags;
        let listening = EtcdUrl::list_or(flags, "listen-peer-urls", PEER_PORT)?;
        let advertised = EtcdUrl::list(flags, ADVERTISE)?;

        let mut members = initial_cluster(flags)?;
        let listed = match members.iter().position(|(member, _)| member == name) {
            Some(at) => members.remove(at).1,
            None if members.is_empty() => Vec::new(),
            None => {
                let problem =
                    format!("it has no member {}; add it, or correct --name", quote(name));
                return Err(flags.error_for("initial-cluster", problem));
            }
        };

        let others = members.iter().flat_map(|(_, urls)| urls.clone()).collect::<Vec<_>>();
        // The TLS setup needs the hosts and the schemes of all four lists.
        let all = [&listening[..], &advertised, &listed, &others].concat();
        self.listen_to_peers(&listening, &all)?;

        // Choose `own`, the one URL at which peers dial this member, and the flag to name in errors
        // about it. Use this member's URL in `--initial-cluster` if it is also advertised, or if no
        // URL is. Otherwise use an advertised URL, which must not contradict `--initial-cluster` if
        // there are other members. Without either flag, use a listen URL.
        let (flag, own) = match (EtcdUrl::best(&listed), EtcdUrl::best(&advertised)) {
            (Some(url), None) => ("initial-cluster", url.clone()),
            (Some(url), _) if advertised.contains(url) => ("initial-cluster", url.clone()),
            (Some(url), Some(other)) if !members.is_empty() && !may_be_same(url, other) => {
                let problem =
                    format!("{other} is not {url}, as in --initial-cluster; give the same");
                return Err(flags.error_for(ADVERTISE, problem));
            }
            (_, Some(url)) => (ADVERTISE, url.clone()),
            (None, None) => {
                ("listen-peer-urls", EtcdUrl::best(&listening).unwrap_or(&all[0]).clone())
            }
        };

        // If the operator has given no URL to dial, a member prefers those in its data directory.
        self.network.has_implied_peer_urls = advertised.is_empty() && listed.is_empty();
        // Port 0 is not a valid peer address. For a single member, which no peer dials, the default
        // port can stand in.
        let port = if own.port == 0 && members.is_empty() { PEER_PORT } else { own.port };
        self.set("bind-addr", flag, EtcdUrl { port, ..own.clone() }.to_peer_addr());

        // Publish the whole list of URLs that contains `own` in the member list, with `own` first.
        let urls = [&advertised, &listed, &listening].into_iter().find(|urls| urls.contains(&own));
        self.network.peer_urls = with_first(&own, urls.unwrap_or(&all));
        if !members.is_empty()
            && !listed.iter().any(|url| urls.is_some_and(|urls| urls.contains(url)))
        {
            // The other members expect this member at the URL that `--initial-cluster` gives for
            // it, so advertise that URL too.
            self.network.peer_urls.extend(EtcdUrl::best(&listed).map(EtcdUrl::to_string));
        }

        let seeds =
            members.iter().filter_map(|(_, urls)| EtcdUrl::best(urls)).map(EtcdUrl::to_peer_addr);
        self.set("start-join-addrs", "initial-cluster", seeds.collect::<Vec<_>>().join(","));
        self.translate_bootstrap(members.len() + 1)?;
        let texts = |urls: &[EtcdUrl]| urls.iter().map(EtcdUrl::to_string).collect();
        Ok(members.iter().map(|(name, urls)| (node_name(name), texts(urls))).collect())
    }

    /// Sets the listeners for peers and their TLS. `listening` are the URLs of
    /// `--listen-peer-urls`. `all` also has the advertised peer URLs of this and every other
    /// member: their hosts go into a self-signed certificate, and an `https` URL among them
    /// requires TLS on this member.
    fn listen_to_peers(&mut self, listening: &[EtcdUrl], all: &[EtcdUrl]) -> Result<(), String> {
        const LISTEN: &str = "listen-peer-urls";
        let has_https = listening.iter().any(|url| url.is_https);
        let tls =
            tls::PEER.tls(self.flags, has_https, hosts(all.to_vec()), &mut self.unenforced)?;
        if let Some(url) = all.iter().find(|url| url.is_https && tls.is_none()) {
            let problem =
                format!("{} and {url} differ in their scheme; give --peer-cert-file", all[0]);
            return Err(self.flags.error_for(LISTEN, problem));
        }

        self.network.peers = self.listeners(LISTEN, listening)?;
        // If this member has a peer certificate, its `http` peer listeners accept both plaintext
        // and TLS. During a rolling change to TLS, the members that have already switched to https
        // dial this one with TLS.
        for (_, scheme) in &mut self.network.peers {
            if tls.is_some() && *scheme != ListenerScheme::Tls {
                *scheme = ListenerScheme::Either;
            }
        }
        self.network.peer_tls = tls;
        Ok(())
    }

    /// Sets how this member gets a cluster at its first start. `members` is the size of the initial
    /// cluster, including this member. In a new cluster, a single member bootstraps alone, and
    /// several bootstrap together. With `--initial-cluster-state=existing`, the member only joins.
    fn translate_bootstrap(&mut self, members: usize) -> Result<(), String> {
        // A cluster that was created through etcd's discovery service (`--discovery*`) has no
        // `--initial-cluster`. Each of its members thus looks like a single-member cluster. It must
        // not bootstrap alone, which would create a second cluster.
        let is_discovered = self.flags.unsupported().any(|(flag, _)| {
            DISCOVERY.split(' ').any(|discovery_flag| discovery_flag == flag.name)
        });
        let is_new = initial_state(self.flags)? != Some(InitialState::Existing) && !is_discovered;
        self.set("bootstrap", STATE_FLAG, is_new && members == 1);
        let expected = if is_new && members > 1 { members } else { 0 };
        self.set("bootstrap-expect", "initial-cluster", expected);
        Ok(())
    }

    /// Sets each duration that a flag gives. Only two of the flags accept a plain number, which
    /// means milliseconds.
    fn translate_durations(&mut self) -> Result<(), String> {
        for (name, unit) in [
            ("watch-progress-notify-interval", ""),
            ("corrupt-check-time", ""),
            ("warning-unary-request-duration", ""),
            ("warning-apply-duration", ""),
            ("heartbeat-interval", "ms"),
            ("election-timeout", "ms"),
        ] {
            if let Some(ms) = milliseconds(self.flags, name, unit)? {
                self.set(name, name, format!("{ms}ms"));
            }
        }

        // For these flags, etcd treats zero or a negative value as "off" rather than as "use the
        // default".
        for name in ["grpc-keepalive-interval", "grpc-keepalive-timeout"] {
            let Some(given) = self.flags.get(name) else { continue };
            let is_negative = given.text.starts_with('-');
            let ms = if is_negative { None } else { milliseconds(self.flags, name, "")? };
            self.set(name, name, format!("{}ms", ms.unwrap_or(0)));
        }
        Ok(())
    }

    /// Sets the level and the format of the log, and returns its destination.
    fn translate_logging(&mut self) -> Result<Option<String>, String> {
        let flags = self.flags;
        match flags.get("log-level").map(|given| &*given.text) {
            _ if flags.enabled("debug").is_some() => self.set("log-level", "debug", "debug"),
            Some("dpanic" | "panic" | "fatal") => self.set("log-level", "log-level", "error"),
            Some(level) => self.set("log-level", "log-level", level),
            None => {}
        }

        match flags.get("log-format").map(|given| &*given.text) {
            Some("console") => self.set("log-format", "log-format", LogFormat::Text),
            Some("json") => self.set("log-format", "log-format", LogFormat::Json),
            Some(text) => {
                return Err(flags
                    .error_for("log-format", format!("{} is not json or console", quote(text))));
            }
            None => {}
        }

        let mut outputs = flags.list("log-outputs").into_iter();
        let first = outputs.next();
        let origin = flags.origin("log-outputs");
        self.ignored.extend(outputs.map(|output| format!("{} in {origin}", quote(output))));
        // `None` means stderr. That also serves `systemd/journal`, because systemd passes a
        // service's stderr on to the journal.
        Ok(first.filter(|destination| {
            !matches!(&**destination, "default" | "stderr" | "systemd/journal")
        }))
    }
}

/// Parses `--initial-cluster-state`. A missing flag has two results:
///
/// - `None` if `--initial-cluster` lists members. The member then bootstraps with them, as by
///   etcd's default `new`.
/// - `Omitted` if no members are listed either. That is a new single-member cluster, unless a
///   deployment tool has dropped both flags. So if the data directory shows that the member had
///   begun to join a cluster, it continues to join instead of bootstrapping a second one.
fn initial_state(flags: &EtcdFlags) -> Result<Option<InitialState>, String> {
    match flags.get(STATE_FLAG).map(|given| &*given.text) {
        None => Ok(initial_cluster(flags)?.is_empty().then_some(InitialState::Omitted)),
        Some("new") => Ok(Some(InitialState::New)),
        Some("existing") => Ok(Some(InitialState::Existing)),
        Some(text) => {
            Err(flags.error_for(STATE_FLAG, format!("{} is not new or existing", quote(text))))
        }
    }
}

/// Returns a duration flag in milliseconds, or `None` if it is missing or zero. A plain number is
/// read in `unit`.
fn milliseconds(flags: &EtcdFlags, name: &str, unit: &str) -> Result<Option<u64>, String> {
    let Some(SettingValue { text, .. }) = flags.get(name) else { return Ok(None) };
    if text.trim_end_matches(char::is_alphabetic) == "0"
        || duration::parse(text).is_some_and(|parsed| parsed.is_zero())
    {
        return Ok(None);
    }
    let unit = if text.bytes().all(|byte| byte.is_ascii_digit()) { unit } else { "" };
    let time = values::time_limit(&format!("{text}{unit}"))
        .map_err(|problem| flags.error_for(name, problem))?;
    Ok(Some((time.as_millis() as u64).max(1)))
}

/// Returns `--quota-backend-bytes` if it is positive.
fn given_quota(flags: &EtcdFlags) -> Result<Option<usize>, String> {
    const QUOTA: &str = "quota-backend-bytes";
    let Some(SettingValue { text, .. }) = flags.get(QUOTA) else { return Ok(None) };
    let magnitude = text.strip_prefix('-');
    let bytes = values::size(magnitude.unwrap_or(text))
        .map_err(|problem| flags.error_for(QUOTA, problem))?;
    Ok((bytes > 0 && magnitude.is_none()).then_some(bytes))
}

/// Translates etcd's flags for automatic compaction and its quota into the policy for how much
/// history to keep.
fn retention(flags: &EtcdFlags) -> Result<HistoryPolicy, String> {
    const RETENTION: &str = "auto-compaction-retention";
    let text = |name| flags.get(name).map(|given| &*given.text);
    let (ms, revisions) = match (text("auto-compaction-mode"), text(RETENTION).map(str::parse)) {
        (None | Some("periodic"), _) => (milliseconds(flags, RETENTION, "h")?, None),
        (Some("revision"), Some(Ok(revisions @ 1..))) => (None, Some(revisions)),
        // With `--auto-compaction-mode=revision`, etcd also accepts a duration such as `1h` as the
        // retention, and keeps as many revisions as that has nanoseconds. Do the same, so that such
        // a configuration keeps its meaning.
        (Some("revision"), _) => {
            (None, milliseconds(flags, RETENTION, "h")?.map(|ms| ms.saturating_mul(1_000_000)))
        }
        (Some(mode), _) => {
            return Err(flags.error_for(
                "auto-compaction-mode",
                format!("{} is not periodic or revision", quote(mode)),
            ));
        }
    };

    // The history may normally take a quarter of the memory limit. While the current keys leave the
    // memory free, it may grow to `spare_bytes` if that is more. Use etcd's quota, which is how far
    // the history could grow in etcd.
    let spare_bytes = match text("quota-backend-bytes") {
        // A negative quota means no limit.
        Some(quota) if quota.starts_with('-') => usize::MAX,
        _ => given_quota(flags)?.unwrap_or(DEFAULT_QUOTA_BYTES),
    };
    Ok(HistoryPolicy { ms: ms.unwrap_or(u64::MAX), revisions, min_bytes: 0, spare_bytes })
}

/// Returns the members in `--initial-cluster`, each with its URLs.
fn initial_cluster(flags: &EtcdFlags) -> Result<Vec<(String, Vec<EtcdUrl>)>, String> {
    const NAME: &str = "initial-cluster";
    let mut members: Vec<(String, Vec<EtcdUrl>)> = Vec::new();
    if flags.get(NAME).is_some_and(|given| given.text == DEFAULT_CLUSTER) {
        return Ok(members);
    }

    let items = flags.list(NAME);
    if items.len() > MAX_URLS {
        return Err(flags.error_for(NAME, format!("give at most {MAX_URLS} URLs")));
    }
    for item in items {
        let (name, url) = item
            .split_once('=')
            .ok_or_else(|| flags.error_for(NAME, format!("{} is not NAME=URL", quote(&item))))?;
        let url = EtcdUrl::parse(url).map_err(|problem| flags.error_for(NAME, problem))?;
        if members.iter().any(|(other, urls)| other != name && urls.contains(&url)) {
            return Err(flags.error_for(NAME, format!("two members have {url}; give each its own")));
        }
        match members.iter_mut().find(|(known, _)| known == name) {
            Some((_, urls)) => urls.push(url),
            None => members.push((name.to_owned(), vec![url])),
        }
    }
    Ok(members)
}

/// Returns whether two URLs might name the same IP address and port. No DNS lookup is made, so a
/// host name is assumed to match any host. This serves to reject an advertised peer URL only if it
/// certainly contradicts `--initial-cluster`.
fn may_be_same(a: &EtcdUrl, b: &EtcdUrl) -> bool {
    !a.is_unix && !b.is_unix && a.port == b.port && a.ip().zip(b.ip()).is_none_or(|(a, b)| a == b)
}

/// Returns whether two listeners would receive the same connections. This must be checked here: the
/// sockets allow port sharing, so binding both would succeed.
fn overlap(a: &ListenAddr, b: &ListenAddr) -> bool {
    let (ListenAddr::At(StreamAddress::Ip(a)), ListenAddr::At(StreamAddress::Ip(b))) = (a, b)
    else {
        return a == b;
    };
    let share_an_address = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() == b.port() && a.port() != 0 && share_an_address
}

/// Returns `urls` as text, with `first` at the front.
fn with_first(first: &EtcdUrl, urls: &[EtcdUrl]) -> Vec<String> {
    [first]
        .into_iter()
        .chain(urls.iter().filter(|url| *url != first))
        .map(EtcdUrl::to_string)
        .collect()
}

/// Returns the host names and IP addresses in `urls`, sorted and without duplicates, for
/// `TlsConfig::hosts`.
fn hosts(urls: Vec<EtcdUrl>) -> Vec<String> {
    let with_ip = |url: EtcdUrl| url.ip().map(|ip| ip.to_string()).into_iter().chain([url.host]);
    let hosts: std::collections::BTreeSet<String> =
        urls.into_iter().filter(|url| !url.is_unix).flat_map(with_ip).collect();
    hosts.into_iter().collect()
}

/// Converts an etcd member name into a valid node name. A name that must be changed gets a checksum
/// suffix, so that different names stay different.
fn node_name(name: &str) -> String {
    let valid = name.replace(|c: char| c.is_whitespace() || c.is_control(), "-");
    if valid == name && name.len() <= MAX_NODE_NAME_BYTES {
        return valid;
    }
    let checksum = format!("-{:08x}", crc32fast::hash(name.as_bytes()));
    let kept = valid.floor_char_boundary(MAX_NODE_NAME_BYTES - checksum.len());
    format!("{}{checksum}", &valid[..kept])
}
