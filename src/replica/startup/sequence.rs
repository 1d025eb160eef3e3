//! Executes the steps of a start, and queries other servers where a step depends on their response.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;

use super::address::{Advertised, Lookup};
use super::decision::{Decision, check_room};
use super::ending::supersede;
use super::files::{Durable, EtcdMember, Files, Folder, join};
use super::force;
use super::force_check::ForceCheck;
use super::healing::HealRequester;
use super::imported::{import_record, remember_etcd};
use super::launch::{Launch, Note};
use super::layout::{self, Home, Quarantine};
use super::listening::Listening;
use super::marks;
use super::refusal::{Refusal, Remedy};
use super::restore::{draw, draw_cluster};
use super::stage::{Source, StageError, Successor, guard};
use super::state::{DirState, Directory, find_home};
use super::switch::{self, unused_quarantine};
use super::table::{Conversion, Intent, Step};
use crate::prng::Prng;
use crate::raft;
use crate::replica::action::Founded;
use crate::replica::config::{Restored, Standing, StartFacts};
use crate::replica::failure::SPENT_FORCE_REMEDY;
use crate::replica::membership::recovery::{Objection, RecoveryOrder, WATCH_MS};
use crate::replica::seeds::Seeds;
use crate::storage::{DiskOp, FileName, Identity, Recovered, Storage, remains};
use crate::types::{
    Index, Member, NodeId, Revision, ServerInfo, ServerState, StateReply, StateRequest, StoredLog,
};

/// The state machine for one start of a server.
///
/// The driver calls [`advance`](Startup::advance). While that returns `None`, the driver resolves the seeds and the [additional addresses](Startup::names), sends the [requests](Startup::requests) as push-pulls, and calls again after [`INTERVAL_MS`](Startup::INTERVAL_MS).
#[derive(Debug)]
pub struct Startup {
    intent: Intent,
    prng: Prng,
    /// The wall-clock time at which the start began.
    unix_ms: u64,
    /// The identity that the server gets if the directory has none, or if it heals.
    new: Identity,
    /// The decision that the driver has already read from the directory. It is executed as the first step.
    first: Option<Box<Decision>>,
    inquiry: Option<Inquiry>,
    /// This start has already handled `force-new-cluster`, whether or not there was anything to force. Later steps ignore the setting.
    has_forced: bool,
    /// The order of `mokv recover`, and the reason to report if it has no effect. The start options hold the order only until it is executed or rejected, so this copy is kept for the final report.
    order: Option<(RecoveryOrder, String)>,
    /// This restored server without seeds has already listened for other servers with the same backup.
    has_listened: bool,
    seeds: Vec<String>,
    notes: VecDeque<Note>,
}

/// An exchange with other servers that must end before the start can continue.
#[derive(Debug)]
enum Inquiry {
    /// Checks that the old cluster no longer works, before a forced recovery.
    Leader(Box<ForceCheck>),
    /// Listens for other servers with the same backup, before a restored server bootstraps alone.
    Copies(Box<Listening>),
    /// Asks for permission to heal. The error is returned if that is not granted.
    Heal(Box<HealRequester>, Refusal),
    /// Asks whether a migrated cluster has reserved the id of this etcd member, which missed the freeze. Also holds this server's address, the deadline, and the error to return after the deadline.
    Seat(EtcdMember, String, Option<u64>, Refusal),
}

impl Startup {
    /// The pause between two rounds of requests.
    pub const INTERVAL_MS: u64 = 250;

    /// Begins a start. New ids derive from `seed`, and the revision of a forced cluster from the wall clock `unix_ms`.
    #[must_use]
    pub fn new(intent: Intent, seed: u64, unix_ms: u64) -> Startup {
        let mut prng = Prng::new(seed);
        let new = Identity { cluster: None, ..draw(&mut prng) };
        let (seeds, notes) = Default::default();
        Startup {
            order: intent.recovery.map(|order| (order, Objection::Outdated.to_string())),
            intent,
            prng,
            unix_ms,
            new,
            first: None,
            inquiry: None,
            has_forced: false,
            has_listened: false,
            seeds,
            notes,
        }
    }

    /// Uses `decision` as the first step instead of reading the directory again. It must have been made with the same options, and the directory must not have changed since.
    #[must_use]
    pub fn after(self, decision: Decision) -> Startup {
        Startup { first: Some(decision.into()), ..self }
    }

