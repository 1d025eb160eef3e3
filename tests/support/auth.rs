//! Adds users to a cluster, and makes calls with their tokens.

use bytes::{Buf, Bytes, BytesMut};
use mokv::proto::authpb::Permission;
use mokv::proto::authpb::permission::Type;
use mokv::proto::etcdserverpb as pb;
use mokv::service::Method;
use prost::Message;
use tokio::net::TcpStream;

use crate::cluster::{Cluster, READY_LIMIT};
use crate::grpc::framed;
use crate::poll::{self, ensure};

pub const NO_USER: &str = "user name is empty";
pub const BAD_TOKEN: &str = "invalid auth token";
pub const DENIED: &str = "permission denied";
/// The password of all users.
pub const PASSWORD: &str = "correct-horse";
pub const SETTINGS: &str = "bcrypt-cost: 4\n";

/// Makes a gRPC call. Returns its first message, or the text of its error.
pub async fn call(
    addr: &str,
    method: Method,
    token: &str,
    message: &[u8],
) -> Result<Bytes, String> {
    let socket = TcpStream::connect(addr).await.expect("the port is open");
    let (sender, connection) = h2::client::handshake(socket).await.expect("it speaks HTTP/2");
    // The connection's task ends when the handles of the call are dropped.
    tokio::spawn(connection);
    let request = http::Request::post(format!("http://{addr}{}", method.path()));
    let request = request.header("content-type", "application/grpc");
    let request = if token.is_empty() { request } else { request.header("token", token) };
    let request = request.body(()).expect("the headers are well formed");
    let mut sender = sender.ready().await.expect("the connection is open");
    let (response, mut stream) = sender.send_request(request, false).expect("it is open");
    // Ignore a send error, because the server may reject the call before the body is sent.
    let _ = stream.send_data(framed(message), true);
    let (head, mut body) = response.await.expect("the server answers").into_parts();
    let mut bytes = BytesMut::new();
    while let Some(Ok(data)) = body.data().await {
        bytes.extend(data);
        if bytes.len() >= 5 && bytes.len() - 5 >= (&bytes[1..]).get_u32() as usize {
            return Ok(bytes.split_off(5).freeze());
        }
    }
    let trailers = body.trailers().await.ok().flatten().unwrap_or(head.headers);
    let text = trailers.get("grpc-message").map(|text| text.to_str().expect("it is ASCII"));
    Err(text.unwrap_or_default().replace("%20", " "))
}

/// Makes a call that must succeed. Retries only if the call had no effect because there was no
/// leader.
pub async fn send(addr: &str, method: Method, token: &str, request: impl Message) -> Bytes {
    send_encoded(addr, method, token, &request.encode_to_vec()).await
}

async fn send_encoded(addr: &str, method: Method, token: &str, message: &[u8]) -> Bytes {
    poll::until("the cluster has a leader", READY_LIMIT, async || {
        match call(addr, method, token, message).await {
            Err(text) if text.contains("no leader") || text.contains("not capable") => Err(text),
            result => Ok(result.unwrap_or_else(|text| panic!("{method:?}: {text}"))),
        }
    })
    .await
}

pub async fn login(addr: &str, name: &str) -> String {
    let request = pb::AuthenticateRequest { name: name.into(), password: PASSWORD.into() };
    let response = send(addr, Method::Authenticate, "", request).await;
    pb::AuthenticateResponse::decode(response).expect("it decodes").token
}

pub async fn add_users(addr: &str) {
    for (method, message) in calls_that_add_users() {
        send_encoded(addr, method, "", &message).await;
    }
}

/// Returns the calls that add an administrator, a user with read-write access to the prefix `app/`,
/// and a user without a role.
pub fn calls_that_add_users() -> Vec<(Method, Vec<u8>)> {
    let role = pb::AuthRoleAddRequest { name: "app".into() };
    let mut calls = vec![(Method::RoleAdd, role.encode_to_vec())];
    let key = "app/".into();
    let range_end = "app0".into();
    let perm = Some(Permission { perm_type: Type::Readwrite.into(), key, range_end });
    let grant = pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm };
    calls.push((Method::RoleGrantPermission, grant.encode_to_vec()));
    for (name, role) in [("root", Some("root")), ("alice", Some("app")), ("nobody", None)] {
        let user = pb::AuthUserAddRequest {
            name: name.into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        calls.push((Method::UserAdd, user.encode_to_vec()));
        if let Some(role) = role {
            let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: role.into() };
            calls.push((Method::UserGrantRole, grant.encode_to_vec()));
        }
    }
    calls
}

pub async fn enable(addr: &str) {
    send(addr, Method::AuthEnable, "", ()).await;
}

pub async fn disable(addr: &str) {
    send(addr, Method::AuthDisable, &login(addr, "root").await, ()).await;
}

/// Writes a key. Returns the text of the error, or `None` on success.
pub async fn put(addr: &str, token: &str, key: &str) -> Option<String> {
    let put = pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
    call(addr, Method::Put, token, &put.encode_to_vec()).await.err()
}

/// Asserts that a user cannot revoke a lease. The denied attempt is still written to the Raft log.
pub async fn assert_lease_is_rejected(addr: &str, token: &str, id: i64) {
    let revoke = pb::LeaseRevokeRequest { id }.encode_to_vec();
    assert!(
        call(addr, Method::LeaseRevoke, token, &revoke).await.is_err_and(|it| it.contains(DENIED))
    );
}

/// Asserts that access control is on, and that alice has the permissions that [`add_users`] gave
/// her.
pub async fn assert_auth_enforced(addr: &str, alice: &str) {
    let get = async |token, key: &str| {
        let range = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
        poll::until("the cluster has a leader", READY_LIMIT, async || {
            let text = call(addr, Method::Range, token, &range.encode_to_vec()).await.err();
            let text = text.unwrap_or_default().replace("etcdserver: ", "");
            ensure(text != "no leader", "no leader").map(|()| text)
        })
        .await
    };
    let texts = [get(alice, "app/1").await, get(alice, "other").await, get("", "app/1").await];
    assert_eq!(texts, ["", DENIED, NO_USER]);
}

pub async fn start(size: usize, settings: &str) -> (Cluster, String) {
    let mut cluster = Cluster::empty();
    cluster.settings = format!("{SETTINGS}{settings}");
    let cluster = cluster.grow(size).await;
    let addr = cluster.nodes[0].rpc_addr.clone();
    add_users(&addr).await;
    (cluster, addr)
}
