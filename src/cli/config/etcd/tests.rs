//! Tests the translation of etcd's flags, with command lines that real installers and tools write,
//! and with invalid ones.

use super::*;
use crate::server::{
    ListenAddr, ListenerScheme, ListenerServices, LogFormat, NetworkSettings, ServerSettings,
    StreamAddress,
};

const KUBEADM: &str = "--advertise-client-urls=https://10.0.0.5:2379 --cert-file=/pki/server.crt \
    --client-cert-auth=true --data-dir=/var/lib/etcd --experimental-initial-corrupt-check=true \
    --experimental-watch-progress-notify-interval=5s --initial-advertise-peer-urls=https://10.0.0.5:2380 \
    --initial-cluster=cp=https://10.0.0.5:2380 --key-file=/pki/server.key \
    --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.5:2379 \
    --listen-metrics-urls=http://127.0.0.1:2381 --listen-peer-urls=https://10.0.0.5:2380 --name=cp \
    --peer-cert-file=/pki/peer.crt --peer-client-cert-auth=true --peer-key-file=/pki/peer.key \
    --peer-trusted-ca-file=/pki/ca.crt --snapshot-count=10000 --trusted-ca-file=/pki/ca.crt";

/// Translates a command line whose leading `NAME=value` words are environment variables. The config
/// file `f.yaml` contains `yaml`.
fn with_file(line: &str, yaml: &str) -> Result<TranslatedFlags, String> {
    let mut words = line.split_whitespace().peekable();
    let variables =
        std::iter::from_fn(|| words.next_if(|word| word.starts_with(char::is_uppercase)));
    let env: Vec<_> = variables
        .filter_map(|it| it.split_once('='))
        .map(|it| (it.0.into(), it.1.into()))
        .collect();
    let flags = EtcdFlags::from_words(&words.map(OsString::from).collect::<Vec<_>>())?;
    plan(flags.expect("no help is asked for"), &env, |_| Ok(yaml.into()))
}

fn planned(line: &str) -> (ServerSettings, NetworkSettings, Vec<String>) {
    let TranslatedFlags { settings, ignored, .. } = with_file(line, "").expect(line);
    (settings.clone(), settings.network, ignored)
}

fn at(addr: &str) -> ListenAddr {
    ListenAddr::At(
        addr.parse().map_or_else(|_| StreamAddress::Unix(addr.into()), StreamAddress::Ip),
    )
}

fn listener(
    addr: &str,
    scheme: ListenerScheme,
    grpc: bool,
    gateway: bool,
) -> (ListenAddr, ListenerServices) {
    (at(addr), ListenerServices { scheme, grpc, gateway, metrics: true })
}

#[test]
fn advice_names_only_flags_that_the_server_has() {
    use strum::{IntoEnumIterator, VariantArray};

    use crate::cli::config::table::SETTINGS;
    use crate::server::{AdviceNote, ClusterWaitReason, FlagNames};

    let own = Vec::from_iter(SETTINGS.iter().map(|setting| setting.name));
    let of_etcd = Vec::from_iter(table::flags().map(|flag| flag.name));
    for (names, known) in [(FlagNames::default(), own), (planned("").0.member.flag_names, of_etcd)]
    {
        let reasons = ClusterWaitReason::iter().map(|reason| reason.advice(&names));
        for text in reasons.chain(AdviceNote::VARIANTS.iter().map(|note| note.advice(&names))) {
            let words = text.split(|c: char| !c.is_ascii_lowercase() && c != '-');
            for flag in words.filter_map(|word| word.strip_prefix("--")) {
                assert!(known.contains(&flag), "--{flag} in: {text}");
            }
        }
    }
}

#[test]
fn no_flag_is_listed_twice() {
    let names: std::collections::BTreeSet<_> = table::flags().map(|flag| flag.name).collect();
    assert_eq!(names.len(), table::flags().count());
    assert!(!names.contains(""));
}

