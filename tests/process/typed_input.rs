//! Tests flags, variables and files as people type them, and the error messages for typos.

use std::fs;

use mokv::rpc::tls::certificates::CertificateAuthority;
use mokv_client::Identity;
use mokv_test_support::cli::{at, command, run};
use mokv_test_support::cluster::Cluster;
use mokv_test_support::tls::{ClusterTlsFiles, trusting};

#[tokio::test]
async fn a_zone_needs_no_file_and_a_misspelt_one_fails_only_a_local_time() {
    // This empty directory replaces the machine's time zone database, so the zone has no file.
    let zones = tempfile::tempdir().expect("a directory");
    fs::write(zones.path().join("Other"), "TZif").expect("writable");
    let status = async |zone: &str, time: &str| {
        let mut status = command(&format!("snapshot status archive --at {time}"));
        run(status.env("TZDIR", zones.path()).env("TZ", zone), b"").await
    };

    // The error for a time in the future shows how the time was parsed.
    status("America/Bogota", "2999-01-01").await.says(2, "2999-01-01 00:00:00.000 -05:00 is in");
    status("America/Bogata", "2999-01-01").await.says(2, "not a known time zone");
    status("America/Bogata", "2999-01-01Z").await.says(2, "2999-01-01 00:00:00.000 +00:00 is in");
}

#[tokio::test]
async fn the_effective_settings_have_their_sources_and_a_tilde_is_expanded_unless_it_holds_data() {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("x.yaml"), "\u{feff}data-dir: ~/mokv # here\r\n").expect("writable");
    let mut config = command("config -o plain --config-file x.yaml --max-memory-bytes 2Gi");
    config.current_dir(&dir).env("HOME", "/h").env("MOKV_DRAIN_TIMEOUT_MS", "90s");
    let printed = run(&mut config, b"").await.ok();
    for line in [
        "data-dir\t/h/mokv\tx.yaml: data-dir\n",
        "max-memory-bytes\t2147483648\t--max-memory-bytes\n",
        "drain-timeout-ms\t1m 30s\tMOKV_DRAIN_TIMEOUT_MS\n",
        "rpc-port\t8400\tdefault\n",
    ] {
        assert!(printed.contains(line), "{printed}");
    }
    fs::create_dir_all(dir.path().join("~/mokv")).expect("writable");
    for leftover in ["LOCK", "notes.txt"] {
        fs::write(dir.path().join("~/mokv").join(leftover), "1").expect("writable");
    }
    assert_eq!(run(&mut config, b"").await.ok(), printed);
    fs::write(dir.path().join("~/mokv/identity"), "data").expect("writable");
    let kept = run(&mut config, b"").await;
    kept.says(0, "the data directory is ./~/mokv");
    assert!(kept.stdout.contains("data-dir\t~/mokv\t"), "{kept:?}");
}

#[tokio::test]
async fn a_server_rejects_a_directory_whose_name_as_a_number_holds_data() {
    for (key, written, typed, suffix, file) in [
        ("data-dir", "2024.10", "2024.1", "", "identity"),
        ("data-dir", "0x10", "16", "", "left-0000000000000007"),
        ("name", "1.10", "1.1", ".etcd", "identity"),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let run_with = async |line: &str, value: &str| {
            fs::write(dir.path().join("x.yaml"), format!("{key}: {value}\n")).expect("writable");
            run(command(&format!("{line} --config-file x.yaml")).current_dir(&dir), b"").await
        };
        let [meant, used] = [written, typed].map(|name| format!("{name}{suffix}"));
        fs::create_dir(dir.path().join(&used)).expect("writable");
        if key == "data-dir" {
            assert!(run_with("config -o plain", written).await.ok().contains(&meant));
        }
        fs::write(dir.path().join(&used).join(file), "data").expect("writable");

        let start = if key == "name" { "etcd" } else { "serve" };
        let error = format!("this means {meant}, but {used} holds data; write '{typed}'");
        run_with(start, written).await.says(2, &error);
        assert!(!dir.path().join(&meant).exists());

        for value in [written, typed].into_iter().filter(|_| key == "data-dir") {
            let printed = run_with("config -o plain", &format!("'{value}'")).await.ok();
            assert!(printed.contains(&format!("{value}\tx.yaml: data-dir")), "{printed}");
        }
    }
}

