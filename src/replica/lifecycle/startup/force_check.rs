//! Checks, before a forced recovery, that the other members no longer have a working cluster.
//!
//! A *forced recovery* makes a new cluster from this member alone. It is requested by the setting
//! `force-new-cluster`, or by `mokv recover`. A member is *fenced* if a file in its directory keeps
//! it from starting until `mokv resume`.
//!
//! Every response counts, even if its sender stops responding later. Meanwhile this server responds
//! as a member, so that servers whose disks were emptied do not bootstrap a new cluster.
//!
//! If several members are forced at the same time, the one with the newest log proceeds. The others
//! wait for its decision, because it may still find that the old cluster works. If they had stopped
//! for good by then, the old cluster could lack its majority.
//!
//! `mokv recover` has stricter rules, and a member that fails them keeps running in its old cluster
//! (`membership/recovery.rs`).
//!
//! A rejection marks `force-new-cluster` as spent (later starts ignore it), so that a later restart
//! cannot force a cluster by surprise. At later starts, a member whose cluster works runs normally.
//! A member is fenced if a peer was forced, or if the competing member that it waits for is silent
//! for 30 s. A directory at a new address may be a copy, so it is fenced until `mokv resume`
//! whenever a peer's response blocks the recovery.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::address::AdvertisedAddress;
use super::decision::StartDecision;
use super::directory::files::{DataDirFiles, FolderDisk};
use super::directory::layout::MemberDir;
use super::error::{StartError, StartRemedy};
use super::table::StartOptions;
use crate::replica::config::CopyStatus;
use crate::replica::lifecycle::membership::recovery::{
    MemberLog, RECOVERY_POLL_MS, RecoveryBlocker, SurvivorStates, serves_other_cluster,
};
use crate::replica::seeds::ResolvedSeeds;
use crate::storage::{RecoveredState, read_metadata};
use crate::types::{
    Configuration, DiscoveryReply, DiscoveryRequest, Index, JoinedState, LifecycleState, LogEnd,
    NodeId, PredecessorLog, ServerDescription, StoredLogSummary, Term,
};

/// A competing member that has been silent for this long is assumed to have forced its new cluster.
/// If its recovery had been rejected, its supervisor would have restarted it within this time.
const COMPETITOR_SILENCE_MS: u64 = 30_000;

/// Polls the other members before this member forces a new cluster from its own data. The recovery
/// proceeds unless a response shows that it would be wrong, for example because the old cluster
/// still has a leader.
#[derive(Debug)]
pub(super) struct ForceCheck {
    pub(super) member_dir: MemberDir,
    pub(super) log: RecoveredState<StoredLogSummary>,
    pub(super) configuration: Configuration,
    /// This member's old cluster id and node id, and the position of its last log entry. The new
    /// cluster stores them, so that it can recognize returning members of the old cluster and tell
    /// them to stop.
    pub(super) last: PredecessorLog,
    own: ServerDescription,
    /// The state that this member reports to the servers that poll it. Once the forced recovery is
    /// certain, it names the member's own cluster as replaced, which tells the other members to
    /// stop.
    state: JoinedState,
    pub(super) advertised: AdvertisedAddress,
    copy_status: CopyStatus,
    /// The addresses of the members to poll, in addition to the seeds.
    pub(super) members: Vec<String>,
    /// The members that have responded, and are not attempting a forced recovery themselves. If
    /// they include a majority of the voters, the old cluster works, and the recovery is rejected.
    running: BTreeSet<NodeId>,
    competitors: Option<CompetingMembers>,
    /// The latest response of each server, if `mokv recover` has requested this recovery. That
    /// command applies stricter checks to them. `None` if the setting `force-new-cluster` has
    /// requested it.
    survivors: Option<SurvivorStates>,
    /// Set once a response has shown that no new cluster may be forced, for example because the old
    /// one still has a leader. The start fails with this error.
    error: Option<StartError>,
    /// The end of the polling period, which begins with the first requests.
    end_ms: Option<u64>,
}

/// The other members that are attempting a forced recovery too, and whose logs are at least as new
/// as this member's. They take precedence.
#[derive(Debug, Default)]
struct CompetingMembers {
    ids: BTreeSet<NodeId>,
    /// The name of the member that has most recently reported its own forced recovery, for the
    /// error message.
    name: String,
    /// The approximate time of the last response from a member that is also forcing a new cluster.
    /// After `COMPETITOR_SILENCE_MS` without another, that member is assumed to have succeeded. A
    /// response resets this to `None`, and the next `poll_error` sets it.
    heard_ms: Option<u64>,
}

