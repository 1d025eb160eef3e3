//! Holds the parts of a replica, and runs them in order.

pub(super) mod departure;
mod lifecycle;
mod membership;
mod seating;
mod succession;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::action::{Action, Answer, Event, Failure};
use super::apply::Backlog;
use super::apply::upkeep::Upkeep;
use super::apply::{comparison, lease_clock, upgrade};
use super::capacity::room::Room;
use super::capacity::{alarms, memory};
use super::config::Config;
use super::disk::queues::Disk;
use super::disk::snapshot_reader::SnapshotReader;
use super::disk::snapshot_schedule::SnapshotSchedule;
use super::disk::snapshot_writer::SnapshotWriter;
use super::disk::{marking, scrub};
use super::log::Persist;
use super::log::{LogRequest, LogWriter};
use super::membership::departure::LeaveRequest;
use super::membership::lifecycle::Membership;
use super::membership::succession::Succession;
use super::message::PeerMessage;
use super::requests::reads::Reads;
use super::requests::writes::Writes;
use super::requests::{forwarding, serving};
use super::trace::Step;
use super::{pace, progress, report};
use crate::gossip::{Gossip, PacketError};
use crate::raft::{self, Raft, Ready, ReadyNumber};
use crate::storage::Storage;
use crate::store::Store;
use crate::types::{HealRequest, Index, LogRoom, NodeId, SnapshotMeta, Standing, Term};

/// The interval of the timers that belong neither to Raft nor to gossip.
const HOUSEKEEPING_INTERVAL_MS: u64 = 25;
/// The same while nothing happens. Waking up is most of the work of an idle server.
const IDLE_INTERVAL_MS: u64 = 200;

/// The least interval between two steps of trimming the store. The rest of the time is for clients.
const TRIM_INTERVAL_MS: u64 = 2;

/// The number of queued actions at which the driver executes them before Raft is asked for more.
/// Otherwise a restart would queue the actions of the whole log.
const MAX_ACTIONS: usize = 4 << 10;

/// The term and the leader that this replica last saw.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Leadership {
    pub(super) term: Term,
    pub(super) leader: Option<NodeId>,
}

/// One server as a state machine. See the [module](super).
#[derive(Debug)]
pub struct Replica<R> {
    pub(super) id: NodeId,
    pub(super) config: Config,
    pub(super) raft: Raft,
    pub(super) gossip: Gossip,
    pub(super) membership: Membership,
    pub(super) seating: seating::Seating,
    pub(super) succession: Succession,

    pub(super) writes: Writes<R>,
    pub(super) reads: Reads<R>,
    /// The leadership in which this replica last applied an index that a ReadIndex round returned.
    pub(super) caught_up_in: Option<Leadership>,
    pub(super) serving: serving::Serving,
    pub(super) forwarding: forwarding::Forwarding,
    /// The last time when this replica had a leader and a working disk, or saw an election.
    pub(super) served_at_ms: u64,
    /// The last term with a known leader, and the time when that leader was lost.
    pub(super) last_led: (Term, u64),
    pub(super) pace: pace::Pace,
    /// This server has just ceased to lead, so forwarded writes may be on their way to it.
    pub(super) is_handing_over: bool,
    /// The leadership in which the leader was told that commit notices may wait.
    pub(super) patient_in: Option<Leadership>,

    pub(super) store: Store,
    pub(super) backlog: Backlog<R>,
    pub(super) upkeep: Upkeep,
    pub(super) upgrade: upgrade::Upgrade,
    pub(super) lease_clock: lease_clock::LeaseClock,
    /// The last entry that was applied to the store, which never exceeds the commit index, and the
    /// configuration as of that entry. The revision is that of the last snapshot.
    pub(super) applied: SnapshotMeta,

    pub(super) storage: Storage,
    pub(super) log: LogWriter,
    pub(super) disk: Disk,
    pub(super) marking: marking::Marking,
    pub(super) snapshots: SnapshotSchedule,
    pub(super) snapshot_writer: Option<SnapshotWriter>,
    pub(super) snapshot_reader: Option<SnapshotReader>,
    pub(super) room: Room,
    pub(super) memory: memory::Memory,
    pub(super) reports: alarms::Reports,
    pub(super) inquiry: progress::Inquiry,
    pub(super) survey: report::Survey,
    pub(super) scrubbing: scrub::Scrubbing,
    pub(super) comparison: comparison::Comparison,

