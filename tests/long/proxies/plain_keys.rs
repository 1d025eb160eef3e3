//! Uses `/kv/` with curl behind the proxies, while members fail between a write and its response.
//!
//! ```text
//!  curl --> proxy --> three relays --> one member <-- another client, which overwrites each write
//! ```

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mokv_client::Client;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::sync::Mutex;

use super::{start_cluster, start_proxy};

/// A key with `..` in it. nginx resolves the dots before it chooses a location, but passes the path
/// on unchanged.
const CONTESTED_KEY: &str = "../contested";
const COMPETING_VALUE: &str = "rival";
const HTTP_1: &str = "--http1.1";
const HTTP_2: &str = "--http2-prior-knowledge";

/// A competing client, which writes its own value back to the contested key after every other
/// write.
struct CompetingWriter {
    client: Client,
    /// The number of other clients' writes that this client has overwritten.
    overwritten: Mutex<usize>,
}

impl CompetingWriter {
    /// Writes this client's value back. Returns the number of writes that other clients have made
    /// so far.
    async fn restore(&self) -> usize {
        let mut overwritten = self.overwritten.lock().await;
        let found = self.client.get(CONTESTED_KEY).await;
        if !found.is_ok_and(|item| item.value == COMPETING_VALUE) {
            self.client.set(CONTESTED_KEY, COMPETING_VALUE).await.expect("the member serves");
            *overwritten += 1;
        }
        *overwritten
    }

    /// Relays one connection of the proxy. After a write of the contested key, closes the
    /// connection instead of passing on the response, as if the member had died.
    async fn relay(&self, mut proxy: TcpStream, member: &str) -> io::Result<()> {
        let writes = self.restore().await;
        let mut member = TcpStream::connect(member).await?;
        let (mut from_proxy, mut to_proxy) = proxy.split();
        let (mut from_member, mut to_member) = member.split();

        let responses = async {
            let mut buffer = vec![0; 16 << 10];
            loop {
                let read = from_member.read(&mut buffer).await?;
                if read == 0 || self.restore().await > writes {
                    return Ok(());
                }
                to_proxy.write_all(&buffer[..read]).await?;
            }
        };
        tokio::select! {
            copied = io::copy(&mut from_proxy, &mut to_member) => copied.map(drop),
            ended = responses => ended,
        }
    }
}

/// Starts a relay to `member`, and returns its address.
async fn start_relay(competitor: &Arc<CompetingWriter>, member: &str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let addr = listener.local_addr().expect("it is bound").to_string();
    let competitor = Arc::clone(competitor);
    let member = member.to_owned();
    tokio::spawn(async move {
        while let Ok((proxy, _)) = listener.accept().await {
            let competitor = Arc::clone(&competitor);
            let member = member.clone();
            tokio::spawn(async move { competitor.relay(proxy, &member).await });
        }
    });
    addr
}

/// A running proxy.
struct Proxy {
    process: Process,
    url: String,
    /// The path of the CA's certificate, or an empty path for plaintext.
    ca: PathBuf,
    /// The curl option that selects the HTTP version.
    version: &'static str,
}

impl Proxy {
    async fn start(
        name: &str,
        members: &[String],
        (cluster, ca): &(Cluster, PathBuf),
        version: &'static str,
    ) -> Proxy {
        let addr = format!("127.0.0.1:{}", free_ports(1)[0]);
        let process = start_proxy(name, &addr, members, cluster);
        poll::until("the proxy listens", READY_LIMIT, async || {
            let connected = TcpStream::connect(&addr).await;
            ensure(connected.is_ok(), process.output())
        })
        .await;

        let scheme = if cluster.options.tls.is_some() { "https" } else { "http" };
        Proxy { process, url: format!("{scheme}://{addr}"), ca: ca.clone(), version }
    }

    /// Returns the body of a response, followed by its status code. The code is 000 if there was no
    /// response.
    async fn curl(&self, key: &str, options: &[&str]) -> String {
        let mut curl = Command::new("curl");
        curl.args(["-q", "-s", "--noproxy", "*", "--path-as-is", "--max-time", "60"]);
        curl.args(["--write-out", "%{http_code}", self.version]).args(options);
        if self.url.starts_with("https") {
            curl.arg("--cacert").arg(&self.ca);
        }

        let output = curl.arg(format!("{}/kv/{key}", self.url)).output().await.expect("curl runs");
        String::from_utf8_lossy_owned(output.stdout)
    }
}

