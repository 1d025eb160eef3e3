//! Drives the mirror's state machine against the modelled clusters, through a network that delays
//! and loses requests and responses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use mokv::prng::Prng;
use mokv_client::{Error, KeyValue, TxnRequest};

use super::super::machine::MirrorMachine;
use super::super::machine::messages::{
    ClusterPosition, InspectedKey, MirrorAction, MirrorCall, MirrorInput, MirrorStream,
};
use super::super::machine::settings::{
    DifferingKeysAction, ExistingKeyArgs, MirrorPrefixes, MirrorSettings,
};
use super::clusters::{CHECKPOINT_KEY, ModelKeys, ModelSource, ModelTarget, without_checkpoint};
use crate::cli::exit::CliError;

/// The time to live of every lease.
pub(super) const TTL_MS: u64 = 3_000;
/// The longest time for which a hung member holds back a write.
pub(super) const MAX_LATE_MS: u64 = 2_000;
/// The lowest id that a lease of the mirror can have.
const MIN_OWN_LEASE: i64 = 1 << 61;
const MAX_DELAY_MS: u64 = 40;
const PAGE_KEYS: usize = 40;
const SOURCE_ID: u64 = 7;

/// A mechanism that the model defeats, to prove that the checks notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mechanism {
    /// Late writes bypass the checkpoint.
    Fencing,
    /// The checkpoint survives a loss of the target's data.
    LossDetection,
    /// The compares of keys always hold.
    Ownership,
    /// The mirror exits with 0 where it would begin the final comparison.
    FinalComparison,
    /// Every revision seems to have put the checkpoint.
    OwnRevisions,
    /// The history shows no lease for a missing key.
    LastLeases,
    /// A restart reads 0 as the source's revision in the checkpoint.
    CopiedRevision,
    /// A start without `--differing` keeps the keys that differ.
    OperatorChoice,
}

/// The faults of one seed. Rates are in thousandths.
#[derive(Clone, Copy, Default)]
pub(super) struct Faults {
    pub(super) unknown_write_rate: u64,
    pub(super) dropped_revision_rate: u64,
    pub(super) denies_history: bool,
    pub(super) removed: Option<Mechanism>,
}

enum Message {
    Request(MirrorCall),
    Response(MirrorInput),
}

/// One process of the mirror.
pub(super) struct MirrorRun {
    pub(super) machine: MirrorMachine,
    choices: ExistingKeyArgs,
    /// The messages on their way, by their time of arrival and a serial number.
    messages: BTreeMap<(u64, u64), Message>,
    stream: Option<MirrorStream>,
    /// The rest of the list that is being read.
    pages: VecDeque<MirrorInput>,
    /// The revision at which the open history ends.
    history_end: u64,
    /// The target's keys as the startup has listed them.
    scanned: ModelKeys,
    /// The revision at which the startup has listed the source.
    scanned_source_revision: u64,
    /// The source's revision in the previous checkpoint.
    copied_revision: u64,
    /// The source's revision at the operator's signal.
    pub(super) stopped_at: Option<u64>,
    /// The revision up to which the mirror has read the source.
    pub(super) read_revision: u64,
    /// The leases that were renewed or looked up since the last list of the source began.
    pub(super) renewed: BTreeSet<i64>,
    pub(super) has_caught_up: bool,
    pub(super) exit: Option<Result<(), CliError>>,
}

pub(super) struct World {
    pub(super) now_ms: u64,
    pub(super) prng: Prng,
    pub(super) faults: Faults,
    pub(super) source: ModelSource,
    pub(super) target: ModelTarget,
    pub(super) source_down_until_ms: u64,
    pub(super) target_down_until_ms: u64,
    /// The writes that hung members hold back, with their times. They outlast the mirror.
    pub(super) late_writes: Vec<(u64, TxnRequest)>,
    /// The texts of all notes and warnings.
    pub(super) output: String,
}