    pub(super) leadership: Leadership,
    /// Messages to send once a `Ready` is durable, in the order of their numbers.
    pub(super) after_persist: VecDeque<(ReadyNumber, Vec<(NodeId, raft::Message)>)>,
    /// Peers that the driver keeps links to, with their addresses.
    pub(super) links: BTreeMap<NodeId, String>,
    /// Peers whose link is up.
    pub(super) connected: BTreeSet<NodeId>,
    /// Members with a recent request to be removed, including this server.
    pub(super) leaving_members: BTreeMap<NodeId, LeaveRequest>,
    /// As the leader: the next time to notify removed servers.
    pub(super) notify_removed_at_ms: u64,
    /// No refused message is reported before this time.
    pub(super) report_refusal_at_ms: u64,
    pub(super) departure: departure::Departure,
    /// The time of the last housekeeping, and the applied index then.
    pub(super) housekept: Option<(u64, Index)>,
    /// The time when the store was last trimmed.
    pub(super) trimmed_at_ms: u64,
    /// True if the last trim stopped before the end.
    pub(super) has_garbage: bool,
    pub(super) actions: VecDeque<Action>,
    pub(super) answers: VecDeque<Answer<R>>,
}

impl<R> Replica<R> {
    /// Returns a replica with the recovered state, or a new one. If there is a snapshot, the store
    /// is empty until it is loaded: see [`Replica::is_loading`].
    #[must_use]
    pub fn new(
        config: Config,
        storage: Storage,
        recovered: raft::Recovered,
        now_ms: u64,
    ) -> Replica<R> {
        let id = config.raft.id;
        let (last_led, applied) = ((recovered.hard_state.term, now_ms), recovered.snapshot.clone());
        let mut raft = Raft::new(config.raft.clone(), recovered, now_ms);
        let replica = Replica {
            id,
            snapshots: SnapshotSchedule::new(config.snapshots, id),
            last_led,
            writes: Writes::new(config.raft.seed),
            applied,
            membership: Membership::new(&config, &storage, &raft, now_ms),
            succession: Succession::new(id, &mut raft),
            raft,
            gossip: Gossip::new(config.to_gossip(), now_ms),
            seating: seating::Seating::new(id, config.profile.clone(), config.raft.seed),
            reads: Reads::default(),
            caught_up_in: None,
            serving: serving::Serving::default(),
            forwarding: forwarding::Forwarding::default(),
            served_at_ms: now_ms,
            pace: pace::Pace::default(),
            is_handing_over: false,
            patient_in: None,
            store: Store::new(config.hash_seed, config.publishes_changes, config.trim_steps),
            upkeep: Upkeep::default(),
            upgrade: upgrade::Upgrade::new(config.raft.seed),
            lease_clock: lease_clock::LeaseClock::default(),
            storage,
            log: LogWriter::default(),
            disk: Disk::default(),
            marking: marking::Marking::default(),
            snapshot_writer: None,
            snapshot_reader: None,
            room: Room::default(),
            memory: memory::Memory::default(),
            reports: alarms::Reports::default(),
            inquiry: progress::Inquiry::default(),
            survey: report::Survey::default(),
            scrubbing: scrub::Scrubbing::new(now_ms),
            comparison: comparison::Comparison::new(now_ms),
            backlog: Backlog::new(),
            leadership: Leadership::default(),
            after_persist: VecDeque::new(),
            links: BTreeMap::new(),
            connected: BTreeSet::new(),
            leaving_members: BTreeMap::new(),
            notify_removed_at_ms: now_ms,
            report_refusal_at_ms: now_ms,
            departure: departure::Departure::Staying,
            housekept: None,
            trimmed_at_ms: now_ms,
            has_garbage: false,
            actions: VecDeque::new(),
            answers: VecDeque::new(),
            config,
        };
        replica.started(now_ms)
    }

    fn started(mut self, now_ms: u64) -> Replica<R> {
        if self.applied.index > Index(0) {
            self.load_snapshot(self.applied.index);
        }
        self.notice_founding(now_ms);
        self
    }

    /// Returns the time by which [`tick`](Replica::tick) must be called.
    #[must_use]
    pub fn next_deadline_ms(&self) -> u64 {
        let raft_ms =
            if self.membership.is_restored() { u64::MAX } else { self.raft.next_deadline_ms() };
        let consensus_ms = raft_ms.min(self.gossip.next_deadline_ms());
        let snapshot_ms =
            self.snapshot_writer.as_ref().map_or(u64::MAX, |writer| writer.continue_at_ms);
        let is_trimming = self.has_garbage || self.memory.defragment_from.is_some();
        let apply_ms = if self.backlog.is_empty() { u64::MAX } else { self.backlog.resume_at_ms };
        let trim_ms = if is_trimming { self.trim_at_ms() } else { u64::MAX };
        let snapshot_ms = snapshot_ms.min(self.comparison.deadline_ms());
        consensus_ms.min(self.housekeeping_ms()).min(trim_ms).min(snapshot_ms).min(apply_ms)
    }

