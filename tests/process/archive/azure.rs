//! Tests a restore against a mock of Azure Blob Storage. The mock covers what the Azurite emulator
//! cannot: listings that start at an offset, and a wrong server clock.

use std::path::Path;
use std::{fs, io};

use mokv_test_support::cluster::Cluster;

use super::fixture;
use super::mock::MockHttpServer;

const PAGE_ITEMS: usize = 4;

/// Returns one page of the listing that `query` requests. The parameters `startFrom` and `marker`
/// are inclusive.
fn listing(root: &Path, query: &str) -> io::Result<String> {
    let value = |name: &str| query.split('&').find_map(|it| it.strip_prefix(name)).unwrap_or("");
    let prefix = value("prefix=");
    let mut items = Vec::new();
    for entry in fs::read_dir(root.join(prefix))?.flatten() {
        let name = format!("{prefix}{}", entry.file_name().display());
        let found = entry.metadata()?;
        let item = match found.is_dir() {
            true => format!("<BlobPrefix><Name>{name}/</Name></BlobPrefix>"),
            false => format!(
                "<Blob><Name>{name}</Name><Properties><Content-Length>{}</Content-Length><Content-Type/>\
                 <Last-Modified>Thu, 01 Jan 2026 00:00:00 GMT</Last-Modified></Properties></Blob>",
                found.len()
            ),
        };
        items.push((name, item));
    }

    items.retain(|(name, _)| name.as_str() >= value("startFrom=").max(value("marker=")));
    items.sort_unstable();
    let page = String::from_iter(items.iter().take(PAGE_ITEMS).map(|(_, item)| item.as_str()));
    let next = items.get(PAGE_ITEMS).map_or("", |(name, _)| name);
    Ok(format!(
        "<EnumerationResults><Blobs>{page}</Blobs><NextMarker>{next}</NextMarker></EnumerationResults>"
    ))
}

/// Returns the HTTP status and body for one request, serving the files below `root`. A range
/// request always gets the whole file.
pub(super) fn respond(root: &Path, head: &str) -> io::Result<(u16, Vec<u8>)> {
    let target = head.split(' ').nth(1).unwrap_or_default();
    let path = root.join(target.trim_start_matches("/shop/"));
    Ok(match target.split_once('?') {
        Some((_, query)) => (200, listing(root, query)?.into_bytes()),
        None => (if head.contains(" range: ") { 206 } else { 200 }, fs::read(path)?),
    })
}

#[tokio::test]
async fn a_restore_lists_from_an_offset_in_pages_and_warns_of_the_clock() {
    let cluster = Cluster::empty();
    let mut archive = fixture(&cluster, 2);
    let root = cluster.directory().to_owned();
    let azure = MockHttpServer::start(move |head| respond(&root, head));
    archive.env = vec![
        ("AZURE_STORAGE_ENDPOINT", azure.url.clone()),
        ("AZURE_STORAGE_ACCOUNT", "account".into()),
        ("AZURE_STORAGE_KEY", "aHVzaA==".into()),
    ];

    let ran = archive.run("snapshot status az://shop/archive").await;
    ran.says(0, "ahead of this machine's");
    assert_eq!(ran.stdout, archive.run("snapshot status URL").await.ok());
    let mut pages = azure.requests();
    pages.retain(|head| head.contains("comp=list") && head.contains("/log/"));
    assert!(pages[0].contains("startFrom=archive/timeline-1/log/0000000000000008z"), "{pages:?}");
    assert!(pages.len() > 1 && pages[1..].iter().all(|head| head.contains("marker=")), "{pages:?}");
}
