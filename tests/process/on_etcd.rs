//! Runs the `mokv` commands for keys against etcd 3.7 and 3.4, directly and through etcd's gRPC
//! proxy. `make archive` provides those programs.

use std::assert_matches;
use std::path::Path;
use std::process::Command;

use mokv_client::{Client, Options};
use mokv_test_support::cli::{self, at, command};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;

/// The environment variables that have the paths of the etcd executables.
const RELEASES: [&str; 2] = ["ETCD", "ETCD_3_4"];

/// Starts a release of etcd, and waits until it serves at `addr`.
async fn start(release: &str, dir: &Path, addr: &str, line: &str) -> Process {
    let mut etcd = Command::new(std::env::var_os(release).expect("`make archive` sets it"));
    etcd.args(line.split(' ')).env_clear().current_dir(dir);
    let process = Process::spawn(&mut etcd, &dir.join(format!("{addr}.log"))).expect("it starts");

    poll::until("etcd serves", READY_LIMIT, async || {
        let ran = at(addr, "list").await;
        ensure(ran.code == Some(0), ran)
    })
    .await;
    process
}

async fn start_member(release: &str, dir: &Path) -> (Process, String) {
    let ports = free_ports(2);
    let [addr, peer] = [0, 1].map(|number| format!("127.0.0.1:{}", ports[number]));
    let line = format!(
        "--data-dir {release} --listen-client-urls http://{addr} --advertise-client-urls http://{addr} \
         --listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{peer} --initial-cluster default=http://{peer}"
    );
    (start(release, dir, &addr, &line).await, addr)
}

async fn start_proxy(release: &str, dir: &Path, member: &str) -> (Process, String) {
    let addr = format!("127.0.0.1:{}", free_ports(1)[0]);
    let line = format!(
        "grpc-proxy start --endpoints {member} --listen-addr {addr} --advertise-client-url {addr}"
    );
    (start(release, dir, &addr, &line).await, addr)
}

/// Runs the commands on keys that begin with `prefix`.
async fn use_keys(addr: &str, prefix: &str) {
    let run = async |line: &str| at(addr, &line.replace('@', prefix)).await;
    run("get @a").await.says(3, "no value");
    assert_eq!(run("set @a 1").await.ok(), "OK\n");
    assert_eq!(run("incr @a").await.ok(), "2\n");
    run("incr @a --max 2").await.says(1, "adding 1 to 2 is out of bounds");
    for line in ["incr @a --ttl 1h", "incr @a --idempotency-key id", "get @a --renew"] {
        run(line).await.says(1, "only mökv has this operation");
    }
    assert_eq!(run("get @a").await.ok(), "2");
    run("set @b 1 --ttl 1h").await.ok();
    assert_matches!(run("ttl @b").await.ok().trim().parse(), Ok(3000..=3600));
    run("delete @b").await.ok();
    run("delete @b").await.says(0, "no such key");

    run("set leased 1 --ttl 1h").await.ok();
    for (value, text) in [(1, "still expire"), (2, "has lost its lease")] {
        let line = format!(r#"{{"key":"leased","value":"{value}"}}"#);
        let mut import = command(&format!("import --endpoints {addr}"));
        cli::run(&mut import, line.as_bytes()).await.says(0, text);
    }

    let mut txn = command(&format!("txn --endpoints {addr}"));
    assert_eq!(cli::run(&mut txn, b"\nput other 1\n").await.ok(), "SUCCESS\nOK\n");
    assert_eq!(run("list @").await.ok(), format!("{prefix}a\t2\n"));
    assert_eq!(run("get @a --stale").await.ok(), "2");

    // The cluster's latest revision changed none of these keys, so the commands must end without an
    // event at that revision.
    for (line, count) in [("history @a", 2), ("history @b", 2), ("undo --list --prefix @", 4)] {
        assert_eq!(run(line).await.ok().lines().count(), count, "{line} with {prefix}");
    }
    run("history @c").await.says(3, "no version");
    run("check").await.ok();

    let client = Client::new([addr], Options::default()).expect("it is well formed");
    let keys = (0..300).map(|number| format!("{prefix}{}", ["a", "b", "c"][number % 3]));
    let values = client.get_many(keys).await.expect("it serves");
    assert!(values.iter().map(Option::is_some).eq((0..300).map(|number| number % 3 == 0)));

    let put = client.set("other", "2").await.expect("it serves");
    let deleted = client.delete("other").await.expect("it serves");
    assert_eq!((deleted.revision, deleted.had_value), (put + 1, true));

    // Compact at the delete, so that the compacted revision has no event left.
    client.compact(deleted.revision).await.expect("it serves");
    assert_eq!(run("history @a").await.ok().lines().count(), 1, "{prefix}");
    run("history @b").await.says(3, "no version");
}

#[tokio::test]
#[ignore = "needs etcd; `make archive` runs it"]
async fn the_commands_for_keys_work_on_etcd_and_behind_its_proxy() {
    for release in RELEASES {
        let cluster = Cluster::empty();
        let (_member, addr) = start_member(release, cluster.directory()).await;
        use_keys(&addr, "direct/").await;
        at(&addr, "top").await.says(1, "does not work on etcd");
        at(&addr, "status").await.says(4, "does not work on etcd");

        let (_proxy, proxy) = start_proxy(release, cluster.directory(), &addr).await;
        use_keys(&proxy, "proxied/").await;
    }
}

#[tokio::test]
#[ignore = "needs etcd; `make archive` runs it"]
async fn the_commands_for_keys_work_behind_a_proxy_of_etcd_in_front_of_mokv() {
    let cluster = Cluster::start(1).await;
    for release in RELEASES {
        let (_proxy, proxy) =
            start_proxy(release, cluster.directory(), &cluster.nodes[0].rpc_addr).await;
        use_keys(&proxy, &format!("{release}/")).await;
    }
}