    /// Executes steps until the replica can run. Returns `None` while the start waits for other servers.
    ///
    /// # Errors
    /// When the server must not start, or the directory cannot be read or written.
    pub fn advance(
        &mut self,
        files: &mut impl Files,
        lookup: Lookup<'_>,
        now_ms: u64,
    ) -> Result<Option<Launch>, Refusal> {
        self.run(files, lookup, now_ms).or_else(|refusal| {
            let Some(order) = self.intent.recovery.take() else {
                return Err(self.spend_force(files, refusal)?);
            };

            // `mokv recover` has failed, so the next call starts the member in its old cluster. Also disable `force-new-cluster`, which must not do what the command's checks have rejected.
            self.order = Some((order, refusal.to_string()));
            self.has_forced = true;
            Ok(None)
        })
    }

    /// Records on disk that `force-new-cluster` was rejected, so that later starts ignore it.
    ///
    /// A supervisor restarts the server with the same flags, and the force would otherwise take effect as soon as the other members are unreachable. An error due to corruption is not recorded, because it recurs at every start.
    fn spend_force(&self, files: &mut impl Files, refusal: Refusal) -> io::Result<Refusal> {
        use Remedy::{RejoinOrResume, Unforce};
        if !self.intent.settings.force_new_cluster
            || !matches!(refusal.remedy, Unforce | RejoinOrResume)
        {
            return Ok(refusal);
        }

        let home = find_home(files, self.intent.home())?;
        if refusal.remedy == RejoinOrResume && !files.has(&home.path(layout::SUPERSEDED))? {
            supersede(files, home, refusal.cause.clone())?;
        }

        files.set(&home.path(layout::FORCED))?;
        let fixes = Vec::from_iter(refusal.fix.into_iter().chain([SPENT_FORCE_REMEDY.to_owned()]));
        Ok(Refusal { fix: Some(fixes.join(". ")), ..refusal })
    }

    /// Acts on the result of the current query to other servers, if it has one. Otherwise leaves the query running.
    fn conclude(&mut self, files: &mut impl Files, now_ms: u64) -> Result<(), Refusal> {
        match self.inquiry.take() {
            None => switch::settle(files)?,
            Some(Inquiry::Leader(it)) if it.is_decided() => self.force(files, &it)?,
            Some(Inquiry::Leader(mut check)) => {
                check.judge(now_ms)?;
                self.inquiry = Some(Inquiry::Leader(check));
            }
            Some(Inquiry::Heal(requester, refusal)) => match requester.outcome(now_ms) {
                None => self.inquiry = Some(Inquiry::Heal(requester, refusal)),
                Some(Ok(identity)) => self.heal(files, identity, requester.members())?,
                Some(Err(reason)) => {
                    self.notes.push_back(Note::CannotHeal(reason));
                    return Err(refusal);
                }
            },
            Some(Inquiry::Seat(member, ..)) if self.new.cluster.is_some() => {
                self.seeds.extend(member.others);
                self.take_seat(files)?;
            }
            Some(Inquiry::Seat(.., Some(end_ms), refusal)) if now_ms >= end_ms => {
                return Err(refusal);
            }
            Some(Inquiry::Copies(listening)) if listening.is_over(now_ms) => {
                self.has_listened = true;
                self.intent.has_others |= listening.peer.is_some();
                self.seeds.extend(listening.peer);
            }
            inquiry @ Some(Inquiry::Seat(..) | Inquiry::Copies(_)) => self.inquiry = inquiry,
        }
        Ok(())
    }