/// Checks that long polls outlast the proxy's short timeouts, and end at their own timeout or at a
/// change.
async fn wait_through(proxy: &Proxy, client: &Client) {
    let since = client.set("waited/a", "old").await.expect("the member serves");
    let change = async {
        let began = Instant::now();
        assert_eq!(proxy.curl(&format!("waited/a?since={since}&wait=5s"), &[]).await, "old200");
        assert!(began.elapsed() > Duration::from_millis(4_900));
        assert_eq!(proxy.curl("waited/a?ttl=1h", &["-X", "PUT", "-d", "new"]).await, "204");
        assert_eq!(proxy.curl("waited/a?renew", &["-X", "POST"]).await, "204");
    };

    let target = format!("waited/?prefix&since={since}&wait=10m");
    let (list, ()) = tokio::join!(proxy.curl(&target, &["--include"]), change);
    assert!(list.to_lowercase().contains(&format!("mokv-revision: {}\r", since + 1)), "{list}");
    assert!(list.contains(r#""value":"new""#) && list.ends_with("200"), "{list}");
}

/// Tests the proxy `name`, in each of these versions of HTTP.
async fn test(name: &str, has_tls: bool, versions: &[&'static str]) {
    let started = start_cluster(1, has_tls).await;
    let client = started.0.client();
    let member = &started.0.nodes[0].rpc_addr;
    client.set(CONTESTED_KEY, COMPETING_VALUE).await.expect("the member serves");
    let competitor =
        Arc::new(CompetingWriter { client: client.clone(), overwritten: Mutex::new(0) });
    let mut relays = Vec::new();
    for _ in 0..3 {
        relays.push(start_relay(&competitor, member).await);
    }
    let mut one_down = relays.clone();
    one_down[0] = format!("127.0.0.1:{}", free_ports(1)[0]);

    for version in versions {
        let proxy = Proxy::start(name, &relays, &started, version).await;
        assert_eq!(proxy.curl("a//b%23", &["-X", "PUT", "-d", version]).await, "204");
        assert_eq!(client.get("a//b#").await.expect("the key is as it was sent").value, version);

        // For HTTP/2, only nginx adds a `Host` header. That does not affect browsers, which use
        // HTTP/2 only with TLS.
        let is_browser = has_tls || *version == HTTP_1 || name != "HAProxy";
        let agent = ["--user-agent", if is_browser { "Gecko" } else { "curl" }];
        assert_eq!(proxy.curl("a//b%23", &agent).await, format!("{version}200"));
        wait_through(&proxy, &client).await;
        drop(proxy);

        // If a member is down, the proxy retries a read at the next member.
        let proxy = Proxy::start(name, &one_down, &started, version).await;
        for _ in 0..3 {
            assert_eq!(proxy.curl("a//b%23", &[]).await, format!("{version}200"));
        }
        drop(proxy);

        // The proxy must not retry a write. Each write gets a new proxy, which has not marked any
        // member as down.
        for write in [&["-X", "PUT", "-d", "lost"][..], &["-X", "DELETE"]] {
            let proxy = Proxy::start(name, &relays, &started, version).await;
            let before = competitor.restore().await;
            let response = proxy.curl(CONTESTED_KEY, write).await;
            let applied = competitor.restore().await - before;

            let case = format!("{version} {write:?}: {response}\n{}", proxy.process.output());
            assert_eq!(applied, 1, "{case}");
            assert!(response.ends_with("502") || response == "000", "{case}");
        }
    }
}

#[tokio::test]
#[ignore = "needs HAProxy and curl: make proxies"]
async fn haproxy_repeats_no_write() {
    for has_tls in [false, true] {
        test("HAProxy", has_tls, &[HTTP_1, HTTP_2]).await;
    }
}

#[tokio::test]
#[ignore = "needs nginx and curl: make proxies"]
async fn nginx_repeats_no_write_with_grpc_pass() {
    test("nginx", false, &[HTTP_2]).await;
    test("nginx", true, &[HTTP_1, HTTP_2]).await;
}

#[tokio::test]
#[ignore = "needs nginx and curl: make proxies"]
async fn nginx_repeats_no_write_with_proxy_pass() {
    for has_tls in [false, true] {
        test("nginx-http1", has_tls, &[HTTP_1]).await;
    }
}
