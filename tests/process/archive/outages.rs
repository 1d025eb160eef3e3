//! Tests the archive commands against mocks of S3 and Azure that throttle requests, drop
//! connections, or return a proxy's error page.

use std::fs;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicUsize, Ordering};

use mokv_test_support::cluster::Cluster;

use super::mock::MockHttpServer;
use super::{Archive, azure, bucket, fixture};

const URLS: [&str; 2] = ["s3://bucket/archive", "az://shop/archive"];
const COMMANDS: [&str; 2] = ["snapshot status URL", "archive verify URL"];
const PAGE: &str = "<html><body>Back soon</body></html>";
/// A number of consecutive failures that exceeds the normal retry limit of a request. Only the
/// longer retries for an outage get past it.
const FAILURES: usize = 7;

/// The status and body of a faulty response, or `None` to close the connection without a response.
type Fault = Option<(u16, &'static str)>;

/// Serves the archive `local` through a mock at `url`. The first `count` requests that contain
/// `part` get `fault` in place of the real response.
fn serve(
    local: &Archive,
    url: &str,
    part: &'static str,
    count: usize,
    fault: Fault,
) -> (Archive, MockHttpServer) {
    let root = local.scratch.clone();
    let failed = AtomicUsize::new(0);
    let respond = if url.starts_with("s3") { bucket::respond } else { azure::respond };
    let mock = MockHttpServer::start(move |head| {
        if !head.contains(part) || failed.fetch_add(1, Ordering::Relaxed) >= count {
            return respond(&root, head);
        }
        fault
            .map(|(status, body)| (status, body.into()))
            .ok_or(io::Error::from(ErrorKind::BrokenPipe))
    });

    let env = vec![
        ("AWS_ENDPOINT_URL", mock.url.clone()),
        ("AWS_ACCESS_KEY_ID", "user".into()),
        ("AWS_SECRET_ACCESS_KEY", "secret".into()),
        ("AZURE_STORAGE_ENDPOINT", mock.url.clone()),
        ("AZURE_STORAGE_ACCOUNT", "account".into()),
        ("AZURE_STORAGE_KEY", "aHVzaA==".into()),
    ];
    (Archive { url: url.to_owned(), env, ..local.clone() }, mock)
}

#[tokio::test]
async fn a_reader_outlasts_throttling_and_broken_connections() {
    let cluster = Cluster::empty();
    let local = fixture(&cluster, 2);
    let throttled = Some((503, "<Error><Code>SlowDown</Code></Error>"));
    for line in COMMANDS {
        let expected = local.run(line).await.ok();
        for url in URLS {
            for (part, fault) in [("", throttled), ("/base/0", None), ("/log/", Some((502, PAGE)))]
            {
                let (archive, _mock) = serve(&local, url, part, FAILURES, fault);
                assert_eq!(archive.run(line).await.ok(), expected, "{url}, {part}");
            }
        }
    }
}

#[tokio::test]
async fn a_check_and_a_wrong_endpoint_fail_after_a_few_attempts() {
    let cluster = Cluster::empty();
    let local = fixture(&cluster, 2);
    for (line, fault, attempts) in [
        ("archive status URL", Some((503, "<Error><Code>SlowDown</Code></Error>")), 5),
        ("archive verify URL", Some((503, PAGE)), 5),
        ("archive verify URL", None, 5),
        ("archive verify URL", Some((404, "<Error><Code>NoSuchBucket</Code></Error>")), 1),
    ] {
        let (archive, mock) = serve(&local, URLS[0], "", usize::MAX, fault);
        assert_eq!(archive.run(line).await.code, Some(1));
        assert_eq!(mock.requests().len(), attempts, "{line}: {fault:?}");
    }
}

#[tokio::test]
async fn a_proxy_error_page_is_not_taken_for_a_listing_or_a_missing_or_corrupt_object() {
    let cluster = Cluster::empty();
    let local = fixture(&cluster, 2);
    for (url, line) in URLS.into_iter().zip(COMMANDS) {
        let listing = "prefix=archive/timeline-1/log/";
        let object = "/archive/timeline-1/log/";
        for (part, status) in [(listing, 200), (object, 200), ("/base/0", 200), ("/base/0", 404)] {
            let (archive, _mock) = serve(&local, url, part, usize::MAX, Some((status, PAGE)));
            archive.run(line).await.says(1, "is cut off, or not from the");
        }
    }
}

#[tokio::test]
async fn a_rejection_by_the_credentials_service_names_the_service_and_the_expiry() {
    let cluster = Cluster::empty();
    let local = fixture(&cluster, 2);
    fs::write(local.scratch.join("token"), "hush").expect("it is writable");
    let bodies = [
        "<ErrorResponse><Error><Code>ExpiredTokenException</Code><Message>hush</Message>",
        r#"{"error_description": "AADSTS700024: hush"}"#,
    ];
    for (url, body) in URLS.into_iter().zip(bodies) {
        let (mut archive, mock) = serve(&local, url, "", usize::MAX, Some((400, body)));
        archive.env.retain(|(name, _)| !name.contains("KEY"));
        archive.env.extend([
            ("AWS_ENDPOINT_URL_STS", mock.url.clone()),
            ("AWS_ROLE_ARN", "arn:aws:iam::0:role/reader".into()),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "token".into()),
            ("AZURE_AUTHORITY_HOST", mock.url.clone()),
            ("AZURE_CLIENT_ID", "client".into()),
            ("AZURE_TENANT_ID", "tenant".into()),
            ("AZURE_FEDERATED_TOKEN_FILE", "token".into()),
        ]);

        let ran = archive.run("archive verify URL").await;
        ran.says(1, "the service for credentials answers 400");
        assert!(ran.stderr.contains("has expired") && !ran.stderr.contains("hush"), "{ran:?}");
    }
}
