//! Reads the messages of a request body, within the budgets of its client.
//!
//! A message that is large once it is decoded waits for admission, and its client gets no further window
//! meanwhile. So a burst of large requests waits in its client. An admitted message gets window for all that it lacks.
//!
//! A client may ignore its window. So each buffered byte is charged: to the permit of an admitted message, to that of
//! a busy pipeline, or else to the budget for waiting requests, beyond which the call is refused.

use std::net::IpAddr;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use super::codec::Decoder;
use super::exchange::{Abort, RequestBody};
use super::grpc::framing::PREFIX_BYTES;
use super::port::Port;
use crate::service::{Budget, Error, Limits, Method, Mode, Overload, Permit, TxnLimits};

/// The memory of a decoded message beside its bytes.
const MESSAGE_BYTES: usize = 128;

pub(super) struct Body<S> {
    stream: S,
    method: Method,
    decoder: Decoder,
    /// The client has sent its last byte.
    has_ended: bool,
    /// The fault of a message of a two-way stream. The messages before it are answered first.
    pub(super) failure: Option<Abort>,
    /// The bytes that were received and not returned to the client's window.
    withheld_bytes: usize,
    /// Covers the bytes that a busy pipeline may send beyond its window.
    ahead: Option<Permit>,
    /// Covers the buffered bytes that `admission` and `ahead` do not.
    buffered: Option<Permit>,
    /// The memory of the messages that the service has not finished.
    delivered_bytes: usize,
    /// The last message that the service got holds `admission`.
    is_admission_used: bool,
    /// The client has got further window since the last tick.
    has_moved: bool,
    /// Covers a large message.
    pub(super) admission: Option<Permit>,
}

/// The incomplete requests of one connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Uploads {
    /// Their number, without two-way streams.
    pub(super) requests: usize,
    /// The same for all connections of HTTP/2 on this executor.
    pub(super) executor_requests: usize,
    /// The bytes that the admitted ones lack.
    pub(super) missing_bytes: usize,
    /// The number of those that wait for admission, and whose client has more to send.
    pub(super) blocked_requests: usize,
    /// The bytes that have arrived of all that wait.
    pub(super) waiting_bytes: usize,
}

/// The budgets from which the bodies of one connection take.
pub(super) struct RequestBudgets {
    pub(super) client: IpAddr,
    pub(super) request_bytes: Budget,
    pub(super) buffer_bytes: Budget,
    window_bytes: Budget,
    borrowed_bytes: Budget,
    /// The bytes that a busy pipeline may send beyond its window.
    pipeline_ahead_bytes: usize,
    pub(super) small_request_bytes: usize,
    pub(super) txn: TxnLimits,
    /// The bytes of the messages that were not reported to the metrics.
    pub(super) received_bytes: usize,
    /// The work of decompressing and translating in this turn. Two kilobytes of gzip can hold the
    /// largest message.
    pub(super) work_bytes: usize,
}

impl RequestBudgets {
    pub(super) fn new<B>(port: &Port<B>, client: IpAddr) -> RequestBudgets {
        port.last_connection.update(|last| last + 1);
        let connection = port.last_connection.get();
        RequestBudgets {
            client,
            request_bytes: port.request_bytes.for_connection(connection),
            buffer_bytes: port.buffer_bytes.for_connection(connection),
            window_bytes: port.window_bytes.clone(),
            borrowed_bytes: port.borrowed_bytes.clone(),
            pipeline_ahead_bytes: port.limits.connection_window_bytes as usize,
            small_request_bytes: port.limits.small_request_bytes,
            txn: port.limits.txn,
            received_bytes: 0,
            work_bytes: 0,
        }
    }
}

impl<S: RequestBody> Body<S> {
    pub(super) fn new(stream: S, method: Method, decoder: Decoder) -> Body<S> {
        Body {
            stream,
            method,
            decoder,
            has_ended: false,
            failure: None,
            withheld_bytes: 0,
            ahead: None,
            buffered: None,
            delivered_bytes: 0,
            is_admission_used: false,
            has_moved: true,
            admission: None,
        }
    }