    fn run(
        &mut self,
        files: &mut impl Files,
        lookup: Lookup<'_>,
        now_ms: u64,
    ) -> Result<Option<Launch>, Refusal> {
        self.conclude(files, now_ms)?;

        while self.inquiry.is_none() {
            let mut intent = self.intent.clone();
            intent.settings.force_new_cluster &= !self.has_forced;
            let decision = match self.first.take() {
                Some(first) => *first,
                None => Decision::read(files, &intent, lookup)?,
            };

            let Decision { state, advertised, .. } = &decision;
            match decision.step.clone() {
                Step::FinishQuarantine(home, path) => {
                    switch::finish_quarantine(files, home, &path)?
                }
                Step::DropStaged(home) => files.clear(&home.path(layout::STAGED))?,
                Step::Switch(home) => {
                    self.notes.extend(switch::switch(files, home)?.map(Note::Quarantined));
                }
                Step::Import => self.import(files, state, advertised)?,
                Step::AskForSeat(refusal) => {
                    let member = state.etcd_member.clone().expect("etcd has run here");
                    self.inquiry =
                        Some(Inquiry::Seat(member, advertised.addr.clone(), None, refusal));
                }
                Step::Convert(Conversion::IgnoreRestore) => {
                    files.set(layout::TAKEN_OVER_EARLIER)?;
                    self.notes.push_back(Note::RestoreIgnored);
                }
                Step::Convert(Conversion::FinishForce) => {
                    let old = (state.home, state.identity.unwrap_or(self.new).node);
                    let revision =
                        force::stage_backup(files, old, advertised, &self.intent, &mut self.prng)?;
                    self.note_forced(revision);
                }
                Step::Force => match ForceCheck::new(files, decision, &self.intent)? {
                    Some(check) => self.inquiry = Some(Inquiry::Leader(check.into())),
                    None => (self.has_forced, self.intent.recovery) = (true, None),
                },
                Step::Adopt => match self.intent.lone_copy(state) {
                    Some(copy) if !self.has_listened => {
                        let own = self.intent.describe(self.new.node, &advertised.addr);
                        self.inquiry =
                            Some(Inquiry::Copies(Listening::new(&own, copy, now_ms).into()));
                    }
                    _ => self.adopt(files, decision.state)?,
                },
                Step::Open => return self.open(files, decision),
                Step::Refuse(refusal) => return Err(refusal),
            }
        }
        Ok(None)
    }

    /// Returns the next event to log.
    pub fn poll(&mut self) -> Option<Note> {
        self.notes.pop_front()
    }

    /// Returns the node id that this server uses in its requests during the start.
    #[must_use]
    pub fn asker(&self) -> NodeId {
        self.new.node
    }

