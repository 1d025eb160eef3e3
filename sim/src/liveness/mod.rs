//! The liveness phase at the end of a run: fault injection stops, and the cluster must recover.
//!
//! ```text
//!   faults ... | a quorum heals, the rest stays broken | all heal     | single faults | final reads
//!              |   it commits within 10 election       |  all servers |  the cluster  | the history
//!              |   timeouts, and detects dead members  |  converge    |  copes        | is checked
//! ```
//!
//! A cluster that does nothing violates no safety property, so liveness is checked as well. First,
//! only a quorum of servers is healed, called the *core* as in TigerBeetle's simulator. The other
//! servers stay down, partitioned, or connected in one direction only, so that they can disrupt the
//! core. The core must soon elect a leader and commit.
//!
//! Then all servers are healed, and the cluster must converge: all voters are up to date, no live
//! member is considered dead, and no learner is left. Watches get their last events, leases expire,
//! deletes free a full memory, and all calls end.

mod convergence;
mod failover;
mod gray_failure;
mod hung_disk;
mod outage;
mod quorum;
mod service;
mod stability;
mod upgrade;

pub(super) use self::quorum::{intact_server, is_quorum};
use super::checker;
use super::history::{CallResult, ClientCall, ClientOperation, OperationId, WorkloadKey};
use super::violation::{CheckedProperty, PropertyViolation};
use super::world::{SessionPhase, SimWorld};
use mokv::types::Revision;

/// The timeout for the final reads, in µs.
const READ_TIMEOUT_US: u64 = 20_000_000;
/// The interval at which pending operations are polled, in µs.
const POLL_INTERVAL_US: u64 = 10_000;

/// Runs the liveness phase, and then checks the clients' history for linearizability.
pub(super) fn run_liveness_phase(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    world.workload.stop(world.now_us);
    world.sessions.phase = SessionPhase::Settling;
    upgrade::end_rollout(world);

    let core = quorum::check_quorum_recovers(world)?;
    quorum::check_failure_detection(world, &core)?;

    convergence::heal_all(world);
    convergence::await_convergence(world)?;
    service::check_sessions_are_served(world)?;
    if world.plan.limits_memory() {
        read_all(world)?;
        service::check_recovery_from_full_memory(world)?;
    }

    convergence::await_convergence(world)?;
    upgrade::check_upgrade_finalizes(world)?;
    stability::check_leader_stays(world)?;
    convergence::await_convergence(world)?;
    stability::check_no_suspicion_after_pause(world)?;
    convergence::await_convergence(world)?;
    stability::check_transfer_is_aborted(world)?;
    convergence::await_convergence(world)?;
    failover::check_calls_survive_failover(world)?;
    convergence::await_convergence(world)?;
    gray_failure::check_ready_voters_serve(world)?;
    convergence::await_convergence(world)?;
    outage::check_recovery_from_long_outage(world)?;
    hung_disk::check_hung_leader_is_replaced(world)?;

    read_all(world)?;
    service::check_sessions_are_served(world)?;
    service::check_quiescence(world)?;

    let mut history = world.workload.history().clone();
    // The checker needs a write for each revision. Revisions that the workload did not record
    // changed no key of the history, so add each as a transaction that spans the whole run.
    let unrecorded = world.invariants.unrecorded_revisions().iter().map(|at| {
        let returned = Some((world.now_us, CallResult::Written(*at)));
        ClientOperation { client: u32::MAX, call: ClientCall::Txn, invoked_us: 0, returned }
    });
    history.operations.splice(..0, unrecorded);
    match world.invariants.upgrade_revision() {
        Some(at) => history.add_upgrade(Some((world.now_us, CallResult::Written(at)))),
        None => history.upgraded_at = Revision(u64::MAX),
    }

    checker::check(&history).map_err(|anomaly| PropertyViolation {
        property: CheckedProperty::Linearizability,
        detail: anomaly.to_string(),
    })
}

/// Reads all keys from every server, so that the history exposes any acknowledged write that was
/// lost.
fn read_all(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    let mut asked = Vec::new();
    for host in 0..world.hosts.len() {
        if world.hosts[host].is_retired {
            continue;
        }
        let keys = (0..world.plan.keys).map(|key| ClientCall::Get { key: WorkloadKey(key) });
        for call in keys.chain([ClientCall::List]).collect::<Vec<_>>() {
            let client = world.workload.add_client();
            asked.push(world.invoke(client, call, host));
        }
    }

    let is_read =
        |answer: &CallResult| matches!(answer, CallResult::Read(_) | CallResult::Listed(_));
    if all_succeed(world, asked, is_read, READ_TIMEOUT_US)? {
        return Ok(());
    }
    let detail = "a healed cluster does not answer all reads".to_owned();
    Err(PropertyViolation { property: CheckedProperty::Liveness, detail })
}

/// Runs the simulation until every operation in `asked` has a result that satisfies `is_success`.
/// Returns false if that takes longer than `limit_us`.
pub(super) fn all_succeed(
    world: &mut SimWorld,
    mut asked: Vec<OperationId>,
    is_success: impl Fn(&CallResult) -> bool,
    limit_us: u64,
) -> Result<bool, PropertyViolation> {
    let end_us = world.deadline_us(limit_us);
    while !asked.is_empty() && world.now_us < end_us {
        world.run_for(POLL_INTERVAL_US)?;
        asked.retain(|id| !world.workload.response_of(*id).is_some_and(&is_success));
    }
    Ok(asked.is_empty())
}
