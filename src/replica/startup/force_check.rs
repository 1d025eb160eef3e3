//! Asks the other members whether their cluster still works, before a new one is forced.
//!
//! Every answer counts, and later silence undoes none. The server answers as a member meanwhile, so emptied
//! servers found no cluster.
//!
//! Of members that are forced together, the one with the latest log goes on. The others wait for its verdict, because
//! it may yet find that the cluster works. If they had stopped for good by then, that cluster could lack its majority.
//!
//! `mokv recover` has stricter rules, and a member that they refuse runs as before (`membership/recovery.rs`).
//!
//! A refusal spends the flag, so that a later restart cannot force a cluster by surprise. At later
//! starts, a member whose cluster works runs as an ordinary one. A member is fenced if a peer was
//! forced, or if the rival that it waits for is silent for 30 s. A directory at a new address may
//! be a copy, so any objection of a peer fences it until `mokv resume`.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::address::Advertised;
use super::decision::Decision;
use super::files::{Files, Folder};
use super::layout::Home;
use super::refusal::{Refusal, Remedy};
use super::table::Intent;
use crate::replica::config::Standing;
use crate::replica::membership::recovery::{
    MemberLog, Objection, Survivors, WATCH_MS, serves_in_place,
};
use crate::replica::seeds::Seeds;
use crate::storage::{Recovered, remains};
use crate::types::{
    Configuration, Index, LogEnd, MemberState, NodeId, Predecessor, ServerInfo, ServerState,
    StateReply, StateRequest, StoredLog, Term,
};

/// The silence after which a rival counts as forced. A supervisor restarts one that was refused within this time.
const RIVAL_SILENCE_MS: u64 = 30_000;

/// A member that is forced, unless the others object.
#[derive(Debug)]
pub(super) struct ForceCheck {
    pub(super) home: Home,
    pub(super) log: Recovered<StoredLog>,
    pub(super) configuration: Configuration,
    /// The end of the log.
    pub(super) last: Predecessor,
    own: ServerInfo,
    state: MemberState,
    pub(super) advertised: Advertised,
    standing: Standing,
    /// The addresses to ask beside the seeds.
    pub(super) members: Vec<String>,
    /// The members that have answered, and are not being forced.
    running: BTreeSet<NodeId>,
    rivals: Option<Rivals>,
    /// The answers, if `mokv recover` has ordered this force.
    survivors: Option<Survivors>,
    refusal: Option<Refusal>,
    end_ms: Option<u64>,
}

/// The members that are being forced too, and have all that this one has.
#[derive(Debug, Default)]
struct Rivals {
    ids: BTreeSet<NodeId>,
    /// The name of the last one that has answered.
    name: String,
    /// The time of the first judgement since that answer.
    heard_ms: Option<u64>,
}

impl ForceCheck {
    /// Begins the check for the member of a decision. Returns `None` if the server has no cluster.
    pub(super) fn new(
        files: &impl Files,
        Decision { state, advertised, standing, log, .. }: Decision,
        intent: &Intent,
    ) -> Result<Option<Self>, Refusal> {
        let home = state.home;
        let disk = Folder(files, home.dir());
        let unrecovered = |it| Refusal::unrecovered(&it, home);
        let found = remains(&disk).map_err(unrecovered)?;
        let (Some(id), Some(Some(cluster))) = (found.node, found.cluster) else { return Ok(None) };
        let log = log.map_err(unrecovered)?.ok_or_else(Refusal::nothing_to_force)?;
        let last = log.last();
        let (Index(index), Term(term)) = last.ok_or_else(Refusal::nothing_to_force)?;
        // The revision is known only once the log is applied.
        let last = Predecessor { cluster: cluster.0, node: id.0, index, term, revision: 0 };
        let own_log = MemberLog { cluster: cluster.0, node: id.0, end: LogEnd { term, index } };
        if intent.recovery.is_some_and(|order| order.log != own_log) {
            return Err(Refusal::failed(Objection::Outdated));
        }

        let configuration = found.configuration;
        let is_apart = standing == Standing::Moved;
        let others = configuration.members.iter().filter(|(other, _)| **other != id && !is_apart);
        let members = others.map(|(_, member)| member.peer_addr.clone()).collect();

        // No restored copy may take it for its own cluster.
        let state = MemberState {
            origin: 0,
            forcing: Some(last),
            log_end: Some(own_log.end),
            ..MemberState::new(cluster, &configuration)
        };
        Ok(Some(ForceCheck {
            home,
            log,
            configuration,
            last,
            own: intent.describe(id, &advertised.addr),
            state,
            advertised,
            standing,
            members,
            running: BTreeSet::new(),
            rivals: None,
            survivors: intent.recovery.map(|_| Survivors::default()),
            refusal: None,
            end_ms: None,
        }))
    }

