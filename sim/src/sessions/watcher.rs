//! A simulated client with a few watches on one stream. When the stream ends, the client resumes them on a random member.
//!
//! Each watch tracks the next revision that it needs. A response must have exactly the model's events from that revision up to the response's last revision. This checks that events are ordered, complete, unique and delivered in whole revisions. A progress notification is checked as a response without events.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::Model;
use crate::rpc::Reply;
use crate::server::Input;
use crate::values::decode;
use crate::violation::{Property, Violation};
use crate::workload::RequestId;
use crate::world::{Phase, Session, World};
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
const PAUSE_US: u64 = 2_000_000;
/// The prefix of the `cancel_reason` with which a server cancels a watch for lack of permission.
const REFUSAL: &str = "rpc error";

#[derive(Debug)]
pub(super) struct Watcher {
    number: usize,
    prng: Prng,
    /// The machine and the call of the open watch stream.
    stream: Option<(usize, RequestId)>,
    watches: BTreeMap<i64, Watched>,
    /// The watches that the server ended as compacted while the client's cancel request was in flight. That request must still get a response.
    cancelling: BTreeSet<i64>,
    last_id: i64,
}

#[derive(Debug)]
struct Watched {
    /// The request that creates this watch. Its `start_revision` is advanced to the next revision that the watch needs.
    request: WatchCreateRequest,
    /// The model's compacted revision when the current stream confirmed the watch, or `None` until then. Events up to that revision may lack their previous values.
    created: Option<i64>,
    is_cancelled: bool,
}

impl Session for Watcher {
    fn act(&mut self, world: &mut World) -> u64 {
        match (world.sessions.phase, self.stream, self.prng.below(16)) {
            (Phase::Closed, Some((host, call)), _) | (Phase::Active, Some((host, call)), 0) => {
                world.tell(host, Input::Continue(call, None));
            }
            (Phase::Closed, None, _) | (Phase::Settling, Some(_), _) => {}
            (_, None, _) => self.connect(world),
            (_, _, 1..4) => self.cancel(world),
            (_, _, 4..12) if self.watches.len() < MAX_WATCHES => {
                let request = world.requests(self.prng.next_u64(), 0).watch();
                self.create(request, world);
            }
            _ => {}
        }

        if world.sessions.phase == Phase::Active && self.prng.below(3) == 0 {
            self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}), world);
        }
        self.prng.below(PAUSE_US)
    }

    fn receive(&mut self, _: RequestId, reply: Reply, world: &mut World) {
        let Reply::Message(message) = reply else {
            self.stream = None;
            self.cancelling.clear();
            return;
        };
        if let Err(detail) = decode(&message).and_then(|response| self.check(&response, world)) {
            world.report(Property::Watches, detail);
        }
    }

    fn is_served(&self, world: &World) -> Result<(), Violation> {
        if let Some(id) = self.cancelling.first() {
            let detail = format!("the cancellation of the compacted watch {id} gets no response");
            return Err(Violation { property: Property::Watches, detail });
        }

        let model = world.watch.model();
        for (id, watched) in self.watches.iter().filter(|_| model.is_upgraded()) {
            let missing = model.events(&watched.request, model.revision());
            if watched.created.is_none() || watched.is_cancelled || !missing.is_empty() {
                let detail = format!(
                    "watch {id} waits for a response, with events {}: {watched:?}",
                    outline(&missing)
                );
                return Err(Violation { property: Property::Watches, detail });
            }
        }
        Ok(())
    }
}

impl Watcher {
    pub(super) fn new(number: usize, prng: Prng) -> Watcher {
        Watcher {
            number,
            prng,
            stream: None,
            watches: BTreeMap::new(),
            cancelling: BTreeSet::new(),
            last_id: 0,
        }
    }

    fn connect(&mut self, world: &mut World) {
        self.stream = Some(world.open_for(self.number, Request::Watch(WatchRequest::default())));
        for watched in std::mem::take(&mut self.watches).into_values().filter(|it| !it.is_cancelled)
        {
            self.create(watched.request, world);
        }
    }

    fn create(&mut self, request: WatchCreateRequest, world: &mut World) {
        self.last_id += 1;
        let request = WatchCreateRequest { watch_id: self.last_id, ..request };
        self.send(RequestUnion::CreateRequest(request.clone()), world);
        self.watches.insert(self.last_id, Watched { request, created: None, is_cancelled: false });
    }

