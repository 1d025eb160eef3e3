//! Runs watchers that move from member to member, and checks their responses.
//!
//! The acknowledged writes and the events of all watchers are merged into one log. Each response
//! must be exactly the next part of that log. This shows that events are ordered, complete, sent
//! once and in whole revisions, and that no progress notification skips an event.

use std::collections::BTreeMap;
use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mokv::prng::Prng;
use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use mokv::proto::mvccpb::{self, event::EventType};
use mokv_checker::history::{CallResult, ClientCall, ClientHistory, WorkloadValue};
use mokv_test_support::grpc;
use prost::Message;
use tokio::time::{sleep, timeout};

use super::clients::{RunRecorder, value_of};
use super::leases;
use super::security::{self, Endpoint};

const ALL_KEYS: Range<&str> = "a".."z";
/// The key range of each watcher. Leased keys rarely change, so their watcher usually resumes from
/// a progress notification.
pub(super) const WATCHED: [Range<&str>; 3] = [ALL_KEYS, "k2".."k3", leases::KEYS];
/// The longest time for which a watcher stays at a member.
const MAX_STAY_MS: u64 = 4000;
/// The interval of progress requests, and the pause between two streams.
const INTERVAL: Duration = Duration::from_millis(100);

/// A revision, a key, and its new value unless it was deleted.
pub(super) type Event = (u64, String, Option<WorkloadValue>);
/// The known changes of each revision.
type Log = BTreeMap<u64, BTreeMap<String, Option<WorkloadValue>>>;

#[derive(Clone, Debug)]
pub(super) enum Response {
    Events(Vec<Event>),
    Progress(u64),
    /// The requested revision was compacted. The history now begins at this revision.
    Compacted(u64),
}

#[derive(Clone, Debug)]
pub(super) struct Received {
    pub(super) at_us: u64,
    pub(super) member: usize,
    pub(super) response: Response,
}

/// The responses of each watcher of [`WATCHED`].
pub(super) type Watches = [Vec<Received>; WATCHED.len()];

impl Response {
    pub(super) fn events(&self) -> &[Event] {
        if let Response::Events(events) = self { events } else { &[] }
    }

    /// Returns the revision after which the watcher resumes.
    fn reached(&self) -> u64 {
        match self {
            Response::Events(events) => events.last().map_or(0, |event| event.0),
            Response::Progress(revision) => *revision,
            Response::Compacted(first) => first - 1,
        }
    }
}

/// Returns the revision that a watcher has reached.
pub(super) fn reached(watch: &[Received]) -> u64 {
    watch.last().map_or(0, |last| last.response.reached())
}

/// Runs a watcher until its task is dropped.
pub(super) async fn run(
    watcher: usize,
    recording: Arc<RunRecorder>,
    endpoints: Vec<Endpoint>,
    seed: u64,
) {
    let mut prng = Prng::new(seed);
    loop {
        let member = prng.below(endpoints.len() as u64) as usize;
        let request = WatchCreateRequest {
            key: WATCHED[watcher].start.into(),
            range_end: WATCHED[watcher].end.into(),
            start_revision: reached(&recording.now().1.watches[watcher]).cast_signed() + 1,
            ..WatchCreateRequest::default()
        };
        let record = |response| {
            let (at_us, mut recorded) = recording.now();
            recorded.watches[watcher].push(Received { at_us, member, response });
        };
        let stay = Duration::from_millis(prng.below(MAX_STAY_MS));
        // Ignore the result, because faults end streams in many ways. A watcher that never catches
        // up fails the round later.
        let _ = timeout(stay, watch(&endpoints[member], request, record)).await;
        sleep(INTERVAL).await;
    }
}

