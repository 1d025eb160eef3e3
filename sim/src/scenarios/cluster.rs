//! The test harness of the scenarios: a simulated cluster without random faults or workload, which
//! a test controls step by step.

use bytes::Bytes;

use crate::history::{CallResult, ClientCall, OperationId, WorkloadKey, WorkloadValue};
use crate::host::ProcessState;
use crate::plan::{BootstrapMode, RunPlan};
use crate::server::ProcessInput;
use crate::trace::RunTrace;
use crate::workload::SimRequestId;
use crate::world::SimWorld;
use mokv::replica::{PeerMessage, Replica, ServerRole};
use mokv::service::{CallId, Error, Request};
use mokv::types::{NodeId, Revision};

/// The time after which dead voters are removed, if enough voters remain.
pub(super) const DEAD_AFTER_MS: u64 = 40_000;
/// The interval between two checks of a condition, in ms.
const POLL_INTERVAL_MS: u64 = 5;
/// The simulated time after which waiting for a condition fails, in ms.
const TIMEOUT_MS: u64 = 60_000;
/// The time within which a broken link is re-established, in ms.
const RECONNECT_MS: u64 = 3_000;

/// Returns a trace that prints all events if the variable `SIM_TRACE` is set.
#[expect(clippy::print_stdout, reason = "a failed test shows its output")]
fn trace() -> RunTrace {
    match std::env::var_os("SIM_TRACE") {
        Some(_) => RunTrace::with_text(Some(|line| println!("{line}"))),
        None => RunTrace::silent(),
    }
}

/// A simulated cluster whose machines are numbered from 0. Its clients send only the requests that
/// the test makes.
pub(super) struct TestCluster {
    pub(super) world: SimWorld,
}

impl TestCluster {
    /// Starts `size` servers. The first is allowed to bootstrap a cluster on its own.
    pub(super) fn new(size: usize) -> TestCluster {
        TestCluster::with_plan(size, |_| {})
    }

    /// Starts `size` servers with the default plan for scenarios, as modified by `change`.
    pub(super) fn with_plan(size: usize, change: impl FnOnce(&mut RunPlan)) -> TestCluster {
        let mut plan = RunPlan {
            servers: size,
            clients: 0,
            max_requests: 0,
            watchers: 0,
            holders: 0,
            users: 0,
            non_voters: 0,
            has_priorities: false,
            work_us: 0,
            speeds: crate::speeds::MachineSpeeds::default(),
            max_memory_bytes: usize::MAX,
            part_bytes: 128 << 10,
            executors: 3,
            faults: [].into(),
            value_bytes: 16,
            latency_us: (200, 1_000),
            snapshot_log_bytes: 1 << 20,
            has_long_logs: false,
            segment_bytes: 1 << 20,
            bootstrap_mode: BootstrapMode::One,
            dead_after_ms: DEAD_AFTER_MS,
            ..RunPlan::draw(0, 60_000)
        };
        change(&mut plan);
        let mut world = SimWorld::new(crate::sessions::for_plan(&plan), plan, trace());
        world.network.suspend_faults();
        TestCluster { world }
    }

    /// Starts `size` servers and waits until all are voters and serve.
    pub(super) fn settled(size: usize) -> TestCluster {
        TestCluster::new(size).settle()
    }

    /// Waits until all servers are voters and serve.
    pub(super) fn settle(mut self) -> TestCluster {
        let size = self.world.hosts.len();
        self.run_until("all are voters and serve", |cluster| {
            cluster.voters().len() == size && (0..size).all(|at| cluster.replica(at).is_serving())
        });
        self
    }

    /// Returns the replica on machine `at`, whose process must be running.
    pub(super) fn replica(&self, at: usize) -> &Replica<CallId> {
        self.world.hosts[at].server().expect("the server runs").service.replica()
    }

