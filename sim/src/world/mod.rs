//! The simulated world: the machines of a whole cluster, the network, the clients and the time, all
//! in one thread.
//!
//! ```text
//!                 +------------------- queue: events in the order of time ------------------+
//!                 v                                                                         |
//!   clients ──> hosts ──> actions ──> links, network ──> deliveries ────────────────────────+
//!                 ^                                                                         |
//!   nemesis ──────+── kills, partitions, wipes, restarts ───────────────────────────────────+
//! ```
//!
//! Time passes only between events, and all random choices derive from the plan's seed, so a seed
//! determines a run. The invariant checker ([`InvariantChecker`]) observes each event-loop
//! iteration of each process.
//!
//! The work of an iteration takes simulated time. Its actions take effect only afterwards, and new
//! inputs and timers wait until then.

mod clients;
mod copies;
mod corruption;
mod etcd;
mod foreign_peer;
mod links;
mod member_tool;
mod operations;
mod processes;
pub(crate) mod recovery;
mod releases;
mod sessions;
mod start;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;

pub(super) use self::etcd::SimEtcd;
use self::links::SimLink;
pub(super) use self::operations::{SimBackup, SimRestore};
pub(super) use self::releases::RolloutStage;
use self::sessions::SessionSet;
pub(super) use self::sessions::{ClientSession, SessionPhase};
use super::disk::FaultAtlas;
use super::foreign_peer::ForeignPeer;
use super::host::{ProcessState, SimHost};
use super::invariants::{CoverageCounters, InvariantChecker};
use super::network::SimNetwork;
use super::plan::{FaultKind, RunPlan};
use super::queue::EventQueue;
use super::rpc::CallEvent;
use super::server::{DeliveryKind, ExitReason, IterationContext, ProcessAction, ProcessInput};
use super::trace::RunTrace;
use super::violation::{CheckedProperty, PropertyViolation};
use super::workload::{self, ClientWorkload, SimRequestId};
use crate::history::CallResult;
use mokv::prng::Prng;
use mokv::raft::RoleName;
use mokv::types::{DiscoveryRequest, NodeId};

/// The interval at which an operation on a hung disk checks whether the disk has resumed, in µs.
const HUNG_POLL_US: u64 = 20_000;
/// The longest delay between an input and the event-loop iteration that handles it, in µs. Inputs
/// that arrive meanwhile are handled together.
const MAX_ITERATION_DELAY_US: u64 = 100;
/// The most simulated time for one unit of work in the liveness phase, in µs. On slower processors,
/// even an iteration that keeps its work budgets may outlast an election timeout, and no cluster
/// could keep a leader.
const MAX_LIVENESS_WORK_US: u64 = 64;

/// The simulated time at which a run begins, in µs.
const START_US: u64 = 1_000_000;

/// A scheduled event of the simulation. `host` is the id of a machine, and `process_id` identifies
/// one process on it, so that events for a process that has ended are dropped.
#[derive(Debug)]
enum WorldEvent {
    /// A process runs one iteration of its event loop.
    Iteration { host: usize, process_id: u32 },
    /// The simulated work of an iteration is over, so its actions take effect.
    IterationDone { host: usize, process_id: u32, actions: Vec<ProcessAction> },
    /// The next deadline of a process is due.
    Timer { host: usize, process_id: u32 },
    /// An input arrives at the process `process_id`, or at whichever process runs on the machine if
    /// `process_id` is `None`.
    Arrive { host: usize, process_id: Option<u32>, input: ProcessInput },
    /// A process tries to establish a link.
    Dial { host: usize, process_id: u32, peer: NodeId },
    /// The handshake message of a link reaches its peer.
    Hello { host: usize, peer: NodeId },
    /// A process notices that a link is broken.
    LinkEnds { host: usize, process_id: u32, peer: NodeId, attempt: u32 },
    /// A process is started.
    Start { host: usize },
    /// A process that is waiting for other servers continues its start-up.
    AdvanceStartup { host: usize, process_id: u32 },
    /// The grace period of a stopping process ends.
    GraceEnds { host: usize, process_id: u32 },
    /// A step of a client is due.
    Client(workload::ClientStep),
    /// A step of a session is due.
    Session(usize),
    /// A message or the end of a call reaches a client whose calls are not in the linearizability
    /// history.
    Reply { request: SimRequestId, reply: CallEvent },
    /// The simulated member of another cluster sends its gossip.
    ForeignPeer,
    /// The simulated tool that manages the members lists them, and may request a change.
    MemberTool,
    /// The operator adds the servers that the leader rejects because they were not announced with
    /// `member add`.
    Admit,
    /// The result of a call reaches its client.
    Response { request: SimRequestId, response: CallResult },
}

