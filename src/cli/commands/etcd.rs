//! Runs a server with the flags of etcd: `mokv etcd`, or this program under the name `etcd`.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use nix::unistd::dup2_stderr;

use super::serve;
use crate::cli::config::etcd::{EtcdFlags, TranslatedFlags, help, plan};
use crate::cli::exit::{CliError, failed};
use crate::cli::output::print;
use crate::server::ETCD_VERSION;

/// Returns whether `word` names the program `etcd`, either bare or as a path, as a container's
/// command may.
pub(super) fn is_etcd(word: &OsStr) -> bool {
    Path::new(word).file_name() == Some("etcd".as_ref())
}

/// Returns the arguments for etcd, if the command line begins with `etcd` or `mokv etcd`.
pub(crate) fn etcd_arguments(words: &[OsString]) -> Option<&[OsString]> {
    match words {
        [first, rest @ ..] if is_etcd(first) => Some(rest),
        [_, second, rest @ ..]
            if is_etcd(second) && !second.as_encoded_bytes().starts_with(b"-") =>
        {
            Some(rest)
        }
        _ => None,
    }
}

/// Translates etcd's flags `words` and its `ETCD_*` variables into mökv's settings, and runs a
/// server with them. Prints the help or the version instead if the flags ask for that.
pub(crate) fn run(words: &[OsString]) -> Result<(), CliError> {
    let Some(flags) = EtcdFlags::from_words(words).map_err(CliError::Usage)? else {
        return print(help().as_bytes());
    };

    if flags.enabled("version").is_some() {
        let mokv_version = env!("CARGO_PKG_VERSION");
        let commit = env!("COMMIT");
        let text = format!(
            "etcd Version: {ETCD_VERSION}\nGit SHA: {commit}\nmokv Version: {mokv_version}\n"
        );
        return print(text.as_bytes());
    }

    let env: Vec<_> = std::env::vars_os().collect();
    let read = move || plan(flags.clone(), &env, crate::text::read);
    let TranslatedFlags { settings, warnings, log_output, ignored, .. } =
        read().map_err(CliError::Usage)?;
    if let Some(output) = log_output {
        let file = open_log(&output).map_err(CliError::Usage)?;
        dup2_stderr(&file).map_err(|error| failed!("cannot redirect the log: {error}"))?;
    }

    let warning = (!ignored.is_empty()).then(|| format!("ignored: {}", ignored.join(", ")));
    // The running server calls this closure to reload its configuration. The log is not redirected
    // again: the log file is opened only to report an error if it cannot be written.
    let reread = move || {
        let TranslatedFlags { settings, log_output, .. } = read()?;
        log_output.as_deref().map(open_log).transpose()?;
        Ok(settings)
    };
    serve::start(settings, Box::new(reread), warnings, warning)
}

/// Opens the log destination, which then replaces stderr: stdout, or the file named `output`.
fn open_log(output: &str) -> Result<File, String> {
    let opened = match output {
        "stdout" => io::stdout().as_fd().try_clone_to_owned().map(File::from),
        path => File::options().append(true).create(true).open(path),
    };
    opened.map_err(|error| {
        format!("--log-outputs {output}: {error}; give a file that can be written")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_the_program_or_the_command_selects_etcd() {
        let count = |line: &str| {
            etcd_arguments(&Vec::from_iter(line.split(' ').map(Into::into))).map(<[_]>::len)
        };
        assert_eq!(
            ["/bin/etcd -a", "mokv /bin/etcd -a -b", "etcd"].map(count),
            [Some(1), Some(2), Some(0)]
        );
        assert_eq!(
            ["mokv get etcd", "/etcd/mokv", "mokv --data-dir=/a/etcd"].map(count),
            [None; 3]
        );
    }
}
