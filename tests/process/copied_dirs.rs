//! Tests a server that starts with its data directory at a new address, with the default settings.
//! The server cannot tell by itself whether the directory was moved or copied.

use std::fs;
use std::process::Command;

use mokv_client::{Client, Options};
use mokv_test_support::cli::at;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::poll::{self, ensure};

/// The exit code of a server that runs on a copied directory while the original member is running.
const DUPLICATE: i32 = 78;

/// Stops a member, and copies its directory to a new server. Returns the number of that server.
fn copy_of(cluster: &mut Cluster, member: usize) -> usize {
    cluster.kill(member);
    let number = cluster.add_node();
    let dirs = [member, number].map(|it| &cluster.nodes[it].data_dir);
    assert!(Command::new("cp").arg("-r").args(dirs).status().expect("cp starts").success());
    number
}

/// Starts a server with these settings in place of its seeds.
fn start_with(cluster: &mut Cluster, number: usize, settings: &str) {
    let path = &cluster.nodes[number].config;
    let config = fs::read_to_string(path).expect("it was written");
    let own = config.split("start-join-addrs:").next().expect("there is a first part");
    fs::write(path, format!("{own}{settings}")).expect("it can be written");
    cluster.start_node(number);
}

/// Starts a new server without seeds on the directory of `member`, and returns the number of that
/// server.
fn start_elsewhere(cluster: &mut Cluster, member: usize, settings: &str) -> usize {
    let number = copy_of(cluster, member);
    start_with(cluster, number, settings);
    number
}

async fn three_voters() -> Cluster {
    let cluster = Cluster::start(3).await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    cluster
}

async fn until_takes_writes(cluster: &Cluster, number: usize) {
    poll::until("it takes a write", READY_LIMIT, async || {
        client_of(cluster, number).set("key", "value").await.map_err(|error| error.to_string())
    })
    .await;
}

/// Returns the client addresses that a server reports in `GetServers` and in `MemberList`.
async fn reported_addresses(cluster: &Cluster, number: usize) -> Result<[Vec<String>; 2], String> {
    let servers = cluster.servers_of(&cluster.nodes[number].rpc_addr).await?;
    let list = client_of(cluster, number).member_list().await.map_err(|error| error.to_string())?;
    let urls = list.members.into_iter().flat_map(|member| member.client_urls);

    Ok([
        servers.into_iter().map(|server| server.rpc_addr).filter(|addr| !addr.is_empty()).collect(),
        urls.map(|url| url.replace("http://", "")).collect(),
    ])
}

#[tokio::test]
async fn without_the_confirmation_a_member_moves_without_seeds() {
    let mut cluster = three_voters().await;
    let moved = start_elsewhere(&mut cluster, 2, "confirm-moves: false\n");

    let own = &cluster.nodes[moved].rpc_addr;
    poll::until("it has moved", READY_LIMIT, async || {
        let lists = reported_addresses(&cluster, 0).await?;
        ensure(lists.iter().all(|it| it.contains(own)), format!("{lists:?}"))
    })
    .await;
}

