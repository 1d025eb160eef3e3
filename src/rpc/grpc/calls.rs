//! The open calls of one connection.
//!
//! ```text
//!             request complete            a response that fits the window
//!  Receiving ------------------> Waiting ---------------------------------> ended
//!                                   | any other output                        ^
//!                                   v                                         |
//!  a two-way stream -----------> Sending -------------------------------------+
//! ```
//!
//! A call also ends when it is cancelled, at its deadline, or with the connection.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use foldhash::fast::FixedState;
use h2::RecvStream;
use h2::server::SendResponse;
use hashbrown::HashMap;

use super::body::{Body, Intake};
use super::call_memory::CallMemory;
use super::framing::{FrameError, PREFIX_BYTES, put_prefix};
use super::handover::hand_over;
use super::ready::ReadyStreams;
use super::respond::{self, Abort, Outflow};
use super::route::{Refusal, Route, read_head};
use super::streaming::{Streaming, Then};
use crate::rpc::http::Gateway;
use crate::rpc::port::credential::CredentialReader;
use crate::rpc::port::{Backend, CallEnd, Inbox, Shared, Slot, Usage};
use crate::service::{
    CallId, Credential, Encode, Error, Head, Input, Method, Mode, Outcome, Output, Permit, Shape,
};

/// The size of the buffer that small responses are written into.
const ANSWER_BLOCK_BYTES: usize = 4 << 10;

/// All open calls of a connection. A token is in exactly one of the three tables.
pub(super) struct Calls<B: Backend> {
    shared: Rc<Shared<B>>,
    gateway: Rc<Gateway<B>>,
    credentials: CredentialReader,
    inbox: Rc<Inbox>,
    pub(super) intake: Intake,
    pub(super) memory: CallMemory,
    /// Responses are encoded here and then split off.
    out: BytesMut,
    next_token: u64,
    receiving: BTreeMap<u64, Receiving>,
    waiting: HashMap<u64, Waiting, FixedState>,
    sending: HashMap<u64, Box<Sending>, FixedState>,
    /// Those of `sending` that can make progress.
    ready: Arc<ReadyStreams>,
    /// The deadlines of the calls that have one, earliest first.
    deadlines: BTreeSet<(Instant, u64)>,
    is_draining: bool,
    /// The bytes that the socket has room for in this pass. Responses beyond them wait in
    /// `sending`.
    room_bytes: usize,

    /// The start of this pass. One clock reading serves all calls that begin or end in it.
    now: Instant,
    /// The time when a call last ended, or when the connection was accepted.
    last_used: Instant,
}

/// The state common to all open calls.
struct Call {
    token: u64,
    method: Method,
    requires_leader: bool,
    credential: Credential,
    began: Instant,
    deadline: Option<Instant>,
    /// `None` until the service has the request.
    id: Option<CallId>,
}

/// A call whose request is incomplete, or waits for admission.
struct Receiving {
    call: Call,
    body: Body,
    respond: SendResponse<Bytes>,
}

/// A call that waits for the first output of the service.
struct Waiting {
    call: Call,
    respond: SendResponse<Bytes>,
}

/// A call whose response has begun.
struct Sending {
    call: Call,
    streaming: Streaming,
    waker: Waker,
}

impl<B: Backend> Calls<B> {
    pub(super) fn new(
        shared: Rc<Shared<B>>,
        slot: &Slot,
        gateway: Rc<Gateway<B>>,
        waker: Waker,
    ) -> Calls<B> {
        Calls {
            credentials: CredentialReader::new(gateway.user),
            gateway,
            ready: ReadyStreams::new(waker.clone()),
            inbox: Inbox::new(waker),
            intake: Intake {
                client: slot.client,
                request_bytes: shared.request_bytes.clone(),
                buffer_bytes: shared.buffer_bytes.clone(),
                small_request_bytes: shared.limits.small_request_bytes,
                inflated_bytes: 0,
            },
            memory: CallMemory::new(&shared.buffer_bytes, slot.client),
            out: BytesMut::with_capacity(ANSWER_BLOCK_BYTES),
            next_token: 0,
            receiving: BTreeMap::new(),
            waiting: HashMap::default(),
            sending: HashMap::default(),
            deadlines: BTreeSet::new(),

            is_draining: false,
            room_bytes: 0,

            now: Instant::now(),
            last_used: slot.usage.get().last,
            shared,
        }
    }