impl World {
    pub(super) fn start(&mut self, choices: ExistingKeyArgs) -> MirrorRun {
        let mut settings = MirrorSettings {
            prefixes: MirrorPrefixes { source: String::new(), target: String::new() },
            source_id: SOURCE_ID,
            choices,
            previous: self.target.keys.get(CHECKPOINT_KEY).cloned(),
            run: self.prng.next_u64(),
            timeout: Duration::from_secs(5),
            delete_command: String::new(),
        };
        let copied_revision = settings.previous.as_ref().map_or(0, |pair| {
            let checkpoint: serde_json::Value = serde_json::from_slice(&pair.value).unwrap();
            checkpoint["source_revision"].as_u64().unwrap()
        });
        match (self.faults.removed, &mut settings.previous) {
            (Some(Mechanism::CopiedRevision), Some(pair)) => {
                let text = str::from_utf8(&pair.value).unwrap();
                pair.value =
                    text.replace(&format!("revision\":{copied_revision}"), "revision\":0").into();
            }
            (Some(Mechanism::OperatorChoice), _) => {
                settings.choices.differing.get_or_insert(DifferingKeysAction::Keep);
            }
            _ => {}
        }

        MirrorRun {
            copied_revision,
            machine: MirrorMachine::new(settings),
            choices,
            messages: BTreeMap::new(),
            stream: None,
            pages: VecDeque::new(),
            history_end: 0,
            scanned: ModelKeys::new(),
            scanned_source_revision: 0,
            stopped_at: None,
            read_revision: 0,
            renewed: BTreeSet::new(),
            has_caught_up: false,
            exit: None,
        }
    }

    /// Delivers everything that is due.
    pub(super) fn step(&mut self, run: &mut MirrorRun) {
        self.target.expire(self.now_ms);
        for (_, mut request) in
            Vec::from_iter(self.late_writes.extract_if(.., |(at_ms, _)| *at_ms <= self.now_ms))
        {
            if self.faults.removed == Some(Mechanism::Fencing) {
                request = without_checkpoint(request);
            }
            let _unseen = self.target.txn(request);
        }

        self.deliver(run, MirrorInput::Tick);
        while let Some(entry) =
            run.messages.first_entry().filter(|entry| entry.key().0 <= self.now_ms)
        {
            match entry.remove() {
                Message::Request(call) => self.serve(run, call),
                Message::Response(input) => self.deliver(run, input),
            }
        }
        if run.machine.wants_stream()
            && self.prng.below(3) == 0
            && let Some(input) = self.read_stream(run)
        {
            self.deliver(run, input);
        }
    }

    pub(super) fn deliver(&mut self, run: &mut MirrorRun, input: MirrorInput) {
        if run.exit.is_some() {
            return;
        }
        for action in run.machine.handle(input, self.now_ms) {
            match action {
                MirrorAction::Call(call) => self.send(run, Message::Request(call)),
                MirrorAction::Read(stream) => self.open(run, stream),
                MirrorAction::Note(text) | MirrorAction::Warn(text) => {
                    self.output += &(text + "\n")
                }
                MirrorAction::Exit(result) => run.exit = Some(result),
            }
        }
    }

    fn send(&mut self, run: &mut MirrorRun, message: Message) {
        let at_ms = self.now_ms + 1 + self.prng.below(MAX_DELAY_MS);
        run.messages.insert((at_ms, self.prng.next_u64()), message);
    }

    fn happens(&mut self, rate: u64) -> bool {
        self.prng.below(1000) < rate
    }

    fn serve(&mut self, run: &mut MirrorRun, call: MirrorCall) {
        let is_source_down = self.now_ms < self.source_down_until_ms;
        let is_target_down = self.now_ms < self.target_down_until_ms;
        let is_blocked = match call {
            MirrorCall::ProbeSource | MirrorCall::CheckSource(_) => is_source_down,
            MirrorCall::Grant(_) => is_source_down || is_target_down,
            MirrorCall::Write { .. } => false,
            _ => is_target_down,
        };
        if is_blocked {
            return self.send(run, Message::Request(call));
        }

        let position = ClusterPosition { id: SOURCE_ID, revision: self.source.revision };
        let input = match call {
            MirrorCall::ProbeSource => MirrorInput::SourceProbed(position),
            MirrorCall::CheckSource(_) => MirrorInput::SourceChecked { position, lost_count: 0 },
            MirrorCall::CheckOtherMirrors => MirrorInput::Tick,
            MirrorCall::ReadCheckpoint => {
                MirrorInput::CheckpointRead(self.target.keys.get(CHECKPOINT_KEY).cloned())
            }
            MirrorCall::WriteCheckpoint(request)
                if self.happens(self.faults.unknown_write_rate) =>
            {
                self.lose(request.clone());
                return self.send(run, Message::Request(MirrorCall::WriteCheckpoint(request)));
            }
            MirrorCall::WriteCheckpoint(request) => {
                MirrorInput::CheckpointWritten(self.target.txn(request).unwrap())
            }
            MirrorCall::Write { batch, request }
                if is_target_down || self.happens(self.faults.unknown_write_rate) =>
            {
                self.lose(request);
                MirrorInput::Written {
                    batch,
                    result: Err(Error::OutcomeUnknown { message: String::new() }),
                }
            }
            MirrorCall::Write { batch, request } => {
                MirrorInput::Written { batch, result: self.target.txn(request) }
            }
            MirrorCall::Inspect { batch, keys, with_values, leases } => {
                self.inspect(batch, keys, with_values, leases)
            }
            MirrorCall::FindOwnRevisions(mut revisions) => {
                self.apply_choices(run);
                if self.faults.removed != Some(Mechanism::OwnRevisions) {
                    revisions.retain(|revision| self.target.is_own(*revision));
                }
                MirrorInput::OwnRevisionsFound(revisions)
            }
            MirrorCall::Grant(leases) => {
                self.target
                    .leases
                    .extend(leases.iter().map(|lease| (lease.id, self.now_ms + TTL_MS)));
                MirrorInput::Granted(leases.iter().map(|lease| (lease.id, TTL_MS)).collect())
            }
            MirrorCall::Renew(ids) => {
                for id in &ids {
                    assert!(*id >= MIN_OWN_LEASE, "the mirror renews another client's lease");
                    if let Some(end_ms) = self.target.leases.get_mut(id) {
                        *end_ms = self.now_ms + TTL_MS;
                    }
                }
                self.look_up(run, ids)
            }
            MirrorCall::LookUpLeases(ids) => self.look_up(run, ids),
        };
        self.send(run, Message::Response(input));
    }

