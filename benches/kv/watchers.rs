//! Creates watchers, checks their events, and measures the latency of those events.

use std::time::{Duration, Instant};

use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use prost::Message;
use tokio::try_join;

use crate::Result;
use crate::http2::{BenchEndpoint, GrpcConnection, GrpcStream};
use crate::keys::{PUT, name, put};
use crate::load::join;

pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The watchers of one connection.
pub(crate) struct WatcherGroup {
    pub(crate) stream: GrpcStream,
    /// The key of each watcher and the revision of its last event, indexed by watch id.
    watched: Vec<(bytes::Bytes, i64)>,
}

impl WatcherGroup {
    /// Opens a stream, and waits until the member has confirmed each watcher.
    pub(crate) async fn create(
        member: String,
        requests: Vec<WatchCreateRequest>,
    ) -> Result<WatcherGroup> {
        WatcherGroup::on(GrpcStream::open(&member, WATCH).await?, requests).await
    }

    /// Creates the watchers on a new stream.
    pub(crate) async fn on(
        mut stream: GrpcStream,
        requests: Vec<WatchCreateRequest>,
    ) -> Result<WatcherGroup> {
        let watched: Vec<_> = requests.iter().map(|request| (request.key.clone(), 0)).collect();
        for request in requests {
            stream
                .send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
        }
        WatcherGroup::confirm(stream, watched).await
    }

    /// Creates `count` watchers of `key`, each on its own stream.
    pub(crate) async fn on_separate_streams(
        connection: GrpcConnection,
        key: usize,
        count: usize,
    ) -> Result<WatcherGroup> {
        let mut stream = GrpcStream::on(connection);
        for watch_id in 0..count as i64 {
            if watch_id > 0 {
                stream.begin_call();
            }
            let request = WatchCreateRequest { watch_id, ..watch(key) };
            stream
                .send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
        }
        WatcherGroup::confirm(stream, vec![(name(key).into(), 0); count]).await
    }

    /// Waits until the member has confirmed each watcher.
    async fn confirm(
        mut stream: GrpcStream,
        watched: Vec<(bytes::Bytes, i64)>,
    ) -> Result<WatcherGroup> {
        for _ in &watched {
            let response: WatchResponse = stream.receive().await?;
            assert!(response.created && !response.canceled, "a watch was refused: {response:?}");
        }
        Ok(WatcherGroup { stream, watched })
    }

    /// Receives and checks one event for each watcher.
    async fn receive(mut self) -> Result<WatcherGroup> {
        let mut missing = self.watched.len();
        let value = put(0).value;
        while missing > 0 {
            let response: WatchResponse = self.stream.receive().await?;
            assert!(!response.canceled, "a watch ended: {response:?}");
            let (key, revision) = &mut self.watched[response.watch_id as usize];
            missing = missing.checked_sub(response.events.len()).ok_or("too many events")?;
            for event in response.events {
                let pair = event.kv.ok_or("an event without a key")?;
                assert!(pair.key == *key && pair.value == value, "a wrong event: {pair:?}");
                assert!(pair.mod_revision > *revision, "a repeated event: {pair:?}");
                *revision = pair.mod_revision;
            }
        }
        Ok(self)
    }
}

/// Puts `key` at the leader for `duration`, one call at a time. Returns, for each put, the time
/// from sending it until all watchers have its event.
pub(crate) async fn delays(
    leader: &BenchEndpoint,
    mut streams: Vec<WatcherGroup>,
    key: usize,
    duration: Duration,
) -> Result<Vec<Duration>> {
    let mut writer = GrpcConnection::open(leader, PUT).await?;
    let end = Instant::now() + duration;
    let request = put(key).encode_to_vec();
    let mut delays = Vec::new();
    while delays.is_empty() || Instant::now() < end {
        let began = Instant::now();
        let events = async { Ok((receive(streams).await?, began.elapsed())) };
        let (_, (idle, delay)) = try_join!(writer.call(&request), events)?;
        streams = idle;
        delays.push(delay);
    }
    Ok(delays)
}

async fn receive(streams: Vec<WatcherGroup>) -> Result<Vec<WatcherGroup>> {
    join(streams.into_iter().map(WatcherGroup::receive)).await
}

pub(crate) fn watch(key: usize) -> WatchCreateRequest {
    WatchCreateRequest { key: name(key).into(), ..WatchCreateRequest::default() }
}
