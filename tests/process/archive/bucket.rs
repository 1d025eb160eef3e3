//! Tests the archive commands against a mock of S3 that has a wrong clock and rejects requests with
//! checksum headers.

use std::assert_matches;
use std::fs;
use std::io;
use std::path::Path;

use mokv_test_support::cluster::Cluster;

use super::fixture;
use super::mock::MockHttpServer;

/// Returns the S3 listing of the folder that `query` requests.
fn listing(root: &Path, query: &str) -> io::Result<String> {
    let value = |name: &str| query.split('&').find_map(|it| it.strip_prefix(name)).unwrap_or("");
    let prefix = value("prefix=");
    let mut items = Vec::new();
    for entry in fs::read_dir(root.join(prefix))?.flatten() {
        let key = format!("{prefix}{}", entry.file_name().display());
        let found = entry.metadata()?;
        if found.is_dir() {
            items.push(format!("<CommonPrefixes><Prefix>{key}/</Prefix></CommonPrefixes>"));
        } else if key.as_str() > value("start-after=") {
            let size = found.len();
            let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
            items.push(format!("<Contents><Key>{key}</Key><Size>{size}</Size>{time}</Contents>"));
        }
    }
    items.sort_unstable();
    Ok(format!("<ListBucketResult>{}</ListBucketResult>", items.concat()))
}

/// Returns the HTTP status and body for one request, serving the files below `root`. A range
/// request always gets the whole file.
pub(super) fn respond(root: &Path, head: &str) -> io::Result<(u16, Vec<u8>)> {
    let target = head.split(' ').nth(1).unwrap_or_default();
    let path = root.join(target.trim_start_matches("/bucket/"));
    Ok(match target.split_once('?') {
        _ if head.contains("x-amz-checksum") => (400, Vec::new()),
        Some((_, query)) => (200, listing(root, query)?.into_bytes()),
        None if head.starts_with("DELETE") => (204, fs::remove_file(path).map(|()| Vec::new())?),
        None => (if head.contains(" range: ") { 206 } else { 200 }, fs::read(path)?),
    })
}

#[tokio::test]
async fn a_restore_lists_little_and_warns_of_the_clock_and_deletes_need_no_checksum() {
    let cluster = Cluster::empty();
    let mut archive = fixture(&cluster, 2);
    let root = cluster.directory().to_owned();
    let bucket = MockHttpServer::start(move |head| respond(&root, head));
    archive.env = vec![
        ("AWS_ENDPOINT_URL", bucket.url.clone()),
        ("AWS_ACCESS_KEY_ID", "user".into()),
        ("AWS_SECRET_ACCESS_KEY", "secret".into()),
        ("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required".into()),
    ];

    archive.run("snapshot status s3://bucket/archive").await.says(0, "ahead of this machine's");
    let queries = bucket.requests();
    let of_log = Vec::from_iter(
        queries.iter().filter(|it| it.contains("list-type") && it.contains("/log/")),
    );
    assert_matches!(of_log[..], [one] if one.contains("log/0000000000000008z"), "{queries:?}");
    archive.run("archive prune s3://bucket/archive --retention 2s").await.ok();
    assert_eq!(archive.objects("base").len(), 1);
}
