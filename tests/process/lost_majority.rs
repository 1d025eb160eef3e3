//! Tests `mokv recover`, the forced recovery of a cluster that has lost its majority, on real
//! servers.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Stdio;

use mokv::server::certificates::CertificateAuthority;
use mokv_test_support::backup::revision_by_clock;
use mokv_test_support::cli::{self, CommandResult, FAILED};
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::files;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::site::{EtcdFlagsSite, url};
use mokv_test_support::tls::{ClusterTlsFiles, trusting};
use serde_json::{Value, json};

async fn recover(cluster: &Cluster, number: usize, flags: &str) -> CommandResult {
    let line = format!("recover --config-file={} {flags}", cluster.nodes[number].config.display());
    cli::run(&mut cli::command(&line), b"").await
}

#[tokio::test]
async fn a_restarted_standby_with_tls_is_recovered_and_the_old_voter_rejoins() {
    let mut cluster = Cluster::empty();
    let authority = CertificateAuthority::new("authority").unwrap();
    cluster.settings = ClusterTlsFiles::new(&cluster, &authority).settings();
    cluster.options.tls = Some(trusting(&[&authority]));
    let mut cluster = cluster.grow(1).await;
    cluster.settings += "non-voter: true\n";
    let standby = cluster.add_node();
    cluster.start_node(standby);
    cluster.wait_until_ready().await;
    client_of(&cluster, standby).set("kept", "yes").await.unwrap();
    recover(&cluster, standby, "--yes --lost=node-0").await.says(FAILED, "has a leader");

    cluster.kill_all();
    let rejected = recover(&cluster, 0, "--rejoin").await;
    rejected.says(
        FAILED,
        &format!("at {}, so nothing was changed", cluster.nodes[standby].gossip_addr),
    );
    rejected.says(FAILED, "add that to --start-join-addrs");
    cluster.start_node(standby);
    recover(&cluster, standby, "--yes").await.says(2, "--yes needs --lost");
    recover(&cluster, standby, "--yes --lost=node-7")
        .await
        .says(FAILED, "exactly the silent members, node-0");
    let earliest = revision_by_clock();
    let output = recover(&cluster, standby, "--yes --lost=node-0").await.ok();
    assert!(output.contains("its revision:     unknown\n"), "{output}");

    recover(&cluster, 0, "--rejoin").await.ok();
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    let status = cluster.status(0).await.unwrap();
    assert_eq!(status.keys, 1);
    assert!((earliest..=revision_by_clock()).contains(&status.revision), "{status:?}");
    let said = format!("node-1 leads a new cluster, at revision {}.", status.revision);
    assert!(output.contains(&said), "{output}");
}

#[tokio::test]
async fn a_survivor_that_could_not_start_again_keeps_running() {
    let mut cluster = Cluster::empty();
    let authority = CertificateAuthority::new("authority").unwrap();
    let certificates = ClusterTlsFiles::new(&cluster, &authority);
    cluster.settings = certificates.settings();
    cluster.options.tls = Some(trusting(&[&authority]));
    let mut cluster = cluster.grow(3).await;
    for value in ["first value", "second value"] {
        client_of(&cluster, 0).set("kept", value).await.unwrap();
    }
    [1, 2].into_iter().for_each(|number| cluster.kill(number));

    let config = &cluster.nodes[0].config;
    let dir = &cluster.nodes[0].data_dir;
    let line = format!("recover --data-dir={}", dir.display());
    let run =
        async |flags: &str| cli::run(&mut cli::command(&format!("{line} {flags}")), b"").await;
    poll::until("it has a plan", READY_LIMIT, async || {
        let ran = run("--dry-run").await;
        ensure(ran.code == Some(0), ran.stderr)
    })
    .await;
    let recover = async || run("--yes --lost=node-1,node-2").await;

    let sound = fs::read_to_string(config).unwrap();
    fs::write(config, format!("{sound}non-votre: false\n")).unwrap();
    recover().await.says(FAILED, "unknown key non-votre");

    // No machine has an address of 192.0.2.0/24 (RFC 5737).
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = format!("rpc-port: {}", other.local_addr().unwrap().port());
    let missing = format!("audit-log: {}", dir.join("missing/audit.log").display());
    for (setting, problem) in [
        ("bind-addr: 192.0.2.1:8401", "set listen-ip"),
        ("listen-ip: 192.0.2.1", "is not an address of this machine"),
        ("data-dir: elsewhere", "now name the data directory elsewhere"),
        (&taken, "is in use by another process"),
        (&missing, "give a file that can be written"),
    ] {
        let (key, _) = setting.split_once(' ').unwrap();
        let others = Vec::from_iter(sound.lines().filter(|line| !line.starts_with(key)));
        fs::write(config, format!("{}\n{setting}\n", others.join("\n"))).unwrap();
        recover().await.says(FAILED, problem);
    }

    // The member's own ports do not count as taken, even at another address, because its restart
    // frees them.
    fs::write(config, format!("{sound}listen-ip: 0.0.0.0\n")).unwrap();
    run("--dry-run").await.ok();
    fs::write(config, sound).unwrap();

    certificates.write("tls.key", "");
    recover().await.says(FAILED, "tls.key");
    certificates.sign(&authority);

    let log = dir.join("wal-0000000000000001");
    let offset = fs::read(&log).unwrap().windows(11).position(|bytes| bytes == b"first value");
    files::flip(&log, offset.unwrap() as u64);
    recover().await.says(FAILED, "Keep it running, save its data");
    assert_eq!(cluster.status(0).await.unwrap().keys, 1);
}

