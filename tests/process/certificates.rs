//! Tests creating and renewing certificates with `mokv tls`, and the errors for expired or
//! mismatched certificates.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use mokv_client::{Certificate, ClientTlsConfig, Identity};
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::within;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::process::Process;
use mokv_test_support::scrape::http_get;
use rcgen::{CertificateParams, Issuer, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

const AS_APP: &str = "--cacert tls/app/ca.crt --cert tls/app/tls.crt --key tls/app/tls.key";

fn read(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join("tls").join(name)).unwrap()
}

/// Creates a CA and certificates for the member `m` and the client `app`, and configures the
/// cluster to use them.
async fn secure(cluster: &mut Cluster) {
    let dir = &cluster.directory().to_owned();
    let member = format!("tls member m 127.0.0.1 ::1 --install-dir {}/tls/m", dir.display());
    for line in ["tls ca", &member, "tls client app"] {
        within(dir, line).await.ok();
    }

    let settings = read(dir, "m/settings.yaml");
    cluster.settings =
        settings.split_inclusive('\n').filter(|line| line.starts_with("tls-")).collect();
    cluster.settings += "tls-client-cert-auth: true\nbcrypt-cost: 4\n";
    let identity = Identity::from_pem(read(dir, "app/tls.crt"), read(dir, "app/tls.key"));
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(dir, "ca.crt")));
    cluster.options.tls = Some(tls.identity(identity));
}

#[tokio::test]
async fn a_renewal_keeps_the_names_and_no_command_replaces_a_key() {
    let mut cluster = Cluster::empty();
    let dir = &cluster.directory().to_owned();
    within(dir, "tls client app").await.says(1, "run `mokv tls ca`");
    secure(&mut cluster).await;
    let keys = ["ca.key", "gossip.key", "m/tls.key", "m/gossip.key", "app/tls.key"];
    let before = keys.map(|name| read(dir, name));
    for key in keys {
        assert_eq!(dir.join("tls").join(key).metadata().unwrap().permissions().mode() & 0o077, 0);
    }
    assert!(!dir.join("tls/m/ca.key").exists() && !dir.join("tls/app/gossip.key").exists());

    for line in ["tls ca", "tls member m a.example", "tls client app", "tls client m"] {
        within(dir, line).await.says(1, "exists");
    }
    within(dir, "tls member app a.example --renew").await.says(1, "belongs to a client");
    let old = ["m/ca.crt", "m/tls.crt"].map(|name| (name, read(dir, name)));
    within(dir, "tls ca --renew").await.ok();
    assert!(within(dir, "tls member m --renew").await.ok().contains("127.0.0.1, ::1, peer.mokv;"));
    assert!(old.iter().all(|(name, text)| read(dir, name) != *text));
    assert_eq!(keys.map(|name| read(dir, name)), before);

    // The client still trusts the CA's certificate from before the renewal, and must be able to
    // connect.
    cluster.grow(1).await.client().set("k", "v").await.unwrap();
}

#[tokio::test]
async fn a_renewal_warns_while_the_certificate_lacks_the_address_of_its_member() {
    let cluster = Cluster::empty();
    let dir = cluster.directory();
    let renew = async |words: &str| within(dir, &format!("tls member {words} --renew")).await;
    for line in ["tls ca", "tls member a ::1 alias.test", "tls member b b.kv.test"] {
        within(dir, line).await.ok();
    }

    for harmless in ["a", "a other.test [0::1]", "b *.kv.test"] {
        assert_eq!(renew(harmless).await.stderr, "");
    }
    for harmful in ["a b c", "a"] {
        renew(harmful).await.says(0, "lacks ::1, the address of a");
    }

    let settings = dir.join("tls/a/settings.yaml");
    fs::write(&settings, "\u{feff}bind-addr: moved.test:8401\r\n").unwrap();
    assert_eq!(renew("a moved.test").await.stderr, "");
    fs::remove_file(settings).unwrap();
    renew("a b").await.says(0, "lacks moved.test");
}

#[tokio::test]
async fn the_advice_for_a_lost_key_of_the_ca_works_and_keeps_the_gossip_key() {
    let mut cluster = Cluster::empty();
    secure(&mut cluster).await;
    let dir = cluster.directory();
    fs::remove_file(dir.join("tls/ca.key")).unwrap();
    for line in ["tls ca", "tls ca --renew", "tls member m --renew", "tls client new"] {
        within(dir, line).await.says(1, "move only ca.crt aside");
    }

    fs::rename(dir.join("tls/ca.crt"), dir.join("old-ca.crt")).unwrap();
    within(dir, "tls ca").await.ok();
    within(dir, "tls member m --renew").await.ok();
    assert_eq!(read(dir, "gossip.key"), read(dir, "m/gossip.key"));
}

