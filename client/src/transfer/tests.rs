//! Tests the timeouts of attempts against a fake member whose responses the test sends chunk by
//! chunk.

use std::assert_matches;

use futures_util::FutureExt;
use prost::Message;
use tokio::sync::mpsc;

use super::*;
use crate::proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use crate::proto::mvccpb::KeyValue;
use crate::{Client, Error, Keys, Options, fake};

/// The timeouts are so long that they expire only when [`fake::advance_clock`] advances the clock.
const TRY_TIMEOUT: Duration = Duration::from_secs(100);
const TIMEOUT: Duration = Duration::from_secs(500);
const PAUSE: Duration = Duration::from_secs(60);
const CHUNKS: usize = 12;

/// A call that the member has received.
struct Call {
    grpc_timeout: Duration,
    body: mpsc::UnboundedSender<Frame<Bytes>>,
}

struct Frames(mpsc::UnboundedReceiver<Frame<Bytes>>);

impl Body for Frames {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        self.0.poll_recv(cx).map(|frame| frame.map(Ok))
    }
}

/// A client, and the calls for keys that its only member has received.
struct Link {
    client: Client,
    calls: mpsc::UnboundedReceiver<Call>,
}

impl Link {
    async fn new() -> Link {
        let (sender, calls) = mpsc::unbounded_channel();
        let addr = fake::serve(move |request| {
            let response = match request.uri().path() {
                "/etcdserverpb.KV/Range" | "/etcdserverpb.KV/Put" => {
                    let text = request.headers()["grpc-timeout"].to_str().unwrap();
                    let millis = text.strip_suffix('m').unwrap().parse().unwrap();
                    let (body, frames) = mpsc::unbounded_channel();
                    let call = Call { grpc_timeout: Duration::from_millis(millis), body };
                    sender.send(call).unwrap();
                    Response::new(tonic::body::Body::new(Frames(frames)))
                }
                _ => fake::unimplemented(),
            };
            std::future::ready(response)
        });
        let options = Options {
            timeout: TIMEOUT,
            try_timeout: TRY_TIMEOUT,
            keepalive_interval: Duration::MAX,
            discover: false,
            ..Options::default()
        };
        Link { client: Client::new([addr.await], options).unwrap(), calls }
    }

    /// Starts `work`, and returns its first call once the head of the response has arrived.
    async fn start<F: Future<Output: Send> + Send + 'static>(
        &mut self,
        work: impl FnOnce(Client) -> F,
    ) -> (tokio::task::JoinHandle<F::Output>, Call) {
        let task = tokio::spawn(work(self.client.clone()));
        (task, self.next_call().await)
    }

    async fn next_call(&mut self) -> Call {
        let call = self.calls.recv().await.unwrap();
        self.pass(Duration::ZERO).await;
        call
    }

    /// Delivers what the member has sent, and then advances the clock. It makes unrelated requests
    /// to do so, and their responses must not reset the idle timeout of the call under test.
    async fn pass(&self, time: Duration) {
        for _ in 0..3 {
            assert!(self.client.member_list().await.unwrap_err().is_unimplemented());
        }
        fake::advance_clock(time).await;
    }

    /// Sends the first `count` chunks of a response, with a pause after each. Ends the response if
    /// those are all its chunks.
    async fn trickle(&self, call: &Call, count: usize, pause: Duration) {
        let pair = KeyValue { key: "k".into(), value: vec![7; 1200].into(), ..KeyValue::default() };
        let message = RangeResponse { kvs: vec![pair], ..RangeResponse::default() }.encode_to_vec();
        let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        for chunk in framed.chunks(framed.len().div_ceil(CHUNKS)).take(count) {
            // The client may have given up.
            let _ = call.body.send(Frame::data(Bytes::copy_from_slice(chunk)));
            self.pass(pause).await;
        }

        if count == CHUNKS {
            let mut trailers = http::HeaderMap::new();
            trailers.insert("grpc-status", 0.into());
            let _ = call.body.send(Frame::trailers(trailers));
        }
    }
}

async fn read(client: Client) -> Result<RangeResponse, Error> {
    client.range(RangeRequest::new("k")).await
}

#[tokio::test]
async fn a_response_that_keeps_arriving_outlasts_the_limit_of_a_try() {
    let mut link = Link::new().await;
    let (task, call) = link.start(read).await;
    assert!(call.grpc_timeout > TIMEOUT - PAUSE, "the server is told the whole deadline");

    link.trickle(&call, CHUNKS, PAUSE / 2).await;
    assert_eq!(task.await.unwrap().unwrap().kvs.len(), 1);
    assert!(link.calls.is_empty());
}

#[tokio::test]
async fn a_silent_try_ends_despite_other_traffic_and_the_next_gets_twice_the_limit() {
    let mut link = Link::new().await;
    let (task, first) = link.start(read).await;
    link.trickle(&first, 1, PAUSE).await;
    link.pass(PAUSE).await;

    let second = link.next_call().await;
    for _ in 0..3 {
        link.pass(PAUSE).await;
    }
    link.trickle(&second, CHUNKS, Duration::ZERO).await;
    assert_eq!(task.await.unwrap().unwrap().kvs.len(), 1);
    assert!(link.calls.is_empty());
}

#[tokio::test]
async fn the_timeout_ends_a_response_that_is_still_arriving_and_the_error_says_so() {
    let mut link = Link::new().await;
    let (task, call) = link.start(read).await;
    link.trickle(&call, 9, PAUSE).await;

    let error = task.await.unwrap().unwrap_err();
    assert_matches!(&error, Error::DeadlineExceeded { message } if message.contains("still arriving"));
    assert!(error.to_string().contains("--timeout"), "{error}");
}

#[tokio::test]
async fn only_a_large_unanswered_write_gets_the_advice_to_wait_longer() {
    for (bytes, is_advised) in [(LARGE_REQUEST_BYTES, true), (100, false)] {
        let mut link = Link::new().await;
        let put = PutRequest::new("k", vec![0; bytes]);
        let (task, _call) = link.start(async |client| client.send_put(put).await).await;
        link.pass(TIMEOUT).await;

        let error = task.await.unwrap().unwrap_err();
        assert_matches!(error, Error::OutcomeUnknown { .. });
        assert_eq!(error.to_string().contains("--timeout"), is_advised, "{error}");
        assert!(link.calls.is_empty(), "a write is not repeated");
    }
}

#[tokio::test]
async fn a_page_of_several_keys_may_arrive_for_longer_than_the_timeout() {
    let mut link = Link::new().await;
    let list = async |client: Client| client.pages(RangeRequest::new(Keys::all())).next().await;
    let (task, call) = link.start(list).await;

    link.trickle(&call, CHUNKS, PAUSE).await;
    assert_matches!(task.await.unwrap(), Ok(Some(page)) if page.len() == 1);
    assert!(link.calls.recv().now_or_never().is_none());
}
