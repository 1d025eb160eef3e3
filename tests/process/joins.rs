//! Tests which servers a cluster with access control admits, and when an empty server must not
//! bootstrap a cluster.

use std::fs;
use std::path::Path;

use mokv_test_support::auth::{self, PASSWORD};
use mokv_test_support::cli::{self, CommandResult, FAILED};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::machine::{Machine, until_logged, until_ready};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::site::{EtcdFlagsSite, url};
use rustix::process::Signal;

const SECRET: &str = "the-secret-value";

/// Starts a cluster in which only the first member has `bootstrap`, and no seeds, as users of the
/// earlier Go implementation do. Then writes `SECRET` and enables access control.
async fn start_with_auth(size: usize, settings: &str) -> Cluster {
    let (cluster, addr) = auth::start(size, settings).await;
    cli::at(&addr, &format!("set secret {SECRET}")).await.ok();
    auth::enable(&addr).await;
    cluster
}

async fn as_root(addr: &str, line: &str) -> CommandResult {
    cli::at(addr, &format!("{line} --user root:{PASSWORD}")).await
}

async fn until_output(cluster: &Cluster, number: usize, text: &str) {
    poll::until(text, READY_LIMIT, async || {
        let output = cluster.nodes[number].output();
        ensure(output.contains(text), output)
    })
    .await;
}

async fn until_status(addr: &str, text: &str) {
    poll::until(text, READY_LIMIT, async || {
        let CommandResult { stdout, stderr, .. } = cli::at(addr, "status --timeout 2s").await;
        let output = stdout + &stderr;
        ensure(output.contains(text), output)
    })
    .await;
}

fn has_secret(dir: &Path) -> bool {
    let files = fs::read_dir(dir).expect("it exists").flatten();
    let mut contents = files.filter_map(|file| fs::read(file.path()).ok());
    contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(SECRET))
}

/// Sets the seeds of member `number` to the members in `seeds`, and keeps its other settings.
fn set_seeds(cluster: &Cluster, number: usize, seeds: &[usize], more: &str) {
    let path = &cluster.nodes[number].config;
    let config = fs::read_to_string(path).expect("it was written");
    let is_kept =
        |line: &&str| !["start-join", "  - ", "bootstrap"].iter().any(|it| line.starts_with(it));
    let kept = Vec::from_iter(config.lines().filter(is_kept)).join("\n");

    let seeds =
        Vec::from_iter(seeds.iter().map(|seed| &*cluster.nodes[*seed].gossip_addr)).join(", ");
    fs::write(path, format!("{kept}\nstart-join-addrs: [{seeds}]\n{more}"))
        .expect("it can be written");
}

#[tokio::test]
async fn a_new_server_gets_no_keys_until_root_adds_it() {
    let mut cluster = start_with_auth(2, "").await;
    let leader = cluster.leader().await;
    let new = cluster.add_node();
    let addr = cluster.nodes[0].rpc_addr.clone();
    let peer = cluster.nodes[new].gossip_addr.clone();
    let (add, cancel) = (format!("member add {peer}"), format!("member add {peer} --cancel"));

    // The command is idempotent, because a script may repeat it.
    as_root(&addr, &add).await.ok();
    as_root(&addr, &add).await.ok();
    as_root(&addr, &cancel).await.ok();
    as_root(&addr, &cancel).await.says(FAILED, "no `member add` has named");
    assert_ne!(cli::at(&addr, &format!("{add} --user alice:{PASSWORD}")).await.code, Some(0));

    // The new server must learn why it is rejected, although its only seed is a follower.
    set_seeds(&cluster, new, &[1 - leader], "");
    cluster.start_node(new);
    let remedy = format!("`mokv {add}`");
    until_status(&cluster.nodes[new].rpc_addr, &remedy).await;
    until_output(&cluster, new, &remedy).await;
    until_output(&cluster, leader, &remedy).await;
    assert!(!has_secret(&cluster.nodes[new].data_dir));

    as_root(&addr, &add).await.ok();
    cluster.wait_until_ready().await;
    assert!(has_secret(&cluster.nodes[new].data_dir));

    as_root(&addr, &add).await.ok();
    as_root(&addr, &cancel).await.says(FAILED, "has joined at that address");
}

#[tokio::test]
async fn members_with_access_control_restart_and_replace_a_disk_without_a_command() {
    let mut cluster = start_with_auth(3, "").await;
    for number in 0..3 {
        cluster.stop(number, Signal::TERM).await;
    }

    fs::remove_dir_all(&cluster.nodes[2].data_dir).expect("it can be emptied");
    (0..3).rev().for_each(|number| cluster.start_node(number));
    cluster.wait_until_ready().await;
    assert_eq!(as_root(&cluster.nodes[2].rpc_addr, "get secret").await.ok().trim(), SECRET);
}

#[tokio::test]
async fn a_seed_of_the_leader_joins_without_a_command() {
    let mut cluster = start_with_auth(1, "").await;
    let new = cluster.add_node();
    cluster.kill(0);
    set_seeds(&cluster, 0, &[new], "bootstrap: true\n");

    (0..2).for_each(|number| cluster.start_node(number));
    cluster.wait_until_ready().await;
    assert!(has_secret(&cluster.nodes[new].data_dir));
}

#[tokio::test]
async fn any_server_joins_with_open_joins() {
    let mut cluster = start_with_auth(1, "open-joins: true\n").await;
    let new = cluster.add_node();
    cluster.start_node(new);
    cluster.wait_until_ready().await;
}

