//! Tests fairness between client IP addresses: a client must not wait behind all connections of
//! another address.

use std::process::Command;

use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::poll;
use mokv_test_support::process::Process;
use rustix::process::{Pid, Signal, WaitOptions, waitpid};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};

const BUSY_CONNECTIONS: usize = 600;
const NEW_CONNECTIONS: usize = 20;

/// All puts are sent while the server is paused, so their revisions show the order in which the
/// server reads them.
#[tokio::test]
async fn old_and_new_connections_overtake_the_waiting_ones_of_another_address() {
    for io in ["--io=auto", "--io=epoll"] {
        let mut cluster = Cluster::empty();
        cluster.add_node();
        let node = &cluster.nodes[0];
        let client = client_of(&cluster, 0);
        let mut command = Command::new(mokv());
        command.arg(format!("--config-file={}", node.config.display())).args([io, "--shards=1"]);
        let mut server = Process::spawn(&mut command, &node.log).expect("mokv can be started");
        poll::until("it takes a write", READY_LIMIT, async || client.set("k", "v").await).await;

        let mut connections = Vec::new();
        let mut before = 0;
        for host in [2; BUSY_CONNECTIONS].into_iter().chain([3]) {
            let mut connection = Connection::open(host, &node.rpc_addr).await;
            connection.send_put().await;
            before = connection.revision().await;
            connections.push(connection);
        }

        server.signal(Signal::STOP);
        waitpid(Pid::from_raw(server.id().cast_signed()), WaitOptions::UNTRACED).expect("it stops");
        for _ in 0..NEW_CONNECTIONS {
            connections.push(Connection::open(4, &node.rpc_addr).await);
        }
        for connection in &mut connections {
            connection.send_put().await;
        }
        server.signal(Signal::CONT);

        let mut positions = Vec::new();
        for connection in &mut connections {
            positions.push(connection.revision().await - before);
        }
        let others = &positions[BUSY_CONNECTIONS..];
        assert!(others.iter().all(|position| *position < BUSY_CONNECTIONS / 2), "{io}: {others:?}");
    }
}

/// An HTTP/1.1 connection to the JSON gateway.
struct Connection(BufReader<TcpStream>);

impl Connection {
    /// Connects from `127.0.0.host`.
    async fn open(host: u8, addr: &str) -> Connection {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, host], 0).into()).expect("a loopback address");
        let socket = socket.connect(addr.parse().expect("an address")).await;
        Connection(BufReader::new(socket.expect("the port is open")))
    }

    async fn send_put(&mut self) {
        let body = r#"{"key":"aw==","value":"dg=="}"#;
        let head = format!("Host: localhost\r\nContent-Length: {}", body.len());
        let request = format!("POST /v3/kv/put HTTP/1.1\r\n{head}\r\n\r\n{body}");
        self.0.write_all(request.as_bytes()).await.expect("the connection is open");
    }

    /// Reads the next response up to the end of its JSON field `header`, and returns the revision
    /// in that field.
    async fn revision(&mut self) -> usize {
        let mut text = String::new();
        loop {
            if let Some((_, rest)) = text.split_once(r#""revision":""#) {
                return rest.split('"').next().and_then(|it| it.parse().ok()).expect("a number");
            }
            let mut bytes = Vec::new();
            self.0.read_until(b'}', &mut bytes).await.expect("the connection is open");
            text = String::from_utf8(bytes).expect("a response is text");
            assert!(!text.is_empty() && !text.contains("message"), "the put failed: {text}");
        }
    }
}
