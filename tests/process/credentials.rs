//! Tests the commands and the client crate as users of a cluster with access control.

use std::assert_matches;
use std::fs;
use std::process::Stdio;
use std::time::Duration;

use mokv::proto::authpb::{Permission, permission};
use mokv::proto::etcdserverpb as pb;
use mokv_client::etcdserverpb::WatchCreateRequest;
use mokv_client::{Client, Credentials, WatchError};
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::{self, at, command};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::grpc::{self, RawGrpcRequest};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::site::base64;
use mokv_test_support::{skip, wire};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::time::timeout;

const ROOT_PASSWORD: &str = "secret:of-root";
const ANN_PASSWORD: &str = "secret-of-ann";
const UNAUTHENTICATED: i32 = 5;
const DENIED: i32 = 6;

/// Starts a cluster with the users root and ann. Ann may use the prefix `ann/`. Access control is
/// still off.
async fn start(size: usize) -> Cluster {
    start_in(Cluster::empty(), size).await
}

async fn start_in(mut cluster: Cluster, size: usize) -> Cluster {
    cluster.settings += "bcrypt-cost: 4\n";
    let cluster = cluster.with_long_timeouts().grow(size).await;
    for (name, password) in [("root", ROOT_PASSWORD), ("ann", ANN_PASSWORD)] {
        let name = || name.to_owned();
        let password = password.to_owned();
        let user = pb::AuthUserAddRequest { name: name(), password, ..Default::default() };
        manage(&cluster, "UserAdd", user).await;
        manage(&cluster, "RoleAdd", pb::AuthRoleAddRequest { name: name() }).await;
        let grant = pb::AuthUserGrantRoleRequest { user: name(), role: name() };
        manage(&cluster, "UserGrantRole", grant).await;
    }
    let perm_type = permission::Type::Readwrite.into();
    let perm = Some(Permission { perm_type, key: "ann/".into(), range_end: "ann0".into() });
    let grant = pb::AuthRoleGrantPermissionRequest { name: "ann".to_owned(), perm };
    manage(&cluster, "RoleGrantPermission", grant).await;
    cluster
}

/// Makes a call of the Auth service as root.
async fn manage(cluster: &Cluster, method: &str, request: impl Message) {
    let addr = &cluster.nodes[0].rpc_addr;
    let login = pb::AuthenticateRequest { name: "root".into(), password: ROOT_PASSWORD.into() };
    let login = wire::call(addr, "/etcdserverpb.Auth/Authenticate", &login).await.expect("it runs");
    // There is no token while access control is off.
    let login = (login.status == Some(0)).then(|| wire::decode::<pb::AuthenticateResponse>(&login));
    let headers: Vec<_> = login.iter().map(|it| ("token", it.token.as_str())).collect();
    let path = format!("/etcdserverpb.Auth/{method}");
    let body = request.encode_to_vec();
    let call = RawGrpcRequest { path: &path, headers: &headers, body: grpc::framed(&body) };
    let response = grpc::call(addr, &call).await.expect("it runs");
    assert_eq!(response.status, Some(0), "{method}: {}", response.message);
}

async fn enable(cluster: &Cluster) {
    manage(cluster, "AuthEnable", pb::AuthEnableRequest {}).await;
}

/// Sets a user's password. That invalidates the user's tokens, even if the password is unchanged.
async fn set_password(cluster: &Cluster, name: &str, password: &str) {
    let name = name.to_owned();
    let password = password.to_owned();
    let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
    manage(cluster, "UserChangePassword", change).await;
}

fn client_of(cluster: &Cluster, name: &str, password: &str) -> Client {
    cluster.client().with_credentials(Credentials::new(name, password))
}

fn watch_of(key: &'static str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() }
}

#[tokio::test]
async fn a_client_keeps_working_when_access_control_begins_and_when_its_token_expires() {
    let cluster = start(3).await;
    assert_calls_work_after(&cluster, enable(&cluster)).await;
    assert_calls_work_after(&cluster, async {
        set_password(&cluster, "ann", ANN_PASSWORD).await;
        set_password(&cluster, "root", ROOT_PASSWORD).await;
    })
    .await;
}

