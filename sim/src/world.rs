//! The simulated world: the machines of a whole cluster, the network, the clients and the time, all in one thread.
//!
//! ```text
//!                 +------------------- queue: events in the order of time ------------------+
//!                 v                                                                         |
//!   clients ──> hosts ──> actions ──> links, network ──> deliveries ────────────────────────+
//!                 ^                                                                         |
//!   nemesis ──────+── kills, partitions, wipes, restarts ───────────────────────────────────+
//! ```
//!
//! Time passes only between events, and all random choices derive from the plan's seed, so a seed determines a run. The invariant checker ([`Watch`]) observes each event-loop iteration of each process.
//!
//! The work of an iteration takes simulated time. Its actions take effect only afterwards, and new inputs and timers wait until then.

mod clients;
mod copies;
mod damage;
mod etcd;
mod links;
mod operations;
mod processes;
pub(crate) mod recovery;
mod releases;
mod sessions;
mod start;
mod strangers;
mod summary;
mod tool;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;

pub(super) use self::etcd::Etcd;
use self::links::Link;
pub(super) use self::operations::{Backup, Restore};
pub(super) use self::releases::Rollout;
use self::sessions::Sessions;
pub(super) use self::sessions::{Phase, Session};
use super::disk::Atlas;
use super::host::{Host, Process};
use super::invariants::{Counts, Watch};
use super::network::Network;
use super::plan::{Fault, Plan};
use super::queue::Queue;
use super::rpc::Reply;
use super::server::{Action, Exit, Input, Kind, Turn};
use super::stranger::Stranger;
use super::trace::Trace;
use super::violation::{Property, Violation};
use super::workload::{self, RequestId, Workload};
use crate::history::Return;
use mokv::prng::Prng;
use mokv::raft::RoleName;
use mokv::types::{NodeId, StateRequest};

/// The interval at which an operation on a hung disk checks whether the disk has resumed, in µs.
const HUNG_LOOK_US: u64 = 20_000;
/// The longest delay between an input and the event-loop iteration that handles it, in µs. Inputs that arrive meanwhile are handled together.
const TURN_US: u64 = 100;
/// The most simulated time for one unit of work in the liveness phase, in µs. On slower processors, even an iteration that keeps its work budgets may outlast an election timeout, and no cluster could keep a leader.
const CALM_WORK_US: u64 = 64;

/// The simulated time at which a run begins, in µs.
const BEGIN_US: u64 = 1_000_000;

/// A scheduled event of the simulation. `host` is the id of a machine, and `life` identifies one process on it, so that events for a process that has ended are dropped.
#[derive(Debug)]
enum Event {
    /// A process runs one iteration of its event loop.
    Turn { host: usize, life: u32 },
    /// The simulated work of an iteration is over, so its actions take effect.
    Worked { host: usize, life: u32, actions: Vec<Action> },
    /// The next deadline of a process is due.
    Timer { host: usize, life: u32 },
    /// An input arrives at the process `life`, or at whichever process runs on the machine if `life` is `None`.
    Arrive { host: usize, life: Option<u32>, input: Input },
    /// A process tries to establish a link.
    Dial { host: usize, life: u32, peer: NodeId },
    /// The handshake message of a link reaches its peer.
    Hello { host: usize, peer: NodeId },
    /// A process notices that a link is broken.
    LinkEnds { host: usize, life: u32, peer: NodeId, dial: u32 },
    /// A process is started.
    Start { host: usize },
    /// A process that is waiting for other servers continues its start-up.
    Advance { host: usize, life: u32 },
    /// The grace period of a stopping process ends.
    GraceEnds { host: usize, life: u32 },
    /// A step of a client is due.
    Client(workload::Step),
    /// A step of a session is due.
    Session(usize),
    /// A message or the end of a call reaches a client whose calls are not in the linearizability history.
    Reply { request: RequestId, reply: Reply },
    /// The simulated member of another cluster sends its gossip.
    Stranger,
    /// The simulated tool that manages the members lists them, and may request a change.
    Tool,
    /// The operator adds the servers that the leader rejects because they were not announced with `member add`.
    Admit,
    /// The result of a call reaches its client.
    Answer { request: RequestId, answer: Return },
}

