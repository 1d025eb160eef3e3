//! Reads the messages of a request body, and charges their memory to the client's budgets.
//!
//! A message that is large once decoded must first be admitted, which means that it acquires its
//! size from the request budget. While it waits, the client receives no more flow-control window,
//! so a burst of large requests stays in the client and not in the server's memory. Once admitted,
//! the message gets enough window for all its remaining bytes.
//!
//! A client may ignore its window, so every buffered byte is also charged to a permit: that of an
//! admitted message, that of a busy pipeline, or else one from the buffer budget. If the buffer
//! budget is exhausted, the call is rejected.
//!
//! A budget is a memory limit that clients share, and a permit is the part of it that one holder
//! has. A pipeline is a bidirectional stream whose messages each carry many calls. It is busy while
//! it sends large messages, and may then send ahead: it gets extra window for its next messages. A
//! tick is the connection's periodic check for slow clients.

use std::net::IpAddr;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use super::codec::RequestDecoder;
use super::exchange::{AbortReason, RequestBody};
use super::grpc::framing::PREFIX_BYTES;
use super::port::PortState;
use crate::service::{
    BudgetPermit, ClientLimits, Error, FairBudget, Method, MethodMode, OverloadCause, TxnLimits,
};

/// The estimated memory overhead of a decoded message, in addition to its encoded size.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// Reads and decodes the request body of one call, and holds the permits for its memory.
pub(super) struct BodyReader<S> {
    stream: S,
    method: Method,
    decoder: RequestDecoder,
    /// True once the client has sent the last byte of the body.
    has_ended: bool,
    /// The error caused by a message of a bidirectional stream. It is reported only after the
    /// service has responded to the messages before it.
    pub(super) deferred_failure: Option<AbortReason>,
    /// The number of received bytes whose flow-control window has not been returned to the client
    /// yet.
    withheld_bytes: usize,
    /// The permit for the extra window that a pipeline (a stream that carries many calls) gets
    /// while it sends large messages.
    ahead_permit: Option<BudgetPermit>,
    /// The permit for the buffered bytes that `admission_permit` and `ahead_permit` do not cover.
    buffer_permit: Option<BudgetPermit>,
    /// The memory of the messages that were passed to the service and that it may still be
    /// processing.
    delivered_bytes: usize,
    /// True if `admission_permit` belongs to a message that was already passed to the service, and
    /// not to one that is still arriving.
    is_admitted_message_delivered: bool,
    /// True if flow-control window was returned to the client since the last periodic check for
    /// slow clients.
    has_progressed: bool,
    /// The permit from the request budget for a large message. It may still be waiting in the
    /// budget's queue.
    pub(super) admission_permit: Option<BudgetPermit>,
}

/// Statistics about the incomplete requests of one connection, on which its flow control is based.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UploadStats {
    /// The number of incomplete requests, not counting bidirectional streams.
    pub(super) request_count: usize,
    /// The number of incomplete requests on all HTTP/2 connections of this executor.
    pub(super) executor_request_count: usize,
    /// The number of bytes of admitted requests that have not arrived yet.
    pub(super) missing_bytes: usize,
    /// The number of requests that wait for admission while their client still has bytes to send.
    pub(super) blocked_request_count: usize,
    /// The number of bytes received so far of all requests that wait for admission.
    pub(super) waiting_bytes: usize,
}

/// The memory budgets, limits and counters that the request bodies of one connection share.
pub(super) struct RequestBudgets {
    pub(super) client: IpAddr,
    /// The request budget, from which a large message acquires its size before it is read.
    pub(super) request_bytes: FairBudget,
    /// The buffer budget, for received bytes that no other budget covers.
    pub(super) buffer_bytes: FairBudget,
    /// The budget for the extra window of pipelines. See `pipeline_ahead_bytes`.
    window_bytes: FairBudget,
    /// Counts the messages that were admitted outside the request budget. It has no limit.
    borrowed_bytes: FairBudget,
    /// The extra flow-control window that a pipeline (a stream that carries many calls) gets while
    /// it sends large messages.
    pipeline_ahead_bytes: usize,
    pub(super) small_request_bytes: usize,
    pub(super) txn: TxnLimits,
    /// The size of the received messages that have not been reported to the metrics yet.
    pub(super) received_bytes: usize,
    /// The work spent on decompressing and translating messages in the current time slice, in
    /// bytes. It is limited separately from the bytes read, because 2 KiB of gzip can expand to a
    /// message of the maximum size.
    pub(super) work_bytes: usize,
}

