//! Runs the steps of `mokv recover` on a machine, as `server/recovery/` does.

use super::SimWorld;
use crate::host::ProcessState;
use crate::violation::CheckedProperty;
use mokv::replica::lifecycle::startup::RejoiningMember;
use mokv::replica::{RecoveryBlocker, RecoveryOrder, RecoveryPlan};
use mokv::types::{Index, RevisionBump};

impl SimWorld {
    /// Asks a server for its recovery plan. Returns `None` if the server is not running, or is
    /// still polling its peers.
    pub(crate) fn plan_recovery(
        &mut self,
        host_id: usize,
    ) -> Option<Result<RecoveryPlan, RecoveryBlocker>> {
        let host = &mut self.hosts[host_id];
        let ProcessState::Running(server) = &mut host.process else { return None };
        if host.paused_until_us > self.now_us || server.is_stopping() {
            return None;
        }
        let outcome = server.service.plan_recovery(host.clock.monotonic_ms(self.now_us));
        let applied = server.service.replica().status().applied;

        if let Some(Ok(plan)) = &outcome
            && Index(plan.log.end.index) < applied
        {
            self.report(
                CheckedProperty::Durability,
                format!("{plan:?} lacks the applied entry {applied}"),
            );
        }
        self.schedule_iteration(host_id);
        outcome
    }

    /// Makes a running server drain, and restart as the member of a new cluster according to
    /// `plan`.
    pub(crate) fn order_recovery(&mut self, host_id: usize, plan: &RecoveryPlan) {
        self.log(|| format!("n{}: mokv recover, by {plan:?}", host_id + 1));
        self.hosts[host_id].recovery_order =
            Some(RecoveryOrder { log: plan.log, bump: RevisionBump::DEFAULT_MIN_INCREASE });
        self.hosts[host_id].recovery_outcome = None;
        self.stop(host_id);
    }

    /// Ends a process that has drained. If it drained for `mokv recover`, restarts it at once with
    /// that request.
    pub(super) fn on_drained(&mut self, host_id: usize) {
        let order = self.hosts[host_id].recovery_order;
        self.kill(host_id);
        if order.is_some() {
            self.hosts[host_id].recovery_order = order;
            self.restart(host_id, None);
        }
    }

    /// Runs `mokv recover --rejoin` on a machine that is down. Returns false if the command finds
    /// no replacement cluster, fails or crashes.
    pub(crate) fn rejoin(&mut self, host_id: usize) -> bool {
        let Some(Ok(former)) = self.with_data_dir(host_id, |dir| RejoiningMember::read(dir)) else {
            return false;
        };
        let from = self.hosts[host_id].addr().to_string();
        let finds_successor = former.as_ref().is_none_or(|former| {
            self.hosts.iter_mut().any(|host| {
                let ProcessState::Running(server) = &mut host.process else { return false };
                let reply = server.service.push_pull(
                    from.clone(),
                    &former.request(),
                    host.clock.monotonic_ms(self.now_us),
                );
                reply.is_some_and(|reply| former.successor_in(&reply).is_some())
            })
        });
        if !finds_successor {
            return false;
        }

        let result = self.with_data_dir(host_id, |dir| match former {
            Some(former) => former.move_to_quarantine(dir).map(drop),
            None => RejoiningMember::finish(dir),
        });

        let is_done = matches!(result, Some(Ok(())));
        if is_done {
            self.hosts[host_id].start_error = None;
            self.forget_server(host_id);
        }
        is_done
    }
}
