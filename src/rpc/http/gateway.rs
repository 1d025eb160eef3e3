//! Answers the requests of one connection, each in a task of its own.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_lite::future::or;
use http::request::Parts;
use http::{Response, StatusCode, Version};

use super::browser::is_misdirected;
use super::call::Call;
use super::console;
use super::encoder::Encoder;
use super::reader::{Reader, Source};
use super::route::{Options, Route, not_found, read_head};
use super::schema::describe;
use super::writer::{JSON, Reply, Sink, Writer};
use crate::rpc::port::{Backend, CallEnd, MAX_HEAD_BYTES, Shared, Slot};
use crate::rpc::stream::Stream;
use crate::runtime::wait::within;
use crate::runtime::{self, Timer};
use crate::service::{
    Access, Api, Code, Credential, Error, Head, Input, Method, Mode, Page, Permit, Shape,
};
use crate::types::NameHash;

/// The memory of an exchange without its messages.
const EXCHANGE_BYTES: usize = 6 << 10;
/// The content type of Prometheus' text format.
const METRICS: &str = "text/plain; version=0.0.4";

/// The gateway, as the client of one connection reaches it.
pub(crate) struct Gateway<B> {
    pub(super) shared: Rc<Shared<B>>,
    pub(crate) slot: Rc<Slot>,
    pub(crate) access: Access,
    /// The common name of the client's certificate. It counts only for gRPC.
    pub(crate) user: Option<NameHash>,
    is_encrypted: bool,
}

/// An accepted request. Dropping it counts its end.
struct Exchange<B> {
    gateway: Rc<Gateway<B>>,
    method: Method,
    began: Instant,
    end: Cell<CallEnd>,
    /// The response is a sequence of lines. False until the service has the call.
    is_stream: Cell<bool>,
    memory: Permit,
}

impl<B: Backend> Gateway<B> {
    /// Creates the gateway of a connection whose TLS handshake is finished.
    pub(crate) fn new(shared: &Rc<Shared<B>>, slot: &Rc<Slot>, stream: &Stream) -> Rc<Gateway<B>> {
        Rc::new(Gateway {
            shared: Rc::clone(shared),
            slot: Rc::clone(slot),
            access: shared.security.access(stream),
            user: shared.security.user(stream),
            is_encrypted: stream.is_encrypted(),
        })
    }

    /// Starts to answer a request.
    pub(crate) fn open(self: &Rc<Self>, head: &Parts, source: Box<dyn Source>, sink: Rc<dyn Sink>) {
        let Shared { security, observer, limits, .. } = &*self.shared;
        if security.has_console
            && self.slot.offer.gateway
            && let Some((response, body)) = console::respond(head).map(Response::into_parts)
            && !is_misdirected(&head.headers, self.is_encrypted, &security.hosts)
        {
            // The body is static, so it needs no budget and no task.
            sink.begin(Response::from_parts(response, ()));
            return sink.send(body, true);
        }
        let mut writer = Writer::new(Rc::clone(&sink), self.buffer());
        let route = read_head(head, self.is_encrypted, &security.hosts);
        let route = match route.and_then(|route| route.offered(self.slot.offer)) {
            Ok(route) => route,
            Err(refusal) => {
                observer.call_refused();
                return writer.reply(refusal);
            }
        };
        let method = if let Route::Method(method, _) = route { method } else { Page::METHOD };
        let mut exchange = Exchange::begin(Rc::clone(self), method);
        let window_bytes = match head.version {
            Version::HTTP_2 => limits.stream_window_bytes,
            _ => MAX_HEAD_BYTES,
        };
        // One window is in the reader when it stops for admission, and the next one arrives.
        let early_bytes = u64::from(window_bytes.min(MAX_HEAD_BYTES) + window_bytes);
        let early_bytes = source.len_bytes().unwrap_or(u64::MAX).min(early_bytes);
        let mut early = self.buffer();
        let is_renewal = method.row().mode == Mode::Renew;
        if !exchange.memory.resize_for(is_renewal, EXCHANGE_BYTES)
            || !early.resize_for(is_renewal, early_bytes as usize)
        {
            return exchange
                .fail(&Error::Overloaded("too many calls of this client are open"), &mut writer);
        }
        runtime::spawn(async move {
            let answering = pin!(exchange.answer(route, (source, early), &mut writer));
            let gone =
                or(exchange.gateway.slot.closed.cancelled(), poll_fn(|cx| sink.poll_cancelled(cx)));
            or(gone, answering).await;
        })
        .detach();
    }

    fn buffer(&self) -> Permit {
        self.shared.buffer_bytes.permit(self.slot.client)
    }
}

impl<B: Backend> Exchange<B> {
    fn begin(gateway: Rc<Gateway<B>>, method: Method) -> Exchange<B> {
        gateway.shared.observer.call_began();
        gateway.slot.begin_exchange();
        let (end, is_stream) = (Cell::new(CallEnd::Cancelled), Cell::new(false));
        Exchange {
            memory: gateway.buffer(),
            gateway,
            method,
            began: Instant::now(),
            end,
            is_stream,
        }
    }

