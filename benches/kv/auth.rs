//! Enables access control on a store under test, with a user who may read and write the benchmark's
//! keys.

use mokv::proto::authpb::Permission;
use mokv::proto::authpb::permission::Type;
use mokv::proto::etcdserverpb::{AuthRoleGrantPermissionRequest, AuthenticateResponse};
use prost::Message;

use crate::http2::{BenchEndpoint, GrpcConnection};
use crate::store::request;
use crate::{Result, keys};

const ROOT: &str = "root";
const USER: &str = "bench";
const PASSWORD: &str = "password of the bench";

pub(crate) async fn add_users(leader: &BenchEndpoint) -> Result<()> {
    for name in [ROOT, USER] {
        call(leader, "UserAdd", &request(&[name, PASSWORD])).await?;
        call(leader, "RoleAdd", &request(&[name])).await?;
        call(leader, "UserGrantRole", &request(&[name, name])).await?;
    }

    let perm_type = Type::Readwrite.into();
    let perm = Some(Permission { perm_type, key: "0".into(), range_end: "1".into() });
    let grant = AuthRoleGrantPermissionRequest { name: USER.into(), perm }.encode_to_vec();
    call(leader, "RoleGrantPermission", &grant).await.map(drop)
}

/// Enables access control, and logs each of `endpoints` in as the benchmark user. Returns an
/// endpoint that is logged in as root.
pub(crate) async fn enable(endpoints: &mut [BenchEndpoint]) -> Result<BenchEndpoint> {
    let leader = endpoints[0].clone();
    call(&leader, "AuthEnable", &[]).await?;
    if keys::revisions(&leader, 0).await.is_ok() {
        return Err("a read without a token succeeded".into());
    }

    for endpoint in endpoints {
        *endpoint = log_in(endpoint, USER).await?;
    }
    log_in(&leader, ROOT).await
}

async fn log_in(member: &BenchEndpoint, user: &str) -> Result<BenchEndpoint> {
    let response = call(member, "Authenticate", &request(&[user, PASSWORD])).await?;
    let token = Some(AuthenticateResponse::decode(&response[..])?.token);
    Ok(BenchEndpoint { token, ..member.clone() })
}

async fn call(member: &BenchEndpoint, method: &str, message: &[u8]) -> Result<Vec<u8>> {
    GrpcConnection::open(member, &format!("/etcdserverpb.Auth/{method}")).await?.call(message).await
}
