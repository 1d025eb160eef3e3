//! Asks the other members whether their cluster still works, before a new one is forced.
//!
//! Every answer counts, and later silence undoes none. The server answers as a member meanwhile, so emptied
//! servers found no cluster. Of members that are forced together, the one with the latest log goes on.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::address::Advertised;
use super::decision::Decision;
use super::files::{Files, Folder};
use super::layout::Home;
use super::refusal::{Refusal, Remedy};
use super::table::Intent;
use crate::replica::config::Presence;
use crate::replica::seeds::Seeds;
use crate::storage::{Recovered, remains};
use crate::types::{
    Configuration, Index, ListedMember, NodeId, Predecessor, Standing, StoredLog, Term,
};

/// The time for which the other members are watched. They may be starting, or electing a leader.
pub(super) const WATCH_MS: u64 = 3_000;

/// A member that is forced, unless the others object.
#[derive(Debug)]
pub(super) struct Watching {
    pub(super) home: Home,
    pub(super) log: Recovered<StoredLog>,
    pub(super) configuration: Configuration,
    pub(super) own: Standing,
    pub(super) advertised: Advertised,
    /// The directory is not at its stored address, so it may be a copy.
    is_displaced: bool,
    /// The addresses to ask beside the seeds.
    pub(super) members: Vec<String>,
    /// The members that have answered, and are not being forced.
    running: BTreeSet<NodeId>,
    refusal: Option<Refusal>,
    end_ms: Option<u64>,
}

impl Watching {
    /// Begins to watch for the member of a decision. Returns `None` if the server has no cluster.
    pub(super) fn new(
        files: &impl Files,
        Decision { state, advertised, log, .. }: Decision,
        intent: &Intent,
    ) -> Result<Option<Self>, Refusal> {
        let home = state.home;
        let (disk, unrecovered) = (Folder(files, home.dir()), |it| Refusal::unrecovered(&it, home));
        let found = remains(&disk).map_err(unrecovered)?;
        let (Some(id), Some(Some(cluster))) = (found.node, found.cluster) else { return Ok(None) };
        let log = log.map_err(unrecovered)?.ok_or_else(Refusal::nothing_to_force)?;
        let last = log.last();
        let (Index(index), Term(term)) = last.ok_or_else(Refusal::nothing_to_force)?;
        let (node, cluster, configuration) = (id.0, cluster.0, found.configuration);
        let (name, peer_addr) = (intent.name.clone(), advertised.addr.clone());
        let is_displaced = advertised.presence == Presence::Displaced
            || configuration.has_elsewhere(id, &peer_addr);
        let is_apart = intent.confirms_moves && is_displaced;
        let others = configuration.members.iter().filter(|it| *it.0 != id && !is_apart);
        let members = others.map(|(_, member)| member.peer_addr.clone()).collect();
        // The revision is known only once the log is applied.
        let forces = Some(Predecessor { cluster, node, index, term, revision: 0 });
        let replaces = configuration.roster.predecessors.iter().map(|it| it.cluster).collect();
        let own = Standing { node, cluster, name, peer_addr, forces, replaces, ..<_>::default() };
        let own = Standing { members: ListedMember::all(&configuration), ..own };
        let (running, refusal, end_ms) = Default::default();
        Ok(Some(Watching {
            home,
            log,
            configuration,
            own,
            advertised,
            is_displaced,
            members,
            running,
            refusal,
            end_ms,
        }))
    }

    pub(super) fn requests(&mut self, found: &Seeds, now_ms: u64) -> Vec<(String, Bytes)> {
        let is_alone = found.unresolved == 0 && found.addrs().is_empty();
        self.end_ms.get_or_insert(now_ms + if is_alone { 0 } else { WATCH_MS });
        let asked = found.addrs().into_iter().filter(|_| !self.is_decided());
        asked.map(|addr| (addr.clone(), self.own.to_bytes())).collect()
    }

    /// Handles the question or the answer of another server, and returns this server's answer.
    pub(super) fn meet(&mut self, message: &[u8]) -> Option<Bytes> {
        let (other, own) = (Standing::from_bytes(message)?, &self.own);
        let Configuration { members, voters, .. } = &self.configuration;
        let (name, is_member) = (&other.name, other.cluster == own.cluster);
        let is_peer =
            members.values().any(|it| it.name == *name || it.peer_addr == other.peer_addr);
        let rank = |it: &Standing| it.forces.map(|log| (log.term, log.index, log.node));
        let may_vote = other.forces.is_none() && other.former_addr.is_none();
        self.running.extend((is_member && may_vote).then_some(NodeId(other.node)));
        let has_majority = self.running.intersection(voters).count() > voters.len() / 2;
        let refusal = if other.replaces.contains(&own.cluster) {
            Refusal::outranked(name, "belongs to a cluster that was forced from this one")
        } else if is_member && rank(&other) > rank(own) {
            Refusal::outranked(name, "is being forced too, and has all that this one has")
        } else if is_member && (other.has_leader || has_majority) {
            Refusal::needless(name, "has a leader or can elect one, so the cluster works")
        } else if is_peer && other.has_leader && !own.replaces.contains(&other.cluster) {
            Refusal::needless(name, "serves another cluster, and this would be a second one")
        } else {
            return Some(own.to_bytes());
        };
        // A cluster that works refuses the other forced members too, so they supersede nothing.
        self.refusal =
            self.refusal.take().filter(|it| it.remedy == Remedy::Unforce).or(Some(refusal));
        Some(own.to_bytes())
    }

    /// Refuses the force or decides on it, if that is due.
    pub(super) fn judge(&mut self, now_ms: u64) -> Result<(), Refusal> {
        let is_over = self.end_ms.is_some_and(|end_ms| now_ms >= end_ms);
        if let Some(refusal) = self.refusal.take_if(|it| is_over || it.remedy == Remedy::Unforce) {
            return Err(if self.is_displaced { refusal.of_copy() } else { refusal });
        }
        self.own.replaces.extend(is_over.then_some(self.own.cluster));
        Ok(())
    }

    pub(super) fn is_decided(&self) -> bool {
        self.own.replaces.contains(&self.own.cluster)
    }
}
