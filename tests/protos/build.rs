//! Compiles `proto/` without protoc, into the folders `server` and `client` of `OUT_DIR`.

use std::error::Error;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::{env, fs};

use prost_build::Config;
use protox::Compiler;
use protox::prost::Message;
use protox::prost_reflect::prost_types::FileDescriptorSet;

const PROTO_ROOT: &str = "../../proto";

/// The files whose services or messages the server uses. Their imports are compiled as well.
const SERVER_FILES: [&str; 13] = [
    "etcd/rpc.proto",
    "etcd/auth.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
    "kv.proto",
    "mokv/v1/admin.proto",
    "mokv/v1/txn.proto",
    "mokv/v1/pipeline.proto",
    "grpc/health/v1/health.proto",
    "grpc/reflection/v1/reflection.proto",
    "grpc/reflection/v1alpha/reflection.proto",
    "google/rpc/status.proto",
    "google/rpc/error_details.proto",
];

/// The files whose services or messages the client uses.
const CLIENT_FILES: [&str; 10] = [
    "kv.proto",
    "etcd/auth.proto",
    "etcd/kv.proto",
    "etcd/rpc.proto",
    "mokv/v1/admin.proto",
    "mokv/v1/txn.proto",
    "mokv/v1/pipeline.proto",
    "grpc/health/v1/health.proto",
    "google/rpc/status.proto",
    "google/rpc/error_details.proto",
];

/// The messages with a password, a hash or a token. A derived `Debug` would print the secret, so
/// they get none. `src/types/auth.rs` implements one for the server.
const SECRET_MESSAGES: [&str; 5] = [
    ".authpb.User",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
];

/// The messages in the client's public API that may gain fields in a later release.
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

/// The messages of etcd that `mokv/v1/txn.proto` extends. Each pair shares the Rust type of the
/// extended message, so that one implementation serves the methods of both packages.
const EXTENDED_MESSAGES: [&str; 6] =
    ["Compare", "PutRequest", "RequestOp", "ResponseOp", "TxnRequest", "TxnResponse"];

/// The modules that prost generates for the nested types of [`EXTENDED_MESSAGES`].
const EXTENDED_MODULES: [&str; 3] = ["compare", "request_op", "response_op"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={PROTO_ROOT}");
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);

    // A file of an earlier run would outlive the proto file that it came from.
    fs::remove_dir_all(&out_dir)?;
    generate_server(&out_dir.join("server"))?;
    generate_client(&out_dir.join("client"))
}

/// Writes the server's message types, and the descriptors that it needs for gRPC reflection and
/// JSON.
fn generate_server(dir: &Path) -> Result<(), Box<dyn Error>> {
    fs::create_dir_all(dir)?;
    let mut compiler = Compiler::new([PROTO_ROOT])?;
    compiler.include_imports(true).include_source_info(true).open_files(SERVER_FILES)?;
    let mut descriptors = compiler.file_descriptor_set();

    let mut config = Config::new();
    config.out_dir(dir).include_file("packages.rs");
    config.skip_debug(SECRET_MESSAGES).bytes(["."]).btree_map(["."]);
    share_extended_types(&mut config);
    config.compile_fds(with_rust_field_names(descriptors.clone()))?;
    export_extended_types(dir)?;

    // Only the Rust types need the comments of the proto files. The served descriptors omit them.
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    fs::write(dir.join("descriptors.bin"), descriptors.encode_to_vec())?;
    Ok(())
}

/// Writes the client's message types and its stubs for tonic.
fn generate_client(dir: &Path) -> Result<(), Box<dyn Error>> {
    fs::create_dir_all(dir)?;
    let descriptors = with_rust_field_names(protox::compile(CLIENT_FILES, [PROTO_ROOT])?);

    let mut config = Config::new();
    for name in NON_EXHAUSTIVE_MESSAGES {
        config.message_attribute(name, "#[non_exhaustive]");
    }
    config.enable_type_names().skip_debug(SECRET_MESSAGES);
    share_extended_types(&mut config);

    tonic_prost_build::configure()
        .out_dir(dir)
        .bytes(".")
        // Only the client's own tests run servers.
        .server_mod_attribute(".", "#[cfg(test)]")
        .compile_fds_with_config(descriptors, config)?;
    export_extended_types(dir)
}

/// Makes the generated code refer to the extended messages in place of etcd's.
fn share_extended_types(config: &mut Config) {
    for name in EXTENDED_MESSAGES {
        let rust_type = format!("crate::proto::mokv::v1::{name}");
        config.extern_path(format!(".etcdserverpb.{name}"), rust_type);
    }
}

/// Exports the extended messages from the module of etcd's package too.
fn export_extended_types(dir: &Path) -> Result<(), Box<dyn Error>> {
    let mut file = fs::File::options().append(true).open(dir.join("etcdserverpb.rs"))?;
    for name in EXTENDED_MESSAGES.into_iter().chain(EXTENDED_MODULES) {
        writeln!(file, "pub use crate::proto::mokv::v1::{name};")?;
    }
    Ok(())
}

/// Renames fields such as `peerURLs`, which prost would turn into `peer_ur_ls`.
fn with_rust_field_names(mut descriptors: FileDescriptorSet) -> FileDescriptorSet {
    let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
    for field in messages.flat_map(|message| &mut message.field) {
        field.name = Some(field.name().replace("URLs", "_urls"));
    }
    descriptors
}
