//! Starts a three-member etcd cluster, against which the benchmarks compare mökv.

use std::env;
use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use ::mokv::proto::etcdserverpb::{
    MemberAddRequest, MemberListResponse, MemberRemoveRequest, RangeResponse, StatusResponse,
};
use ::mokv::rpc::tls::TlsConfig;
use ::mokv::rpc::tls::certificates;
use mokv_test_support::grpc::RawGrpcResponse;
use mokv_test_support::ports::free_ports;
use prost::Message;

use crate::Result;
use crate::store::{self, BenchServer, BenchStore, TlsMode};

pub(crate) const NAME: &str = "etcd";

/// Returns the etcd executable: the one in `$ETCD`, which `make bench` sets to the newest release,
/// or else the one in `PATH`.
pub(crate) fn program() -> OsString {
    env::var_os("ETCD").unwrap_or_else(|| "etcd".into())
}

/// Returns the flag that gives HTTP its own port, as etcd advises for production. On a shared port
/// with TLS, etcd serves gRPC through Go's slower HTTP server.
pub(crate) fn http_port_flag() -> String {
    format!("--listen-client-http-urls=http://127.0.0.1:{}", free_ports(1)[0])
}

/// Starts three members with empty directories in `data`, and waits for a leader. With TLS, each
/// member has a separate client port for it.
pub(crate) fn start(data: &Path, tls: TlsMode) -> Result<BenchStore> {
    store::empty_directory(data)?;
    let tls = match tls {
        TlsMode::On => Some(certificates::local(&data.join("tls"))?),
        TlsMode::Off => None,
    };

    let ports = free_ports(9);
    let scheme = if tls.is_some() { "https" } else { "http" };
    let peers: Vec<String> =
        ports[..3].iter().map(|port| format!("{scheme}://127.0.0.1:{port}")).collect();
    let encrypted: Vec<String> =
        ports[6..].iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let cluster: Vec<String> = (0..).zip(&peers).map(|(i, url)| format!("e{i}={url}")).collect();

    let mut servers = Vec::new();
    for (i, peer) in peers.iter().enumerate() {
        let client = format!("http://127.0.0.1:{}", ports[3 + i]);
        let mut command = Command::new(program());
        command
            .args(["--name", &format!("e{i}"), "--log-level", "error", "--logger", "zap"])
            .arg("--quota-backend-bytes=6442450944")
            .arg(http_port_flag())
            .arg("--data-dir")
            .arg(data.join(format!("e{i}")))
            .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
            .args(["--advertise-client-urls", &client])
            .args(["--initial-cluster", &cluster.join(","), "--initial-cluster-state", "new"]);

        match &tls {
            None => drop(command.args(["--listen-client-urls", &client])),
            Some(TlsConfig { cert, key, trusted_ca, .. }) => {
                let cert_file = &cert.path;
                let key_file = &key.path;
                let trusted_ca_file = &trusted_ca.path;
                let listen = format!("{client},https://{}", encrypted[i]);
                command
                    .args(["--listen-client-urls", &listen, "--peer-client-cert-auth"])
                    .arg("--cert-file")
                    .arg(cert_file)
                    .arg("--key-file")
                    .arg(key_file)
                    .arg("--peer-cert-file")
                    .arg(cert_file)
                    .arg("--peer-key-file")
                    .arg(key_file)
                    .arg("--peer-trusted-ca-file")
                    .arg(trusted_ca_file);
            }
        }
        servers.push(BenchServer::spawn(command, data.join(format!("e{i}.log")))?);
    }

    let clients: Vec<String> = ports[3..6].iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let first = store::wait_for_leader(&mut servers, &clients, leader)?;
    Ok(BenchStore {
        name: NAME,
        servers,
        members: clients,
        encrypted: tls.map(|_| encrypted),
        data: data.to_owned(),
        leader: first,
        get_path: "/etcdserverpb.KV/Range",
        ask_leader: leader,
        value,
    })
}

/// Removes a stopped member and adds it again, so that it can start with an empty directory.
pub(crate) fn add_again(store: &mut BenchStore, at: usize) -> Result<()> {
    // Retry, because etcd rejects membership changes until its members have been connected for five
    // seconds.
    let call = |method: &str, request: Vec<u8>| {
        let path = format!("/etcdserverpb.Cluster/{method}");
        store::retry(|| store::call(&store.leader, &path, &request))
    };

    let list: MemberListResponse = store::decode(&call("MemberList", Vec::new())?)?;
    let member = list.members.into_iter().find(|listed| listed.name == format!("e{at}"));
    let member = member.ok_or("etcd does not list a member")?;

    call("MemberRemove", MemberRemoveRequest { id: member.id }.encode_to_vec())?;
    let request = MemberAddRequest { peer_urls: member.peer_urls, is_learner: false };
    call("MemberAdd", request.encode_to_vec())?;
    store.servers[at].command.args(["--initial-cluster-state", "existing"]);
    Ok(())
}

pub(crate) fn leader(member: &str) -> Result<Option<String>> {
    let response = store::call(member, "/etcdserverpb.Maintenance/Status", &[])?;
    let status: StatusResponse = store::decode(&response)?;
    let header = status.header.ok_or("a status without a header")?;
    let leads = status.leader != 0 && status.leader == header.member_id;
    Ok(leads.then(|| member.to_owned()))
}

pub(crate) fn value(response: &RawGrpcResponse) -> Result<Vec<u8>> {
    let item = store::decode::<RangeResponse>(response)?.kvs.pop();
    Ok(item.ok_or("the key has no value")?.value.into())
}
