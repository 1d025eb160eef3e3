//! A cluster of one member whose disk completes every write at once, for tests and the fuzzer.

use crate::replica::lifecycle::startup::MemberSettings;
use crate::replica::{self, Replica, ReplicaAction, ReplicaInput};
use crate::service::{
    self, CallId, CallOutput, CallRecord, ClientLimits, ClientService, ExecutorLayout,
    ExecutorMessage, LogReason,
};
use crate::storage::{DurableStorage, SEGMENT_BYTES, ServerIdentity};
use crate::store::AuthError;
use crate::types::{ClusterId, NodeId};
use crate::{gossip, raft};

const ID: NodeId = NodeId(1);

pub(crate) struct SoloCluster {
    pub(crate) service: ClientService,
    pub(crate) now_ms: u64,
    pub(crate) logged: Vec<(LogReason, CallRecord)>,
    /// The messages for workers, other than outputs.
    pub(crate) sent: Vec<(usize, ExecutorMessage)>,
    /// The details of each permission denial. In the outputs, these are replaced by the plain
    /// error, which is easier to compare.
    pub(crate) denials: Vec<String>,
    /// The number of jobs that have run, such as hashes of passwords.
    pub(crate) jobs: usize,
    /// The number of writes that completed as part of a write group.
    pub(crate) grouped: usize,
    /// While this is true, no disk write completes.
    pub(crate) is_disk_hung: bool,
}

impl SoloCluster {
    /// Returns a server that has not created its cluster yet.
    pub(crate) fn new(limits: ClientLimits, max_memory_bytes: usize) -> SoloCluster {
        SoloCluster::with_history(limits, max_memory_bytes, 1 << 20)
    }

    /// Like `new`, with a custom limit for the size of the history.
    pub(crate) fn with_history(
        limits: ClientLimits,
        max_memory_bytes: usize,
        history_bytes: usize,
    ) -> SoloCluster {
        SoloCluster::with_layout(
            limits,
            max_memory_bytes,
            history_bytes,
            ExecutorLayout { executors: 1 },
        )
    }

    /// Like `with_history`, with several executors. The caller must run the workers.
    pub(crate) fn with_layout(
        limits: ClientLimits,
        max_memory_bytes: usize,
        history_bytes: usize,
        layout: ExecutorLayout,
    ) -> SoloCluster {
        SoloCluster::with_config(limits, layout, |config| {
            config.max_memory_bytes = max_memory_bytes;
            config.settings.history_bytes = Some(history_bytes);
        })
    }

    /// Returns a server that has not created its cluster yet. `change` adjusts the default
    /// configuration of its replica.
    pub(crate) fn with_config(
        limits: ClientLimits,
        layout: ExecutorLayout,
        change: impl FnOnce(&mut replica::ReplicaConfig),
    ) -> SoloCluster {
        let mut config = SoloCluster::config(layout);
        change(&mut config);

        let (storage, _) =
            DurableStorage::create(ServerIdentity { node: ID, cluster: None }, SEGMENT_BYTES);
        let replica = Replica::new(
            config.scaled_to_memory(),
            storage,
            raft::RecoveredRaftState::default(),
            0,
        );
        let config = service::ServiceConfig { limits, layout, jwt: None };
        SoloCluster {
            service: ClientService::new(replica, config),
            now_ms: 0,
            logged: Vec::new(),
            sent: Vec::new(),
            denials: Vec::new(),
            jobs: 0,
            grouped: 0,
            is_disk_hung: false,
        }
    }

