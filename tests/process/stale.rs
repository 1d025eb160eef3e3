//! Tests that a program can read its settings from `/kv/` while the cluster has no majority.

use mokv_test_support::auth::{self, PASSWORD};
use mokv_test_support::cluster::READY_LIMIT;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::site::base64;
use rustix::process::Signal;

#[tokio::test]
async fn a_stale_read_needs_a_password_and_a_permission_but_no_majority() {
    let (mut cluster, addr) = auth::start(3, "").await;
    cluster.client().set("app/mode", "live").await.unwrap();
    auth::enable(&addr).await;

    let get = |target: &str, password: &str| {
        let login = format!("Basic {}", base64(format!("alice:{password}")));
        let request =
            ureq::get(format!("http://{addr}/kv/{target}")).header("Authorization", login);
        let request = request.config().proxy(None).http_status_as_error(false).build();
        let mut response = request.call().unwrap();
        (response.status().as_u16(), response.body_mut().read_to_string().unwrap())
    };

    assert_eq!(get("app/mode?stale", "wrong").0, 401);
    cluster.signal(1, Signal::STOP);
    cluster.signal(2, Signal::STOP);
    assert_eq!(get("app/mode?stale", PASSWORD).0, 200, "the member has yet to notice the loss");

    cluster.kill(1);
    cluster.kill(2);
    poll::until("the member has no leader", READY_LIMIT, async || {
        let status = cluster.status(0).await;
        ensure(status.as_ref().is_ok_and(|status| status.leader.is_empty()), status)
    })
    .await;

    for (target, password, status, text) in [
        ("app/mode?stale", PASSWORD, 200, "live"),
        ("app/?prefix&stale", PASSWORD, 200, "live"),
        ("app/mode?stale", "wrong", 401, "wrong user name"),
        ("?prefix&stale", PASSWORD, 403, "denied"),
        ("app/mode", PASSWORD, 503, "not_done"),
    ] {
        let response = get(target, password);
        assert!(response.0 == status && response.1.contains(text), "{target}: {response:?}");
    }
}
