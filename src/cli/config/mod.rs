//! Reads the settings of a server from three sources.
//!
//! ```text
//!   flag  >  MOKV_* environment  >  YAML file  >  default
//! ```
//!
//! Every source yields plain text for a setting in `table.rs`, and the text is parsed only after
//! the sources are merged. So a value means the same and fails in the same way in each source, and
//! an error names the source. The keys of the file are the names of the flags. `etcd/` translates
//! etcd's flags into the same settings.

pub(super) mod etcd;
mod layer;
mod ports;
mod report;
mod resolve;
mod sources;
mod table;
mod token;
mod tuning;
pub(super) mod yaml;

pub(super) use layer::ConfigError;
pub(super) use ports::{ListenerFlags, ServeOptions};
pub(super) use report::{ConfigArgs, print};
pub(super) use resolve::{ResolvedSettings, given_data_dir, resolve, resolve_with};
pub(super) use sources::{ServeArgs, env_names};
pub(super) use tuning::{DevTuning, DevTuningArgs};
#[cfg(test)]
pub(super) use {sources::HEADING, table::SETTINGS};

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::io::Write;
    use std::net::IpAddr;
    use std::path::Path;

    use super::table::SettingSpec;
    use super::*;
    use crate::server::{IoBackend, LogFormat, MemberSettings, MembershipPolicy, ServerSettings};

    /// Returns the settings from the text of a file, some variables and a command line.
    fn resolve_settings(
        yaml: &str,
        env: &[(&str, &str)],
        line: &str,
    ) -> Result<ServerSettings, String> {
        options(yaml, env, line).map(|it| it.server)
    }

    fn options(yaml: &str, env: &[(&str, &str)], line: &str) -> Result<ServeOptions, String> {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            serve: ServeArgs,
        }
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        file.write_all(yaml.as_bytes()).expect("it can be written");
        let words = std::iter::once("mokv").chain(line.split_whitespace());
        let mut args = <Line as clap::Parser>::try_parse_from(words).expect(line).serve;
        args.config_file = Some(file.path().to_owned());
        let lookup = |name: &str| {
            env.iter().find(|(key, _)| *key == name).map(|(_, value)| OsString::from(value))
        };
        let file_name = file.path().display().to_string();
        let settings = resolve_with(&args, &lookup)
            .map(|it| ServeOptions { server: it.settings, ports: it.ports });
        settings.map_err(|error| error.to_string().replace(&file_name, "x.yaml"))
    }

    #[test]
    fn a_flag_beats_the_environment_beats_the_file_beats_the_default() {
        let file = "rpc-port: 1001\nnode-name: file";
        let env: &[_] = &[("MOKV_RPC_PORT", "1002"), ("MOKV_NODE_NAME", "env")];
        let flag = "--rpc-port 1003 --node-name flag";
        // file, environment, flag -> the port and the name that win
        let table = [
            ("", &[][..], "", 8400, None),
            (file, &[], "", 1001, Some("file")),
            (file, env, "", 1002, Some("env")),
            (file, env, flag, 1003, Some("flag")),
            (file, &[], flag, 1003, Some("flag")),
            ("", env, flag, 1003, Some("flag")),
            ("", env, "", 1002, Some("env")),
            ("", &[], flag, 1003, Some("flag")),
        ];
        for (yaml, env, line, rpc_port, node_name) in table {
            let settings = resolve_settings(yaml, env, line).expect("valid");
            let default_name = ServerSettings::default().member.node_name;
            assert_eq!(settings.member.advertise_rpc_addr, format!("127.0.0.1:{rpc_port}"));
            assert_eq!(settings.member.node_name, node_name.unwrap_or(&default_name));
        }
    }

    /// A value for each setting.
    const EXAMPLES: &[(&str, &str)] = &[
        ("data-dir", "/d"),
        ("node-name", "n"),
        ("bind-addr", "10.0.0.1:9401"),
        ("rpc-port", "9400"),
        ("advertise-rpc-addr", "kv.example:443"),
        ("start-join-addrs", "a:1,b:2"),
        ("listen-ip", "0.0.0.0"),
        ("bootstrap", "false"), // true is invalid beside the next one
        ("bootstrap-expect", "5"),
        ("restore-expect", "3"),
        ("force-new-cluster", "true"),
        ("cluster-name", "shop"),
        ("confirm-moves", "false"),
        ("confirm-joins", "true"),
        ("open-joins", "true"),
        ("dead-server-timeout-ms", "1m30s"),
        ("min-voters", "2"),
        ("non-voter", "true"),
        ("leader-priority", "7"),
        ("heal-timeout", "0"),
        ("corrupt-check-time", "1h"),
        ("finish-upgrade-after", "never"),
        ("max-memory-bytes", "2Gi"),
        ("quota-bytes", "1Gi"),
        ("history-bytes", "100"),
        ("max-txn-ops", "1000"),
        ("max-request-bytes", "4Mi"),
        ("watch-progress-notify-interval", "5s"),
        ("grpc-keepalive-interval", "2h"),
        ("grpc-keepalive-timeout", "1m"),
        ("await-auth", "true"),
        ("auth-token", "jwt,sign-method=ES256,priv-key=/j,ttl=10m"),
        ("auth-token-ttl", "90"),
        ("bcrypt-cost", "12"),
        ("host-whitelist", "kv.example,kv"),
        ("console", "off"),
        ("metrics-port", "9000"),
        ("etcd-monitoring", "on"),
        ("shards", "0"),
        ("io", "epoll"),
        ("log-level", "DEBUG"),
        ("log-format", "json"),
        ("log-keys", "true"),
        ("warning-unary-request-duration", "1s"),
        ("warning-apply-duration", "0"),
        ("audit-log", "/l"),
        ("drain-timeout-ms", "250"),
        ("heartbeat-interval", "100"),
        ("election-timeout", "1s"),
        ("tls-cert-file", "/c"),
        ("tls-key-file", "/k"),
        ("tls-trusted-ca-file", "/a"),
        ("tls-gossip-key-file", "/g"),
        ("tls-client-cert-auth", "optional"),
        ("tls-peer-name", "kv.internal"),
        ("tls-admin-names", "ops,ci"),
        ("tls-allow-plaintext", "yes"),
    ];

    fn example_jwt() -> crate::server::JwtConfig {
        let method = "ES256".to_owned();
        let private_key = Some("/j".into());
        crate::server::JwtConfig { method, private_key, ttl_s: 600, ..Default::default() }
    }

    fn example_ports() -> ListenerFlags {
        ListenerFlags {
            rpc: 9400,
            metrics: 9000,
            listen_ip: Some(IpAddr::from([0, 0, 0, 0])),
            cert_file: "/c".into(),
            key_file: "/k".into(),
            trusted_ca_file: "/a".into(),
            gossip_key_file: "/g".into(),
            client_cert_auth: ports::ClientCertAuth::Optional,
            peer_name: "kv.internal".to_owned(),
            admin_names: vec!["ops".to_owned(), "ci".to_owned()],
            allow_plaintext: true,
        }
    }

    /// Returns the options that [`EXAMPLES`] should parse to.
    fn examples() -> ServeOptions {
        let server = ServerSettings {
            data_dir: "/d".into(),
            etcd_wal_dir: None,
            bind_addr: "10.0.0.1:9401".to_owned(),
            max_memory_bytes: 2 << 30,
            listed: Vec::new(),
            max_txn_ops: 1000,
            max_request_bytes: 4 << 20,
            jwt: Some(example_jwt()),
            await_auth: true,
            etcd_monitoring: true,
            network: Default::default(),
            watch_progress_ms: 5000,
            keepalive_interval_ms: 7_200_000,
            keepalive_timeout_ms: 60_000,
            auth_token_ttl_s: 90,
            bcrypt_cost: 12,
            host_whitelist: vec!["kv.example".into(), "kv".into()],
            console: false,
            shards: Some(0),
            io: IoBackend::Epoll,
            log_level: tracing::Level::DEBUG,
            log_format: LogFormat::Json,
            log_keys: Some(true),
            slow_call_ms: 1_000,
            slow_store_ms: 0,
            audit_log: "/l".into(),
            drain_timeout_ms: 250,
            heartbeat_interval_ms: 100,
            election_timeout_ms: 1_000,
            member: MemberSettings {
                node_name: "n".to_owned(),
                cluster_name: "shop".to_owned(),
                advertise_rpc_addr: "kv.example:443".to_owned(),
                start_join_addrs: vec!["a:1".to_owned(), "b:2".to_owned()],
                has_data_in_member: false,
                bootstrap: false,
                initial_state: None,
                bootstrap_expect: 5,
                restore_expect: 3,
                is_managed: false,
                force_new_cluster: true,
                flag_names: ServerSettings::default().member.flag_names,
                non_voter: true,
                leader_priority: 7,
                heal_timeout_ms: 0,
                corrupt_check_ms: 3_600_000,
                finish_upgrade_after_ms: None,
                quota_bytes: 1 << 30,
                history_bytes: Some(100),
                retention: ServerSettings::default().member.retention,
                membership: MembershipPolicy {
                    dead_server_timeout_ms: 90_000,
                    min_voters: 2,
                    confirm_moves: false,
                    confirm_joins: true,
                    open_joins: true,
                },
            },
        };
        let mut expected = ServeOptions { server, ports: example_ports() };
        expected.derive_network().expect("valid");
        expected
    }

    #[test]
    fn every_key_means_the_same_in_all_three_sources() {
        let keys = EXAMPLES.iter().map(|(key, _)| *key);
        assert!(keys.eq(SETTINGS.iter().map(|key| key.name)), "a key has no example");
        let yaml: String =
            EXAMPLES.iter().map(|(key, value)| format!("{key}: {value}\n")).collect();
        let line: String =
            EXAMPLES.iter().map(|(key, value)| format!(" --{key}={value}")).collect();
        let names: Vec<String> = SETTINGS.iter().map(SettingSpec::variable).collect();
        let env: Vec<(&str, &str)> =
            names.iter().zip(EXAMPLES).map(|(name, (_, value))| (name.as_str(), *value)).collect();
        let expected = examples();
        assert_eq!(options(&yaml, &[], ""), Ok(expected.clone()));
        assert_eq!(options("", &env, ""), Ok(expected.clone()));
        let printed = |key: &SettingSpec| format!("{}: {}\n", key.name, (key.get)(&expected));
        let printed: String = SETTINGS.iter().map(printed).collect();
        assert_eq!(options(&printed, &[], ""), Ok(expected.clone()));
        assert_eq!(options("", &[], &line), Ok(expected));
    }

    #[test]
    fn addresses_to_join_may_be_a_list_or_one_text() {
        for (yaml, line) in [
            ("start-join-addrs: [\"a:1\", \"b:2\"]", ""),
            ("start-join-addrs:\n  - a:1\n  - b:2", ""),
            ("start-join-addrs: a:1, b:2", ""),
            ("", "--start-join-addrs a:1 --start-join-addrs b:2"),
            ("", "--start-join-addrs a:1,b:2,"),
            ("\u{feff}shards: 1\r\nstart-join-addrs: a:1,b:2 # both\r\n", ""),
        ] {
            let settings = resolve_settings(yaml, &[], line).expect("valid");
            assert_eq!(settings.member.start_join_addrs, ["a:1", "b:2"], "{yaml} {line}");
        }
        let one = resolve_settings("start-join-addrs: a:1", &[], "").expect("valid");
        assert_eq!(one.member.start_join_addrs, ["a:1"]);
    }

    #[test]
    fn text_keeps_its_spelling_and_numbers_keep_their_value() {
        let long = "123456789012345678901234567890";
        for text in ["2024.10", "007", "1e3", "0x10", "+1", "1_000", "True", ".INF", long] {
            let yaml = format!(
                "data-dir: &a {text}\nnode-name: *a\nhost-whitelist: [{text}, 1.50]\n\
                 rpc-port: 0x10\nadvertise-rpc-addr: null\nstart-join-addrs: ~\n"
            );
            let settings = resolve_settings(&yaml, &[], "").expect(text);
            assert_eq!(
                (settings.data_dir.to_str(), &*settings.member.node_name),
                (Some(text), text)
            );
            assert_eq!(settings.host_whitelist, [text, "1.50"]);
            assert_eq!(settings.member.advertise_rpc_addr, "127.0.0.1:16");
        }
    }

    #[test]
    fn typographic_marks_are_rejected_outside_of_quotes_and_comments() {
        for (yaml, cause) in [
            ("data-dir: “/d”", "line 2: \"“/d”\" has a curly quote (U+201C)"),
            ("tls-admin-names: ['a', ‘b’]", "line 2: \"‘b’\" has a curly quote"),
            ("host-whitelist:\n  – a\n  – b", "line 3: \"–\" has a typographic dash"),
            ("data-dir: \"/d”", "line 2: "),
            ("\u{a0}node-name: a", "line 2: \"\u{a0}node-name\" has a non-breaking"),
            ("data-dir: /d\u{a0}# here", "U+00A0"),
            ("data-dir: /d\u{200b}", "U+200B"),
        ] {
            let error = resolve_settings(&format!("shards: 1 # it’s “one”\n{yaml}\n"), &[], "")
                .expect_err(yaml);
            assert!(error.starts_with("x.yaml: ") && error.contains(cause), "{error}");
        }
        for (yaml, dir) in [
            ("data-dir: \"\\\" “d”\" # “d”", "\" “d”"),
            ("data-dir: 'it''s – “d”'", "it's – “d”"),
            ("{\"data-dir\":\"a “d”\"}", "a “d”"),
            ("data-dir: /Zürich–Bern\u{a0}\r\n", "/Zürich–Bern"),
        ] {
            assert_eq!(resolve_settings(yaml, &[], "").expect(yaml).data_dir, Path::new(dir));
        }
    }

    #[test]
    fn bootstrap_needs_no_value_and_can_be_overridden() {
        assert!(resolve_settings("", &[], "--bootstrap").expect("valid").member.bootstrap);
        assert!(
            !resolve_settings("bootstrap: true", &[], "--bootstrap=false")
                .expect("valid")
                .member
                .bootstrap
        );
        assert!(
            resolve_settings("bootstrap: true", &[("MOKV_BOOTSTRAP", "")], "")
                .expect("valid")
                .member
                .bootstrap
        );
    }

    #[test]
    fn variables_that_kubernetes_sets_for_services_are_ignored() {
        let links = [("MOKV_RPC_PORT", "tcp://10.0.0.1:8400"), ("MOKV_SERVICE_HOST", "10.0.0.1")];
        assert_eq!(options("", &links, "").expect("valid").ports.rpc, 8400);
    }

    #[test]
    fn an_error_names_the_place_and_what_would_be_right() {
        let golden = [
            ("rpc_port: 1", "", "x.yaml: unknown key rpc_port; did you mean rpc-port?"),
            ("bootstap: true", "", "x.yaml: unknown key bootstap; did you mean bootstrap?"),
            ("zebra: 1", "", "x.yaml: unknown key zebra; `mokv config` lists the keys"),
            (
                "rpc-port: many",
                "",
                "x.yaml: rpc-port: \"many\" is not a port; give a number from 1 to 65535",
            ),
            (
                "rpc-port: 70000",
                "",
                "x.yaml: rpc-port: \"70000\" is not a port; give a number from 1 to 65535",
            ),
            ("rpc-port: [1, 2]", "", "x.yaml: rpc-port: expected one value, found a list"),
            ("data-dir: {a: b}", "", "x.yaml: data-dir: expected one value, found keys of its own"),
            ("", "--data-dir=", "--data-dir: it is empty; give a directory"),
            ("bootstrap: maybe", "", "x.yaml: bootstrap: \"maybe\" is neither true nor false"),
            ("start-join-addrs: [[a]]", "", "x.yaml: start-join-addrs: expected a list of texts"),
            (
                "bind-addr: localhost",
                "",
                "x.yaml: bind-addr: \"localhost\" is not host:port, such as 127.0.0.1:8401 or \
                 node-1.kv:8401",
            ),
            (
                "listen-ip: here",
                "",
                "x.yaml: listen-ip: \"here\" is not an IP address, such as 0.0.0.0",
            ),
            (
                "",
                "--bootstrap --bootstrap-expect 3",
                "--bootstrap-expect: it says the same as bootstrap, for many servers; give one of \
                 the two",
            ),
            ("", "--shards x", "--shards: \"x\" is not a whole number from 0, or auto"),
            (
                "",
                "--log-level loud",
                "--log-level: \"loud\" is not a level; give error, warn, info, debug or trace",
            ),
            (
                "",
                "--rpc-port 4000",
                "--metrics-port (not given, this is its default): 4000 is also the rpc-port; \
                 choose another",
            ),
            ("- a\n- b", "", "x.yaml: expected `key: value` lines, found a list"),
            ("1: 2", "", "x.yaml: a key is a number, not a name"),
        ];
        for (yaml, line, message) in golden {
            assert_eq!(resolve_settings(yaml, &[], line), Err(message.to_owned()), "{yaml} {line}");
        }
    }

    #[test]
    fn the_manual_and_the_errors_say_which_times_need_a_unit() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/configuration.md");
        let page = std::fs::read_to_string(path).expect("the page exists");
        let row = page.lines().find(|line| line.starts_with("| TIME |")).expect("TIME has a row");
        let (_, listed) = row.split_once("reject").expect("the row lists the exceptions");

        for setting in SETTINGS.iter().filter(|setting| setting.value_name == "TIME") {
            let name = setting.name;
            let error = |value| options(&format!("{name}: {value}"), &[], "").err();

            assert_eq!(error("100").is_some(), listed.contains(name), "{name}");
            if let Some(advice) = error("100") {
                assert!(advice.contains("write 100ms, 100s or 100m"), "{advice}");
                assert!(error("soon").is_some_and(|advice| !advice.contains("milliseconds")));
            }
        }
    }

    #[test]
    fn an_error_in_yaml_names_its_line() {
        let error = resolve_settings("data-dir: d\n  rpc-port: [", &[], "").expect_err("not YAML");
        assert!(error.starts_with("x.yaml: ") && error.contains("line 2"), "{error}");
        let twice = resolve_settings("rpc-port: 1\nrpc-port: 2", &[], "").expect_err("said twice");
        assert!(twice.contains("duplicate") && twice.contains("rpc-port"), "{twice}");
    }

    #[test]
    fn a_variable_that_is_not_utf8_is_an_error() {
        use std::os::unix::ffi::OsStringExt;
        let lookup = |name: &str| (name == "MOKV_DATA_DIR").then(|| OsString::from_vec(vec![0xff]));
        let error = resolve_with(&ServeArgs::default(), &lookup).expect_err("not UTF-8");
        assert_eq!(error.to_string(), "MOKV_DATA_DIR: \"\\xff\" is not UTF-8");
    }

    #[test]
    fn a_file_that_cannot_be_read_is_named() {
        let args = ServeArgs { config_file: Some("no/such.yaml".into()), ..ServeArgs::default() };
        let error = resolve_with(&args, &|_| None).expect_err("no such file").to_string();
        assert!(error.starts_with("no/such.yaml: No such file"), "{error}");
    }
}