    /// Returns true if outputs of the service wait to be written.
    pub(super) fn has_outputs(&self) -> bool {
        !self.inbox.is_empty()
    }

    /// Returns true if responses wait for room in the socket.
    pub(super) fn is_held_back(&self) -> bool {
        self.ready.len() > 0
    }

    /// Ends the calls that would last as long as their client wants, so that it resumes them elsewhere.
    pub(super) fn drain(&mut self) {
        self.is_draining = true;
        let calls = self
            .waiting
            .values()
            .map(|it| &it.call)
            .chain(self.sending.values().map(|it| &it.call));
        let endless = calls.filter(|call| call.method.is_endless()).map(|call| call.token);
        for token in endless.collect::<Vec<_>>() {
            self.abort(token, |_| Error::ShuttingDown.into());
        }
    }

    pub(super) fn usage(&self) -> Usage {
        let is_busy =
            !self.receiving.is_empty() || !self.waiting.is_empty() || !self.sending.is_empty();
        Usage { is_established: true, is_busy, last: self.last_used }
    }

    /// Returns true if the socket should not be read: requests wait for admission, further ones
    /// would soon be refused, and no call needs the client's frames to free its budget.
    pub(super) fn is_congested(&self) -> bool {
        let admissions = || self.receiving.values().filter_map(|it| it.body.admission.as_ref());
        admissions().next().is_some()
            && self.shared.buffer_bytes.used() > self.shared.limits.buffer_bytes / 8
            && admissions().all(Permit::is_waiting)
            && self.sending.values().all(|sending| sending.call.method.row().shape == Shape::Watch)
    }

    /// Returns the earliest deadline of all calls.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Begins another pass of the connection's turn. The socket has room for `room_bytes`.
    pub(super) fn begin_pass(&mut self, now: Instant, room_bytes: usize) {
        self.now = now;
        self.room_bytes = room_bytes;
    }

    /// Accepts a new call and processes as much of its body as has arrived.
    pub(super) fn open(
        &mut self,
        request: http::Request<RecvStream>,
        respond: SendResponse<Bytes>,
        cx: &mut Context<'_>,
    ) {
        let (parts, stream) = request.into_parts();
        let Route { method, timeout, is_gzip, requires_leader } = match read_head(&parts) {
            _ if !self.gateway.slot.offer.grpc => {
                return hand_over(&self.gateway, &parts, stream, respond);
            }
            Ok(route) => route,
            Err(Refusal::Http(_)) if Method::by_path(parts.uri.path()).is_none() => {
                return hand_over(&self.gateway, &parts, stream, respond);
            }
            Err(refusal) => {
                self.shared.observer.call_refused();
                // The client may be gone.
                return drop(respond::refuse(respond, &refusal));
            }
        };
        let token = self.next_token;
        self.next_token += 1;
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let credential = self.credentials.read(&parts.headers);
        let call = Call {
            token,
            method,
            requires_leader,
            credential,
            began: self.now,
            deadline,
            id: None,
        };
        self.deadlines.extend(deadline.map(|deadline| (deadline, token)));
        self.shared.observer.call_began();
        let (shape, is_renewal) = (method.row().shape, method.row().mode == Mode::Renew);
        if !self.memory.admits(self.open_calls(), is_renewal) {
            let error = Error::Overloaded("too many calls of this client are open");
            return self.fail(&call, respond, error.into());
        }
        let receiving = Receiving { body: Body::new(stream, call.method, is_gzip), call, respond };
        if shape == Shape::Duplex {
            self.open_duplex(receiving)
        } else {
            self.receive(receiving, cx)
        }
    }

