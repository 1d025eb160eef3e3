//! Connects the [life cycle](crate::replica::membership::lifecycle) to the network, the log and Raft.

use bytes::Bytes;

use super::Replica;
use crate::raft::{self, Raft};
use crate::replica::action::{Action, Event, Founded, Step};
use crate::replica::config::Presence;
use crate::replica::failure::{
    DISPLACED_REMEDY, FOREIGN_ADDRESS_REMEDY, REMOVED_REMEDY, SPENT_FORCE_REMEDY, Unready,
};
use crate::replica::log::LogRequest;
use crate::replica::membership::joining::Effect;
use crate::replica::seeds::Seeds;
use crate::replica::waiting::Waiting;
use crate::types::{Acceptor, ClusterId, Entry, HardState, Index, Standing, Term};

impl<R> Replica<R> {
    /// Returns the reason why this server has neither entered nor founded a cluster.
    #[must_use]
    pub fn waiting(&self) -> Option<&Waiting> {
        self.membership.waiting()
    }

    /// Returns what the usual advice for a missing majority leaves out for this server.
    #[must_use]
    pub fn caveat(&self) -> Option<&'static str> {
        match self.unready()? {
            Unready::NoMajority if self.departures.is_reported_removed => Some(REMOVED_REMEDY),
            Unready::NoMajority | Unready::Restored if self.config.is_force_spent => {
                Some(SPENT_FORCE_REMEDY)
            }
            Unready::NoMajority | Unready::NoLeader
                if self.is_displaced && self.peers.links().next().is_none() =>
            {
                Some(DISPLACED_REMEDY)
            }
            Unready::NoMajority | Unready::NoLeader if self.config.presence != Presence::Local => {
                Some(FOREIGN_ADDRESS_REMEDY)
            }
            _ => None,
        }
    }

    /// Continues the search for a cluster and for other servers, and ends the healing of this server.
    pub(crate) fn continue_lifecycle(&mut self, now_ms: u64) {
        if self.membership.resolves_seeds(&self.gossip, &self.raft, now_ms) {
            let removed = self.departures.take_former_addrs();
            let members = self.raft.configuration().members.iter();
            let others = members.filter(|(id, _)| self.trusts_log(**id));
            let members =
                others.map(|(_, member)| member.peer_addr.clone()).chain(removed).collect();
            self.output.push(Action::ResolveSeeds { members });
        }
        self.membership.hash_copy(self.applier.reader());
        for effect in self.membership.advance(&self.gossip, &self.raft, now_ms) {
            match effect {
                Effect::Ask(to, bytes) => self.output.push(Action::PushPull { to, bytes }),
                Effect::Store(acceptor) => self.store_ballot(acceptor),
                Effect::Enter(Founded { cluster, first, .. }) => {
                    let hard_state = HardState { term: Term(1), vote: None };
                    let first = first.map(|it| (it.to_entry().seal(Index(1), Term(1)), hard_state));
                    if let Some((entry, _)) = &first {
                        self.output.trace(|| Step::Founding(hard_state, entry.clone()));
                    }
                    self.persistence.request(LogRequest::Enter(cluster, first));
                }
                Effect::End(ending) => self.output.push(Action::End(ending)),
                Effect::Report(waiting) => self.event(Event::NoCluster(waiting)),
            }
        }
        if self.waiting() == Some(&Waiting::Listening) {
            // Clients may call as soon as the port is open.
            self.requests.await_first_entry(self.raft.timing(), now_ms);
        }
        // A learner's copy counts for no quorum, so the cluster may still need the data that was set aside.
        let is_whole =
            self.has_caught_up() && self.applier.applied().configuration.voters.contains(&self.id);
        if is_whole && self.membership.healed() {
            self.output.push(Action::Healed);
        }
    }

    /// Takes the addresses of the seeds. A member asks those that may belong to another cluster.
    pub(crate) fn seeds_resolved(&mut self, seeds: Seeds, now_ms: u64) {
        for to in self.membership.resolved(seeds, &mut self.gossip, &self.raft, now_ms) {
            self.ask_standing(to);
        }
    }

    pub(super) fn ask_standing(&mut self, to: String) {
        let bytes = self.membership.standing(&self.raft).to_bytes();
        self.output.push(Action::PushPull { to, bytes });
    }

    /// Returns whether this restored server has waited in vain for a majority that only its settings name.
    pub(crate) fn is_outnumbered(&self) -> bool {
        self.membership.is_outnumbered()
            && self.config.restored.as_ref().is_some_and(|it| it.listed == 0)
    }

    /// Returns the answer to a server that asks for this one's [`Standing`].
    pub(crate) fn standing_asked(&mut self, asker: &Standing, now_ms: u64) -> Bytes {
        let (mut answer, acceptor) = self.membership.asked(asker, &self.raft, now_ms);
        answer.has_removed_asker = self.recall_removed(asker);
        if let Some(acceptor) = acceptor {
            self.store_ballot(acceptor);
        }
        answer.to_bytes()
    }

    /// Stores a state of the ballots. Others may choose the entry that this server accepts without its knowing.
    /// So from then on no etcd may start here, and help to thaw the cluster that the entry replaces.
    fn store_ballot(&mut self, acceptor: Acceptor) {
        if acceptor.entry.is_some() && self.config.restored.iter().any(|it| it.etcd_id != 0) {
            self.output.push(Action::Guard);
        }
        self.persistence.request(LogRequest::Ballot(acceptor));
    }

    /// Notes that the cluster id is durable. This server has entered the cluster. If it is a founder, Raft
    /// restarts from the `first` entry.
    pub(crate) fn cluster_entered(
        &mut self,
        cluster: ClusterId,
        first: Option<(Entry, HardState)>,
        now_ms: u64,
    ) {
        self.membership.entered(cluster, self.config.is_healing);
        self.gossip.set_cluster(cluster);
        self.output.push(Action::EnterCluster { cluster });
        self.await_founding(now_ms);
        if let Some((entry, hard_state)) = first {
            let recovered =
                raft::Recovered { hard_state, entries: vec![entry], ..Default::default() };
            let config = raft::Config { timing: *self.raft.timing(), ..self.config.raft.clone() };
            self.raft = Raft::new(config, recovered, now_ms);
        }
        self.refresh_links();
    }
}
