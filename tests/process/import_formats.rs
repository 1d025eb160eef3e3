//! Tests how `mokv import` handles leased keys and the files of other programs, and that the
//! commands in its error messages work.

use std::time::Duration;

use mokv_test_support::cli::{self, CommandResult, FAILED, at, command};
use mokv_test_support::cluster::Cluster;
use mokv_test_support::site::{EtcdFlagsSite, base64};
use mokv_test_support::skip;
use serde_json::json;
use tokio::process::Command;

async fn import(addr: &str, input: &str) -> CommandResult {
    cli::run(&mut command(&format!("import --endpoints {addr}")), input.as_bytes()).await
}

#[tokio::test]
async fn a_leased_line_creates_a_key_and_overwrites_none() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let addr = &cluster.nodes[0].rpc_addr;
    let lease = client.grant(Duration::from_mins(10)).await.unwrap().id;
    client.set_with_lease("held", "db-2", lease).await.unwrap();
    for (key, value) in [("plain", "db-2"), ("same", "db-1"), ("setting", "bad")] {
        client.set(key, value).await.unwrap();
    }

    let leased = |key, id| json!({"key": key, "value": "db-1", "lease": id, "ttl": 600});
    let lines = [
        leased("held", "1"),
        leased("plain", "2"),
        leased("same", "3"),
        leased("vacant", "4"),
        json!({"key": "setting", "value": "good"}),
        leased("setting", "5"),
    ];
    let ran = import(addr, &lines.map(|line| line.to_string()).join("\n")).await;
    ran.says(0, "skipped 3 keys that have a value");
    assert_eq!(ran.stdout, "3\n");

    let listed = at(addr, "list").await.ok();
    assert_eq!(listed, "held\tdb-2\nplain\tdb-2\nsame\tdb-1\nsetting\tgood\nvacant\tdb-1\n");
    let mut expiring = Vec::new();
    for id in client.leases().await.unwrap() {
        expiring.push((client.time_to_live(id, true).await.unwrap().keys.concat(), id == lease));
    }
    expiring.sort();
    assert_eq!(expiring, [(b"held".to_vec(), true), (b"vacant".to_vec(), false)]);
}

#[tokio::test]
async fn a_range_of_etcds_api_is_imported_and_one_without_values_changes_nothing() {
    let site = EtcdFlagsSite::bootstrap("a", "").await;
    let addr = &site.addr('a');
    site.put('a', "a", "");
    site.put('a', "b", "grüß dich");
    at(addr, "set lock v --ttl 600").await.ok();
    let range = |keys_only: bool| {
        let request = json!({"key": base64("a"), "range_end": base64("z"), "keys_only": keys_only});
        site.post('a', "kv/range", "", &request)
    };
    let whole = range(false);

    import(addr, &range(true)).await.says(FAILED, "--keys-only");
    assert_eq!(range(false), whole);

    at(addr, "delete a b lock").await.ok();
    import(addr, &whole).await.says(0, "dropped lock");
    assert_eq!(at(addr, "list").await.ok(), "a\t\nb\tgrüß dich\n");
}

#[tokio::test]
async fn each_advised_conversion_gives_the_meant_value() {
    skip::unless!(skip::succeeds("jq", "jq --version"));
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let addr = &cluster.nodes[0].rpc_addr;
    let pair = r#"{"key":"aw==","mod_revision":2,"value":"dg=="}"#;

    // `choice` selects one of the commands that the error message suggests.
    for (input, choice, value) in [
        (pair, 0, &b"v"[..]),
        (&format!("[{pair}]"), 0, b"v"),
        (&format!(r#"{{"kvs":[{pair}],"more":true}}"#), 0, b"v"),
        (r#"{"kvs":[{"key":"aw=="}]}"#, 0, b""),
        (r#"{"key":"k","flags":0,"value":"dg=="}"#, 0, b"v"),
        (r#"[{"key":"k","value":"dg=="}]"#, 0, b"v"),
        (r#"[{"key":"k","value":"dg=="}]"#, 1, b"dg=="),
        (r#"[{"Key":"k","Value":false}]"#, 1, b"false"),
        (r#"[{"Key":"k","Value":null}]"#, 1, b""),
        (r#"[{"key":"k","value":""},{"key":"k","value":"dg==","encoding":"base64"}]"#, 1, b"v"),
        (r#"[{"LockIndex":0,"Key":"k","Flags":0,"Value":"AP8="}]"#, 0, b"\0\xff"),
        (r#"[{"LockIndex":0,"Key":"k","Flags":0,"Value":"true"}]"#, 1, b"true"),
        (r#"[{"key":"k","value":"AP8=","encoding":"base64"}]"#, 0, b"\0\xff"),
        ("{\n\"key\":\"k\",\n\"value\":\"v\"}", 0, b"v"),
    ] {
        let rejected = import(addr, input).await;
        assert_eq!(rejected.code, Some(FAILED), "{input}");
        let advice = rejected.stderr.split('`').filter(|it| it.starts_with("jq ")).nth(choice);
        let mut jq = Command::new("sh");
        let converted = cli::run(jq.args(["-c", advice.expect(input)]), input.as_bytes()).await;

        import(addr, &converted.ok()).await.ok();
        assert_eq!(client.get("k").await.expect(input).value, value, "{input}");
        assert_eq!(at(addr, "export").await.ok().lines().count(), 1, "{input}");
        client.delete("k").await.unwrap();
    }
}
