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
    /// The memory reserved for the extra flow-control window of a pipeline, a stream that carries
    /// many calls. The extra window lets the client send large messages without waiting a round
    /// trip for each.
    ahead_permit: Option<BudgetPermit>,
    /// The memory reserved for received bytes that neither `admission_permit` nor `ahead_permit`
    /// accounts for, such as an incomplete small message. If it cannot grow, the call is rejected.
    buffer_permit: Option<BudgetPermit>,
    /// The estimated memory of the last batch of stream messages returned by `poll_messages`. It
    /// still counts against the client's memory limit until the batch has been processed.
    delivered_bytes: usize,
    /// True if the memory reserved in `admission_permit` belongs to a message that was already
    /// returned to the caller, and not to one that is still arriving. No further message is
    /// returned until `finish_messages` releases it.
    is_admitted_message_delivered: bool,
    /// True if bytes of the body were consumed since the last periodic check for slow clients. A
    /// large message without such progress is aborted if other requests wait for its reserved
    /// memory.
    has_progressed: bool,
    /// The permit from the request budget for a large message. It may still be waiting in the
    /// budget's queue.
    pub(super) admission_permit: Option<BudgetPermit>,
}

/// Statistics about one connection's requests whose bodies are still arriving. HTTP/2 flow control
/// uses them to size its windows, and to detect requests that block each other.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UploadStats {
    /// The number of incomplete requests, not counting bidirectional streams.
    pub(super) request_count: usize,
    /// The number of incomplete requests on all HTTP/2 connections of this thread. If it is high,
    /// stream windows are reduced, so that the requests do not fill the server's memory.
    pub(super) executor_request_count: usize,
    /// The number of bytes that have yet to arrive for the large requests whose memory is already
    /// reserved.
    pub(super) missing_bytes: usize,
    /// The number of large requests that wait for memory to be reserved for them, and whose client
    /// has not sent the whole body yet.
    pub(super) blocked_request_count: usize,
    /// The number of bytes received so far for the large requests that still wait for memory to be
    /// reserved for them.
    pub(super) waiting_bytes: usize,
}

/// The memory budgets, limits and counters that the request bodies of one connection share.
pub(super) struct RequestBudgets {
    pub(super) client: IpAddr,
    /// The memory limit for large requests, shared by all clients. A large message must reserve its
    /// size here before the client may send the rest of it.
    pub(super) request_bytes: FairBudget,
    /// The memory limit for received bytes that have no other reservation, such as small messages
    /// and the start of a large one that waits for memory. A call that exceeds it is rejected.
    pub(super) buffer_bytes: FairBudget,
    /// The memory limit for the extra flow-control window of pipelines, which are streams that
    /// carry many calls. Each reserves `pipeline_ahead_bytes` here while it sends large messages.
    window_bytes: FairBudget,
    /// Counts the memory of large messages that were accepted although `request_bytes` was full,
    /// because their waiting blocked a proxy's other calls. It has no limit of its own.
    borrowed_bytes: FairBudget,
    /// The extra flow-control window that a pipeline (a stream that carries many calls) gets while
    /// it sends large messages.
    pipeline_ahead_bytes: usize,
    /// The decoded size up to which a request is read without reserving memory from
    /// `request_bytes`.
    pub(super) small_request_bytes: usize,
    pub(super) txn: TxnLimits,
    /// The size of the received messages that have not been reported to the metrics yet.
    pub(super) received_bytes: usize,
    /// The work spent on decompressing messages and converting them to protobuf in the current poll
    /// of the connection's task, in bytes. Above a limit, the connection yields to others. Limiting
    /// the bytes read is not enough, because 2 KiB of gzip can expand to a message of the maximum
    /// size.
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

    /// Returns how many bytes of the memory limit for large requests are reserved for the batch
    /// that `poll_messages` last returned. That is zero if all its messages are small.
    pub(super) fn admitted_bytes(&self) -> usize {
        match &self.admission_permit {
            Some(permit) if self.is_admitted_message_delivered => permit.amount(),
            _ => 0,
        }
    }

    /// Releases the memory reserved for the batch that `poll_messages` last returned. Call it once
    /// those messages are processed, so that other requests can use the memory.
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

    /// Returns the size up to which a message is read at once. A larger one must first reserve its
    /// size from the memory limit for large requests, and may have to wait for that.
    fn admission_threshold_bytes(&self, budgets: &RequestBudgets) -> usize {
        match self.method {
            Method::Pipeline => ClientLimits::SMALL_PIPELINE_BYTES,
            _ => budgets.small_request_bytes,
        }
    }

    /// Buffers the bytes of a bidirectional stream that arrive while its earlier messages are still
    /// being processed, and counts them against the client's memory limit. Grants no new
    /// flow-control window, so that a correct client soon stops sending.
    pub(super) fn buffer_input(
        &mut self,
        budgets: &RequestBudgets,
        cx: &mut Context<'_>,
    ) -> Result<(), AbortReason> {
        while !self.has_ended && self.read(cx)? {}
        self.charge_buffered(budgets)
    }

    /// Returns true if a large message holds reserved memory that other requests wait for, but none
    /// of its bytes were consumed since this method last ran. The caller then aborts the call. Call
    /// it once per periodic check for slow clients, because it resets `has_progressed`.
    pub(super) fn blocks_others(&mut self) -> bool {
        // While a message waits for memory, its client is not allowed to send. Count that as
        // progress, so that the client gets at least one full check interval after the memory is
        // reserved.
        let is_waiting = self.admission_permit.as_ref().is_some_and(BudgetPermit::is_waiting);
        let has_progressed = std::mem::replace(&mut self.has_progressed, is_waiting);
        !has_progressed && self.admission_permit.as_ref().is_some_and(BudgetPermit::blocks_others)
    }

