//! Tests what tells an operator who causes the load, and who has changed what.

use std::fs;
use std::time::{Duration, Instant};

use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use mokv_client::{Client, Credentials, Options};
use mokv_test_support::auth::{self, PASSWORD};
use mokv_test_support::cli;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::grpc::{self, Call, framed};
use mokv_test_support::keys::{key, write_all};
use mokv_test_support::machine::{self, Machine, until_logged};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::scrape::http_get;
use mokv_test_support::wire::{self, GetRequest, SetRequest};
use prost::Message;
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::interval;

const KEYS: u64 = 1_000_000;
const CLIENTS: u64 = 200;

async fn connect(addr: &str) -> h2::client::SendRequest<bytes::Bytes> {
    let socket = TcpStream::connect(addr).await.expect("the port is open");
    socket.set_nodelay(true).expect("it is TCP");
    let (sender, connection) = h2::client::handshake(socket).await.expect("it speaks HTTP/2");
    tokio::spawn(connection);
    sender
}

/// Repeats a call at an interval, on a connection of its own.
async fn repeat(
    addr: String,
    agent: String,
    path: &str,
    pause_ms: u64,
    message: impl Fn(u64) -> Vec<u8>,
) {
    let (sender, mut ticks) = (connect(&addr).await, interval(Duration::from_millis(pause_ms)));
    for number in 0.. {
        ticks.tick().await;
        let call =
            Call { path, headers: &[("user-agent", &agent)], body: framed(&message(number)) };
        let answer = grpc::exchange(sender.clone(), &addr, &call).await.expect("it answers");
        assert_eq!(answer.status, Some(0), "{}", answer.message);
    }
}

/// Watches the prefix `hot/`, and reads nothing.
async fn stall(addr: String) {
    let request = http::Request::post(format!("http://{addr}/etcdserverpb.Watch/Watch"));
    let request =
        request.header("content-type", "application/grpc").header("user-agent", "stalled");
    let mut sender = connect(&addr).await.ready().await.expect("the connection is open");
    let (_response, mut stream) =
        sender.send_request(request.body(()).expect("valid"), false).expect("open");
    let create =
        WatchCreateRequest { key: "hot/".into(), range_end: "hot0".into(), ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    stream.send_data(framed(&create.encode_to_vec()), false).expect("it is open");
    std::future::pending().await
}

#[tokio::test]
async fn top_names_a_lister_a_hot_writer_and_a_stalled_watcher_among_many_clients_and_keys() {
    let mut cluster = Cluster::empty().patient();
    cluster.settings = "shards: 4\n".to_owned();
    let cluster = cluster.grow(3).await;
    write_all(&cluster.client(), KEYS).await;
    let addr = |number: u64| cluster.nodes[number as usize % 3].rpc_addr.clone();
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let get = move |number| {
            GetRequest { key: key((client * 4_999 + number * 7) % KEYS) }.encode_to_vec()
        };
        clients.spawn(repeat(addr(client), format!("ordinary-{client}"), "/api.KV/Get", 250, get));
    }
    let range = RangeRequest {
        key: "key-0000000".into(),
        range_end: "key-0000001".into(),
        ..Default::default()
    };
    let list = move |_| range.encode_to_vec();
    clients.spawn(repeat(addr(0), "lister".into(), "/etcdserverpb.KV/Range", 2_000, list));
    let set =
        |_| SetRequest { key: "hot/\x1b[2J".into(), value: vec![0; 1_000].into() }.encode_to_vec();
    clients.spawn(repeat(addr(1), "writer".into(), "/api.KV/Set", 10, set));
    clients.spawn(stall(addr(2)));

    let (began, first) = (Instant::now(), addr(0));
    let (json, table) =
        tokio::join!(cli::at(&first, "top -o json --limit 3"), cli::at(&first, "top"));
    println!("after {:?}:\n{}", began.elapsed(), table.stdout);
    let (top, table) = (json.ok().parse::<Value>().expect("it is JSON"), table.ok());
    let example = |table: &str, field: &str, text: &str| {
        let rows = top[table].as_array().expect("a table");
        let row = rows.iter().find(|row| row[field] == text || row["example"][field] == text);
        row.unwrap_or_else(|| panic!("no {text} among the {table} of {top:#}"))["example"].clone()
    };
    assert_eq!(example("clients", "agent", "lister")["key"], "key-0000000");
    assert_eq!(example("clients", "agent", "writer")["key"], "hot/\x1b[2J");
    assert_eq!(example("prefixes", "name", "key-0000000")["agent"], "lister");
    assert_eq!(example("keys", "name", "hot/\x1b[2J")["member"], "node-1");
    let watch = &top["watches"][0];
    assert_eq!([&watch["agent"], &watch["key"], &watch["member"]], ["stalled", "hot/", "node-2"]);
    assert!(watch["behind_revisions"].as_u64() > Some(0), "{watch}");
    for part in ["Range key-0000000*", r"Set hot/\x1b[2J", "\nhot/*"] {
        assert!(table.contains(part) && !table.contains('\x1b'), "no {part} in\n{table}");
    }
    assert!(clients.try_join_next().is_none(), "a client has failed");

    let mut gateway = TcpStream::connect(&first).await.expect("the port is open");
    gateway
        .write_all(b"POST /v3/mokv/top HTTP/1.0\r\nContent-Length: 2\r\n\r\n{}")
        .await
        .expect("it reads");
    let mut answer = String::new();
    gateway.read_to_string(&mut answer).await.expect("it answers");
    let body: Value =
        answer.split_once("\r\n\r\n").and_then(|it| it.1.parse().ok()).expect(&answer);
    assert!(body["total"]["calls"].as_f64() > Some(1.0), "{body}");

    let folders = cli::at(&first, "du --separator - -o plain").await.ok();
    let fields = Vec::from_iter(folders.lines().flat_map(|line| line.split('\t').skip(2)));
    assert_eq!(fields, ["1000000", "key-", "1", r"hot/\x1b[2J"]);
}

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
    let mut cluster = Cluster::empty().patient();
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
async fn a_full_or_stalled_audit_log_delays_no_call_and_a_wrong_path_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    let pipe = directory.path().join("pipe");
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).expect("a pipe can be made");
    let _unread = fs::File::options().read(true).write(true).open(&pipe).expect("it opens");
    for path in ["/dev/full".as_ref(), pipe.as_path()] {
        let mut cluster = Cluster::empty();
        cluster.settings = format!("audit-log: {}\n", path.display());
        let cluster = cluster.grow(1).await;
        let (client, key) = (cluster.client(), "\x01".repeat(4_000));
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
    let refused = cli::run(command.current_dir(directory.path()), b"").await;
    refused.says(1, "audit-log: no/such/file: No such file");
}

#[tokio::test]
async fn slow_calls_have_keys_only_under_the_flags_of_etcd_and_changes_of_users_are_logged() {
    for (more, has_keys) in [("", true), ("--log-keys=false --log-level warn", false)] {
        let (machine, ports) = (Machine::new(), free_ports(2));
        let (addr, peer) = (format!("127.0.0.1:{}", ports[0]), ports[1]);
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
