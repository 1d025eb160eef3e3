//! Tests the commands against a mock of S3 with a wrong clock, which refuses checksums.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use super::fixture;
use crate::cluster::Cluster;

/// Returns the listing of the folder in a query.
fn listing(root: &Path, query: &str) -> io::Result<String> {
    let value = |name: &str| query.split('&').find_map(|it| it.strip_prefix(name)).unwrap_or("");
    let (prefix, mut items) = (value("prefix="), Vec::new());
    for entry in fs::read_dir(root.join(prefix))?.flatten() {
        let (key, found) = (format!("{prefix}{}", entry.file_name().display()), entry.metadata()?);
        if found.is_dir() {
            items.push(format!("<CommonPrefixes><Prefix>{key}/</Prefix></CommonPrefixes>"));
        } else if key.as_str() > value("start-after=") {
            let (size, time) = (found.len(), "<LastModified>2026-01-01T00:00:00Z</LastModified>");
            items.push(format!("<Contents><Key>{key}</Key><Size>{size}</Size>{time}</Contents>"));
        }
    }
    items.sort_unstable();
    Ok(format!("<ListBucketResult>{}</ListBucketResult>", items.concat()))
}

/// Answers one request for the files below `root`, and notes the queries of listings. Ranges must be whole.
fn answer(root: &Path, mut socket: TcpStream) -> io::Result<()> {
    let lines = BufReader::new(&socket).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|it| !it.is_empty())).join(" ").replace("%2F", "/");
    let target = head.split(' ').nth(1).unwrap_or_default();
    let path = root.join(target.trim_start_matches("/bucket/"));
    let (status, body) = match target.split_once('?') {
        _ if head.contains("x-amz-checksum") => (400, Vec::new()),
        Some((_, query)) => {
            let mut log =
                fs::File::options().create(true).append(true).open(root.join("queries"))?;
            writeln!(log, "{query}")?;
            (200, listing(root, query)?.into_bytes())
        }
        None if head.starts_with("DELETE") => (204, fs::remove_file(path).map(|()| Vec::new())?),
        None => (if head.contains(" range: ") { 206 } else { 200 }, fs::read(path)?),
    };
    let (len, last) = (body.len(), body.len().saturating_sub(1));
    write!(
        socket,
        "HTTP/1.1 {status} \r\ndate: Fri, 01 Jan 2100 00:00:00 GMT\r\nconnection: close\r\n\
         content-length: {len}\r\ncontent-range: bytes 0-{last}/{len}\r\n\r\n"
    )?;
    socket.write_all(&body)
}

#[tokio::test]
async fn a_restore_lists_little_and_warns_of_the_clock_and_deletes_need_no_checksum() {
    let (cluster, listener) = (Cluster::empty(), TcpListener::bind("127.0.0.1:0").expect("a port"));
    let (mut archive, root) = (fixture(&cluster, 2), cluster.directory().to_owned());
    archive.env = vec![
        ("AWS_ENDPOINT_URL", format!("http://{}", listener.local_addr().expect("it is bound"))),
        ("AWS_ACCESS_KEY_ID", "user".into()),
        ("AWS_SECRET_ACCESS_KEY", "secret".into()),
        ("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required".into()),
    ];
    std::thread::spawn(move || {
        listener.incoming().flatten().for_each(|it| drop(answer(&root, it)))
    });

    archive.run("snapshot status s3://bucket/archive").await.says(0, "ahead of this machine's");
    let queries = fs::read_to_string(cluster.directory().join("queries")).expect("it has listed");
    let of_log = Vec::from_iter(queries.lines().filter(|it| it.contains("/log/")));
    assert!(matches!(of_log[..], [one] if one.contains("log/0000000000000008z")), "{queries}");
    archive.run("archive prune s3://bucket/archive --retention 2s").await.ok();
    assert_eq!(archive.objects("base").len(), 1);
}