    fn inspect(
        &self,
        batch: u64,
        keys: Vec<Bytes>,
        with_values: bool,
        mut leases: Vec<i64>,
    ) -> MirrorInput {
        let target = &self.target;
        let missing = keys.iter().filter(|key| !target.keys.contains_key(*key));
        leases.extend(missing.filter_map(|key| target.last_lease(key)));
        leases.retain(|id| *id != 0 && !target.leases.contains_key(id));

        let keys = keys.into_iter().map(|key| {
            let pair = target.keys.get(&key).map(|pair| as_read(pair, with_values));
            let last_lease = match self.faults.removed {
                Some(Mechanism::LastLeases) => Some(0),
                _ => target.last_lease(&key),
            };
            let found = InspectedKey::new(pair, last_lease, &leases);
            (key, found)
        });
        MirrorInput::Inspected { batch, keys: keys.collect(), ended_leases: leases }
    }

    fn look_up(&self, run: &mut MirrorRun, ids: Vec<i64>) -> MirrorInput {
        run.renewed.extend(ids.iter().filter(|id| self.target.leases.contains_key(id)));
        let ttl_of = |id| (id, self.target.leases.contains_key(&id).then_some(TTL_MS));
        MirrorInput::LeasesChecked(ids.into_iter().map(ttl_of).collect())
    }

    /// Applies a write without a response now, later or never.
    fn lose(&mut self, request: TxnRequest) {
        match self.prng.below(3) {
            0 => _ = self.target.txn(request),
            1 => self.late_writes.push((self.now_ms + self.prng.below(MAX_LATE_MS), request)),
            _ => {}
        }
    }

    fn open(&mut self, run: &mut MirrorRun, stream: Option<MirrorStream>) {
        run.stream = stream;
        run.pages.clear();
        let (keys, revision, with_values) = match stream {
            Some(MirrorStream::TargetKeys { with_values: true }) => {
                run.scanned = self.target.keys.clone();
                (self.target.keys.clone(), self.target.revision, true)
            }
            Some(MirrorStream::TargetKeys { with_values: false }) => {
                let is_final = run.stopped_at.is_some_and(|revision| run.read_revision >= revision);
                if is_final && self.faults.removed == Some(Mechanism::FinalComparison) {
                    run.exit = Some(Ok(()));
                }
                (self.target.keys.clone(), self.target.revision, false)
            }
            Some(MirrorStream::SourceKeys { revision: 0 }) => {
                run.scanned_source_revision = self.source.revision;
                (self.source.keys.clone(), self.source.revision, true)
            }
            Some(MirrorStream::SourceKeys { revision }) => {
                run.read_revision = revision;
                run.renewed.clear();
                (self.source.keys_at(revision), revision, true)
            }
            Some(MirrorStream::History { after } | MirrorStream::Watch { after }) => {
                run.has_caught_up = true;
                run.read_revision = after;
                run.history_end = self.source.revision;
                return;
            }
            None => return,
        };

        let pairs = Vec::from_iter(keys.values().map(|pair| as_read(pair, with_values)));
        let total = pairs.len() as u64;
        run.pages.extend(
            pairs.chunks(PAGE_KEYS).map(|page| MirrorInput::Page { pairs: page.to_vec(), total }),
        );
        run.pages.push_back(MirrorInput::StreamEnded(revision));
    }

