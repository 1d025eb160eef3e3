//! Distinguishes the responses of a bucket from those of another server, such as a proxy's error
//! page.
//!
//! `object_store` treats any XML or HTML as an empty listing, and any 404 as a missing object.
//! Without these checks, a restore would end early, and `mokv archive verify` would report intact
//! objects as missing or corrupt.

use http::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE};
use http::{Method, Request, Response, StatusCode};

/// Amazon S3, Azure and most servers with their APIs put one of these headers into each response.
const REQUEST_IDS: [&str; 2] = ["x-amz-request-id", "x-ms-request-id"];
/// For S3 and for Azure: the query parameter that requests a listing, and the root element of the
/// XML response.
const LISTINGS: [(&str, &str); 2] =
    [("list-type=2", "ListBucketResult"), ("comp=list", "EnumerationResults")];

/// The possible first bytes of an archive's objects: the object that marks the location as an
/// archive, an object of the log, and a gzipped backup.
const OBJECT_STARTS: [&[u8]; 3] = [b"mokv", b"MOKV", b"\x1f\x8b"];

/// Returns true if `response` comes from the bucket, and is a complete response to `request`.
pub(super) fn is_from_bucket<T>(request: &Request<T>, response: &Response<Vec<u8>>) -> bool {
    let headers = response.headers();
    let body = response.body();
    let has_id = REQUEST_IDS.iter().any(|name| headers.contains_key(*name));
    if !response.status().is_success() {
        return has_id || element(&String::from_utf8_lossy(body), "Code").is_some();
    }

    let query = request.uri().query().unwrap_or_default();
    if let Some((_, root)) =
        LISTINGS.iter().find(|(parameter, _)| query.split('&').any(|pair| pair == *parameter))
    {
        return is_whole_listing(&String::from_utf8_lossy(body), root);
    }
    if request.headers().contains_key(RANGE) {
        return response.status() == StatusCode::PARTIAL_CONTENT
            && range_bytes(response) == Some(body.len());
    }

    // No object of an archive begins like XML or HTML, and the response to an upload or a delete
    // has no body.
    let start = body.trim_prefix("\u{feff}".as_bytes()).trim_ascii_start();
    let is_markup = start.starts_with(b"<");
    match *request.method() {
        Method::POST => true,
        Method::GET => {
            // Headers alone prove nothing: an HTML page from a static host, or even from another
            // bucket, has all headers of an object. So check the body too.
            let is_object = OBJECT_STARTS.iter().any(|start| body.starts_with(start));
            let is_corrupt_object = has_id && !is_markup && !body.is_empty();
            headers.contains_key(CONTENT_LENGTH) && (is_object || is_corrupt_object)
        }
        _ => has_id || !is_markup,
    }
}

/// Returns the text of the first XML element with this name in a response body.
pub(super) fn element<'a>(body: &'a str, name: &str) -> Option<&'a str> {
    Some(body.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

/// Returns true if a listing is not cut off: its element `root` is closed, and it has a
/// continuation token if more pages follow.
fn is_whole_listing(body: &str, root: &str) -> bool {
    let is_closed = body.rsplit_once(root).is_some_and(|(before, after)| {
        let opening = before.rsplit('<').next().unwrap_or_default();
        let is_end_tag = opening.starts_with('/') && !opening.contains('>');
        after.split_once('>').is_some_and(|(rest, _)| is_end_tag || rest.ends_with('/'))
    });
    let has_next = element(body, "NextContinuationToken").is_some_and(|token| !token.is_empty());

    is_closed && (has_next || element(body, "IsTruncated") != Some("true"))
}

/// Returns the length of the range in a response's `Content-Range` header.
fn range_bytes(response: &Response<Vec<u8>>) -> Option<usize> {
    let range = response.headers().get(CONTENT_RANGE)?.to_str().ok()?.trim();
    let (first, last) = range.strip_prefix("bytes ")?.split_once('/')?.0.split_once('-')?;
    last.parse::<usize>().ok()?.checked_sub(first.parse().ok()?)?.checked_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_responses_of_a_bucket_count() {
        const PAGE: &str = "\n<html><body>Back soon</body></html>";
        const OBJECT: &str = "etag: 1,content-length: 4";
        let s3 = "GET /b?list-type=2&prefix=a";
        let azure = "GET /c?restype=container&comp=list";
        let cut = "<ListBucketResult><IsTruncated>true</IsTruncated>";
        let next = "<NextContinuationToken>a</NextContinuationToken>";
        for (request, status, headers, body, expected) in [
            (s3, 200, "", "<?xml?><ListBucketResult xmlns='a'></ListBucketResult>\n", true),
            (s3, 200, "", "<ListBucketResult xmlns='a'/>", true),
            (s3, 200, "", "<s3:ListBucketResult></s3:ListBucketResult>", true),
            (s3, 200, "", &format!("{cut}{next}</ListBucketResult>"), true),
            (s3, 200, "", &format!("{cut}</ListBucketResult>"), false),
            (s3, 200, "", "<ListBucketResult><Contents></Contents>", false),
            (s3, 200, "x-amz-request-id: 1", "<Error><Code>SlowDown</Code></Error>", false),
            (s3, 200, "", "", false),
            (s3, 200, OBJECT, PAGE, false),
            (azure, 200, "", "<EnumerationResults><Blobs/></EnumerationResults>", true),
            (azure, 200, "", "<EnumerationResults><Blobs/>", false),
            (azure, 200, "", PAGE, false),
            ("GET /b/a", 200, OBJECT, "mokv", true),
            ("GET /b/a", 200, OBJECT, PAGE, false),
            ("GET /b/a", 200, "content-length: 4", "soon", false),
            ("GET /b/a", 200, "etag: 1", "mo", false),
            ("GET /b/a", 200, "x-ms-request-id: 1,content-length: 36", PAGE, false),
            ("GET /b/a", 200, "x-ms-request-id: 1,content-length: 4", "XOKV", true),
            ("GET /b/a", 200, OBJECT, "soon", false),
            ("GET /b/a", 200, "etag: 1,content-length: 0", "", false),
            ("GET /b/a range", 206, "content-range: bytes 8-11/20", "<any", true),
            ("GET /b/a range", 206, "content-range: bytes 8-11/20", "an", false),
            ("GET /b/a range", 200, OBJECT, "soon", false),
            ("GET /b/a", 404, "", "<Error><Code>NoSuchKey</Code></Error>", true),
            ("GET /b/a", 404, "", "404 page not found", false),
            ("PUT /b/a?comp=blocklist", 201, "", "", true),
            ("PUT /b/a", 200, OBJECT, PAGE, false),
            ("DELETE /b/a", 204, "", "", true),
        ] {
            let words = Vec::from_iter(request.split(' '));
            let builder = Request::builder().method(words[0]).uri(words[1]);
            let builder =
                words[2..].iter().fold(builder, |it, name| it.header(*name, "bytes=8-11"));
            let pairs = headers.split(',').filter_map(|line| line.split_once(": "));
            let response =
                pairs.fold(Response::builder(), |it, (name, value)| it.header(name, value));
            let response = response.status(status).body(Vec::from(body)).unwrap();

            let found = is_from_bucket(&builder.body(()).unwrap(), &response);
            assert_eq!(found, expected, "{request}: {status} {headers} {body}");
        }
    }
}