#[tokio::test]
async fn curly_quotes_around_a_directory_are_rejected_unless_it_holds_data() {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("x.yaml"), "data-dir: “d”\n").expect("writable");
    let mut config = command("config -o plain --config-file x.yaml");
    run(config.current_dir(&dir), b"").await.says(2, "line 1: \"“d”\" has a curly quote");

    fs::create_dir(dir.path().join("“d”")).expect("writable");
    fs::write(dir.path().join("“d”/identity"), "data").expect("writable");
    assert!(run(&mut config, b"").await.ok().contains("“d”\tx.yaml: data-dir"));
}

#[tokio::test]
async fn a_member_whose_name_was_read_as_a_number_keeps_its_data_and_its_vote() {
    let mut cluster = Cluster::empty();
    cluster.add_node();
    let path = cluster.nodes[0].config.clone();
    let config = fs::read_to_string(&path).expect("it was written");
    let line = format!("node-name: {}\n", cluster.nodes[0].name);
    for (name, written) in [("1.1", "'1.1'"), ("1.10", "1.10")] {
        fs::write(&path, config.replace(&line, &format!("node-name: {written}\n")))
            .expect("writable");
        cluster.nodes[0].name = name.to_owned();
        cluster.start_node(0);
        cluster.wait_for_voters(&[0]).await;
        let is_created = cluster.client().set_if_revision("k", "v", 0).await.expect("it serves");
        assert_eq!(is_created.is_some(), name == "1.1");
        cluster.kill(0);
    }
}

#[tokio::test]
async fn a_flag_that_an_editor_has_changed_is_rejected_and_a_key_with_marks_is_not() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    at(addr, "set größe l’été").await.ok();
    at(addr, "del größe —prefix").await.says(2, "\"—prefix\" has a typographic dash (U+2014)");
    assert_eq!(at(addr, "get größe").await.ok(), "l’été");
    at(addr, "set «x» v").await.ok();
    assert_eq!(cluster.client().get("«x»").await.expect("it was written").value, "v");
    assert_eq!(at(addr, "get «x»").await.stdout, "v");
    run(&mut command(&format!("set --endpoints {addr} -- —prefix −5")), b"").await.ok();
    let mut get = command(&format!("get —prefix --endpoints {addr}"));
    assert_eq!(run(get.env("MOKV_VERBATIM", "1"), b"").await.ok(), "−5");
}

#[tokio::test]
async fn a_server_warns_about_a_mistyped_variable() {
    let dir = tempfile::tempdir().expect("a directory");
    // The server exits at once, because this machine does not have the address.
    let mut serve = command("serve --bind-addr 192.0.2.1:8401 --data-dir");
    let ran = run(serve.arg(dir.path()).env("MOKV_DATADIR", "/d"), b"").await;
    ran.says(1, "MOKV_DATADIR is ignored; did you mean MOKV_DATA_DIR?");
}

#[tokio::test]
async fn flags_may_come_first_lists_may_end_in_a_comma_and_variables_may_be_empty() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let mut txn = command(&format!("--endpoints {addr}, --timeout 1m30s txn"));
    txn.envs([("MOKV_CACERT", ""), ("MOKV_CERT", ""), ("MOKV_KEY", ""), ("MOKV_ENDPOINT", "a:1")]);
    let text = "\u{feff}# no comparison\r\n\r\nput a {\"x\":\"y\"}\r\n";
    run(&mut txn, text.as_bytes()).await.says(0, "did you mean MOKV_ENDPOINTS?");
    assert_eq!(cluster.client().get("a").await.expect("it was written").value, r#"{"x":"y"}"#);
    run(&mut command("get a --endpoints ,"), b"").await.says(2, "--endpoints is empty");
}

#[tokio::test]
async fn empty_endpoints_do_not_mean_this_machine() {
    let cluster = Cluster::start(1).await;
    let mut delete = command("delete k");
    run(delete.env("MOKV_ENDPOINTS", ""), b"").await.says(2, "MOKV_ENDPOINTS is empty");

    // A flag overrides the empty variable, and a command that contacts no cluster needs no
    // endpoints.
    run(delete.args(["--endpoints", &cluster.nodes[0].rpc_addr]), b"").await.ok();
    run(command("version").env("MOKV_ENDPOINTS", ""), b"").await.ok();

    let mut hook = command(&format!("pre-stop --endpoints {}", cluster.nodes[0].rpc_addr));
    hook.envs([("KUBERNETES_SERVICE_HOST", "127.0.0.1"), ("KUBERNETES_SERVICE_PORT", "1")]);
    run(hook.env("POD_NAMESPACE", ""), b"").await.says(2, "POD_NAMESPACE is not set");
}

