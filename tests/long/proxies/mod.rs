//! Runs the Rust client and etcd's Go client behind the proxies of docs/proxies.md: `make proxies`.
//!
//! Each client holds a lock, and works in rounds. In a round it writes one key concurrently under
//! the lock, reads the key, and waits for the events of those writes. A call may fail only after a
//! member has been frozen. The test fails on a lost or duplicated write or event, and on a lost
//! lock.

mod plain_keys;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use mokv::rpc::tls::certificates::CertificateAuthority;
use mokv_client::{
    Client, Options, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest, WatchError,
};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;
use mokv_test_support::scrape::pipelined;
use mokv_test_support::tls::{ClusterTlsFiles, trusting};
use rustix::process::Signal;
use tokio::task::JoinSet;

const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/proxies.md");
const NGINX_FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/proxies");
const KEY: &str = "rust";
const WRITERS: usize = 8;
const LOCK_TTL: Duration = Duration::from_secs(30);
const ROUND_PAUSE: Duration = Duration::from_millis(20);
/// A client counts as served once it has completed this many rounds in a row without a failure.
const GOOD_ROUNDS: usize = 10;
const RECOVERY_LIMIT: Duration = Duration::from_secs(90);

/// Returns HAProxy's configuration from the manual, which has a listing for plaintext and a diff
/// for TLS.
fn haproxy_configuration(has_tls: bool) -> String {
    let manual = fs::read_to_string(MANUAL).expect(MANUAL);
    let (_, section) = manual.split_once("## HAProxy\n").expect("the manual has this heading");
    let blocks = section.split("```").skip(1).step_by(2);
    let mut blocks = blocks.map(|it| it.trim_start_matches(char::is_alphabetic));
    let mut text = blocks.next().expect("the configuration").to_owned();
    let changes = blocks.next().expect("the changes for TLS").split("\n-").skip(1);
    for change in changes.filter(|_| has_tls) {
        let (old, new) = change.split_once("\n+").expect("each line is replaced");
        assert!(text.contains(old), "{old}");
        text = text.replace(old, &new.replace("\n+", "\n"));
    }
    text
}

/// Returns a file of `deploy/proxies`. With TLS, each group of `#tls` lines replaces the line above
/// it.
fn nginx_configuration(name: &str, has_tls: bool) -> String {
    let text = fs::read_to_string(format!("{NGINX_FILES}/{name}.conf")).expect(name);
    if !has_tls {
        return text;
    }

    let mut lines = Vec::new();
    let mut is_in_group = false;
    for line in text.lines() {
        let for_tls = line.trim_start().strip_prefix("#tls ");
        if for_tls.is_some() && !is_in_group {
            lines.pop();
        }
        is_in_group = for_tls.is_some();
        lines.push(for_tls.unwrap_or(line));
    }
    lines.join("\n")
}

/// Starts a cluster. With TLS, also writes the proxy's certificate, and returns the path of the
/// CA's certificate.
async fn start_cluster(size: usize, has_tls: bool) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::empty();
    let mut ca = PathBuf::new();
    if has_tls {
        let authority = CertificateAuthority::new("ca").expect("an authority");
        cluster.settings = ClusterTlsFiles::new(&cluster, &authority).settings();
        cluster.options.tls = Some(trusting(&[&authority]));
        ca = cluster.directory().join("tls/ca.crt");
        let (certificate, key) = authority.sign("proxy", &["127.0.0.1"]).expect("a valid name");
        fs::write(ca.with_file_name("proxy.pem"), certificate + &key).expect("it is writable");
    }
    (cluster.grow(size).await, ca)
}

