//! Tests a data directory at a new address, with the default settings. It may have been moved or copied.

use std::fs;

use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::poll::{self, ensure};

/// Gives the directory of a member to a new server without seeds, and returns the number of that server.
fn start_elsewhere(cluster: &mut Cluster, member: usize, settings: &str) -> usize {
    cluster.kill(member);
    let number = cluster.add_node();
    let node = &cluster.nodes[number];
    fs::rename(&cluster.nodes[member].data_dir, &node.data_dir).expect("it can be moved");

    let config = fs::read_to_string(&node.config).expect("it was written");
    let own = config.split("start-join-addrs:").next().expect("there is a first part");
    fs::write(&node.config, format!("{own}{settings}")).expect("it can be written");
    cluster.start_node(number);
    number
}

/// Returns the addresses for clients that a server names, in `GetServers` and in `MemberList`.
async fn named_by(cluster: &Cluster, number: usize) -> Result<[Vec<String>; 2], String> {
    let servers = cluster.servers_of(&cluster.nodes[number].rpc_addr).await?;
    let list = client_of(cluster, number).member_list().await.map_err(|error| error.to_string())?;
    let urls = list.members.into_iter().flat_map(|member| member.client_urls);

    Ok([
        servers.into_iter().map(|server| server.rpc_addr).collect(),
        urls.map(|url| url.replace("http://", "")).collect(),
    ])
}

#[tokio::test]
async fn without_the_confirmation_a_member_moves_without_seeds() {
    let mut cluster = Cluster::start(3).await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    let moved = start_elsewhere(&mut cluster, 2, "confirm-moves: false\n");

    let own = &cluster.nodes[moved].rpc_addr;
    poll::until("it has moved", READY_LIMIT, async || {
        let lists = named_by(&cluster, 0).await?;
        ensure(lists.iter().all(|it| it.contains(own)), format!("{lists:?}"))
    })
    .await;
}

#[tokio::test]
async fn a_copy_without_seeds_names_only_itself_until_seeds_confirm_its_move() {
    let mut cluster = Cluster::start(3).await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    let copy = start_elsewhere(&mut cluster, 2, "");
    poll::until("it says why it waits", READY_LIMIT, async || {
        let output = cluster.nodes[copy].output();
        ensure(output.contains("it has a new address"), output)
    })
    .await;

    let own = cluster.nodes[copy].rpc_addr.clone();
    assert_eq!(named_by(&cluster, copy).await, Ok([vec![own.clone()], vec![own.clone()]]));
    let real = named_by(&cluster, 0).await.expect("it answers");
    assert!(!real.concat().contains(&own), "{real:?}");

    cluster.kill(copy);
    let (path, seed) = (&cluster.nodes[copy].config, &cluster.nodes[0].gossip_addr);
    let config = fs::read_to_string(path).expect("it was written");
    fs::write(path, format!("{config}start-join-addrs: [{seed}]\n")).expect("it can be written");
    cluster.start_node(copy);
    poll::until("it has moved", READY_LIMIT, async || {
        let lists = [named_by(&cluster, 0).await?, named_by(&cluster, copy).await?].concat();
        ensure(lists.iter().all(|it| it.len() == 3 && it.contains(&own)), format!("{lists:?}"))
    })
    .await;
}

#[tokio::test]
async fn the_only_member_moves_without_seeds() {
    let mut cluster = Cluster::start(1).await;
    cluster.client().set("key", "value").await.expect("it serves");
    let moved = start_elsewhere(&mut cluster, 0, "");
    cluster.wait_until_ready().await;

    client_of(&cluster, moved).set("key", "later").await.expect("it serves");
    let own = cluster.nodes[moved].rpc_addr.clone();
    assert_eq!(named_by(&cluster, moved).await, Ok([vec![own.clone()], vec![own]]));
}

#[tokio::test]
async fn a_copy_is_forced_beside_the_running_cluster() {
    let mut cluster = Cluster::start(3).await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    let drill = start_elsewhere(&mut cluster, 2, "force-new-cluster: true\n");
    poll::until("the copy leads", READY_LIMIT, async || {
        let servers = cluster.servers_of(&cluster.nodes[drill].rpc_addr).await?;
        ensure(servers.len() == 1 && servers[0].is_leader, format!("{servers:?}"))
    })
    .await;

    let real = cluster.servers_of(&cluster.nodes[0].rpc_addr).await.expect("it answers");
    assert_eq!(real.len(), 3, "{real:?}");
}