    /// Calls `input` with the replica on machine `at` and its current time in ms, and returns the
    /// result.
    pub(super) fn with_replica<T>(
        &mut self,
        at: usize,
        input: impl FnOnce(&mut Replica<CallId>, u64) -> T,
    ) -> T {
        let host = &mut self.world.hosts[at];
        let now_ms = host.clock.monotonic_ms(self.world.now_us);
        let ProcessState::Running(server) = &mut host.process else { panic!("the server runs") };
        let result = input(server.service.tamper(), now_ms);
        self.world.schedule_iteration(at);
        result
    }

    /// Returns the identity of a machine's server.
    pub(super) fn id(&self, at: usize) -> NodeId {
        self.world.hosts[at].node_id.expect("it has started")
    }

    /// Returns whether the process of a machine runs.
    pub(super) fn is_running(&self, at: usize) -> bool {
        self.world.hosts[at].server().is_some()
    }

    /// Returns whether any path in the data directory of machine `at` contains `part`.
    pub(super) fn has_file(&self, at: usize, part: &str) -> bool {
        self.world.hosts[at].disk.paths().iter().any(|path| path.contains(part))
    }

    /// Returns the leader; if several servers claim to lead, the one of the latest term.
    pub(super) fn leader(&self) -> usize {
        self.world.leader().expect("there is a leader")
    }

    /// Returns the followers.
    pub(super) fn followers(&self) -> Vec<usize> {
        let follows = |at: &usize| {
            self.is_running(*at) && self.replica(*at).status().role == ServerRole::Follower
        };
        (0..self.world.hosts.len()).filter(follows).collect()
    }

    /// Returns the machines of the voters in the leader's configuration; none without a leader.
    pub(super) fn voters(&self) -> Vec<usize> {
        let Some(leader) = self.world.leader() else { return Vec::new() };
        let servers = self.replica(leader).servers();
        let votes = |at: &usize| {
            let id = self.world.hosts[*at].node_id;
            servers.iter().any(|server| server.is_voter && Some(server.id) == id)
        };
        (0..self.world.hosts.len()).filter(votes).collect()
    }

    /// Returns the number of voters in the leader's configuration, including replaced identities.
    pub(super) fn voter_count(&self) -> usize {
        let servers = self.replica(self.leader()).servers();
        servers.iter().filter(|server| server.is_voter).count()
    }

    /// Kills a process, and keeps it down.
    pub(super) fn stop(&mut self, at: usize) {
        self.world.kept_down.insert(at);
        self.world.kill(at);
    }

    /// Stops a follower, and waits until the leader no longer retains log entries for it.
    pub(super) fn stop_and_await_log_release(&mut self, at: usize) {
        self.stop(at);
        self.run_for(self.replica(self.leader()).timing().link_ms() + 1_000);
    }

    /// Starts the process of a machine.
    pub(super) fn start(&mut self, at: usize) {
        self.world.kept_down.remove(&at);
        self.world.start(at);
        self.run_until("the process runs", |cluster| cluster.is_running(at));
    }

    /// Kills a process and starts it again.
    pub(super) fn restart(&mut self, at: usize) {
        self.stop(at);
        self.start(at);
    }

    /// Adds a machine, and returns its number.
    pub(super) fn add(&mut self) -> usize {
        let added = self.world.add_host().expect("there is room for a machine");
        self.run_until("it runs", |cluster| cluster.is_running(added));
        added
    }

    /// Cuts a machine off from all others, or reconnects it.
    pub(super) fn cut_off(&mut self, at: usize, is_cut: bool) {
        for other in (0..self.world.hosts.len()).filter(|other| *other != at) {
            for path in [(at, other), (other, at)] {
                if is_cut {
                    self.world.network.block(path)
                } else {
                    self.world.network.unblock(path)
                }
            }
        }
        if !is_cut {
            self.run_for(RECONNECT_MS);
        }
    }

    /// Asks the leader `from` to transfer its leadership, and waits until `to` is the leader.
    pub(super) fn transfer(&mut self, from: usize, to: usize) {
        let id = Some(self.id(to));
        self.with_replica(from, |replica, now_ms| replica.request_transfer(id, now_ms))
            .expect("it leads");
        self.run_until("the successor leads", |cluster| cluster.world.leader() == Some(to));
    }