    fn describe(&self) -> ServerInfo {
        self.own.in_state(ServerState::Member(self.state.clone()))
    }

    /// Returns the reply of this server to any request.
    pub(super) fn reply(&self) -> Bytes {
        StateReply::from(self.describe()).into_bytes()
    }

    pub(super) fn requests(&mut self, found: &Seeds, now_ms: u64) -> Vec<(String, Bytes)> {
        let is_alone = found.unresolved.is_empty() && found.addrs().is_empty();
        self.end_ms.get_or_insert(now_ms + if is_alone { 0 } else { WATCH_MS });
        if self.is_decided() {
            return Vec::new();
        }

        let request = StateRequest::from(self.describe()).into_bytes();
        found.addrs().into_iter().map(|addr| (addr.clone(), request.clone())).collect()
    }

    /// Handles the request of another server, and returns the reply.
    pub(super) fn asked(&mut self, request: &StateRequest) -> Bytes {
        self.meet(&request.from, request.former_addr.is_some());
        self.reply()
    }

    pub(super) fn replied(&mut self, reply: &StateReply) {
        self.meet(&reply.from, false);
    }

    /// Notes the objection that follows from the state of another server, if there is one.
    fn meet(&mut self, server: &ServerInfo, is_displaced: bool) {
        if let Some(survivors) = &mut self.survivors {
            return survivors.meet(server);
        }

        let Some(other) = server.as_member() else { return };
        let own = &self.state;
        let is_member = other.cluster == own.cluster;
        let is_running = is_member && other.forcing.is_none() && !is_displaced;
        if is_running {
            self.running.insert(server.id);
        }
        let was_rival = self.rivals.as_ref().is_some_and(|it| it.ids.contains(&server.id));

        let name = &server.name;
        let voters = &self.configuration.voters;
        let rank = |member: &MemberState| member.forcing.map(|log| (log.term, log.index, log.node));
        let has_majority = self.running.intersection(voters).count() > voters.len() / 2;
        let refusal = if other.replaces.contains(&own.cluster) {
            Refusal::outranked(name, "belongs to a cluster that was forced from this one")
        } else if is_member && rank(other) > rank(own) {
            let rivals = self.rivals.get_or_insert_default();
            rivals.ids.insert(server.id);
            rivals.name.clone_from(name);
            rivals.heard_ms = None;
            return;
        } else if is_member && (other.has_leader || has_majority) {
            Refusal::needless(name, "has a leader or can elect one, so the cluster works")
        } else if is_running && was_rival {
            Refusal::needless(name, "has all that this one has, and was not forced after all")
        } else if serves_in_place(server, own, &self.configuration) {
            Refusal::needless(name, "serves another cluster, and this would be a second one")
        } else {
            return;
        };

        // A cluster that works refuses the other forced members too, so they supersede nothing.
        if self.refusal.as_ref().is_none_or(|earlier| earlier.remedy != Remedy::Unforce) {
            self.refusal = Some(refusal);
        }
    }

    /// Refuses the force or decides on it, if that is due.
    pub(super) fn judge(&mut self, now_ms: u64) -> Result<(), Refusal> {
        if let Some(survivors) = &self.survivors {
            survivors.judge(&self.describe(), &self.configuration).map_err(Refusal::failed)?;
        }

        let is_over = self.end_ms.is_some_and(|end_ms| now_ms >= end_ms);
        let refusal = self.refusal.take_if(|it| is_over || it.remedy == Remedy::Unforce);
        if let Some(refusal) = refusal.or_else(|| self.rivals.as_mut()?.refusal(now_ms)) {
            // Even without `confirm-moves`, the copy of a drill must not go on to run as the member.
            let has_moved = matches!(self.standing, Standing::Moved | Standing::Accepted);
            return Err(if has_moved { refusal.of_copy() } else { refusal });
        }

        if is_over && self.rivals.is_none() {
            self.state.replaces.push(self.state.cluster);
        }
        Ok(())
    }

    pub(super) fn is_decided(&self) -> bool {
        self.state.replaces.contains(&self.state.cluster)
    }
}

impl Rivals {
    /// Returns the refusal once they have been silent for long. One of them may then serve a new cluster behind a
    /// partition, so this member must neither begin another nor go on in the old one.
    fn refusal(&mut self, now_ms: u64) -> Option<Refusal> {
        let is_silent = now_ms >= *self.heard_ms.get_or_insert(now_ms) + RIVAL_SILENCE_MS;
        let finding = "is being forced too, and has all that this one has";
        is_silent.then(|| Refusal::outranked(&self.name, finding))
    }
}
