//! Tests which requests of an archive go to a web proxy. All servers are mocks.

use std::fs;

use super::Archive;
use super::mock::MockHttpServer;

/// A response body that has the fields of every credentials service, so that one mock can stand in
/// for all of them.
const CREDENTIALS: &str = r#"{"AccessKeyId": "a", "SecretAccessKey": "b", "Token": "c",
    "Expiration": "2100-01-01T00:00:00Z", "access_token": "d", "expires_on": "4102444800"}"#;

#[tokio::test]
async fn the_proxy_gets_the_requests_for_a_bucket_and_none_for_local_credentials() {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("token"), "hush").expect("it is writable");
    let proxy = MockHttpServer::always(403, "");
    let bucket = MockHttpServer::always(403, "");
    let service = MockHttpServer::always(200, CREDENTIALS);
    let mut archive = Archive::at(dir.path(), dir.path());
    for scheme in ["s3", "az"] {
        for (exceptions, is_proxied) in [("a.test", true), ("a.test, 127.0.0.0/8", false)] {
            archive.env = vec![
                ("http_proxy", proxy.url.clone()),
                ("NO_PROXY", exceptions.into()),
                ("AWS_ENDPOINT_URL", bucket.url.clone()),
                ("AWS_CONTAINER_CREDENTIALS_FULL_URI", service.url.clone()),
                ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "token".into()),
                ("AZURE_STORAGE_ENDPOINT", bucket.url.clone()),
                ("AZURE_STORAGE_ACCOUNT", "account".into()),
                ("AZURE_CREDENTIAL_TYPE", "managed_identity".into()),
                ("IDENTITY_ENDPOINT", service.url.clone()),
            ];
            let ran = archive.run(&format!("archive status {scheme}://shop")).await;
            ran.says(1, "403");
            if is_proxied {
                ran.says(1, &proxy.url.replace("http://", "through the proxy "));
            }
            let asked = [&service, &proxy, &bucket].map(|mock| !mock.requests().is_empty());
            assert_eq!(asked, [true, is_proxied, !is_proxied], "{scheme}, {exceptions}: {ran:?}");
        }
    }
}
