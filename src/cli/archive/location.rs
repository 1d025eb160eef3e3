//! Holds the location of an archive for use in suggested commands, and rejects a new directory
//! whose name looks like a mistyped URL or an unexpanded variable. An archive in such a directory
//! would look healthy, but be lost together with the archiver's machine.

use std::path::{Path, PathBuf};

use crate::backup::archive::MARKER;
use crate::cli::exit::{CliError, usage};
use crate::cli::quoting::SuggestedCommand;

/// The forms of a location, for messages.
pub(super) const FORMS: &str = "s3://BUCKET/PATH, az://CONTAINER/PATH or a directory";
/// The schemes and prefixes of storage addresses. A new directory that begins with one is probably
/// a mistyped URL.
const SCHEMES: [&str; 13] = [
    "s3", "s3a", "s3n", "gs", "gcs", "az", "azure", "abfs", "abfss", "arn", "http", "https", "file",
];

/// A URL without credentials, or an absolute path. It names the same archive in any working
/// directory.
pub(crate) struct ArchiveLocation(pub(super) PathBuf);

impl ArchiveLocation {
    /// Begins a suggested command for this archive, such as `archive status`.
    pub(crate) fn advice(&self, verb: &'static str) -> SuggestedCommand {
        SuggestedCommand::local(verb).operand(&self.0)
    }
}

/// Checks the path of an archive before it is created. An existing directory may have any name.
pub(super) fn check_new(path: &Path) -> Result<(), CliError> {
    let missing =
        path.ancestors().take_while(|ancestor| !ancestor.exists()).filter_map(Path::file_name);
    let missing = Vec::from_iter(missing.map(|name| name.to_string_lossy()));
    let problem = if missing.iter().any(|name| is_unexpanded(name)) {
        "has an unexpanded variable, a placeholder or quotes"
    } else if !missing.is_empty() && is_like_url(path.to_string_lossy().to_lowercase().trim()) {
        "looks like a mistyped URL"
    } else if path == Path::new("/") && !path.join(MARKER).exists() {
        return Err(usage!(
            "the location is the root directory; set the variable before the slash"
        ));
    } else {
        return Ok(());
    };
    // The error omits the location, because a URL may contain a secret key.
    Err(usage!(
        "the location {problem}; write {FORMS}, or create the directory first if this is its name"
    ))
}

/// Returns true if a path begins with `USER:PASSWORD@`, and not with an existing directory. The `@`
/// may come after a slash, because a secret key can contain slashes.
pub(super) fn has_password(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let first = text.split('/').next().unwrap_or_default();
    let has_both = first.split_once(':').is_some_and(|(user, _)| text[user.len()..].contains('@'));
    has_both && !Path::new(first).exists()
}

/// Returns true if a name looks like a variable or a placeholder that was not expanded, or begins
/// with a quote.
pub(super) fn is_unexpanded(name: &str) -> bool {
    let begins_variable = |c: char| c.is_ascii_alphabetic() || "{(_".contains(c);
    let is_within = |(first, last)| name.starts_with(first) && name.ends_with(last);
    name.split('$').skip(1).any(|rest| rest.starts_with(begins_variable))
        || name.contains("{{")
        || name.starts_with(['"', '\'', '`', '“', '‘'])
        || [('%', '%'), ('<', '>'), ('{', '}')].into_iter().any(is_within)
}

/// Returns true if a path, in lower case, begins like a URL, a host name or a mistyped form of
/// either.
fn is_like_url(text: &str) -> bool {
    let first = text.split(['/', '\\']).next().unwrap_or_default();
    let is_separator = |rest: &str| {
        let marks = rest.split(char::is_alphanumeric).next().unwrap_or_default();
        marks.contains([':', ';', '\\']) || marks.contains("//")
    };
    let has_port = |(_, port): (&str, &str)| port.parse::<u16>().is_ok_and(|port| port >= 80);
    text.contains("://")
        || SCHEMES.iter().filter_map(|scheme| text.strip_prefix(scheme)).any(is_separator)
        || first.starts_with('=')
        || first.ends_with([':', ';'])
        || first.ends_with(".amazonaws.com")
        || first.ends_with(".core.windows.net")
        || first.split_once(':').is_some_and(has_port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_location_is_a_plain_path() {
        let invalid = r#"S3:/b/hush s3//b s3;//b s3:://b s3:b s3.//b s3:\\b 3s:/b "s3://b" '/mnt/a' =s3://b
            =/mnt/a URL=s3://b /s3://b https//host/b minio:9000/b user@host:/a b.s3.amazonaws.com/a
            arn:aws:s3:::b ${URL} $URL $(URL) /mnt/$NAME/a a-${N} %URL% {{.Values.url}} <bucket>/a
            az//c az:c azure:c a.blob.core.windows.net/c"#;
        for location in invalid.split_whitespace() {
            let error = check_new(Path::new(location)).expect_err(location).to_string();
            assert!(error.contains("write s3://") && !error.contains("hush"), "{error}");
        }
        let plain = "archive ./a ../a/b a//b s3 s3/a s3-copy/a files//a /mnt/s3//a 2026-12-27T14:05 \
                     /mnt/c$/a bob's env=prod/a 100% größe";
        for location in plain.split(' ') {
            assert!(check_new(Path::new(location)).is_ok(), "{location}");
        }
    }

    #[test]
    fn an_unset_variable_before_a_slash_makes_no_archive() {
        assert!(check_new(Path::new("/")).is_err() && check_new(Path::new("//")).is_err());
    }

    #[test]
    fn an_existing_directory_may_have_any_name() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let odd = dir.path().join("${URL}");
        assert!(check_new(&odd).is_err());
        std::fs::create_dir(&odd).expect("it is writable");
        assert!(check_new(&odd).is_ok() && check_new(&odd.join("new")).is_ok());
    }
}