impl RequestBudgets {
    pub(super) fn new<B>(port: &PortState<B>, client: IpAddr) -> RequestBudgets {
        port.last_connection_number.update(|last| last + 1);
        let connection = port.last_connection_number.get();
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

impl<S: RequestBody> BodyReader<S> {
    pub(super) fn new(stream: S, method: Method, decoder: RequestDecoder) -> BodyReader<S> {
        BodyReader {
            stream,
            method,
            decoder,
            has_ended: false,
            deferred_failure: None,
            withheld_bytes: 0,
            ahead_permit: None,
            buffer_permit: None,
            delivered_bytes: 0,
            is_admitted_message_delivered: false,
            has_progressed: true,
            admission_permit: None,
        }
    }

    /// Polls for the message of a call that takes exactly one request.
    pub(super) fn poll_message(
        &mut self,
        budgets: &mut RequestBudgets,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Bytes, AbortReason>> {
        let polled = self.poll_admitted_message(budgets, cx);
        if polled.is_pending() {
            self.charge_buffered(budgets)?;
        }
        polled.map_ok(|message| message.expect("a decoder refuses or supplies a missing one"))
    }

    /// Polls for the next batch of messages of a bidirectional stream. An empty batch means that
    /// the client has ended the stream.
    pub(super) fn poll_messages(
        &mut self,
        budgets: &mut RequestBudgets,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Vec<Bytes>, AbortReason>> {
        self.finish_messages();

        let mut messages = Vec::new();
        while messages.len() < ClientLimits::MAX_BATCHED_MESSAGES
            && !self.is_admitted_message_delivered
        {
            let polled = self.poll_admitted_message(budgets, cx);
            if !messages.is_empty()
                && let Poll::Ready(Err(abort)) = polled
            {
                self.deferred_failure = Some(abort);
                break;
            }

            match polled? {
                Poll::Ready(Some(message)) => {
                    self.is_admitted_message_delivered = self.admission_permit.is_some();
                    self.delivered_bytes += MESSAGE_OVERHEAD_BYTES
                        + message.len().min(self.admission_threshold_bytes(budgets));
                    messages.push(message);
                }
                Poll::Pending if messages.is_empty() => {
                    self.buffer_input(budgets, cx)?;
                    return Poll::Pending;
                }
                Poll::Ready(None) | Poll::Pending => break,
            }
        }

        Poll::Ready(Ok(messages))
    }

    /// Returns the part of the request budget that the last delivered batch of messages holds.
    pub(super) fn admitted_bytes(&self) -> usize {
        match &self.admission_permit {
            Some(permit) if self.is_admitted_message_delivered => permit.amount(),
            _ => 0,
        }
    }

    /// Releases the budget held for the last delivered batch of messages, once the caller is done
    /// with it.
    pub(super) fn finish_messages(&mut self) {
        if std::mem::take(&mut self.is_admitted_message_delivered) {
            self.admission_permit = None;
        }
        self.delivered_bytes = 0;
    }

    /// Reads and discards the rest of the body. Returns `Ready` at the end of the body.
    pub(super) fn poll_discard_rest(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), AbortReason>> {
        while !self.has_ended {
            self.stream.release(std::mem::take(&mut self.withheld_bytes), 0);
            let data = ready!(self.stream.poll_data(cx)?);
            self.has_ended = data.is_none();
            self.withheld_bytes = data.map_or(0, |chunk| chunk.len());
        }
        Poll::Ready(Ok(()))
    }

    /// Returns the size up to which a message is read without waiting for the request budget.
    fn admission_threshold_bytes(&self, budgets: &RequestBudgets) -> usize {
        match self.method {
            Method::Pipeline => ClientLimits::SMALL_PIPELINE_BYTES,
            _ => budgets.small_request_bytes,
        }
    }

    /// Buffers the bytes of a bidirectional stream that arrive before the service asks for more
    /// messages. Returns no flow-control window to the client, so that a correct client soon stops
    /// sending.
    pub(super) fn buffer_input(
        &mut self,
        budgets: &RequestBudgets,
        cx: &mut Context<'_>,
    ) -> Result<(), AbortReason> {
        while !self.has_ended && self.read(cx)? {}
        self.charge_buffered(budgets)
    }

    /// Returns true if an admitted message has made no progress since the last tick, while other
    /// requests wait for the budget that it holds. Call it once per tick: it resets the progress
    /// flag.
    pub(super) fn blocks_others(&mut self) -> bool {
        // A message that is still waiting for admission counts as progressing, so that it has at
        // least one full tick after it is admitted.
        let is_waiting = self.admission_permit.as_ref().is_some_and(BudgetPermit::is_waiting);
        let has_progressed = std::mem::replace(&mut self.has_progressed, is_waiting);
        !has_progressed && self.admission_permit.as_ref().is_some_and(BudgetPermit::blocks_others)
    }

    /// Releases the permit for a pipeline's extra window if the pipeline has been idle since the
    /// last periodic check. The client keeps the window that it was granted, and the next large
    /// message acquires the permit again.
    pub(super) fn release_idle_budget(&mut self) {
        if !self.has_progressed && self.withheld_bytes == 0 {
            self.ahead_permit = None;
        }
    }

    /// Adds the current message to the upload statistics of its connection, if the message needs
    /// admission.
    pub(super) fn add_to(&self, uploads: &mut UploadStats) {
        match &self.admission_permit {
            Some(queued_permit) if queued_permit.is_waiting() => {
                if !self.has_ended {
                    uploads.blocked_request_count += 1;
                }
                uploads.waiting_bytes += self.withheld_bytes;
            }
            Some(_) if !self.is_admitted_message_delivered => {
                uploads.missing_bytes += self.decoder.missing_bytes();
            }
            Some(_) | None => {}
        }
    }

    /// Ends the wait of a message that waits for admission while its client still has bytes to
    /// send.
    ///
    /// If the message fits in `borrowable_bytes`, admits it outside the request budget and
    /// subtracts its size. Otherwise withdraws it from the budget's queue and returns false, and
    /// the caller must reject the call. Returns true in all other cases, also if no message waits.
    pub(super) fn stop_waiting(
        &mut self,
        budgets: &RequestBudgets,
        borrowable_bytes: &mut usize,
    ) -> bool {
        if self.has_ended || !self.admission_permit.as_ref().is_some_and(BudgetPermit::is_waiting) {
            return true;
        }

        let needed_bytes = self.decoder.needed_bytes(self.admission_threshold_bytes(budgets));
        let Some(left_bytes) = borrowable_bytes.checked_sub(needed_bytes) else {
            // Leave the budget's queue now, because a rejected pipeline stays open until its client
            // has read the results.
            self.admission_permit = None;
            return false;
        };
        *borrowable_bytes = left_bytes;

        let mut borrowed_permit = budgets.borrowed_bytes.permit(budgets.client);
        borrowed_permit.charge(needed_bytes);
        self.admission_permit = Some(borrowed_permit);
        true
    }

    /// Charges the buffered bytes that no other permit covers to the buffer budget. If they do not
    /// fit, discards them and fails, and the caller must not read another message.
    fn charge_buffered(&mut self, budgets: &RequestBudgets) -> Result<(), AbortReason> {
        // An admission permit covers one message, but not the bytes of later messages.
        let mut covered_bytes = self.ahead_permit.as_ref().map_or(0, BudgetPermit::amount);
        if !self.is_admitted_message_delivered
            && self.admission_permit.as_ref().is_some_and(|permit| !permit.is_waiting())
        {
            covered_bytes +=
                PREFIX_BYTES + self.decoder.needed_bytes(self.admission_threshold_bytes(budgets));
        }
        let bytes =
            self.delivered_bytes + self.decoder.retain_buffered().saturating_sub(covered_bytes);

        let permit =
            self.buffer_permit.get_or_insert_with(|| budgets.buffer_bytes.permit(budgets.client));
        if permit.resize_for(self.method.row().mode == MethodMode::Renew, bytes) {
            return Ok(());
        }

        // Free the buffer now, because a rejected pipeline stays open until its client has read the
        // results.
        self.decoder.clear();
        Err(Error::Overloaded(OverloadCause::WaitingRequests).into())
    }

    /// Returns how many bytes the client may send in addition to its normal window, while a message
    /// is incomplete. For a pipeline with a large message, first tries to acquire the permit for
    /// sending ahead.
    fn ahead_bytes(&mut self, budgets: &RequestBudgets, needed_bytes: usize) -> usize {
        // In a pipeline, more messages follow this one. If the window covered only one message at a
        // time, each message would cost a round trip.
        if self.method == Method::Pipeline && needed_bytes > budgets.small_request_bytes {
            let permit = || budgets.window_bytes.permit(budgets.client);
            let _fits =
                self.ahead_permit.get_or_insert_with(permit).resize(budgets.pipeline_ahead_bytes);
        }

        // An incomplete body counts as small while few bytes have arrived, whatever its
        // `Content-Length` says. No budget covers the rest yet, so it gets no window for the rest.
        let is_covered = self.admission_permit.is_some() || self.method == Method::Pipeline;
        let missing_bytes = if is_covered { self.decoder.missing_bytes() } else { 0 };
        missing_bytes.max(self.ahead_permit.as_ref().map_or(0, BudgetPermit::amount))
    }

    /// Reads the next bytes of the body. Returns false if none have arrived.
    fn read(&mut self, cx: &mut Context<'_>) -> Result<bool, AbortReason> {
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

    /// Polls for the next complete message, which must pass admission if it is large, and returns
    /// flow-control window for the bytes that were consumed. Returns `None` at the end of a
    /// bidirectional stream.
    fn poll_admitted_message(
        &mut self,
        budgets: &mut RequestBudgets,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, AbortReason>> {
        let small_bytes = self.admission_threshold_bytes(budgets);
        let work_bytes = &mut budgets.work_bytes;
        // Yield if this time slice has already done much decompression or translation.
        if *work_bytes >= ClientLimits::MAX_MESSAGE_BYTES && self.decoder.needs_translation() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let is_complete = loop {
            let is_complete = self.decoder.is_complete(self.has_ended, work_bytes)?;
            if is_complete || !self.read(cx)? {
                break is_complete;
            }
        };
        // A large message waits here for the request budget, and gets no window meanwhile.
        let needed_bytes = self.decoder.needed_bytes(small_bytes);
        if needed_bytes > small_bytes || self.admission_permit.is_some() {
            let permit = || budgets.request_bytes.permit(budgets.client);
            let permit = self.admission_permit.get_or_insert_with(permit);
            if !permit.try_acquire(needed_bytes) {
                let waker = cx.waker().clone();
                permit.enqueue(needed_bytes, || waker.wake());
                return Poll::Pending;
            }
            self.decoder.reserve();
        }

        // Return window only for the current message. Later messages in the buffer are not admitted
        // yet.
        let released_bytes = self.withheld_bytes.saturating_sub(self.decoder.trailing_bytes());
        let ahead_bytes = if is_complete { 0 } else { self.ahead_bytes(budgets, needed_bytes) };
        self.stream.release(released_bytes, ahead_bytes);
        self.withheld_bytes -= released_bytes;
        self.has_progressed |= released_bytes > 0;
        if !is_complete {
            return Poll::Pending;
        }

        let message = self.decoder.take(small_bytes, &mut budgets.work_bytes)?;
        // The size of a compressed or translated message was only an estimate until now.
        if let (Some(permit), Some(message)) = (&mut self.admission_permit, &message)
            && self.decoder.needs_translation()
        {
            permit.charge(self.method.decoded_bytes(message.len(), Some(message), budgets.txn));
        }

        budgets.received_bytes += message.as_ref().map_or(0, Bytes::len);
        Poll::Ready(Ok(message))
    }
}
