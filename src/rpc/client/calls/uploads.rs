//! Reports the incomplete requests of a connection to HTTP/2 flow control, and admits or rejects the waiting ones at once if they stall the connection.

use std::sync::atomic::Ordering;

use super::Calls;
use crate::rpc::client::backend::Backend;
use crate::rpc::client::body::Uploads;
use crate::rpc::client::exchange::Responder;
use crate::rpc::client::port::Port;
use crate::service::{Error, Overload, Permit, Shape};

const REFUSED: Error = Error::Overloaded(Overload::WaitingRequests);

impl<B: Backend, R: Responder> Calls<B, R> {
    /// Returns statistics about the incomplete requests, and updates this connection's share of the executor's count.
    pub(in crate::rpc::client) fn uploads(&mut self) -> Uploads {
        self.count_requests(self.receiving.len());
        let mut uploads = Uploads {
            requests: self.receiving.len(),
            executor_requests: self.port.incomplete_requests.get(),
            ..Uploads::default()
        };

        // Among the bidirectional streams, visit only pipelines. The others have small messages, and a connection may have thousands of them.
        let pipelines = self.pipelines.keys().map(|token| &self.sending[token].streaming.requests);
        for body in self.receiving.values().map(|it| &it.body).chain(pipelines.flatten()) {
            body.add_to(&mut uploads);
        }
        uploads
    }

    /// Sets this connection's share of the executor's count of incomplete requests.
    pub(super) fn count_requests(&mut self, requests: usize) {
        let old_requests = std::mem::replace(&mut self.counted_requests, requests);
        self.port.incomplete_requests.update(|all| all - old_requests + requests);
    }

    /// Returns true if requests wait for admission on this executor, and more than an eighth of the buffer budget is used, so that new requests would soon be rejected.
    pub(in crate::rpc::client) fn is_crowded(&self) -> bool {
        let Port { request_bytes, buffer_bytes, .. } = &*self.port;
        request_bytes.is_contended() && buffer_bytes.used() > buffer_bytes.capacity() / 8
    }

    /// Returns true if the connection should stop reading its socket, so that new requests stay in the client.
    ///
    /// That is the case if the executor is overloaded, the large requests of this connection all wait for admission, and no open call needs frames from the client in order to finish and release its budget.
    pub(in crate::rpc::client) fn is_congested(&self) -> bool {
        let admissions = || self.receiving.values().filter_map(|it| it.body.admission.as_ref());
        admissions().next().is_some()
            && self.is_crowded()
            && admissions().all(Permit::is_waiting)
            && self
                .sending
                .values()
                .all(|sending| sending.call.options.method.row().shape == Shape::Watch)
    }

    /// Resolves a stall: admits the waiting requests whose remaining bytes are still in the client, oldest first, with up to half of the server's free memory. Rejects those that do not fit. A proxy can then forward or discard what it has buffered.
    pub(in crate::rpc::client) fn end_waits(&mut self) {
        // Borrowed memory shows up as resident only once its bytes have arrived, so subtract it explicitly.
        let borrowed_bytes = self.port.config.totals.borrowed_bytes.load(Ordering::Relaxed);
        let free_bytes = self.port.limits.memory_bytes.saturating_sub(resident_bytes());
        let mut room_bytes = (free_bytes / 2).saturating_sub(borrowed_bytes);

        for (token, pipeline) in &mut self.pipelines {
            let stream = self.sending.get_mut(token).expect("its stream is open");
            match stream.requests().stop_waiting(&self.budgets, &mut room_bytes) {
                true => stream.waker.wake_by_ref(),
                false => pipeline.stop(Err(REFUSED)),
            }
        }

        let mut refused = Vec::new();
        for (token, receiving) in &mut self.receiving {
            if !receiving.body.stop_waiting(&self.budgets, &mut room_bytes) {
                refused.push(*token);
            }
        }
        for token in refused {
            self.abort(token, |_| REFUSED.into());
        }
    }
}

/// Returns the resident memory of the process, or `usize::MAX` if it is unknown, so that no memory counts as free.
fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok());
    pages.map_or(usize::MAX, |pages| pages * rustix::param::page_size())
}
