//! Reports the incomplete requests of a connection to its transport, and ends their waits in a stall.

use std::sync::atomic::Ordering;

use super::Calls;
use crate::rpc::client::backend::Backend;
use crate::rpc::client::body::Uploads;
use crate::rpc::client::exchange::Responder;
use crate::rpc::client::port::Port;
use crate::service::{Error, Overload, Permit, Shape};

const REFUSED: Error = Error::Overloaded(Overload::WaitingRequests);

impl<B: Backend, R: Responder> Calls<B, R> {
    /// Returns the state of the incomplete requests, and adds their number to that of the executor.
    pub(in crate::rpc::client) fn uploads(&mut self) -> Uploads {
        self.count_requests(self.receiving.len());
        let mut uploads = Uploads {
            requests: self.receiving.len(),
            executor_requests: self.port.incomplete_requests.get(),
            ..Uploads::default()
        };

        // Other streams have small messages, and a connection may have thousands of them.
        let pipelines = self.pipelines.keys().map(|token| &self.sending[token].streaming.requests);
        for body in self.receiving.values().map(|it| &it.body).chain(pipelines.flatten()) {
            body.add_to(&mut uploads);
        }
        uploads
    }

    /// Replaces this connection's part of the executor's incomplete requests.
    pub(super) fn count_requests(&mut self, requests: usize) {
        let old_requests = std::mem::replace(&mut self.counted_requests, requests);
        self.port.incomplete_requests.update(|all| all - old_requests + requests);
    }

    /// Returns true if requests wait for admission on this executor, and further ones would soon be refused.
    pub(in crate::rpc::client) fn is_crowded(&self) -> bool {
        let Port { request_bytes, buffer_bytes, .. } = &*self.port;
        request_bytes.is_contended() && buffer_bytes.used() > buffer_bytes.capacity() / 8
    }

    /// Returns true if the socket should not be read: requests wait for admission, further ones
    /// would soon be refused, and no call needs the client's frames to free its budget.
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

    /// Admits the requests whose rest waits in the client, oldest first, with up to half of the
    /// free memory. Refuses the others. A proxy can then pass on or drop what it has buffered.
    pub(in crate::rpc::client) fn end_waits(&mut self) {
        // Borrowed memory is resident only once its bytes have arrived.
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

/// Returns the resident memory of the process. If that is unknown, no memory counts as free.
fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok());
    pages.map_or(usize::MAX, |pages| pages * rustix::param::page_size())
}