/// The counters of a run, for reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Executed events.
    pub events: u64,
    /// Processes started.
    pub starts: u64,
    /// Processes that were killed or failed.
    pub deaths: u64,
    /// Disks that were lost or replaced.
    pub wipes: u64,
    /// Recoveries that reported corruption.
    pub damage_found: u64,
    /// Servers that restarted because their store differed from that of a majority.
    pub differed: u64,
    /// Servers that copied the data from their cluster after corruption or a differing store.
    pub healed: u64,
    /// Corrupted disks that were repaired without a restart.
    pub repaired: u64,
    /// Injected faults, in the order of [`Fault::ALL`].
    pub faults: [u64; Fault::ALL.len()],
    /// Requests of clients.
    pub requests: u64,
    /// Requests whose outcome is unknown to their clients.
    pub unknown: u64,
    /// Entries committed.
    pub entries: u64,
    /// Events that watches received.
    pub watched: u64,
    /// Acknowledged grants and renewals of leases.
    pub renewals: u64,
    /// Locks acquired.
    pub locks: u64,
    /// The time that processes spent on work, in µs.
    pub work_us: u64,
    /// How often the run has reached each of the rare situations that the checks look for.
    pub seen: Counts,
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Tally) {
        let Tally {
            events,
            starts,
            deaths,
            wipes,
            damage_found,
            differed,
            healed,
            repaired,
            faults,
            requests,
            unknown,
            entries,
            watched,
            renewals,
            locks,
            work_us,
            seen,
        } = other;
        self.events += events;
        self.starts += starts;
        self.deaths += deaths;
        self.wipes += wipes;
        self.damage_found += damage_found;
        self.differed += differed;
        self.healed += healed;
        self.repaired += repaired;
        self.faults.iter_mut().zip(faults).for_each(|(sum, struck)| *sum += struck);
        self.requests += requests;
        self.unknown += unknown;
        self.entries += entries;
        self.watched += watched;
        self.renewals += renewals;
        self.locks += locks;
        self.work_us += work_us;
        self.seen += seen;
    }
}

/// A simulated cluster and its environment.
#[derive(Debug)]
pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) now_us: u64,
    pub(super) hosts: Vec<Host>,
    pub(super) network: Network,
    pub(super) workload: Workload,
    pub(super) sessions: Sessions,
    /// The invariant checker.
    pub(super) watch: Watch,
    /// A second invariant checker for the machines that run copies of data directories, which have the same node ids as their originals.
    watch_of_copies: Option<Box<Watch>>,
    pub(super) trace: Trace,
    pub(super) tally: Tally,
    pub(super) atlas: Atlas,
    /// The source of the random choices that belong to no machine, network or client.
    pub(super) prng: Prng,
    stranger: Stranger,
    queue: Queue<Event>,
    /// The peer links, by the machine that dials and the node id that it dials.
    links: BTreeMap<(usize, NodeId), Link>,
    /// Machines whose processes must not be started.
    pub(super) kept_down: BTreeSet<usize>,
    pub(super) rollout: Rollout,
    /// True while the operator replaces the cluster. The nemesis then destroys no data and adds no server, because the new cluster may have only one copy of the data.
    pub(super) is_fragile: bool,
    /// True during an outage without an operator: a server that exits after its removal is not started again.
    pub(super) lacks_operator: bool,
    /// True if a busy link never gets its second connection for urgent messages, so that no message overtakes another.
    pub(super) lacks_second_links: bool,
}

