//! A simulated client with a few watches on one stream. When the stream ends, the client resumes
//! them on a random member.
//!
//! Each watch tracks the next revision that it needs. A response must have exactly the model's
//! events from that revision up to the response's last revision. This checks that events are
//! ordered, complete, unique and delivered in whole revisions. A progress notification is checked
//! as a response without events.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::StoreModel;
use crate::rpc::CallEvent;
use crate::server::ProcessInput;
use crate::values::decode;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::workload::SimRequestId;
use crate::world::{ClientSession, SessionPhase, SimWorld};
use mokv::prng::Prng;
use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use mokv::proto::mvccpb::Event;
use mokv::service::Request;

/// The most watches of a stream.
const MAX_WATCHES: usize = 4;
/// The longest pause between two steps, in µs.
const MAX_PAUSE_US: u64 = 2_000_000;
/// The prefix of the `cancel_reason` with which a server cancels a watch for lack of permission.
const DENIAL_PREFIX: &str = "rpc error";

#[derive(Debug)]
pub(super) struct WatcherSession {
    number: usize,
    prng: Prng,
    /// The machine and the call of the open watch stream.
    stream: Option<(usize, SimRequestId)>,
    watches: BTreeMap<i64, SessionWatch>,
    /// The watches that the server ended as compacted while the client's cancel request was in
    /// flight. That request must still get a response.
    cancelling: BTreeSet<i64>,
    last_id: i64,
}

#[derive(Debug)]
struct SessionWatch {
    /// The request that creates this watch. Its `start_revision` is advanced to the next revision
    /// that the watch needs.
    request: WatchCreateRequest,
    /// The model's compacted revision when the current stream confirmed the watch, or `None` until
    /// then. Events up to that revision may lack their previous values.
    compacted_at_creation: Option<i64>,
    is_cancelled: bool,
}

impl ClientSession for WatcherSession {
    fn act(&mut self, world: &mut SimWorld) -> u64 {
        match (world.sessions.phase, self.stream, self.prng.below(16)) {
            (SessionPhase::Closed, Some((host, call)), _)
            | (SessionPhase::Active, Some((host, call)), 0) => {
                world.send_input(host, ProcessInput::Continue(call, None));
            }
            (SessionPhase::Closed, None, _) | (SessionPhase::Settling, Some(_), _) => {}
            (_, None, _) => self.connect(world),
            (_, _, 1..4) => self.cancel(world),
            (_, _, 4..12) if self.watches.len() < MAX_WATCHES => {
                let request = world.request_generator(self.prng.next_u64(), 0).watch();
                self.create(request, world);
            }
            _ => {}
        }

        if world.sessions.phase == SessionPhase::Active && self.prng.below(3) == 0 {
            self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}), world);
        }
        self.prng.below(MAX_PAUSE_US)
    }

    fn receive(&mut self, _: SimRequestId, reply: CallEvent, world: &mut SimWorld) {
        let CallEvent::Message(message) = reply else {
            self.stream = None;
            self.cancelling.clear();
            return;
        };
        if let Err(detail) = decode(&message).and_then(|response| self.check(&response, world)) {
            world.report(CheckedProperty::Watches, detail);
        }
    }

    fn check_served(&self, world: &SimWorld) -> Result<(), PropertyViolation> {
        if let Some(id) = self.cancelling.first() {
            let detail = format!("the cancellation of the compacted watch {id} gets no response");
            return Err(PropertyViolation { property: CheckedProperty::Watches, detail });
        }

        let model = world.invariants.model();
        for (id, watch) in self.watches.iter().filter(|_| model.is_upgraded()) {
            let missing = model.events(&watch.request, model.revision());
            if watch.compacted_at_creation.is_none() || watch.is_cancelled || !missing.is_empty() {
                let detail = format!(
                    "watch {id} waits for a response, with events {}: {watch:?}",
                    format_events(&missing)
                );
                return Err(PropertyViolation { property: CheckedProperty::Watches, detail });
            }
        }
        Ok(())
    }
}

impl WatcherSession {
    pub(super) fn new(number: usize, prng: Prng) -> WatcherSession {
        WatcherSession {
            number,
            prng,
            stream: None,
            watches: BTreeMap::new(),
            cancelling: BTreeSet::new(),
            last_id: 0,
        }
    }

    fn connect(&mut self, world: &mut SimWorld) {
        self.stream = Some(world.open_for(self.number, Request::Watch(WatchRequest::default())));
        for watch in
            std::mem::take(&mut self.watches).into_values().filter(|known| !known.is_cancelled)
        {
            self.create(watch.request, world);
        }
    }

    fn create(&mut self, request: WatchCreateRequest, world: &mut SimWorld) {
        self.last_id += 1;
        let request = WatchCreateRequest { watch_id: self.last_id, ..request };
        self.send(RequestUnion::CreateRequest(request.clone()), world);
        self.watches.insert(
            self.last_id,
            SessionWatch { request, compacted_at_creation: None, is_cancelled: false },
        );
    }