/// The command's end of the Unix socket between `mokv recover` and a member. It stands in for the
/// command, so that the test can stop at any step.
struct RecoverConnection(BufReader<UnixStream>);

impl RecoverConnection {
    fn call(&mut self, request: &Value) -> Value {
        writeln!(self.0.get_mut(), "{request}").unwrap();
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }
}

#[tokio::test]
async fn an_order_is_checked_again_and_ends_with_its_command() {
    let mut cluster = Cluster::start(2).await;
    let old = cluster.status(0).await.unwrap().cluster_id;
    cluster.kill(1);

    // Bind the socket through a descriptor of its directory, because its full path may exceed the
    // length limit for Unix sockets.
    let dir = File::open(&cluster.nodes[0].data_dir).unwrap();
    let listener = UnixListener::bind(format!("/proc/self/fd/{}/recover.sock", dir.as_raw_fd()));
    let mut command = RecoverConnection(BufReader::new(listener.unwrap().accept().unwrap().0));
    let log = poll::until("it has a plan", READY_LIMIT, async || {
        let reply = command.call(&json!("Plan"));
        reply.pointer("/Ok/log").cloned().ok_or(reply)
    })
    .await;
    let order = json!({ "Execute": { "log": log, "bump": 1 } });

    let config = &cluster.nodes[0].config;
    let sound = fs::read_to_string(config).unwrap();
    fs::write(config, format!("{sound}non-votre: false\n")).unwrap();
    assert!(command.call(&order).to_string().contains("unknown key non-votre"));
    fs::write(config, sound).unwrap();

    // Nothing listens on the command's socket any more, as if the command had given up. The member
    // must cancel the recovery.
    assert_eq!(command.call(&order), json!({ "Ok": null }));
    poll::until("the order is cancelled", READY_LIMIT, async || {
        let output = cluster.nodes[0].output();
        ensure(output.contains("its order is cancelled"), output)
    })
    .await;

    cluster.start_node(1);
    cluster.wait_until_ready().await;
    assert_eq!(cluster.status(0).await.unwrap().cluster_id, old);
}

#[tokio::test]
async fn a_survivor_with_etcds_flags_and_a_long_path_is_recovered_after_a_killed_command() {
    let mut site = EtcdFlagsSite::new();
    let dir = site.machine.path().join("long".repeat(40));
    let data_dir = format!("--data-dir={}", dir.display());
    site.start('a', "abc", &data_dir);
    "bc".chars().for_each(|name| site.start(name, "abc", ""));
    site.until_voters("abc").await;
    ["old", "new"].into_iter().for_each(|value| site.put('a', "kept", value));
    site.servers.retain(|name, _| *name == 'a');

    let line = format!("recover {data_dir}");
    let socket = dir.join("recover.sock");
    let mut asking = cli::command(&line).stdin(Stdio::piped()).spawn().unwrap();
    poll::until("it has a socket", READY_LIMIT, async || ensure(socket.exists(), "none")).await;
    assert_eq!(fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o600);
    site.run(&line).await.says(FAILED, "another `mokv recover` runs");
    asking.kill().await.unwrap();
    poll::until("the socket goes", READY_LIMIT, async || ensure(!socket.exists(), "it stays"))
        .await;

    // The member makes a plan only after it has lacked a majority for longer than the election
    // timeout, which grows on a busy machine.
    poll::until("it has a plan", READY_LIMIT, async || {
        let ran = site.run(&format!("{line} --dry-run")).await;
        ensure(ran.stdout.contains("silent members:   b,c"), ran.stderr)
    })
    .await;
    let output = cli::run(cli::command(&line).env("MOKV_BOOTSTRAP_EXPECT", "3"), b"y\n").await.ok();
    assert!(output.contains("etcdctl member add") && !socket.exists(), "{output}");
    assert!(output.contains("its revision:     3\n"), "{output}");
    assert_eq!(site.get('a', "kept", 0), "new");
    assert!(site.get('a', "kept", 3).contains("compacted"));

    site.start('b', "abc", "");
    assert!(site.until_exit('b').await.1.contains("mokv recover --rejoin"));
    site.run("recover --data-dir=b.etcd").await.says(FAILED, "repeat this command with --rejoin");
    site.run("recover --rejoin --data-dir=none")
        .await
        .says(FAILED, "Give the member's --config-file");

    fs::write(site.machine.path().join("etcd.yaml"), "name: b\n").unwrap();
    site.run("recover --rejoin --config-file=etcd.yaml").await.says(2, "etcd --config-file=FILE");
    let output = site.run("recover --rejoin etcd --config-file=etcd.yaml").await.ok();
    assert!(output.contains("member add"), "{output}");
    site.ok('a', "cluster/member/add", &json!({ "peerURLs": [url('b')] }));
    site.start('b', "abc", "");
    site.until_voters("ab").await;
    assert_eq!(site.get('b', "kept", 0), "new");
}
