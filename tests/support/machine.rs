//! Starts single servers with given flags, and waits for lines of their logs.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use mokv::rpc::tls::certificates::CertificateAuthority;
use mokv_client::{Client, ClientTlsConfig, Options};
use tempfile::TempDir;

use crate::binary::mokv;
use crate::cluster::READY_LIMIT;
use crate::poll::{self, ensure};
use crate::process::Process;

/// A working directory for servers. It has a link named `etcd` to the mökv executable.
pub struct Machine(TempDir);

impl Machine {
    pub fn new() -> Machine {
        let dir = tempfile::tempdir().expect("a directory");
        symlink(fs::canonicalize(mokv()).expect("it exists"), dir.path().join("etcd"))
            .expect("a link");
        Machine(dir)
    }

    /// Writes `NAME.crt`, `NAME.key` and `NAME-ca.crt`, and returns the new CA.
    pub fn sign(&self, name: &str, host: &str) -> CertificateAuthority {
        let authority = CertificateAuthority::new(&format!("{name} CA")).expect("a key");
        let (cert, key) = authority.sign(name, &[host]).expect("a valid host");
        for (end, text) in [(".crt", cert), (".key", key), ("-ca.crt", authority.pem())] {
            fs::write(self.0.path().join(format!("{name}{end}")), text).expect("a file");
        }
        authority
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Starts a server with the flags of etcd.
    pub fn start(&self, name: &str, flags: &str) -> Process {
        let mut command = Command::new(self.path().join("etcd"));
        // Settings that only mökv has are passed as environment variables, because etcd has no
        // flags for them.
        let (variables, flags): (Vec<_>, Vec<_>) =
            flags.split_whitespace().partition(|word| word.starts_with("MOKV_"));
        command.args(flags).envs(variables.iter().filter_map(|word| word.split_once('=')));
        self.spawn(command.env("ETCD_NAME", name).env("NOTIFY_SOCKET", self.path().join("notify")))
    }

    /// Starts a server with the flags of `mokv serve`.
    pub fn serve(&self, flags: &str) -> Process {
        let program = fs::canonicalize(mokv()).expect("it exists");
        self.spawn(Command::new(program).args(flags.split_whitespace()))
    }

    pub fn spawn(&self, command: &mut Command) -> Process {
        let log = tempfile::Builder::new().tempfile_in(self.path()).expect("a file");
        let (_, log) = log.keep().expect("kept");
        Process::spawn(command.current_dir(self.path()), &log).expect("it starts")
    }
}

pub async fn until_ready(server: &Process) {
    until_logged(server, "ready to serve client requests").await;
}

pub async fn until_logged(server: &Process, text: &str) {
    poll::until(text, READY_LIMIT, async || {
        let output = server.output();
        ensure(output.contains(text), output)
    })
    .await;
}

pub fn client(port: u16, tls: Option<ClientTlsConfig>) -> Client {
    let options = Options { tls, timeout: READY_LIMIT, ..Options::default() };
    Client::new([format!("127.0.0.1:{port}")], options).expect("a valid address")
}
