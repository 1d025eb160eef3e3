//! A fake member for tests: a real gRPC server on a loopback port, with responses that the test
//! sets.

use std::collections::{BTreeMap, VecDeque};
use std::future::ready;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::FutureExt;
use prost::Message;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_stream::Stream;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::proto::api::kv_server::{Kv, KvServer};
use crate::proto::api::{
    DeleteRequest, DeleteResponse, GetRequest, GetResponse, GetServersResponse, Server, SetRequest,
    SetResponse,
};
use crate::proto::rpc;

/// The scripted response of a fake member to one call.
#[derive(Clone, Debug)]
pub(crate) enum ScriptedReply {
    /// Serves the call.
    Serve,
    /// Fails the call. The text is the `outcome` in the details, if any.
    Fail(Code, Option<&'static str>),
    /// Never responds.
    Hang,
}

/// The responses that a test sets for a member, and the calls that the member received.
#[derive(Debug, Default)]
pub(crate) struct FakeScript {
    /// The replies to the next gets, sets, deletes and lists. Once the queue is empty, calls are
    /// served normally.
    pub(crate) replies: VecDeque<ScriptedReply>,
    /// The response to `GetServers`.
    pub(crate) servers: Vec<Server>,
    /// The names of the received calls, without `GetServers`.
    pub(crate) received_calls: Vec<&'static str>,
    /// The data that gets and lists read and that sets and deletes change.
    pub(crate) map: BTreeMap<String, Bytes>,
}

/// A running fake member.
pub(crate) struct FakeMember {
    /// The address on which it listens.
    pub(crate) addr: String,
    script: Arc<Mutex<FakeScript>>,
    task: JoinHandle<()>,
}

impl FakeMember {
    /// Starts a member that serves every call.
    pub(crate) async fn start() -> FakeMember {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port");
        let addr = listener.local_addr().expect("bound").to_string();
        let script = Arc::new(Mutex::new(FakeScript::default()));
        let service = KvServer::new(FakeKvService { script: Arc::clone(&script) });
        let task = tokio::spawn(async move {
            tonic::transport::Server::builder()
                .serve_with_incoming(service, TcpListenerStream::new(listener))
                .await
                .expect("the listener works");
        });
        FakeMember { addr, script, task }
    }

    /// Starts `count` members that list each other in `GetServers`. The first one is the leader.
    pub(crate) async fn cluster(count: usize) -> Vec<FakeMember> {
        let mut members = Vec::new();
        for _ in 0..count {
            members.push(FakeMember::start().await);
        }
        FakeMember::elect(&members, Some(0));
        members
    }

    /// Makes `leader` the leader in the responses of all members.
    pub(crate) fn elect(members: &[FakeMember], leader: Option<usize>) {
        let servers: Vec<Server> = members
            .iter()
            .enumerate()
            .map(|(position, member)| Server {
                id: format!("node-{}", position + 1),
                rpc_addr: member.addr.clone(),
                is_leader: leader == Some(position),
                is_voter: true,
                ..Server::default()
            })
            .collect();
        for member in members {
            member.edit(|script| script.servers = servers.clone());
        }
    }

    /// Changes the script of the member.
    pub(crate) fn edit(&self, change: impl FnOnce(&mut FakeScript)) {
        change(&mut self.script.lock().expect("no test panics while it holds the script"));
    }

    /// Sets the replies to the next calls.
    pub(crate) fn set_replies(&self, replies: impl IntoIterator<Item = ScriptedReply>) {
        self.edit(|script| script.replies = replies.into_iter().collect());
    }

    /// Returns the names of the received calls, without `GetServers`.
    pub(crate) fn received_calls(&self) -> Vec<&'static str> {
        self.script.lock().expect("no test panics while it holds the script").received_calls.clone()
    }

    /// Stops the member and returns its address, which refuses connections from then on.
    pub(crate) async fn kill(self) -> String {
        self.task.abort();
        let _cancelled = self.task.await;
        self.addr
    }
}

/// Starts a gRPC server that passes every request to `handle`, and returns its address.
pub(crate) async fn serve<F>(
    handle: impl Fn(http::Request<Body>) -> F + Clone + Send + Sync + 'static,
) -> String
where
    F: Future<Output = http::Response<Body>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port");
    let addr = listener.local_addr().expect("bound").to_string();
    let service = service_fn(move |call| handle(call).map(Ok::<_, !>));
    let incoming = tonic::transport::server::TcpIncoming::from(listener).with_nodelay(Some(true));
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(service, incoming));
    addr
}

