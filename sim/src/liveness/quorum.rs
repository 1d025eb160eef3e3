//! Heals only a minimal quorum of servers, the *core*, and checks that it elects a leader and
//! commits while all other servers stay faulty.

use std::collections::BTreeSet;

use crate::disk::ExpectedRecovery;
use crate::history::{CallResult, ClientCall, OperationId, WorkloadKey};
use crate::host::SimHost;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::SimWorld;
use mokv::gossip::GossipState;
use mokv::types::{Configuration, ELECTION_TIMEOUT_MS, NodeId};

/// The healed quorum must commit within this many election timeouts, measured with the longest
/// timeout among its servers.
const MAX_ELECTIONS: u64 = 5;
/// The maximum number of attempts to pick a quorum to heal. An attempt is repeated if a concurrent
/// membership change costs the chosen servers their majority.
const MAX_ATTEMPTS: u32 = 5;
/// The time that the healed servers get to start and to connect to each other, in µs.
pub(super) const START_US: u64 = 3_000_000;
/// The interval between two test writes to the healed quorum, in µs.
const PROBE_US: u64 = 300_000;
/// The time within which gossip must declare a failed member dead, in µs. It covers one probe of
/// each member and the longest suspicion timeout (SWIM §4.3, Lifeguard §IV-B), with a margin for
/// refuted suspicions.
const FAILURE_DETECTION_US: u64 = 40_000_000;
/// The interval between two checks, in µs.
const POLL_INTERVAL_US: u64 = 1_000_000;

/// Heals just enough servers to form a quorum (the core), checks that they soon commit a write, and
/// returns their hosts.
///
/// A leader outside of the core that can still reach it in one direction may add voters, so that
/// the core loses its majority. In that case a new core is chosen.
pub(super) fn check_quorum_recovers(world: &mut SimWorld) -> Result<Vec<usize>, PropertyViolation> {
    for _ in 0..MAX_ATTEMPTS {
        let core = heal_quorum(world)?;
        if commits_in_time(world, &core)? {
            return Ok(core);
        }
        if is_still_quorum(world, &core) {
            return Err(nothing_committed(world, &core));
        }
    }
    let detail = format!("the voters changed in each of {MAX_ATTEMPTS} cores");
    Err(PropertyViolation { property: CheckedProperty::Liveness, detail })
}

/// Heals just enough servers to form a quorum, and returns their hosts.
fn heal_quorum(world: &mut SimWorld) -> Result<Vec<usize>, PropertyViolation> {
    // Before the first commit, the configuration may exist only on the server that created the
    // cluster, so no quorum is required.
    let in_play = if world.invariants.is_bootstrapped() {
        possible_configurations(world)
    } else {
        Vec::new()
    };

    let mut hosts: Vec<usize> = (0..world.hosts.len()).collect();
    world.prng.shuffle(&mut hosts);
    let mut core: Vec<usize> = Vec::new();
    let mut ids: BTreeSet<NodeId> = BTreeSet::new();
    for at in hosts {
        if in_play.iter().all(|configuration| is_quorum(configuration, &ids)) {
            break;
        }
        let intact = intact_server(&world.hosts[at]);
        if let Some(id) =
            intact.filter(|id| in_play.iter().any(|min_commit| min_commit.is_voter(*id)))
        {
            ids.insert(id);
            core.push(at);
        }
    }

    if !in_play.iter().all(|configuration| is_quorum(configuration, &ids)) {
        let detail = format!("no majority is left of {in_play:?}");
        return Err(PropertyViolation { property: CheckedProperty::Liveness, detail });
    }

    world.kept_down = (0..world.hosts.len()).filter(|at| !core.contains(at)).collect();
    world.hosts[0].may_bootstrap &= !world.invariants.has_cluster();
    world.network.heal();
    world.network.suspend_faults();
    for at in 0..world.hosts.len() {
        if core.contains(&at) { world.clear_faults(at) } else { leave_broken(world, at, &core) }
    }

    world.log(|| format!("=== only {core:?} are healed"));
    world.run_for(START_US)?;
    Ok(core)
}

/// Returns the id of the server on `host`, unless the host is retired or its disk has corruption
/// that recovery cannot repair.
pub(crate) fn intact_server(host: &SimHost) -> Option<NodeId> {
    host.node_id.filter(|_| {
        matches!(host.expected_recovery, None | Some(ExpectedRecovery::Repair)) && !host.is_retired
    })
}

/// Returns every configuration in which the healed servers may need a majority.
///
/// That includes future configurations, in which each learner with intact data has been promoted
/// and has replaced the voter of the same name. Other learners are ignored: a leader may admit a
/// server that has just stopped because of corruption, but that server never catches up.
fn possible_configurations(world: &SimWorld) -> Vec<Configuration> {
    let mut in_play = world.invariants.possible_configurations();
    let present: BTreeSet<NodeId> = world.hosts.iter().filter_map(intact_server).collect();
    for mut grown in in_play.clone() {
        let name = |id: &NodeId| grown.members.get(id).map(|member| &member.name);
        let joining: Vec<NodeId> = grown.learners.intersection(&present).copied().collect();
        let is_replaced = |id: &NodeId| joining.iter().any(|new| name(new) == name(id));
        let replaced: Vec<NodeId> = grown.voters.iter().copied().filter(is_replaced).collect();
        replaced.iter().for_each(|old| grown.remove(*old));
        grown.voters.extend(joining);
        in_play.push(grown);
    }
    in_play
}