#[tokio::test]
async fn the_error_for_an_expired_ca_or_certificate_has_the_date_and_one_remedy() {
    let mut cluster = Cluster::empty();
    secure(&mut cluster).await;
    let mut cluster = cluster.grow(1).await;
    let dir = &cluster.directory().to_owned();
    let key = |name| KeyPair::from_pem(&read(dir, name)).unwrap();
    let mut expired = CertificateParams::new(["peer.mokv".to_owned()]).unwrap();
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);

    // Only the client has the CA's expired certificate.
    let der = CertificateDer::from_pem_slice(read(dir, "ca.crt").as_bytes()).unwrap();
    let name = der.windows("mokv CA 12345678".len()).find(|text| text.starts_with(b"mokv CA "));
    let name = str::from_utf8(name.unwrap()).unwrap();
    let mut ca = expired.clone();
    ca.distinguished_name.push(rcgen::DnType::CommonName, name);
    fs::write(dir.join("tls/app/ca.crt"), ca.self_signed(&key("ca.key")).unwrap().pem()).unwrap();
    let get =
        within(dir, &format!("get k {AS_APP} --endpoints {}", cluster.nodes[0].rpc_addr)).await;
    get.says(4, &format!("is not valid (the certificate \"CN={name}\" expired on Jan  1"));

    cluster.kill(0);
    let issuer = Issuer::from_ca_cert_pem(&read(dir, "ca.crt"), key("ca.key")).unwrap();
    let cert = expired.signed_by(&key("m/tls.key"), &issuer).unwrap();
    fs::write(dir.join("tls/m/tls.crt"), cert.pem()).unwrap();
    let start = within(dir, "serve --config-file node-0.yaml").await;
    assert!(start.stderr.contains("2020") && start.stderr.contains("; renew it\n"), "{start:?}");
}

#[tokio::test]
async fn a_running_watch_uses_a_new_ca_certificate_and_password() {
    let mut cluster = Cluster::empty();
    secure(&mut cluster).await;
    let mut cluster = cluster.grow(1).await;
    let dir = &cluster.directory().to_owned();
    let flags = format!("{AS_APP} --endpoints {} --user root", cluster.nodes[0].rpc_addr);
    let call = async |line: &str| within(dir, &format!("{line} {flags} --password new")).await.ok();

    // Any password works until access control is enabled.
    fs::write(dir.join("password"), "old").unwrap();
    let line = format!("watch k --initial {flags} --password-file password");
    let watch = Process::spawn(
        Command::new(mokv()).args(line.split(' ')).current_dir(dir),
        &dir.join("watch.log"),
    )
    .unwrap();
    let shows = async |value: &str| {
        call(&format!("set k {value}")).await;
        poll::until(value, READY_LIMIT, async || {
            ensure(watch.output().contains(value), watch.output())
        })
        .await;
    };
    shows("value-1").await;

    fs::write(dir.join("password"), "new").unwrap();
    call("user add root:new").await;
    call("auth enable").await;
    shows("value-2").await;

    // Change the password file before the cluster's password changes, and invalidate the watch's
    // token by toggling access control.
    fs::write(dir.join("password"), "next").unwrap();
    call("auth disable").await;
    call("auth enable").await;

    // Replace all certificates. The watch first reconnects with the old files, and must then load
    // the new ones.
    cluster.kill(0);
    fs::remove_dir_all(dir.join("tls")).unwrap();
    secure(&mut cluster).await;
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    shows("value-3").await;
}

#[tokio::test]
async fn a_certificate_that_expires_soon_and_lacks_its_host_serves_and_is_reported() {
    let mut cluster = Cluster::empty();
    secure(&mut cluster).await;
    let mut cluster = cluster.grow(1).await;
    let dir = &cluster.directory().to_owned();
    let node = &cluster.nodes[0];
    let status =
        format!("status {AS_APP} --tls-server-name peer.mokv --endpoints {}", node.rpc_addr);
    assert!(!within(dir, &status).await.stderr.contains("warning"));

    let key = |name| KeyPair::from_pem(&read(dir, name)).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read(dir, "ca.crt"), key("ca.key")).unwrap();
    let mut params = CertificateParams::new(["peer.mokv".to_owned()]).unwrap();
    let end = UNIX_EPOCH.elapsed().unwrap().as_secs() + 3600;
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(end);
    let cert = params.signed_by(&key("m/tls.key"), &issuer).unwrap();
    fs::write(dir.join("tls/m/tls.crt"), cert.pem()).unwrap();

    let series = [
        &format!("mokv_tls_expiry_timestamp_seconds{{certificate=\"member\"}} {end}"),
        "mokv_tls_expires_soon{certificate=\"member\"} 1",
        "mokv_tls_expires_soon{certificate=\"ca\"} 0",
        "mokv_tls_lacks_host 1",
        "mokv_tls_files_unusable 0",
    ];
    let warnings = ["the certificate expires", "the certificate lacks the host"];
    poll::until("the metrics and the log report it", READY_LIMIT, async || {
        let text = http_get(&node.metrics_addr, "/metrics").await + &node.output();
        series.iter().chain(&warnings).try_for_each(|line| ensure(text.contains(line), line))
    })
    .await;

    let status = within(dir, &status).await;
    cluster.kill(0);
    let doctor = within(dir, "doctor --config-file node-0.yaml").await.ok();
    for warning in warnings {
        status.says(0, warning);
        assert!(doctor.contains(warning), "{doctor}");
    }
}
