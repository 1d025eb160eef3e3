//! Ends the faults after a procedure, and applies the remedies that the servers report until all of them serve one cluster.
//!
//! | a server | the operator |
//! |---|---|
//! | fails to start | applies the `Remedy` in its error |
//! | reaches no majority, and the cluster has indeed lost its majority | forces a new cluster on it |
//! | waits for a cluster | acts on its `Waiting` reason, if starting all machines has not helped |
//! | has data of a cluster that the operator has replaced | wipes it |

use std::collections::BTreeSet;

use super::{LOOK_US, Operator};
use crate::closing;
use crate::history::{Call, Key, Return};
use crate::host::Host;
use crate::invariants::Seen;
use crate::server::Server;
use crate::violation::{Property, Violation};
use crate::world::{Backup, World};
use mokv::replica::startup::Remedy;
use mokv::replica::{Unready, Waiting};
use mokv::types::{Index, NodeId, Seat};

/// The time within which a member of a replaced cluster must stop once it can reach the cluster that was forced from it, in µs.
const SUCCESSION_US: u64 = 15_000_000;
/// The time for which a server may wait for a cluster before the operator acts on the reason that it reports, in µs.
const PATIENCE_US: u64 = 15_000_000;
/// The time within which all servers must serve after the faults have ended, in µs.
const RECOVERY_US: u64 = 120_000_000;
/// The time within which a probing write must succeed, in µs.
const WRITE_US: u64 = 10_000_000;