#[test]
fn without_flags_the_defaults_are_those_of_etcd() {
    let (settings, ports, ignored) = planned("");
    assert_eq!(
        (&*settings.member.node_name, &*settings.data_dir),
        ("default", Path::new("default.etcd"))
    );
    assert_eq!(ports.clients, [listener("127.0.0.1:2379", ListenerScheme::Plaintext, true, true)]);
    assert_eq!(ports.peers, [(at("127.0.0.1:2380"), ListenerScheme::Plaintext)]);
    assert_eq!(settings.member.advertise_rpc_addr, "localhost:2379");
    assert!(
        settings.member.bootstrap
            && settings.member.start_join_addrs.is_empty()
            && ignored.is_empty()
    );
    assert_eq!(
        (settings.member.membership.dead_server_timeout_ms, settings.log_format),
        (0, LogFormat::Json)
    );
}

#[test]
fn the_syntax_is_that_of_go() {
    let expected = planned("--name=a --debug=true").0;
    assert_eq!(expected.log_level, tracing::Level::DEBUG);
    for line in [
        "-name a -debug",
        "--debug --name a --",
        "-name=b -name=a --debug=1",
        "ETCD_NAME=a ETCD_DEBUG=T ETCD_DATA_DIR=",
        "ETCD_NAME=a --name a --debug",
    ] {
        assert_eq!(planned(line).0, expected, "{line}");
    }
    assert_eq!(planned("--name --debug").0.member.node_name, "--debug");
}

#[test]
fn kubeadm_gets_two_listeners_metrics_and_two_certificates() {
    let (settings, ports, ignored) = planned(KUBEADM);
    let expected = [
        listener("127.0.0.1:2379", ListenerScheme::Tls, true, true),
        listener("10.0.0.5:2379", ListenerScheme::Tls, true, true),
        listener("127.0.0.1:2381", ListenerScheme::Plaintext, false, false),
    ];
    assert_eq!(ports.clients, expected);
    let clients = ports.client_tls.expect("TLS");
    let peers = ports.peer_tls.expect("TLS");
    assert_eq!(
        [clients.cert.path, peers.cert.path],
        ["/pki/server.crt", "/pki/peer.crt"].map(Path::new)
    );
    assert!(
        clients.trusted_ca.is_given() && clients.common_name_is_user && peers.trusted_ca.is_given()
    );
    assert_eq!((settings.watch_progress_ms, &*settings.bind_addr), (5000, "10.0.0.5:2380"));
    assert_eq!(ignored, ["--experimental-initial-corrupt-check", "--snapshot-count"]);
}

#[test]
fn kwokctl_advertises_an_unspecified_address_and_envtest_takes_any_peer_port() {
    let (settings, ports, _) = planned(
        "--name=node0 --auto-compaction-retention=1 --quota-backend-bytes=8589934592 \
         --initial-advertise-peer-urls=http://0.0.0.0:32766 --listen-peer-urls=http://0.0.0.0:32766 \
         --advertise-client-urls=http://0.0.0.0:32765 --listen-client-urls=http://0.0.0.0:32765 \
         --initial-cluster=node0=http://0.0.0.0:32766",
    );
    assert_eq!(
        (&*settings.bind_addr, &ports.peers[0].0),
        ("127.0.0.1:32766", &at("0.0.0.0:32766"))
    );
    assert_eq!(
        (&*settings.member.advertise_rpc_addr, settings.member.retention.ms),
        ("127.0.0.1:32765", 3_600_000)
    );
    let (settings, ports, _) =
        planned("--listen-peer-urls=http://localhost:0 --unsafe-no-fsync=true");
    assert!(settings.member.bootstrap && ports.peers[0].0 == at("127.0.0.1:0"));
}

#[test]
fn a_static_cluster_expects_its_members_or_joins_them() {
    let line = "ETCD_NAME=b ETCD_LISTEN_PEER_URLS=http://127.0.0.1:2380,http://[fd00::2]:2380 \
        ETCD_INITIAL_CLUSTER=a=http://a:2380,b=http://b:2380,c=http://localhost:1,c=http://[fd00::3]:2380";
    let (settings, ports, ignored) = planned(line);
    assert_eq!(settings.member.start_join_addrs, ["a:2380", "[fd00::3]:2380"]);
    assert_eq!((&*settings.bind_addr, settings.member.bootstrap_expect), ("b:2380", 3));
    assert_eq!(
        ports.peers,
        ["127.0.0.1:2380", "[fd00::2]:2380"].map(|it| (at(it), ListenerScheme::Plaintext))
    );
    assert!(ignored.is_empty());
    let (joining, ..) = planned(&format!("{line} --initial-cluster-state existing"));
    assert!(!joining.member.bootstrap && joining.member.bootstrap_expect == 0);
}