    /// Returns the time of the next housekeeping.
    fn housekeeping_ms(&self) -> u64 {
        let Some((at_ms, applied)) = self.housekept else { return 0 };
        let is_idle = applied == self.applied.index
            && self.is_serving()
            && self.storage.is_marked()
            && self.writes.is_empty()
            && self.reads.is_empty()
            && self.store.leases().len() == 0
            && self.leaving_members.is_empty()
            && !self.is_memory_scarce()
            && self.storage.log_room() == LogRoom::Enough;
        at_ms + if is_idle { IDLE_INTERVAL_MS } else { HOUSEKEEPING_INTERVAL_MS }
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now_ms: u64) {
        self.notice_pause(now_ms);
        self.succession.tick(&mut self.raft, now_ms);
        if !self.membership.is_restored() {
            self.raft.tick(now_ms);
        }
        self.gossip.tick(now_ms);
        self.continue_snapshot(now_ms);
        self.continue_hashing(now_ms);
        if now_ms >= self.housekeeping_ms() {
            self.housekept = Some((now_ms, self.applied.index));
            self.adjust_timing(now_ms);
            self.judge_serving(now_ms);
            self.expire_requests(now_ms);
            self.continue_lifecycle(now_ms);
            self.depart(now_ms);
            self.update_membership(now_ms);
            self.notify_removed(now_ms);
            self.report_log_room(now_ms);
            self.relieve_memory(now_ms);
            self.maintain_store(now_ms);
            self.tick_leases(now_ms);
            self.report_alarms(now_ms);
            self.check_integrity(now_ms);
            self.continue_loading();
            self.retry_writes(now_ms);
            self.cut_snapshot(now_ms);
        }
    }

    /// Handles a gossip datagram.
    pub(super) fn packet(&mut self, from: String, bytes: &[u8], now_ms: u64) {
        if let Err(error) = self.gossip.packet(&from, bytes, now_ms) {
            self.refuse_gossip(from, error);
        }
    }

    /// Handles a peer's full gossip state, or its request to heal or to found. Returns the reply, or `None` to refuse.
    pub fn push_pull_request(&mut self, from: String, bytes: &[u8], now_ms: u64) -> Option<Bytes> {
        if let Some(request) = HealRequest::from_bytes(bytes) {
            return self.heal_requested(request, now_ms);
        } else if let Some(asker) = Standing::from_bytes(bytes) {
            return Some(self.standing_asked(&asker, now_ms));
        }
        match self.gossip.push_pull_request(bytes, now_ms) {
            Ok(reply) => Some(reply),
            Err(error) => {
                self.refuse_gossip(from, error);
                None
            }
        }
    }

    /// Handles the reply to [`Action::PushPull`], or `None` if it failed.
    pub(super) fn push_pull_reply(&mut self, from: String, reply: Option<Bytes>, now_ms: u64) {
        let Some(bytes) = reply else {
            self.gossip.push_pull_failed(now_ms);
            return self.membership.answered(&from, None, now_ms);
        };
        if let answer @ Some(_) = Standing::from_bytes(&bytes) {
            return self.membership.answered(&from, answer, now_ms);
        }
        match self.gossip.push_pull_reply(&bytes, now_ms) {
            Ok((node, cluster)) => self.membership.gossiped(&from, node, cluster),
            Err(error) => {
                self.membership.answered(&from, None, now_ms);
                self.refuse_gossip(from, error);
            }
        }
    }

    fn refuse_gossip(&mut self, from: String, error: PacketError) {
        if let PacketError::Duplicate { at } = error {
            self.actions.push_back(Action::Duplicate { at });
        } else {
            self.event(Event::BadGossip { from, cause: error.to_string() });
        }
    }