/// The counters of a run, for reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunCounters {
    /// Executed events.
    pub events: u64,
    /// Processes started.
    pub starts: u64,
    /// Processes that were killed or failed.
    pub deaths: u64,
    /// Disks that were lost or replaced.
    pub wipes: u64,
    /// Recoveries that reported corruption.
    pub corruptions_detected: u64,
    /// Servers that restarted because their store differed from that of a majority.
    pub diverged_stores: u64,
    /// Servers that copied the data from their cluster after corruption or a differing store.
    pub healed: u64,
    /// Corrupted disks that were repaired without a restart.
    pub repaired: u64,
    /// Injected faults, in the order of [`FaultKind::ALL`].
    pub faults: [u64; FaultKind::ALL.len()],
    /// Requests of clients.
    pub requests: u64,
    /// Requests whose outcome is unknown to their clients.
    pub unknown_outcomes: u64,
    /// Entries committed.
    pub entries: u64,
    /// Events that watches received.
    pub watch_events: u64,
    /// Acknowledged grants and renewals of leases.
    pub renewals: u64,
    /// Locks acquired.
    pub locks: u64,
    /// The time that processes spent on work, in µs.
    pub work_us: u64,
    /// How often the run has reached each of the rare situations that the checks look for.
    pub seen: CoverageCounters,
}

impl AddAssign for RunCounters {
    fn add_assign(&mut self, other: RunCounters) {
        let RunCounters {
            events,
            starts,
            deaths,
            wipes,
            corruptions_detected,
            diverged_stores,
            healed,
            repaired,
            faults,
            requests,
            unknown_outcomes,
            entries,
            watch_events,
            renewals,
            locks,
            work_us,
            seen,
        } = other;
        self.events += events;
        self.starts += starts;
        self.deaths += deaths;
        self.wipes += wipes;
        self.corruptions_detected += corruptions_detected;
        self.diverged_stores += diverged_stores;
        self.healed += healed;
        self.repaired += repaired;
        self.faults.iter_mut().zip(faults).for_each(|(sum, injected)| *sum += injected);
        self.requests += requests;
        self.unknown_outcomes += unknown_outcomes;
        self.entries += entries;
        self.watch_events += watch_events;
        self.renewals += renewals;
        self.locks += locks;
        self.work_us += work_us;
        self.seen += seen;
    }
}

/// A simulated cluster and its environment.
#[derive(Debug)]
pub(super) struct SimWorld {
    pub(super) plan: RunPlan,
    pub(super) now_us: u64,
    pub(super) hosts: Vec<SimHost>,
    pub(super) network: SimNetwork,
    pub(super) workload: ClientWorkload,
    pub(super) sessions: SessionSet,
    /// The invariant checker.
    pub(super) invariants: InvariantChecker,
    /// A second invariant checker for the machines that run copies of data directories, which have
    /// the same node ids as their originals.
    invariants_of_copies: Option<Box<InvariantChecker>>,
    pub(super) trace: RunTrace,
    pub(super) counters: RunCounters,
    pub(super) atlas: FaultAtlas,
    /// The source of the random choices that belong to no machine, network or client.
    pub(super) prng: Prng,
    foreign_peer: ForeignPeer,
    queue: EventQueue<WorldEvent>,
    /// The peer links, by the machine that dials and the node id that it dials.
    links: BTreeMap<(usize, NodeId), SimLink>,
    /// Machines whose processes must not be started.
    pub(super) kept_down: BTreeSet<usize>,
    pub(super) rollout: RolloutStage,
    /// True while the operator replaces the cluster. The nemesis then destroys no data and adds no
    /// server, because the new cluster may have only one copy of the data.
    pub(super) is_replacing_cluster: bool,
    /// True during an outage without an operator: a server that exits after its removal is not
    /// started again.
    pub(super) lacks_operator: bool,
    /// True if a busy link never gets its second connection for urgent messages, so that no message
    /// overtakes another.
    pub(super) lacks_second_links: bool,
}