#[tokio::test]
async fn a_server_with_a_certificate_joins_without_a_command() {
    let machine = Machine::new();
    machine.sign("peer", "localhost");
    let clients = free_ports(2);
    let peers = free_ports(2);
    let start = |number: usize| {
        let members = (0..=number).map(|it| format!("m{it}=https://localhost:{}", peers[it]));
        let flags = format!(
            "--listen-client-urls http://127.0.0.1:{} --listen-peer-urls https://localhost:{} --initial-cluster {} \
             --peer-cert-file peer.crt --peer-key-file peer.key --peer-trusted-ca-file peer-ca.crt --bcrypt-cost 4",
            clients[number],
            peers[number],
            Vec::from_iter(members).join(",")
        );
        machine.start(&format!("m{number}"), &flags)
    };

    let first = start(0);
    let addr = format!("127.0.0.1:{}", clients[0]);
    until_ready(&first).await;
    auth::add_users(&addr).await;
    auth::enable(&addr).await;
    until_ready(&start(1)).await;
}

#[tokio::test]
async fn a_server_with_the_flags_of_etcd_that_lists_all_voters_needs_member_add() {
    let mut site = EtcdFlagsSite::bootstrap("a", "--bcrypt-cost 4").await;
    auth::add_users(&site.addr('a')).await;
    auth::enable(&site.addr('a')).await;

    site.start('b', "ab", "");
    let add = format!("member add {}", url('b'));
    until_status(&site.addr('b'), &add).await;
    as_root(&site.addr('a'), &add).await.ok();
    site.until_ready("b").await;
}

#[tokio::test]
async fn bootstrap_waits_for_unreachable_seeds_and_joins_their_cluster() {
    let mut cluster = Cluster::start(3).await;
    cli::at(&cluster.nodes[0].rpc_addr, "set kept yes").await.ok();
    assert!(cluster.nodes[0].output().contains("bootstrap is still set"));
    cluster.kill_all();

    set_seeds(&cluster, 0, &[0, 1, 2], "bootstrap: true\n");
    fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("it can be emptied");
    fs::remove_file(&cluster.nodes[0].log).expect("it has logged");
    let mut doctor = cli::command("doctor --config-file");
    let report = cli::run(doctor.arg(&cluster.nodes[0].config), b"").await.ok();
    assert!(report.contains("once every seed has answered"), "{report}");

    cluster.start_node(0);
    let mut silent = [1, 2].map(|number| cluster.nodes[number].gossip_addr.clone());
    silent.sort();
    until_output(&cluster, 0, &format!("no answer from {}", silent.join(", "))).await;

    (1..3).for_each(|number| cluster.start_node(number));
    cluster.wait_until_ready().await;
    assert_eq!(cli::at(&cluster.nodes[0].rpc_addr, "get kept").await.ok().trim(), "yes");
    assert!(!cluster.nodes[0].output().contains("bootstrap is still set"));
}

#[tokio::test]
async fn servers_that_all_have_bootstrap_and_seeds_form_one_cluster() {
    let mut cluster = Cluster::empty();
    let all = [(); 3].map(|()| cluster.add_node());
    for number in all {
        set_seeds(&cluster, number, &all, "bootstrap: true\n");
        cluster.start_node(number);
    }
    cluster.wait_for_voters(&all).await;
}

/// Returns the flags of the server `b` without the `--initial-*` flags, which some tools drop after
/// the first start.
fn remaining_flags(site: &EtcdFlagsSite) -> String {
    format!("--listen-client-urls http://{} --listen-peer-urls {}", site.addr('b'), url('b'))
}

#[tokio::test]
async fn a_server_that_was_started_to_join_still_joins_without_its_initial_flags() {
    let mut site = EtcdFlagsSite::bootstrap("a", "").await;
    site.put('a', "lock", "taken");
    cli::at(&site.addr('a'), &format!("member add {}", url('b'))).await.ok();
    site.servers.remove(&'a');

    site.start('b', "ab", "--initial-cluster-state existing");
    until_status(&site.addr('b'), "joining").await;
    site.servers.remove(&'b');

    let flags = remaining_flags(&site);
    let report = site.run(&format!("doctor etcd --name b {flags}")).await.ok();
    assert!(report.contains("was told to join, and founds none"), "{report}");
    let server = site.machine.start("b", &flags);
    until_logged(&server, "told this server to join a cluster").await;

    site.start('a', "a", "");
    until_ready(&server).await;
    assert_eq!(site.get('b', "lock", 0), "taken");

    drop(server);
    until_ready(&site.machine.start("b", &flags)).await;
    assert!(!site.member_dir('b').join("joining").exists());
}

#[tokio::test]
async fn a_first_member_wrongly_configured_to_join_bootstraps_once_that_is_corrected() {
    for correction in
        ["--initial-cluster-state new".to_owned(), format!("--initial-cluster b={}", url('b'))]
    {
        let mut site = EtcdFlagsSite::new();
        site.start('b', "b", "--initial-cluster-state existing");
        until_status(&site.addr('b'), "joining").await;
        site.servers.remove(&'b');
        assert!(site.member_dir('b').join("joining").exists());

        let server = site.machine.start("b", &format!("{} {correction}", remaining_flags(&site)));
        until_ready(&server).await;
        site.put('b', "key", "value");
    }
}