#[tokio::test]
async fn a_client_keeps_working_when_its_jwt_is_old() {
    let mut cluster = Cluster::empty();
    let secret = cluster.directory().join("secret");
    fs::write(&secret, "0123456789abcdef".repeat(4)).expect("the directory is writable");
    cluster.settings = format!("auth-token: jwt,sign-method=HS256,priv-key={}\n", secret.display());
    let cluster = start_in(cluster, 1).await;
    enable(&cluster).await;
    let role = pb::AuthRoleAddRequest { name: "other".to_owned() };
    assert_calls_work_after(&cluster, manage(&cluster, "RoleAdd", role)).await;
    assert_calls_work_after(&cluster, async {
        set_password(&cluster, "ann", ANN_PASSWORD).await;
        set_password(&cluster, "root", ROOT_PASSWORD).await;
    })
    .await;
}

#[tokio::test]
async fn doctor_and_the_start_name_a_missing_jwt_key_and_an_unknown_option() {
    let mut cluster = Cluster::empty();
    let secret = cluster.directory().join("secret");
    let token = format!("jwt,sign-method=HS256,colour=red,priv-key={}", secret.display());
    cluster.settings = format!("auth-token: {token}\n");
    let number = cluster.add_node();
    let config = &cluster.nodes[number].config;
    let run = async |line| cli::run(command(line).arg(config), b"").await;

    let missing = format!("{}: No such file", secret.display());
    let report = run("doctor --config-file").await;
    assert!(report.code == Some(1) && report.stdout.contains(&missing), "{report:?}");
    run("--config-file").await.says(1, &format!("auth-token: {missing}"));

    fs::write(&secret, "0123456789abcdef".repeat(4)).expect("the directory is writable");
    let report = run("doctor --config-file").await.ok();
    assert!(report.contains("unknown options are ignored: [\"colour\"]"), "{report}");
}

/// Checks that each kind of call still works after `change`. Each kind uses its own client, so each
/// has to log in again.
async fn assert_calls_work_after(cluster: &Cluster, change: impl Future<Output = ()>) {
    let ann = || client_of(cluster, "ann", ANN_PASSWORD);
    let ttl = Duration::from_mins(10);
    let writer = ann();
    let renewer = ann();
    let root = client_of(cluster, "root", ROOT_PASSWORD);
    writer.delete("ann/k").await.expect("ann may");
    root.log_in().await.expect("the password is right");
    let lease = renewer.grant(ttl).await.expect("any user may");
    let mut watch = ann().watch(watch_of("ann/k")).await.expect("ann may");
    let holder = ann().lock("ann/lock", ttl).await.expect("it is free");
    let waiter = ann().campaign("ann/lock", "", ttl).await.expect("it queues");
    let calls = async {
        change.await;
        let revision = writer.set("ann/k", "v").await.expect("the write logs in");
        let events = watch.next().await.expect("the watch logs in");
        let written = events.iter().flat_map(|event| &event.kv);
        let seen: Vec<_> = written.map(|it| (it.mod_revision, it.version)).collect();
        assert_eq!(seen, [(revision.cast_signed(), 1)]);
        renewer.renew(lease.id).await.expect("the renewal logs in");
        root.backup().await.expect("the backup logs in");
        holder.release().await.expect("the release logs in");
    };
    let both = timeout(4 * READY_LIMIT, async { tokio::join!(calls, waiter.elected()) });
    both.await.expect("nothing hangs").1.expect("the waiter keeps its position");
    waiter.release().await.expect("ann may");
}

