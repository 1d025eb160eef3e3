//! Generates the client code of the services in `proto/`, without protoc.

use std::error::Error;

use tonic_prost_build::Config;

const PROTO_ROOT: &str = "proto";
const PROTO_FILES: [&str; 9] = [
    "kv.proto",
    "etcd/auth.proto",
    "etcd/kv.proto",
    "etcd/rpc.proto",
    "mokv/v1/admin.proto",
    "mokv/v1/pipeline.proto",
    "grpc/health/v1/health.proto",
    "google/rpc/status.proto",
    "google/rpc/error_details.proto",
];

/// The messages that contain a password, its hash or a token. They do not derive `Debug`, so that no log can print the secret.
const SECRET_MESSAGES: [&str; 5] = [
    ".authpb.User",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
];

/// The public messages to which a later release may add fields. They are marked `#[non_exhaustive]`.
const NON_EXHAUSTIVE_MESSAGES: [&str; 12] = [
    ".api.Server",
    ".mokv.v1.BrowseEntry",
    ".mokv.v1.BrowseQuota",
    ".mokv.v1.BrowseRequest",
    ".mokv.v1.BrowseResponse",
    ".mokv.v1.MemberProgress",
    ".mokv.v1.Rates",
    ".mokv.v1.StatusResponse",
    ".mokv.v1.TopCall",
    ".mokv.v1.TopResponse",
    ".mokv.v1.TopRow",
    ".mokv.v1.TopWatch",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={PROTO_ROOT}");
    let mut descriptors = protox::compile(PROTO_FILES, [PROTO_ROOT])?;

    // Renames fields such as `peerURLs`, for which prost would generate the name `peer_ur_ls`.
    let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
    for field in messages.flat_map(|message| &mut message.field) {
        field.name = Some(field.name().replace("URLs", "_urls"));
    }

    let mut config = Config::new();
    for name in NON_EXHAUSTIVE_MESSAGES {
        config.message_attribute(name, "#[non_exhaustive]");
    }
    config.enable_type_names().skip_debug(SECRET_MESSAGES);
    tonic_prost_build::configure()
        .bytes(".")
        // Only the tests of this crate run servers.
        .server_mod_attribute(".", "#[cfg(test)]")
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}