/// Watches at one member and regularly requests progress notifications, until the stream ends.
async fn watch(
    endpoint: &Endpoint,
    request: WatchCreateRequest,
    record: impl Fn(Response),
) -> Result<!, Box<dyn Error + Send + Sync>> {
    let (mut sender, _connection) = endpoint.connect().await?;
    let mut head =
        http::Request::post(format!("http://{}/etcdserverpb.Watch/Watch", endpoint.addr))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
    if let Some(token) = endpoint.token() {
        head = head.header("token", token);
    }
    let (response, mut requests) = sender.send_request(head.body(())?, false)?;
    let send = async {
        requests.send_data(framed(RequestUnion::CreateRequest(request)), false)?;
        loop {
            requests.send_data(framed(RequestUnion::ProgressRequest(Default::default())), false)?;
            sleep(INTERVAL).await;
        }
    };
    let receive = async {
        let mut body = response.await?.into_body();
        let mut input = BytesMut::new();
        loop {
            let data = body.data().await.ok_or("the stream ended")??;
            body.flow_control().release_capacity(data.len())?;
            input.extend_from_slice(&data);
            while let Some(response) = grpc::take_message::<WatchResponse>(&mut input) {
                if security::rejects_token(&response) {
                    endpoint.log_in().await;
                    return Err("the token has ended".into());
                } else if response.canceled {
                    assert!(response.compact_revision > 0, "a watch ended: {response:?}");
                    record(Response::Compacted(response.compact_revision.cast_unsigned()));
                    return Err("the watch was compacted".into());
                } else if !response.events.is_empty() {
                    record(Response::Events(response.events.iter().map(event_of).collect()));
                } else if !response.created {
                    record(Response::Progress(response.header.unwrap_or_default().revision as u64));
                }
            }
        }
    };
    tokio::select! {
        failure = send => failure,
        failure = receive => failure,
    }
}

fn framed(request: RequestUnion) -> Bytes {
    grpc::framed(&WatchRequest { request_union: Some(request) }.encode_to_vec())
}

