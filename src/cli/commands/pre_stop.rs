//! `mokv pre-stop`, the Kubernetes preStop hook. It delays the termination of a pod until the
//! cluster can do without its member.
//!
//! ```text
//!   the pod's StatefulSet            the hook
//!   ------------------------------------------------------------------------------------
//!   no longer includes the pod       removes dead members whose pods it no longer includes, then this one
//!   is deleted, or has no replicas   returns at once: all pods stop
//!   still includes the pod           waits until the other voters are healthy
//! ```
//!
//! A pod's *ordinal* is its number in the StatefulSet. A *rollout* replaces the pods one at a time,
//! from the highest ordinal to the lowest.
//!
//! If a StatefulSet changes during a rollout, Kubernetes before 1.37 stops the next pod without
//! checking the other pods. Without the wait, two of three members would be down. The StatefulSet
//! may also change during the wait, so the hook reads it again before each decision.

use std::fs::OpenOptions;
use std::io::Write;
use std::time::{Duration, Instant};

use mokv_client::{Client, Error, Server};
use tokio::time::timeout_at;

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed, usage};
use crate::cli::input::values::time_limit;
use crate::cli::kubernetes::{KubernetesPod, StatefulSet, StatefulSetLookup};

/// How long the hook waits for all other voters to be healthy. After that a healthy majority is
/// enough, so that one dead member cannot block a rollout.
const ALL_HEALTHY_TIMEOUT: Duration = Duration::from_mins(1);
/// How much longer the hook waits at most once the rollout has been rolled back. The unhealthy
/// member may then be a pod with the broken version. Kubernetes replaces pods in the order of their
/// ordinals, so it may not repair that pod until this one has stopped.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(30);
/// If the Kubernetes API has not responded within this time, the hook assumes that the pod will be
/// restarted.
const API_TIMEOUT: Duration = Duration::from_mins(1);
/// Once the other members are healthy enough for this pod to stop, they must stay so for this
/// duration times the pod's StatefulSet ordinal. This keeps two terminating pods from each seeing
/// the other as healthy and stopping together, which could lose the quorum.
///
/// A rollout replaces pods from the highest ordinal to the lowest. If two pods terminate at once,
/// the higher one therefore belongs to a later rollout. It waits longer, and then sees that the
/// lower one is down.
const STAGGER: Duration = Duration::from_secs(2);
/// An extra wait for every pod. The Service keeps routing new connections to a terminating pod
/// until each kube-proxy has synced, by default once per second.
const ROUTING_DELAY: Duration = Duration::from_secs(2);
/// If the cluster has had no majority for this long, waiting does not help, and the pod may stop.
/// An election takes less time.
const NO_MAJORITY_TIME: Duration = Duration::from_secs(10);
/// The pause between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The standard error of the server, which is the log of the container.
const CONTAINER_LOG: &str = "/proc/1/fd/2";

const HELP: &str = "\
Requires the POD_NAME, POD_NAMESPACE and STATEFULSET_NAME environment variables, and a service \
account with permission to get the StatefulSet. The Helm chart provides these. --endpoints must \
point to this pod's member. If authentication is enabled, leaving the cluster requires a --user \
with the root role.";

/// Prepares the cluster for the end of this pod; for its preStop hook.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct PreStopArgs {
    /// Exit after this time even if other members are still unhealthy
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = time_limit)]
    wait: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

/// Why Kubernetes is terminating this pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PodTerminationReason {
    /// The StatefulSet was scaled down, and no longer includes this pod's ordinal.
    ScaledDown,
    /// All pods of the StatefulSet stop.
    AllStopping,
    /// The StatefulSet will start the pod again.
    Restarting,
}

/// The voters other than the one in this pod.
#[derive(Clone, Debug, Default)]
struct OtherVoters {
    total: usize,
    /// The names of the unhealthy voters.
    unhealthy: Vec<String>,
    /// The names of the voters whose pods the StatefulSet no longer includes.
    leaving: Vec<String>,
}