#[tokio::test]
async fn the_gateway_takes_a_password_and_only_its_own_paths_name_what_is_denied() {
    let cluster = start(1).await;
    enable(&cluster).await;
    let post = |path: &str, password: &str, body: &str| {
        let login = format!("Basic {}", base64(format!("ann:{password}")));
        let url = format!("http://{}/{path}", cluster.nodes[0].rpc_addr);
        let request = ureq::post(url).header("Authorization", login);
        let request = request.config().proxy(None).http_status_as_error(false).build();
        let mut response = request.send(body).expect("the server answers");
        (response.status().as_u16(), response.body_mut().read_to_string().expect("it is text"))
    };

    let [own, other] = ["ann/k", "other"].map(|key| format!(r#"{{"key": "{}"}}"#, base64(key)));
    for (path, password, body, status, text) in [
        ("v3/kv/put", ANN_PASSWORD, &own[..], 200, "revision"),
        ("v3/kv/put", "wrong", &own, 400, "authentication failed"),
        ("v3/kv/put", ANN_PASSWORD, &other, 403, r#""etcdserver: permission denied""#),
        (
            "kv/other?renew",
            ANN_PASSWORD,
            "",
            403,
            r#"user \"ann\" may not write the key \"other\""#,
        ),
    ] {
        let response = post(path, password, body);
        assert!(response.0 == status && response.1.contains(text), "{path}: {response:?}");
    }

    let ann = client_of(&cluster, "ann", ANN_PASSWORD);
    let denied = ann.get("other").await.expect_err("no right").to_string();
    assert!(
        denied.ends_with(r#"permission denied: user "ann" may not read the key "other""#),
        "{denied}"
    );
}

#[tokio::test]
async fn a_client_reports_a_wrong_password_and_a_missing_permission() {
    let cluster = start(1).await;
    enable(&cluster).await;
    let nobody = cluster.client();
    let ann = client_of(&cluster, "ann", ANN_PASSWORD);
    assert!(nobody.set("ann/k", "v").await.expect_err("no user").is_unauthenticated());
    let wrong = client_of(&cluster, "ann", "wrong").log_in().await;
    assert!(wrong.expect_err("it is wrong").is_unauthenticated());
    assert!(ann.set("other", "v").await.expect_err("no right").is_permission_denied());
    assert!(ann.watch(watch_of("other")).await.expect_err("no right").is_permission_denied());

    let mut watch = ann.watch(watch_of("ann/k")).await.expect("ann may");
    let role = "ann".to_owned();
    let key = "ann/".into();
    let range_end = "ann0".into();
    let revoke = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
    manage(&cluster, "RoleRevokePermission", revoke).await;
    let end = timeout(READY_LIMIT, watch.next()).await.expect("the watch ends");
    assert_matches!(&end, Err(WatchError::Refused(it)) if it.is_permission_denied());

    let renewals = ann.keep_alive(ann.grant(Duration::from_secs(2)).await.expect("any user may"));
    set_password(&cluster, "ann", "another").await;
    let ended = async { while renewals.renewed().await.is_some() {} };
    timeout(READY_LIMIT, ended).await.expect("the renewals end with the lease");
    assert!(ann.get("ann/k").await.expect_err("it has changed").is_unauthenticated());
}

#[tokio::test]
async fn every_command_takes_a_user_and_distinguishes_a_wrong_password_from_a_missing_permission() {
    let cluster = start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let backup = cluster.directory().join("backup");
    let run = async |line: &str, user: &str| at(addr, &format!("{user}--timeout=30s {line}")).await;
    run("set k v", "--user=nobody:ignored ").await.ok();
    enable(&cluster).await;
    let root = format!("--user=root:{ROOT_PASSWORD} ");
    let ann = format!("--user=ann:{ANN_PASSWORD} ");
    let save = format!("snapshot save {}", backup.display());
    let of_root =
        ["set k v", "get k", "get k --stale", "list", "export", "check", "delete k", &save];
    let of_all = ["status", "servers", "lease grant 60s", "check ann/check"];
    let endless =
        ["watch k", "lock l", "elect --listen e", "leave --yes", "remove x", "transfer-leadership"];
    for line in of_root.iter().chain(&of_all).chain(&endless) {
        match run(line, "").await {
            public if ["status", "servers"].contains(line) => drop(public.ok()),
            rejected => rejected.says(UNAUTHENTICATED, "--user"),
        }
        let wrong = run(line, "--user=root:secret-but-wrong ").await;
        wrong.says(UNAUTHENTICATED, "authentication failed");
        assert!(!wrong.stderr.contains("secret"), "{wrong:?}");
    }
    for line in of_root.iter().chain(&endless) {
        run(line, &ann).await.says(DENIED, "permission");
    }
    for line in of_root {
        run(line, &root).await.ok();
    }
    for line in of_all {
        run(line, &ann).await.ok();
    }
}

#[tokio::test]
async fn a_command_for_one_key_needs_no_permission_for_another() {
    use permission::Type::{Read, Readwrite, Write};
    let cluster = start(1).await;
    let client = cluster.client();
    let ttl = Duration::from_mins(10);
    let lease = client.grant(ttl).await.expect("the server serves").id;
    for (key, kind) in [("own", Readwrite), ("read", Read), ("write", Write)] {
        client.set_with_lease(key, "1", lease).await.expect("the server serves");
        let perm = Some(Permission { perm_type: kind.into(), key: key.into(), ..<_>::default() });
        let grant = pb::AuthRoleGrantPermissionRequest { name: "ann".to_owned(), perm };
        manage(&cluster, "RoleGrantPermission", grant).await;
    }
    enable(&cluster).await;
    let run = async |line: &str| {
        let mut command = command(line);
        command
            .env("MOKV_ENDPOINTS", &cluster.nodes[0].rpc_addr)
            .env("TMPDIR", cluster.directory());
        cli::run(command.env("EDITOR", "/bin/sed -i s/$/0/"), b"").await
    };
    let ann = async |line: &str| run(&format!("--user=ann:{ANN_PASSWORD} {line}")).await;
    for line in [
        "incr read",
        "incr write",
        "edit read",
        "edit write",
        "ttl write",
        "ls own",
        "del read",
        "watch write -- /bin/true",
        "lock own --wait 0",
    ] {
        run(line).await.says(UNAUTHENTICATED, "--user");
        ann(line).await.says(DENIED, "permission");
    }
    ann("edit read").await.says(DENIED, "your text is kept");
    assert_eq!(ann("incr own").await.ok(), "2\n");
    ann("edit own").await.ok();
    assert!(ann("ttl own -o json").await.ok().contains(r#""granted_ttl":600"#));
    let watch = format!("watch own --revision 1 --limit 1 -- {} get own", mokv().display());
    assert_eq!(ann(&watch).await.ok(), "20");
    ann("set write v").await.ok();
    ann("del write ann/").await.says(0, "removed only 1 of 2");

    ann("set ann/l/k v").await.ok();
    ann("lock ann/l --wait 0").await.says(73, "ann/l/k blocks");
    let erased = ann("set ann/l/k  -o table").await.ok();
    let revision = erased.split_whitespace().last().expect("the table has a revision");
    ann(&format!("undo --yes --revision {revision} --prefix ann/l/k")).await.ok();
    assert_eq!(ann("ls ann/").await.ok(), "ann/l/k\tv\n");
}

#[tokio::test]
async fn a_password_comes_from_a_flag_a_variable_or_a_file() {
    let cluster = start(1).await;
    enable(&cluster).await;
    let file = cluster.directory().join("password");
    fs::write(&file, format!("\u{feff}{ANN_PASSWORD}\r\n")).expect("the directory is writable");
    let file = file.display().to_string();
    let both = format!("ann:{ANN_PASSWORD}");
    for (flags, variables) in [
        (format!("--user ann --password {ANN_PASSWORD} "), &[][..]),
        (format!("--user ann --password-file {file} "), &[("MOKV_PASSWORD", "wrong")]),
        (format!("--user {both} "), &[("MOKV_USER", "root"), ("MOKV_PASSWORD_FILE", "/missing")]),
        (String::new(), &[("MOKV_USER", "ann"), ("MOKV_PASSWORD", ANN_PASSWORD)]),
        (String::new(), &[("MOKV_USER", "ann"), ("MOKV_PASSWORD_FILE", &file)]),
        (String::new(), &[("MOKV_USER", &both)]),
    ] {
        let mut set = command(&format!("{flags}set ann/k --timeout=30s"));
        set.env("MOKV_ENDPOINTS", &cluster.nodes[0].rpc_addr).envs(variables.iter().copied());
        cli::run(&mut set, b"v").await.ok();
    }
    let mut help = command("get --help");
    help.env("MOKV_USER", &both).env("MOKV_PASSWORD", ANN_PASSWORD);
    assert!(!cli::run(&mut help, b"").await.ok().contains(ANN_PASSWORD));
    let missing = at(&cluster.nodes[0].rpc_addr, "get k --user ann --password-file /missing").await;
    missing.says(2, "/missing: No such file");
}

#[tokio::test]
async fn a_password_in_a_name_or_an_endpoint_reaches_no_log_and_no_message() {
    let cluster = start(1).await;
    enable(&cluster).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let both = format!("ann:{ANN_PASSWORD}");
    let url = format!("http://{both}@{addr}");
    fs::write(cluster.directory().join("password"), ROOT_PASSWORD).expect("it is writable");
    let inherited =
        [("MOKV_ENDPOINTS", &**addr), ("MOKV_USER", &both), ("MOKV_PASSWORD_FILE", "password")];

    for (line, variables, code, text) in [
        ("get k --timeout=30s", &inherited[..], UNAUTHENTICATED, "counts as the name"),
        ("lock l --", &inherited, 2, "--password-file="),
        ("status", &[("MOKV_ENDPOINTS", &*url)], 2, "has an @"),
        ("status", &[("ETCDCTL_ENDPOINTS", &*url)], 2, "has an @"),
        ("mirror app/ --from ann@127.0.0.1:1", &inherited, 2, "with --from-user"),
        ("get --help", &[("MOKV_ENDPOINTS", &*url)], 0, ""),
    ] {
        let mut command = command(line);
        command.envs(variables.iter().copied()).current_dir(cluster.directory());
        let ran = cli::run(&mut command, b"").await;
        ran.says(code, text);
        assert!(!format!("{ran:?}").contains(ANN_PASSWORD), "{ran:?}");
    }
    poll::until("the login is logged", READY_LIMIT, async || {
        ensure(cluster.nodes[0].output().contains("a login has failed"), ())
    })
    .await;
    assert!(!cluster.nodes[0].output().contains(ANN_PASSWORD));
}

#[tokio::test]
async fn the_fencing_recipe_of_the_manual_runs_as_the_user_of_the_lock() {
    let cluster = start(1).await;
    enable(&cluster).await;
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/locks.md"));
    let page = page.expect("the page exists");
    let recipe = page.split("```").find_map(|it| it.strip_prefix("sh\n#!/bin/sh\n"));
    let recipe = recipe.expect("the page has the recipe").replace("put app/", "put ann/");
    let script = format!("mokv() {{ \"$MOKV\" --timeout=30s \"$@\"; }}; cd /\n{recipe}");
    fs::write(cluster.directory().join("password"), ANN_PASSWORD).expect("it is writable");
    let addr = &cluster.nodes[0].rpc_addr;
    let lock = async |flags: &str, variables: &[(&str, &str)], script: &str| {
        let mut lock = command(&format!("lock ann/l --timeout=30s --endpoints={addr} {flags}"));
        lock.args(["--", "/bin/sh", "-c", script]).current_dir(cluster.directory());
        cli::run(lock.env("MOKV", mokv()).envs(variables.iter().copied()), b"").await.ok()
    };
    let both = format!("--user=ann:{ANN_PASSWORD}");
    for (flags, variables) in [
        (both.as_str(), &[][..]),
        ("--user=ann --password-file=password", &[("MOKV_ENDPOINTS", addr.as_str())]),
        ("--user=ann", &[("MOKV_PASSWORD", ANN_PASSWORD)]),
    ] {
        assert!(lock(flags, variables, &script).await.starts_with("SUCCESS"), "{flags}");
    }
    let mut piped =
        command(&format!("lock ann/l --user=ann --password-file=/dev/stdin --endpoints={addr}"));
    piped.args(["--timeout=30s", "--", "/bin/sh", "-c", "echo $MOKV_USER,$MOKV_PASSWORD_FILE"]);
    assert_eq!(cli::run(&mut piped, ANN_PASSWORD.as_bytes()).await.ok(), "ann,\n");
    // If the environment names another cluster or user, `mokv lock` keeps those variables and
    // passes no password to its command.
    let show = "echo $MOKV_ENDPOINTS,$MOKV_USER,$MOKV_PASSWORD";
    assert_eq!(lock(&both, &[("MOKV_ENDPOINTS", "other:1")], show).await, "other:1,,\n");
    assert_eq!(lock(&both, &[("MOKV_USER", "bob")], show).await, format!("{addr},bob,\n"));
}

#[tokio::test]
async fn a_terminal_is_asked_for_the_password_and_shows_none_of_it() {
    skip::unless!(skip::succeeds(
        "script and setsid",
        "setsid script -qec true /dev/null </dev/null"
    ));
    let cluster = start(1).await;
    enable(&cluster).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let set = format!("echo v | \"$MOKV\" set ann/k --user ann --timeout 30s --endpoints {addr}");
    for (typed, said) in
        [(format!("{ANN_PASSWORD}\n"), "exit 0"), ("secret\x03".to_owned(), "exit 2")]
    {
        let mut script = Command::new("script");
        script.args(["-qec", &format!("{set}; echo exit $?; stty -a"), "/dev/null"]);
        script.env("MOKV", mokv()).env("SHELL", "/bin/sh").kill_on_drop(true);
        let mut child =
            script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it exists");
        let (mut keys, mut screen) = child.stdin.take().zip(child.stdout.take()).expect("pipes");
        let mut terminal_output = String::new();
        let talk = async {
            while !terminal_output.ends_with(&format!("Password of ann at {addr}: ")) {
                terminal_output.push(screen.read_u8().await.expect("the prompt comes").into());
            }
            keys.write_all(typed.as_bytes()).await.expect("it reads");
            screen.read_to_string(&mut terminal_output).await.expect("it is text");
        };
        timeout(2 * READY_LIMIT, talk).await.expect("the command ends");
        let has_echo = terminal_output.split_whitespace().any(|word| word == "echo");
        assert!(
            terminal_output.contains(said) && !terminal_output.contains("secret") && has_echo,
            "{terminal_output}"
        );
    }
    let mut detached = Command::new("setsid");
    detached.args(["--wait", "sh", "-c", &set]).env("MOKV", mokv());
    cli::run(&mut detached, b"").await.says(2, "no terminal to ask at");
}