#[test]
fn each_listener_serves_what_its_flags_say() {
    let (_, ports, _) = planned(
        "--listen-client-urls http://[::1]:1,https://[::1]:1 --listen-client-http-urls https://[::1]:2 \
         --auto-tls --data-dir /d",
    );
    let expected = [
        listener("[::1]:1", ListenerScheme::Either, true, false),
        listener("[::1]:2", ListenerScheme::Tls, false, true),
    ];
    assert_eq!(ports.clients, expected);
    assert_eq!(ports.client_tls.expect("TLS").key.path, Path::new("/d/fixtures/client/key.pem"));
    assert!(!planned("--enable-grpc-gateway=false").1.clients[0].1.gateway);
}

#[test]
fn listeners_take_unix_sockets_and_port_zero() {
    let (settings, ports, _) = planned(
        "--listen-client-urls unix://localhost:1,unix:///run/kv,http://127.0.0.1:0 --listen-peer-urls unix://p \
         --listen-metrics-urls http://127.0.0.1:0 --advertise-client-urls unix:///run/kv,http://a:0,http://b:1",
    );
    let addrs = Vec::from_iter(ports.clients.into_iter().map(|(addr, _)| addr));
    assert_eq!(addrs, ["localhost:1", "/run/kv", "127.0.0.1:0", "127.0.0.1:0"].map(at));
    assert_eq!(ports.client_urls, ["http://a:0", "unix:///run/kv", "http://b:1"]);
    assert_eq!([settings.bind_addr, settings.member.advertise_rpc_addr], ["unix://p", "a:0"]);
}

#[test]
fn peers_take_both_schemes_until_their_url_is_https() {
    let certificates = "--peer-cert-file c --peer-key-file k --peer-trusted-ca-file t --name a \
        --initial-cluster a=http://a:1,b=https://b:1 --listen-peer-urls";
    let scheme = |url| planned(&format!("{certificates} {url}")).1.peers[0].1;
    assert_eq!(
        ["http://0.0.0.0:1", "https://0.0.0.0:1"].map(scheme),
        [ListenerScheme::Either, ListenerScheme::Tls]
    );
}

#[test]
fn zero_and_other_values_that_etcd_replaces_mean_the_default() {
    let line = "--auth-token-ttl 0 --bcrypt-cost 99 --auto-compaction-retention 0h0m0s --corrupt-check-time 0.0s";
    let (settings, _, ignored) = planned(line);
    assert_eq!(settings, planned("").0);
    assert_eq!(ignored, ["--auth-token-ttl", "--bcrypt-cost"]);
}

#[test]
fn a_file_is_read_as_etcd_reads_it_and_no_protection_is_dropped() {
    let read = |yaml: &str| with_file("--config-file f.yaml", yaml);
    for (yaml, ignored) in [
        ("name: b\nName: a", &["f.yaml: name (an earlier value)"][..]),
        ("---\nname: a\n---\n", &[]),
        ("name: a\n---\nname: b", &["f.yaml, document 2: name"]),
        ("x: &x {name: b}\n<<: [{name: a}, *x]\n7: 8", &["f.yaml: x", "f.yaml: a number"]),
        ("<<: {name: b}\nname: a", &[]),
        (
            "name: a\npeer-transport-security: {peer-client-cert-auth: false}",
            &["f.yaml: peer-transport-security.peer-client-cert-auth"],
        ),
    ] {
        let plan = read(yaml).expect(yaml);
        assert!(
            plan.settings.member.node_name == "a" && plan.ignored == ignored,
            "{yaml}: {:?}",
            plan.ignored
        );
    }
    for yaml in [
        "x: &x {auto-tls: true}\npeer-transport-security: {<<: *x}",
        "Peer-Transport-Security: {peer-auto-tls: true}",
    ] {
        assert!(read(yaml).expect(yaml).settings.network.peer_tls.is_some(), "{yaml}");
    }
    for (yaml, cause) in [
        ("peer-transport-security: {auto-tls: true, auto-tls: false}", "differs from the last"),
        ("name: a\n---\npeer-transport-security: {auto-tls: true}", "has no effect"),
    ] {
        assert!(read(yaml).expect_err(yaml).contains(cause), "{yaml}");
    }
}