    /// Returns `host:port` of the servers to query in addition to the seeds.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        match &self.inquiry {
            Some(Inquiry::Leader(check)) => check.members.clone(),
            Some(Inquiry::Heal(requester, _)) => requester.members(),
            Some(Inquiry::Seat(member, ..)) => member.others.clone(),
            Some(Inquiry::Copies(_)) | None => Vec::new(),
        }
    }

    /// Returns the requests to send as push-pulls, given the resolved addresses of the seeds and of [`names`](Startup::names).
    pub fn requests(&mut self, found: &Seeds, now_ms: u64) -> Vec<(String, Bytes)> {
        match &mut self.inquiry {
            Some(Inquiry::Leader(check)) => check.requests(found, now_ms),
            Some(Inquiry::Heal(requester, _)) => requester.requests(found, now_ms),
            Some(Inquiry::Seat(member, addr, end_ms, _)) => {
                end_ms.get_or_insert(now_ms + 3 * WATCH_MS);
                let unnamed = Member { peer_addr: addr.clone(), ..Member::default() };
                let own = ServerInfo::new(self.new.node, unnamed)
                    .in_state(ServerState::Unfrozen(member.id));
                let request = StateRequest::from(own).into_bytes();
                found.addrs().into_iter().map(|addr| (addr.clone(), request.clone())).collect()
            }
            Some(Inquiry::Copies(_)) | None => Vec::new(),
        }
    }

    /// Handles the response of the server at `from`. `None` means that the request failed.
    pub fn replied(&mut self, from: &str, reply: Option<Bytes>, now_ms: u64) {
        match &mut self.inquiry {
            Some(Inquiry::Leader(check)) => {
                if let Some(reply) = reply.and_then(|bytes| StateReply::from_bytes(&bytes)) {
                    check.replied(&reply);
                }
            }
            Some(Inquiry::Heal(requester, _)) => requester.replied(from, reply, now_ms),
            Some(Inquiry::Seat(member, _, end_ms, _)) => {
                // The initial deadline is long, in case the network is only slow. Once any exchange has ended, shorten it.
                *end_ms = (*end_ms).min(Some(now_ms + WATCH_MS));
                if let Some(reply) = reply.and_then(|bytes| StateReply::from_bytes(&bytes))
                    && reply.reserved_id == Some(member.id)
                {
                    self.new.cluster = reply.from.cluster();
                }
            }
            Some(Inquiry::Copies(_)) | None => {}
        }
    }

    /// Handles a push-pull request from another server. Returns the response, if there is one to send.
    pub fn asked(&mut self, request: &[u8]) -> Option<Bytes> {
        let request = StateRequest::from_bytes(request);
        match self.inquiry.as_mut()? {
            Inquiry::Leader(check) => return Some(check.asked(&request?)),
            Inquiry::Seat(member, ..) => member.meet(request?.from),
            Inquiry::Copies(listening) => return Some(listening.asked(request?)),
            Inquiry::Heal(requester, _) => requester.reached(),
        }
        None
    }

    /// Once a forced recovery is decided, returns the response to send to every [`StateRequest`] until the replica runs. The driver needs it in advance, because the next call of [`advance`](Startup::advance) may block for minutes.
    #[must_use]
    pub fn announcement(&self) -> Option<Bytes> {
        let Some(Inquiry::Leader(check)) = &self.inquiry else { return None };
        check.is_decided().then(|| check.reply())
    }

    /// Records the sender of a gossip packet, which a server with corrupt data can ask for permission to heal.
    pub fn heard_from(&mut self, addr: String) {
        if let Some(Inquiry::Heal(requester, _)) = &mut self.inquiry {
            requester.heard_from(addr);
        }
    }

    /// Stages the data in etcd's database as a restored server.
    fn import(
        &mut self,
        files: &mut impl Files,
        state: &Directory,
        advertised: &Advertised,
    ) -> Result<(), Refusal> {
        let unreadable = |cause| Refusal::unreadable_restore(&self.intent.data_dir, cause);
        let backup = files.import().map_err(unreadable)?;
        if state.frozen_copy().is_some_and(|copy| copy.origin == backup.origin) {
            // etcd has run again since the last import, but changed nothing. Keep the existing import, because the other initial members rely on its node id and its Paxos promises.
            return Ok(files.replace(&state.home.path(layout::IMPORTED), import_record(state))?);
        }

        let listed = backup.listed;
        let is_move = backup.etcd_id != 0;
        let is_in_member = is_move || self.intent.home() == Home::Member;
        let home = if is_in_member { Home::Member } else { state.home };
        if !is_move {
            guard(files, home)?;
        }

        let mut copy = Successor::restored(draw(&mut self.prng), &self.intent, advertised, backup);
        copy.marks.push((layout::IMPORTED, import_record(state)));
        copy.quarantine = Some(unused_quarantine(files, state.identity.unwrap_or(self.new).node)?);
        let revision = match copy.stage(files, home, self.intent.segment_bytes) {
            Ok(revision) => revision,
            Err(StageError::Disk(cause)) => return Err(Refusal::failed(cause)),
            Err(StageError::State(cause)) => return Err(unreadable(cause)),
        };

        let staged = home.path(layout::STAGED);
        if is_move
            && !self.intent.founds_alone(listed)
            && let Err(refusal) = check_room(files, &staged, &self.intent)
        {
            // Delete the staged files, because etcd may need the space. Remove the ready marker first, so that no start uses a partly deleted import after a crash.
            files.clear(&join(&staged, layout::READY))?;
            files.clear(&staged)?;
            return Err(refusal);
        }

        self.intent.damage = None;
        self.notes.push_back(Note::Imported(revision, listed));
        Ok(())
    }

    /// Stages an empty member of the migrated cluster that has reserved this server's etcd member id. It will copy the data from the leader.
    fn take_seat(&mut self, files: &mut impl Files) -> Result<(), Refusal> {
        let state = Directory::read(files, Home::Member)?;
        let marks =
            vec![(layout::IMPORTED, import_record(&state)), (layout::FORMER_MEMBER, vec![])];
        let quarantine = Some(unused_quarantine(files, state.identity.unwrap_or(self.new).node)?);
        let member = Successor { marks, quarantine, ..Successor::blank(self.new) };
        guard(files, Home::Member)?;
        member.stage(files, Home::Member, self.intent.segment_bytes).map_err(Refusal::failed)?;
        self.notes.extend(self.new.cluster.map(Note::Seated));
        Ok(())
    }

    fn force(&mut self, files: &mut impl Files, survivor: &ForceCheck) -> Result<(), Refusal> {
        let revision =
            force::stage_log(files, survivor, &self.intent, self.unix_ms, &mut self.prng)?;
        self.note_forced(revision);
        Ok(())
    }

    fn note_forced(&mut self, revision: Revision) {
        self.has_forced = true;
        self.intent.recovery = None;
        self.notes.push_back(Note::Forced(revision));
    }

    /// Turns a restored server into a member of the cluster that it has bootstrapped or found. If none is recorded, the server becomes the only member of its own cluster.
    fn adopt(&mut self, files: &mut impl Files, state: Directory) -> Result<(), Refusal> {
        let old = state.home;
        let own = state.identity.expect("a restored copy has an identity");
        let found = remains(&Folder(files, old.dir()));
        let alone = Founded {
            cluster: own.cluster.unwrap_or_else(|| draw_cluster(&mut self.prng)),
            first: Some(found.map_err(|it| Refusal::unrecovered(&it, old))?.configuration),
            seed: None,
        };

        let home =
            if state.etcd.is_some() || old == Home::Member { old } else { self.intent.home() };
        let Founded { cluster, first, seed } = match state.state {
            DirState::Restored { founded: Some(founded), .. } => *founded,
            _ => alone.clone(),
        };

        self.notes.push_back(Note::Adopted(cluster, first.is_some()));
        if self.intent.settings.force_new_cluster {
            files.set(&old.path(layout::FORCED))?;
            self.has_forced = true;
        }
        guard(files, home)?;
        // If the files already describe the chosen cluster, they need not be rewritten.
        if (home, cluster, &first) == (old, alone.cluster, &alone.first) {
            return Ok(files.clear(&home.path(layout::RESTORED))?);
        }

        let others = state.restored.and_then(Result::ok).unwrap_or_default().others;
        self.seeds.extend(seed.into_iter().chain(others));
        let copy = Source::stored(old.path(&FileName::Snapshot(Index(1)).to_string()));
        let member = Successor {
            identity: Identity { node: own.node, cluster: Some(cluster) },
            quarantine: first.is_none().then_some(Quarantine::Replaced(own.node)),
            first: first.map(|first| (copy, first)),
            marks: Vec::new(),
        };
        member.stage(files, home, self.intent.segment_bytes).map(drop).map_err(
            |error| match error {
                StageError::Disk(cause) => Refusal::failed(cause),
                StageError::State(cause) => Refusal::damaged_restore("the restored data", cause),
            },
        )
    }

    /// Prepares the replica from the recovered data. If the data is corrupt, starts asking for permission to heal instead.
    fn open(
        &mut self,
        files: &mut impl Files,
        decision: Decision,
    ) -> Result<Option<Launch>, Refusal> {
        let Decision { state, advertised, standing, log, .. } = decision;
        let home = state.home;
        let (refusal, finding) = match (self.intent.damage.take(), log) {
            (Some(finding), _) => (Refusal::damaged(&finding, home), finding),
            (None, Ok(found)) => {
                return self.launch(files, state, advertised, standing, found).map(Some);
            }
            (None, Err(error)) if !error.is_damage() => {
                return Err(Refusal::unrecovered(&error, home));
            }
            (None, Err(error)) => (Refusal::unrecovered(&error, home), error.without_advice()),
        };
        if self.intent.settings.heal_timeout_ms == 0 {
            return Err(refusal);
        }

        self.notes.push_back(Note::Damaged(finding));
        let disk = Folder(&*files, home.dir());
        let remains = remains(&disk).map_err(|it| Refusal::unrecovered(&it, home))?;
        let requester = HealRequester::new(
            self.new.node,
            &self.intent,
            &advertised,
            standing,
            remains,
            files.free_bytes(),
        );
        self.inquiry = Some(Inquiry::Heal(requester.into(), refusal));
        Ok(None)
    }

    /// Quarantines the corrupt files, and continues under the `new` identity that the leader has admitted.
    fn heal(
        &mut self,
        files: &mut impl Files,
        new: Identity,
        members: Vec<String>,
    ) -> io::Result<()> {
        let home = Directory::read(files, self.intent.home())?.home;
        // Delete the preallocated spare segments. They hold no data, and the new copy needs the space.
        for name in files.names(home.dir())? {
            if let Some(FileName::Spare(_)) = FileName::parse(&name) {
                files.clear(&home.path(&name))?;
            }
        }

        let quarantine = switch::move_to_quarantine(files, home, Quarantine::Damaged(new.node))?;
        self.notes.push_back(Note::Healing(quarantine));
        self.seeds.extend(members.into_iter().filter(|_| !self.intent.has_others));
        self.new = new;
        Ok(())
    }

    /// Updates the marker files, and assembles the initial state of the replica.
    fn launch(
        &mut self,
        files: &mut impl Files,
        state: Directory,
        advertised: Advertised,
        standing: Standing,
        found: Option<Recovered<StoredLog>>,
    ) -> Result<Launch, Refusal> {
        if state.frozen_copy().is_some() && !files.has(layout::GUARD)? {
            check_room(files, state.home.dir(), &self.intent)?;
        }
        if self.intent.settings.force_new_cluster && state.is_forced && !self.has_forced {
            self.notes.push_back(Note::ForceIgnored);
        }

        if state.home == Home::Member && found.is_none() {
            guard(files, state.home)?;
            files.make_dirs(state.home.dir())?;
        }
        marks::update_state(files, &state, &self.intent)?;
        // Only log a failure here, because a full disk must not keep a member from running.
        let remembered = remember_etcd(files, &state, self.intent.home());
        self.notes.extend(remembered.err().map(|error| Note::Unmarked(error.to_string())));

        let (storage, first_ops, recovered) = self.recover(found);
        let has_data = recovered.snapshot.index > Index(0) || recovered.stored.count() > 0;
        self.seeds.extend(marks::update_joining(files, &state, &self.intent, has_data)?);
        let bootstrap_ban = state.bootstrap_ban(&self.intent);

        let has_belonged = state.is_former_member || storage.identity().cluster.is_some();
        let is_blank = has_belonged && recovered.snapshot.index == Index(0);
        if is_blank && state.home == Home::Member {
            // After a migration from etcd, the flags may name none of the members that have the data. Add the members in etcd's database as seeds.
            self.seeds.extend(files.etcd_member()?.into_iter().flat_map(|it| it.others));
        }

        let is_forced = self.intent.settings.force_new_cluster && !state.is_forced;
        let restored = state.restored.and_then(Result::ok).map(|it| Restored { is_forced, ..it });
        self.seeds.extend(restored.iter().flat_map(|copy| copy.others.clone()));
        self.seeds.extend(self.intent.rejoin.iter().flat_map(|rejoin| rejoin.seeds.clone()));

        // A step of `mokv recover` can fail after the new files are complete. So derive its outcome from the cluster id on disk, not from the errors.
        let recovery = self.order.take().map(|(order, reason)| match storage.identity().cluster {
            Some(cluster) if cluster.0 != order.log.cluster => Ok(recovered.snapshot.revision),
            _ => Err(reason),
        });

        let facts = StartFacts {
            presence: advertised.presence,
            standing,
            bootstrap_ban,
            rejoins: self.intent.rejoin.clone(),
            is_healing: !state.awaited.is_empty(),
            restored,
            was_quota_enforced: files.has(&state.home.path(layout::QUOTA_ENFORCED))?,
        };
        Ok(Launch {
            recovery,
            home: state.home,
            advertised,
            facts,
            is_former_member: state.is_former_member && storage.identity().cluster.is_none(),
            seeds: std::mem::take(&mut self.seeds),
            storage,
            first_ops,
            recovered,
        })
    }

    fn recover(
        &mut self,
        found: Option<Recovered<StoredLog>>,
    ) -> (Storage, Vec<DiskOp>, raft::Recovered) {
        let Some(Recovered { storage, identity, hard_state, snapshot, entries, repairs, report }) =
            found
        else {
            self.notes.push_back(Note::New(self.new.node));
            let (storage, first_ops) = Storage::create(self.new, self.intent.segment_bytes);
            return (storage, first_ops, raft::Recovered::default());
        };
        let snapshot = snapshot.unwrap_or_default();
        self.notes.extend(report.torn_block.map(|(file, offset)| Note::Torn(file, offset)));
        self.notes.push_back(Note::Recovered(identity.node, entries.count(), snapshot.index));
        let log = raft::Recovered { hard_state, snapshot, stored: entries, entries: Vec::new() };
        (storage, repairs, log)
    }
}