/// States whether a server that has contacted this one is at the address that the Raft
/// configuration has for it. Only then does it count as a running member of the old cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SenderAddress {
    Confirmed,
    /// The server is at a new address, so it may run on a copy of a member's data directory. It
    /// does not count towards the majority of running voters that would block a forced recovery.
    Unconfirmed,
}

impl ForceCheck {
    /// Prepares to poll the other members, before the member in this data directory forces a new
    /// cluster. Returns `None` if the server belongs to no cluster, so that there is nothing to
    /// recover.
    pub(super) fn new(
        files: &impl DataDirFiles,
        StartDecision { state, advertised, copy_status, log, .. }: StartDecision,
        options: &StartOptions,
    ) -> Result<Option<Self>, StartError> {
        let member_dir = state.member_dir;
        let disk = FolderDisk(files, member_dir.relative_path());
        let unrecovered = |cause| StartError::from_recovery_error(&cause, member_dir);
        let found = read_metadata(&disk).map_err(unrecovered)?;
        let (Some(id), Some(Some(cluster))) = (found.node, found.cluster) else { return Ok(None) };
        let log = log.map_err(unrecovered)?.ok_or_else(StartError::nothing_to_force)?;

        let last = log.last();
        let (Index(index), Term(term)) = last.ok_or_else(StartError::nothing_to_force)?;
        // The old cluster's last revision is known only once the log has been applied. It is 0
        // here, and is filled in when the new cluster's files are written.
        let last = PredecessorLog { cluster: cluster.0, node: id.0, index, term, revision: 0 };
        let own_log = MemberLog { cluster: cluster.0, node: id.0, end: LogEnd { term, index } };
        if options.recovery.is_some_and(|order| order.log != own_log) {
            return Err(StartError::failed(RecoveryBlocker::PlanOutdated));
        }

        let configuration = found.configuration;
        let has_moved = copy_status == CopyStatus::Moved;
        let others = configuration.members.iter().filter(|(other, _)| **other != id && !has_moved);
        let members = others.map(|(_, member)| member.peer_addr.clone()).collect();

        // Report no backup hash, so that a restored server does not take this cluster for the one
        // created from its backup, and join it.
        let state = JoinedState {
            origin: 0,
            forcing: Some(last),
            log_end: Some(own_log.end),
            ..JoinedState::new(cluster, &configuration)
        };
        Ok(Some(ForceCheck {
            member_dir,
            log,
            configuration,
            last,
            own: options.describe(id, &advertised.addr),
            state,
            advertised,
            copy_status,
            members,
            running: BTreeSet::new(),
            competitors: None,
            survivors: options.recovery.map(|_| SurvivorStates::default()),
            error: None,
            end_ms: None,
        }))
    }

    fn describe(&self) -> ServerDescription {
        self.own.in_state(LifecycleState::Member(self.state.clone()))
    }

    /// Returns the response that this server sends to every state request during the check.
    pub(super) fn reply(&self) -> Bytes {
        DiscoveryReply::from(self.describe()).into_bytes()
    }

    /// Returns the state requests to send, each with its address. The first call starts the polling
    /// period.
    pub(super) fn requests(
        &mut self,
        resolved: &ResolvedSeeds,
        now_ms: u64,
    ) -> Vec<(String, Bytes)> {
        let is_alone = resolved.unresolved.is_empty() && resolved.addrs().is_empty();
        self.end_ms.get_or_insert(now_ms + if is_alone { 0 } else { RECOVERY_POLL_MS });
        if self.is_decided() {
            return Vec::new();
        }

        let request = DiscoveryRequest::from(self.describe()).into_bytes();
        resolved.addrs().into_iter().map(|addr| (addr.clone(), request.clone())).collect()
    }

    /// Handles another server's state request, and returns the response.
    pub(super) fn handle_request(&mut self, request: &DiscoveryRequest) -> Bytes {
        let address = match request.former_addr {
            Some(_) => SenderAddress::Unconfirmed,
            None => SenderAddress::Confirmed,
        };
        self.record_state(&request.from, address);
        self.reply()
    }