impl Operator<'_> {
    /// Ends all faults, and starts all machines. Reports a violation if a member of a replaced cluster keeps running instead of being fenced.
    pub(super) fn end_faults(&mut self) -> Result<(), Violation> {
        if let Some(mut nemesis) = self.nemesis.take() {
            nemesis.end_all(self.world);
        }

        self.world.say(|| "=== the faults end".to_owned());
        self.world.workload.stop(self.world.now_us);
        self.world.network.calm();
        self.world.network.heal();
        self.world.kept_down.clear();

        for at in 0..self.world.hosts.len() {
            self.world.hosts[at].is_retired = false;
            self.world.hosts[at].refusal = None;
            self.world.heal(at);
        }

        // Pending forced recoveries finish first, because each of them may fence other members.
        let limit_us = SUCCESSION_US * self.world.plan.speeds.patience();
        let has_started = |host: &Host| host.server().is_some() || host.refusal.is_some();
        let is_forcing = |host: &Host| host.is_forced && !has_started(host);
        self.wait(limit_us, |world| !world.hosts.iter().any(is_forcing))?;
        self.wait(LOOK_US, |_| false)?;

        self.wait(limit_us, |world| superseded(world).is_none())?;
        superseded(self.world).map_or(Ok(()), |at| {
            let detail = format!("n{} reaches the cluster that was forced from its own", at + 1);
            Err(Violation { property: Property::Succession, detail })
        })
    }

    /// Applies remedies until all servers serve the target cluster with the expected data. Reports a violation if that takes too long.
    pub(crate) fn recover(&mut self) -> Result<(), Violation> {
        self.end_faults()?;
        let end_us = self.world.deadline_us(RECOVERY_US);
        let mut due_us = self.world.deadline_us(PATIENCE_US);
        let all = Vec::from_iter(0..self.world.hosts.len());

        while let Some(why) = self.unserved(&all)? {
            if self.world.now_us >= end_us {
                return Err(Violation { property: Property::Remedy, detail: why });
            }

            self.retire_replaced();
            self.start_departed();
            self.update_lists();
            (0..self.world.hosts.len()).try_for_each(|at| self.follow_refusal(at))?;
            self.regain_majority()?;
            if self.world.now_us >= due_us {
                self.follow_waiting()?;
                due_us = self.world.deadline_us(PATIENCE_US);
            }

            self.wait(2 * LOOK_US, |_| false)?;
            self.world.note_replaced();
        }

        self.world.is_fragile = false;
        self.world.hosts.iter_mut().for_each(|host| host.is_forced = false);
        self.world.watch.counts.add(Seen::Recovery);
        Ok(())
    }

    /// Checks that each of `machines` serves the target cluster: it is ready, accepts a write, and has the expected data. Returns a description of the first one that does not serve, or `None` if all do.
    pub(super) fn unserved(&mut self, machines: &[usize]) -> Result<Option<String>, Violation> {
        for host in machines.iter().map(|at| &self.world.hosts[*at]) {
            let Some(server) = host.server() else {
                return Ok(Some(format!("{} does not run: {:?}", host.name(), host.refusal)));
            };

            let replica = server.service.replica();
            let unready = replica.status().unready.filter(|it| *it != Unready::NotVoting);
            let is_followed = self.is_wanted(server.id) && self.world.watch.is_followed(server.id);
            if unready.is_some() || server.is_healing || host.lied.is_some() || !is_followed {
                let name = host.name();
                let waiting = replica.waiting();
                return Ok(Some(format!("{name} does not serve: {unready:?}, {waiting:?}")));
            }
        }

        let world = &mut *self.world;
        let asked = Vec::from_iter(machines.iter().map(|&at| {
            let client = world.workload.add_client();
            let value = world.workload.value();
            // A cluster at its memory limit commits only deletes, so runs with a limit probe with a delete.
            let call = match world.plan.limits_memory() {
                true => Call::Delete { key: Key(0) },
                false => Call::Set { key: Key(0), value },
            };
            world.ask(client, call, at)
        }));

        let is_done = |it: &Return| matches!(it, Return::Written(_) | Return::Read(None));
        if !closing::all_succeed(world, asked, is_done, WRITE_US)? {
            return Ok(Some("a server is ready, and takes no write".to_owned()));
        }

        let servers = machines.iter().filter_map(|at| world.hosts[*at].server());
        for replica in servers.map(|it| it.service.replica()) {
            let status = replica.status();
            if status.applied.0 == world.watch.entries()
                && !world.watch.model().is_in(replica.store())
            {
                let detail = format!("{} serves other data than its cluster has", status.name);
                return Err(Violation { property: Property::Restore, detail });
            }
        }
        Ok(None)
    }

    fn is_wanted(&self, id: NodeId) -> bool {
        self.world.watch.genesis_for(id) == self.wanted
    }

    /// Wipes the servers that have data of another cluster than the target. A server without any data is left alone, because it must leave such a cluster by itself.
    fn retire_replaced(&mut self) {
        for at in 0..self.world.hosts.len() {
            let is_replaced = |server: &Server| {
                let outline = server.service.replica().raft().outline();
                let has_data = outline.last.index > Index(0) || outline.hard_state.vote.is_some();
                has_data && !self.is_wanted(server.id)
            };
            if self.world.hosts[at].server().is_some_and(is_replaced) {
                self.replace(at);
            }
        }
    }

    /// Restarts the machines whose servers finished leaving the cluster only after the faults had ended.
    fn start_departed(&mut self) {
        for at in 0..self.world.hosts.len() {
            if self.world.hosts[at].is_retired {
                self.start(at);
            }
        }
    }

    fn replace(&mut self, at: usize) {
        self.empty(at);
        self.start(at);
    }

    /// Applies the remedy that the start error of a machine names, if its last start has failed.
    fn follow_refusal(&mut self, at: usize) -> Result<(), Violation> {
        let Some(refusal) = self.world.hosts[at].refusal.clone() else { return Ok(()) };
        let is_wanted = self.world.hosts[at].identity.is_some_and(|id| self.is_wanted(id));
        let serves = |it: &Server| self.is_wanted(it.id) && it.service.replica().is_serving();
        let others_serve = self.world.hosts.iter().filter_map(Host::server).any(serves);

        match &refusal.remedy {
            Remedy::Retry => return Ok(()),
            Remedy::Unforce => {
                let host = &mut self.world.hosts[at];
                host.is_forced = false;
                host.refusal = None;
                // A machine without a node id of its own has a copy of another member's directory, which must not run beside that member.
                if host.identity.is_none() {
                    self.replace(at);
                }
            }
            Remedy::RejoinOrResume if is_wanted => {
                self.stop(at);
                self.world.resume(at);
                self.start(at);
            }
            Remedy::Rejoin | Remedy::RejoinOrResume => self.replace(at),
            Remedy::Salvage(_) if others_serve => self.replace(at),
            Remedy::Salvage(dir) if self.has_lost_majority() => {
                let home = self.world.hosts[at].disk.home().dir();
                let saved = [dir, home].into_iter().filter_map(|dir| self.world.salvage(at, dir));
                self.restore_on(at, saved.max_by_key(Backup::index))?;
                self.world.watch.counts.add(Seen::Salvage);
            }
            Remedy::Salvage(_) => return Ok(()),
            // A member that has not written its end mark yet looks like a member of release 0.3.0, so start-up cannot choose between its data and the restore.
            Remedy::KeepOne if self.world.hosts[at].owes_restore => {
                self.stop(at);
                self.world.keep_only_restore(at);
                self.start(at);
            }
            Remedy::Upgrade | Remedy::Import | Remedy::KeepOne | Remedy::RestoreAgain => {
                let detail = format!("n{} is refused without cause: {refusal}", at + 1);
                return Err(Violation { property: Property::Remedy, detail });
            }
        }

        self.world.say(|| format!("n{}: the operator follows {:?}", at + 1, refusal.remedy));
        self.world.watch.counts.add(Seen::Remedy);
        Ok(())
    }

    /// Returns whether the target cluster has too few running, uncorrupted servers for a quorum.
    fn has_lost_majority(&self) -> bool {
        let sound =
            self.world.hosts.iter().filter(|host| !host.is_forced || host.refusal.is_none());
        let ids: BTreeSet<NodeId> = sound.filter_map(closing::sound_server).collect();
        let in_play = self.world.watch.configurations_in_play();
        let decides = |configuration| closing::decides(configuration, &ids);
        self.world.watch.followed_genesis() == self.wanted
            && self.world.watch.is_founded()
            && (in_play.is_empty() || !in_play.iter().all(decides))
    }

    /// If the target cluster has lost its majority, forces a new cluster on the member with the longest log among those that report the loss.
    fn regain_majority(&mut self) -> Result<(), Violation> {
        let reports = self.world.hosts.iter().filter_map(|host| {
            let status = host.server()?.service.replica().status();
            let is_lost = status.unready == Some(Unready::NoMajority) && self.is_wanted(status.id);
            is_lost.then_some((status.last_index, host.number))
        });

        let is_forcing = self.world.hosts.iter().any(|it| it.is_forced && it.server().is_none());
        if let Some((_, at)) = reports.max().filter(|_| !is_forcing && self.has_lost_majority()) {
            self.world.watch.counts.add(Seen::Remedy);
            // `force-new-cluster` takes effect only once. It works again only after a start without it.
            if std::mem::take(&mut self.world.hosts[at].is_forced) {
                self.stop(at);
                self.start(at);
            } else {
                self.force_on(at)?;
            }
        }
        Ok(())
    }

    /// Acts on the reasons that servers report for still waiting for a cluster, although all machines have been started.
    fn follow_waiting(&mut self) -> Result<(), Violation> {
        let waiting = |host: &Host| host.server()?.service.replica().waiting().cloned();
        let reasons = Vec::from_iter(self.world.hosts.iter().map(waiting));
        let has = |is_meant: fn(&Waiting) -> bool| reasons.iter().flatten().any(is_meant);

        let lacks_data = has(|it| matches!(it, Waiting::NoBootstrap | Waiting::FormerMember));
        if lacks_data && self.has_lost_majority() {
            self.world.watch.counts.add(Seen::Remedy);
            return self.restore_on(0, None);
        }

        if has(|it| matches!(it, Waiting::RestoredMinority { .. } | Waiting::RestoredAgain(_))) {
            self.world.watch.counts.add(Seen::Remedy);
            let absent = self.world.hosts.iter().filter(|host| host.server().is_none());
            Vec::from_iter(absent.map(|host| host.number))
                .into_iter()
                .for_each(|at| self.replace(at));
        }
        Ok(())
    }

    /// Restarts the waiting empty servers whose `--initial-cluster` has an address from before a machine moved. A server reads that list only at its start, and joins only if the list has the addresses of most voters.
    fn update_lists(&mut self) {
        for at in 0..self.world.hosts.len() {
            let hosts = &self.world.hosts;
            let waiting = hosts[at].server().and_then(|it| it.service.replica().waiting());
            let has_moved = |addr: String| !hosts.iter().any(|host| host.is_called(&addr));
            if matches!(waiting, Some(Waiting::Unlisted(_)))
                && hosts[at].list.iter().flat_map(Seat::addrs).any(has_moved)
            {
                self.world.kill(at);
                self.start(at);
            }
        }
    }

    /// Wipes all machines, restores `backup` on one voter's machine, and starts all of them. Without `backup`, restores the one that the operator saved before the procedure.
    fn restore_on(&mut self, at: usize, backup: Option<Backup>) -> Result<(), Violation> {
        let Some(backup) = backup.or(self.backup.clone()) else { return Ok(()) };
        let at = if self.world.hosts[at].is_non_voter { 0 } else { at };
        let restore = self.world.order_restore(backup, &[]);
        (0..self.world.hosts.len()).for_each(|at| self.empty(at));
        self.use_mokv(at, &restore)?;
        (0..self.world.hosts.len()).for_each(|at| self.start(at));
        self.look();
        Ok(())
    }
}

/// Returns a machine whose member should have been fenced but still runs: a new cluster was forced from its cluster, and its configuration has the current address of the server that was forced.
fn superseded(world: &World) -> Option<usize> {
    let replicas = world.hosts.iter().filter_map(|it| Some((it, it.server()?.service.replica())));
    let is_superseded = |old: &Server| {
        let cluster = old.cluster();
        let members = &old.service.replica().raft().configuration().members;
        replicas.clone().any(|(host, new)| {
            new.raft().configuration().roster.predecessors.iter().any(|it| {
                let addr = members.get(&NodeId(it.node)).map(|member| &member.peer_addr);
                cluster.is_some_and(|own| own.0 == it.cluster)
                    && it.node != old.id.0
                    && addr == Some(&host.peer_addr())
            })
        })
    };

    world.hosts.iter().position(|host| host.server().is_some_and(is_superseded))
}
