//! Tests clusters with TLS: the change from plaintext, certificate rotation under load, and the
//! rejection of untrusted peers.

use std::fs;
use std::sync::Arc;

use mokv::rpc::tls::certificates::{CertificateAuthority, gossip_key};
use mokv_client::{Client, Identity, Options};
use mokv_test_support::cluster::{Cluster, READY_LIMIT, STOP_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::scrape::http_get;
use mokv_test_support::tls::{ClusterTlsFiles, PEER_NAME, trusting};
use mokv_test_support::workload::{self, Writers};
use rcgen::{CertificateParams, DnType, Issuer, KeyPair};
use rustix::process::Signal;

/// The line that a server logs when it has reloaded changed certificate files.
const RELOADED: &str = "read the changed certificates and keys";

/// Restarts the members one after the other, each with these lines in its config file.
async fn restart_with(cluster: &mut Cluster, settings: &str) {
    for number in 0..cluster.nodes.len() {
        cluster.signal(number, Signal::TERM);
        let mut process = cluster.take_process(number);
        poll::until_exit(&mut process, STOP_LIMIT).await;
        let config = cluster.nodes[number].config.clone();
        let kept = fs::read_to_string(&config).expect("the cluster wrote it");
        let kept: String =
            kept.split_inclusive('\n').filter(|it| !it.starts_with("tls-")).collect();
        fs::write(config, kept + settings).expect("the test's directory is writable");
        cluster.start_node(number);
        cluster.wait_until_ready().await;
    }
}

async fn until_all_have_reloaded(cluster: &Cluster, times: usize) {
    for node in &cluster.nodes {
        poll::until("the new files are in use", READY_LIMIT, async || {
            let seen = node.output().matches(RELOADED).count();
            ensure(seen >= times, format!("{}: {seen} times", node.name))
        })
        .await;
    }
}

#[tokio::test]
async fn a_running_cluster_changes_to_tls_and_then_its_ca_and_its_keys_without_a_failed_write() {
    let mut cluster = Cluster::start(3).await;
    let [old, new] =
        ["old", "new"].map(|name| CertificateAuthority::new(name).expect("an authority"));
    let files = ClusterTlsFiles::new(&cluster, &old);
    let ledger = Arc::default();
    let writers = Writers::start(&ledger, &cluster.client(), "plaintext", 4);
    restart_with(&mut cluster, &(files.settings() + "tls-allow-plaintext: true\n")).await;
    writers.wait_for_acks(100).await;
    writers.stop().await;

    cluster.options.tls = Some(trusting(&[&old, &new]));
    let writers = Writers::start(&ledger, &cluster.client(), "encrypted", 4);
    restart_with(&mut cluster, &files.settings()).await;

    // Each step is compatible with the previous one, because the servers do not reload at the same
    // time.
    let old_key = fs::read_to_string(files.dir.join("gossip.key")).expect("it was written");
    let new_key = gossip_key();
    let steps: [&dyn Fn(); 6] = [
        &|| files.trust(&[&old, &new]),
        &|| files.sign(&new),
        &|| files.trust(&[&new]),
        &|| files.write("gossip.key", &(old_key.clone() + &new_key)),
        &|| files.write("gossip.key", &(new_key.clone() + &old_key)),
        &|| files.write("gossip.key", &new_key),
    ];
    let failures = || ledger.lock().expect("no writer panicked").failures();
    // Count only new failures, because the restarts above may have left the outcome of a write
    // unknown.
    let failures_before = failures();
    for (done, step) in steps.iter().enumerate() {
        step();
        until_all_have_reloaded(&cluster, done + 1).await;
        writers.wait_for_acks(100).await;
    }
    assert_eq!(failures(), failures_before);
    // Restart, so that new connections use the new certificate. Allow plaintext again, because the
    // final check uses it.
    restart_with(&mut cluster, &(files.settings() + "tls-allow-plaintext: true\n")).await;
    writers.wait_for_acks(100).await;
    writers.stop().await;
    workload::verify(&ledger, &cluster).await;
}

#[tokio::test]
async fn neither_an_untrusted_server_nor_a_client_can_join_or_send_peer_messages() {
    let mut cluster = Cluster::empty();
    let authority = CertificateAuthority::new("authority").expect("an authority");
    let files = ClusterTlsFiles::new(&cluster, &authority);
    cluster.settings = files.settings() + "tls-client-cert-auth: true\ntls-admin-names: ops\n";
    let [user, admin] = ["user", "ops"].map(|name| {
        let (cert, key) = authority.sign(name, &["client.example"]).expect("valid names");
        (cert.clone(), key.clone(), Identity::from_pem(cert, key))
    });
    cluster.options.tls = Some(trusting(&[&authority]).identity(admin.2));
    for _ in 0..2 {
        let node = cluster.add_node();
        cluster.start_node(node);
    }
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1]).await;
    // Health probes must work without a client certificate, because Kubernetes sends none.
    for service in ["startup", "readiness", "liveness"] {
        let response =
            http_get(&cluster.nodes[0].metrics_addr, &format!("/health/{service}")).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{service}: {response}");
    }

    // Every peer message, such as a leave, a removal or a newer term, needs a peer connection or a
    // gossip push-pull. So a server that is denied both can send none of them.
    let of_user = files.dir.join("user");
    fs::create_dir_all(&of_user).expect("the test's directory is writable");
    let theirs = ClusterTlsFiles { dir: of_user };
    theirs.trust(&[&authority]);
    theirs.write("tls.crt", &user.0);
    theirs.write("tls.key", &user.1);
    theirs.write("gossip.key", &gossip_key());
    let pretended = theirs.settings() + "tls-peer-name: client.example\n";
    for settings in ["", &pretended] {
        cluster.settings = settings.to_owned();
        let stranger = cluster.add_node();
        cluster.start_node(stranger);
        poll::until("the stranger is refused", READY_LIMIT, async || {
            ensure(cluster.nodes[stranger].output().contains("cannot exchange gossip"), "not yet")
        })
        .await;
        cluster.kill(stranger);
        cluster.wait_for_voters(&[0, 1]).await;
    }

    let addr = cluster.nodes[0].rpc_addr.clone();
    let options = |tls| Options { discover: false, tls, ..Options::default() };
    let anonymous = Client::new([&addr], options(Some(trusting(&[&authority])))).expect("valid");
    anonymous.get("key").await.expect_err("the server requires a certificate");
    let tls = trusting(&[&authority]).identity(user.2);
    let user = Client::new([&addr], options(Some(tls))).expect("valid");
    user.set("key", "value").await.expect("a user may write");
    let rejected = user.leave(&addr, true).await.expect_err("a user may not remove a member");
    assert!(rejected.to_string().contains("tls-admin-names"), "{rejected}");
}