    /// Sends the server on machine `to` a message, forged to come from `from`, which says that it
    /// was removed.
    pub(super) fn notify_removed(&mut self, from: NodeId, to: usize) {
        let mut body = bytes::BytesMut::new();
        PeerMessage::Removed.encode(&mut body);
        self.world.send_input(
            to,
            ProcessInput::Replica(mokv::replica::ReplicaInput::Message(from, body.freeze())),
        );
    }

    /// Sends a write to a server, and returns its operation.
    pub(super) fn set(&mut self, at: usize, key: u16) -> OperationId {
        let value = self.world.workload.new_value();
        self.invoke(at, ClientCall::Set { key: WorkloadKey(key), value })
    }

    /// Sends a request to a server, and returns its operation.
    pub(super) fn invoke(&mut self, at: usize, call: ClientCall) -> OperationId {
        let client = self.world.workload.add_client();
        self.world.invoke(client, call, at)
    }

    /// Runs until `request` has completed, and returns its result.
    pub(super) fn await_result(&mut self, request: OperationId) -> CallResult {
        self.run_until("the request is answered", |cluster| {
            !cluster.world.workload.is_open(request)
        });
        self.world.workload.response_of(request).cloned().unwrap_or(CallResult::Unknown)
    }

    /// Writes a key through a server, and returns the revision.
    ///
    /// # Panics
    /// When the write fails.
    pub(super) fn write(&mut self, at: usize, key: u16) -> Revision {
        let request = self.set(at, key);
        let CallResult::Written(revision) = self.await_result(request) else {
            panic!("it is not written")
        };
        revision
    }

    /// Reads a key through a server, and returns its value.
    ///
    /// # Panics
    /// When the read does not succeed.
    pub(super) fn read(&mut self, at: usize, key: u16) -> Option<(WorkloadValue, Revision)> {
        let request = self.invoke(at, ClientCall::Get { key: WorkloadKey(key) });
        let CallResult::Read(found) = self.await_result(request) else { panic!("it is not read") };
        found
    }

    /// Runs until a call that the test has opened ends, and returns its result.
    pub(super) fn await_call(&mut self, call: SimRequestId) -> Result<(), Error> {
        self.world.wait_for_call(call).unwrap_or_else(|violation| panic!("{violation}")).map(drop)
    }

    /// Makes a call that must succeed.
    pub(super) fn call(&mut self, at: usize, request: Request) {
        let result = self.world.call(at, request).unwrap_or_else(|violation| panic!("{violation}"));
        result.expect("the call succeeds");
    }

    /// Runs until `holds` returns true. Panics after a simulated minute.
    pub(super) fn run_until(&mut self, what: &str, holds: impl Fn(&TestCluster) -> bool) {
        for _ in 0..TIMEOUT_MS / POLL_INTERVAL_MS {
            if holds(self) {
                return;
            }
            self.run_for(POLL_INTERVAL_MS);
        }
        panic!("not within a minute: {what}");
    }

    /// Runs until `holds` returns true, in steps that are shorter than the latency of a message.
    pub(super) fn step_until(&mut self, holds: impl Fn(&TestCluster) -> bool) {
        let is_reached = (0..200_000).any(|_| {
            self.world.run_for(100).expect("no invariant breaks");
            holds(self)
        });
        assert!(is_reached);
    }

    pub(super) fn run_for(&mut self, duration_ms: u64) {
        self.world.run_for(duration_ms * 1_000).unwrap_or_else(|violation| panic!("{violation}"));
    }

    /// Delivers a forged gossip message to a server.
    pub(super) fn gossip(&mut self, at: usize, from: usize, bytes: &Bytes) {
        let from = self.world.hosts[from].addr().to_string();
        self.with_replica(at, |replica, now_ms| replica.push_pull_request(from, bytes, now_ms));
    }
}
