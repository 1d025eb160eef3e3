//! Opens a bucket of S3 or of a compatible server, configured by the environment variables that
//! AWS's tools use.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use object_store::RetryConfig;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};

use super::agent::{BucketAgent, STALL_TIMEOUT};
use super::remote::{BucketProvider, SharedObjectStore, check_endpoint, settings, status_and_code};
use super::responses::element;

/// The timeout for one page of a listing. It is long because, with object lock, one page can scan
/// weeks of delete markers.
const PAGE_TIMEOUT: Duration = Duration::from_mins(5);
/// The variable whose value `false` allows requests to the metadata service of a virtual machine.
const METADATA_ENV: &str = "AWS_EC2_METADATA_DISABLED";
/// The variable whose value `when_required` turns the checksums of uploads off, as in AWS's tools.
const CHECKSUM_ENV: &str = "AWS_REQUEST_CHECKSUM_CALCULATION";

pub(super) const S3: BucketProvider = BucketProvider {
    scheme: "s3",
    noun: "bucket",
    variable_prefix: "AWS_",
    open,
    response_error,
    token_error,
    read_timeout,
};

fn open(bucket: &str, agent: BucketAgent, retry: RetryConfig) -> Result<SharedObjectStore, String> {
    let mut builder = AmazonS3Builder::new();
    if std::env::var(CHECKSUM_ENV)
        .is_ok_and(|value| value.trim().eq_ignore_ascii_case("when_required"))
    {
        // Turn bulk deletes off too, because `object_store` always adds a checksum to them.
        builder = builder.with_disable_bulk_delete(true);
    } else {
        // Amazon S3 requires a checksum for uploads to a bucket with object lock.
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    for (key, value) in settings(|name| name.parse().ok().filter(|_| name.starts_with("aws_")))? {
        builder = builder.with_config(key, value);
    }
    check_settings(&builder)?;

    let services = [Key::ContainerCredentialsFullUri, Key::MetadataEndpoint];
    let agent = agent.bypassing(services.iter().filter_map(|key| builder.get_config_value(key)));
    let builder = builder.with_bucket_name(bucket).with_retry(retry).with_http_connector(agent);
    Ok(Arc::new(builder.build().map_err(|error| error.to_string())?))
}

/// Rejects an endpoint that may contain a password. Also rejects settings without credentials, for
/// which `object_store` would query the metadata service.
fn check_settings(builder: &AmazonS3Builder) -> Result<(), String> {
    for endpoint in
        [Key::Endpoint, Key::S3Endpoint].iter().flat_map(|key| builder.get_config_value(key))
    {
        check_endpoint("AWS_ENDPOINT_URL", &endpoint)?;
    }
    let has = |keys: &[Key]| keys.iter().all(|key| builder.get_config_value(key).is_some());
    let has_credentials = has(&[Key::AccessKeyId, Key::SecretAccessKey])
        || has(&[Key::WebIdentityTokenFile, Key::RoleArn])
        || has(&[Key::ContainerCredentialsRelativeUri])
        || has(&[Key::ContainerCredentialsFullUri, Key::ContainerAuthorizationTokenFile])
        || std::env::var(METADATA_ENV)
            .is_ok_and(|value| value.trim().eq_ignore_ascii_case("false"));
    has_credentials.ok_or_else(|| {
        format!(
            "no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or {METADATA_ENV}=false \
             for the role of this virtual machine"
        )
    })
}

fn response_error(status: http::StatusCode, body: &str) -> io::Error {
    let code = element(body, "Code").unwrap_or_default();
    // Servers have no common error codes for unsupported features, so search these elements for
    // keywords. Other elements echo the names of the bucket and the object, which could match by
    // accident.
    let cause =
        ["Code", "Message", "Details", "Header", "ArgumentName"].map(|name| element(body, name));
    let mentions =
        |word| cause.iter().flatten().any(|text| text.to_ascii_lowercase().contains(word));

    let (kind, advice) = match (status.as_u16(), code) {
        (_, "NoSuchBucket") => (ErrorKind::Other, "; create the bucket, or correct its name"),
        (507, _) | (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded") => {
            (ErrorKind::StorageFull, "; the bucket is full")
        }
        (_, "NoSuchKey") => (ErrorKind::NotFound, ""),
        (_, "ExpiredToken" | "TokenRefreshRequired") => (
            ErrorKind::PermissionDenied,
            "; the credentials have expired; give new keys with their AWS_SESSION_TOKEN",
        ),
        (_, "InvalidToken") => (
            ErrorKind::PermissionDenied,
            "; AWS_SESSION_TOKEN has expired, or does not belong to the keys; give new credentials",
        ),
        (304 | 412, _) => (ErrorKind::AlreadyExists, ""),
        (_, "RequestTimeTooSkewed") => (ErrorKind::Other, "; set the clock of this machine"),
        (401 | 403, _) => (ErrorKind::PermissionDenied, "; check the credentials and their rights"),
        (400 | 501, _) if mentions("checksum") => (
            ErrorKind::Other,
            "; if it takes no checksums, set AWS_REQUEST_CHECKSUM_CALCULATION=when_required",
        ),
        (400 | 501, _) if mentions("kms") || mentions("encryption") => {
            (ErrorKind::Other, "; check AWS_SERVER_SIDE_ENCRYPTION and AWS_SSE_KMS_KEY_ID")
        }
        (300..=400, _) => (ErrorKind::Other, "; check AWS_REGION and AWS_ENDPOINT_URL"),
        _ => (ErrorKind::Other, ""),
    };

    io::Error::new(kind, format!("S3 answers {}{advice}", status_and_code(status, code)))
}

fn token_error(status: http::StatusCode, body: &str) -> String {
    let code = element(body, "Code").unwrap_or_default();
    let advice = match code.starts_with("ExpiredToken") {
        true => "the token in AWS_WEB_IDENTITY_TOKEN_FILE has expired",
        false => "check the role, its token, and whether the role trusts that token",
    };
    format!("the service for credentials answers {}; {advice}", status_and_code(status, code))
}

/// Returns the timeout for the next bytes of a response. Listings get a long one. An archiver must
/// detect a dead connection quickly, so it uses the long timeout only when it lists a whole log.
fn read_timeout(query: &str, is_archiver: bool) -> Duration {
    let value = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name));
    let is_whole_log = value("start-after=").is_none()
        && value("prefix=").is_some_and(|prefix| prefix.ends_with("%2Flog%2F"));
    match value("list-type=") {
        Some(_) if is_whole_log || !is_archiver => PAGE_TIMEOUT,
        _ => STALL_TIMEOUT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_may_take_long_unless_it_delays_an_archiver() {
        for (query, timeouts) in [
            ("list-type=2&prefix=timeline-1%2Flog%2F", [PAGE_TIMEOUT; 2]),
            ("list-type=2&prefix=timeline-1%2Flog%2F&start-after=a", [PAGE_TIMEOUT, STALL_TIMEOUT]),
            ("list-type=2&prefix=timeline-1%2Fbase%2F", [PAGE_TIMEOUT, STALL_TIMEOUT]),
            ("", [STALL_TIMEOUT; 2]),
        ] {
            assert_eq!([false, true].map(|it| read_timeout(query, it)), timeouts, "{query}");
        }
    }

    #[test]
    fn the_code_of_an_error_decides_its_kind_and_advice() {
        use ErrorKind::{NotFound, Other, PermissionDenied};
        for (status, code, kind, text) in [
            (404, "NoSuchKey", NotFound, "NoSuchKey"),
            (404, "NoSuchBucket", Other, "create the bucket"),
            (404, "NoSuchUpload", Other, "NoSuchUpload"),
            (400, "ExpiredToken", PermissionDenied, "have expired"),
            (400, "TokenRefreshRequired", PermissionDenied, "have expired"),
            (400, "InvalidToken", PermissionDenied, "has expired"),
        ] {
            let status = http::StatusCode::from_u16(status).expect("a status");
            let error = response_error(status, &format!("<Code>{code}</Code>"));
            assert!(error.kind() == kind && error.to_string().contains(text), "{error:?}");
        }
    }

    #[test]
    fn the_name_of_a_bucket_or_object_does_not_choose_the_advice() {
        for (body, advice) in [
            (
                "<Message>Bad region</Message><Key>checksum</Key><BucketName>kms</BucketName>",
                "AWS_REGION",
            ),
            (
                "<Message>Not implemented</Message><Header>x-amz-checksum-sha256</Header>",
                "checksums",
            ),
            ("<Code>KMS.NotFoundException</Code><Resource>/checksum</Resource>", "KMS_KEY_ID"),
            ("<Message>Invalid encryption method</Message>", "KMS_KEY_ID"),
        ] {
            let error = response_error(http::StatusCode::BAD_REQUEST, body).to_string();
            assert!(error.contains(advice), "{body}: {error}");
        }
    }
}
