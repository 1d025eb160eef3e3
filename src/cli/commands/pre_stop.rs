//! Delays the end of a pod while the cluster needs it: `mokv pre-stop`, its preStop hook.
//!
//! ```text
//!   the pod's StatefulSet            the hook
//!   ------------------------------------------------------------------------------------
//!   no longer includes the pod       removes the member, after dead members that go too
//!   is deleted, or has no replicas   returns at once: all pods stop
//!   still includes the pod           waits until the other voters are healthy
//! ```
//!
//! If a StatefulSet changes during a rollout, Kubernetes before 1.37 stops the next pod without a
//! check of the others. Without the wait, two of three members would be down. The StatefulSet may
//! change during the wait, too, so the hook reads it again before each decision.

use std::fs::OpenOptions;
use std::io::Write;
use std::time::{Duration, Instant};

use mokv_client::{Client, Error, Server};
use tokio::time::timeout_at;

use super::kubernetes::{Answer, Pod, StatefulSet};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed, usage};
use crate::cli::input::values::time_limit;

/// After this time a healthy majority is enough: one dead member must not stop a rollout.
const ALL_HEALTHY_LIMIT: Duration = Duration::from_mins(1);
/// The time limit after a rollback. It replaces the pods in the order of their ordinals, so a
/// broken pod may have to wait for the end of this one.
const ROLLBACK_LIMIT: Duration = Duration::from_secs(30);
/// After this time without a response of the API, the hook assumes that the pod starts again.
const API_LIMIT: Duration = Duration::from_mins(1);
/// The cluster must be able to spare a pod for this time multiplied by its ordinal. A rollout goes
/// from the highest ordinal to the lowest, so if two pods stop at once, a later rollout stopped the
/// higher one. It also decides later, and finds the other one down.
const STAGGER: Duration = Duration::from_secs(2);
/// The time that each pod waits in addition. Its Service sends it new connections until each kube-proxy
/// has synced, by default once a second.
const ROUTING_DELAY: Duration = Duration::from_secs(2);
/// If the majority is lost for this time, the pod may stop. An election takes less.
const NO_MAJORITY_TIME: Duration = Duration::from_secs(10);
/// The pause between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The standard error of the server, which is the log of the container.
const CONTAINER_LOG: &str = "/proc/1/fd/2";

const HELP: &str = "\
Needs the variables POD_NAME, POD_NAMESPACE and STATEFULSET_NAME, and a service account that may get \
the StatefulSet. The Helm chart provides these. --endpoints is this pod's member. With access \
control on, leaving needs a --user with the role root.";

/// Prepares the cluster for the end of this pod; for its preStop hook.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct PreStopArgs {
    /// Stop after this time even if other members are not healthy
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = time_limit)]
    wait: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

/// The state of a pod after Kubernetes has stopped it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// The StatefulSet was scaled down below it.
    Removed,
    /// All pods of the StatefulSet stop.
    Stopped,
    /// The StatefulSet starts it again.
    Restarted,
}

/// The voters other than the one in this pod.
#[derive(Clone, Debug, Default)]
struct Others {
    total: usize,
    /// The names of the unhealthy ones.
    unhealthy: Vec<String>,
    /// The names of those whose pods the StatefulSet no longer includes.
    leaving: Vec<String>,
}

struct Hook {
    client: Client,
    endpoint: String,
    pod: Pod,
    began: Instant,
    deadline: Instant,
    /// The last answer of the API.
    set: Option<StatefulSet>,
    /// The time since which the cluster can spare the member.
    spared_since: Option<Instant>,
    /// The error of the last call that failed.
    last_error: Option<Error>,
    last_line: String,
}

