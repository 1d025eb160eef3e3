//! Runs the steps of `mokv recover` on a machine, as `server/recovery/` does.

use super::World;
use crate::host::Process;
use crate::violation::Property;
use mokv::replica::startup::FormerMember;
use mokv::replica::{Objection, RecoveryOrder, RecoveryPlan};
use mokv::types::{Bump, Index};

impl World {
    /// Asks a server for its recovery plan. Returns `None` if the server is not running, or is still polling its peers.
    pub(crate) fn plan_recovery(&mut self, at: usize) -> Option<Result<RecoveryPlan, Objection>> {
        let host = &mut self.hosts[at];
        let Process::Running(server) = &mut host.process else { return None };
        if host.stalled_until_us > self.now_us || server.is_stopping() {
            return None;
        }
        let verdict = server.service.plan_recovery(host.clock.steady_ms(self.now_us));
        let applied = server.service.replica().status().applied;

        if let Some(Ok(plan)) = &verdict
            && Index(plan.log.end.index) < applied
        {
            self.report(
                Property::Durability,
                format!("{plan:?} lacks the applied entry {applied}"),
            );
        }
        self.plan_turn(at);
        verdict
    }

    /// Makes a running server drain, and restart as the member of a new cluster according to `plan`.
    pub(crate) fn order_recovery(&mut self, at: usize, plan: &RecoveryPlan) {
        self.say(|| format!("n{}: mokv recover, by {plan:?}", at + 1));
        self.hosts[at].order = Some(RecoveryOrder { log: plan.log, bump: Bump::DEFAULT_LEAST });
        self.hosts[at].outcome = None;
        self.stop(at);
    }

    /// Ends a process that has drained. If it drained for `mokv recover`, restarts it at once with that request.
    pub(super) fn drained(&mut self, at: usize) {
        let order = self.hosts[at].order;
        self.kill(at);
        if order.is_some() {
            self.hosts[at].order = order;
            self.restart(at, None);
        }
    }

    /// Runs `mokv recover --rejoin` on a machine that is down. Returns false if the command finds no replacement cluster, fails or crashes.
    pub(crate) fn rejoin(&mut self, at: usize) -> bool {
        let Some(Ok(former)) = self.in_dir(at, |dir| FormerMember::read(dir)) else { return false };
        let from = self.hosts[at].addr().to_string();
        let finds_successor = former.as_ref().is_none_or(|former| {
            self.hosts.iter_mut().any(|host| {
                let Process::Running(server) = &mut host.process else { return false };
                let reply = server.service.push_pull(
                    from.clone(),
                    &former.request(),
                    host.clock.steady_ms(self.now_us),
                );
                reply.is_some_and(|reply| former.successor_in(&reply).is_some())
            })
        });
        if !finds_successor {
            return false;
        }

        let result = self.in_dir(at, |dir| match former {
            Some(former) => former.move_to_quarantine(dir).map(drop),
            None => FormerMember::finish(dir),
        });

        let is_done = matches!(result, Some(Ok(())));
        if is_done {
            self.hosts[at].refusal = None;
            self.forget_server(at);
        }
        is_done
    }
}
