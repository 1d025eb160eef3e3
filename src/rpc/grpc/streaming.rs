//! Streamed responses: `List`, `Snapshot`, `Watch` of the health service, and reflection.
//!
//! Each call sends its next message only when the client's window has admitted the last one. So a
//! slow client makes the server buffer a few chunks, and the producer waits.

use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_lite::FutureExt;
use prost::Message;
use tokio::sync::mpsc::Receiver;

use super::backend::{Backend, BackupChunk, HealthService, ListChunk};
use super::body::Body;
use super::convert::{framed, health_message, put_list_item};
use super::reflection::Registry;
use super::respond::{Gone, Outflow};
use super::share::Share;
use super::status::Status;
use crate::proto::grpc::reflection::v1::ServerReflectionRequest;
use crate::runtime::Timer;

/// The interval at which a health watch looks for a change.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);

/// A call with a streamed response.
pub(super) enum Streaming {
    List(Receiver<ListChunk>),
    Backup(Receiver<BackupChunk>),
    /// One message that the client's window or the socket did not admit at once.
    Answer {
        /// The parts that are left, the last one first.
        parts: Vec<Bytes>,
        _unread_bytes: Share,
    },
    Watch(Watch),
    Reflection(Reflection),
}

/// Sends the health of one service, now and at each change.
pub(super) struct Watch {
    /// `None` if the service does not exist. The call stays open: a later version may have it.
    service: Option<HealthService>,
    /// The last state sent to the client, or `None` before the first.
    told: Option<Option<bool>>,
    next_look: Timer,
}

/// Responds to reflection requests one by one.
pub(super) struct Reflection {
    pub(super) requests: Body,
    pub(super) registry: Rc<Registry>,
    /// The size of the last answer, which repeats its request.
    pub(super) unread_bytes: Share,
    pub(super) _window: Share,
}

/// The end of a stream.
pub(super) enum End {
    /// The stream ends with these trailers.
    Finished(Result<(), Status>),
    /// The client has disconnected, so there are no trailers.
    Gone,
}

impl From<Gone> for End {
    fn from(_: Gone) -> End {
        End::Gone
    }
}

impl Streaming {
    /// Sends as much as the client's window and the producer allow. Ready at the end of the stream.
    pub(super) fn poll<B: Backend>(
        &mut self,
        outflow: &mut Outflow,
        backend: &B,
        out: &mut BytesMut,
        cx: &mut Context<'_>,
    ) -> Poll<End> {
        if outflow.poll_gone(cx).is_ready() {
            return Poll::Ready(End::Gone);
        }
        loop {
            if let Err(gone) = ready!(outflow.poll_sent(cx)) {
                return Poll::Ready(gone.into());
            }
            let next = match self {
                Streaming::Answer { parts, .. } => Poll::Ready(
                    parts.pop().map_or(Next::End(End::Finished(Ok(()))), Next::Messages),
                ),
                Streaming::List(receiver) => poll_chunk(receiver, cx, |items| {
                    items.iter().for_each(|item| put_list_item(item, out));
                    out.split().freeze()
                }),
                Streaming::Backup(receiver) => {
                    poll_chunk(receiver, cx, |response| framed(&response, out))
                }
                Streaming::Watch(watch) => watch.poll(backend, out, cx),
                Streaming::Reflection(reflection) => reflection.poll(out, cx),
            };
            match ready!(next) {
                Next::Messages(messages) => outflow.push(messages),
                Next::End(end) => return Poll::Ready(end),
            }
        }
    }
}

/// The next step of a stream.
enum Next {
    /// Send these framed messages.
    Messages(Bytes),
    End(End),
}

fn poll_chunk<T>(
    receiver: &mut Receiver<Result<T, Status>>,
    cx: &mut Context<'_>,
    encode: impl FnOnce(T) -> Bytes,
) -> Poll<Next> {
    Poll::Ready(match ready!(receiver.poll_recv(cx)) {
        Some(Ok(chunk)) => Next::Messages(encode(chunk)),
        Some(Err(status)) => Next::End(End::Finished(Err(status))),
        None => Next::End(End::Finished(Ok(()))),
    })
}

impl Watch {
    pub(super) fn new(service: Option<HealthService>) -> Watch {
        Watch { service, told: None, next_look: Timer::new(HEALTH_INTERVAL) }
    }

    fn poll<B: Backend>(
        &mut self,
        backend: &B,
        out: &mut BytesMut,
        cx: &mut Context<'_>,
    ) -> Poll<Next> {
        loop {
            let serving = self.service.map(|service| backend.health(service));
            if self.told != Some(serving) {
                self.told = Some(serving);
                return Poll::Ready(Next::Messages(health_message(serving, out)));
            }
            ready!(self.next_look.poll(cx));
            self.next_look = Timer::new(HEALTH_INTERVAL);
        }
    }
}

impl Reflection {
    fn poll(&mut self, out: &mut BytesMut, cx: &mut Context<'_>) -> Poll<Next> {
        let end = match ready!(self.requests.poll_next_message(cx)) {
            Ok(Some(message)) => match ServerReflectionRequest::decode(message) {
                Ok(request) => {
                    let answer = framed(&self.registry.answer(request), out);
                    if self.unread_bytes.resize(answer.len()) {
                        return Poll::Ready(Next::Messages(answer));
                    }
                    End::Finished(Err(Status::overloaded(
                        "too many responses wait for this client",
                    )))
                }
                Err(error) => End::Finished(Err(Status::malformed_message(error))),
            },
            Ok(None) => End::Finished(Ok(())),
            Err(error) => match error.into_status() {
                Some(status) => End::Finished(Err(status)),
                None => End::Gone,
            },
        };
        Poll::Ready(Next::End(end))
    }
}
