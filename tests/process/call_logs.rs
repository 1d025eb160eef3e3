//! Tests the slow-call log and the audit log, which show an operator which calls are slow and who
//! has changed what.

use std::fs;
use std::time::Duration;

use mokv::proto::etcdserverpb::{CompactionRequest, RangeRequest};
use mokv_client::{Client, Credentials, Options};
use mokv_test_support::auth::{self, PASSWORD};
use mokv_test_support::cli;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::machine::{self, Machine, until_logged};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::scrape::http_get;
use mokv_test_support::wire;
use rustix::process::Signal;
use serde_json::Value;

#[tokio::test]
async fn the_audit_log_names_who_deleted_a_prefix_and_follows_a_rotation() {
    let directory = tempfile::tempdir().expect("a directory");
    let [path, rotated] = ["audit.log", "audit.log.1"].map(|name| directory.path().join(name));
    let (mut cluster, addr) = auth::start(1, &format!("audit-log: {}\n", path.display())).await;
    auth::enable(&addr).await;
    let client = Client::new([&addr], Options::default()).expect("the address is well formed");
    let alice = client.with_credentials(Credentials::new("alice", PASSWORD));
    for key in ["app/1", "app/\u{202e}\n"] {
        alice.set(key, "a secret value").await.expect("alice may write");
    }
    alice.get("other").await.expect_err("alice may not read it");
    alice.top().await.expect_err("alice is not root");
    let lines_with = async |path: &std::path::Path, text: &str| {
        poll::until(text, READY_LIMIT, async || {
            let all = fs::read_to_string(path).unwrap_or_default();
            ensure(all.contains(text) && all.ends_with('\n'), all.clone()).map(|()| all)
        })
        .await
    };
    let text = lines_with(&path, "\"Top\"").await;
    assert!(["secret", PASSWORD, "\u{202e}"].iter().all(|it| !text.contains(it)), "{text}");
    let brief = |line: &str| {
        let it: Value = line.parse().expect("it is JSON");
        assert!(it["client"].as_str().is_some_and(|it| it.starts_with("127.0.0.1:")), "{it}");
        format!("{} {} {} {}", it["user"], it["method"], it["keys"][0]["key"], it["outcome"])
            .replace('"', "")
    };
    assert_eq!(
        Vec::from_iter(text.lines().map(brief).skip_while(|it| !it.contains("AuthEnable"))),
        [
            "null AuthEnable null ok",
            "null Authenticate null ok",
            "alice Set app/1 ok",
            "alice Set app/\u{202e}\\n ok",
            "alice Get other refused",
            "alice Top null refused"
        ]
    );

    fs::rename(&path, &rotated).expect("it can be renamed");
    cluster.signal(0, Signal::HUP);
    alice.delete_prefix("app/").await.expect("alice may delete");
    let line: Value = lines_with(&path, "app0").await.parse().expect("it is one line");
    assert_eq!((&line["user"], &line["deleted"]), (&"alice".into(), &2.into()));
    let undo =
        format!("undo --revision {} --prefix app/ --yes --user alice:{PASSWORD}", line["revision"]);
    cli::at(&addr, &undo).await.says(0, "put back 2 keys");
}

#[tokio::test]
async fn the_audit_logs_have_one_line_for_an_expired_lease_also_after_a_restart() {
    let mut cluster = Cluster::empty().with_long_timeouts();
    let path = cluster.directory().join("audit.log");
    cluster.settings = format!("audit-log: {}\n", path.display());
    let mut cluster = cluster.grow(3).await;
    let expiries_until = async |text: &str| {
        let read = async || {
            fs::read_to_string(&path)
                .ok()
                .filter(|it| it.contains(text) && it.ends_with('\n'))
                .ok_or("no such line")
        };
        let all = poll::until(text, READY_LIMIT, read).await;
        let lines = all.lines().map(|line| line.parse::<Value>().expect("it is JSON"));
        Vec::from_iter(lines.filter(|line| line["method"] == "LeaseExpiry"))
    };
    let client = cluster.client();
    let lease = client.grant(Duration::from_secs(2)).await.expect("it serves");
    let renewals = client.keep_alive(lease);
    let put = client.set_with_lease("session", "", lease.id).await.expect("the lease exists");
    drop(renewals);
    let line = expiries_until("LeaseExpiry").await.remove(0);
    assert_eq!(line["about"]["lease"], format!("{:x}", lease.id));
    assert!(line["keys"][0]["key"] == "session" && line["revision"] == put + 1, "{line}");
    cluster.kill_all();
    (0..3).for_each(|number| cluster.start_node(number));
    cluster.wait_until_ready().await;
    cluster.client().set("restarted", "").await.expect("it serves");
    assert_eq!(expiries_until("restarted").await, [line]);
}

