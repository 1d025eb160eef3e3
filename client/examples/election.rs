//! Elects one leader at a time: `cargo run --example election -- 127.0.0.1:8400`.

#![allow(clippy::print_stdout, reason = "the examples show what they do")]

use std::env;
use std::time::Duration;

use mokv_client::{Client, Compare, Error, Options, PutRequest, TxnRequest};

const ELECTION: &str = "example/scheduler";
const SCHEDULE: &str = "example/schedule";
/// The time for which the others wait after the leader's crash.
const TTL: Duration = Duration::from_secs(10);
/// The time that a leader needs to stop its work.
const MARGIN: Duration = Duration::from_secs(1);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8400".to_owned());
    run(&Client::connect([endpoint], Options::default()).await?.with_specific_errors()).await
}

/// Plays two candidates and an observer.
pub(crate) async fn run(client: &Client) -> Result<(), Error> {
    let mut observer = client.observe(ELECTION);
    let ann = client.campaign(ELECTION, "ann", TTL).await?;
    let bob = client.campaign(ELECTION, "bob", TTL).await?;

    // `campaign` has only joined the queue. Candidates lead in the order of their arrival.
    for (candidate, name) in [(ann, "ann"), (bob, "bob")] {
        let fence = candidate.lead().await?;
        let leader = observer.next().await?.map(|leader| leader.value);
        println!("the leader is {leader:?}");
        assert_eq!(leader, Some(name.into()));
        tokio::select! {
            () = candidate.lost(MARGIN) => println!("{name} may have lost the lead, and stops"),
            result = work(client, fence, name) => result?,
        }
        candidate.release().await?;
    }
    assert_eq!(client.get(SCHEDULE).await?.value, "by bob");
    client.delete(SCHEDULE).await.map(drop)
}

/// The fence refuses the write of a former leader, however late it arrives.
async fn work(client: &Client, fence: Compare, name: &str) -> Result<(), Error> {
    let write = PutRequest::new(SCHEDULE, format!("by {name}"));
    let response = client.txn(TxnRequest::new().when(fence).then(write)).await?;
    println!("{name} has written the schedule: {}", response.succeeded);
    Ok(())
}