pub(crate) fn run(args: PreStopArgs) -> Result<(), CliError> {
    let [endpoint] = &args.client.endpoints()[..] else {
        return Err(usage!("--endpoints must be the one address of the member in this pod"));
    };
    let endpoint = endpoint.clone();
    let pod = Pod::from_env()?;
    let began = Instant::now();
    args.client.run(|client| async move {
        let mut hook = Hook {
            client,
            endpoint,
            pod,
            began,
            deadline: began + args.wait,
            set: None,
            spared_since: None,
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

impl Hook {
    /// Prepares the cluster for the end of the pod, as far as possible now. Returns whether it may
    /// stop.
    async fn may_stop(&mut self) -> bool {
        match self.pod.stateful_set() {
            Ok(Answer::Found(set)) => self.update(set),
            Ok(Answer::Deleted) => return true,
            // When a release is uninstalled, the role is deleted together with the StatefulSet.
            Ok(Answer::Forbidden) => {
                self.log("this pod may not read its StatefulSet; its member stays in the cluster");
                return true;
            }
            Err(error) => self.log(&error.to_string()),
        }
        match self.fate() {
            Some(Fate::Stopped) => true,
            Some(Fate::Removed) => self.leave().await,
            Some(Fate::Restarted) => self.can_be_spared().await,
            None => self.began.elapsed() >= API_LIMIT && self.can_be_spared().await,
        }
    }

    /// Returns the pod's fate, or `None` if the API has not answered yet.
    fn fate(&self) -> Option<Fate> {
        self.set.as_ref().map(|set| fate(self.pod.ordinal, set))
    }

    fn update(&mut self, set: StatefulSet) {
        // The pod still has the old revision, so the rollout did not end: it was rolled back.
        if self.set.as_ref().is_some_and(StatefulSet::is_rolling_out) && !set.is_rolling_out() {
            self.deadline = self.deadline.min(Instant::now() + ROLLBACK_LIMIT);
        }
        self.set = Some(set);
    }

    /// Removes the member from its cluster. Returns `false` if that must be tried again: other
    /// members may leave at the same time, or the cluster may have no leader.
    async fn leave(&mut self) -> bool {
        let Some(others) = self.others().await else { return false };
        if !self.remove_dead(&others).await {
            return false;
        }
        let staying = others.total - others.leaving.len();
        let down = others.unhealthy.iter().filter(|name| !others.leaving.contains(name)).count();
        if down > 0 && down >= staying.div_ceil(2) {
            self.log("the members that stay have no healthy majority; waiting for them");
            return false;
        }

        // A member that stops without leaving would be worse, so this wait ends in time.
        let patience = ALL_HEALTHY_LIMIT.min((self.deadline - self.began) / 2);
        if down > 0 && self.began.elapsed() < patience {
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
    async fn remove_dead(&mut self, others: &Others) -> bool {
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

    /// Returns whether the cluster has been able to spare the member for some time.
    async fn can_be_spared(&mut self) -> bool {
        let Some(others) = self.others().await else { return true };
        if !others.leaving.is_empty() {
            self.spared_since = None;
            self.remove_dead(&others).await;
            self.log(&format!("waiting until {} left the cluster", others.leaving.join(" ")));
            return false;
        }
        if !others.can_spare_one(self.began.elapsed()) {
            self.spared_since = None;
            let names = others.unhealthy.join(" ");
            self.log(&format!(
                "waiting until these members are healthy: {names}. One that needs the new version to start: \
                 kubectl delete pod NAME"
            ));
            return false;
        }
        let staggered = ROUTING_DELAY + self.pod.ordinal * STAGGER;
        let settled = if others.have_majority() { staggered } else { NO_MAJORITY_TIME };
        self.spared_since.get_or_insert_with(Instant::now).elapsed() >= settled
    }

    /// Returns the state of the other voters, or `None` if no member answers.
    async fn others(&self) -> Option<Others> {
        let end = self.set.as_ref().map_or(u32::MAX, |set| set.spec.end());
        let servers = self.client.servers().await.ok()?;
        // A server that lost its disk has the name of its old self, which may still be a voter.
        let own = self.client.status(&self.endpoint).await.map(|status| status.node_id);
        let is_own = |server: &Server| match &own {
            Ok(id) => server.node_id == *id,
            Err(_) => server.id == self.pod.name,
        };
        let mut others = Others::default();
        for voter in servers.into_iter().filter(|server| server.is_voter && !is_own(server)) {
            others.total += 1;
            if self.pod.ordinal_of(&voter.id).is_some_and(|ordinal| ordinal >= end) {
                others.leaving.push(voter.id.clone());
            }
            // Another server may have taken the address.
            let status = self.client.status(&voter.rpc_addr).await;
            let is_there = status.is_ok_and(|status| status.node_id == voter.node_id);
            if !is_there || !self.client.health(&voter.rpc_addr, "").await.unwrap_or(false) {
                others.unhealthy.push(voter.id);
            }
        }
        Some(others)
    }

    /// Ends the hook at its deadline.
    fn give_up(&mut self) -> Result<(), CliError> {
        let refusal = self
            .last_error
            .take()
            .filter(|it| it.is_unauthenticated() || it.is_permission_denied());
        match self.fate() {
            Some(Fate::Removed) if let Some(refusal) = refusal => Err(refusal.into()),
            Some(Fate::Removed) => Err(failed!(
                "the StatefulSet was scaled down, but {} did not leave the cluster in time. Scale up to the \
                 old number of replicas, and down again when all members are healthy",
                self.endpoint
            )),
            Some(Fate::Restarted | Fate::Stopped) | None => {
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

    /// Writes a line to the log of the container, unless it repeats the last one. Kubernetes shows
    /// the output of a hook only if it fails.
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

fn fate(ordinal: u32, StatefulSet { metadata, spec, .. }: &StatefulSet) -> Fate {
    if spec.replicas == 0 || metadata.deletion_timestamp.is_some() {
        Fate::Stopped
    } else if ordinal >= spec.end() {
        Fate::Removed
    } else {
        Fate::Restarted
    }
}

impl Others {
    /// Returns whether the healthy ones and the member in this pod are a majority.
    fn have_majority(&self) -> bool {
        self.total - self.unhealthy.len() + 1 >= self.majority()
    }

    /// Returns whether the member may stop after it has waited for `waited`.
    fn can_spare_one(&self, waited: Duration) -> bool {
        let healthy = self.total - self.unhealthy.len();
        self.unhealthy.is_empty()
            || !self.have_majority()
            || healthy >= self.majority() && waited >= ALL_HEALTHY_LIMIT
    }

    fn majority(&self) -> usize {
        self.total.div_ceil(2) + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fate_in(ordinal: u32, set: &str) -> Fate {
        fate(ordinal, &serde_json::from_str(set).expect("a StatefulSet"))
    }

    #[test]
    fn a_smaller_stateful_set_removes_the_pods_of_the_highest_ordinals() {
        let of_three = r#"{"metadata": {}, "spec": {"replicas": 3}}"#;
        let of_one = r#"{"metadata": {}, "spec": {}}"#;
        let from_one = r#"{"metadata": {}, "spec": {"replicas": 3, "ordinals": {"start": 1}}}"#;
        for (ordinal, set, expected) in [
            (2, of_three, Fate::Restarted),
            (3, of_three, Fate::Removed),
            (10, of_three, Fate::Removed),
            (0, of_one, Fate::Restarted),
            (1, of_one, Fate::Removed),
            (3, from_one, Fate::Restarted),
            (4, from_one, Fate::Removed),
        ] {
            assert_eq!(fate_in(ordinal, set), expected, "{ordinal} of {set}");
        }
    }

    #[test]
    fn pods_that_all_stop_stay_members() {
        let to_nothing = r#"{"metadata": {}, "spec": {"replicas": 0}}"#;
        let deleted = r#"{"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"replicas": 1}}"#;
        for set in [to_nothing, deleted] {
            assert_eq!(fate_in(2, set), Fate::Stopped, "{set}");
        }
    }

    #[test]
    fn a_member_stops_when_the_others_are_healthy_or_a_majority_does_not_need_it() {
        let soon = Duration::ZERO;
        let later = ALL_HEALTHY_LIMIT;
        for (total, healthy, waited, expected) in [
            (0, 0, soon, true),
            (2, 2, soon, true),
            // The last majority.
            (2, 1, later, false),
            // The majority is lost already.
            (2, 0, soon, true),
            (4, 3, soon, false),
            (4, 3, later, true),
            (4, 2, later, false),
            (4, 1, soon, true),
        ] {
            let unhealthy = vec![String::new(); total - healthy];
            let others = Others { total, unhealthy, leaving: Vec::new() };
            assert_eq!(others.can_spare_one(waited), expected, "{others:?} after {waited:?}");
        }
    }
}