    /// Processes the inputs since the last call. Returns whether it must be called again, once the
    /// actions are executed.
    pub fn advance(&mut self, now_ms: u64) -> bool {
        self.notice_pause(now_ms);
        if now_ms >= self.trim_at_ms() {
            self.trimmed_at_ms = now_ms;
            self.has_garbage = self.store.trim();
            self.defragment();
        }
        self.apply_backlog(now_ms);
        self.cut_snapshot(now_ms);
        self.drain_gossip();
        self.take_readies(now_ms);
        self.notice_leadership(now_ms);
        self.notice_founding(now_ms);
        self.serve_reads();
        self.start_writes(now_ms);
        self.start_reads(now_ms);
        self.report_patience();
        let has_more = self.take_readies(now_ms);
        self.evict_entries();
        self.pace.due_ms = Some(self.housekeeping_ms().max(now_ms));
        let has_news = self.continue_log(now_ms);
        self.mark_log(now_ms);
        has_news || has_more
    }

    /// Returns the time of the next step of trimming. Writes may be waiting for memory.
    fn trim_at_ms(&self) -> u64 {
        let is_urgent = self.has_garbage
            && (self.is_memory_scarce() || self.storage.log_room() < LogRoom::Enough);
        self.trimmed_at_ms + if is_urgent { 0 } else { TRIM_INTERVAL_MS }
    }

    /// Returns the next action to execute.
    pub fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the next answer to requests.
    pub fn poll_answer(&mut self) -> Option<Answer<R>> {
        self.answers.pop_front().filter(|_| !self.succession.is_superseded())
    }

    /// Returns true if the limit of actions was reached before the end.
    fn take_readies(&mut self, now_ms: u64) -> bool {
        while self.actions.len() + self.answers.len() < MAX_ACTIONS {
            self.raft.hold_committed(self.backlog.is_full());
            let Some(ready) = self.raft.ready() else { return false };
            self.take_ready(ready, now_ms);
        }
        true
    }

    /// Turns one `Ready` of Raft into actions: sends the messages that need no sync, queues the
    /// writes of the log, and applies committed entries.
    fn take_ready(&mut self, ready: Ready, now_ms: u64) {
        let must_sync = ready.must_sync();
        self.send_all(ready.send_now);
        // A leader repeats a message while this server's disk is full. One answer is enough.
        let last = || self.after_persist.back().map(|(_, messages)| messages);
        let messages = &ready.send_after_persist;
        if must_sync || !messages.is_empty() && last() != Some(messages) {
            self.after_persist.push_back((ready.number, ready.send_after_persist));
            let Ready { number, hard_state, entries, snapshot_writes, .. } = ready;
            let persist = Persist { number, hard_state, entries, snapshot_writes };
            self.trace(|_| Step::Persist(persist.clone()));
            self.log.queue.push_back(LogRequest::Persist(persist));
        }
        for entry in ready.committed {
            self.deliver(entry);
        }
        self.apply_backlog(now_ms);
        for read in ready.read_states {
            self.reads.round_ended(read.result.ok());
            read.result.into_iter().for_each(|index| self.serving.confirmed(index, now_ms));
        }
        for read in ready.log_reads {
            self.read_entries(read, now_ms);
        }
        for request in ready.snapshot_reads {
            self.read_chunk(request);
        }
        if let Some(reason) = ready.step_down {
            self.event(Event::SteppedDown(reason));
        }
        self.serve_reads();
    }

    /// Handles a new term or leader.
    fn notice_leadership(&mut self, now_ms: u64) {
        let (term, leader) = self.raft.leadership();
        let before = std::mem::replace(&mut self.leadership, Leadership { term, leader });
        if before != self.leadership {
            if before.leader == Some(self.id) {
                // Followers send their writes to the next leader themselves.
                self.request_queued_again(now_ms);
                self.is_handing_over = true;
            }
            if before.term != term {
                self.serving.term_changed();
            }
            self.reads.leader_changed();
            self.upkeep.led_since_ms = now_ms;
            self.forwarding = forwarding::Forwarding::default();
            if before.leader.is_some() {
                self.last_led = (before.term, now_ms);
            }
            self.event(Event::Leader { term: term.0, leader });
        }
    }

    /// Fails the writes in flight. Their outcome stays unknown.
    pub(super) fn give_up_writes(&mut self) {
        self.serving.given_up(self.writes.unreceived_since_ms());
        let lost = self.writes.give_up();
        self.fail(lost, Failure::OutcomeUnknown);
    }

    pub(super) fn is_leader(&self) -> bool {
        self.leadership.leader == Some(self.id)
    }

    pub(super) fn send_all(&mut self, messages: Vec<(NodeId, raft::Message)>) {
        for (to, message) in messages {
            self.send(to, PeerMessage::Raft(message));
        }
    }

    pub(super) fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.actions.push_back(Action::Send { to, message });
    }

    /// Queues an event for the log.
    pub fn event(&mut self, event: Event) {
        self.actions.push_back(Action::Event(event));
    }
}
