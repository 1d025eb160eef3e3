//! Decides whether `mokv recover` may force a new cluster from this member. Such a *forced
//! recovery* makes this member the only voter, after the majority was lost. It must not happen
//! while the old cluster can still work, or while another reachable member has a newer log.
//!
//! ```text
//!   running:   ask the peers ──> RecoveryPlan ──> the operator confirms ──> RecoveryOrder ──> restart
//!   starting:  ask them again ──> force, or else run as before
//! ```
//!
//! [`SurvivorStates`] evaluates both rounds of requests. The first round changes nothing, and only
//! produces a plan for the operator. The second round is the binding one, because the operator may
//! take a long time to confirm, and only a stopped member's log is sure not to grow
//! (`startup/force_check.rs`).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::context::MembershipContext;
use super::join_state::JoinState;
use crate::types::{Configuration, JoinedState, LogEnd, NodeId, ServerDescription};

/// How long the other members are polled before a forced recovery. They may be starting, or
/// electing a leader, so a single round of requests is not enough.
pub(crate) const RECOVERY_POLL_MS: u64 = 3_000;

/// Identifies a member's log at one point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct MemberLog {
    /// The id of its cluster.
    pub cluster: u64,
    /// The id of the member.
    pub node: u64,
    /// The term and the index of the log's last entry, by which the logs of two members are
    /// compared.
    pub end: LogEnd,
}

/// A forced recovery that has passed all checks, for the operator to confirm.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct RecoveryPlan {
    /// The name of this member.
    pub name: String,
    /// The log that the new cluster would begin with.
    pub log: MemberLog,
    /// The last revision that this member has applied. `None` after a restart, when the member
    /// cannot determine how much of its log is committed.
    pub revision: Option<u64>,
    /// The names of the other members that respond.
    pub survivors: BTreeSet<String>,
    /// The names of the members that do not respond. Only the operator can determine whether they
    /// are lost for good.
    pub silent: BTreeSet<String>,
}

/// An instruction for the next start to force a new cluster. It is never written to disk, so it
/// cannot take effect at some later restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct RecoveryOrder {
    /// The log that the operator has confirmed. The recovery is rejected if the log has changed
    /// since.
    pub log: MemberLog,
    /// The [minimum amount](crate::types::RevisionBump::min_increase) by which the new cluster's
    /// revision is raised.
    pub bump: u64,
}

/// The reason why `mokv recover` may not force a new cluster from this member. The string in a
/// variant is the name of a member.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum RecoveryBlocker {
    #[error("{0:?} has a leader, so the cluster works; see `mokv status`")]
    HasLeader(String),
    #[error(
        "a majority of the voters runs; if it elects no leader, see `mokv status`, and check its disks and links"
    )]
    MajorityRuns,
    #[error("{0:?} has a newer log; run `mokv recover` there")]
    NewerLog(String),
    #[error(
        "{0:?} runs a release that does not tell the end of its log; stop it, and compare the logs by hand \
         (docs/lost-majority.md)"
    )]
    UnknownLog(String),
    #[error("{0:?} is being recovered, and has all that this member has; wait for it")]
    CompetingRecovery(String),
    #[error(
        "{0:?} belongs to a cluster that was forced from this one; join it with `mokv recover --rejoin`"
    )]
    Replaced(String),
    #[error(
        "{0:?} serves another cluster, and this would be a second one; stop that cluster first"
    )]
    OtherCluster(String),
    #[error(
        "this server has no whole copy of a cluster's data; recover another member, or restore a backup"
    )]
    NoData,
    #[error(
        "this member's disk has not stored its whole log; free some space or check the disk, and try again"
    )]
    LogNotDurable,
    #[error("the new cluster needs {missing_mib} MiB more free space in the data directory")]
    NoSpace { missing_mib: u64 },
    #[error("this member's log has changed since the plan; see `mokv status`, and try again")]
    PlanOutdated,
}

/// The latest state that each server has reported during the checks for a forced recovery.
#[derive(Debug, Default)]
pub(crate) struct SurvivorStates(BTreeMap<NodeId, ServerDescription>);

impl SurvivorStates {
    pub(crate) fn record(&mut self, server: &ServerDescription) {
        self.0.insert(server.id, server.clone());
    }