/// Gives a server outside of the healed quorum a permanent fault: a crash, a hung disk, or a
/// one-way or two-way partition from the quorum.
fn leave_broken(world: &mut SimWorld, at: usize, core: &[usize]) {
    match world.prng.below(5) {
        0 => world.kill(at),
        // A leader whose disk hangs must step down, even if it is connected to all servers.
        1 => world.hosts[at].hung_until_us = u64::MAX,
        2 => core.iter().for_each(|other| world.network.block((at, *other))),
        3 => core.iter().for_each(|other| world.network.block((*other, at))),
        _ => core.iter().for_each(|other| {
            world.network.block((at, *other));
            world.network.block((*other, at));
        }),
    }
}

/// Returns whether these servers are a majority of the voters, and of any outgoing voters.
pub(crate) fn is_quorum(configuration: &Configuration, ids: &BTreeSet<NodeId>) -> bool {
    let majority = |voters: &BTreeSet<NodeId>| {
        voters.is_empty() || voters.intersection(ids).count() > voters.len() / 2
    };
    majority(&configuration.voters) && majority(&configuration.outgoing)
}

/// Returns whether the servers on the hosts in `core` form a majority in the configuration of each
/// of them.
pub(super) fn is_still_quorum(world: &SimWorld, core: &[usize]) -> bool {
    let servers = || core.iter().filter_map(|at| world.hosts[*at].server());
    let ids: BTreeSet<NodeId> = servers().map(|server| server.id).collect();
    servers().all(|server| is_quorum(server.service.replica().raft().configuration(), &ids))
}

/// Sends writes to the hosts in `core`, and returns whether one commits within `MAX_ELECTIONS`
/// election timeouts plus the time to replicate the backlog.
pub(super) fn commits_in_time(
    world: &mut SimWorld,
    core: &[usize],
) -> Result<bool, PropertyViolation> {
    if core.is_empty() {
        return Ok(true);
    }

    let servers = core.iter().filter_map(|at| world.hosts[*at].server());
    let timeouts_ms = servers.map(|server| server.service.replica().timing().election_ms());
    let timer_us = 2_000 * timeouts_ms.fold(2 * ELECTION_TIMEOUT_MS, u64::max);
    // With some settings the leader sends a single entry per round trip, so allow one round trip
    // for each entry of the backlog.
    let round_trip_us = 2 * world.plan.latency_us.1;
    let end_us = world.deadline_us(MAX_ELECTIONS * timer_us + backlog(world, core) * round_trip_us);

    let mut asked: Vec<OperationId> = Vec::new();
    for host in core.iter().cycle() {
        if world.now_us >= end_us {
            break;
        }

        let value = world.workload.new_value();
        let client = world.workload.add_client();
        // A cluster at its memory limit accepts only deletes. Delete a key that no client writes,
        // so that the data stays the same.
        let call = match world.plan.limits_memory() {
            true => ClientCall::Delete { key: WorkloadKey(world.plan.keys) },
            false => ClientCall::Set { key: WorkloadKey(0), value },
        };
        asked.push(world.invoke(client, call, *host));
        world.run_until(world.deadline_us(PROBE_US))?;

        let is_written = |id: &OperationId| {
            matches!(
                world.workload.response_of(*id),
                Some(CallResult::Written(_) | CallResult::Read(None))
            )
        };
        if asked.iter().any(is_written) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns an upper bound for the number of entries that a leader must replicate to one of the
/// servers in `core`.
fn backlog(world: &SimWorld, core: &[usize]) -> u64 {
    let servers = core.iter().filter_map(|at| world.hosts[*at].server());
    let summaries: Vec<_> =
        servers.map(|server| server.service.replica().raft().summary()).collect();
    let min_commit = summaries.iter().map(|outline| outline.commit.0).min();
    let last = summaries.iter().map(|outline| outline.last.index.0).max();
    last.unwrap_or(0) - min_commit.unwrap_or(0)
}

fn nothing_committed(world: &SimWorld, core: &[usize]) -> PropertyViolation {
    let outline = |at: &usize| {
        let host = &world.hosts[*at];
        let outline = host.server().map(|server| server.service.replica().raft().summary());
        format!("{}: {outline:?}", host.name())
    };
    let summaries: Vec<String> = core.iter().map(outline).collect();
    let detail = format!("a healthy, connected quorum commits nothing: {}", summaries.join(", "));
    PropertyViolation { property: CheckedProperty::Liveness, detail }
}

/// Checks that the servers in `core` declare every crashed member dead within
/// `FAILURE_DETECTION_US`.
pub(super) fn check_failure_detection(
    world: &mut SimWorld,
    core: &[usize],
) -> Result<(), PropertyViolation> {
    let end_us = world.deadline_us(FAILURE_DETECTION_US);
    loop {
        let down = world.hosts.iter().filter(|host| host.is_down());
        let dead: Vec<NodeId> = down.filter_map(|host| host.node_id).collect();
        let Some((host, id)) = find_undetected_failure(world, core, &dead) else { return Ok(()) };
        if world.now_us >= end_us {
            let detail = format!("n{} does not declare {id} dead, which is down", host + 1);
            return Err(PropertyViolation { property: CheckedProperty::Membership, detail });
        }
        world.run_for(POLL_INTERVAL_US)?;
    }
}

/// Returns a host in `core` whose gossip still lists one of the `dead` members as alive or suspect,
/// together with that member.
fn find_undetected_failure(
    world: &SimWorld,
    core: &[usize],
    dead: &[NodeId],
) -> Option<(usize, NodeId)> {
    core.iter().find_map(|host| {
        let gossip = world.hosts[*host].server()?.service.replica().gossip();
        let state = |id: &NodeId| gossip.member(*id).map(|member| member.state);
        let is_not_dead =
            |id: &&NodeId| matches!(state(id), Some(GossipState::Alive | GossipState::Suspect));
        dead.iter().find(is_not_dead).map(|id| (*host, *id))
    })
}