#[test]
fn the_flags_of_access_control_are_mapped() {
    let (settings, ..) = planned("--auth-token simple --auth-token-ttl 60 --bcrypt-cost 4");
    assert_eq!((settings.auth_token_ttl_s, settings.bcrypt_cost), (60, 4));
}

#[test]
fn only_a_given_quota_limits_the_keys() {
    let quota = |bytes| planned(&format!("--quota-backend-bytes={bytes}")).0.member.quota_bytes;
    assert_eq!([planned("").0.member.quota_bytes, quota(0), quota(-1), quota(9)], [0, 0, 0, 9]);
}

#[test]
fn a_whole_number_in_a_file_counts_in_any_notation() {
    let settings = |yaml: String| with_file("--config-file f.yaml", &yaml).expect(&yaml).settings;
    for (key, written, integer) in [
        ("quota-backend-bytes", "8.589934592e+09", 8_u64 << 30),
        ("quota-backend-bytes", "8_589_934_592", 8 << 30),
        ("quota-backend-bytes", "1e17", 10_u64.pow(17)),
        ("max-request-bytes", "4.194304e+06", 4 << 20),
        ("max-txn-ops", "256.0", 256),
        ("heartbeat-interval", "50.0", 50),
        ("election-timeout", "5e3", 5000),
        ("watch-progress-notify-interval", "5e+09", 5_000_000_000),
    ] {
        assert_eq!(settings(format!("{key}: {written}")), settings(format!("{key}: {integer}")));
    }
}

#[test]
fn a_mistyped_quota_or_keepalive_is_rejected() {
    for (key, wrong, off) in [
        ("quota-backend-bytes", &["1.5", ".inf", "1e30", "much"][..], ["0", "-1"]),
        ("grpc-keepalive-interval", &["often"], ["0s", "-1s"]),
        ("grpc-keepalive-timeout", &["20z"], ["0", "-1"]),
    ] {
        let plan = |value: &str| with_file("--config-file f.yaml", &format!("{key}: {value}"));
        for value in wrong {
            assert!(plan(value).is_err_and(|problem| problem.contains(key)), "{key}: {value}");
        }
        for value in off {
            assert!(plan(value).expect(key).ignored.is_empty(), "{key}: {value}");
        }
    }

    let interval_ms =
        |time| planned(&format!("--grpc-keepalive-interval={time}")).0.keepalive_interval_ms;
    assert_eq!(["0", "-1s", "2h"].map(interval_ms), [0, 0, 7_200_000]);
}

#[test]
fn history_stays_unless_a_flag_limits_it() {
    let kept = |line| {
        let retention = planned(line).0.member.retention;
        (retention.ms, retention.revisions, retention.spare_bytes)
    };
    assert_eq!(kept(""), (u64::MAX, None, 2 << 30));
    assert_eq!(kept("--auto-compaction-retention 5m --quota-backend-bytes 9"), (300_000, None, 9));
    let by_revision =
        "--auto-compaction-mode revision --auto-compaction-retention 1000 --quota-backend-bytes -1";
    assert_eq!(kept(by_revision), (u64::MAX, Some(1000), usize::MAX));
}

#[test]
fn the_root_password_of_other_images_gets_a_warning_without_its_value() {
    let ignored = planned("ETCD_ROOT_PASSWORD=secret").2.concat();
    assert!(ignored.contains("auth enable") && !ignored.contains("secret"), "{ignored}");
}

