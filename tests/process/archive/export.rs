//! Tests `mokv export --from` with backups and an archive.

use std::assert_matches;
use std::time::Duration;

use mokv_client::{PutRequest, TxnRequest};
use mokv_test_support::cli;
use mokv_test_support::cluster::Cluster;
use serde_json::Value;

use super::{Archive, stop};

type TestResult = Result<(), Box<dyn std::error::Error>>;

#[tokio::test]
async fn backups_and_archives_export_the_same_lines_as_the_cluster_did() -> TestResult {
    let mut cluster = Cluster::start(1).await.with_long_timeouts();
    let archive = Archive::at(&cluster.directory().join("archive"), cluster.directory());
    let client = cluster.client();
    let endpoints = format!("--endpoints {}", cluster.nodes[0].rpc_addr);
    let live = async |line: &str| archive.run(&format!("{line} {endpoints}")).await.ok();
    for key in ["team/z", "team/gone", "team", "other/a", "team/a", "team/z"] {
        client.set(key, key).await?;
    }
    client.compact(client.set("team/empty", "").await?).await?;

    let mut archiver = archive.start("a.log", &endpoints);
    archive.until_has(1, 8).await;
    client.delete("team/gone").await?;
    let odd = TxnRequest::new().then(PutRequest::new(b"team/\xff", &b"\0\xfe"[..]));
    let revision = client.txn(odd).await?.revision();
    archive.until_has(1, revision).await;
    let time = format!("{:.3}", jiff::Timestamp::now());
    let then = live("export --prefix team/").await;
    assert_eq!(then.lines().count(), 4);

    archive.until_has(1, client.set("other/b", "later").await?).await;
    client.delete_prefix("team/").await?;
    archive.until_has(1, client.set("team/new", "later").await?).await;
    stop(&mut archiver).await;
    let latest = live("export").await;
    assert_eq!(live(&format!("export --prefix team/ --at {revision}")).await, then);
    live("snapshot save b.mokv").await;
    archive.run("snapshot convert b.mokv b.db").await.ok();
    cluster.kill_all();

    let export = async |flags: &str| archive.run(&format!("export {flags} {endpoints}")).await;
    for from in ["b.mokv", "b.db", "URL"] {
        assert_eq!(export(&format!("--from {from}")).await.ok(), latest, "{from}");
        for flag in ["--revision", "--at"] {
            let flags = format!("--from {from} --prefix team/ {flag} {revision}");
            assert_eq!(export(&flags).await.ok(), then, "{flags}");
        }
    }
    let by_time = format!("team.jsonl --from URL --prefix team/ --at {time} --timeline 1");
    export(&by_time).await.says(0, "exported 4 keys");

    for (flags, code, cause) in [
        ("team.jsonl --from b.mokv --at 7", 1, "has the revisions 8 to 13, not 7"),
        ("team.jsonl --from b.db --at 14", 1, "has the revisions 8 to 13, not 14"),
        ("team.jsonl --from URL --at 7", 1, "revision 8"),
        ("team.jsonl --from URL --timeline 2", 1, "there is no timeline 2"),
        ("team.jsonl --from b.mokv --timeline 1", 1, "this is no archive"),
        ("team.jsonl --from b.mokv --at now", 2, "only an archive has times"),
        ("team.jsonl --at now", 2, "only an archive has times"),
        ("team.jsonl --at 0", 2, "revisions begin at 1"),
        ("team.jsonl --from missing", 1, "missing: "),
        ("./b.mokv --from b.mokv", 1, "would replace its own backup"),
    ] {
        export(flags).await.says(code, cause);
    }
    assert_eq!(std::fs::read_to_string(cluster.directory().join("team.jsonl"))?, then);
    Ok(())
}

#[tokio::test]
async fn an_exported_key_of_a_backup_still_expires() -> TestResult {
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let client = cluster.client();
    let addr = &cluster.nodes[0].rpc_addr;
    let mut revision = client.set("plain", "v").await?;
    let mut leases = Vec::new();
    for key in ["ended", "living"] {
        let lease = client.grant(Duration::from_mins(15)).await?.id;
        revision = client.set_with_lease(key, "v", lease).await?;
        leases.push(lease);
    }
    client.revoke(leases[0]).await?;
    let run = async |line: &str| {
        cli::within(cluster.directory(), &format!("{line} --endpoints {addr}")).await
    };
    run("snapshot save b.mokv").await.ok();

    let export = format!("export --from b.mokv --revision {revision}");
    let text = run(&export).await.ok();
    let lines: Vec<Value> = text.lines().map(str::parse).collect::<Result<_, _>>()?;
    let seconds = Vec::from_iter(lines.iter().map(|line| line["ttl"].as_u64()));
    assert_matches!(seconds[..], [Some(0), Some(800..=900), None]);
    let permanent = run(&format!("{export} --skip-leased")).await;
    permanent.says(0, "skipped 2 keys that have a lease");
    assert_eq!(permanent.stdout.lines().count(), 1);

    client.delete_all().await?;
    run(&format!("{export} keys.jsonl")).await.ok();
    run("import keys.jsonl").await.says(0, "skipped 1 keys whose lease has ended");
    assert_ne!(client.get_prefix("living").await?[0].lease, 0);
    Ok(())
}
