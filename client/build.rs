//! Generates the client code of the services in `proto/`, without protoc.

use std::error::Error;

use tonic_prost_build::Config;

const PROTO_ROOT: &str = "proto";
const PROTO_FILES: [&str; 8] = [
    "kv.proto",
    "etcd/auth.proto",
    "etcd/kv.proto",
    "etcd/rpc.proto",
    "mokv/v1/admin.proto",
    "grpc/health/v1/health.proto",
    "google/rpc/status.proto",
    "google/rpc/error_details.proto",
];

/// The messages with a password, its hash or a token. They get no `Debug`.
const SECRETS: [&str; 5] = [
    ".authpb.User",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={PROTO_ROOT}");
    let mut descriptors = protox::compile(PROTO_FILES, [PROTO_ROOT])?;
    // prost would turn `peerURLs` into `peer_ur_ls`.
    let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
    for field in messages.flat_map(|message| &mut message.field) {
        field.name = Some(field.name().replace("URLs", "_urls"));
    }
    let mut config = Config::new();
    config.enable_type_names().skip_debug(SECRETS);
    tonic_prost_build::configure()
        .bytes(".")
        // Only the tests of this crate run servers.
        .server_mod_attribute(".", "#[cfg(test)]")
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}