    async fn answer(&self, route: Route, source: (Box<dyn Source>, Permit), writer: &mut Writer) {
        let Shared { limits, request_bytes, .. } = &*self.gateway.shared;
        match route {
            Route::Page(page) => writer.reply(self.check(page).await),
            Route::Metrics => {
                self.end.set(CallEnd::Succeeded);
                let text = self.gateway.shared.observer.metrics_text();
                let found = |body| Reply { status: StatusCode::OK, content_type: METRICS, body };
                writer.reply(text.map_or_else(not_found, found));
            }
            Route::Method(method, options) => {
                let admission = request_bytes.permit(self.gateway.slot.client);
                let reader = Reader::new(method, limits, source, admission);
                let calling = Box::pin(self.call(options, reader, writer));
                if let Err(error) = or(self.interruption(options.timeout), calling).await {
                    self.fail(&error, writer);
                }
            }
        }
        // The result of the call is known, whether or not the client reads it.
        let _ = writer.flush(limits).await;
    }

    /// Makes the calls of a health page.
    async fn check(&self, mut page: Page) -> Reply {
        let timeout = Duration::from_millis(Page::TIMEOUT_MS);
        while let Some((request, requires_leader)) = page.next_request() {
            let late = request.method().late();
            let head = self.head(Options {
                timeout: Some(timeout),
                requires_leader,
                credential: Credential::Server,
            });
            let call = Call::open(&*self.gateway.shared.backend, head, request, None).await;
            let response = call.drive(async { Ok(call.next_response().await.0) });
            page.record(within(timeout, response).await.unwrap_or(Err(late)));
        }
        let (status, end) = match page.is_healthy() {
            true => (StatusCode::OK, CallEnd::Succeeded),
            false => (StatusCode::SERVICE_UNAVAILABLE, CallEnd::Failed(Code::Unavailable)),
        };
        self.end.set(end);
        let reply = Reply::text(status, &page.body());
        if page.is_json() { Reply { content_type: JSON, ..reply } } else { reply }
    }

    async fn call(
        &self,
        options: Options,
        reader: Reader<'_>,
        writer: &mut Writer,
    ) -> Result<(), Error> {
        let Shared { backend, limits, .. } = &*self.gateway.shared;
        let (request, admission, mut reader) = if self.method.row().shape == Shape::Duplex {
            (self.method.decode(Bytes::new())?, None, Some(reader))
        } else {
            let (request, admission) = reader.only_message().await?;
            (request, Some(admission).filter(|it| it.amount() > 0), None)
        };
        // The service may keep a request whose client is gone.
        let memory = admission.unwrap_or_else(|| {
            let mut memory = self.gateway.buffer();
            memory.charge(limits.small_request_bytes);
            memory
        });
        let call = Call::open(&**backend, self.head(options), request, Some(memory)).await;
        self.is_stream.set(describe(self.method).is_server_streaming());
        let receiving = pin!(async {
            let Some(reader) = &mut reader else { return pending().await };
            loop {
                call.is_receptive.wait().await;
                call.send(Input::Messages(reader.next_messages().await?));
            }
        });
        let sending = pin!(self.send_responses(&call, writer));
        call.drive(or(sending, receiving)).await
    }

    async fn send_responses(&self, call: &Call<'_>, writer: &mut Writer) -> Result<(), Error> {
        let is_stream = self.is_stream.get();
        let mut encoder = Encoder::new(describe(self.method).output(), is_stream);
        loop {
            let (response, is_last) = call.next_response().await;
            response.into_iter().for_each(|response| encoder.push(response));
            loop {
                let text = encoder.next_text();
                let is_end = is_last && encoder.is_empty();
                writer.begin(
                    StatusCode::OK,
                    JSON,
                    (is_end && !is_stream).then_some(text.json.len()),
                );
                writer.write(text, is_end);
                if is_end {
                    self.end.set(CallEnd::Succeeded);
                }
                writer
                    .flush(&self.gateway.shared.limits)
                    .await
                    .map_err(|it| self.method.unsent(it))?;
                if encoder.is_empty() {
                    break;
                }
            }
            if is_last {
                return Ok(());
            }
            call.send(Input::Credit);
        }
    }

    /// Fails at the client's deadline, or when the server drains and the call has no end of its own.
    async fn interruption(&self, timeout: Option<Duration>) -> Result<(), Error> {
        let deadline = async {
            let Some(timeout) = timeout else { return pending().await };
            Timer::new(timeout).await;
            self.method.late()
        };
        let drain = async {
            self.gateway.shared.drain.cancelled().await;
            if self.method.is_endless() { Error::ShuttingDown } else { pending().await }
        };
        Err(or(deadline, drain).await)
    }

    fn head(&self, Options { timeout, requires_leader, credential }: Options) -> Head {
        let timeout_ms =
            timeout.map(|it| it.saturating_sub(self.began.elapsed()).as_millis() as u64);
        Head {
            client: self.gateway.slot.client,
            access: self.gateway.access,
            credential,
            timeout_ms,
            requires_leader,
            copies_values: true,
        }
    }

    fn fail(&self, error: &Error, writer: &mut Writer) {
        self.end.set(CallEnd::Failed(error.status(Api::Etcd).code));
        writer.fail(error, self.is_stream.get());
    }
}

impl<B> Drop for Exchange<B> {
    fn drop(&mut self) {
        self.gateway.shared.observer.call_ended(self.method, self.end.get(), self.began.elapsed());
        self.gateway.slot.end_exchange();
    }
}
