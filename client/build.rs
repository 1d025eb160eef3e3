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

/// The messages with a password, its hash or a token. They get no `Debug`.
const SECRETS: [&str; 5] = [
    ".authpb.User",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
];

/// The public messages that may gain fields.
const GROWING: [&str; 9] = [
    "DetailedStatus",
    "BrowseRequest",
    "BrowseResponse",
    "BrowseEntry",
    "TopResponse",
    "TopRow",
    "TopWatch",
    "TopCall",
    "Rates",
];

/// The last field of the struct `Status`.
const LAST_STATUS_FIELD: i32 = 13;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={PROTO_ROOT}");
    let mut descriptors = protox::compile(PROTO_FILES, [PROTO_ROOT])?;
    // prost would turn `peerURLs` into `peer_ur_ls`.
    let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
    for field in messages.flat_map(|message| &mut message.field) {
        field.name = Some(field.name().replace("URLs", "_urls"));
    }
    // Programs construct this message, and get no file of etcd from this client.
    let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
    for message in messages.filter(|message| message.name() == "SnapshotResponse") {
        message.field.retain(|field| field.name() != "version");
    }
    let admin = descriptors.file.iter_mut().find(|file| file.package() == "mokv.v1");
    let admin = admin.ok_or("no Admin service")?;
    // Programs construct and match `Status`, so later fields are only in a copy that may grow.
    let messages = &mut admin.message_type;
    let at = messages.iter().position(|it| it.name() == "StatusResponse").ok_or("no status")?;
    let mut detailed = messages[at].clone();
    detailed.name = Some("DetailedStatus".to_owned());
    messages[at].field.retain(|field| field.number() <= LAST_STATUS_FIELD);
    let comments = &mut admin.source_code_info.get_or_insert_default().location;
    for mut comment in
        comments.clone().into_iter().filter(|it| it.path.starts_with(&[4, at as i32]))
    {
        comment.path[1] = messages.len() as i32;
        comments.push(comment);
    }
    messages.push(detailed);
    let methods = admin.service.iter_mut().flat_map(|service| &mut service.method);
    for method in methods.filter(|method| method.name() == "Status") {
        method.output_type = Some(".mokv.v1.DetailedStatus".to_owned());
    }
    let mut config = Config::new();
    for name in GROWING {
        config.message_attribute(format!(".mokv.v1.{name}"), "#[non_exhaustive]");
    }
    config.enable_type_names().skip_debug(SECRETS);
    tonic_prost_build::configure()
        .bytes(".")
        // Only the tests of this crate run servers.
        .server_mod_attribute(".", "#[cfg(test)]")
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}