/// Decodes a unary call, and responds with the message that the closure returns.
pub(crate) async fn unary<Q: Message + Default + 'static, R: Message + 'static>(
    call: http::Request<Body>,
    respond: impl Fn(Q) -> R,
) -> http::Response<Body> {
    let service =
        |request: Request<Q>| ready(Ok::<_, Status>(Response::new(respond(request.into_inner()))));
    Grpc::new(ProstCodec::<R, Q>::default()).unary(service_fn(service), call).await
}

/// Returns the response to a call of an unknown method.
pub(crate) fn unimplemented() -> http::Response<Body> {
    Status::unimplemented("").into_http()
}

/// Advances tokio's clock by `time`. The clock is paused only for this step, because a paused clock
/// also jumps forward whenever a test waits for a socket.
pub(crate) async fn advance_clock(time: std::time::Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
    tokio::task::yield_now().await;
}

struct FakeKvService {
    script: Arc<Mutex<FakeScript>>,
}

impl FakeKvService {
    async fn next(&self, call: &'static str) -> Result<(), Status> {
        let reply = {
            let mut script = self.script.lock().expect("no test panics while it holds the script");
            script.received_calls.push(call);
            script.replies.pop_front().unwrap_or(ScriptedReply::Serve)
        };
        match reply {
            ScriptedReply::Serve => Ok(()),
            ScriptedReply::Fail(code, outcome) => Err(status(code, outcome)),
            ScriptedReply::Hang => std::future::pending().await,
        }
    }

    fn with<T>(&self, use_script: impl FnOnce(&mut FakeScript) -> T) -> T {
        use_script(&mut self.script.lock().expect("no test panics while it holds the script"))
    }
}

/// Returns a status with the details that mökv's servers add.
pub(crate) fn status(code: Code, outcome: Option<&str>) -> Status {
    let Some(outcome) = outcome else { return Status::new(code, "as the test asked") };
    detailed(code, "TEST", outcome, "as the test asked")
}

/// Returns a status with the details that mökv adds.
pub(crate) fn detailed(code: Code, reason: &str, outcome: &str, message: &str) -> Status {
    let info = rpc::ErrorInfo {
        reason: reason.to_owned(),
        domain: "mokv".to_owned(),
        metadata: [("outcome".to_owned(), outcome.to_owned())].into(),
    };
    let info = prost_types::Any::from_msg(&info).expect("it has a type name");
    let details = rpc::Status { details: vec![info], ..rpc::Status::default() };
    Status::with_details(code, message, details.encode_to_vec().into())
}

#[tonic::async_trait]
impl Kv for FakeKvService {
    type ListStream = Pin<Box<dyn Stream<Item = Result<GetResponse, Status>> + Send>>;

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        self.next("get").await?;
        let key = request.into_inner().key;
        let value = self.with(|script| script.map.get(&key).cloned());
        let value = value.ok_or_else(|| Status::not_found("the key has no value"))?;
        Ok(Response::new(GetResponse { key, value, revision: 1 }))
    }

    async fn set(&self, request: Request<SetRequest>) -> Result<Response<SetResponse>, Status> {
        self.next("set").await?;
        let SetRequest { key, value } = request.into_inner();
        self.with(|script| script.map.insert(key, value));
        Ok(Response::new(SetResponse { ok: true, revision: 1 }))
    }

    async fn delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<Response<DeleteResponse>, Status> {
        self.next("delete").await?;
        self.with(|script| script.map.remove(&request.into_inner().key));
        Ok(Response::new(DeleteResponse { ok: true, revision: 2, deleted: true }))
    }

    async fn list(&self, _request: Request<()>) -> Result<Response<Self::ListStream>, Status> {
        self.next("list").await?;
        let items: Vec<Result<GetResponse, Status>> = self.with(|script| {
            let map = script.map.iter();
            map.map(|(key, value)| {
                Ok(GetResponse { key: key.clone(), value: value.clone(), revision: 1 })
            })
            .collect()
        });
        Ok(Response::new(Box::pin(tokio_stream::iter(items))))
    }

    async fn get_servers(
        &self,
        _request: Request<()>,
    ) -> Result<Response<GetServersResponse>, Status> {
        let servers = self.with(|script| script.servers.clone());
        Ok(Response::new(GetServersResponse { servers, ..GetServersResponse::default() }))
    }
}
