//! Tests `mokv history --from` with an archive.

use mokv_test_support::cluster::Cluster;
use serde_json::Value;

use super::{Archive, stop};

#[tokio::test]
async fn an_archive_reaches_further_has_times_and_names_its_gaps() -> Result<(), mokv_client::Error>
{
    let cluster = Cluster::start(1).await.patient();
    let archive = Archive::at(&cluster.directory().join("archive"), cluster.directory());
    let (client, endpoints) =
        (cluster.client(), format!("--endpoints {}", cluster.nodes[0].rpc_addr));
    client.set("k", "compacted").await?;
    client.set("k", "of the base").await?;
    client.compact(client.set("other", "").await?).await?;

    let mut archiver = archive.start("a.log", &endpoints);
    archive.until_has(1, 4).await;
    client.delete("k").await?;
    archive.until_has(1, client.set("k", "of the log").await?).await;
    stop(&mut archiver).await;

    let ran = archive.run("history k --from URL").await;
    ran.says(0, "reaches back to revision 4; the archive ends with revision 6, and has times from");
    let rows = Vec::from_iter(ran.stdout.lines().map(|line| Vec::from_iter(line.split('\t'))));
    assert_eq!((rows.len(), &rows[0][..]), (3, &["3", "PUT", "2", "-", "of the base"][..]));
    assert!(rows[1][..3] == ["5", "DELETE", "0"] && rows[1][3].ends_with("+02:00"), "{rows:?}");
    archive.run("history never --from URL").await.says(3, "has no version");

    // The archiver misses these changes, and its next base has only the last.
    client.set("k", "lost").await?;
    client.set("k", "after the hole").await?;
    client.compact(client.set("other", "").await?).await?;
    let _archiver = archive.start("a.log", &endpoints);
    archive.until_has(1, 9).await;
    archive.until_has(1, client.set("k", "last").await?).await;

    let ran = archive.run("history k --from URL -o json").await;
    ran.says(1, "the history is incomplete: revisions 7 to");
    let lines = ran.stdout.lines().map(|line| line.parse::<Value>().expect("it is JSON"));
    let found =
        Vec::from_iter(lines.map(|line| (line["revision"].as_u64(), line["time"].is_string())));
    let expected = [(3, false), (5, true), (6, true), (8, false), (10, true)];
    assert_eq!(found, expected.map(|(revision, has_time)| (Some(revision), has_time)));
    Ok(())
}
