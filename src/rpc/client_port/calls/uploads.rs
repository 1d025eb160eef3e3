//! Reports the incomplete requests of a connection to HTTP/2 flow control, and admits or rejects
//! the waiting ones at once if they stall the connection.
//!
//! A large request waits for admission: it gets no flow-control window until it has acquired its
//! size from the request budget, a memory limit that clients share. The bytes that have already
//! arrived are charged to a second limit, the buffer budget. Behind a proxy, the waiting requests
//! can fill the proxy's buffer and so block all other calls of the connection. That is a stall.
//!
//! An executor is a thread that serves many connections. A pipeline is a bidirectional stream whose
//! messages each carry many calls.

use std::sync::atomic::Ordering;

use super::ConnectionCalls;
use crate::rpc::client_port::backend::ServiceBackend;
use crate::rpc::client_port::body::UploadStats;
use crate::rpc::client_port::exchange::HttpResponder;
use crate::rpc::client_port::port::PortState;
use crate::service::{BudgetPermit, CallShape, Error, OverloadCause};

const TOO_MANY_WAITING_REQUESTS: Error = Error::Overloaded(OverloadCause::WaitingRequests);

impl<B: ServiceBackend, R: HttpResponder> ConnectionCalls<B, R> {
    /// Returns statistics about the requests whose bodies are still arriving, from which HTTP/2
    /// flow control sizes its windows. Also updates the total of such requests on all connections
    /// of this thread.
    pub(in crate::rpc::client_port) fn upload_stats(&mut self) -> UploadStats {
        self.report_incomplete_requests(self.receiving.len());
        let mut uploads = UploadStats {
            request_count: self.receiving.len(),
            executor_request_count: self.port.incomplete_requests.get(),
            ..UploadStats::default()
        };

        // Among the bidirectional streams, visit only pipelines. The others have small messages,
        // and a connection may have thousands of them.
        let pipelines = self.pipelines.keys().map(|token| &self.sending[token].streaming.requests);
        for body in
            self.receiving.values().map(|receiving| &receiving.body).chain(pipelines.flatten())
        {
            body.add_to(&mut uploads);
        }
        uploads
    }

    /// Records that this connection has `requests` incomplete requests, by adjusting the total for
    /// all connections of this thread. Flow control uses that total to detect a burst.
    pub(super) fn report_incomplete_requests(&mut self, requests: usize) {
        let old_requests = std::mem::replace(&mut self.reported_request_count, requests);
        self.port.incomplete_requests.update(|all| all - old_requests + requests);
    }

    /// Returns true if requests wait for admission on this executor, and more than an eighth of the
    /// buffer budget is used, so that new requests would soon be rejected.
    pub(in crate::rpc::client_port) fn is_executor_overloaded(&self) -> bool {
        let PortState { request_bytes, buffer_bytes, .. } = &*self.port;
        request_bytes.is_contended() && buffer_bytes.used() > buffer_bytes.capacity() / 8
    }

    /// Returns true if the connection should stop reading its socket, so that new requests stay in
    /// the client.
    ///
    /// That is the case if this thread is short of memory for requests, and all large requests of
    /// this connection wait for memory. Also, no open call may need frames from the client in order
    /// to finish, because it could then never release its own memory.
    pub(in crate::rpc::client_port) fn should_pause_reads(&self) -> bool {
        let admissions = || {
            self.receiving.values().filter_map(|receiving| receiving.body.admission_permit.as_ref())
        };
        admissions().next().is_some()
            && self.is_executor_overloaded()
            && admissions().all(BudgetPermit::is_waiting)
            && self
                .sending
                .values()
                .all(|sending| sending.call.options.method.properties().shape == CallShape::Watch)
    }

    /// Ends the wait of all partly received requests that wait for memory. Call it when their
    /// unsent bytes have filled the buffer of a proxy, and so block the connection's other calls.
    ///
    /// The requests are accepted oldest first, beyond the usual limit, with up to half of the
    /// server's free memory. Those that do not fit are rejected. The proxy can then forward or
    /// discard what it has buffered.
    pub(in crate::rpc::client_port) fn admit_or_reject_waiting(&mut self) {
        // `borrowed_bytes` is the size of the requests that this method has already accepted. Their
        // bytes may not have arrived yet, and then do not show in the process's resident memory, so
        // subtract them explicitly.
        let borrowed_bytes = self.port.config.totals.borrowed_bytes.load(Ordering::Relaxed);
        let free_bytes = self.port.limits.memory_bytes.saturating_sub(resident_bytes());
        let mut borrowable_bytes = (free_bytes / 2).saturating_sub(borrowed_bytes);

        for (token, pipeline) in &mut self.pipelines {
            let stream = self.sending.get_mut(token).expect("its stream is open");
            match stream.requests().stop_waiting(&self.budgets, &mut borrowable_bytes) {
                true => stream.waker.wake_by_ref(),
                false => pipeline.stop(Err(TOO_MANY_WAITING_REQUESTS)),
            }
        }

        let mut rejected = Vec::new();
        for (token, receiving) in &mut self.receiving {
            if !receiving.body.stop_waiting(&self.budgets, &mut borrowable_bytes) {
                rejected.push(*token);
            }
        }
        for token in rejected {
            self.abort(token, |_| TOO_MANY_WAITING_REQUESTS.into());
        }
    }
}

/// Returns the resident memory of the process, or `usize::MAX` if it is unknown, so that no memory
/// counts as free.
fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok());
    pages.map_or(usize::MAX, |pages| pages * rustix::param::page_size())
}
