//! Compiles `proto/` without protoc: Rust types for the server, and the descriptors for gRPC
//! reflection and JSON. Also makes the linker wrap a function of glibc, and finds the
//! commit of the sources.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use prost_build::Config;
use protox::Compiler;
use protox::prost::Message;

const PROTO_ROOT: &str = "proto";

/// The files whose services or messages the server uses. Their imports are compiled as well.
const PROTO_FILES: [&str; 12] = [
    "etcd/rpc.proto",
    "etcd/auth.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
    "kv.proto",
    "mokv/v1/admin.proto",
    "mokv/v1/pipeline.proto",
    "grpc/health/v1/health.proto",
    "grpc/reflection/v1/reflection.proto",
    "grpc/reflection/v1alpha/reflection.proto",
    "google/rpc/status.proto",
    "google/rpc/error_details.proto",
];

/// The messages with a password, a hash or a token. `src/types/auth.rs` implements their `Debug`.
const SECRET_MESSAGES: [&str; 5] = [
    ".authpb.User",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed={PROTO_ROOT}");
    // src/rpc/nss.rs has the replacement and the reason.
    let is_static = env::var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|it| it.contains("crt-static"));
    if is_static && env::var("CARGO_CFG_TARGET_ENV")? == "gnu" {
        println!("cargo:rustc-link-arg=-Wl,--wrap=getaddrinfo");
    }
    println!("cargo:rustc-env=COMMIT={}", commit().as_deref().unwrap_or("unknown"));
    println!("cargo:rustc-env=OPT_LEVEL={}", env::var("OPT_LEVEL")?);
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);

    let mut compiler = Compiler::new([PROTO_ROOT])?;
    compiler.include_imports(true).include_source_info(true).open_files(PROTO_FILES)?;
    // Only the Rust types need the comments of the proto files. The served descriptors omit them.
    let mut descriptors = compiler.file_descriptor_set();
    let mut types = descriptors.clone();
    // prost would turn `peerURLs` into `peer_ur_ls`.
    let messages = types.file.iter_mut().flat_map(|file| &mut file.message_type);
    for field in messages.flat_map(|message| &mut message.field) {
        field.name = Some(field.name().replace("URLs", "_urls"));
    }
    let mut config = Config::new();
    config.skip_debug(SECRET_MESSAGES);
    config.bytes(["."]).btree_map(["."]).include_file("proto.rs").compile_fds(types)?;
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    fs::write(out_dir.join("descriptors.bin"), descriptors.encode_to_vec())?;
    Ok(())
}

/// Returns the commit of a packaged crate, or of a release build. Other builds have none, so that a
/// commit compiles nothing.
fn commit() -> Option<String> {
    // Sources without a repository may lie in that of another project.
    if !Path::new(".git").exists() {
        let info = fs::read_to_string(".cargo_vcs_info.json").ok()?;
        return info.split('"').skip_while(|word| *word != "sha1").nth(2).map(str::to_owned);
    }
    if env::var("PROFILE").ok()? != "release" {
        return None;
    }
    for name in ["HEAD", "logs/HEAD", &rev_parse(&["--symbolic-full-name", "HEAD"])?] {
        // Cargo would count a missing file as changed in each build.
        if let Some(path) = rev_parse(&["--git-path", name]).filter(|it| Path::new(it).exists()) {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    rev_parse(&["HEAD"])
}

fn rev_parse(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