#[tokio::test]
async fn a_trusted_client_certificate_admits_only_itself_and_both_ports_log_the_cause() {
    let mut cluster = Cluster::empty();
    let authority = CertificateAuthority::new("authority").expect("an authority");
    let files = ClusterTlsFiles::new(&cluster, &authority);
    let [alice, forged] = [(); 2].map(|()| KeyPair::generate().expect("a key"));
    let params = |name: &str| {
        let mut params = CertificateParams::new([PEER_NAME.to_owned()]).expect("a valid name");
        params.distinguished_name.push(DnType::CommonName, name);
        params
    };
    let own = params("alice").self_signed(&alice).expect("it signs");
    let issued = params("root").signed_by(&forged, &Issuer::new(params("alice"), &alice));
    files.write("ca.crt", &(authority.pem() + &own.pem()));
    let showing = |cert: &rcgen::Certificate, key: &KeyPair| {
        Some(trusting(&[&authority]).identity(Identity::from_pem(cert.pem(), key.serialize_pem())))
    };
    cluster.settings = files.settings() + "tls-client-cert-auth: true\n";
    cluster.options.tls = showing(&own, &alice);
    let cluster = cluster.grow(1).await;
    cluster.client().set("key", "value").await.expect("alice is trusted");

    let node = &cluster.nodes[0];
    let tls = showing(&issued.expect("it signs"), &forged);
    for (addr, line) in [(&node.rpc_addr, "was closed"), (&node.gossip_addr, "of a peer")] {
        let options = Options { discover: false, tls: tls.clone(), ..Options::default() };
        let client = Client::new([addr], options).expect("valid");
        client.get("key").await.expect_err("alice is no CA");
        poll::until("the cause is logged", READY_LIMIT, async || {
            let log = node.output();
            ensure(log.lines().any(|it| it.contains(line) && it.contains("is no CA")), line)
        })
        .await;
    }
}
