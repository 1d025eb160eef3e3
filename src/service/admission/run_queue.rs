//! Queues the calls that are ready for a time slice, which is a bounded run of one call. Clients
//! (IP addresses) are served round-robin, and the calls of one client in FIFO order. So a client
//! with many calls cannot starve the others.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use crate::service::call_id::CallId;

#[derive(Default)]
pub(crate) struct CallRunQueue {
    /// The clients that have queued calls, in the order in which they will be served.
    clients: VecDeque<IpAddr>,
    calls: BTreeMap<IpAddr, VecDeque<CallId>>,
}

impl CallRunQueue {
    pub(crate) fn push(&mut self, client: IpAddr, call: CallId) {
        let calls = self.calls.entry(client).or_default();
        if calls.is_empty() {
            self.clients.push_back(client);
        }
        calls.push_back(call);
    }

    pub(crate) fn pop(&mut self) -> Option<CallId> {
        debug_assert_eq!(self.clients.len(), self.calls.len(), "each client is queued once");

        let client = self.clients.pop_front()?;
        let calls = self.calls.get_mut(&client).expect("a listed client has calls");
        let call = calls.pop_front();
        if calls.is_empty() {
            self.calls.remove(&client);
        } else {
            self.clients.push_back(client);
        }
        call
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_with_one_call_does_not_wait_for_all_calls_of_another() {
        let mut queue = CallRunQueue::default();
        for (slot, client) in (0..).zip([1, 1, 1, 2]) {
            queue.push([127, 0, 0, client].into(), CallId { executor: 0, slot, generation: 0 });
        }
        let order: Vec<_> = std::iter::from_fn(|| queue.pop()).map(|call| call.slot).collect();
        assert_eq!(order, [0, 3, 1, 2]);
    }
}