#[test]
fn long_names_stay_different() {
    let [a, b] = ["a", "b"]
        .map(|end| planned(&format!("--name {}{end}", "ö".repeat(40))).0.member.node_name);
    assert!(a != b && a.starts_with("öö"));
}

#[test]
fn other_variables_are_named_and_those_of_mokv_apply() {
    let line = "ETCD_VERSION=3.5 ETCD_COLOUR=red ETCD_PORT=tcp://10.0.0.1:2379 ETCDCTL_API=3 MOKV_SHARDS=2";
    let (settings, _, ignored) = planned(line);
    assert_eq!(ignored, ["ETCD_VERSION", "ETCD_COLOUR"]);
    assert_eq!(settings.shards, Some(2));
}

#[test]
fn a_file_replaces_flags_and_variables() {
    let yaml = "name: 'a'\r\ndata-dir:\nwal-dir:\ncors:\nproxy: 'off'\ncolour: red\n\
        initial-cluster: default=http://localhost:2380\nlisten-client-urls: https://127.0.0.1:1\n\
        watch-progress-notify-interval: 5000000000\nlog-outputs: [stdout]\nforce-new-cluster: false\n\
        cipher-suites: [A, B]\nclient-transport-security:\n  cert-file: c\n  key-file: k\n  \
        trusted-ca-file: t\n  allowed-hostname: [h]\npeer-transport-security:\n  cert-file:\n  \
        auto-tls: false\n  allowed-cn:\n";
    let plan = with_file("ETCD_NAME=b --config-file f.yaml --key-file k", yaml).expect("valid");
    assert_eq!((&*plan.settings.member.node_name, plan.settings.watch_progress_ms), ("a", 5000));
    assert_eq!(plan.ignored, ["f.yaml: colour", "ETCD_NAME"]);
    assert_eq!(plan.log_output.as_deref(), Some("stdout"));
    let tls = plan.settings.network.client_tls.expect("TLS");
    assert_eq!((tls.allowed_hosts, tls.cipher_suites.len()), (vec!["h".to_owned()], 2));
    let typo = with_file("--config-file f.yaml", "peer-transport-security: {ca-file: a}");
    assert!(
        typo.expect_err("a typo").starts_with("f.yaml: peer-transport-security.ca-file: unknown")
    );
}

#[test]
fn only_a_value_that_asks_for_protection_is_rejected_beside_a_file() {
    let beside = |given: &str| with_file(&format!("{given} --config-file f.yaml"), "name: a");
    for given in [
        "ETCD_AUTO_TLS=false ETCD_PEER_AUTO_TLS=false ETCD_CLIENT_CERT_AUTH=false ETCD_CERT_FILE=",
        "ETCD_PEER_CLIENT_CERT_AUTH=0 ETCD_AUTH_TOKEN=simple ETCD_AUTH_TOKEN_TTL=300 --key-file=",
        "ETCD_ENABLE_GRPC_GATEWAY=true ETCD_PROXY=off ETCD_CORS=* ETCD_TLS_MIN_VERSION=TLS1.2",
        "ETCD_LOG_LEVEL=info --log-level=debug",
    ] {
        assert_eq!(beside(given).expect(given).settings.member.node_name, "a");
    }
    for given in [
        "ETCD_AUTO_TLS=true",
        "ETCD_CERT_FILE=false",
        "ETCD_ENABLE_GRPC_GATEWAY=false",
        "ETCD_TLS_MIN_VERSION=TLS1.3",
        "ETCD_CLIENT_CERT_AUTH=false --client-cert-auth",
        "ETCD_CLIENT_CERT_AUTH=true --client-cert-auth=false",
    ] {
        assert!(beside(given).is_err(), "{given}");
    }
    let yaml = "peer-transport-security: {auto-tls: true}";
    let plan = with_file("ETCD_PEER_AUTO_TLS=false ETCD_CONFIG_FILE=f.yaml", yaml).expect("valid");
    assert!(plan.settings.network.peer_tls.is_some());
}