    /// Releases the memory reserved for the extra flow-control window of a pipeline (a stream that
    /// carries many calls), if the stream has been idle since the last periodic check. Other
    /// pipelines can then use it. The client keeps the window that it was granted, and its next
    /// large message reserves the memory again.
    pub(super) fn release_idle_budget(&mut self) {
        if !self.has_progressed && self.withheld_bytes == 0 {
            self.ahead_permit = None;
        }
    }

    /// Adds the message that is being received to `uploads`, the statistics from which the
    /// connection sizes its flow-control windows. Only a large message counts, whether it waits for
    /// memory or has reserved it.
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

    /// Accepts or rejects a partly received message that waits for memory, so that it stops
    /// blocking the other calls of a proxy's connection.
    ///
    /// If the message fits in `borrowable_bytes`, accepts it beyond the memory limit for large
    /// requests, and subtracts its size. Otherwise cancels its wait and returns false, and the
    /// caller must reject the call. Returns true in all other cases, also if no message waits.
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
            // Stop waiting for memory now, and not only when this reader is dropped. A rejected
            // stream of pipelined calls stays open until its client has read the earlier results.
            self.admission_permit = None;
            return false;
        };
        *borrowable_bytes = left_bytes;

        let mut borrowed_permit = budgets.borrowed_bytes.permit(budgets.client);
        borrowed_permit.charge(needed_bytes);
        self.admission_permit = Some(borrowed_permit);
        true
    }

    /// Reserves memory from `budgets.buffer_bytes` for the buffered bytes that have no reservation
    /// yet, so that a client that ignores flow control cannot exhaust the server's memory. If they
    /// do not fit, discards them and fails, and the caller must not read another message.
    fn charge_buffered(&mut self, budgets: &RequestBudgets) -> Result<(), AbortReason> {
        // Add up the bytes that already have memory reserved. The reservation of a large message
        // covers only that message, and not the bytes of later messages in the buffer.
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
        if permit.resize_for(self.method.properties().mode == MethodMode::Renew, bytes) {
            return Ok(());
        }

        // Free the buffered bytes now, and not only when this reader is dropped. A rejected stream
        // of pipelined calls stays open until its client has read the earlier results.
        self.decoder.clear();
        Err(Error::Overloaded(OverloadCause::WaitingRequests).into())
    }

    /// Returns how much flow-control window to grant beyond the normal stream window, so that the
    /// rest of an incomplete message can arrive without further round trips. A stream of pipelined
    /// calls with a large message also gets window for its next messages, if memory can be reserved
    /// for them.
    fn ahead_bytes(&mut self, budgets: &RequestBudgets, needed_bytes: usize) -> usize {
        // A pipeline is a stream that carries many calls, so more messages follow this one. Reserve
        // memory for them too: if the flow-control window covered only one message at a time, each
        // would cost a round trip.
        if self.method == Method::Pipeline && needed_bytes > budgets.small_request_bytes {
            let permit = || budgets.window_bytes.permit(budgets.client);
            let _fits =
                self.ahead_permit.get_or_insert_with(permit).resize(budgets.pipeline_ahead_bytes);
        }

        // Grant extra window for the rest of the message only if memory is reserved for it, or the
        // stream is a pipeline of many calls. A body with a large `Content-Length` has no
        // reservation while only a few of its bytes have arrived.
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
                // The client nearly always ends the stream in the same frame as its message.
                // Checking for that here saves another poll.
                self.has_ended = self.stream.is_end();
            }
            Poll::Ready(None) => self.has_ended = true,
            Poll::Pending => return Ok(false),
        }
        Ok(true)
    }

    /// Polls for the next complete message, and grants the client new flow-control window for the
    /// bytes consumed. A large message first waits until its size can be reserved from the memory
    /// limit for large requests. Returns `None` at the end of a bidirectional stream.
    fn poll_admitted_message(
        &mut self,
        budgets: &mut RequestBudgets,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, AbortReason>> {
        let small_bytes = self.admission_threshold_bytes(budgets);
        let work_bytes = &mut budgets.work_bytes;
        // Yield if this poll of the connection's task has already spent much time on decompressing
        // messages or converting them to protobuf, so that other connections are not starved.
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
        // A large message waits here until memory is reserved for it. The client gets no new
        // flow-control window meanwhile, so the rest of the message stays in the client.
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

        // Grant new flow-control window only for the bytes of the current message. Later messages
        // in the buffer have no memory reserved yet, so the client must not be allowed to send more
        // of them.
        let released_bytes = self.withheld_bytes.saturating_sub(self.decoder.trailing_bytes());
        let ahead_bytes = if is_complete { 0 } else { self.ahead_bytes(budgets, needed_bytes) };
        self.stream.release(released_bytes, ahead_bytes);
        self.withheld_bytes -= released_bytes;
        self.has_progressed |= released_bytes > 0;
        if !is_complete {
            return Poll::Pending;
        }

        let message = self.decoder.take(small_bytes, &mut budgets.work_bytes)?;
        // The memory for a message that had to be decompressed or converted to protobuf was
        // reserved by an estimate. Correct the reservation, now that the real size is known.
        if let (Some(permit), Some(message)) = (&mut self.admission_permit, &message)
            && self.decoder.needs_translation()
        {
            permit.charge(self.method.decoded_bytes(message.len(), Some(message), budgets.txn));
        }

        budgets.received_bytes += message.as_ref().map_or(0, Bytes::len);
        Poll::Ready(Ok(message))
    }
}