    /// Continues the calls whose request is incomplete.
    pub(super) fn poll_receiving(&mut self, cx: &mut Context<'_>) {
        for (_, receiving) in std::mem::take(&mut self.receiving) {
            self.receive(receiving, cx);
        }
    }

    /// Handles the outputs of the service that have arrived.
    pub(super) fn take_outputs(&mut self) {
        while let Some((token, output)) = self.inbox.pop() {
            if let Some(waiting) = self.waiting.remove(&token) {
                self.answer(waiting, output);
            } else if let Some(sending) = self.sending.remove(&token) {
                self.queue(sending, output);
            }
        }
    }

    /// Continues the responses that are ready, while the socket has room.
    pub(super) fn poll_sending(&mut self) {
        for _ in 0..self.ready.len() {
            if self.room_bytes == 0 {
                return;
            }
            if let Some(sending) = self.ready.pop().and_then(|token| self.sending.remove(&token)) {
                self.send(sending);
            }
        }
    }

    /// Ends the calls that the client has cancelled.
    pub(super) fn end_cancelled(&mut self, cx: &mut Context<'_>) {
        let receiving = self.receiving.iter_mut().map(|(token, it)| (*token, &mut it.respond));
        let waiting = self.waiting.iter_mut().map(|(token, it)| (*token, &mut it.respond));
        // The others are woken, unless the socket has no room.
        let sending =
            self.sending.iter_mut().take(if self.room_bytes == 0 { usize::MAX } else { 0 });
        let sending = sending.filter_map(|(token, it)| {
            it.streaming.outflow.is_reset(&mut Context::from_waker(&it.waker)).then_some(*token)
        });
        let cancelled = receiving
            .chain(waiting)
            .filter_map(|(token, respond)| respond.poll_reset(cx).is_ready().then_some(token));
        for token in cancelled.chain(sending).collect::<Vec<_>>() {
            self.abort(token, |_| Abort::Gone);
        }
    }

    /// Fails the calls whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some((deadline, token)) = self.deadlines.first().copied()
            && deadline <= now
        {
            self.abort(token, |call| match call.id {
                Some(_) => call.method.late().into(),
                None => Error::DeadlineExceeded(Outcome::NotDone).into(),
            });
        }
    }

    /// Fails the calls that have waited too long for their client. Called at each tick.
    pub(super) fn end_stalled(&mut self) {
        self.memory.shrink(self.open_calls());
        let limits = &self.shared.limits;
        let max_receiving = Duration::from_millis(limits.max_receiving_ms);
        let unfinished = self.receiving.iter_mut().filter_map(|(token, it)| {
            (it.body.blocks_others() || it.call.began + max_receiving < self.now).then_some(*token)
        });
        let unread = self.sending.iter_mut().filter_map(|(token, sending)| {
            let Streaming { outflow, requests, .. } = &mut sending.streaming;
            let blocks_others = requests.as_mut().is_some_and(Body::blocks_others);
            (outflow.tick() > limits.max_unread_stream_ms || blocks_others).then_some(*token)
        });
        for token in unfinished.chain(unread).collect::<Vec<_>>() {
            self.abort(token, |call| match call.id {
                Some(_) => call.method.unsent(Error::Unread).into(),
                None => Error::Overloaded("timed out waiting for the request").into(),
            });
        }
    }

    /// Returns at least the number of open calls, with cancelled ones that the service works on.
    fn open_calls(&self) -> usize {
        self.receiving.len() + self.inbox.expected() + self.sending.len()
    }
}

