//! Gives one voter a gray failure: a lasting fault, such as a full disk or a link that drops large
//! messages, that does not affect its heartbeats. The other voters must keep serving. The faulty
//! voter must either serve too, or report that it is not ready.

use std::collections::{BTreeMap, BTreeSet};

use super::{quorum, service, stability};
use crate::history::{CallResult, ClientCall, OperationId, WorkloadKey};
use crate::invariants::CoveragePoint;
use crate::rpc::SimCall;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::workload::SimRequestId;
use crate::world::SimWorld;
use mokv::types::NodeId;

/// The check runs for one seed in this many.
const ONE_IN: u64 = 4;
/// The interval at which large writes are sent and the servers are checked, in µs.
const STEP_US: u64 = 250_000;
/// The number of `STEP_US` intervals that the large writes need to fill a disk.
const FILL_STEPS: u64 = 32;
/// The time within which a ready voter must serve a call, as a multiple of the call timeout.
const CALL_TIMEOUTS: u64 = 16;

/// Two clients that keep writing large values, one through the faulty voter and one through a
/// healthy voter.
struct LargeWriters {
    /// The host of each client, and the client's latest write.
    writers: [(usize, Option<SimRequestId>); 2],
}

pub(super) fn check_ready_voters_serve(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    let Some((leader, _)) = stability::current_leader(world) else { return Ok(()) };
    let replica = world.hosts[leader].server().expect("the leader runs").service.replica();
    let running = world.hosts.iter().filter_map(|host| Some((host.id, host.server()?.id)));
    let voters: BTreeMap<usize, NodeId> =
        running.filter(|(_, id)| replica.raft().configuration().is_voter(*id)).collect();

    let mut hosts = Vec::from_iter(voters.keys().copied());
    world.prng.shuffle(&mut hosts);
    let victim = if world.prng.below(3) == 0 { leader } else { hosts[0] };
    let others = Vec::from_iter(hosts.iter().copied().filter(|at| *at != victim));
    let ids: BTreeSet<NodeId> = others.iter().map(|at| voters[at]).collect();

    if world.prng.below(ONE_IN) > 0
        || world.plan.limits_memory()
        || world.plan.speeds.timeout_factor() > 1
        || !world
            .invariants
            .possible_configurations()
            .iter()
            .all(|configuration| quorum::is_quorum(configuration, &ids))
    {
        return Ok(());
    }

    inject_gray_failure(world, victim);
    let mut writers = LargeWriters { writers: [(victim, None), (others[0], None)] };
    (0..FILL_STEPS).try_for_each(|_| writers.step(world))?;

    if let Some(at) = writers.find_host_not_serving(world, &others, |_, _| false)? {
        let detail = format!("n{} does not serve because of the fault of n{}", at + 1, victim + 1);
        return Err(PropertyViolation { property: CheckedProperty::Liveness, detail });
    }

    let is_not_ready = |world: &SimWorld, at: usize| {
        world.hosts[at].server().is_none_or(|server| !server.service.is_ready())
    };
    if writers.find_host_not_serving(world, &[victim], is_not_ready)?.is_some() {
        let detail = format!("n{} stays ready, and does not serve", victim + 1);
        return Err(PropertyViolation { property: CheckedProperty::Serving, detail });
    }
    if is_not_ready(world, victim) {
        world.invariants.counts.add(CoveragePoint::NotReadyVoter);
    }

    super::convergence::heal_all(world);
    Ok(())
}

/// Gives `victim` a full disk, a hung disk, or links that drop large messages in one or both
/// directions.
fn inject_gray_failure(world: &mut SimWorld, victim: usize) {
    let fault = world.prng.below(5);
    world.log(|| format!("=== n{} has the lasting fault {fault}", victim + 1));
    match fault {
        0 => world.hosts[victim].disk.set_full(true),
        1 => world.hosts[victim].hung_until_us = u64::MAX,
        _ => {
            for other in 0..world.hosts.len() {
                let paths = [((victim, other), fault != 2), ((other, victim), fault != 3)];
                let affected = paths.into_iter().filter(|(_, is_affected)| *is_affected);
                affected.for_each(|(link, _)| world.network.add_black_hole(link));
            }
        }
    }
}

impl LargeWriters {
    /// Sends the next large write of each client whose previous write has ended, and runs the
    /// simulation for `STEP_US`.
    ///
    /// A client has only one write in flight, because queued writes are batched into one log entry,
    /// which must fit into a log segment.
    fn step(&mut self, world: &mut SimWorld) -> Result<(), PropertyViolation> {
        for (host, write) in &mut self.writers {
            if write.is_none_or(|call| world.has_ended(call)) {
                let put = service::put("f".to_owned(), world.plan.segment_bytes as usize / 8);
                *write = Some(world.open(*host, SimCall::new(0, put)));
            }
        }
        world.run_for(STEP_US)
    }

    /// Retries a write and a read on each of `hosts` until both succeed. Returns a host on which
    /// they did not succeed in time. A host for which `is_excused` holds at any check is exempt.
    fn find_host_not_serving(
        &mut self,
        world: &mut SimWorld,
        hosts: &[usize],
        is_excused: impl Fn(&SimWorld, usize) -> bool,
    ) -> Result<Option<usize>, PropertyViolation> {
        let servers = world.hosts.iter().filter_map(|host| host.server());
        let call_ms = servers.map(|server| server.service.replica().timing().call_ms()).max();
        let end_us = world.now_us + CALL_TIMEOUTS * 1_000 * call_ms.unwrap_or(0);

        let mut pending: Vec<(usize, bool, Option<OperationId>)> =
            hosts.iter().flat_map(|at| [(*at, true, None), (*at, false, None)]).collect();
        while !pending.is_empty() && world.now_us < end_us {
            for (at, is_write, asked) in &mut pending {
                if asked.is_none_or(|id| !world.workload.is_open(id)) {
                    let client = world.workload.add_client();
                    let key = WorkloadKey(0);
                    let value = world.workload.new_value();
                    let call = if *is_write {
                        ClientCall::Set { key, value }
                    } else {
                        ClientCall::Get { key }
                    };
                    *asked = Some(world.invoke(client, call, *at));
                }
            }

            self.step(world)?;
            pending.retain(|(at, _, asked)| {
                let answer = asked.and_then(|id| world.workload.response_of(id));
                !matches!(answer, Some(CallResult::Written(_) | CallResult::Read(_)))
                    && !is_excused(world, *at)
            });
        }
        Ok(pending.first().map(|(at, ..)| *at))
    }
}