#[test]
fn text_in_a_file_keeps_its_spelling() {
    let settings = |yaml| with_file("--config-file f.yaml", yaml).expect(yaml).settings;
    let spelled =
        settings("name: 1.10\nhost-whitelist: [1e3, True]\nbcrypt-cost: 0xA\nproxy: False");
    assert_eq!(
        (&*spelled.member.node_name, spelled.data_dir.to_str()),
        ("1.10", Some("1.10.etcd"))
    );
    assert_eq!((spelled.host_whitelist.join(" "), spelled.bcrypt_cost), ("1e3 True".into(), 10));
    let listed = "name: 1.10\ninitial-cluster: 1.1=http://localhost:2380";
    let error = with_file("--config-file f.yaml", listed).expect_err("the name is not listed");
    assert!(error.contains("initial-cluster") && error.contains("1.10"), "{error}");
    // Without the indentation, this would be an unknown key that is only logged.
    let pasted = "client-transport-security:\n\u{a0}\u{a0}client-cert-auth: true";
    let error = with_file("--config-file f.yaml", pasted).expect_err("it has marks");
    assert!(error.starts_with("f.yaml: line 2: ") && error.contains("U+00A0"), "{error}");
}

#[test]
fn no_flag_of_a_certificate_is_dropped_without_tls() {
    let is_of_certificate = |name: &str| {
        ["-file", "cert-a", "auto-tls"].iter().any(|it| name.contains(it)) && name != "config-file"
    };
    let flags: Vec<_> = table::flags().filter(|flag| is_of_certificate(flag.name)).collect();
    assert_eq!(flags.len(), 19);
    let accepted = ["peer-auto-tls", "client-cert-file", "client-key-file"];
    for flag in flags.into_iter().filter(|flag| !accepted.contains(&flag.name)) {
        let error = with_file(&format!("--{}=true", flag.name), "").expect_err(flag.name);
        assert!(error.starts_with(&format!("--{} ", flag.name)), "{error}");
    }
}

#[test]
fn an_error_names_the_flag_and_the_remedy() {
    let clients = "--listen-client-urls=https://127.0.0.1:1";
    let peers = "--listen-peer-urls=https://127.0.0.1:2";
    let two = "--name a --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380";
    for (line, expected) in [
        ("--data-dri d", "unknown flag --data-dri; did you mean --data-dir?"),
        ("--name", "--name needs a value"),
        ("--debug true", "\"true\" is not a flag"),
        ("--debug=maybe", "--debug: \"maybe\" is neither"),
        ("ETCD_NAME=a --name b", "--name and ETCD_NAME differ"),
        ("MOKV_TLS_CLIENT_CERT_AUTH=true", "MOKV_TLS_CLIENT_CERT_AUTH: it has no effect"),
        (
            "--config-file f.yaml --client-cert-auth",
            "--client-cert-auth has no effect beside f.yaml",
        ),
        ("ETCD_DISCOVERY_SRV=a", "ETCD_DISCOVERY_SRV is not supported"),
        ("--auth-token oauth", "--auth-token: \"oauth\" is not simple or jwt"),
        ("--auth-token jwt,RS256", "--auth-token: \"RS256\" is not NAME=VALUE"),
        (
            "--listen-client-urls 127.0.0.1:1",
            "--listen-client-urls: \"127.0.0.1:1\" is not http://",
        ),
        (
            "--listen-client-urls unix://a --listen-peer-urls unixs://a --peer-auto-tls",
            "--listen-peer-urls: another",
        ),
        ("--listen-client-urls http://a:1", "--listen-client-urls: http://a:1 has no IP address"),
        ("--listen-metrics-urls http://0.0.0.0:2379", "--listen-metrics-urls: another URL has"),
        ("--listen-client-urls http://0.0.0.0:2380", "--listen-peer-urls: another URL has"),
        ("--initial-cluster a=http://a:1", "--initial-cluster: it has no member \"default\""),
        ("--initial-cluster-state old", "--initial-cluster-state: \"old\" is not new or existing"),
        ("--log-level loud", "--log-level: \"loud\" is not a level"),
        (clients, "an https URL for clients needs --cert-file"),
        (&format!("{clients} --cert-file c"), "--cert-file needs --key-file"),
        (
            &format!("{clients} --auto-tls --client-cert-auth"),
            "--client-cert-auth needs --trusted-ca",
        ),
        ("--tls-min-version 1.1", "--tls-min-version: \"1.1\" is not"),
        (
            &format!("{peers} --peer-cert-file c --peer-key-file k"),
            "--peer-cert-file needs --peer-trusted",
        ),
        (
            &format!("{peers} --peer-auto-tls --peer-cert-allowed-cn a"),
            "--peer-cert-allowed-cn needs",
        ),
        (
            &two.replace("b=http", "b=https"),
            "--listen-peer-urls: http://localhost:2380 and https://10.0.0.2:2380",
        ),
        (
            &format!("{two} --initial-advertise-peer-urls http://10.0.0.2:2380"),
            "--initial-advertise-peer-urls: http://10.0.0.2:2380 is not http://10.0.0.1:2380",
        ),
    ] {
        let error = with_file(line, "").expect_err(line);
        assert!(error.starts_with(expected), "{line}: {error}");
    }
}