#[tokio::test]
async fn advice_names_the_cluster_and_an_error_is_short_and_without_controls() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let rejected = at(addr, "remove unknown-member").await;
    rejected.says(3, &format!("`mokv servers --endpoints={addr}`"));

    let odd = format!("\x1b[2J{}", "x".repeat(100_000));
    for line in ["import ", "get k --cacert=", "remove ", "resume --data-dir=", "tls ca --dir="] {
        let mut odd = command(&format!("{line}{odd}"));
        let ran = run(odd.env("MOKV_ENDPOINTS", addr).current_dir(cluster.directory()), b"").await;
        assert!(ran.code != Some(0) && ran.stderr.len() < 2000, "{line}: {ran:?}");
        assert!(!ran.stderr.contains('\x1b'), "{line}: {ran:?}");
    }
}

#[tokio::test]
async fn a_closed_pipe_hides_no_failure() {
    let mut cluster = Cluster::start(1).await;
    cluster.add_node();
    let [addr, unstarted] = [0, 1].map(|node| &cluster.nodes[node].rpc_addr);
    for (line, code) in [
        (format!("status --endpoints {addr}"), 0),
        (format!("status --endpoints {addr},{unstarted}"), 1),
        (format!("lock l --endpoints {addr}"), 1),
        (format!("bench put --duration 1ns --yes --endpoints {addr}"), 1),
    ] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let status = command(&line).stdout(writer).status().await.expect("mokv can be started");
        assert_eq!(status.code(), Some(code), "{line}");
    }
}

#[tokio::test]
async fn tls_files_may_have_marks_and_comments_and_a_failed_handshake_names_its_cause() {
    let mut cluster = Cluster::empty();
    let [ours, other] =
        ["ours", "other"].map(|name| CertificateAuthority::new(name).expect("an authority"));
    cluster.settings =
        ClusterTlsFiles::new(&cluster, &ours).settings() + "tls-client-cert-auth: true\n";
    let dir = cluster.directory().join("tls");
    for path in ["ca.crt", "tls.crt", "tls.key", "gossip.key"].map(|name| dir.join(name)) {
        let text = fs::read_to_string(&path).expect("it was written").replace('\n', "\r\n");
        fs::write(path, format!("\u{feff}{text}# renewed in May")).expect("writable");
    }
    let (cert, key) = other.sign("user", &["user"]).expect("valid names");
    for (name, text) in [("other.crt", other.pem()), ("user.crt", cert), ("user.key", key)] {
        fs::write(dir.join(name), text).expect("writable");
    }
    let (cert, key) = ours.sign("user", &["user"]).expect("valid names");
    cluster.options.tls = Some(trusting(&[&ours]).identity(Identity::from_pem(cert, key)));
    let cluster = cluster.grow(1).await;
    let set = async |flags: &str| {
        let line = format!("set k v --endpoints {} {flags}", cluster.nodes[0].rpc_addr);
        run(command(&line).current_dir(&dir), b"").await
    };
    set("--cacert ca.crt --cert tls.crt --key tls.key --tls-server-name peer.mokv").await.ok();
    set("--cacert ca.crt --cert tls.crt --key user.key").await.says(1, "another key");
    set("--cacert tls.key").await.says(1, "tls.key: it has no certificate");
    for (flags, cause) in [
        ("-o plain", "requires TLS"),
        ("--cacert other.crt", "from another CA"),
        ("--cacert ca.crt --tls-server-name UnknownIssuer", "lacks this host"),
        ("--cacert ca.crt", "client certificate"),
        ("--cacert ca.crt --cert user.crt --key user.key", "client certificate"),
    ] {
        let ran = set(&format!("{flags} --timeout 500ms")).await;
        ran.says(4, "nothing was changed");
        ran.says(4, cause);
    }
}
