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

/// The poll of the other members that precedes a forced recovery. The recovery proceeds unless a
/// response blocks it.
#[derive(Debug)]
pub(super) struct ForceCheck {
    pub(super) member_dir: MemberDir,
    pub(super) log: RecoveredState<StoredLogSummary>,
    pub(super) configuration: Configuration,
    /// The ids of this member and the position of its last log entry, which the new cluster records
    /// as its predecessor.
    pub(super) last: PredecessorLog,
    own: ServerDescription,
    /// The state that this member reports to others. Once the recovery is decided, it lists the
    /// member's own cluster as replaced.
    state: JoinedState,
    pub(super) advertised: AdvertisedAddress,
    copy_status: CopyStatus,
    /// The addresses of the members to poll, in addition to the seeds.
    pub(super) members: Vec<String>,
    /// The members that have responded, and are not attempting a forced recovery themselves.
    running: BTreeSet<NodeId>,
    competitors: Option<CompetingMembers>,
    /// The collected responses, if `mokv recover` has ordered this recovery. `None` for
    /// `force-new-cluster`.
    survivors: Option<SurvivorStates>,
    /// The error that ends the recovery, if a response has blocked it.
    error: Option<StartError>,
    /// The end of the polling period, which begins with the first requests.
    end_ms: Option<u64>,
}

/// The other members that are attempting a forced recovery too, and whose logs are at least as new
/// as this member's. They take precedence.
#[derive(Debug, Default)]
struct CompetingMembers {
    ids: BTreeSet<NodeId>,
    /// The name of the competing member that responded last.
    name: String,
    /// The time of the first call of `poll_error` after that response. The silence of the competing
    /// members is measured from here.
    heard_ms: Option<u64>,
}

/// Whether the sender of a state is at the address that the cluster has recorded for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SenderAddress {
    Confirmed,
    /// The server has a new address, so it may run on a copy of a member's data directory. It does
    /// not count as a running member.
    Unconfirmed,
}

impl ForceCheck {
    /// Starts the check for the member in the directory that the decision describes. Returns `None`
    /// if that server has no cluster.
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
        // The revision is known only once the log is applied, so it is filled in when the new
        // cluster is staged.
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

        // Never overwrite the finding that the cluster works. The other members that attempt a
        // forced recovery will find the same and give up, so their attempts are no reason to keep
        // this member from starting.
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
            // Keep a moved directory from starting until `mokv resume`, even without
            // `confirm-moves`. It may be a copy for a recovery drill, which must not go on to run
            // as the original member.
            let has_moved = matches!(self.copy_status, CopyStatus::Moved | CopyStatus::Accepted);
            return Err(if has_moved { error.into_fenced_copy() } else { error });
        }

        if is_over && self.competitors.is_none() {
            self.state.replaces.push(self.state.cluster);
        }
        Ok(())
    }

    /// Returns whether the check has passed, so that the forced recovery proceeds.
    pub(super) fn is_decided(&self) -> bool {
        self.state.replaces.contains(&self.state.cluster)
    }
}

impl CompetingMembers {
    /// Returns the error that keeps this member from starting, once the other members that attempt
    /// a forced recovery have been silent for too long. One of them may then be serving a new
    /// cluster behind a partition, so this member must neither force another cluster nor continue
    /// in the old one.
    fn poll_error(&mut self, now_ms: u64) -> Option<StartError> {
        let is_silent = now_ms >= *self.heard_ms.get_or_insert(now_ms) + COMPETITOR_SILENCE_MS;
        let finding = "is being forced too, and has all that this one has";
        is_silent.then(|| StartError::fenced_by_peer(&self.name, finding))
    }
}