    /// Records what the startup's rules and the operator's flags mean for each key. A key that
    /// differs is excused from a run's comparison only if the operator keeps it.
    fn apply_choices(&mut self, run: &MirrorRun) {
        let keeps = run.choices.differing == Some(DifferingKeysAction::Keep);
        let overwrites = run.choices.differing == Some(DifferingKeysAction::Overwrite);
        let revision = run.scanned_source_revision;
        let originals = self.source.keys_at(revision);
        let target = &mut self.target;

        for (key, scanned) in run.scanned.iter().filter(|(key, _)| *key != CHECKPOINT_KEY) {
            let is_equal = originals.get(key).is_some_and(|original| {
                let has_similar_lease = (original.lease == 0) == (scanned.lease == 0);
                (&original.value, original.version) == (&scanned.value, scanned.version)
                    && (has_similar_lease || scanned.lease >= MIN_OWN_LEASE)
            });
            let has_foreign_lease = (1..MIN_OWN_LEASE).contains(&scanned.lease);
            let is_own = scanned.lease >= MIN_OWN_LEASE && target.is_own(scanned.revision());

            if !target.keys.contains_key(key) {
                // It has expired meanwhile.
            } else if has_foreign_lease || !is_equal && !is_own && !overwrites {
                let is_excused = keeps || is_equal || !originals.contains_key(key);
                target.foreign_keys.insert(key.clone(), if is_excused { revision } else { 0 });
            } else if target.keys.get(key) == Some(scanned) {
                target.foreign_keys.remove(key);
                target.foreign_puts.remove(key);
            }
        }

        // A delete stays in force only for a put that an earlier run has recorded as copied.
        let was_copied = |key: &Bytes| {
            originals
                .get(key)
                .is_some_and(|pair| pair.lease == 0 && pair.revision() <= run.copied_revision)
        };
        target.deleted_keys.retain(was_copied);
        target.foreign_keys.retain(|key, _| target.keys.contains_key(key) || was_copied(key));
    }

    fn read_stream(&mut self, run: &mut MirrorRun) -> Option<MirrorInput> {
        let stream = run.stream?;
        let is_target = matches!(stream, MirrorStream::TargetKeys { .. });
        if self.now_ms
            < if is_target { self.target_down_until_ms } else { self.source_down_until_ms }
        {
            return None;
        }

        let is_compacted = run.read_revision < self.source.compacted;
        let last = match stream {
            MirrorStream::SourceKeys { revision: 1.. } if is_compacted => MirrorInput::StreamLost,
            MirrorStream::SourceKeys { .. } | MirrorStream::TargetKeys { .. } => {
                run.stream.take_if(|_| run.pages.len() == 1);
                return run.pages.pop_front();
            }
            MirrorStream::History { .. } if self.faults.denies_history => {
                MirrorInput::HistoryDenied
            }
            _ if is_compacted => MirrorInput::StreamLost,
            MirrorStream::History { .. } if run.read_revision >= run.history_end => {
                MirrorInput::StreamEnded(run.history_end)
            }
            MirrorStream::History { .. } => return Some(self.read_changes(run, run.history_end)),
            MirrorStream::Watch { .. } => {
                return Some(self.read_changes(run, self.source.revision));
            }
        };
        run.stream = None;
        Some(last)
    }

    fn read_changes(&mut self, run: &mut MirrorRun, last: u64) -> MirrorInput {
        let first = run.read_revision + 1;
        run.read_revision = last.min(first + 30);
        let dropped = self.happens(self.faults.dropped_revision_rate).then_some(first);

        let log = &self.source.log;
        let events = log[log.partition_point(|event| event.revision() < first)..].iter();
        let events = events.take_while(|event| event.revision() <= run.read_revision);
        let events = events.filter(|event| Some(event.revision()) != dropped).cloned().collect();
        MirrorInput::Changes { events, revision: run.read_revision }
    }
}

fn as_read(pair: &KeyValue, with_value: bool) -> KeyValue {
    let value = if with_value { pair.value.clone() } else { Bytes::new() };
    KeyValue { value, ..pair.clone() }
}