impl SimWorld {
    /// Creates the world of a run, and schedules the first starts of the machines and the first
    /// steps of the clients.
    pub(super) fn new(
        sessions: Vec<Box<dyn ClientSession>>,
        plan: RunPlan,
        trace: RunTrace,
    ) -> SimWorld {
        let mut world = SimWorld {
            now_us: START_US,
            hosts: Vec::new(),
            network: SimNetwork::new(&plan),
            workload: ClientWorkload::new(&plan, START_US),
            sessions: SessionSet::new(sessions, plan.users),
            invariants: InvariantChecker::new(&plan),
            invariants_of_copies: None,
            trace,
            counters: RunCounters::default(),
            atlas: FaultAtlas::new(plan.voter_floor()),
            prng: Prng::new(plan.seed ^ 0x776f_726c),
            foreign_peer: ForeignPeer::new(&plan, START_US),
            queue: EventQueue::default(),
            links: BTreeMap::new(),
            kept_down: BTreeSet::new(),
            is_replacing_cluster: false,
            lacks_operator: false,
            lacks_second_links: false,
            rollout: plan
                .finalize_after_ms
                .map_or(RolloutStage::Reversible, |_| RolloutStage::MayFinalize),
            plan,
        };

        for _ in 0..world.plan.non_voter_hosts().end {
            world.add_host();
        }
        for client in 0..world.plan.clients {
            let (at_us, step) = world.workload.schedule_step(client, world.now_us);
            world.queue.push(at_us, WorldEvent::Client(step));
        }

        for number in 0..world.sessions.all.len() {
            world.queue.push(START_US, WorldEvent::Session(number));
        }
        world.queue.push(START_US, WorldEvent::ForeignPeer);
        if world.plan.is_managed() && !world.plan.faults.is_empty() {
            world.queue.push(START_US, WorldEvent::MemberTool);
        }
        if world.plan.users > 0 {
            world.queue.push(START_US, WorldEvent::Admit);
        }

        world
    }

    /// Executes events until `until_us`, or until a violation.
    pub(super) fn run_until(&mut self, until_us: u64) -> Result<(), PropertyViolation> {
        while let Some((at_us, event)) = self.queue.pop(until_us) {
            assert!(at_us >= self.now_us, "time never goes back");
            self.now_us = at_us;
            self.counters.events += 1;
            self.trace.hash_number(at_us);

            if self.is_event_of_copy(&event) {
                self.handle_event_of_copy(event)
            } else {
                self.handle_event(event)
            }

            if let Some(violation) = self.invariants.violation() {
                return Err(violation.clone());
            }
        }
        self.now_us = self.now_us.max(until_us);
        Ok(())
    }

    /// Executes events for a duration, or until a violation.
    pub(super) fn run_for(&mut self, duration_us: u64) -> Result<(), PropertyViolation> {
        self.run_until(self.now_us + duration_us)
    }

    /// Returns the deadline of a liveness check that allows `limit_us` from now. The limit is
    /// scaled up in runs with slow machines.
    pub(super) fn deadline_us(&self, limit_us: u64) -> u64 {
        self.now_us + limit_us * self.plan.speeds.timeout_factor()
    }

    /// Adds a line to the trace.
    pub(super) fn log(&mut self, text: impl FnOnce() -> String) {
        self.trace.log(self.now_us, text);
    }

    fn schedule(&mut self, after_us: u64, event: WorldEvent) {
        self.queue.push(self.now_us + after_us, event);
    }

    fn handle_event(&mut self, event: WorldEvent) {
        match event {
            WorldEvent::Iteration { host, process_id } => self.run_iteration(host, process_id),
            WorldEvent::IterationDone { host, process_id, actions } => {
                actions
                    .into_iter()
                    .for_each(|action| self.execute_action(host, process_id, action));
            }
            WorldEvent::Timer { host, process_id } => self.on_timer(host, process_id),
            WorldEvent::Arrive { host, process_id, input } => self.deliver(host, process_id, input),
            WorldEvent::Dial { host, process_id, peer } => self.dial(host, process_id, peer),
            WorldEvent::Hello { host, peer } => self.on_hello(host, peer),
            WorldEvent::LinkEnds { host, process_id, peer, attempt } => {
                self.on_link_end(host, process_id, peer, attempt)
            }
            WorldEvent::Start { host } => self.start(host),
            WorldEvent::AdvanceStartup { host, process_id } => {
                self.advance_startup(host, process_id)
            }
            WorldEvent::GraceEnds { host, process_id } => {
                if self.hosts[host].process_id == process_id {
                    self.kill(host);
                }
            }
            WorldEvent::Client(step) => self.on_client_step(step),
            WorldEvent::Session(number) => self.on_session_step(number),
            WorldEvent::Reply { request, reply } => self.on_call_event(request, reply),
            WorldEvent::ForeignPeer => self.on_foreign_peer_step(),
            WorldEvent::MemberTool => self.on_member_tool_step(),
            WorldEvent::Admit => self.admit_rejected(),
            WorldEvent::Response { request, response } => self.on_response(request, response),
        }
    }