    fn cancel(&mut self, world: &mut SimWorld) {
        let position = self.prng.below(MAX_WATCHES as u64) as usize;
        if let Some((&watch_id, watch)) = self.watches.iter_mut().nth(position) {
            watch.is_cancelled = true;
            self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }), world);
        }
    }

    fn send(&self, request: RequestUnion, world: &mut SimWorld) {
        let Some((host, call)) = self.stream else { return };
        world.log(|| format!("session {} sends {request:?}", self.number));
        let message = Request::Watch(WatchRequest { request_union: Some(request) });
        world.send_input(host, ProcessInput::Continue(call, Some(Box::new(message))));
    }

    /// Drops a watch that access control has rejected or cancelled. Sometimes it also closes the
    /// stream, so that the next stream can have another user. Fails if the run has no access
    /// control.
    fn drop_denied_watch(
        &mut self,
        response: &WatchResponse,
        world: &mut SimWorld,
    ) -> Result<(), String> {
        let is_addressed = |id: &i64, watch: &SessionWatch| match watch.compacted_at_creation {
            None => response.created,
            Some(_) => *id == response.watch_id,
        };
        let denied = self.watches.iter().find(|(id, watch)| is_addressed(id, watch));
        let id = *denied.filter(|_| world.plan.users > 0).ok_or(&response.cancel_reason)?.0;
        self.watches.remove(&id);
        if let Some((host, call)) = self.stream.filter(|_| self.prng.below(2) == 0) {
            world.send_input(host, ProcessInput::Continue(call, None));
        }
        Ok(())
    }

    fn check(&mut self, response: &WatchResponse, world: &mut SimWorld) -> Result<(), String> {
        let WatchResponse { watch_id, created, canceled, compact_revision, ref events, .. } =
            *response;
        let revision = response.header.unwrap_or_default().revision;

        world.log(|| {
            format!(
                "session {}, watch {watch_id} at {revision}: {}",
                self.number,
                format_events(events)
            )
        });
        world.counters.watch_events += events.len() as u64;

        let model = world.invariants.model();
        if revision > model.revision() {
            return Err(format!(
                "watch {watch_id} reports revision {revision}, which does not exist"
            ));
        }
        if response.cancel_reason.starts_with(DENIAL_PREFIX) {
            return self.drop_denied_watch(response, world);
        }

        // A response with the id -1 reports the progress of all watches on the stream.
        if watch_id == -1 && !canceled {
            let mut confirmed =
                self.watches.values_mut().filter(|known| known.compacted_at_creation.is_some());
            return confirmed.try_for_each(|watch| watch.advance(&[], revision, model));
        }
        if canceled && compact_revision == 0 && self.cancelling.remove(&watch_id) {
            return Ok(());
        }

        let watch = self
            .watches
            .get_mut(&watch_id)
            .filter(|known| known.compacted_at_creation.is_none() == created);
        let watch = watch.ok_or_else(|| format!("no watch expects {response:?}"))?;
        if created {
            watch.compacted_at_creation = Some(model.compacted());
            if watch.request.start_revision == 0 {
                watch.request.start_revision = revision + 1;
            }
        } else if !canceled {
            watch.advance(events, events.last().map_or(revision, revision_of), model)?;
        } else if watch.is_cancelled {
            self.watches.remove(&watch_id);
            self.cancelling.extend((compact_revision > 0).then_some(watch_id));
        } else {
            watch.check_compacted(compact_revision, model)?;
            let request =
                WatchCreateRequest { start_revision: compact_revision, ..watch.request.clone() };
            self.watches.remove(&watch_id);
            self.create(request, world);
        }
        Ok(())
    }
}

impl SessionWatch {
    /// Checks that `events` are exactly the model's events for this watch up to revision `last`,
    /// and advances the watch past that revision.
    fn advance(&mut self, events: &[Event], last: i64, model: &StoreModel) -> Result<(), String> {
        let WatchCreateRequest { watch_id, start_revision: next, .. } = self.request;
        if last + 1 < next {
            return Err(format!(
                "watch {watch_id} needs revision {next}, and is set back to {last}"
            ));
        }

        let mut expected = model.events(&self.request, last);
        for (expected, event) in expected.iter_mut().zip(events) {
            expected.prev_kv.take_if(|_| {
                event.prev_kv.is_none() && Some(revision_of(event)) <= self.compacted_at_creation
            });
        }

        if events != expected {
            let got = format_events(events);
            let expected = format_events(&expected);
            return Err(format!(
                "watch {watch_id} gets {got} for revisions {next} to {last}, not {expected}"
            ));
        }

        self.request.start_revision = last + 1;
        Ok(())
    }

    /// Checks a cancellation because of compaction: the watch must need history from before
    /// revision `first`, and that history must have been compacted.
    fn check_compacted(&self, first: i64, model: &StoreModel) -> Result<(), String> {
        let WatchCreateRequest { watch_id, start_revision: next, prev_kv, .. } = self.request;
        if next - i64::from(prev_kv) < first && first <= model.first_retained_event() {
            return Ok(());
        }
        let compacted = model.compacted();
        Err(format!(
            "watch {watch_id} needs revision {next}, and ends as compacted at {first}; {compacted} is compacted"
        ))
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Formats events as their keys and revisions, each with the revision of the version that it
/// replaced.
fn format_events(events: &[Event]) -> String {
    let format_event = |event: &Event| {
        let key = event.kv.clone().unwrap_or_default().key;
        let previous = event
            .prev_kv
            .as_ref()
            .map(|previous_kv| format!(" after {}", previous_kv.mod_revision));
        format!("{}@{}{}", key.escape_ascii(), revision_of(event), previous.unwrap_or_default())
    };
    format!("[{}]", events.iter().map(format_event).collect::<Vec<_>>().join(", "))
}