/// Starts a proxy at `addr`, in front of three `members`. `name` is `HAProxy`, or the stem of an
/// nginx config file.
fn start_proxy(name: &str, addr: &str, members: &[String], cluster: &Cluster) -> Process {
    let has_tls = cluster.options.tls.is_some();
    let (program, text) = match name {
        "HAProxy" => ("haproxy", haproxy_configuration(has_tls)),
        _ => ("nginx", nginx_configuration(name, has_tls)),
    };
    let directory = cluster.directory();
    let mut command = Command::new(program);
    let mut text = text
        .replace("bind :2379", &format!("bind {addr}"))
        .replace("listen 2379", &format!("listen {addr}"))
        .replace("listen 8080", &format!("listen {addr}"))
        .replace("/etc/mokv", &directory.join("tls").to_string_lossy());
    for (number, member) in (1..).zip(members) {
        text = text.replace(&format!("10.0.0.{number}:8400"), member);
    }
    assert!(text.contains(addr) && !text.contains(":8400"), "an address is not the test's: {text}");
    let text = if program == "nginx" {
        command.args(["-e", "stderr", "-p", ".", "-c"]);
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let paths = paths.map(|it| format!("{it}_temp_path {it};")).concat();
        format!(
            "daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths} {text} }}"
        )
    } else {
        command.args(["-db", "-n", "400", "-f"]);
        text
    };
    fs::write(directory.join("proxy.conf"), text).expect("the test's directory is writable");
    Process::spawn(command.arg("proxy.conf").current_dir(directory), &directory.join("proxy.log"))
        .expect(name)
}

/// Runs rounds in an endless loop, and logs a line for each, as the Go client does.
async fn make_rounds(client: &Client, log: &RefCell<String>) {
    let lock = client.lock("rust-lock", LOCK_TTL).await.expect("it is free");
    let mut watch = client.watch(WatchCreateRequest::new(KEY)).await.expect("it serves");
    let mut seen = BTreeMap::new();
    let mut reached = 0;
    let rounds = async {
        for round in 0..u64::MAX {
            let write = |writer| {
                let client = client.clone();
                let value = format!("{round} {writer:1000}");
                let request =
                    TxnRequest::new().when(lock.fence()).then(PutRequest::new(KEY, value.clone()));
                async move { client.txn(request).await.map(|response| (value, response)) }
            };
            let writes = JoinSet::from_iter((0..WRITERS).map(write)).join_all().await;
            let read = client.get(KEY).await;
            for (value, response) in writes.iter().flatten() {
                assert!(response.succeeded, "the lock is lost");
                while reached < response.revision() {
                    let events = match watch.next().await {
                        Err(WatchError::Interrupted(_)) => continue,
                        events => events.expect("the watch goes on"),
                    };
                    for pair in events.into_iter().filter_map(|it| it.kv) {
                        reached = pair.mod_revision.cast_unsigned();
                        assert_eq!(seen.insert(pair.value, reached), None, "a write is repeated");
                        assert_eq!(pair.version, seen.len() as i64, "an event is lost");
                    }
                }
                assert_eq!(seen.get(value.as_bytes()), Some(&response.revision()));
                assert!(read.iter().all(|it| it.revision >= response.revision()), "a stale read");
            }
            let failure = writes.into_iter().find_map(Result::err).or(read.err());
            let line =
                failure.map_or("round ok\n".to_owned(), |it| format!("round failed: {it}\n"));
            log.borrow_mut().push_str(&line);
            tokio::time::sleep(ROUND_PAUSE).await;
        }
    };
    tokio::select! { () = rounds => {}, () = lock.lost(Duration::ZERO) => panic!("the lock is lost") }
}

struct Clients<'a> {
    go: Process,
    rust_log: &'a RefCell<String>,
}

impl Clients<'_> {
    /// Returns the outcomes of the rounds of the Rust client, and of the Go client.
    fn rounds(&mut self) -> [Vec<String>; 2] {
        assert!(self.go.exit_status().is_none(), "{}", self.go.output().replace("round ok\n", ""));
        [self.rust_log.borrow().clone(), self.go.output()].map(|log| {
            log.lines().filter_map(|it| it.strip_prefix("round ")).map(String::from).collect()
        })
    }

    fn failures(&mut self) -> Vec<String> {
        self.rounds().into_iter().flatten().filter(|it| it != "ok").collect()
    }

    async fn until_served(&mut self, when: &str) {
        let before = self.rounds().map(|it| it.len());
        for (client, name) in ["Rust", "Go"].into_iter().enumerate() {
            poll::until(
                &format!("the {name} client is served {when}"),
                RECOVERY_LIMIT,
                async || {
                    let rounds = self.rounds()[client].split_off(before[client]);
                    ensure(rounds.split(|it| it != "ok").any(|it| it.len() >= GOOD_ROUNDS), rounds)
                },
            )
            .await;
        }
    }
}

