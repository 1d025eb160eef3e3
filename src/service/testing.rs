//! A cluster of one member whose disk completes every write at once, for tests and the fuzzer.

use crate::replica::startup::MemberSettings;
use crate::replica::{self, Action, Input, Replica};
use crate::service::{self, CallId, Layout, Limits, Message, Occasion, Output, Record, Service};
use crate::storage::{Identity, SEGMENT_BYTES, Storage};
use crate::store::AuthError;
use crate::types::{ClusterId, Format, NodeId};
use crate::{gossip, raft};

const ID: NodeId = NodeId(1);

pub(crate) struct Solo {
    pub(crate) service: Service,
    pub(crate) now_ms: u64,
    pub(crate) logged: Vec<(Occasion, Record)>,
    /// The messages for workers, other than outputs.
    pub(crate) sent: Vec<(usize, Message)>,
    /// The details of each permission denial. In the outputs, these are replaced by the plain error, which is easier to compare.
    pub(crate) denials: Vec<String>,
    /// The number of jobs that have run, such as hashes of passwords.
    pub(crate) jobs: usize,
    /// The number of writes that completed as part of a write group.
    pub(crate) grouped: usize,
    /// While this is true, no disk write completes.
    pub(crate) is_disk_hung: bool,
}

impl Solo {
    /// Returns a server that has not created its cluster yet.
    pub(crate) fn new(limits: Limits, max_memory_bytes: usize) -> Solo {
        Solo::with_history(limits, max_memory_bytes, 1 << 20)
    }

    /// Like `new`, with a custom limit for the size of the history.
    pub(crate) fn with_history(
        limits: Limits,
        max_memory_bytes: usize,
        history_bytes: usize,
    ) -> Solo {
        Solo::with_layout(limits, max_memory_bytes, history_bytes, Layout { executors: 1 })
    }

    /// Like `with_history`, with several executors. The caller must run the workers.
    pub(crate) fn with_layout(
        limits: Limits,
        max_memory_bytes: usize,
        history_bytes: usize,
        layout: Layout,
    ) -> Solo {
        Solo::with_config(limits, layout, |config| {
            config.max_memory_bytes = max_memory_bytes;
            config.settings.history_bytes = Some(history_bytes);
        })
    }

    /// Returns a server that has not created its cluster yet. `change` adjusts the default configuration of its replica.
    pub(crate) fn with_config(
        limits: Limits,
        layout: Layout,
        change: impl FnOnce(&mut replica::Config),
    ) -> Solo {
        let mut config = Solo::config(layout);
        change(&mut config);

        let (storage, _) = Storage::create(Identity { node: ID, cluster: None }, SEGMENT_BYTES);
        let replica =
            Replica::new(config.scaled_to_memory(), storage, raft::Recovered::default(), 0);
        let config = service::Config { limits, layout, jwt: None };
        Solo {
            service: Service::new(replica, config),
            now_ms: 0,
            logged: Vec::new(),
            sent: Vec::new(),
            denials: Vec::new(),
            jobs: 0,
            grouped: 0,
            is_disk_hung: false,
        }
    }

    fn config(layout: Layout) -> replica::Config {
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
        replica::Config {
            settings,
            start: replica::StartFacts::default(),
            tuning: replica::Tuning { apply_work: 1 << 10, ..Default::default() },
            raft: raft::Config::lan(ID, 1),
            gossip: gossip::Config::lan(identity(ID), 1),
            listed: Vec::new(),
            peer_urls: vec!["http://127.0.0.1:8401".to_owned()],
            client_urls: vec!["http://127.0.0.1:8400".to_owned()],
            fresh_cluster: ClusterId(2),
            max_memory_bytes: 1 << 30,
            hash_seed: 1,
            publishes_changes: layout.executors > 1,
        }
    }

    /// Runs until the server leads its cluster.
    pub(crate) fn ready(mut self) -> Solo {
        while !self.service.is_ready() || self.service.replica().store().format() < Format::LATEST {
            assert!(self.run(10).is_empty() && self.now_ms < 60_000, "it does not become ready");
        }
        self
    }

    /// Advances the clock, does all work that needs no further input, and returns the outputs.
    pub(crate) fn run(&mut self, elapsed_ms: u64) -> Vec<(CallId, Output)> {
        self.run_observed(elapsed_ms, &mut |_| {})
    }

    /// Like `run`, but calls `observe` at each point where a real driver could do other work.
    pub(crate) fn run_observed(
        &mut self,
        elapsed_ms: u64,
        observe: &mut dyn FnMut(&Service),
    ) -> Vec<(CallId, Output)> {
        self.now_ms += elapsed_ms;
        let service = &mut self.service;
        let now_ms = self.now_ms;
        service.tick(now_ms);
        let mut is_busy = true;
        while is_busy {
            observe(service);
            service.work(now_ms);
            observe(service);
            let mut was_answered = false;
            is_busy = service.advance(now_ms, |_, _| was_answered = true) || service.has_work();
            is_busy |= was_answered;
            while let Some(action) = service.poll_replica() {
                is_busy = true;
                match action {
                    Action::Write { .. } if self.is_disk_hung => {}
                    Action::Write { queue, .. } => service.tell(Input::DiskDone(queue), now_ms),
                    Action::ResolveSeeds { .. } => {
                        service.tell(Input::Seeds(Default::default()), now_ms)
                    }
                    _ => {}
                }
            }
        }
        observe(service);
        let mut outputs = Vec::new();
        while let Some(action) = service.poll() {
            match action {
                service::Action::Output(call, Output::End(Err(service::Error::Denied(detail)))) => {
                    self.denials.push(detail);
                    outputs.push((call, Output::End(Err(AuthError::PermissionDenied.into()))));
                }
                service::Action::Output(call, output) => outputs.push((call, output)),
                service::Action::Run(call, job) => {
                    self.jobs += 1;
                    service.job_done(call, job.run([now_ms as u8; 48]), now_ms)
                }
                service::Action::Log(occasion, record) => self.logged.push((occasion, *record)),
                service::Action::Send(to, message) => self.sent.push((to, message)),
                service::Action::Grouped(writes) => self.grouped += writes,
                service::Action::Served(_)
                | service::Action::RefusedWatch(_)
                | service::Action::Failed(..) => {}
            }
        }
        outputs
    }
}

fn identity(id: NodeId) -> gossip::Identity {
    gossip::Identity {
        id,
        name: "one".to_owned(),
        cluster: None,
        addr: ([127, 0, 0, 1], 8401).into(),
        peer_addr: "127.0.0.1:8401".to_owned(),
        rpc_addr: "127.0.0.1:8400".to_owned(),
        incarnation: 1,
    }
}