fn event_of(event: &mvccpb::Event) -> Event {
    let pair = event.kv.as_ref().expect("an event has a key");
    let value = (event.r#type() == EventType::Put).then(|| value_of(&pair.value));
    (pair.mod_revision.cast_unsigned(), String::from_utf8_lossy(&pair.key).into_owned(), value)
}

/// Checks all responses against the calls, and against each other.
pub(super) fn check(history: &ClientHistory, watches: &Watches) -> Result<(), String> {
    let log = log_of(history, watches)?;
    for (keys, watch) in WATCHED.iter().zip(watches) {
        let mut next = 1;
        for received in watch {
            check_response(&log, keys, next, &received.response).map_err(|why| {
                format!("the watch of {keys:?} from revision {next} {why}: {received:?}")
            })?;
            next = received.response.reached() + 1;
        }
    }
    Ok(())
}

fn check_response(
    log: &Log,
    keys: &Range<&str>,
    next: u64,
    response: &Response,
) -> Result<(), String> {
    let end = response.reached() + 1;
    match response {
        Response::Compacted(_) if end > next => return Ok(()),
        Response::Progress(_) if end == next => return Ok(()),
        _ if end <= next => return Err("went back".to_owned()),
        _ => {}
    }
    let mut expected = Vec::new();
    for (revision, changes) in log.range(next..end) {
        let watched = changes.iter().filter(|(key, _)| keys.contains(&key.as_str()));
        expected.extend(watched.map(|(key, value)| (*revision, key.clone(), *value)));
    }
    if response.events() != expected {
        return Err(format!("should have had {expected:?}"));
    }
    // A watcher of all keys must see every revision. This detects a missed lease expiry, or a
    // missed write whose response was lost.
    let first_write = log.keys().next().map_or(end, |first| next.max(*first));
    match (first_write..end).find(|revision| !log.contains_key(revision)) {
        Some(revision) if *keys == ALL_KEYS => Err(format!("skipped revision {revision}")),
        _ => Ok(()),
    }
}

/// Merges the acknowledged writes and all events.
fn log_of(history: &ClientHistory, watches: &Watches) -> Result<Log, String> {
    let acknowledged = history.operations.iter().enumerate().filter_map(|(id, operation)| {
        let (_, CallResult::Written(revision)) = operation.completion()? else { return None };
        let (keys, value) = changes_of(id, operation.call);
        Some((revision.0, keys.into_iter().next()?, value))
    });
    let events = watches.iter().flatten().flat_map(|received| received.response.events());
    let mut log = Log::new();
    let mut revisions = BTreeMap::new();
    for event in acknowledged.chain(events.cloned()) {
        let (revision, key, value) = event.clone();
        let keys = leases::lease_of(&key).map_or_else(|| vec![key], leases::keys_of);
        if let Some(WorkloadValue(id)) = value {
            let writer = history.operations.get(id as usize).filter(|it| it.may_have_written());
            if writer.is_none_or(|it| changes_of(id as usize, it.call) != (keys.clone(), value)) {
                return Err(format!("no call wrote {event:?}"));
            }
            if *revisions.entry(id).or_insert(revision) != revision {
                return Err(format!("{event:?} also has revision {}", revisions[&id]));
            }
        }
        let changes: BTreeMap<_, _> = keys.into_iter().map(|key| (key, value)).collect();
        if *log.entry(revision).or_insert_with(|| changes.clone()) != changes {
            return Err(format!("{event:?} contradicts {:?}", log[&revision]));
        }
    }
    Ok(log)
}

/// Returns the keys and the value that `call` writes. `id` is the call's position in the history.
fn changes_of(id: usize, call: ClientCall) -> (Vec<String>, Option<WorkloadValue>) {
    match call {
        ClientCall::Set { key, value } => (vec![key.to_string()], Some(value)),
        ClientCall::Delete { key } => (vec![key.to_string()], None),
        ClientCall::Txn => (leases::keys_of(id), Some(WorkloadValue(id as u64))),
        _ => (Vec::new(), None),
    }
}

mod tests {
    use mokv::types::Revision;
    use mokv_checker::history::WorkloadKey;

    use super::Response::{Compacted, Events, Progress};
    use super::*;

    /// Checks the responses of a watcher of all keys against a history of four writes: two
    /// acknowledged, one with an unknown outcome, and one rejected.
    fn check_responses(responses: Vec<Response>) -> Result<(), String> {
        let set = |id| ClientCall::Set { key: WorkloadKey(1), value: WorkloadValue(id) };
        let mut history = ClientHistory::new();
        for (call, response) in [
            (set(0), CallResult::Written(Revision(2))),
            (ClientCall::Txn, CallResult::Written(Revision(3))),
            (set(2), CallResult::Unknown),
            (set(3), CallResult::NotDone),
        ] {
            let id = history.invoke(0, call, 0);
            history.complete(id, response, 0);
        }
        let watch =
            responses.into_iter().map(|response| Received { at_us: 0, member: 0, response });
        check(&history, &[watch.collect(), Vec::new(), Vec::new()])
    }

    /// Returns a response with the correct events at `positions`.
    fn events(positions: &[usize]) -> Response {
        let a = "lease/1/a";
        let b = "lease/1/b";
        let all = [
            (2, "k1", Some(0)),
            (3, a, Some(1)),
            (3, b, Some(1)),
            (4, "k1", Some(2)),
            (5, a, None),
            (5, b, None),
        ];
        let all =
            all.map(|(revision, key, value)| (revision, key.to_owned(), value.map(WorkloadValue)));
        Events(positions.iter().map(|position| all[*position].clone()).collect())
    }

    #[test]
    fn correct_responses_pass() {
        let whole = vec![Progress(1), events(&[0, 1, 2]), Progress(3), events(&[3, 4, 5])];
        assert_eq!(check_responses(whole), Ok(()));
        assert_eq!(check_responses(vec![events(&[0]), Compacted(5), events(&[4, 5])]), Ok(()));
    }

    #[test]
    fn each_broken_guarantee_is_detected() {
        let put =
            |revision, value| Events(vec![(revision, "k1".to_owned(), Some(WorkloadValue(value)))]);
        for (responses, reason) in [
            (vec![events(&[1, 2, 0, 3])], "should have had"),
            (vec![events(&[1, 2])], "should have had"),
            (vec![events(&[0, 0])], "should have had"),
            (vec![events(&[0, 1]), events(&[2])], "should have had"),
            (vec![events(&[0, 1, 2, 3, 4])], "should have had"),
            (vec![events(&[0]), Progress(3)], "should have had"),
            (vec![events(&[0]), events(&[0])], "went back"),
            (vec![events(&[0, 1, 2]), Progress(2)], "went back"),
            (vec![events(&[0]), Compacted(3)], "went back"),
            (vec![events(&[0, 1, 2, 4, 5])], "skipped revision 4"),
            (vec![events(&[0, 1, 2]), put(4, 3)], "no call wrote"),
            (vec![events(&[0, 1, 2]), put(4, 0)], "also has revision 2"),
            (vec![put(2, 2)], "contradicts"),
        ] {
            let outcome = check_responses(responses.clone());
            assert!(
                outcome.as_ref().is_err_and(|why| why.contains(reason)),
                "{responses:?}: {outcome:?}"
            );
        }
    }
}
