//! Reads the metrics and the other HTTP pages of a server.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::cluster::Cluster;

/// The time limit for a whole response.
const RESPONSE_LIMIT: Duration = Duration::from_secs(10);

pub async fn http_get(addr: &str, path: &str) -> String {
    let mut socket = TcpStream::connect(addr).await.expect("the port is open");
    let request = format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.expect("the server reads");
    let mut response = String::new();
    let read = timeout(RESPONSE_LIMIT, socket.read_to_string(&mut response)).await;
    read.expect("the server answers in time").expect("the answer is text");
    response
}

pub async fn metric(cluster: &Cluster, member: usize, name: &str) -> u64 {
    let page = http_get(&cluster.nodes[member].metrics_addr, "/metrics").await;
    page.lines().find_map(|it| it.strip_prefix(name)?.trim().parse().ok()).expect(name)
}

pub async fn pipelined(cluster: &Cluster, member: usize) -> u64 {
    metric(cluster, member, "mokv_rpc_pipelined_total").await
}