    fn cancel(&mut self, world: &mut World) {
        let at = self.prng.below(MAX_WATCHES as u64) as usize;
        if let Some((&watch_id, watched)) = self.watches.iter_mut().nth(at) {
            watched.is_cancelled = true;
            self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }), world);
        }
    }

    fn send(&self, request: RequestUnion, world: &mut World) {
        let Some((host, call)) = self.stream else { return };
        world.say(|| format!("session {} sends {request:?}", self.number));
        let message = Request::Watch(WatchRequest { request_union: Some(request) });
        world.tell(host, Input::Continue(call, Some(Box::new(message))));
    }

    /// Drops a watch that access control has rejected or cancelled. Sometimes it also closes the stream, so that the next stream can have another user. Fails if the run has no access control.
    fn is_refused(&mut self, response: &WatchResponse, world: &mut World) -> Result<(), String> {
        let is_meant = |id: &i64, watched: &Watched| match watched.created {
            None => response.created,
            Some(_) => *id == response.watch_id,
        };
        let found = self.watches.iter().find(|(id, watched)| is_meant(id, watched));
        let id = *found.filter(|_| world.plan.users > 0).ok_or(&response.cancel_reason)?.0;
        self.watches.remove(&id);
        if let Some((host, call)) = self.stream.filter(|_| self.prng.below(2) == 0) {
            world.tell(host, Input::Continue(call, None));
        }
        Ok(())
    }

    fn check(&mut self, response: &WatchResponse, world: &mut World) -> Result<(), String> {
        let WatchResponse { watch_id, created, canceled, compact_revision, ref events, .. } =
            *response;
        let at = response.header.unwrap_or_default().revision;

        world.say(|| {
            format!("session {}, watch {watch_id} at {at}: {}", self.number, outline(events))
        });
        world.tally.watched += events.len() as u64;

        let model = world.watch.model();
        if at > model.revision() {
            return Err(format!("watch {watch_id} reports revision {at}, which does not exist"));
        }
        if response.cancel_reason.starts_with(REFUSAL) {
            return self.is_refused(response, world);
        }

        // A response with the id -1 reports the progress of all watches on the stream.
        if watch_id == -1 && !canceled {
            let mut confirmed = self.watches.values_mut().filter(|it| it.created.is_some());
            return confirmed.try_for_each(|watched| watched.advance(&[], at, model));
        }
        if canceled && compact_revision == 0 && self.cancelling.remove(&watch_id) {
            return Ok(());
        }

        let watched = self.watches.get_mut(&watch_id).filter(|it| it.created.is_none() == created);
        let watched = watched.ok_or_else(|| format!("no watch expects {response:?}"))?;
        if created {
            watched.created = Some(model.compacted());
            if watched.request.start_revision == 0 {
                watched.request.start_revision = at + 1;
            }
        } else if !canceled {
            watched.advance(events, events.last().map_or(at, revision_of), model)?;
        } else if watched.is_cancelled {
            self.watches.remove(&watch_id);
            self.cancelling.extend((compact_revision > 0).then_some(watch_id));
        } else {
            watched.is_compacted(compact_revision, model)?;
            let request =
                WatchCreateRequest { start_revision: compact_revision, ..watched.request.clone() };
            self.watches.remove(&watch_id);
            self.create(request, world);
        }
        Ok(())
    }
}

impl Watched {
    /// Checks that `events` are exactly the model's events for this watch up to revision `last`, and advances the watch past that revision.
    fn advance(&mut self, events: &[Event], last: i64, model: &Model) -> Result<(), String> {
        let WatchCreateRequest { watch_id, start_revision: next, .. } = self.request;
        if last + 1 < next {
            return Err(format!(
                "watch {watch_id} needs revision {next}, and is set back to {last}"
            ));
        }

        let mut expected = model.events(&self.request, last);
        for (expected, event) in expected.iter_mut().zip(events) {
            expected
                .prev_kv
                .take_if(|_| event.prev_kv.is_none() && Some(revision_of(event)) <= self.created);
        }

        if events != expected {
            let got = outline(events);
            let expected = outline(&expected);
            return Err(format!(
                "watch {watch_id} gets {got} for revisions {next} to {last}, not {expected}"
            ));
        }

        self.request.start_revision = last + 1;
        Ok(())
    }

    /// Checks a cancellation because of compaction: the watch must need history from before revision `first`, and that history must have been compacted.
    fn is_compacted(&self, first: i64, model: &Model) -> Result<(), String> {
        let WatchCreateRequest { watch_id, start_revision: next, prev_kv, .. } = self.request;
        if next - i64::from(prev_kv) < first && first <= model.first_sure_event() {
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

/// Formats events as their keys and revisions, each with the revision of the version that it replaced.
fn outline(events: &[Event]) -> String {
    let one = |event: &Event| {
        let key = event.kv.clone().unwrap_or_default().key;
        let previous = event.prev_kv.as_ref().map(|it| format!(" after {}", it.mod_revision));
        format!("{}@{}{}", key.escape_ascii(), revision_of(event), previous.unwrap_or_default())
    };
    format!("[{}]", events.iter().map(one).collect::<Vec<_>>().join(", "))
}
