//! Starts a three-member mökv cluster, with the options that users would give it.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use ::mokv::proto::api::{GetResponse, GetServersResponse};
use ::mokv::rpc::tls::certificates;
use mokv_test_support::grpc::RawGrpcResponse;
use mokv_test_support::ports::free_ports;

use crate::Result;
use crate::store::{self, BenchStore, TlsMode};

/// Starts three members of `binary` with empty directories in `data`, and waits until all are
/// voters. With TLS, they also accept plaintext, which the benchmark's control calls use.
pub(crate) fn start(
    name: &'static str,
    binary: &OsStr,
    data: &Path,
    tls: TlsMode,
) -> Result<BenchStore> {
    start_with(name, binary, &[], data, tls)
}

/// Like `start`, with extra command-line `flags`.
pub(crate) fn start_with(
    name: &'static str,
    binary: &OsStr,
    flags: &[&str],
    data: &Path,
    tls: TlsMode,
) -> Result<BenchStore> {
    store::empty_directory(data)?;
    let tls = match tls {
        TlsMode::On => Some(certificates::local(&data.join("tls"))?),
        TlsMode::Off => None,
    };
    let ports = free_ports(9);

    let mut servers = Vec::new();
    for (i, own) in ports.chunks(3).enumerate() {
        let mut command = Command::new(binary);
        command
            .args(["serve", "--node-name", &format!("m{i}"), "--log-level", "warn"])
            // One executor per member by default, because the members share this machine's cores.
            .env("MOKV_SHARDS", "1")
            .args(flags)
            .arg("--data-dir")
            .arg(data.join(format!("m{i}")))
            .args(["--rpc-port", &own[0].to_string()])
            .args(["--bind-addr", &format!("127.0.0.1:{}", own[1])])
            .args(["--metrics-port", &own[2].to_string()]);

        if let Some(tls) = &tls {
            command.arg("--tls-allow-plaintext");
            let files = [&tls.cert, &tls.key, &tls.trusted_ca, &tls.gossip_keys];
            for (kind, file) in ["cert", "key", "trusted-ca", "gossip-key"].into_iter().zip(files) {
                command.arg(format!("--tls-{kind}-file")).arg(&file.path);
            }
        }

        if i == 0 {
            command.arg("--bootstrap");
        } else {
            command.args(["--start-join-addrs", &format!("127.0.0.1:{}", ports[1])]);
        }
        servers.push(store::BenchServer::spawn(command, data.join(format!("m{i}.log")))?);
    }

    let members: Vec<_> = ports.chunks(3).map(|own| format!("127.0.0.1:{}", own[0])).collect();
    let first = store::wait_for_leader(&mut servers, &members, leader)?;
    Ok(BenchStore {
        name,
        servers,
        encrypted: tls.map(|_| members.clone()),
        members,
        data: data.to_owned(),
        leader: first,
        get_path: "/api.KV/Get",
        ask_leader: leader,
        value,
    })
}

/// Returns the address of the leader, or `None` until the cluster has three voters.
pub(crate) fn leader(member: &str) -> Result<Option<String>> {
    let response = store::call(member, "/api.KV/GetServers", &[])?;
    let servers = store::decode::<GetServersResponse>(&response)?.servers;
    if servers.iter().filter(|server| server.is_voter).count() < 3 {
        return Ok(None);
    }
    Ok(servers.into_iter().find(|server| server.is_leader).map(|server| server.rpc_addr))
}

fn value(response: &RawGrpcResponse) -> Result<Vec<u8>> {
    Ok(store::decode::<GetResponse>(response)?.value.into())
}