    /// Returns the only message of the body.
    pub(super) fn poll_message(
        &mut self,
        budgets: &mut RequestBudgets,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Bytes, Abort>> {
        let polled = self.poll_admitted(budgets, cx);
        if polled.is_pending() {
            self.charge(budgets)?;
        }
        polled.map_ok(|message| message.expect("a decoder refuses or supplies a missing one"))
    }

    /// Returns the messages of a two-way stream that have arrived, or none after the last one.
    pub(super) fn poll_messages(
        &mut self,
        budgets: &mut RequestBudgets,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Vec<Bytes>, Abort>> {
        self.finish_messages();
        let mut messages = Vec::new();
        while messages.len() < Limits::MAX_BATCHED_MESSAGES && !self.is_admission_used {
            let polled = self.poll_admitted(budgets, cx);
            if !messages.is_empty()
                && let Poll::Ready(Err(abort)) = polled
            {
                self.failure = Some(abort);
                break;
            }
            match polled? {
                Poll::Ready(Some(message)) => {
                    self.is_admission_used = self.admission.is_some();
                    self.delivered_bytes +=
                        MESSAGE_BYTES + message.len().min(self.small_bytes(budgets));
                    messages.push(message);
                }
                Poll::Pending if messages.is_empty() => {
                    self.hold(budgets, cx)?;
                    return Poll::Pending;
                }
                Poll::Ready(None) | Poll::Pending => break,
            }
        }
        Poll::Ready(Ok(messages))
    }

    /// Returns the part of the budget for requests that the last messages hold.
    pub(super) fn admitted_bytes(&self) -> usize {
        self.admission.as_ref().filter(|_| self.is_admission_used).map_or(0, Permit::amount)
    }

    /// Returns the budgets of the last messages.
    pub(super) fn finish_messages(&mut self) {
        if std::mem::take(&mut self.is_admission_used) {
            self.admission = None;
        }
        self.delivered_bytes = 0;
    }

    /// Drops the rest of the body. Ready at its end.
    pub(super) fn poll_discarded(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Abort>> {
        while !self.has_ended {
            self.stream.release(std::mem::take(&mut self.withheld_bytes), 0);
            let data = ready!(self.stream.poll_data(cx)?);
            self.has_ended = data.is_none();
            self.withheld_bytes = data.map_or(0, |it| it.len());
        }
        Poll::Ready(Ok(()))
    }

    /// Returns the size up to which a message skips admission.
    fn small_bytes(&self, budgets: &RequestBudgets) -> usize {
        match self.method {
            Method::Pipeline => Limits::SMALL_PIPELINE_BYTES,
            _ => budgets.small_request_bytes,
        }
    }

    /// Buffers the bytes of a two-way stream that come before the service asks for them. The client
    /// gets no further window meanwhile.
    pub(super) fn hold(
        &mut self,
        budgets: &RequestBudgets,
        cx: &mut Context<'_>,
    ) -> Result<(), Abort> {
        while !self.has_ended && self.read(cx)? {}
        self.charge(budgets)
    }

    /// Returns whether an admitted message has made no progress since the last call, while others wait.
    pub(super) fn blocks_others(&mut self) -> bool {
        // One that waits now gets a whole tick after its admission.
        let is_waiting = self.admission.as_ref().is_some_and(Permit::is_waiting);
        !std::mem::replace(&mut self.has_moved, is_waiting)
            && self.admission.as_ref().is_some_and(Permit::is_wanted)
    }

    /// Returns the budget of a pipeline that was idle since the last tick. Its client keeps the window,
    /// and the next large message asks for the budget again.
    pub(super) fn shrink(&mut self) {
        if !self.has_moved && self.withheld_bytes == 0 {
            self.ahead = None;
        }
    }

    /// Adds the current message to the sums of its connection, if it is large.
    pub(super) fn add_to(&self, uploads: &mut Uploads) {
        match &self.admission {
            Some(claim) if claim.is_waiting() => {
                uploads.blocked_requests += usize::from(!self.has_ended);
                uploads.waiting_bytes += self.withheld_bytes;
            }
            Some(_) if !self.is_admission_used => {
                uploads.missing_bytes += self.decoder.missing_bytes();
            }
            Some(_) | None => {}
        }
    }

    /// Admits a waiting message with memory from `room_bytes`, if its client has more to send. Returns
    /// false if that memory does not suffice. Either way, the message no longer waits.
    pub(super) fn stop_waiting(
        &mut self,
        budgets: &RequestBudgets,
        room_bytes: &mut usize,
    ) -> bool {
        if self.has_ended || !self.admission.as_ref().is_some_and(Permit::is_waiting) {
            return true;
        }

        let needed_bytes = self.decoder.needed_bytes(self.small_bytes(budgets));
        let Some(left_bytes) = room_bytes.checked_sub(needed_bytes) else {
            // A refused pipeline stays open until its client has read the results.
            self.admission = None;
            return false;
        };
        *room_bytes = left_bytes;

        let mut loan = budgets.borrowed_bytes.permit(budgets.client);
        loan.charge(needed_bytes);
        self.admission = Some(loan);
        true
    }

    /// Charges the buffered bytes. After a failure they are gone, and no further message may be read.
    fn charge(&mut self, budgets: &RequestBudgets) -> Result<(), Abort> {
        // An admission covers one message, and not the bytes that follow it.
        let mut covered_bytes = self.ahead.as_ref().map_or(0, Permit::amount);
        if !self.is_admission_used && self.admission.as_ref().is_some_and(|it| !it.is_waiting()) {
            covered_bytes += PREFIX_BYTES + self.decoder.needed_bytes(self.small_bytes(budgets));
        }
        let bytes = self.delivered_bytes + self.decoder.keep().saturating_sub(covered_bytes);

        let permit =
            self.buffered.get_or_insert_with(|| budgets.buffer_bytes.permit(budgets.client));
        if permit.resize_for(self.method.row().mode == Mode::Renew, bytes) {
            return Ok(());
        }

        // A refused pipeline stays open until its client has read the results.
        self.decoder.clear();
        Err(Error::Overloaded(Overload::WaitingRequests).into())
    }

    /// Returns the bytes that the client may send beyond its window, while a message is incomplete.
    fn ahead_bytes(&mut self, budgets: &RequestBudgets, needed_bytes: usize) -> usize {
        // Further messages follow in a pipeline. With window for only one at a time, each would take a
        // round trip.
        if self.method == Method::Pipeline && needed_bytes > budgets.small_request_bytes {
            let permit = || budgets.window_bytes.permit(budgets.client);
            let _fits = self.ahead.get_or_insert_with(permit).resize(budgets.pipeline_ahead_bytes);
        }

        // The first bytes of a body count as small, whatever size its head states.
        let is_covered = self.admission.is_some() || self.method == Method::Pipeline;
        let missing_bytes = if is_covered { self.decoder.missing_bytes() } else { 0 };
        missing_bytes.max(self.ahead.as_ref().map_or(0, Permit::amount))
    }

    /// Reads the next bytes of the body. Returns false if none have arrived.
    fn read(&mut self, cx: &mut Context<'_>) -> Result<bool, Abort> {
        match self.stream.poll_data(cx)? {
            Poll::Ready(Some(data)) => {
                self.withheld_bytes += data.len();
                self.decoder.push(data);
                // The end nearly always comes with the message.
                self.has_ended = self.stream.is_end();
            }
            Poll::Ready(None) => self.has_ended = true,
            Poll::Pending => return Ok(false),
        }
        Ok(true)
    }

    fn poll_admitted(
        &mut self,
        budgets: &mut RequestBudgets,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, Abort>> {
        let small_bytes = self.small_bytes(budgets);
        let work_bytes = &mut budgets.work_bytes;
        if *work_bytes >= Limits::MAX_MESSAGE_BYTES && self.decoder.translates() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let is_complete = loop {
            let is_complete = self.decoder.is_complete(self.has_ended, work_bytes)?;
            if is_complete || !self.read(cx)? {
                break is_complete;
            }
        };
        let needed_bytes = self.decoder.needed_bytes(small_bytes);
        if needed_bytes > small_bytes || self.admission.is_some() {
            let permit = || budgets.request_bytes.permit(budgets.client);
            let permit = self.admission.get_or_insert_with(permit);
            if !permit.acquire(needed_bytes) {
                let waker = cx.waker().clone();
                permit.enqueue(needed_bytes, || waker.wake());
                return Poll::Pending;
            }
            self.decoder.reserve();
        }
        // The bytes of later messages stay withheld.
        let released_bytes = self.withheld_bytes.saturating_sub(self.decoder.later_bytes());
        let ahead_bytes = if is_complete { 0 } else { self.ahead_bytes(budgets, needed_bytes) };
        self.stream.release(released_bytes, ahead_bytes);
        self.withheld_bytes -= released_bytes;
        self.has_moved |= released_bytes > 0;
        if !is_complete {
            return Poll::Pending;
        }
        let message = self.decoder.take(small_bytes, &mut budgets.work_bytes)?;
        if let (Some(permit), Some(message)) = (&mut self.admission, &message)
            && self.decoder.translates()
        {
            permit.charge(self.method.decoded_bytes(message.len(), Some(message), budgets.txn));
        }
        budgets.received_bytes += message.as_ref().map_or(0, Bytes::len);
        Poll::Ready(Ok(message))
    }
}