    /// Checks whether a new cluster may be forced from the member `own`, whose Raft configuration
    /// is `configuration`. Returns the plan, or what blocks it.
    pub(crate) fn evaluate(
        &self,
        own: &ServerDescription,
        configuration: &Configuration,
    ) -> Result<RecoveryPlan, RecoveryBlocker> {
        let state =
            own.as_member().filter(|state| !state.is_blank).ok_or(RecoveryBlocker::NoData)?;
        let others = self.0.values().filter(|server| server.id != own.id);
        for server in [own].into_iter().chain(others.clone()) {
            let (Some(other), name) = (server.as_member(), server.name.clone()) else { continue };
            if other.replaces.contains(&state.cluster) {
                return Err(RecoveryBlocker::Replaced(name));
            } else if other.cluster == state.cluster && other.has_leader {
                return Err(RecoveryBlocker::HasLeader(name));
            } else if serves_other_cluster(server, state, configuration) {
                return Err(RecoveryBlocker::OtherCluster(name));
            }
        }

        // Count running voters by node id only. An empty server that replaces a lost voter has the
        // same name and cluster id, but cannot vote.
        let peers = others.filter(|server| server.cluster() == Some(state.cluster));
        let running = BTreeSet::from_iter(peers.clone().chain([own]).map(|server| server.id));
        let has_majority =
            |voters: &BTreeSet<NodeId>| voters.intersection(&running).count() > voters.len() / 2;
        let Configuration { voters, outgoing, members, .. } = configuration;
        if has_majority(voters) && (outgoing.is_empty() || has_majority(outgoing)) {
            return Err(RecoveryBlocker::MajorityRuns);
        }

        let end = state.log_end.expect("a member without a leader states its log");
        let log = MemberLog { cluster: state.cluster.0, node: own.id.0, end };
        compare_logs(log, peers)?;

        let names = |is_running: bool| {
            let found = members
                .iter()
                .filter(|(id, _)| **id != own.id && running.contains(id) == is_running);
            found.map(|(_, member)| member.name.clone()).collect()
        };
        Ok(RecoveryPlan {
            name: own.name.clone(),
            log,
            revision: None,
            survivors: names(true),
            silent: names(false),
        })
    }
}

/// Fails if a peer may have writes that `log` lacks, because a new cluster that is forced from
/// `log` would lose them. If `mokv recover` runs on several members with equal logs at once, only
/// the one with the highest node id passes.
fn compare_logs<'a>(
    log: MemberLog,
    peers: impl Iterator<Item = &'a ServerDescription>,
) -> Result<(), RecoveryBlocker> {
    let mut newest = None;
    for peer in peers {
        let Some(state) = peer.as_member().filter(|state| !state.is_blank) else { continue };
        let end = state.log_end.ok_or_else(|| RecoveryBlocker::UnknownLog(peer.name.clone()))?;
        if state.forcing.is_some() && (end, peer.id.0) > (log.end, log.node) {
            return Err(RecoveryBlocker::CompetingRecovery(peer.name.clone()));
        }
        newest = newest.max(Some((end, &peer.name)));
    }

    match newest {
        Some((end, name)) if end > log.end => Err(RecoveryBlocker::NewerLog(name.clone())),
        _ => Ok(()),
    }
}

/// Returns whether `server` has the name or the address of a member in `configuration`, and belongs
/// to a cluster that has a leader. A cluster that the cluster of `own` has already replaced does
/// not count.
pub(crate) fn serves_other_cluster(
    server: &ServerDescription,
    own: &JoinedState,
    configuration: &Configuration,
) -> bool {
    let mut members = configuration.members.values();
    members.any(|member| member.name == server.name || member.peer_addr == server.peer_addr)
        && server
            .as_member()
            .is_some_and(|other| other.has_leader && !own.replaces.contains(&other.cluster))
}

/// The poll with which a running member checks its peers before it offers a recovery plan.
#[derive(Debug)]
pub(super) struct RecoveryPoll {
    survivors: SurvivorStates,
    /// The addresses with a request in flight. Each address gets one request at a time, so that
    /// requests to lost machines do not use up the connections.
    in_flight: BTreeSet<String>,
    end_ms: u64,
}

impl RecoveryPoll {
    pub(super) fn new(now_ms: u64) -> RecoveryPoll {
        RecoveryPoll {
            survivors: SurvivorStates::default(),
            in_flight: BTreeSet::new(),
            end_ms: now_ms + RECOVERY_POLL_MS,
        }
    }

    /// Returns whether the caller has stopped waiting for the result. The collected responses are
    /// then stale, and must not be used for a later call.
    pub(super) fn is_abandoned(&self, now_ms: u64) -> bool {
        now_ms >= self.end_ms + RECOVERY_POLL_MS
    }

    /// Records the response of the server at `from`. `None` means that the request failed.
    pub(super) fn record_response(&mut self, from: &str, server: Option<&ServerDescription>) {
        self.in_flight.remove(from);
        if let Some(server) = server {
            self.survivors.record(server);
        }
    }

