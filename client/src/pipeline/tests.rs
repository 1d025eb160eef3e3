//! Tests pipelines against a fake server that rejects, stalls or resets streams, as a proxy can.

use std::assert_matches;
use std::future::{pending, ready};

use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use tonic::Streaming;
use tonic::server::Grpc;
use tonic_prost::ProstCodec;

use super::*;
use crate::connection::MemberConnection;
use crate::failure::{AttemptFailure, CallKind};
use crate::proto::api::SetResponse;
use crate::proto::v1::PipelineResult;
use crate::{Client, Error, Options, fake};

const BURST: usize = 16;

#[derive(Clone, Copy)]
enum Fault {
    Reject,
    Hang,
    Reset,
    /// The server runs a release without `mokv.v1.KV`.
    Outdated,
}

/// For each stream, the total size of its requests, and the fault to inject.
type Streams = Arc<Mutex<Vec<(usize, Option<Fault>)>>>;

/// Serves a pipeline stream. Each write returns the stream's number (from 1) as its revision, so
/// tests can see which stream carried it.
fn run(
    streams: Streams,
    requests: Streaming<PipelineRequest>,
) -> stream::BoxStream<'static, Result<PipelineResponse, Status>> {
    streams.lock().unwrap().push((0, None));
    let number = streams.lock().unwrap().len();
    let results = requests.and_then(move |request| {
        let (bytes, fault) = &mut streams.lock().unwrap()[number - 1];
        *bytes += 5 + request.encoded_len();
        let fault = if *bytes > 1 << 20 { Some(Fault::Reset) } else { *fault };
        async move {
            let response = match fault {
                None => Response::Set(SetResponse { ok: true, revision: number as u64 }),
                Some(Fault::Reject) => {
                    let status = fake::status(Code::Unavailable, Some("not_done"));
                    let details = Message::decode(status.details()).unwrap();
                    Response::Status(crate::proto::rpc::Status {
                        code: status.code().into(),
                        ..details
                    })
                }
                Some(Fault::Outdated) => {
                    for call in &request.calls {
                        assert_matches!(call.request, Some(Request::ExtendedTxn(_)));
                    }
                    let code = Code::Unimplemented.into();
                    Response::Status(crate::proto::rpc::Status { code, ..<_>::default() })
                }
                Some(Fault::Hang) => pending().await,
                Some(Fault::Reset) => return Err(Status::internal("reset")),
            };
            let result =
                |it: &PipelineCall| PipelineResult { id: it.id, response: Some(response.clone()) };
            Ok(PipelineResponse {
                results: request.calls.iter().map(result).collect(),
                ..<_>::default()
            })
        }
    });
    let limits = Some(PipelineLimits { max_calls: 128, window_bytes: 64 << 10, ..<_>::default() });
    let first = stream::iter([Ok(PipelineResponse { limits, ..<_>::default() })]);
    let last = stream::iter([Ok(PipelineResponse { is_last: true, ..<_>::default() })]);
    first.chain(results).chain(last).boxed()
}

/// Returns a client that is connected to a new server. A unary write has revision 0.
async fn start(timeout: Duration) -> (Client, Streams) {
    let streams = Streams::default();
    let shared = Arc::clone(&streams);
    let addr = fake::serve(move |call| {
        let streams = Arc::clone(&shared);
        let run = tower::service_fn(move |it: tonic::Request<_>| {
            ready(Ok::<_, Status>(tonic::Response::new(run(Arc::clone(&streams), it.into_inner()))))
        });
        async move {
            match call.uri().path() {
                "/mokv.v1.Pipeline/Run" => {
                    Grpc::new(ProstCodec::<PipelineResponse, PipelineRequest>::default())
                        .streaming(run, call)
                        .await
                }
                "/mokv.v1.KV/Txn" => fake::unimplemented(),
                "/api.KV/Set" => fake::unary(call, |()| SetResponse::default()).await,
                _ => {
                    fake::unary(call, |()| crate::Status {
                        cluster_id: "c".into(),
                        ..<_>::default()
                    })
                    .await
                }
            }
        }
    });
    let options = Options {
        discover: false,
        timeout,
        keepalive_interval: FAILURE_PAUSE,
        ..Options::default()
    };
    let client = Client::new([addr.await], options).unwrap();
    client.set("k", "v").await.unwrap();
    (client, streams)
}

/// Makes concurrent writes. Returns the results of all but the first, which is unary because no
/// other call is in flight yet.
async fn burst(client: &Client) -> Vec<Result<u64, Error>> {
    join_all((0..=BURST).map(|_| client.set("k", vec![0; 1000]))).await.split_off(1)
}

/// Writes until stream `number` carries a call. All earlier calls must be unary.
async fn until_stream(client: &Client, number: u64) {
    for _ in 0..1000 {
        match burst(client).await.pop().unwrap() {
            Ok(0) => {}
            other => return assert_eq!(other, Ok(number)),
        }
    }
    panic!("no pipeline opens");
}