struct PreStopHook {
    client: Client,
    endpoint: String,
    pod: KubernetesPod,
    began: Instant,
    /// When the hook stops waiting, and lets the pod terminate. It is set by `--wait`, and moves
    /// earlier if the StatefulSet's rollout is rolled back.
    deadline: Instant,
    /// The StatefulSet as last read from the Kubernetes API.
    stateful_set: Option<StatefulSet>,
    /// Since when it has been continuously safe to stop this member.
    safe_to_stop_since: Option<Instant>,
    /// The error of the last call that failed.
    last_error: Option<Error>,
    /// The last logged line, to suppress repeats.
    last_line: String,
}

pub(crate) fn run(args: PreStopArgs) -> Result<(), CliError> {
    let [endpoint] = &args.client.endpoints()[..] else {
        return Err(usage!("--endpoints must be the one address of the member in this pod"));
    };

    let endpoint = endpoint.clone();
    let pod = KubernetesPod::from_env()?;
    let began = Instant::now();
    args.client.run(|client| async move {
        let mut hook = PreStopHook {
            client,
            endpoint,
            pod,
            began,
            deadline: began + args.wait,
            stateful_set: None,
            safe_to_stop_since: None,
            last_error: None,
            last_line: String::new(),
        };

        while !timeout_at(hook.deadline.into(), hook.may_stop()).await.unwrap_or(false) {
            if Instant::now() >= hook.deadline {
                return hook.give_up();
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    })
}

impl PreStopHook {
    /// Takes the steps that are possible now to prepare the cluster for the pod's termination.
    /// Returns whether the pod may stop.
    async fn may_stop(&mut self) -> bool {
        match self.pod.stateful_set() {
            Ok(StatefulSetLookup::Found(set)) => self.update(set),
            Ok(StatefulSetLookup::Deleted) => return true,
            // Uninstalling a Helm release deletes the pod's RBAC role together with the
            // StatefulSet.
            Ok(StatefulSetLookup::Forbidden) => {
                self.log("this pod may not read its StatefulSet; its member stays in the cluster");
                return true;
            }
            Err(error) => self.log(&error.to_string()),
        }

        match self.termination_reason() {
            Some(PodTerminationReason::AllStopping) => true,
            Some(PodTerminationReason::ScaledDown) => self.leave().await,
            Some(PodTerminationReason::Restarting) => self.is_safe_to_restart().await,
            None => self.began.elapsed() >= API_TIMEOUT && self.is_safe_to_restart().await,
        }
    }

    /// Returns why the pod is terminating, or `None` if the Kubernetes API has not responded yet.
    fn termination_reason(&self) -> Option<PodTerminationReason> {
        self.stateful_set.as_ref().map(|set| termination_reason(self.pod.ordinal, set))
    }

    /// Stores the StatefulSet that was just read, and shortens the deadline after a rollback.
    fn update(&mut self, set: StatefulSet) {
        // The StatefulSet was rolling out, and no longer is. This pod has not been replaced yet, so
        // the rollout cannot have completed. It must have been rolled back.
        if self.stateful_set.as_ref().is_some_and(StatefulSet::is_rolling_out)
            && !set.is_rolling_out()
        {
            self.deadline = self.deadline.min(Instant::now() + ROLLBACK_TIMEOUT);
        }
        self.stateful_set = Some(set);
    }

    /// Removes the member from its cluster. Returns `false` if that must be tried again: other
    /// members may leave at the same time, or the cluster may have no leader.
    async fn leave(&mut self) -> bool {
        let Some(others) = self.other_voters().await else { return false };
        if !self.remove_dead(&others).await {
            return false;
        }

        let staying = others.total - others.leaving.len();
        let down = others.unhealthy.iter().filter(|name| !others.leaving.contains(name)).count();
        if down > 0 && down >= staying.div_ceil(2) {
            self.log("the members that stay have no healthy majority; waiting for them");
            return false;
        }

        // Wait at most half of the hook's time limit: stopping without having left would be worse
        // than leaving while another member is down.
        let max_wait = ALL_HEALTHY_TIMEOUT.min((self.deadline - self.began) / 2);
        if down > 0 && self.began.elapsed() < max_wait {
            self.log("a member that stays is not healthy; waiting for it");
            return false;
        }

        let endpoint = &self.endpoint;
        match self.client.leave(endpoint, true).await {
            Ok(()) => {
                self.log("the StatefulSet was scaled down; the member has left the cluster");
                true
            }
            Err(error) => {
                let what = format!("the StatefulSet was scaled down, but {endpoint} cannot leave");
                self.log_error(&what, error);
                false
            }
        }
    }

    /// Removes the dead members whose pods the StatefulSet no longer includes. They cannot leave,
    /// and if they stayed, the cluster might lose its majority when this member stops. Returns
    /// whether none is left.
    async fn remove_dead(&mut self, others: &OtherVoters) -> bool {
        for name in others.unhealthy.iter().filter(|name| others.leaving.contains(name)) {
            match self.client.remove(name, true).await {
                Ok(()) => self.log(&format!("{name} was dead, and is removed from the cluster")),
                Err(error) => {
                    self.log_error(&format!("cannot remove {name} from the cluster"), error);
                    return false;
                }
            }
        }
        true
    }

    /// Returns whether it has been safe to stop this member for long enough. Also removes any dead
    /// members whose pods the StatefulSet no longer includes.
    async fn is_safe_to_restart(&mut self) -> bool {
        let Some(others) = self.other_voters().await else { return true };
        if !others.leaving.is_empty() {
            self.safe_to_stop_since = None;
            self.remove_dead(&others).await;
            self.log(&format!("waiting until {} left the cluster", others.leaving.join(" ")));
            return false;
        }

        if !others.can_lose_this_member(self.began.elapsed()) {
            self.safe_to_stop_since = None;
            let names = others.unhealthy.join(" ");
            self.log(&format!(
                "waiting until these members are healthy: {names}. One that needs the new version to start: \
                 kubectl delete pod NAME"
            ));
            return false;
        }

        let staggered = ROUTING_DELAY + self.pod.ordinal * STAGGER;
        let required_wait = if others.have_majority() { staggered } else { NO_MAJORITY_TIME };
        self.safe_to_stop_since.get_or_insert_with(Instant::now).elapsed() >= required_wait
    }

    /// Returns the state of the other voters, or `None` if no member responds.
    async fn other_voters(&self) -> Option<OtherVoters> {
        let end = self.stateful_set.as_ref().map_or(u32::MAX, |set| set.spec.end_ordinal());
        let servers = self.client.servers().await.ok()?;
        // Identify this member by node id if possible. A server that lost its disk has the same
        // name as its former member, which may still be a voter.
        let own = self.client.status(&self.endpoint).await.map(|status| status.node_id);
        let is_own = |server: &Server| match &own {
            Ok(id) => server.node_id == *id,
            Err(_) => server.id == self.pod.name,
        };

        let mut others = OtherVoters::default();
        for voter in servers.into_iter().filter(|server| server.is_voter && !is_own(server)) {
            others.total += 1;
            if self.pod.ordinal_of(&voter.id).is_some_and(|ordinal| ordinal >= end) {
                others.leaving.push(voter.id.clone());
            }
            // Compare the node id, because another server may have taken over the address.
            let status = self.client.status(&voter.rpc_addr).await;
            let is_reachable = status.is_ok_and(|status| status.node_id == voter.node_id);
            if !is_reachable || !self.client.health(&voter.rpc_addr, "").await.unwrap_or(false) {
                others.unhealthy.push(voter.id);
            }
        }
        Some(others)
    }

    /// Returns the hook's result once its deadline has passed. Only a member that failed to leave
    /// is an error.
    fn give_up(&mut self) -> Result<(), CliError> {
        let auth_error = self
            .last_error
            .take()
            .filter(|error| error.is_unauthenticated() || error.is_permission_denied());
        match self.termination_reason() {
            Some(PodTerminationReason::ScaledDown) if let Some(auth_error) = auth_error => {
                Err(auth_error.into())
            }
            Some(PodTerminationReason::ScaledDown) => Err(failed!(
                "the StatefulSet was scaled down, but {} did not leave the cluster in time. Scale up to the \
                 old number of replicas, and down again when all members are healthy",
                self.endpoint
            )),
            Some(PodTerminationReason::Restarting | PodTerminationReason::AllStopping) | None => {
                self.log(
                    "stopping although other members are not healthy: the time limit has passed",
                );
                Ok(())
            }
        }
    }

    fn log_error(&mut self, what: &str, error: Error) {
        self.log(&format!("{what}: {}", CliError::from(error.clone())));
        self.last_error = Some(error);
    }

    /// Writes a line to the container's log, unless it repeats the previous one. The hook's own
    /// output would not do: Kubernetes shows it only if the hook fails.
    fn log(&mut self, line: &str) {
        if self.last_line == line {
            return;
        }
        line.clone_into(&mut self.last_line);
        let line = format!("mokv pre-stop: {line}\n");
        let written = OpenOptions::new()
            .append(true)
            .open(CONTAINER_LOG)
            .and_then(|mut log| log.write_all(line.as_bytes()));
        if written.is_err() {
            eprint!("{line}");
        }
    }
}

fn termination_reason(
    ordinal: u32,
    StatefulSet { metadata, spec, .. }: &StatefulSet,
) -> PodTerminationReason {
    if spec.replicas == 0 || metadata.deletion_timestamp.is_some() {
        PodTerminationReason::AllStopping
    } else if ordinal >= spec.end_ordinal() {
        PodTerminationReason::ScaledDown
    } else {
        PodTerminationReason::Restarting
    }
}

impl OtherVoters {
    /// Returns whether the healthy other voters, together with the member in this pod, are a
    /// majority.
    fn have_majority(&self) -> bool {
        self.total - self.unhealthy.len() + 1 >= self.majority()
    }

    /// Returns whether the member in this pod may stop, after the preStop hook has waited for
    /// `waited`. It may if all other voters are healthy, or if the cluster has no healthy majority
    /// even with this member. After `ALL_HEALTHY_TIMEOUT`, it is enough that the healthy other
    /// voters form a majority, so that one dead member cannot block a rollout.
    fn can_lose_this_member(&self, waited: Duration) -> bool {
        let healthy = self.total - self.unhealthy.len();
        self.unhealthy.is_empty()
            || !self.have_majority()
            || healthy >= self.majority() && waited >= ALL_HEALTHY_TIMEOUT
    }

    /// Returns the quorum size of the cluster, which has `total + 1` voters.
    fn majority(&self) -> usize {
        self.total.div_ceil(2) + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn termination_reason_in(ordinal: u32, set: &str) -> PodTerminationReason {
        termination_reason(ordinal, &serde_json::from_str(set).expect("a StatefulSet"))
    }

    #[test]
    fn a_smaller_stateful_set_removes_the_pods_of_the_highest_ordinals() {
        let of_three = r#"{"metadata": {}, "spec": {"replicas": 3}}"#;
        let of_one = r#"{"metadata": {}, "spec": {}}"#;
        let from_one = r#"{"metadata": {}, "spec": {"replicas": 3, "ordinals": {"start": 1}}}"#;
        for (ordinal, set, expected) in [
            (2, of_three, PodTerminationReason::Restarting),
            (3, of_three, PodTerminationReason::ScaledDown),
            (10, of_three, PodTerminationReason::ScaledDown),
            (0, of_one, PodTerminationReason::Restarting),
            (1, of_one, PodTerminationReason::ScaledDown),
            (3, from_one, PodTerminationReason::Restarting),
            (4, from_one, PodTerminationReason::ScaledDown),
        ] {
            assert_eq!(termination_reason_in(ordinal, set), expected, "{ordinal} of {set}");
        }
    }

    #[test]
    fn pods_that_all_stop_stay_members() {
        let to_nothing = r#"{"metadata": {}, "spec": {"replicas": 0}}"#;
        let deleted = r#"{"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"replicas": 1}}"#;
        for set in [to_nothing, deleted] {
            assert_eq!(termination_reason_in(2, set), PodTerminationReason::AllStopping, "{set}");
        }
    }

    #[test]
    fn a_member_stops_when_the_others_are_healthy_or_a_majority_does_not_need_it() {
        let soon = Duration::ZERO;
        let later = ALL_HEALTHY_TIMEOUT;
        for (total, healthy, waited, expected) in [
            (0, 0, soon, true),
            (2, 2, soon, true),
            // Stopping this member would lose the majority.
            (2, 1, later, false),
            // The majority is lost already.
            (2, 0, soon, true),
            (4, 3, soon, false),
            (4, 3, later, true),
            (4, 2, later, false),
            (4, 1, soon, true),
        ] {
            let unhealthy = vec![String::new(); total - healthy];
            let others = OtherVoters { total, unhealthy, leaving: Vec::new() };
            assert_eq!(
                others.can_lose_this_member(waited),
                expected,
                "{others:?} after {waited:?}"
            );
        }
    }
}