    /// Delivers an input to the process of a machine. With `process_id`, the input is dropped if
    /// that process has ended.
    fn deliver(&mut self, host: usize, process_id: Option<u32>, input: ProcessInput) {
        if process_id.is_some_and(|process_id| process_id != self.hosts[host].process_id) {
            return;
        }

        // A hung disk completes nothing, so the completion is postponed.
        if let ProcessInput::Written(queue, _) = input
            && self.hosts[host].resumes_at_us(queue) > self.now_us
        {
            let at_us = self.hosts[host].resumes_at_us(queue).min(self.now_us + HUNG_POLL_US);
            self.queue.push(at_us, WorldEvent::Arrive { host, process_id, input });
            return;
        }

        match &mut self.hosts[host].process {
            ProcessState::Down => self.reject_input(host, input),
            ProcessState::Querying(_) => self.deliver_to_startup(host, input),
            ProcessState::Starting(_) => match input {
                ProcessInput::Written(..) => self.complete_start_op(host),
                ProcessInput::PushPull { origin, bytes, .. } => {
                    let reply = self.hosts[host].announcement.clone();
                    self.push_pull_reply(
                        host,
                        origin,
                        reply.filter(|_| DiscoveryRequest::is_encoded_in(&bytes)),
                    );
                }
                other => self.reject_input(host, other),
            },
            ProcessState::Running(server) => {
                server.receive(input);
                self.schedule_iteration(host);
            }
        }
    }

    /// Schedules an event-loop iteration of a machine's process, unless one is already scheduled.
    pub(super) fn schedule_iteration(&mut self, host: usize) {
        let delay_us = self.prng.below(MAX_ITERATION_DELAY_US);
        let SimHost { process_id, is_iteration_scheduled, paused_until_us, .. } =
            &mut self.hosts[host];
        if !*is_iteration_scheduled {
            *is_iteration_scheduled = true;
            let at_us = (self.now_us + delay_us).max(*paused_until_us);
            self.queue.push(at_us, WorldEvent::Iteration { host, process_id: *process_id });
        }
    }

    fn on_timer(&mut self, host: usize, process_id: u32) {
        if self.hosts[host].process_id == process_id && self.hosts[host].timer_at_us <= self.now_us
        {
            self.hosts[host].timer_at_us = u64::MAX;
            self.schedule_iteration(host);
        }
    }

    /// Runs one event-loop iteration of a process, and schedules its actions for the time at which
    /// its simulated work ends.
    fn run_iteration(&mut self, host_id: usize, process_id: u32) {
        let host = &mut self.hosts[host_id];
        if host.process_id != process_id {
            return;
        }

        // A process that is paused, still busy or throttled runs later.
        let speeds = self.plan.speeds.of_host(host_id);
        let ready_at_us = host.paused_until_us.max(host.busy_until_us);
        let ready_at_us = speeds.next_unthrottled_us(host_id, ready_at_us.max(self.now_us));
        if ready_at_us > self.now_us {
            self.queue.push(ready_at_us, WorldEvent::Iteration { host: host_id, process_id });
            return;
        }

        host.is_iteration_scheduled = false;
        let ProcessState::Running(server) = &mut host.process else { return };
        let mut ctx = IterationContext {
            disk: &mut host.disk,
            invariants: &mut self.invariants,
            trace: &mut self.trace,
            now_us: self.now_us,
            now_ms: host.clock.monotonic_ms(self.now_us),
            clients_first: self.prng.below(4) == 0,
            timers_first: std::mem::take(&mut host.handles_timers_first),
            prng: &mut self.prng,
            is_liveness_phase: self.sessions.phase != SessionPhase::Active,
            actions: Vec::new(),
            work: 0,
        };
        server.run(&mut ctx);

        let unit_us = self.plan.work_us.min(if ctx.is_liveness_phase {
            MAX_LIVENESS_WORK_US
        } else {
            u64::MAX
        });
        let actions = ctx.actions;
        let work_us = ctx.work * unit_us * speeds.core_parts.max(1);
        host.busy_until_us = self.now_us + work_us;
        self.counters.work_us += work_us;

        let deadline_us = host.clock.to_sim_time_us(server.service.next_deadline_ms());
        let deadline_us = deadline_us.max(self.now_us + 1);
        if deadline_us < host.timer_at_us {
            host.timer_at_us = deadline_us;
            self.queue.push(deadline_us, WorldEvent::Timer { host: host_id, process_id });
        }

        let done = WorldEvent::IterationDone { host: host_id, process_id, actions };
        if work_us == 0 { self.handle_event(done) } else { self.schedule(work_us, done) }
    }