impl World {
    /// Creates the world of a run, and schedules the first starts of the machines and the first steps of the clients.
    pub(super) fn new(sessions: Vec<Box<dyn Session>>, plan: Plan, trace: Trace) -> World {
        let mut world = World {
            now_us: BEGIN_US,
            hosts: Vec::new(),
            network: Network::new(&plan),
            workload: Workload::new(&plan, BEGIN_US),
            sessions: Sessions::new(sessions, plan.users),
            watch: Watch::new(plan.spares(), plan.faults.contains(&Fault::Skew)),
            watch_of_copies: None,
            trace,
            tally: Tally::default(),
            atlas: Atlas::new(plan.spares()),
            prng: Prng::new(plan.seed ^ 0x776f_726c),
            stranger: Stranger::new(&plan, BEGIN_US),
            queue: Queue::default(),
            links: BTreeMap::new(),
            kept_down: BTreeSet::new(),
            is_fragile: false,
            lacks_operator: false,
            lacks_second_links: false,
            rollout: plan.finish_after_ms.map_or(Rollout::Open, |_| Rollout::MayFinish),
            plan,
        };

        for _ in 0..world.plan.non_voter_hosts().end {
            world.add_host();
        }
        for client in 0..world.plan.clients {
            let (at_us, step) = world.workload.plan(client, world.now_us);
            world.queue.push(at_us, Event::Client(step));
        }

        for number in 0..world.sessions.all.len() {
            world.queue.push(BEGIN_US, Event::Session(number));
        }
        world.queue.push(BEGIN_US, Event::Stranger);
        if world.plan.is_managed() && !world.plan.faults.is_empty() {
            world.queue.push(BEGIN_US, Event::Tool);
        }
        if world.plan.users > 0 {
            world.queue.push(BEGIN_US, Event::Admit);
        }

        world
    }

    /// Executes events until `until_us`, or until a violation.
    pub(super) fn run_until(&mut self, until_us: u64) -> Result<(), Violation> {
        while let Some((at_us, event)) = self.queue.pop(until_us) {
            assert!(at_us >= self.now_us, "time never goes back");
            self.now_us = at_us;
            self.tally.events += 1;
            self.trace.note(at_us);

            if self.is_of_copy(&event) {
                self.happen_to_copy(event)
            } else {
                self.happen(event)
            }

            if let Some(violation) = self.watch.violation() {
                return Err(violation.clone());
            }
        }
        self.now_us = self.now_us.max(until_us);
        Ok(())
    }

    /// Executes events for a duration, or until a violation.
    pub(super) fn run_for(&mut self, duration_us: u64) -> Result<(), Violation> {
        self.run_until(self.now_us + duration_us)
    }

    /// Returns the deadline of a liveness check that allows `limit_us` from now. The limit is scaled up in runs with slow machines.
    pub(super) fn deadline_us(&self, limit_us: u64) -> u64 {
        self.now_us + limit_us * self.plan.speeds.patience()
    }

    /// Adds a line to the trace.
    pub(super) fn say(&mut self, text: impl FnOnce() -> String) {
        self.trace.line(self.now_us, text);
    }