/// The transitions between the tables.
impl<B: Backend> Calls<B> {
    fn receive(&mut self, mut receiving: Receiving, cx: &mut Context<'_>) {
        let Poll::Ready(message) = receiving.body.poll_message(&mut self.intake, cx) else {
            self.receiving.insert(receiving.call.token, receiving);
            return;
        };
        let Receiving { mut call, body, respond } = receiving;
        let message = message.and_then(|message| Ok(message.ok_or(FrameError::Missing)?));
        match message.and_then(|message| self.submit(&mut call, message, body.admission)) {
            Ok(()) => drop(self.waiting.insert(call.token, Waiting { call, respond })),
            Err(abort) => self.fail(&call, respond, abort),
        }
    }

    fn open_duplex(&mut self, Receiving { call, body, respond }: Receiving) {
        let Ok(outflow) = Outflow::start(respond) else {
            return self.end(&call, CallEnd::Cancelled);
        };
        let mut sending = self.begin_sending(call, outflow, Some(body));
        match self.submit(&mut sending.call, Bytes::new(), None) {
            Ok(()) => drop(self.sending.insert(sending.call.token, sending)),
            failed => self.finish(*sending, failed),
        }
    }

    fn send(&mut self, mut sending: Box<Sending>) {
        let Sending { call, streaming, waker } = &mut *sending;
        let cx = &mut Context::from_waker(waker);
        if streaming.outflow.is_reset(cx) {
            return self.finish(*sending, Err(Abort::Gone));
        }
        let moved_before = streaming.outflow.moved_bytes();
        let polled = loop {
            match streaming.poll(call.method, &mut self.intake, cx) {
                Poll::Ready(Ok(Some(input))) => {
                    self.shared.backend.send(call.id.expect("the service has the call"), input)
                }
                polled => break polled,
            }
        };
        let moved_bytes = streaming.outflow.moved_bytes() - moved_before;
        self.room_bytes = self.room_bytes.saturating_sub(moved_bytes);
        match polled {
            Poll::Pending => drop(self.sending.insert(call.token, sending)),
            Poll::Ready(end) => self.finish(*sending, end.map(drop)),
        }
    }

    fn submit(&self, call: &mut Call, message: Bytes, permit: Option<Permit>) -> Result<(), Abort> {
        if self.is_draining && call.method.is_endless() {
            return Err(Error::ShuttingDown.into());
        }
        let request = call.method.decode(message)?;
        let head = Head {
            client: self.intake.client,
            access: self.gateway.access,
            credential: call.credential,
            timeout_ms: call.deadline.map(|deadline| (deadline - self.now).as_millis() as u64),
            requires_leader: call.requires_leader,
            copies_values: false,
        };
        let id =
            *call.id.insert(self.shared.backend.router().open(&self.inbox, call.token, permit));
        self.shared.backend.send(id, Input::Open(head, request));
        Ok(())
    }

    /// Begins a response. Most fit the client's window, and are sent whole.
    fn answer(&mut self, Waiting { call, respond }: Waiting, output: Output) {
        if let Output::End(Err(error)) = output {
            return self.fail(&call, respond, error.into());
        }
        let Ok(mut outflow) = Outflow::start(respond) else {
            return self.end(&call, CallEnd::Cancelled);
        };
        if let Output::End(Ok(Some(response))) | Output::Last(response) = &output
            && call.method.row().shape == Shape::Unary
            && let bytes = PREFIX_BYTES + response.len_bytes()
            && bytes <= self.room_bytes
            && outflow.admits(bytes)
        {
            self.room_bytes -= bytes;
            self.out.reserve(bytes);
            response.put(&mut self.out, put_prefix);
            let sent = outflow.finish_with(self.out.split().freeze());
            return self.end(&call, sent.map_or(CallEnd::Cancelled, |()| CallEnd::Succeeded));
        }
        self.queue(self.begin_sending(call, outflow, None), output);
    }