#[tokio::test]
async fn a_copy_without_seeds_gives_only_its_own_address_until_seeds_confirm_its_move() {
    let mut cluster = three_voters().await;
    let copy = start_elsewhere(&mut cluster, 2, "");
    poll::until("it says why it waits", READY_LIMIT, async || {
        let output = cluster.nodes[copy].output();
        ensure(output.contains("it has a new address"), output)
    })
    .await;

    let own = cluster.nodes[copy].rpc_addr.clone();
    assert_eq!(
        reported_addresses(&cluster, copy).await,
        Ok([vec![own.clone()], vec![own.clone()]])
    );
    let list = client_of(&cluster, copy).member_list().await.expect("it answers");
    assert_eq!(list.members.len(), 3);
    let real = reported_addresses(&cluster, 0).await.expect("it answers");
    assert!(!real.concat().contains(&own), "{real:?}");

    cluster.kill(copy);
    let path = &cluster.nodes[copy].config;
    let seed = &cluster.nodes[0].gossip_addr;
    let config = fs::read_to_string(path).expect("it was written");
    fs::write(path, format!("{config}start-join-addrs: [{seed}]\n")).expect("it can be written");
    cluster.start_node(copy);
    poll::until("it has moved", READY_LIMIT, async || {
        let lists =
            [reported_addresses(&cluster, 0).await?, reported_addresses(&cluster, copy).await?]
                .concat();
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
    assert_eq!(reported_addresses(&cluster, moved).await, Ok([vec![own.clone()], vec![own]]));
}

#[tokio::test]
async fn a_copy_is_forced_beside_the_running_cluster() {
    let mut cluster = three_voters().await;
    let drill = start_elsewhere(&mut cluster, 2, "force-new-cluster: true\n");
    poll::until("the copy leads", READY_LIMIT, async || {
        let servers = cluster.servers_of(&cluster.nodes[drill].rpc_addr).await?;
        ensure(servers.len() == 1 && servers[0].is_leader, format!("{servers:?}"))
    })
    .await;

    let real = cluster.servers_of(&cluster.nodes[0].rpc_addr).await.expect("it answers");
    assert_eq!(real.len(), 3, "{real:?}");
}

#[tokio::test]
async fn clients_stay_with_the_copy_of_a_sole_member_that_advertises_its_original() {
    let mut cluster = Cluster::start(1).await;
    let settings = format!("advertise-rpc-addr: {}\n", cluster.nodes[0].rpc_addr);
    let copy = start_elsewhere(&mut cluster, 0, &settings);
    cluster.start_node(0);
    until_takes_writes(&cluster, 0).await;
    until_takes_writes(&cluster, copy).await;

    let endpoint = &cluster.nodes[copy].rpc_addr;
    let client = Client::connect([endpoint], Options::default()).await.expect("it answers");
    client.set("key", "drill").await.expect("the copy serves");
    assert_eq!(client.get("key").await.expect("it was written").value, "drill");
    assert_eq!(client_of(&cluster, 0).get("key").await.expect("it serves").value, "value");

    let status = at(endpoint, "status --output plain").await.ok();
    assert!(status.starts_with(endpoint) && status.lines().count() == 1, "{status}");
}

#[tokio::test]
async fn a_client_of_a_sole_member_learns_the_members_that_join_it() {
    let mut cluster = Cluster::start(1).await;
    let client = Client::connect([&cluster.nodes[0].rpc_addr], Options::default()).await;
    let client = client.expect("it answers");

    for _ in 0..2 {
        let number = cluster.add_node();
        cluster.start_node(number);
    }
    cluster.wait_for_voters(&[0, 1, 2]).await;
    assert_eq!(client.servers().await.expect("it answers").len(), 3);
    cluster.kill(0);
    poll::until("another member takes the write", READY_LIMIT, async || {
        client.set("key", "value").await.map_err(|error| error.to_string())
    })
    .await;
}

#[tokio::test]
async fn a_voter_that_is_lost_while_all_move_is_listed_and_fails_the_status_until_its_removal() {
    let mut cluster = three_voters().await;
    cluster.kill(2);
    let moved = [0, 1].map(|member| copy_of(&mut cluster, member));
    let [first, second] = moved.map(|number| cluster.nodes[number].gossip_addr.clone());
    for number in moved {
        start_with(&mut cluster, number, &format!("start-join-addrs: [{first}, {second}]\n"));
    }
    until_takes_writes(&cluster, moved[0]).await;

    let endpoint = &cluster.nodes[moved[0]].rpc_addr;
    let status = at(endpoint, "status --output plain").await;
    status.says(1, "node-2 has no confirmed address");
    assert_eq!(status.stdout.lines().nth(2), Some("-\tnode-2\tunreachable\t-\t-\t-\t-\t-\t-"));
    assert!(at(endpoint, "servers --output plain").await.ok().contains("node-2\t-\tvoter"));

    // The lost member has no client URL, like a member that was added and never started. It must
    // not be cancellable like one.
    let cancel = format!("member add --cancel {}", cluster.nodes[2].gossip_addr);
    at(endpoint, &cancel).await.says(1, "has joined at that address");

    let client = client_of(&cluster, moved[0]);
    let mut members = client.member_list().await.expect("it answers").members;
    members.retain(|member| member.client_urls.is_empty());
    let [lost] = &members[..] else { panic!("{members:?}") };
    assert_eq!(lost.name, "node-2");
    poll::until("it is removed", READY_LIMIT, async || {
        client.member_remove(lost.id).await.map_err(|error| error.to_string())
    })
    .await;
    poll::until("the cluster is healthy", READY_LIMIT, async || {
        let status = at(endpoint, "status").await;
        ensure(status.code == Some(0), format!("{status:?}"))
    })
    .await;
}

#[tokio::test]
async fn a_moved_member_finds_a_running_peer_while_its_seed_is_down() {
    for host in ["127.0.0.1", "localhost"] {
        let mut cluster = three_voters().await;
        cluster.kill(0);
        let seed = cluster.nodes[0].gossip_addr.replace("127.0.0.1", host);
        let moved = start_elsewhere(&mut cluster, 1, &format!("start-join-addrs: [{seed}]\n"));
        until_takes_writes(&cluster, moved).await;
    }
}

#[tokio::test]
async fn a_copy_whose_seed_is_down_exits_before_it_disturbs_a_peer_of_its_running_original() {
    let mut cluster = three_voters().await;
    let copy = copy_of(&mut cluster, 1);
    cluster.start_node(1);
    cluster.kill(0);
    until_takes_writes(&cluster, 1).await;

    let seeds = format!("start-join-addrs: [{}]\n", cluster.nodes[0].gossip_addr);
    start_with(&mut cluster, copy, &seeds);
    let exit = poll::until("the copy ends", READY_LIMIT, async || {
        cluster.exit_status(copy).ok_or("it runs".to_owned())
    })
    .await;

    assert_eq!(exit.code(), Some(DUPLICATE));
    until_takes_writes(&cluster, 1).await;
    let log = cluster.nodes[2].output();
    assert!(!log.contains(&cluster.nodes[copy].gossip_addr), "{log}");
}
