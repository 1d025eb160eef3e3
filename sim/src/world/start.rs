//! Runs the real start-up code (`replica::startup`) on the disk of a simulated machine, as `server/data_dir/` does: before a replica runs, and when it shuts down. A simulated process manager restarts a process whose start fails or crashes.

use super::{Event, HUNG_LOOK_US, Phase, World};
use crate::disk::{Answer, Dir, Submitted};
use crate::host::{Asking, Host, PeerFlags, Process, Start};
use crate::invariants::{Seen, of_copy};
use crate::server::Input;
use crate::violation::Property;
use mokv::replica::startup::{
    self, AfterRemoval, Ending, FileOp, Files, Launch, Note, Refusal, Remedy, Startup,
};
use mokv::replica::{self, DiskQueue};
use mokv::storage::Storage;
use mokv::types::{ClusterId, Index, StateReply, host_and_port};

/// The longest time after its start for which a former member with an empty disk cannot resolve its seeds, in µs. It exceeds the time for which a new server waits for its seeds before it bootstraps.
const UNRESOLVED_US: u64 = 10_000_000;

impl World {
    /// Starts the process of a machine, unless one runs or the machine must stay down.
    pub(crate) fn start(&mut self, at: usize) {
        let is_kept_down = self.hosts[at].is_retired || self.kept_down.contains(&at);
        if self.hosts[at].is_down() && !is_kept_down {
            self.install(at);
            self.restart(at, None);
        }
    }

    /// Replaces a machine's process by a new one of the same release. `damage` is the corruption that the old process detected, if any.
    pub(super) fn restart(&mut self, at: usize, damage: Option<String>) {
        self.kill(at);
        self.tally.starts += 1;

        let seeded = self.hosts[at].seeded.as_ref();
        let is_seed = |host: &&Host| {
            let is_on_same_side = host.copy_of.is_some() == self.hosts[at].copy_of.is_some();
            host.number != at && seeded.map_or(is_on_same_side, |it| it.contains(&host.number))
        };
        self.hosts[at].join_addrs =
            self.hosts.iter().filter(is_seed).map(Host::peer_addr).collect();

        let listed = self.hosts.iter().take(self.hosts[at].listed).filter(|it| it.number != at);
        self.hosts[at].list = listed.filter(|_| self.plan.is_managed()).map(Host::seat).collect();

        if self.hosts[at].is_forced || self.hosts[at].order.is_some() {
            self.watch.forced.extend(self.hosts[at].holding().map(|it| it.cluster));
        }

        self.hosts[at].start(&self.plan, damage, self.watch.highest_revision(), self.now_us);
        self.advance(at, self.hosts[at].life);
    }

    /// Advances the start-up of a process until it fails, has a replica to run, or must wait for other servers.
    pub(super) fn advance(&mut self, at: usize, life: u32) {
        let host = &mut self.hosts[at];
        if host.life != life {
            return;
        } else if host.hung_until_us > self.now_us {
            return self.plan_event(HUNG_LOOK_US, Event::Advance { host: at, life });
        }

        let Process::Asking(mut asking) = std::mem::replace(&mut host.process, Process::Down)
        else {
            panic!("only a start advances");
        };

        let now_ms = host.clock.steady_ms(self.now_us);
        let own = host.peer_addr();
        let ip = host.addr().ip();
        let is_translated = host.peer_flags == PeerFlags::Translated;
        let is_own = |name: &str| {
            !is_translated
                && host_and_port(&own).is_some_and(|it| it.0 == name.trim_end_matches(".lan"))
        };
        let lookup = |name: &str| Some(Vec::from_iter(is_own(name).then_some(ip)));

        let result = self.in_dir(at, |dir| asking.startup.advance(dir, &lookup, now_ms));
        while let Some(note) = asking.startup.poll() {
            self.check_note(at, &note, &mut asking);
        }

        match result {
            None => self.start_later(at),
            Some(Ok(None)) => {
                self.resolve(at, &asking.startup.names());
                asking.has_asked = true;
                self.hosts[at].announcement = asking.startup.announcement();
                if let Some(reply) =
                    self.hosts[at].announcement.as_deref().and_then(StateReply::from_bytes)
                {
                    self.watch.used_before_force.entry(reply.from.id).or_insert(asking.used);
                }
                self.hosts[at].process = Process::Asking(asking);
                self.plan_event(Startup::INTERVAL_MS * 1_000, Event::Advance { host: at, life });
            }
            Some(Ok(Some(launch))) => {
                // Changes the process id, so that late replies to the start-up's requests are dropped instead of reaching the replica.
                if asking.has_asked {
                    self.hosts[at].life += 1;
                    self.hosts[at].is_turn_planned = false;
                }
                self.launch(at, launch);
            }
            Some(Err(refusal)) => self.is_refused(at, refusal),
        }
    }

