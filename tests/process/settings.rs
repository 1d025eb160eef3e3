//! Tests the effect of each setting that no other test module covers, and checks that every setting
//! has a test.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use mokv_test_support::cli;
use mokv_test_support::cluster::{READY_LIMIT, STOP_LIMIT};
use mokv_test_support::machine::{Machine, until_ready};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;
use rustix::process::Signal;
use serde_json::{Value, json};

/// A single-member cluster.
struct Server {
    process: Process,
    port: u16,
    _machine: Machine,
}

impl Server {
    async fn start(flags: &str) -> Server {
        let machine = Machine::new();
        let ports = free_ports(3);
        let [port, peer, metrics] = ports[..] else { panic!("three ports") };
        let process = machine.serve(&format!(
            "--bootstrap --data-dir data --rpc-port {port} --bind-addr 127.0.0.1:{peer} --metrics-port {metrics} {flags}"
        ));
        until_ready(&process).await;
        Server { process, port, _machine: machine }
    }

    /// Sends a request, but only the first `sent` bytes of its body.
    fn begin(&self, head: &str, body: &str, sent: usize) -> TcpStream {
        let mut socket = TcpStream::connect(("127.0.0.1", self.port)).expect("it listens");
        let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{}", body.len(), &body[..sent]);
        socket.set_read_timeout(Some(READY_LIMIT)).expect("a timeout");
        socket.write_all(request.as_bytes()).expect("it reads");
        socket
    }

    fn post(&self, path: &str, header: &str, body: &Value) -> Value {
        let body = body.to_string();
        let response =
            rest(self.begin(&format!("POST /v3/{path} HTTP/1.0\r\n{header}"), &body, body.len()));
        response.split_once("\r\n\r\n").and_then(|(_, body)| body.parse().ok()).expect(&response)
    }
}

fn rest(mut socket: TcpStream) -> String {
    let mut rest = String::new();
    // Ignore errors, because the server may end the response by resetting the connection.
    let _ = socket.read_to_string(&mut rest);
    rest
}

#[tokio::test]
async fn open_calls_have_the_drain_timeout_to_finish() {
    for (timeout, at_least) in [("100ms", Duration::ZERO), ("6500ms", Duration::from_secs(6))] {
        let mut server = Server::start(&format!("--drain-timeout-ms {timeout}")).await;
        let mut unfinished =
            server.begin("POST /v3/kv/txn HTTP/1.1\r\nExpect: 100-continue", "{}", 0);
        unfinished.read_exact(&mut [0; 25]).expect("the server has the head");
        let began = Instant::now();
        server.process.signal(Signal::TERM);
        assert_eq!(rest(unfinished), "");
        assert!(
            (at_least..at_least + Duration::from_millis(4_500)).contains(&began.elapsed()),
            "{timeout}"
        );
        assert!(poll::until_exit(&mut server.process, STOP_LIMIT).await.success());
    }
}

#[tokio::test]
async fn a_shutdown_notifies_a_quiet_watch_where_to_resume() {
    let mut server = Server::start("--shards 2").await;
    let request = json!({ "create_request": { "key": "YQ==", "watch_id": 7 } }).to_string();
    let mut watch = server.begin("POST /v3/watch HTTP/1.0", &request, request.len());
    watch.read_exact(&mut [0; 1]).expect("the watch is created");

    for _ in 0..3 {
        server.post("kv/put", "Accept: */*", &json!({ "key": "Yg==" }));
    }
    server.post("kv/compaction", "Accept: */*", &json!({ "revision": 4 }));
    server.process.signal(Signal::TERM);

    let received = rest(watch);
    let last: Vec<Value> = received.lines().rev().map_while(|line| line.parse().ok()).collect();
    let [end, progress, _created] = &last[..] else { panic!("{received}") };
    assert_eq!(end["error"]["message"], "etcdserver: server stopped");
    assert_eq!(
        [&progress["result"]["watch_id"], &progress["result"]["header"]["revision"]],
        ["7", "4"]
    );
    assert!(poll::until_exit(&mut server.process, STOP_LIMIT).await.success());
}

#[tokio::test]
async fn browsers_get_the_console_at_the_listed_hosts_unless_it_is_off() {
    let status = |server: &Server, host: &str| {
        rest(server.begin(
            &format!("GET /ui/ HTTP/1.0\r\nHost: {host}\r\nSec-Fetch-Site: none"),
            "",
            0,
        ))[9..12]
            .to_owned()
    };
    let server = Server::start("--host-whitelist kv.example").await;
    assert_eq!(["kv.example", "other.example"].map(|host| status(&server, host)), ["200", "421"]);
    assert_eq!(status(&Server::start("--console=false").await, "localhost"), "404");
}