    fn execute_action(&mut self, host: usize, process_id: u32, action: ProcessAction) {
        if self.hosts[host].process_id != process_id {
            return;
        }
        match action {
            ProcessAction::Send { to, bytes, kind } => {
                self.send(host, to, bytes, kind);
                if !matches!(kind, DeliveryKind::Consensus | DeliveryKind::Urgent)
                    && self.hosts[host].crashes_left > 0
                {
                    self.crash_again(host);
                }
            }
            ProcessAction::Packet { to, bytes } => self.send_packet(host, to, bytes),
            ProcessAction::PushPull { to, bytes } => self.push_pull(host, to, bytes),
            ProcessAction::PushPullReply { to, reply } => self.push_pull_reply(host, to, reply),
            ProcessAction::SetPeer { id, addr } => self.set_peer(host, id, addr),
            ProcessAction::RemovePeer { id } => {
                self.links.remove(&(host, id));
            }
            ProcessAction::LookUp(addrs) => self.look_up(host, addrs),
            ProcessAction::Resolve { members } => self.resolve(host, &members),
            ProcessAction::Respond { request, result: response } => {
                self.hosts[host].open_requests.remove(&request);
                let after_us = self.network.delay_us();
                self.schedule(after_us, WorldEvent::Response { request, response });
            }
            ProcessAction::Reply { request, reply } => {
                if let CallEvent::End(_) = reply {
                    self.hosts[host].open_requests.remove(&request);
                }
                self.schedule(0, WorldEvent::Reply { request, reply });
            }
            ProcessAction::Schedule { after_us, input } => {
                self.schedule(
                    after_us,
                    WorldEvent::Arrive { host, process_id: Some(process_id), input },
                );
            }
            ProcessAction::Healed => self.on_healed(host),
            ProcessAction::Rejoined(quarantines) => self.on_rejoined(host, quarantines),
            ProcessAction::ExitReason(exit) => self.on_exit(host, exit),
        }
    }

    fn on_exit(&mut self, host: usize, exit: ExitReason) {
        self.log(|| format!("n{} exits: {exit:?}", host + 1));
        match exit {
            ExitReason::Drained => self.on_drained(host),
            ExitReason::Ended { reason, is_requested } => {
                self.on_replica_shutdown(host, &reason, is_requested)
            }
            ExitReason::Corrupt { is_on_disk } => {
                if !is_on_disk {
                    self.counters.diverged_stores += 1;
                }
                self.restart(host, Some("the data is damaged".to_owned()));
            }
            ExitReason::FailStop(_) => {
                self.counters.deaths += 1;
                self.kill(host);
                self.start_later(host);
            }
        }
    }

    /// Stops counting a server as faulty in the fault atlas if it has repaired its files, or if no
    /// configuration that may be in force contains it any more.
    pub(super) fn refresh_atlas(&mut self) {
        self.detect_repairs();
        let in_play = self.invariants.possible_configurations();
        let is_gone = |id: &NodeId| !in_play.iter().any(|known| known.contains(*id));
        let gone: Vec<NodeId> = self.atlas.faulty_nodes().filter(is_gone).collect();
        gone.into_iter().for_each(|id| self.atlas.clear_faulty(id));
    }

    /// Returns the machine of the leader. If several servers claim to lead, returns the one with
    /// the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let summary =
            |host: &SimHost| host.server().map(|server| server.service.replica().raft().summary());
        let summaries = self.hosts.iter().filter_map(|host| Some((host.id, summary(host)?)));
        let leaders = summaries.filter(|(_, summary)| summary.role == RoleName::Leader);
        leaders.max_by_key(|(_, summary)| summary.hard_state.term).map(|(host_id, _)| host_id)
    }

    /// Records a violation.
    pub(super) fn report(&mut self, property: CheckedProperty, detail: String) {
        self.invariants.report(property, detail);
    }
}
