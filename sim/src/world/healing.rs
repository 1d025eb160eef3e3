//! Runs a process with damaged data, as `server/healing.rs` does, and tracks damage that a running
//! server has yet to find.

use super::{Event, World};
use crate::disk::Answer;
use crate::host::{Asking, Process};
use crate::server::Input;
use crate::violation::Property;
use mokv::replica;
use mokv::replica::startup::{HealRequester, Home, Intent, Startup};
use mokv::storage::{Identity, remains};
use mokv::types::{Format, Index};

/// The time for which a server with damaged data waits for a leader, in ms.
const TIMEOUT_MS: u64 = 10_000;

impl World {
    /// Starts a process that asks to heal on a machine that is down.
    pub(super) fn ask_to_heal(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let remains = remains(&host.disk.view()).expect("all files are of this release");
        let identity = host.new_identity();
        let mokv::gossip::Identity { name, peer_addr, rpc_addr, addr, .. } =
            host.member(identity, self.now_us);
        let intent = Intent {
            dir: String::new(),
            home: Home::Top,
            server: mokv::types::Member { name, peer_addr, rpc_addr },
            addr,
            has_others: true,
            is_forced: false,
            heal_timeout_ms: TIMEOUT_MS,
            damage: None,
            segment_bytes: 0,
        };
        let requester = HealRequester::new(identity.node, &intent, remains, host.disk.room_bytes());
        host.process =
            Process::Asking(Box::new(Asking { requester, committed: self.watch.entries() }));
        let life = host.life;
        self.plan_event(0, Event::Ask { host: at, life });
    }

    /// Acts on the outcome of the request, or repeats it.
    pub(super) fn asks(&mut self, at: usize, life: u32) {
        let host = &self.hosts[at];
        let Process::Asking(asking) = &host.process else { return };
        if host.life != life {
            return;
        }
        match asking.requester.outcome(host.clock.steady_ms(self.now_us)) {
            Some(Ok(identity)) => self.set_damage_aside(at, identity, asking.committed),
            Some(Err(reason)) => {
                self.say(|| format!("n{} cannot heal: {reason}", at + 1));
                self.kill(at);
                match self.hosts[at].identity.is_some_and(|id| self.watch.is_expelled(id)) {
                    // The tool that has removed it empties its directory.
                    true => self.return_after_removal(at),
                    false => self.start_later(at),
                }
            }
            None => {
                self.resolve(at, &asking.requester.members());
                self.plan_event(Startup::INTERVAL_MS * 1_000, Event::Ask { host: at, life });
            }
        }
    }

    /// Passes an input to a process that asks to heal.
    pub(super) fn tell_asking(&mut self, at: usize, input: Input) {
        let host = &mut self.hosts[at];
        let Process::Asking(asking) = &mut host.process else { panic!("it asks to heal") };
        match input {
            Input::Replica(replica::Input::Seeds(seeds)) => {
                for (to, bytes) in
                    asking.requester.requests(&seeds, host.clock.steady_ms(self.now_us))
                {
                    self.push_pull(at, to, bytes);
                }
            }
            Input::Replica(replica::Input::PushPullReply(from, reply)) => {
                asking.requester.replied(&from, reply, host.clock.steady_ms(self.now_us));
            }
            Input::Replica(replica::Input::Packet(from, _)) => asking.requester.heard_from(from),
            other => self.refuse(at, other),
        }
    }

    fn set_damage_aside(&mut self, at: usize, identity: Identity, committed: u64) {
        self.say(|| format!("n{} sets its damaged data aside", at + 1));
        self.watch.discards(self.hosts[at].identity.expect("it had data"), committed);
        self.kill(at);
        self.remove_files(at);
        let host = &mut self.hosts[at];
        (host.is_former_member, host.aside_at) = (true, Some(Index(committed)));
        // The process may crash before it has stored its new identity.
        host.granted = Some(identity).filter(|_| self.prng.below(8) > 0);
        self.start(at);
        self.hosts[at].granted = None;
    }

    /// Deletes the damaged files of a server that has applied the entries up to `applied`.
    pub(super) fn healed(&mut self, at: usize, applied: Index) {
        self.tally.healed += 1;
        if self.hosts[at].aside_at.take() > Some(applied) {
            let detail = format!("n{} deletes its damaged files before it has caught up", at + 1);
            self.report(Property::Healing, detail);
        }
    }

    /// Flips a bit in the store of a running server. Its answers may be wrong from now on, so it gets
    /// no more calls. Returns false if it has no value, or if the members compare no stores yet.
    pub(crate) fn flip_memory(&mut self, at: usize) -> bool {
        let host = &mut self.hosts[at];
        let Process::Running(server) = &mut host.process else { return false };
        let is_compared = server.service.replica().store().format() >= Format::CLAIMED;
        if !is_compared || !server.flip_bit(&mut self.prng, host.clock.steady_ms(self.now_us)) {
            return false;
        }
        host.lied = Some(Answer::Either);
        self.say(|| format!("n{}: a bit of a value flips", at + 1));
        self.is_damaged(at, true);
        self.plan_turn(at);
        true
    }

    /// Flips a bit in a file of a running server. Returns false while its disk is busy.
    pub(crate) fn rot_in_use(&mut self, at: usize) -> bool {
        let host = &mut self.hosts[at];
        let Some(told) = host.server().map(drop).and_then(|()| host.disk.rot_in_use()) else {
            return false;
        };
        host.lied = Some(told.answer.min(Answer::Either));
        self.say(|| format!("n{}, while it runs: {told:?}", at + 1));
        self.is_damaged(at, told.answer != Answer::Repair);
        true
    }

    /// Notes the servers that have repaired their files. Restarts those whose flipped value was
    /// overwritten before any check, so that they get calls again.
    pub(crate) fn note_repaired(&mut self) {
        for at in 0..self.hosts.len() {
            let host = &mut self.hosts[at];
            let Some(server) = host.server().filter(|_| host.lied.is_some()) else { continue };
            if server.has_lost_flip() {
                self.kill(at);
                self.start(at);
            } else if !server.is_flipped() && host.disk.is_sound(self.plan.segment_bytes) {
                self.tally.repaired += 1;
                self.atlas.replaced(server.id);
                host.lied = None;
            }
        }
    }
}