/// Translates a command line for a data directory that contains these empty files.
fn in_directory(files: &[&str], line: &str) -> Result<TranslatedFlags, String> {
    let dir = tempfile::tempdir().expect("a directory");
    for path in files.iter().map(|file| dir.path().join(file)) {
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("writable");
        std::fs::create_dir_all(dir.path().join("member/snap")).expect("writable");
        std::fs::write(path, "").expect("writable");
    }
    let dir = dir.path().display();
    with_file(&format!("{line} --data-dir {dir}"), &format!("data-dir: {dir}"))
}

const MOKV_FILES: &[&str] = &["member/mokv/identity"];
const ETCD_FILES: &[&str] = &["member/snap/db", "member/wal/0000000000000000-0000000000000000.wal"];

#[test]
fn a_flag_without_an_effect_on_any_start_is_accepted() {
    for line in [
        "--client-cert-file c --client-key-file k",
        "--discovery-srv-name a --discovery-proxy b --discovery-user c --discovery-cacert d",
        "ETCD_CORS=* ETCD_PROXY=off --discovery=",
        "ETCD_DISCOVERY_SRV=a --config-file f.yaml",
    ] {
        assert!(in_directory(&[], line).expect(line).settings.member.bootstrap, "{line}");
    }
}

#[test]
fn a_missing_feature_stops_only_the_first_start() {
    for flag in table::UNSUPPORTED.iter().flat_map(|row| table::dashed_names(row.0)) {
        let line = format!("{flag} on");
        let fault = in_directory(&[], &line).expect_err(&line);
        assert!(fault.starts_with(&format!("{flag} is not supported")), "{fault}");
        for files in [MOKV_FILES, ETCD_FILES] {
            let plan = in_directory(files, &line).expect(files[0]);
            assert!(plan.warnings.iter().any(|it| it.detail.ends_with(&fault)), "{line}");
            assert_eq!(plan.settings.member.bootstrap, !flag.starts_with("--discovery"), "{line}");
        }
    }
}

#[test]
fn a_flag_for_security_that_etcd_ignores_is_a_warning_only_in_its_directory() {
    let peers = "--listen-peer-urls https://127.0.0.1:2";
    for line in [
        "--cert-file c --key-file k --client-cert-auth",
        "--peer-trusted-ca-file ca",
        "--client-cert-auth --config-file f.yaml",
        &format!("{peers} --peer-auto-tls --peer-client-cert-auth"),
        &format!("{peers} --peer-auto-tls --peer-trusted-ca-file ca"),
    ] {
        let fault = in_directory(MOKV_FILES, line).expect_err(line);
        let plan = in_directory(ETCD_FILES, line).expect(line);
        assert!(plan.warnings.iter().any(|it| it.detail.ends_with(&fault)), "{line}");
    }
    // With these flags, etcd would trust the system's CAs.
    for line in [
        "--listen-client-urls https://127.0.0.1:1 --cert-file c --key-file k --client-cert-auth",
        &format!("{peers} --peer-auto-tls --peer-cert-file c --peer-key-file k"),
    ] {
        assert!(in_directory(ETCD_FILES, line).expect_err(line).contains("trusted-ca-file"));
    }
}
