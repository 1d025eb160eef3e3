//! Creates certificates for the members of a [`Cluster`], and TLS settings for its clients.

use std::fs;
use std::path::PathBuf;

use mokv::rpc::tls::certificates::{CertificateAuthority, gossip_key};
use mokv_client::{Certificate, ClientTlsConfig};

use crate::cluster::Cluster;

/// The DNS name of all members.
pub const PEER_NAME: &str = "peer.mokv";

/// The TLS files of a cluster. All members share one certificate.
pub struct ClusterTlsFiles {
    pub dir: PathBuf,
}

impl ClusterTlsFiles {
    pub fn new(cluster: &Cluster, authority: &CertificateAuthority) -> ClusterTlsFiles {
        let files = ClusterTlsFiles { dir: cluster.directory().join("tls") };
        fs::create_dir_all(&files.dir).expect("the test's directory is writable");
        files.trust(&[authority]);
        files.sign(authority);
        files.write("gossip.key", &gossip_key());
        files
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.join(name), text).expect("the test's directory is writable");
    }

    pub fn trust(&self, authorities: &[&CertificateAuthority]) {
        let pems: Vec<String> = authorities.iter().map(|authority| authority.pem()).collect();
        self.write("ca.crt", &pems.concat());
    }

    pub fn sign(&self, authority: &CertificateAuthority) {
        self.sign_for(authority, &["127.0.0.1"]);
    }

    /// Replaces the members' certificate with one for these hosts.
    pub fn sign_for(&self, authority: &CertificateAuthority, hosts: &[&str]) {
        let names = [hosts, &[PEER_NAME]].concat();
        let (cert, key) = authority.sign("member", &names).expect("valid names");
        self.write("tls.crt", &cert);
        self.write("tls.key", &key);
    }

    /// Returns the config file lines that make a member use these files.
    pub fn settings(&self) -> String {
        let file = |name: &str| self.dir.join(name).display().to_string();
        format!(
            "tls-cert-file: {}\ntls-key-file: {}\ntls-trusted-ca-file: {}\ntls-gossip-key-file: {}\n",
            file("tls.crt"),
            file("tls.key"),
            file("ca.crt"),
            file("gossip.key")
        )
    }
}

pub fn trusting(authorities: &[&CertificateAuthority]) -> ClientTlsConfig {
    let pems = authorities.iter().map(|authority| Certificate::from_pem(authority.pem()));
    ClientTlsConfig::new().ca_certificates(pems)
}
