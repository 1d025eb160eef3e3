//! Checks, before a forced recovery, that the other members no longer have a working cluster.
//!
//! Every response counts, even if its sender stops responding later. Meanwhile this server responds as a member, so that servers whose disks were emptied do not bootstrap a new cluster.
//!
//! If several members are forced at the same time, the one with the newest log proceeds. The others wait for its decision, because it may still find that the cluster works. If they had stopped for good by then, that cluster could lack its majority.
//!
//! `mokv recover` has stricter rules, and a member that fails them keeps running in its old cluster (`membership/recovery.rs`).
//!
//! A rejection marks `force-new-cluster` as spent, so that a later restart cannot force a cluster by surprise. At later starts, a member whose cluster works runs normally. A member is fenced if a peer was forced, or if the competing member that it waits for is silent for 30 s. A directory at a new address may be a copy, so it is fenced until `mokv resume` whenever a peer's response blocks the recovery.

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

/// A competing member that has been silent for this long is assumed to have forced its new cluster. If its recovery had been rejected, its supervisor would have restarted it within this time.
const RIVAL_SILENCE_MS: u64 = 30_000;

/// The poll of the other members that precedes a forced recovery. The recovery proceeds unless a response blocks it.
#[derive(Debug)]
pub(super) struct ForceCheck {
    pub(super) home: Home,
    pub(super) log: Recovered<StoredLog>,
    pub(super) configuration: Configuration,
    /// The ids of this member and the position of its last log entry, which the new cluster records as its predecessor.
    pub(super) last: Predecessor,
    own: ServerInfo,
    state: MemberState,
    pub(super) advertised: Advertised,
    standing: Standing,
    /// The addresses of the members to poll, in addition to the seeds.
    pub(super) members: Vec<String>,
    /// The members that have responded, and are not attempting a forced recovery themselves.
    running: BTreeSet<NodeId>,
    rivals: Option<Rivals>,
    /// The collected responses, if `mokv recover` has ordered this recovery. `None` for `force-new-cluster`.
    survivors: Option<Survivors>,
    refusal: Option<Refusal>,
    end_ms: Option<u64>,
}

/// The other members that are attempting a forced recovery too, and whose logs are at least as new as this member's. They take precedence.
#[derive(Debug, Default)]
struct Rivals {
    ids: BTreeSet<NodeId>,
    /// The name of the competing member that responded last.
    name: String,
    /// The time of the first evaluation after that member's response. Their silence is measured from here.
    heard_ms: Option<u64>,
}

impl ForceCheck {
    /// Starts the check for the member in the directory that the decision describes. Returns `None` if that server has no cluster.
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
        // The revision is known only once the log is applied, so it is filled in when the new cluster is staged.
        let last = Predecessor { cluster: cluster.0, node: id.0, index, term, revision: 0 };
        let own_log = MemberLog { cluster: cluster.0, node: id.0, end: LogEnd { term, index } };
        if intent.recovery.is_some_and(|order| order.log != own_log) {
            return Err(Refusal::failed(Objection::Outdated));
        }

        let configuration = found.configuration;
        let is_apart = standing == Standing::Moved;
        let others = configuration.members.iter().filter(|(other, _)| **other != id && !is_apart);
        let members = others.map(|(_, member)| member.peer_addr.clone()).collect();

        // Report no backup hash, so that a restored server does not take this cluster for the one created from its backup, and join it.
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

    /// Returns the response that this server sends to every state request during the check.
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

    /// Handles another server's state request, and returns the response.
    pub(super) fn asked(&mut self, request: &StateRequest) -> Bytes {
        self.meet(&request.from, request.former_addr.is_some());
        self.reply()
    }

    pub(super) fn replied(&mut self, reply: &StateReply) {
        self.meet(&reply.from, false);
    }

    /// Records the state of another server, and whether it blocks the forced recovery.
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

        // Never overwrite the finding that the cluster works. It will also make the other members' forced recoveries fail, so they are no reason to fence this member.
        if self.refusal.as_ref().is_none_or(|earlier| earlier.remedy != Remedy::Unforce) {
            self.refusal = Some(refusal);
        }
    }

    /// Evaluates the responses so far. Returns an error if they block the forced recovery, and otherwise marks it as decided once the polling period is over.
    pub(super) fn judge(&mut self, now_ms: u64) -> Result<(), Refusal> {
        if let Some(survivors) = &self.survivors {
            survivors.judge(&self.describe(), &self.configuration).map_err(Refusal::failed)?;
        }

        let is_over = self.end_ms.is_some_and(|end_ms| now_ms >= end_ms);
        let refusal = self.refusal.take_if(|it| is_over || it.remedy == Remedy::Unforce);
        if let Some(refusal) = refusal.or_else(|| self.rivals.as_mut()?.refusal(now_ms)) {
            // Fence a moved directory even without `confirm-moves`. It may be a copy for a recovery drill, which must not go on to run as the original member.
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
    /// Returns the error that fences this member, once the competing members have been silent for too long. One of them may then be serving a new cluster behind a partition, so this member must neither force another cluster nor continue in the old one.
    fn refusal(&mut self, now_ms: u64) -> Option<Refusal> {
        let is_silent = now_ms >= *self.heard_ms.get_or_insert(now_ms) + RIVAL_SILENCE_MS;
        let finding = "is being forced too, and has all that this one has";
        is_silent.then(|| Refusal::outranked(&self.name, finding))
    }
}