    /// Calls `run` with the data directory of a machine, and reports the deleted logs to the invariant checker. Returns `None` if the process crashed meanwhile, in which case the machine is down.
    pub(super) fn in_dir<T>(
        &mut self,
        at: usize,
        run: impl FnOnce(&mut Dir<'_>) -> T,
    ) -> Option<T> {
        let mut dir = self.hosts[at].disk.dir();
        let result = run(&mut dir);
        let Dir { crash, deletions, .. } = dir;

        // Deletions on a corrupt disk are not checked, because the corruption may hide the copy that is kept.
        for deletion in deletions.iter().filter(|_| self.hosts[at].lied.is_none()) {
            self.watch.deletes(at, deletion);
        }

        let Some(crash) = crash else { return Some(result) };
        self.say(|| format!("n{} crashes in its directory: {crash:?}", at + 1));
        self.watch.counts.add(Seen::CrashInDirectory);
        self.tally.deaths += 1;
        self.hosts[at].disk.kill();
        if crash.loses_power {
            self.lose_power(at)
        } else {
            self.dies(at)
        }
        None
    }

    /// Delivers an input to a process whose start-up is waiting for other servers.
    pub(super) fn tell_asking(&mut self, at: usize, input: Input) {
        let host = &mut self.hosts[at];
        let now_ms = host.clock.steady_ms(self.now_us);
        let Process::Asking(asking) = &mut host.process else { panic!("it asks") };
        match input {
            Input::Replica(replica::Input::Seeds(seeds)) => {
                for (to, bytes) in asking.startup.requests(&seeds, now_ms) {
                    self.push_pull(at, to, bytes);
                }
            }
            Input::Replica(replica::Input::PushPullReply(from, reply)) => {
                asking.startup.replied(&from, reply, now_ms);
            }
            Input::PushPull { origin, bytes, .. } => {
                let reply = asking.startup.asked(&bytes);
                self.push_pull_reply(at, origin, reply);
            }
            Input::Replica(replica::Input::Packet(from, _)) => asking.startup.heard_from(from),
            other => self.refuse(at, other),
        }
    }

    /// Records whether the cluster can do without the data of a corrupt server, at the time when a member responds to that server. Checking later would be wrong, because the majority may be lost while the response is in flight.
    pub(super) fn answers_asking(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        if let (Process::Asking(asking), Some(id)) = (&mut host.process, host.identity) {
            asking.is_dispensable |= self.watch.has_advanced_without(id, asking.committed);
        }
    }

    /// Traces an event of a start-up, and checks it against the invariants.
    fn check_note(&mut self, at: usize, note: &Note, asking: &mut Asking) {
        self.say(|| format!("n{}: {note:?}", at + 1));
        let id = self.hosts[at].identity;
        match note {
            Note::Damaged(cause) => {
                asking.committed = id.map_or(0, |id| self.watch.entries_for(id));
                asking.is_dispensable = id.is_some_and(|id| !self.watch.has_entered(id));
                if !asking.has_damage {
                    self.finds_damage(at, cause);
                }
            }
            Note::Healing(_) => {
                if !asking.is_dispensable {
                    let detail = format!("n{} discards its data without a majority", at + 1);
                    self.report(Property::Healing, detail);
                }
                self.forget_server(at);
            }
            Note::Imported(..) if self.hosts[at].disk.used_etcd().is_some() => {}
            Note::Imported(..) if !self.hosts[at].owes_restore => {
                let detail = format!("n{} takes a restore over for the second time", at + 1);
                self.report(Property::Restore, detail);
            }
            Note::Imported(..) => self.watch.counts.add(Seen::Import),
            Note::Forced(_) if self.hosts[at].is_force_refused => {
                let detail = format!("n{} is forced by a flag that was refused", at + 1);
                self.report(Property::Verdict, detail);
            }
            Note::Forced(_) if asking.is_recovery => self.watch.counts.add(Seen::RecoverCommand),
            Note::Forced(_) => self.watch.counts.add(Seen::Force),
            Note::Adopted(_, false) => self.watch.counts.add(Seen::ReplacedCopy),
            _ => {}
        }
    }

    /// Checks that the corruption which a start-up reports was really injected, and could not have been repaired.
    fn finds_damage(&mut self, at: usize, cause: &str) {
        self.tally.damage_found += 1;
        if matches!(self.hosts[at].lied, None | Some(Answer::Repair)) {
            let detail = format!("n{} rejects an undamaged disk: {cause}", at + 1);
            self.report(Property::Recovery, detail);
        }
    }

    fn is_refused(&mut self, at: usize, refusal: Refusal) {
        self.say(|| format!("n{} is refused: {refusal}", at + 1));
        self.dies(at);
        let host = &mut self.hosts[at];
        host.is_force_refused |=
            self.watch.is_unattended && host.is_forced && refusal.remedy != Remedy::Retry;

        let is_expelled = self.hosts[at].identity.is_some_and(|id| self.watch.is_expelled(id));
        // If a tool has removed the member, the same tool would delete its data, so the simulator does that here.
        match refusal.remedy {
            Remedy::Rejoin => self.empty(at, "member"),
            Remedy::Salvage(_) if is_expelled => self.empty(at, ""),
            Remedy::Upgrade => self.report(Property::Recovery, format!("n{}: {refusal}", at + 1)),
            _ => self.hosts[at].refusal = Some(refusal),
        }
        self.start_later(at);
    }

    /// Reports the recovered state to the invariant checker, and begins the disk operations that must complete before the replica runs.
    fn launch(&mut self, at: usize, replica_start: Launch) {
        let mut identity = replica_start.storage.identity();
        if replica_start.facts.restored.is_some() {
            identity.cluster = identity.cluster.map(of_copy);
        }
        let id = identity.node;
        let is_new = self.hosts[at].identity != Some(identity.node);
        if is_new {
            self.forget_server(at);
        }

        let host = &mut self.hosts[at];
        host.identity = Some(id);
        host.refusal = None;
        host.outcome.clone_from(&replica_start.recovery);
        host.disk.enter(replica_start.home, is_new);

        // Reads the log again, because `Launch` has only the terms of the entries and the checker needs the entries themselves.
        let found = Storage::recover(host.disk.files(), self.plan.segment_bytes);
        let entries = found.expect("the start has read it").map_or_default(|it| it.entries);
        let hard_state = replica_start.recovered.hard_state;
        let snapshot = &replica_start.recovered.snapshot;
        assert_eq!(replica_start.recovered.stored.count(), entries.len() as u64, "the log is whole");
        self.watch.starts(identity, (hard_state, snapshot, &entries), host.restore);
        self.watch.has_setting(id, host.is_non_voter, is_new && snapshot.index == Index(0));
        self.watch.uses(id, (at, host.lost_disks));

        if let Some(restore) = host.restore.filter(|_| host.owes_restore) {
            self.watch.uses_restore(identity, restore);
            host.owes_restore = replica_start.facts.restored.is_some();
        }
        if replica_start.is_former_member && self.sessions.phase != Phase::Closed {
            host.unresolved_until_us = self.now_us + self.prng.below(UNRESOLVED_US);
        }

        let ops = replica_start.first_ops.clone().into();
        host.process = Process::Starting(Box::new(Start { ops, launch: replica_start }));
        self.say(|| format!("n{} starts as {identity:?} with {} entries", at + 1, entries.len()));
        self.submit_start(at);
    }

    /// Completes the disk operation in flight of a starting process, and submits the next one.
    pub(super) fn start_goes_on(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let Process::Starting(start) = &mut host.process else { panic!("it is starting") };
        let op = start.ops.pop_front().expect("an op was under way");
        if host.disk.complete(&op).is_err() {
            self.tally.deaths += 1;
            self.kill(at);
            return self.start_later(at);
        }
        self.submit_start(at);
    }

    fn submit_start(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let Process::Starting(start) = &host.process else { panic!("it is starting") };
        let Some(op) = start.ops.front().cloned() else { return self.runs(at) };
        let Submitted::Done { after_us } = host.disk.submit(&op) else { return };
        let life = Some(host.life);
        let input = Input::Written(DiskQueue::Log, op);
        self.plan_event(after_us, Event::Arrive { host: at, life, input });
    }

    /// Loads the snapshot and begins to run the replica. Reports a violation if the start has missed a corruption that it must detect.
    fn runs(&mut self, at: usize) {
        let snapshot = match self.hosts[at].run(&self.plan, self.now_us) {
            Ok(snapshot) => snapshot,
            Err(error) => {
                self.say(|| format!("n{} cannot load its snapshot: {error}", at + 1));
                self.dies(at);
                if !error.is_damage() {
                    return self.start_later(at);
                }
                self.finds_damage(at, &error.to_string());
                return self.restart(at, Some(error.without_advice()));
            }
        };

        let lied = self.hosts[at].lied.take();
        if lied == Some(Answer::Detect) {
            self.report(Property::Recovery, format!("n{} accepts a damaged disk", at + 1));
        }

        let server = self.hosts[at].server().expect("it runs");
        self.watch.runs(server.id);
        if snapshot.index == Index(1) {
            self.watch.loads_first(server.id, &snapshot, server.service.replica().store());
        }
        if lied == Some(Answer::Either) {
            self.atlas.replaced(server.id);
        }
        self.plan_turn(at);
    }

    /// Handles a replica that has shut itself down: records the reason in its data directory, and restarts or retires the machine. `is_wanted` is true if its removal was requested.
    pub(super) fn ends(&mut self, at: usize, ending: &Ending, is_wanted: bool) {
        let id = self.hosts[at].identity.expect("it has run");
        let cluster = self.hosts[at].server().and_then(|server| server.cluster());
        self.kill(at);

        if let Ending::Founded(founded) = ending {
            self.watch.adopts(id, founded.cluster);
        }
        if let Ending::Blank(None) = ending {
            self.forgets_cluster(at, cluster);
        }

        let home = self.hosts[at].disk.home();
        let segment_bytes = self.plan.segment_bytes;
        let result = self.in_dir(at, |dir| startup::end(dir, home, id, ending, segment_bytes));
        let quarantine = result.and_then(Result::ok);
        let is_recorded = quarantine.is_some();
        if is_recorded && matches!(ending, Ending::Removed(_) | Ending::Blank(_)) {
            self.forget_server(at);
        }

        match ending {
            Ending::Removed(_) if is_wanted => return self.hosts[at].is_retired = true,
            Ending::Superseded(_) => self.watch.is_fenced(id),
            Ending::Blank(_) => self.watch.counts.add(Seen::Blank),
            Ending::Removed(_) | Ending::Founded(_) => {}
        }

        match ending {
            Ending::Founded(_) | Ending::Blank(_) if is_recorded => self.restart(at, None),
            Ending::Removed(AfterRemoval::Rejoin(rejoin)) if is_recorded => {
                self.watch.counts.add(Seen::Rejoin);
                self.hosts[at]
                    .rejoin
                    .insert(rejoin.clone())
                    .quarantines
                    .extend(quarantine.flatten());
                self.restart(at, None);
            }
            // The process exits with status 0, so the packaged systemd unit does not restart it.
            Ending::Removed(AfterRemoval::Stop | AfterRemoval::StayOut)
                if is_recorded && self.lacks_operator => {}
            _ => self.start_later(at),
        }
    }

    /// Checks a server without data that gives up its cluster, and so may bootstrap a new one. It is a violation if a reachable seed still has data of that cluster.
    fn forgets_cluster(&mut self, at: usize, cluster: Option<ClusterId>) {
        let has_data = |host: &&Host| host.holding().map(|it| it.cluster) == cluster;
        let is_seed = |host: &&Host| !host.is_retired && host.unresolved_until_us <= self.now_us;
        if let Some(host) = self.hosts.iter().filter(is_seed).find(has_data) {
            let detail = format!("n{} forgets a cluster whose data {} has", at + 1, host.name());
            self.report(Property::OneCluster, detail);
        }
        if !self.hosts[at].disk.paths().iter().any(|path| path.ends_with("former-member")) {
            self.watch.is_unused((at, self.hosts[at].lost_disks));
        }
    }

    /// Deletes the quarantined files of a server that has healed by copying the data from its cluster. If that fails, its next start tries again.
    pub(super) fn healed(&mut self, at: usize) {
        let host = &self.hosts[at];
        let Process::Running(server) = &host.process else { return };
        let identity = server.service.replica().storage().identity();
        let home = host.disk.home();
        self.delete_quarantines(at, |dir| startup::awaited_quarantines(dir, home, Some(identity)));

        if let Process::Running(server) = &mut self.hosts[at].process {
            self.tally.healed += 1;
            server.is_healing = false;
        }
    }

    /// Deletes the files that a server quarantined when it was removed as dead, now that it has rejoined.
    pub(super) fn rejoined(&mut self, at: usize, quarantines: Vec<String>) {
        if self.hosts[at].server().is_some() {
            self.delete_quarantines(at, |_| Ok(quarantines));
        }
    }

    /// Deletes quarantine folders of a running server. If that fails, the server is restarted.
    fn delete_quarantines(
        &mut self,
        at: usize,
        find: impl FnOnce(&Dir<'_>) -> std::io::Result<Vec<String>>,
    ) {
        let home = self.hosts[at].disk.home();
        let result = self.in_dir(at, |dir| {
            find(dir)?.into_iter().try_for_each(|path| dir.execute(&FileOp::Remove(path)))?;
            dir.execute(&FileOp::SyncDir(home.dir().to_owned()))
        });
        if let Some(Ok(())) = result {
            return self.hosts[at].disk.enter(home, false);
        }
        self.kill(at);
        self.start_later(at);
    }
}
