//! Reads what `mokv doctor` reports about a directory.

use mokv_test_support::ports::free_ports;
use mokv_test_support::site::EtcdFlagsSite;

pub(super) async fn doctor(site: &EtcdFlagsSite) -> String {
    let [peer, metrics] = free_ports(2)[..] else { panic!("two ports") };
    let client = site.addr('a').replace("127.0.0.1:", "");
    let ports =
        format!("--rpc-port {client} --metrics-port {metrics} --bind-addr 127.0.0.1:{peer}");
    site.run(&format!("doctor --data-dir a.etcd {ports}")).await.stdout
}