#[tokio::test]
async fn idle_watches_are_notified_and_idle_tokens_end() {
    let flags = "--watch-progress-notify-interval 100ms --auth-token-ttl 1 --bcrypt-cost 4";
    let server = Server::start(flags).await;
    let request =
        json!({ "create_request": { "key": "YQ==", "progress_notify": true } }).to_string();
    let mut watch = server.begin("POST /v3/watch HTTP/1.0", &request, request.len());
    let mut received = Vec::new();
    while String::from_utf8_lossy(&received).matches("result").count() < 3 {
        let mut buffer = [0; 1024];
        let read = watch.read(&mut buffer).expect("a notification comes");
        assert!(read > 0);
        received.extend(&buffer[..read]);
    }
    let root = json!({ "name": "root", "password": "secret", "user": "root", "role": "root" });
    for path in ["user/add", "user/grant", "enable"] {
        assert!(
            server.post(&format!("auth/{path}"), "Accept: */*", &root)["header"].is_object(),
            "{path}"
        );
    }
    let log_in = || {
        let token = server.post("auth/authenticate", "Accept: */*", &root)["token"].take();
        format!("Authorization: {}", token.as_str().expect("a token"))
    };
    let is_valid = |header: &str| server.post("kv/txn", header, &json!({}))["header"].is_object();
    assert!(is_valid(&log_in()));
    // Each use extends a token's lifetime, so every poll uses another token.
    let mut tokens = Vec::from_iter((0..20).map(|_| log_in()));
    let began = Instant::now();
    poll::until("a token has ended", READY_LIMIT, async || {
        let is_due = began.elapsed() > Duration::from_millis(500) * (21 - tokens.len() as u32);
        ensure(is_due && !is_valid(&tokens.pop().expect("the tokens outlive their time")), ())
    })
    .await;
}

#[tokio::test]
async fn a_quota_rejects_values_and_shows_in_the_status() {
    // Use one executor, because each executor rate-limits its log lines separately.
    let server = Server::start("--quota-bytes 35000 --shards 1").await;
    assert_eq!(
        server.post("maintenance/status", "Host: localhost", &json!({}))["dbSizeQuota"],
        "35000"
    );
    let put = |key| {
        server.post(
            "kv/put",
            "Host: localhost",
            &json!({ "key": key, "value": "dnZ2".repeat(7_000) }),
        )
    };
    let codes = ["YQ==", "Yg==", "Yw=="].map(|key| put(key)["code"].as_u64());
    assert_eq!(codes, [None, None, Some(8)]);

    assert_eq!(put("ZA==")["code"], 8);
    poll::until("one line names the client and the cause", READY_LIMIT, async || {
        let log = server.process.output();
        let lines = Vec::from_iter(log.lines().filter(|line| line.contains("refused a call")));
        match lines[..] {
            [line] if line.contains("127.0.0.1:") && line.contains("memory_full") => Ok(()),
            _ => Err(log.clone()),
        }
    })
    .await;
}

#[tokio::test]
async fn a_silent_client_is_pinged_and_closed_by_the_keepalive_settings() {
    const PING: [u8; 5] = [0, 0, 8, 6, 0];
    let server = Server::start("--grpc-keepalive-interval 1s --grpc-keepalive-timeout 1s").await;
    let mut socket = TcpStream::connect(("127.0.0.1", server.port)).expect("it listens");
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").expect("it reads");

    // With the default settings, even the ping would come only after 30 s.
    let mut received = Vec::new();
    socket.set_read_timeout(Some(Duration::from_secs(28))).expect("a timeout");
    socket.read_to_end(&mut received).expect("the server closes");
    assert!(received.windows(PING.len()).any(|head| head == PING));
}

#[tokio::test]
async fn every_setting_is_given_by_a_test_of_real_servers() {
    let settings = cli::run(&mut cli::command("config -o plain"), b"").await.ok();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let tests = [root.join("releases"), root.into()].map(|dir| dir.read_dir().expect("the tests"));
    let sources = tests
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|file| fs::read_to_string(file.path()).ok());
    let text = sources.collect::<String>().to_lowercase().replace('_', "-");
    let names = Vec::from_iter(settings.lines().filter_map(|line| line.split('\t').next()));
    let is_given = |name: &&str| {
        [format!("--{name}"), format!("mokv-{name}"), format!("{name}: ")]
            .iter()
            .any(|it| text.contains(it))
    };
    assert!(names.len() > 30);
    assert_eq!(Vec::from_iter(names.into_iter().filter(|name| !is_given(name))), [""; 0]);
}
