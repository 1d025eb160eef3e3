//! Tests the protocol with which a Kubernetes API server serves consistent reads from its watch
//! cache.
//!
//! The API server learns the current revision by reading a missing key. It then requests progress
//! notifications on its watch, and responds once the watch has reached that revision. The read and
//! the watch may use different members.

use bytes::{Bytes, BytesMut};
use h2::{RecvStream, SendStream, client};
use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use mokv_client::RangeRequest;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::grpc;
use prost::Message;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// A model of the API server's watch cache for pods.
struct WatchCache {
    requests: SendStream<Bytes>,
    responses: RecvStream,
    input: BytesMut,
    /// The revisions of all events so far.
    events: Vec<i64>,
    /// The watch has sent all events up to this revision.
    revision: i64,
}

impl WatchCache {
    async fn open(addr: &str) -> WatchCache {
        let socket = TcpStream::connect(addr).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let (sender, connection) = client::handshake(socket).await.unwrap();
        tokio::spawn(connection);

        let head = http::Request::post(format!("http://{addr}/etcdserverpb.Watch/Watch"))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let mut sender = sender.ready().await.unwrap();
        let (response, mut requests) = sender.send_request(head.body(()).unwrap(), false).unwrap();
        let pods = WatchCreateRequest {
            key: "/pods/".into(),
            range_end: "/pods0".into(),
            ..<_>::default()
        };
        send(&mut requests, RequestUnion::CreateRequest(pods));

        let responses = response.await.unwrap().into_body();
        let mut cache = WatchCache {
            requests,
            responses,
            input: BytesMut::new(),
            events: Vec::new(),
            revision: 0,
        };
        assert!(cache.receive().await.created);
        cache
    }

    async fn receive(&mut self) -> WatchResponse {
        loop {
            if let Some(response) = grpc::take_message(&mut self.input) {
                return response;
            }
            let data = self.responses.data().await.expect("the watch goes on").unwrap();
            self.responses.flow_control().release_capacity(data.len()).unwrap();
            self.input.extend_from_slice(&data);
        }
    }

    /// Requests progress notifications until the watch has reached `revision`. A lagging member
    /// reports an earlier revision, so one request may not suffice.
    async fn reach(&mut self, revision: i64) {
        while self.revision < revision {
            send(&mut self.requests, RequestUnion::ProgressRequest(<_>::default()));
            let mut response = self.receive().await;
            while !response.events.is_empty() {
                self.events
                    .extend(response.events.iter().map(|it| it.kv.as_ref().unwrap().mod_revision));
                response = self.receive().await;
            }

            assert!(!response.canceled, "{response:?}");
            let progress = response.header.unwrap().revision;
            assert!(
                progress >= self.revision,
                "the progress fell from {} to {progress}",
                self.revision
            );
            self.revision = progress;
        }
    }
}

fn send(requests: &mut SendStream<Bytes>, request: RequestUnion) {
    let request = WatchRequest { request_union: Some(request) };
    requests.send_data(grpc::framed(&request.encode_to_vec()), false).unwrap();
}

#[tokio::test]
async fn a_cache_that_has_reached_the_revision_of_a_missing_key_has_all_earlier_writes() {
    let mut cluster = Cluster::empty().with_long_timeouts();
    cluster.settings.push_str("shards: 4\n");
    let cluster = cluster.grow(3).await;
    let clients = [0, 1, 2].map(|member| client_of(&cluster, member));
    let mut caches = Vec::new();
    for node in &cluster.nodes {
        caches.push(WatchCache::open(&node.rpc_addr).await);
    }

    // The rounds cover all combinations of the members that write, read and watch.
    let mut pods = Vec::new();
    for round in 0..81 {
        let [writer, reader, watcher] = [round, round / 3, round / 9].map(|it| it % 3);

        // A burst of events gets the stream offloaded to its worker, so both paths are covered. The
        // last write is outside the watched prefix, so it has no event.
        for pod in 0..round % 5 {
            let revision = clients[writer].set(format!("/pods/{pod}"), "pod").await.unwrap();
            pods.push(revision.cast_signed());
        }
        let written = clients[writer].set("/leases/node", "lease").await.unwrap().cast_signed();

        let missing = clients[reader].range(RangeRequest::new("/pods")).await.unwrap();
        assert!(missing.kvs.is_empty());
        assert_eq!(missing.header.unwrap().revision, written, "round {round}");

        let cache = &mut caches[watcher];
        timeout(READY_LIMIT, cache.reach(written)).await.expect("the watch reports its progress");
        assert_eq!(cache.events, pods, "round {round}");
    }
}
