//! Tests of peers whose certificates name their addresses, and of their tunnels.

use std::fs;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};
use tempfile::TempDir;

use super::*;
use crate::rpc::tls::certificates::self_sign;
use crate::rpc::tls::{NamedFile, PeerRule};

/// The serial number of all certificates.
const SERIAL: u64 = 0x8001;
/// The sender address that the tunnels announce. Nothing is sent to it.
const SENDER: &str = "sender:1";

/// A CA and the files that it has signed.
struct Ca {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: TempDir,
}

impl Ca {
    fn new() -> Ca {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        Ca { issuer, dir: tempfile::tempdir().unwrap() }
    }

    fn file(&self, contents: impl AsRef<[u8]>) -> NamedFile {
        let path = self.dir.path().join(self.dir.path().read_dir().unwrap().count().to_string());
        fs::write(&path, contents).unwrap();
        NamedFile { flag: "--file".to_owned(), path }
    }

    fn sign(&self, common_name: &str, host: &str) -> TlsConfig {
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        let key = KeyPair::generate().unwrap();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.serial_number = Some(SERIAL.into());
        TlsConfig {
            cert: self.file(params.signed_by(&key, &self.issuer).unwrap().pem()),
            key: self.file(key.serialize_pem()),
            trusted_ca: self.file(self.issuer.pem()),
            ..TlsConfig::default()
        }
    }

    fn revoke(&self, serial: u64) -> rcgen::CertificateRevocationList {
        let revoked = RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).unwrap()
    }
}

fn node(node: NodeId, tls: &TlsConfig) -> Node {
    let tunnel_from = Some(SENDER.to_owned());
    Node::with(PeerConfig { tunnel_from, ..config(node, Some(tls)) }).expect("a port")
}

async fn connects(dialer: &TlsConfig, acceptor: &TlsConfig) -> bool {
    let a = node(A, dialer);
    let b = node(B, acceptor);
    a.transport.push_pull(b.target(), Bytes::from_static(b"hello"));
    let reply = a.replies(1).await.remove(0);
    a.transport.shutdown().await;
    b.transport.shutdown().await;
    reply.is_ok()
}

#[test]
fn each_rule_admits_a_peer_or_rejects_it_in_both_directions() {
    run(async {
        let ca = Ca::new();
        let other_ca = Ca::new();
        let peer = ca.sign("peer", "127.0.0.1");
        let with = |change: &dyn Fn(&mut TlsConfig)| {
            let mut tls = peer.clone();
            change(&mut tls);
            tls
        };
        let foreign = other_ca.sign("peer", "127.0.0.1");
        let one = |name: &str| vec![name.to_owned()];
        for (case, tls, is_admitted) in [
            ("a name that resolves", ca.sign("peer", "localhost"), true),
            ("another address", ca.sign("peer", "127.0.0.2"), false),
            ("another CA", TlsConfig { trusted_ca: peer.trusted_ca.clone(), ..foreign }, false),
            ("its common name", with(&|it| it.allowed_common_names = one("peer")), true),
            ("another common name", with(&|it| it.allowed_common_names = one("x")), false),
            ("its host", with(&|it| it.allowed_hosts = one("127.0.0.1")), true),
            ("another host", with(&|it| it.allowed_hosts = one("localhost")), false),
            ("another is revoked", with(&|it| it.crl = ca.file(ca.revoke(7).der())), true),
            ("revoked in DER", with(&|it| it.crl = ca.file(ca.revoke(SERIAL).der())), false),
            (
                "revoked in PEM",
                with(&|it| it.crl = ca.file(ca.revoke(SERIAL).pem().unwrap())),
                false,
            ),
        ] {
            assert_eq!(connects(&tls, &peer).await, is_admitted, "{case}, dialing");
            assert_eq!(connects(&peer, &tls).await, is_admitted, "{case}, accepting");
        }
        let elsewhere = ca.sign("peer", "127.0.0.2");
        assert!(connects(&elsewhere, &with(&|it| it.peer_rule = PeerRule::DialedAddress)).await);
        let dial_cert = peer.cert.clone();
        let dial_key = peer.key.clone();
        assert!(connects(&TlsConfig { dial_cert, dial_key, ..elsewhere }, &peer).await);
    });
}

#[test]
fn one_self_signed_certificate_serves_as_its_own_ca() {
    run(async {
        let ca = Ca::new();
        let self_signed = |host: &str| {
            let mut params = CertificateParams::new([host.to_owned()]).unwrap();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let key = KeyPair::generate().unwrap();
            let cert = ca.file(params.self_signed(&key).unwrap().pem());
            let key = ca.file(key.serialize_pem());
            TlsConfig { trusted_ca: cert.clone(), cert, key, ..TlsConfig::default() }
        };
        let [own, twin, elsewhere] = ["127.0.0.1", "127.0.0.1", "127.0.0.2"].map(self_signed);
        assert!(connects(&own, &own).await);
        assert!(!connects(&TlsConfig { trusted_ca: own.cert.clone(), ..twin.clone() }, &own).await);
        assert!(!connects(&elsewhere, &elsewhere).await);

        let rejection =
            |tls| TlsContext::load(tls, &[]).unwrap().rejection_by_peers(Some("127.0.0.1"));
        assert_eq!(rejection(own.clone()), None);
        assert!(rejection(elsewhere).unwrap().contains("add 127.0.0.1 to its subjectAltName"));
        let untrusted = rejection(TlsConfig { trusted_ca: own.cert, ..twin }).unwrap();
        assert!(untrusted.contains("add that CA to the trusted file"), "{untrusted}");
    });
}

#[test]
fn versions_and_cipher_suites_are_limited() {
    run(async {
        let ca = Ca::new();
        let peer = ca.sign("peer", "127.0.0.1");
        let only = |suite: &str| TlsConfig {
            disables_tls13: true,
            cipher_suites: vec![format!("TLS_ECDHE_ECDSA_WITH_{suite}")],
            ..peer.clone()
        };
        let chacha = only("CHACHA20_POLY1305");
        assert!(connects(&peer, &chacha).await);
        assert!(!connects(&only("AES_128_GCM_SHA256"), &chacha).await);
        assert!(!connects(&chacha, &TlsConfig { disables_tls12: true, ..peer.clone() }).await);
        let error = TlsContext::load(only("AES_128_CBC_SHA"), &[]).expect_err("unsupported");
        assert!(error.starts_with("--cipher-suites: none is supported"), "{error}");
    });
}

#[test]
fn a_tunnel_carries_packets_between_self_signed_peers_also_at_shutdown() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let [a, b] = [A, B].map(|id| {
            let [cert, key] = ["crt", "key"].map(|kind| NamedFile {
                flag: String::new(),
                path: dir.path().join(format!("{id}/peer.{kind}")),
            });
            let tls = TlsConfig { cert, key, self_signed_years: Some(1), ..TlsConfig::default() };
            self_sign(&tls).expect("the files are written");
            node(id, &tls)
        });
        let packets = [Bytes::from(vec![1; MAX_PACKET_BYTES]), Bytes::from_static(b"last")];
        a.transport.send_packet(b.target(), packets[0].clone());
        until("the packet came", || !b.recorded.packets.borrow().is_empty()).await;
        a.transport.send_packet(b.target(), packets[1].clone());
        a.transport.shutdown().await;
        until("the last one came", || b.recorded.packets.borrow().len() == 2).await;
        assert_eq!(*b.recorded.packets.borrow(), packets.map(|it| (SENDER.to_owned(), it)));
    });
}
