//! Tests `mokv push` when another client writes between the push's read and its write.

use mokv_client::Client;
use mokv_test_support::cluster::Cluster;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use super::{WorkDir, revision, set_leased, start_behind_relay};

/// A marker value. The relay holds back each transaction that contains it.
const HELD: &str = "held-back";

/// A server behind a relay.
struct RelayedServer {
    work_dir: WorkDir,
    /// Calls the server directly.
    client: Client,
    /// Receives a sender for each request that the relay holds back. Dropping the sender lets the
    /// request pass.
    held: mpsc::UnboundedReceiver<oneshot::Sender<()>>,
    _cluster: Cluster,
}

impl RelayedServer {
    async fn start() -> RelayedServer {
        let (cluster, work_dir, listener) = start_behind_relay().await;

        let addr = cluster.nodes[0].rpc_addr.clone();
        let (holds, held) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                tokio::spawn(relay(near, addr.clone(), holds.clone()));
            }
        });
        RelayedServer { work_dir, client: cluster.client(), held, _cluster: cluster }
    }

    /// Runs a push, and calls `disturb` before each of the push's write attempts reaches the
    /// server.
    async fn push(&mut self, line: &str, mut disturb: impl AsyncFnMut(&WorkDir, &Client)) {
        let disturbances = async {
            while let Some(_request) = self.held.recv().await {
                disturb(&self.work_dir, &self.client).await;
            }
        };
        tokio::select! {
            ran = self.work_dir.run(line) => drop(ran.ok()),
            () = disturbances => unreachable!("the relay runs"),
        }
    }
}

async fn relay(
    mut near: TcpStream,
    addr: String,
    holds: mpsc::UnboundedSender<oneshot::Sender<()>>,
) {
    let Ok(mut far) = TcpStream::connect(addr).await else { return };
    let (mut requests, mut to_near) = near.split();
    let (mut responses, mut to_far) = far.split();
    let mut bytes = vec![0; 1 << 16];

    let forward = async {
        while let Ok(count @ 1..) = requests.read(&mut bytes).await {
            if bytes[..count].windows(HELD.len()).any(|part| part == HELD.as_bytes()) {
                let (hold, released) = oneshot::channel();
                holds.send(hold).ok()?;
                let _dropped = released.await;
            }
            to_far.write_all(&bytes[..count]).await.ok()?;
        }
        Some(())
    };
    tokio::select! {
        _ = tokio::io::copy(&mut responses, &mut to_near) => {}
        _ = forward => {}
    }
}

#[tokio::test]
async fn two_concurrent_pushes_end_as_if_they_had_run_serially() {
    let mut server = RelayedServer::start().await;

    // The transaction has too few compares to guard the last of 200 keys, so a change of that key
    // makes the push need a second revision.
    for (edit, revisions) in [
        ("echo 2 >second/199", 2),
        ("echo 2 >second/new", 2),
        ("rm second/000", 2),
        ("rm second/199", 3),
    ] {
        let script = format!(
            "rm -rf first second; mkdir first; touch first/{{000..199}} first/host
             mokv push first app --prune; cp -r first second; {edit}; echo {HELD} >first/host"
        );
        server.work_dir.run_shell(&script).await.ok();
        let before = revision(&server.client).await;

        let mut second = Some("push second app --prune");
        server
            .push("push first app --prune", async |work_dir, _| {
                if let Some(line) = second.take() {
                    work_dir.run(line).await.ok();
                }
            })
            .await;

        assert_eq!(revision(&server.client).await, before + revisions, "{edit}");
        server.work_dir.run("push first app --prune").await.says(0, "nothing to change");
    }
}

#[tokio::test]
async fn busy_keys_below_the_prefix_do_not_stop_a_push() {
    let mut server = RelayedServer::start().await;
    server.work_dir.write("in/host", HELD);

    let mut attempts = 0;
    server
        .push("push in app", async |_, client| {
            attempts += 1;
            set_leased(client, &format!("app/lock/{attempts}")).await;
            client.set("app/counter", attempts.to_string()).await.unwrap();
        })
        .await;

    assert_eq!(attempts, 2);
    assert_eq!(server.client.get("app/host").await.unwrap().value, HELD);
}