/// Reads through the proxy until it has used all members. Each read opens a new connection, because
/// HAProxy balances connections, not requests.
async fn until_all_are_used(connect: &impl Fn() -> Client, proxy: &mut Process) {
    let mut used = BTreeSet::new();
    poll::until("the proxy uses all members", READY_LIMIT, async || {
        assert!(proxy.exit_status().is_none(), "{}", proxy.output());
        let read = connect().range(RangeRequest::new(KEY)).await;
        used.extend(read.iter().filter_map(|it| Some(it.header?.member_id)));
        ensure(used.len() == 3, read.err())
    })
    .await;
}

async fn test(name: &str, has_tls: bool) {
    let (mut cluster, ca) = start_cluster(3, has_tls).await;
    let members = Vec::from_iter(cluster.nodes.iter().map(|node| node.rpc_addr.clone()));
    let addr = format!("127.0.0.1:{}", free_ports(1)[0]);
    let mut proxy = start_proxy(name, &addr, &members, &cluster);
    let options = Options { discover: false, ..cluster.options.clone() };
    let connect = || Client::new([&addr], options.clone()).expect("the address is well formed");
    let client = connect();
    until_all_are_used(&connect, &mut proxy).await;
    let mut go =
        Command::new(env::var("ETCD_TESTS").expect("`make proxies` sets it") + "/restarts");
    let go =
        Process::spawn(go.args(["behind", &addr]).arg(ca), &cluster.directory().join("go.log"));
    let rust_log = &RefCell::default();
    let mut clients = Clients { go: go.expect("it is built"), rust_log };
    let disturb = async {
        clients.until_served("at the start").await;
        let mut pipelined_calls = 0;
        for member in 0..3 {
            pipelined_calls += pipelined(&cluster, member).await;
            cluster.stop(member, Signal::TERM).await;
            clients.until_served("while a member is down").await;
            cluster.start_node(member);
            cluster.wait_until_ready().await;
            until_all_are_used(&connect, &mut proxy).await;
        }
        assert!(pipelined_calls > 0);
        assert_eq!(clients.failures(), [""; 0], "calls have failed in the rolling restart");
        // Freeze each member once, to cover the leader and the member of each stream.
        for member in 0..3 {
            cluster.signal(member, Signal::STOP);
            clients.until_served("while a member is frozen").await;
            cluster.signal(member, Signal::CONT);
            cluster.wait_until_ready().await;
            until_all_are_used(&connect, &mut proxy).await;
        }
        clients.until_served("at the end").await;
    };
    tokio::select! { () = disturb => {}, () = make_rounds(&client, rust_log) => unreachable!("it has no end") }
    let failed = clients.failures().len();
    let all = clients.rounds().concat().len();
    println!("{name}, TLS {has_tls}: a call failed in {failed} of {all} rounds");
}

#[tokio::test]
#[ignore = "needs HAProxy and etcd's client: make proxies"]
async fn haproxy_in_plaintext() {
    test("HAProxy", false).await;
}

#[tokio::test]
#[ignore = "needs HAProxy and etcd's client: make proxies"]
async fn haproxy_with_tls() {
    test("HAProxy", true).await;
}

#[tokio::test]
#[ignore = "needs nginx and etcd's client: make proxies"]
async fn nginx_in_plaintext() {
    test("nginx", false).await;
}

#[tokio::test]
#[ignore = "needs nginx and etcd's client: make proxies"]
async fn nginx_with_tls() {
    test("nginx", true).await;
}