    pub(super) fn handle_response(&mut self, reply: &DiscoveryReply) {
        self.record_state(&reply.from, SenderAddress::Confirmed);
    }

    /// Records the state of another server, and whether it blocks the forced recovery.
    fn record_state(&mut self, server: &ServerDescription, address: SenderAddress) {
        if let Some(survivors) = &mut self.survivors {
            return survivors.record(server);
        }

        let Some(other) = server.as_member() else { return };
        let own = &self.state;
        let is_member = other.cluster == own.cluster;
        let is_running =
            is_member && other.forcing.is_none() && address == SenderAddress::Confirmed;
        if is_running {
            self.running.insert(server.id);
        }
        let was_competitor =
            self.competitors.as_ref().is_some_and(|group| group.ids.contains(&server.id));

        let name = &server.name;
        let voters = &self.configuration.voters;
        let rank = |member: &JoinedState| member.forcing.map(|log| (log.term, log.index, log.node));
        let has_majority = self.running.intersection(voters).count() > voters.len() / 2;
        let error = if other.replaces.contains(&own.cluster) {
            StartError::fenced_by_peer(name, "belongs to a cluster that was forced from this one")
        } else if is_member && rank(other) > rank(own) {
            let competitors = self.competitors.get_or_insert_default();
            competitors.ids.insert(server.id);
            competitors.name.clone_from(name);
            competitors.heard_ms = None;
            return;
        } else if is_member && (other.has_leader || has_majority) {
            StartError::force_not_needed(
                name,
                "has a leader or can elect one, so the cluster works",
            )
        } else if is_running && was_competitor {
            StartError::force_not_needed(
                name,
                "has all that this one has, and was not forced after all",
            )
        } else if serves_other_cluster(server, own, &self.configuration) {
            StartError::force_not_needed(
                name,
                "serves another cluster, and this would be a second one",
            )
        } else {
            return;
        };

        // Keep an earlier finding that the old cluster still works, after which this member may
        // simply restart. A later error could keep it from starting at all. Other members that
        // attempt a forced recovery will also find that the cluster works and give up, so their
        // attempts are no reason for that.
        if self
            .error
            .as_ref()
            .is_none_or(|earlier| earlier.remedy != StartRemedy::RestartWithoutForce)
        {
            self.error = Some(error);
        }
    }

    /// Evaluates the responses so far. Returns an error if they block the forced recovery, and
    /// otherwise marks it as decided once the polling period is over.
    pub(super) fn evaluate(&mut self, now_ms: u64) -> Result<(), StartError> {
        if let Some(survivors) = &self.survivors {
            survivors
                .evaluate(&self.describe(), &self.configuration)
                .map_err(StartError::failed)?;
        }

        let is_over = self.end_ms.is_some_and(|end_ms| now_ms >= end_ms);
        let error = self
            .error
            .take_if(|blocker| is_over || blocker.remedy == StartRemedy::RestartWithoutForce);
        if let Some(error) = error.or_else(|| self.competitors.as_mut()?.poll_error(now_ms)) {
            // The forced recovery is rejected. If the directory is at a new address, it may be a
            // copy for a recovery drill, which must not restart as the original member. So keep it
            // from starting until `mokv resume`, even without `confirm-moves`.
            let has_moved = matches!(self.copy_status, CopyStatus::Moved | CopyStatus::Accepted);
            return Err(if has_moved { error.into_fenced_copy() } else { error });
        }

        if is_over && self.competitors.is_none() {
            self.state.replaces.push(self.state.cluster);
        }
        Ok(())
    }

    /// Returns whether the poll of the other members has ended without an objection, so that this
    /// member now forces a new cluster.
    pub(super) fn is_decided(&self) -> bool {
        self.state.replaces.contains(&self.state.cluster)
    }
}

impl CompetingMembers {
    /// Returns an error once the other members that are also forcing a new cluster, and have
    /// precedence, have not responded for `COMPETITOR_SILENCE_MS`. One of them may by then serve
    /// its new cluster behind a partition. So the error keeps this member both from forcing a
    /// second cluster and from restarting in the old one.
    fn poll_error(&mut self, now_ms: u64) -> Option<StartError> {
        let is_silent = now_ms >= *self.heard_ms.get_or_insert(now_ms) + COMPETITOR_SILENCE_MS;
        let finding = "is being forced too, and has all that this one has";
        is_silent.then(|| StartError::fenced_by_peer(&self.name, finding))
    }
}