    fn config(layout: ExecutorLayout) -> replica::ReplicaConfig {
        let settings = MemberSettings {
            bootstrap: true,
            corrupt_check_ms: 0,
            history_bytes: Some(1 << 20),
            finish_upgrade_after_ms: None,
            membership: replica::MembershipPolicy {
                dead_server_timeout_ms: 0,
                min_voters: 1,
                confirm_moves: false,
                ..Default::default()
            },
            ..MemberSettings::named(String::new())
        };
        replica::ReplicaConfig {
            settings,
            start: replica::StartFacts::default(),
            tuning: replica::ReplicaTuning { apply_work: 1 << 10, ..Default::default() },
            raft: raft::Config::lan(ID, 1),
            gossip: gossip::Config::lan(identity(ID), 1),
            listed_members: Vec::new(),
            peer_urls: vec!["http://127.0.0.1:8401".to_owned()],
            client_urls: vec!["http://127.0.0.1:8400".to_owned()],
            fresh_cluster: ClusterId(2),
            max_memory_bytes: 1 << 30,
            hash_seed: 1,
            publishes_changes: layout.executors > 1,
        }
    }

    /// Runs until the server leads its cluster.
    pub(crate) fn ready(mut self) -> SoloCluster {
        while !self.service.is_ready()
            || self.service.replica().store().format() < self.service.replica().latest_format()
        {
            assert!(self.run(10).is_empty() && self.now_ms < 60_000, "it does not become ready");
        }
        self
    }

    /// Advances the clock, does all work that needs no further input, and returns the outputs.
    pub(crate) fn run(&mut self, elapsed_ms: u64) -> Vec<(CallId, CallOutput)> {
        self.run_observed(elapsed_ms, &mut |_| {})
    }

    /// Like `run`, but calls `observe` at each point where a real driver could do other work.
    pub(crate) fn run_observed(
        &mut self,
        elapsed_ms: u64,
        observe: &mut dyn FnMut(&ClientService),
    ) -> Vec<(CallId, CallOutput)> {
        self.now_ms += elapsed_ms;
        let service = &mut self.service;
        let now_ms = self.now_ms;
        service.tick(now_ms);
        let mut is_busy = true;
        while is_busy {
            observe(service);
            service.run_next(now_ms);
            observe(service);
            let mut was_answered = false;
            is_busy = service.advance(now_ms, |_, _| was_answered = true) || service.has_work();
            is_busy |= was_answered;
            while let Some(action) = service.poll_replica() {
                is_busy = true;
                match action {
                    ReplicaAction::Write { .. } if self.is_disk_hung => {}
                    ReplicaAction::Write { queue, .. } => {
                        service.replica_input(ReplicaInput::DiskDone(queue), now_ms)
                    }
                    ReplicaAction::ResolveSeeds { .. } => {
                        service.replica_input(ReplicaInput::Seeds(Default::default()), now_ms)
                    }
                    _ => {}
                }
            }
        }
        observe(service);
        let mut outputs = Vec::new();
        while let Some(action) = service.poll() {
            match action {
                service::ServiceAction::Output(
                    call,
                    CallOutput::End(Err(service::Error::Denied(detail))),
                ) => {
                    self.denials.push(detail);
                    outputs.push((call, CallOutput::End(Err(AuthError::PermissionDenied.into()))));
                }
                service::ServiceAction::Output(call, output) => outputs.push((call, output)),
                service::ServiceAction::Run(call, job) => {
                    self.jobs += 1;
                    service.job_done(call, job.run([now_ms as u8; 48]), now_ms)
                }
                service::ServiceAction::Log(log_reason, record) => {
                    self.logged.push((log_reason, *record))
                }
                service::ServiceAction::Send(to, message) => self.sent.push((to, message)),
                service::ServiceAction::Grouped(writes) => self.grouped += writes,
                service::ServiceAction::Served(_)
                | service::ServiceAction::RejectedWatch(_)
                | service::ServiceAction::Failed(..) => {}
            }
        }
        outputs
    }
}

fn identity(id: NodeId) -> gossip::GossipIdentity {
    gossip::GossipIdentity {
        id,
        name: "one".to_owned(),
        cluster: None,
        addr: ([127, 0, 0, 1], 8401).into(),
        peer_addr: "127.0.0.1:8401".to_owned(),
        rpc_addr: "127.0.0.1:8400".to_owned(),
        incarnation: 1,
    }
}