    /// Polls the peers again, or returns the result once the polling period is over. Only each
    /// peer's latest response counts, because a leader that has just lost its majority needs some
    /// time to step down.
    pub(super) fn advance<R>(
        &mut self,
        join_state: &JoinState,
        cx: &mut MembershipContext<'_, R>,
    ) -> Option<Result<RecoveryPlan, RecoveryBlocker>> {
        if cx.now_ms >= self.end_ms {
            return Some(
                self.survivors.evaluate(&join_state.describe(cx), cx.raft.configuration()),
            );
        }

        let live =
            cx.gossip.members().filter(|server| server.state.is_live() && server.id != cx.id());
        let addrs = live.map(|server| &server.peer_addr).chain(join_state.seeds());
        for addr in Vec::from_iter(addrs.cloned()) {
            if self.in_flight.insert(addr.clone()) {
                join_state.request_state(addr, cx);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{ClusterId, ClusterMember, LifecycleState, PredecessorLog};

    const CLUSTER: ClusterId = ClusterId(7);

    /// Returns a member whose log ends at entry 10 of term 2. An id above 10 is a replacement
    /// server with the name of an original member.
    fn server(id: u64, change: fn(&mut JoinedState)) -> ServerDescription {
        let mut state = JoinedState::new(CLUSTER, &Configuration::default());
        state.log_end = Some(LogEnd { term: 2, index: 10 });
        change(&mut state);
        let name = format!("n{}", id % 10);
        let member =
            ClusterMember { peer_addr: format!("{name}:1"), name, ..ClusterMember::default() };
        ServerDescription::new(NodeId(id), member).in_state(LifecycleState::Member(state))
    }

    /// Evaluates a recovery of member 2 in a cluster of five voters.
    fn evaluate(
        answers: &[ServerDescription],
        outgoing: &[u64],
    ) -> Result<RecoveryPlan, RecoveryBlocker> {
        let configuration = Configuration {
            voters: (1..=5).map(NodeId).collect(),
            outgoing: outgoing.iter().copied().map(NodeId).collect(),
            members: (1..=5).map(|id| (NodeId(id), server(id, |_| {}).to_member())).collect(),
            ..Configuration::default()
        };
        let mut survivors = SurvivorStates::default();
        answers.iter().for_each(|answer| survivors.record(answer));
        survivors.evaluate(&server(2, |_| {}), &configuration)
    }

    #[test]
    fn a_majority_is_counted_by_node_id_in_both_halves_of_a_change() {
        let empty = |id| server(id, |state| (state.is_blank, state.log_end) = (true, None));
        let plan =
            evaluate(&[server(1, |_| {}), empty(13), empty(14)], &[]).expect("two of five run");
        assert!(plan.survivors.iter().eq(["n1"]) && plan.silent.iter().eq(["n3", "n4", "n5"]));

        let three = [server(1, |_| {}), server(3, |_| {})];
        assert_eq!(evaluate(&three, &[]), Err(RecoveryBlocker::MajorityRuns));
        assert_eq!(evaluate(&three, &[2, 3, 4]), Err(RecoveryBlocker::MajorityRuns));
        assert!(evaluate(&three, &[3, 4, 5]).is_ok());
    }

    #[test]
    fn one_peer_can_block_a_recovery() {
        let blocker = |id, change| evaluate(&[server(id, change)], &[]).err();
        let name = || "n3".to_owned();

        assert_eq!(
            blocker(3, |peer| peer.has_leader = true),
            Some(RecoveryBlocker::HasLeader(name()))
        );
        assert_eq!(
            blocker(3, |peer| peer.log_end = None),
            Some(RecoveryBlocker::UnknownLog(name()))
        );
        assert_eq!(
            blocker(3, |peer| peer.log_end = Some(LogEnd { term: 3, index: 9 })),
            Some(RecoveryBlocker::NewerLog(name()))
        );
        assert_eq!(blocker(3, |peer| peer.log_end = Some(LogEnd { term: 1, index: 99 })), None);
        assert_eq!(
            blocker(3, |peer| peer.replaces.push(CLUSTER)),
            Some(RecoveryBlocker::Replaced(name()))
        );

        let forces = |peer: &mut JoinedState| peer.forcing = Some(PredecessorLog::default());
        assert_eq!(
            [1, 3].map(|id| blocker(id, forces)),
            [None, Some(RecoveryBlocker::CompetingRecovery(name()))]
        );

        let serves =
            |peer: &mut JoinedState| (peer.cluster, peer.has_leader) = (ClusterId(8), true);
        assert_eq!(
            [9, 13].map(|id| blocker(id, serves)),
            [None, Some(RecoveryBlocker::OtherCluster(name()))]
        );
    }
}
