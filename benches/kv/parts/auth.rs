//! Measures the cost of access control: the same calls with it off, and with the token of a user who
//! may read and write the prefix of the keys.

use mokv::proto::authpb::Permission;
use mokv::proto::authpb::permission::Type;
use mokv::proto::etcdserverpb::{AuthRoleGrantPermissionRequest, AuthenticateResponse};
use prost::Message;

use super::{Bench, MOKV, Part};
use crate::Result;
use crate::http2::{Connection, Endpoint};
use crate::keys::{self, Workload};
use crate::load::{self, Load};
use crate::report::{cell, number};
use crate::store::request;

pub(super) const PART: Part =
    Part { name: "auth", rows: || ROWS.map(|it| format!("auth-{}", it.0)).into(), run };

const ROWS: [(&str, Load); 2] =
    [("get", Load::new(Workload::Get, 24, 40)), ("put", Load::new(Workload::Put, 24, 40))];
const SIDES: [&str; 2] = ["auth off", "auth on"];
const ROOT: &str = "root";
const USER: &str = "bench";
const PASSWORD: &str = "password of the bench";

fn run(bench: &mut Bench<'_>, names: &[String]) -> Result<()> {
    let rows = ROWS.map(|(call, load)| (format!("auth-{call}"), format!("{call} {load}"), load));
    let rows: Vec<_> = rows.into_iter().filter(|row| names.contains(&row.0)).collect();
    let store = bench.start_filled(MOKV, &[], false)?;
    let leader = Endpoint::plain(&store.leader);
    load::block_on(bench.duration, add_users(&leader))?;
    for side in bench.turns(&SIDES) {
        let mut endpoints = store.endpoints()?;
        let enabling = (side == SIDES[1]).then(|| enable(&mut endpoints));
        let root = enabling.map(|it| load::block_on(bench.duration, it)).transpose()?;
        for (row, _, load) in &rows {
            let measured = load.measure(&store, &endpoints, bench.duration)?;
            bench.report.record(row, side, &measured.figures());
        }
        if let Some(root) = root {
            load::block_on(bench.duration, call(&root, "AuthDisable", &[]))?;
        }
    }
    let line = |(row, title, _): &(String, String, Load)| {
        let cells = ["per_second", "cpu_us"].map(|figure| {
            let values = SIDES.map(|side| bench.report.median(row, side, figure));
            vec![cell(values), number(values[1] / values[0])]
        });
        [vec![title.clone()], cells.concat()].concat()
    };
    let lines: Vec<_> = rows.iter().map(line).collect();
    let header = "connections x calls | calls/s | ratio | CPU a call, µs | ratio";
    bench.report.table("Access control, off / on:", header, &lines);
    Ok(())
}

pub(crate) async fn add_users(leader: &Endpoint) -> Result<()> {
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

/// Enables access control, and gives each of `endpoints` the user's token. Returns one for root.
pub(crate) async fn enable(endpoints: &mut [Endpoint]) -> Result<Endpoint> {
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

async fn log_in(member: &Endpoint, user: &str) -> Result<Endpoint> {
    let response = call(member, "Authenticate", &request(&[user, PASSWORD])).await?;
    let token = Some(AuthenticateResponse::decode(&response[..])?.token);
    Ok(Endpoint { token, ..member.clone() })
}

async fn call(member: &Endpoint, method: &str, message: &[u8]) -> Result<Vec<u8>> {
    Connection::open(member, &format!("/etcdserverpb.Auth/{method}")).await?.call(message).await
}