    fn plan_event(&mut self, after_us: u64, event: Event) {
        self.queue.push(self.now_us + after_us, event);
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Turn { host, life } => self.turn(host, life),
            Event::Worked { host, life, actions } => {
                actions.into_iter().for_each(|action| self.carry_out(host, life, action));
            }
            Event::Timer { host, life } => self.timer(host, life),
            Event::Arrive { host, life, input } => self.arrive(host, life, input),
            Event::Dial { host, life, peer } => self.dial(host, life, peer),
            Event::Hello { host, peer } => self.hello_arrives(host, peer),
            Event::LinkEnds { host, life, peer, dial } => self.link_ends(host, life, peer, dial),
            Event::Start { host } => self.start(host),
            Event::Advance { host, life } => self.advance(host, life),
            Event::GraceEnds { host, life } => {
                if self.hosts[host].life == life {
                    self.kill(host);
                }
            }
            Event::Client(step) => self.client(step),
            Event::Session(number) => self.session_acts(number),
            Event::Reply { request, reply } => self.replied(request, reply),
            Event::Stranger => self.stranger_acts(),
            Event::Tool => self.tool_acts(),
            Event::Admit => self.admit_refused(),
            Event::Answer { request, answer } => self.answered(request, answer),
        }
    }

    /// Delivers an input to the process of a machine. With `life`, the input is dropped if that process has ended.
    fn arrive(&mut self, host: usize, life: Option<u32>, input: Input) {
        if life.is_some_and(|life| life != self.hosts[host].life) {
            return;
        }

        // A hung disk completes nothing, so the completion is postponed.
        if let Input::Written(queue, _) = input
            && self.hosts[host].resumes_at_us(queue) > self.now_us
        {
            let at_us = self.hosts[host].resumes_at_us(queue).min(self.now_us + HUNG_LOOK_US);
            self.queue.push(at_us, Event::Arrive { host, life, input });
            return;
        }

        match &mut self.hosts[host].process {
            Process::Down => self.refuse(host, input),
            Process::Asking(_) => self.tell_asking(host, input),
            Process::Starting(_) => match input {
                Input::Written(..) => self.start_goes_on(host),
                Input::PushPull { origin, bytes, .. } => {
                    let reply = self.hosts[host].announcement.clone();
                    self.push_pull_reply(
                        host,
                        origin,
                        reply.filter(|_| StateRequest::is_in(&bytes)),
                    );
                }
                other => self.refuse(host, other),
            },
            Process::Running(server) => {
                server.receive(input);
                self.plan_turn(host);
            }
        }
    }

    /// Schedules an event-loop iteration of a machine's process, unless one is already scheduled.
    pub(super) fn plan_turn(&mut self, host: usize) {
        let turn_us = self.prng.below(TURN_US);
        let Host { life, is_turn_planned, stalled_until_us, .. } = &mut self.hosts[host];
        if !*is_turn_planned {
            *is_turn_planned = true;
            let at_us = (self.now_us + turn_us).max(*stalled_until_us);
            self.queue.push(at_us, Event::Turn { host, life: *life });
        }
    }

    fn timer(&mut self, host: usize, life: u32) {
        if self.hosts[host].life == life && self.hosts[host].timer_at_us <= self.now_us {
            self.hosts[host].timer_at_us = u64::MAX;
            self.plan_turn(host);
        }
    }

    /// Runs one event-loop iteration of a process, and schedules its actions for the time at which its simulated work ends.
    fn turn(&mut self, at: usize, life: u32) {
        let host = &mut self.hosts[at];
        if host.life != life {
            return;
        }

        // A process that is paused, still busy or throttled runs later.
        let speeds = self.plan.speeds.of(at);
        let free_us = host.stalled_until_us.max(host.busy_until_us);
        let free_us = speeds.runs_at_us(at, free_us.max(self.now_us));
        if free_us > self.now_us {
            self.queue.push(free_us, Event::Turn { host: at, life });
            return;
        }

        host.is_turn_planned = false;
        let Process::Running(server) = &mut host.process else { return };
        let mut turn = Turn {
            disk: &mut host.disk,
            watch: &mut self.watch,
            trace: &mut self.trace,
            now_us: self.now_us,
            now_ms: host.clock.steady_ms(self.now_us),
            clients_first: self.prng.below(4) == 0,
            timers_first: std::mem::take(&mut host.wakes_by_timer),
            prng: &mut self.prng,
            is_calm: self.sessions.phase != Phase::Active,
            actions: Vec::new(),
            work: 0,
        };
        server.run(&mut turn);

        let unit_us = self.plan.work_us.min(if turn.is_calm { CALM_WORK_US } else { u64::MAX });
        let actions = turn.actions;
        let work_us = turn.work * unit_us * speeds.core_parts.max(1);
        host.busy_until_us = self.now_us + work_us;
        self.tally.work_us += work_us;

        let deadline_us = host.clock.true_us(server.service.next_deadline_ms());
        let deadline_us = deadline_us.max(self.now_us + 1);
        if deadline_us < host.timer_at_us {
            host.timer_at_us = deadline_us;
            self.queue.push(deadline_us, Event::Timer { host: at, life });
        }

        let worked = Event::Worked { host: at, life, actions };
        if work_us == 0 { self.happen(worked) } else { self.plan_event(work_us, worked) }
    }

    fn carry_out(&mut self, host: usize, life: u32, action: Action) {
        if self.hosts[host].life != life {
            return;
        }
        match action {
            Action::Send { to, bytes, kind } => {
                self.send(host, to, bytes, kind);
                if !matches!(kind, Kind::Consensus | Kind::Urgent) && self.hosts[host].crashes > 0 {
                    self.crash_again(host);
                }
            }
            Action::Packet { to, bytes } => self.send_packet(host, to, bytes),
            Action::PushPull { to, bytes } => self.push_pull(host, to, bytes),
            Action::PushPullReply { to, reply } => self.push_pull_reply(host, to, reply),
            Action::SetPeer { id, addr } => self.set_peer(host, id, addr),
            Action::RemovePeer { id } => {
                self.links.remove(&(host, id));
            }
            Action::LookUp(addrs) => self.look_up(host, addrs),
            Action::Resolve { members } => self.resolve(host, &members),
            Action::Answer { request, answer } => {
                self.hosts[host].asked.remove(&request);
                let after_us = self.network.delay_us();
                self.plan_event(after_us, Event::Answer { request, answer });
            }
            Action::Reply { request, reply } => {
                if let Reply::End(_) = reply {
                    self.hosts[host].asked.remove(&request);
                }
                self.plan_event(0, Event::Reply { request, reply });
            }
            Action::Later { after_us, input } => {
                self.plan_event(after_us, Event::Arrive { host, life: Some(life), input });
            }
            Action::Healed => self.healed(host),
            Action::Rejoined(quarantines) => self.rejoined(host, quarantines),
            Action::Exit(exit) => self.exits(host, exit),
        }
    }

    fn exits(&mut self, host: usize, exit: Exit) {
        self.say(|| format!("n{} exits: {exit:?}", host + 1));
        match exit {
            Exit::Drained => self.drained(host),
            Exit::Ended { ending, is_wanted } => self.ends(host, &ending, is_wanted),
            Exit::Damaged { is_on_disk } => {
                if !is_on_disk {
                    self.tally.differed += 1;
                }
                self.restart(host, Some("the data is damaged".to_owned()));
            }
            Exit::Fenced(_) => {
                self.tally.deaths += 1;
                self.kill(host);
                self.start_later(host);
            }
        }
    }

    /// Stops counting a server as faulty in the fault atlas if it has repaired its files, or if no configuration that may be in force contains it any more.
    pub(super) fn note_replaced(&mut self) {
        self.note_repaired();
        let in_play = self.watch.configurations_in_play();
        let is_gone = |id: &NodeId| !in_play.iter().any(|known| known.contains(*id));
        let gone: Vec<NodeId> = self.atlas.machines().filter(is_gone).collect();
        gone.into_iter().for_each(|id| self.atlas.replaced(id));
    }

    /// Returns the machine of the leader. If several servers claim to lead, returns the one with the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let outline =
            |host: &Host| host.server().map(|server| server.service.replica().raft().outline());
        let leads = self.hosts.iter().filter_map(|host| Some((host.number, outline(host)?)));
        let leaders = leads.filter(|(_, outline)| outline.role == RoleName::Leader);
        leaders.max_by_key(|(_, outline)| outline.hard_state.term).map(|(at, _)| at)
    }

    /// Records a violation.
    pub(super) fn report(&mut self, property: Property, detail: String) {
        self.watch.report(property, detail);
    }
}