    fn begin_sending(&self, call: Call, outflow: Outflow, requests: Option<Body>) -> Box<Sending> {
        let buffer = self.shared.buffer_bytes.permit(self.intake.client);
        let streaming = Streaming {
            outflow,
            response: None,
            then: Then::Wait,
            requests,
            is_receiving: false,
            buffer,
        };
        let waker = self.ready.waker(call.token);
        waker.wake_by_ref();
        Box::new(Sending { call, streaming, waker })
    }

    /// Queues an output for [`poll_sending`](Calls::poll_sending).
    fn queue(&mut self, mut sending: Box<Sending>, output: Output) {
        let streaming = &mut sending.streaming;
        (streaming.response, streaming.then) = match output {
            Output::More(response) => (Some(response), Then::Credit),
            Output::Last(response) => (Some(response), Then::Finish),
            Output::Receive => {
                streaming.is_receiving = true;
                (streaming.response.take(), streaming.then)
            }
            Output::End(Ok(response)) => (response, Then::Finish),
            Output::End(Err(error)) => return self.finish(*sending, Err(error.into())),
        };
        // The service counts only large responses. If the client leaves too many small ones unread, its
        // next calls are refused.
        let bytes = streaming.response.as_ref().map(Encode::len_bytes);
        if let Some(bytes) = bytes.filter(|bytes| *bytes <= self.shared.limits.small_response_bytes)
        {
            streaming.buffer.charge(bytes);
        }
        sending.waker.wake_by_ref();
        self.sending.insert(sending.call.token, sending);
    }

    /// Ends the open call `token`, in whichever table it is.
    fn abort(&mut self, token: u64, cause: impl FnOnce(&Call) -> Abort) {
        if let Some(Receiving { call, respond, .. }) = self.receiving.remove(&token) {
            self.fail(&call, respond, cause(&call));
        } else if let Some(Waiting { call, respond }) = self.waiting.remove(&token) {
            self.fail(&call, respond, cause(&call));
        } else {
            let sending = self.sending.remove(&token).expect("the call is open");
            let abort = cause(&sending.call);
            self.finish(*sending, Err(abort));
        }
    }

    /// Ends a call whose response has not begun.
    fn fail(&mut self, call: &Call, respond: SendResponse<Bytes>, abort: Abort) {
        let Abort::Failed(error) = abort else { return self.end(call, CallEnd::Cancelled) };
        if self.room_bytes == 0 {
            self.memory.keep_failure();
        }
        let status = error.status(call.method.row().api);
        let sent = respond::fail(respond, &status);
        self.end(call, sent.map_or(CallEnd::Cancelled, |()| CallEnd::Failed(status.code)));
    }

    /// Ends a call whose response has begun.
    fn finish(&mut self, Sending { call, streaming, .. }: Sending, result: Result<(), Abort>) {
        let result = match result {
            Ok(()) => Ok(()),
            Err(Abort::Failed(error)) => Err(error.status(call.method.row().api)),
            Err(Abort::Gone) => return self.end(&call, CallEnd::Cancelled),
        };
        let end = CallEnd::of(&result);
        self.end(&call, streaming.outflow.finish(result).map_or(CallEnd::Cancelled, |()| end));
    }

    /// Closes and counts a call that has left its table.
    fn end(&mut self, call: &Call, end: CallEnd) {
        if let Some(deadline) = call.deadline {
            self.deadlines.remove(&(deadline, call.token));
        }
        if let Some(id) = call.id.filter(|id| self.shared.backend.router().close(*id)) {
            let is_sent = end == CallEnd::Succeeded;
            self.shared.backend.send(id, if is_sent { Input::Close } else { Input::Cancel });
        }

        self.last_used = self.now;
        self.shared.observer.call_ended(call.method, end, self.now - call.began);
    }
}

impl<B: Backend> Drop for Calls<B> {
    fn drop(&mut self) {
        let open = self.receiving.keys().chain(self.waiting.keys()).chain(self.sending.keys());
        for token in open.copied().collect::<Vec<_>>() {
            self.abort(token, |_| Abort::Gone);
        }
    }
}