#[tokio::test]
async fn a_successor_takes_over_before_a_stream_reaches_the_size_limit_of_nginx() {
    let (client, streams) = start(FAILURE_PAUSE).await;
    until_stream(&client, 1).await;
    while streams.lock().unwrap().len() < 4 {
        let results = burst(&client).await;
        assert!(results.iter().all(|it| matches!(it, Ok(1..))), "{results:?}");
    }
}

#[tokio::test]
async fn a_failure_retires_a_pipeline_and_only_a_rejected_write_is_retried() {
    for fault in [Fault::Reject, Fault::Hang, Fault::Reset] {
        let (client, streams) = start(CHECK_INTERVAL).await;
        until_stream(&client, 1).await;
        streams.lock().unwrap()[0].1 = Some(fault);
        for result in burst(&client).await {
            match fault {
                Fault::Reject => assert_eq!(result, Ok(0)),
                _ => assert_matches!(result, Err(Error::OutcomeUnknown { .. })),
            }
        }
        if let Fault::Reset = fault {
            for _ in 0..5 {
                assert_eq!(burst(&client).await, vec![Ok(0); BURST]);
            }
        } else {
            until_stream(&client, 2).await;
        }
    }
}

#[tokio::test]
async fn an_add_that_a_member_lacks_is_unsupported_and_retires_no_pipeline() {
    let (client, streams) = start(FAILURE_PAUSE).await;
    until_stream(&client, 1).await;
    streams.lock().unwrap()[0] = (0, Some(Fault::Outdated));
    for result in join_all((0..BURST).map(|_| client.add("k", 1))).await {
        let error = result.unwrap_err();
        assert!(error.is_unsupported() && error.to_string().contains("upgrade finish"), "{error}");
    }

    let (bytes, _) = std::mem::take(&mut streams.lock().unwrap()[0]);
    assert!(bytes > 0, "the adds were pipelined");
    assert_eq!(burst(&client).await, vec![Ok(1); BURST]);
}

#[tokio::test]
async fn a_pipeline_in_use_is_retired_by_age() {
    let (client, streams) = start(FAILURE_PAUSE).await;
    until_stream(&client, 1).await;
    for _ in 0..MAX_AGE.as_secs() + 3 {
        fake::advance_clock(CHECK_INTERVAL).await;
        assert!(burst(&client).await.iter().all(Result::is_ok));
    }
    until_stream(&client, 2).await;
    assert!(streams.lock().unwrap()[0].0 < SUCCESSOR_BYTES);
}

#[tokio::test]
async fn a_silent_pipeline_is_retired_while_its_callers_wait() {
    let (client, streams) = start(FAILURE_PAUSE).await;
    until_stream(&client, 1).await;
    streams.lock().unwrap()[0].1 = Some(Fault::Hang);
    let others = async {
        for _ in 0..6 {
            fake::advance_clock(CHECK_INTERVAL).await;
        }
        until_stream(&client, 2).await;
    };
    tokio::select! { biased; results = burst(&client) => panic!("{results:?}"), () = others => {} }
}

#[tokio::test]
async fn a_pipeline_goes_on_while_the_runtime_of_its_first_caller_is_idle() {
    let (client, _) = start(MAX_AGE).await;
    let shared = client.clone();
    let side = tokio::task::spawn_blocking(move || {
        let side = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        side.block_on(until_stream(&shared, 1));
        side
    });
    let side = side.await.unwrap();
    let results = burst(&client).await;
    side.shutdown_background();
    assert_eq!(results, vec![Ok(1); BURST]);
}

fn enqueue(pipeline: &mut PipelineStream, timeout: Duration) -> oneshot::Receiver<PipelinedResult> {
    let (answer, receiver) = oneshot::channel();
    let request = Request::Set(<_>::default());
    pipeline.push(
        request,
        Instant::now() + timeout,
        PipelineWaiter { result_sender: answer, bytes: 1 },
    );
    receiver
}

#[tokio::test(start_paused = true)]
async fn only_awaited_calls_are_sent_and_a_sent_write_is_repeated_only_after_the_last_message() {
    for (outcome, repeats) in
        [(PipelineInterruption::NotBegun, true), (PipelineInterruption::Unknown("".into()), false)]
    {
        let mut pipeline = PipelineStream::default();
        let pipelines = MemberConnection::new("127.0.0.1:1", &Options::default(), None)
            .expect("valid")
            .pipelines;
        let [cancelled, _expired, sent] =
            [CHECK_INTERVAL, Duration::ZERO, CHECK_INTERVAL].map(|it| enqueue(&mut pipeline, it));
        drop(cancelled);
        let message =
            std::future::poll_fn(|cx| pipeline.poll_message(cx)).await.expect("it is open");
        assert!(message.calls.iter().map(|it| it.timeout_ms).eq([1000]) && pipeline.bytes == 1);
        pipelines.lock().open.insert(1, pipeline);
        drop(PipelineTask { pipelines, number: 1, outcome });
        let status = sent.await.expect("it has an answer").expect_err("it has no result");
        assert_eq!(
            AttemptFailure::from_status("a:1", &status).allows_retry(CallKind::Write),
            repeats
        );
    }
}
