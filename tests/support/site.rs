//! A cluster of servers that are started with etcd's flags on one machine, and that a test manages
//! as etcd's tools do.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use crate::cli::{self, CommandResult};
use crate::cluster::{READY_LIMIT, STOP_LIMIT};
use crate::machine::{Machine, until_ready};
use crate::poll::{self, ensure};
use crate::ports::free_ports;
use crate::process::Process;

/// A cluster of servers with etcd's flags. Each server is named by one letter, and its peer URL is
/// a Unix socket.
pub struct EtcdFlagsSite {
    pub servers: BTreeMap<char, Process>,
    ports: Vec<u16>,
    pub machine: Machine,
}

pub fn url(name: char) -> String {
    format!("unix://{name}:2")
}

pub fn base64(bytes: impl AsRef<[u8]>) -> String {
    BASE64.encode(bytes)
}

impl EtcdFlagsSite {
    pub fn new() -> EtcdFlagsSite {
        EtcdFlagsSite { servers: BTreeMap::new(), ports: free_ports(4), machine: Machine::new() }
    }

    /// Starts a new cluster, and waits until it serves.
    pub async fn bootstrap(names: &str, flags: &str) -> EtcdFlagsSite {
        let mut site = EtcdFlagsSite::new();
        names.chars().for_each(|name| site.start(name, names, flags));
        site.until_ready(names).await;
        site
    }

    /// Makes later starts use `executable`, and links it as `mokv` in the servers' working
    /// directory.
    pub fn install(&self, executable: &OsStr) {
        let target = std::fs::canonicalize(executable).expect("it exists");
        for link in ["etcd", "mokv"].map(|name| self.machine.path().join(name)) {
            let _ = std::fs::remove_file(&link);
            std::os::unix::fs::symlink(&target, link).expect("a link");
        }
    }

    /// Starts the server `name`, with `members` in its `--initial-cluster`. Kills the server's
    /// previous process.
    pub fn start(&mut self, name: char, members: &str, flags: &str) {
        self.servers.remove(&name);
        let members =
            Vec::from_iter(members.chars().map(|it| format!("{it}={}", url(it)))).join(",");
        let addr = self.addr(name);
        let url = url(name);
        let flags = format!(
            "--listen-client-urls http://{addr} --listen-peer-urls {url} --initial-cluster {members} {flags}"
        );
        self.servers.insert(name, self.machine.start(&name.to_string(), &flags));
    }

    pub async fn until_ready(&self, names: &str) {
        for name in names.chars() {
            until_ready(&self.servers[&name]).await;
        }
    }

    /// Waits for the end of a server, and returns its exit code and its log.
    pub async fn until_exit(&mut self, name: char) -> (Option<i32>, String) {
        let mut server = self.servers.remove(&name).expect("it was started");
        (poll::until_exit(&mut server, STOP_LIMIT).await.code(), server.output())
    }

    pub fn addr(&self, name: char) -> String {
        format!("127.0.0.1:{}", self.ports[usize::from(name as u8 - b'a')])
    }

    pub fn dir(&self, name: char) -> PathBuf {
        self.machine.path().join(format!("{name}.etcd"))
    }

    /// Returns the member directory of a server: the folder within its data directory that has
    /// mökv's files.
    pub fn member_dir(&self, name: char) -> PathBuf {
        mokv::server::data_dir::member_dir_of(&self.dir(name))
    }

    /// Returns the name of a server's quarantine directory that begins with `prefix`.
    pub fn quarantine(&self, name: char, prefix: &str) -> Option<String> {
        let entries = self.member_dir(name).read_dir().ok()?.flatten();
        entries.map(|it| it.file_name().display().to_string()).find(|it| it.starts_with(prefix))
    }

    /// Unpacks the directories that `etcdutl` has restored for the members `a`, `b` and `c`, with
    /// their original modification times.
    pub fn unpack_etcdutl(&self) {
        self.unpack("etcdutl");
    }

    /// Like `unpack_etcdutl`, for a restore that has raised the revision by a billion.
    pub fn unpack_bumped(&self) {
        self.unpack("bumped");
    }

    fn unpack(&self, name: &str) {
        let archive = format!("{}/../fixtures/import/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        let mut tar = std::process::Command::new("tar");
        let status = tar.args(["-xzf", &archive]).current_dir(self.machine.path()).status();
        assert!(status.expect("tar is installed").success());
    }

    /// Runs a command of `mokv` in the directory of the servers.
    pub async fn run(&self, line: &str) -> CommandResult {
        cli::run(cli::command(line).current_dir(self.machine.path()), b"").await
    }

    /// Calls the JSON gateway of a server, and returns the response body.
    pub fn post(&self, name: char, path: &str, token: &str, body: &Value) -> String {
        let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false).build();
        let request = config.new_agent().post(format!("http://{}/v3/{path}", self.addr(name)));
        let request =
            if token.is_empty() { request } else { request.header("Authorization", token) };
        let mut response = request.send_json(body).expect("the server serves");
        response.body_mut().with_config().read_to_string().expect("it is text")
    }

    pub fn call(&self, name: char, path: &str, body: &Value) -> Value {
        self.post(name, path, "", body).parse().expect("it is JSON")
    }

    /// Makes a call that must succeed.
    #[track_caller]
    pub fn ok(&self, name: char, path: &str, body: &Value) -> Value {
        let response = self.call(name, path, body);
        assert!(response["header"].is_object(), "{path}: {response}");
        response
    }

    pub fn put(&self, name: char, key: &str, value: &str) {
        self.ok(name, "kv/put", &json!({ "key": base64(key), "value": base64(value) }));
    }

    /// Returns the value of a key at a revision, or the error.
    pub fn get(&self, name: char, key: &str, revision: u64) -> String {
        let response =
            self.call(name, "kv/range", &json!({ "key": base64(key), "revision": revision }));
        match response["kvs"][0]["value"].as_str() {
            Some(value) => String::from_utf8_lossy(&BASE64.decode(value).expect("base64")).into(),
            None => response["message"].as_str().unwrap_or_default().to_owned(),
        }
    }

    /// Saves a snapshot in the format that any etcd client receives.
    pub fn save(&self, name: char, file: &str) {
        let blob = |line: &str| {
            let message: Value = line.parse().expect("it is JSON");
            BASE64.decode(message["result"]["blob"].as_str().expect(line)).expect("base64")
        };
        let bytes = Vec::from_iter(
            self.post(name, "maintenance/snapshot", "", &json!({})).lines().flat_map(blob),
        );
        std::fs::write(self.machine.path().join(file), bytes).expect("the directory is writable");
    }

    pub fn members(&self, name: char) -> Vec<Value> {
        let mut response = self.ok(name, "cluster/member/list", &json!({ "linearizable": true }));
        serde_json::from_value(response["members"].take()).expect("it is a list")
    }

    /// Returns the entry of the member `name` in the member list of the server `via`.
    pub fn member(&self, via: char, name: char) -> Value {
        self.members(via).into_iter().find(|it| it["peerURLs"][0] == url(name)).unwrap_or_default()
    }

    /// Waits until exactly these servers are the members, and all vote.
    pub async fn until_voters(&self, names: &str) {
        self.until_ready(names).await;
        let first = names.chars().next().expect("there is one");
        poll::until("all vote", READY_LIMIT, async || {
            let status = cli::at(&self.addr(first), "servers -o json").await.stdout;
            let are_voters =
                status.matches("\"name\"").count() == names.len() && !status.contains("learner");
            ensure(are_voters && self.members(first).len() == names.len(), status)
        })
        .await;
    }
}
