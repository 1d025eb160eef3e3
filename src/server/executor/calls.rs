//! Passes client calls between the service on the first executor and the connections on all
//! executors, and executes the service's actions.
//!
//! An executor is a single-threaded event loop. The service is the state machine that handles
//! client calls. It does no I/O itself, and returns actions instead.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::driver::ReplicaDriver;
use crate::rpc::client_port::{OutputRouter, ServiceBackend};
use crate::runtime;
use crate::service::{
    CallId, CallInput, ExecutorMessage, Method, MethodMode, OverloadCause, ServiceAction,
};

/// How long the service works on runnable calls before it yields, so that the executor can poll for
/// new I/O.
const WORK_SLICE: Duration = Duration::from_millis(1);

impl ServiceBackend for ReplicaDriver {
    fn send(&self, call: CallId, input: CallInput) {
        self.service.borrow_mut().input(call, input, self.now_ms());
        self.has_input.raise();
        self.execute_service_actions();
    }

    fn router(&self) -> &OutputRouter {
        &self.router
    }
}

impl ReplicaDriver {
    /// Passes a batch of messages from another executor (event-loop thread), such as the requests
    /// of its client connections, to the service that handles client calls. Then executes the
    /// resulting actions.
    pub(super) fn receive(&self, messages: Vec<ExecutorMessage>) {
        self.service.borrow_mut().receive(messages, self.now_ms());
        self.has_input.raise();
        self.execute_service_actions();
    }

    /// Processes the client calls that are ready to make progress, until the process ends. Yields
    /// after each `WORK_SLICE`, so that a backlog of calls does not delay Raft and I/O on this
    /// thread.
    pub(super) async fn run_calls(self: Rc<Self>) {
        loop {
            self.has_work.wait().await;
            let slice_start = Instant::now();
            let now_ms = self.now_ms();
            let has_more = {
                let mut service = self.service.borrow_mut();
                while service.has_work() && slice_start.elapsed() < WORK_SLICE {
                    service.run_next(now_ms);
                }
                service.has_work()
            };

            self.has_input.raise();
            self.execute_service_actions();
            if has_more {
                runtime::yield_to_io().await;
            }
        }
    }

    /// Submits the pending password jobs to the bcrypt threads, and passes each result back to the
    /// service.
    pub(super) fn start_jobs(self: &Rc<Self>) {
        for (call, job) in self.jobs.take() {
            let driver = Rc::clone(self);
            runtime::spawn(async move {
                let result = driver.context.bcrypt_pool.run(job).await;
                driver.service.borrow_mut().job_done(call, result, driver.now_ms());
                driver.has_input.raise();
            })
            .detach();
        }
    }

    /// Performs the I/O that the state machine for client calls has queued, such as delivering
    /// responses, messaging other threads and logging. Then wakes the `run_calls` task if a client
    /// call is ready to make progress.
    pub(super) fn execute_service_actions(&self) {
        let next = || self.service.borrow_mut().poll();
        while let Some(action) = next() {
            match action {
                ServiceAction::Output(call, output) => match usize::from(call.executor) {
                    executor if executor == self.mesh.local => self.deliver(call, output),
                    executor => self.mesh.send(executor, ExecutorMessage::Output(call, output)),
                },
                ServiceAction::Send(to, message) => self.mesh.send(to, message),
                ServiceAction::Run(call, job) => {
                    self.jobs.borrow_mut().push((call, job));
                    self.has_input.raise();
                }
                ServiceAction::Served(reads) => {
                    self.context.metrics.mokv_raft_reads_served_total.inc_by(reads as u64)
                }
                ServiceAction::Grouped(writes) => {
                    self.context.metrics.mokv_raft_proposals_grouped_total.inc_by(writes as u64);
                }
                ServiceAction::Failed(mode, failure) => {
                    self.context.metrics.count_failure(mode == MethodMode::Write, failure);
                }
                ServiceAction::RejectedWatch(source) => {
                    self.rejections.record(Method::Watch, &source, &OverloadCause::Watches.into());
                }
                ServiceAction::Log(log_reason, record) => {
                    self.context.call_log.write(log_reason, &record)
                }
            }
        }

        if self.service.borrow().has_work() {
            self.has_work.raise();
        }
    }
}
