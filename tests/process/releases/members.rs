//! Adds and lists reserved members: those that were added through the member API and have not
//! started yet.

use mokv_client::etcdserverpb::cluster_client::ClusterClient;
use mokv_client::etcdserverpb::{MemberAddRequest, MemberListRequest};

pub(super) async fn reserve(addr: &str) {
    let mut client = ClusterClient::connect(format!("http://{addr}")).await.expect("it serves");
    let peer_urls = vec!["http://127.0.0.1:1".to_owned()];
    client.member_add(MemberAddRequest { peer_urls, is_learner: true }).await.expect("it is new");
}

/// Returns a line for each member that was added and has not started.
pub(super) async fn reserved(addr: &str) -> Vec<String> {
    let mut client = ClusterClient::connect(format!("http://{addr}")).await.expect("it serves");
    let list = client.member_list(MemberListRequest { linearizable: true }).await;
    let members = list.expect("it serves").into_inner().members;
    let unstarted = members.iter().filter(|it| it.name.is_empty());
    unstarted
        .map(|it| format!("{:x} at {:?}, learner: {}", it.id, it.peer_urls, it.is_learner))
        .collect()
}
