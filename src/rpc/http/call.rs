//! A call in the service, for a task that waits for its outputs.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use futures_lite::future::or;

use crate::rpc::port::{Backend, Inbox};
use crate::runtime::wait::Signal;
use crate::service::{CallId, Error, Head, Input, Output, Permit, Request, Response};

/// An open call. Dropping it closes the call.
pub(super) struct Call<'a> {
    backend: &'a dyn Backend,
    id: CallId,
    inbox: Rc<Inbox>,
    response: Cell<Option<Response>>,
    is_last: Cell<bool>,
    has_responded: Signal,
    /// Raised when the service asks for the client's next messages.
    pub(super) is_receptive: Signal,
}

impl<'a> Call<'a> {
    /// Opens a call. `memory` is held until the service has ended it.
    pub(super) async fn open(
        backend: &'a dyn Backend,
        head: Head,
        request: Request,
        memory: Option<Permit>,
    ) -> Call<'a> {
        let inbox = Inbox::new(poll_fn(|cx| Poll::Ready(cx.waker().clone())).await);
        let id = backend.router().open(&inbox, 0, memory);
        backend.send(id, Input::Open(head, request));
        let (response, is_last, has_responded, is_receptive) = Default::default();
        Call { backend, id, inbox, response, is_last, has_responded, is_receptive }
    }

    pub(super) fn send(&self, input: Input) {
        self.backend.send(self.id, input);
    }

    /// Receives the outputs of the service while `work` runs. A failure ends `work` at once, which
    /// frees a response that the client does not read.
    pub(super) async fn drive<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let failure = poll_fn(|_| {
            while let Some((_, output)) = self.inbox.pop() {
                match output {
                    Output::More(response) => self.respond(Some(response), false),
                    Output::Last(response) => self.respond(Some(response), true),
                    Output::End(result) => self.respond(result?, true),
                    Output::Receive => self.is_receptive.raise(),
                }
            }
            Poll::Pending
        });
        or(failure, work).await
    }

    /// Waits for a response, within [`drive`](Call::drive). Also returns whether it is the last.
    pub(super) async fn next_response(&self) -> (Option<Response>, bool) {
        self.has_responded.wait().await;
        (self.response.take(), self.is_last.get())
    }

    fn respond(&self, response: Option<Response>, is_last: bool) {
        self.response.set(response);
        self.is_last.set(is_last);
        self.has_responded.raise();
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if self.backend.router().close(self.id) {
            let may_be_sent = self.is_last.get() && self.response.take().is_none();
            self.send(if may_be_sent { Input::Close } else { Input::Cancel });
        }
    }
}