#[tokio::test]
async fn a_full_or_stalled_audit_log_delays_no_call_and_a_wrong_path_is_rejected() {
    let directory = tempfile::tempdir().expect("a directory");
    let pipe = directory.path().join("pipe");
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).expect("a pipe can be made");
    let _unread = fs::File::options().read(true).write(true).open(&pipe).expect("it opens");
    for path in ["/dev/full".as_ref(), pipe.as_path()] {
        let mut cluster = Cluster::empty();
        cluster.settings = format!("audit-log: {}\n", path.display());
        let cluster = cluster.grow(1).await;
        let client = cluster.client();
        let key = "\x01".repeat(4_000);
        poll::until("lines are dropped", READY_LIMIT, async || {
            for _ in 0..100 {
                client.set(&key, "").await.expect("it is written");
            }
            let metrics = http_get(&cluster.nodes[0].metrics_addr, "/metrics").await;
            let count =
                metrics.lines().find_map(|it| it.strip_prefix("mokv_audit_lines_dropped_total "));
            ensure(count.is_some_and(|it| it != "0"), count.map(str::to_owned))
        })
        .await;
    }
    let [rpc, peer, metrics] = free_ports(3)[..] else { panic!("three ports") };
    let ports = format!("--rpc-port {rpc} --bind-addr 127.0.0.1:{peer} --metrics-port {metrics}");
    let mut command = cli::command(&format!("--data-dir data --audit-log no/such/file {ports}"));
    let rejected = cli::run(command.current_dir(directory.path()), b"").await;
    rejected.says(1, "audit-log: no/such/file: No such file");
}

#[tokio::test]
async fn slow_calls_have_keys_only_under_the_flags_of_etcd_and_changes_of_users_are_logged() {
    for (more, has_keys) in [("", true), ("--log-keys=false --log-level warn", false)] {
        let machine = Machine::new();
        let ports = free_ports(2);
        let addr = format!("127.0.0.1:{}", ports[0]);
        let peer = ports[1];
        let flags = format!(
            "--listen-client-urls http://{addr} --listen-peer-urls http://127.0.0.1:{peer} --bcrypt-cost 4 \
             --warning-unary-request-duration 1ms --warning-apply-duration=1h {more}"
        );
        let server = machine.start("one", &flags);
        let client = machine::client(ports[0], None);
        poll::until("it serves", READY_LIMIT, async || client.set("first", "").await).await;
        for number in 0..20 {
            client.set(format!("huge/{number}"), vec![0; 1 << 20]).await.expect("it is written");
        }
        let range =
            RangeRequest { key: "huge/".into(), range_end: "huge0".into(), ..Default::default() };
        wire::call(&addr, "/etcdserverpb.KV/Range", &range).await.expect("it answers");
        auth::add_users(&addr).await;
        auth::enable(&addr).await;
        let stranger = client.with_credentials(Credentials::new("mallory\n", "guess"));
        stranger.log_in().await.expect_err("there is no such user");
        for text in ["\"method\":\"Range\"", "user alice, role app", r"user mallory\\n"] {
            until_logged(&server, text).await;
        }
        let log = server.output();
        let line =
            log.lines().find(|it| it.contains("\"method\":\"Range\"")).expect("it was there");
        let slow: Value = line.parse().expect("it is JSON");
        assert!(
            slow["response_bytes"].as_u64() > Some(20 << 20) && line.contains("127.0.0.1:"),
            "{line}"
        );
        assert_eq!(
            (slow["range_end"] == "huge0", log.contains("huge/"), log.contains("app/")),
            (has_keys, has_keys, has_keys)
        );
        assert!(
            !log.contains(PASSWORD) && !log.contains("guess") && !log.contains("ignored"),
            "{log}"
        );
    }
}

#[tokio::test]
async fn the_log_names_the_client_of_a_compacted_watch_and_its_range_unless_keys_are_forbidden() {
    for (settings, has_range) in [("", true), ("log-keys: false\n", false)] {
        let (cluster, addr) = auth::start(1, &format!("log-format: json\n{settings}")).await;
        let client = Client::new([&addr], Options::default()).expect("the address is well formed");
        for value in ["1", "2"] {
            client.set("app/1", value).await.expect("it is written");
        }
        let compaction = CompactionRequest { revision: 3, physical: false };
        wire::call(&addr, "/etcdserverpb.KV/Compact", &compaction).await.expect("it answers");
        auth::enable(&addr).await;

        let watch = format!(
            "watch --prefix app/\u{202e}/ --revision 2 --user alice:{PASSWORD} --endpoints {addr}"
        );
        cli::within(cluster.directory(), &watch).await.says(1, "were compacted");

        let line = poll::until("the watch is logged", READY_LIMIT, async || {
            let log = cluster.nodes[0].output();
            let line = log.lines().find(|line| line.contains("ended as compacted"));
            line.map(str::to_owned).ok_or(log.clone())
        })
        .await;
        let fields: Value = line.parse().expect("it is JSON");
        assert_eq!(fields["user"], "alice");
        assert!(fields["client"].as_str().is_some_and(|client| client.starts_with("127.0.0.1:")));
        for bound in ["key", "range_end"] {
            let text = fields[bound].as_str();
            assert_eq!(text.is_some_and(|text| text.starts_with("app/\\")), has_range, "{line}");
        }
    }
}
