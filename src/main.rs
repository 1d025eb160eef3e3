//! The entry point of the `mokv` binary, which runs a server, a local cluster, or a client command.

#[allow(unreachable_pub, reason = "the library exports it to the fuzz targets")]
mod cli;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::process::{self, ExitCode};
use std::time::Duration;
use std::{panic, thread};

use mokv::server::journal;
use mokv::{backup, duration, escape, server, text};
use nix::sys::signal::{SigHandler, Signal, signal};
use tikv_jemallocator::Jemalloc;
use tracing::Level;

/// jemalloc replaces the C library's allocator, which is slower for large buffers and uses more
/// memory for the store's many small allocations.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// jemalloc's options. Unused memory is returned to the system after one second, whatever the size
/// of the allocation. Large allocations get no extra page of padding.
///
/// Transparent huge pages are disabled. Where they are always on, as in Debian, the kernel would
/// merge the returned pages into huge ones, which makes them resident again. The server would then
/// exceed its memory limit and reject puts permanently.
#[unsafe(export_name = "_rjem_malloc_conf")]
#[allow(unsafe_code, reason = "jemalloc reads its options from this symbol")]
static ALLOCATOR_OPTIONS: &[u8; 73] =
    b"dirty_decay_ms:1000,oversize_threshold:0,cache_oblivious:false,thp:never\0";

/// The maximum time that reporting a panic may take before the process aborts anyway.
const PANIC_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

fn main() -> ExitCode {
    abort_on_panic();
    restore_default_sigchld();
    mokv::rpc::nss::use_built_in_services();
    cli::main().into()
}

/// Restores the default action of SIGCHLD. If the parent ignores that signal, this process inherits
/// the setting. The kernel would then discard the exit status of each child, and waiting for a
/// child would fail.
#[allow(unsafe_code, reason = "no safe function sets the action of a signal")]
fn restore_default_sigchld() {
    // SAFETY: this installs no handler, and the previous action is not used. The call can only fail
    // under a system call filter.
    let _ = unsafe { signal(Signal::SIGCHLD, SigHandler::SigDfl) };
}

/// Aborts the process when any thread panics, because a server must not keep running with a broken
/// invariant.
fn abort_on_panic() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        // Writing the report blocks if stderr is blocked, so a watchdog thread aborts after a
        // timeout.
        let _ = thread::Builder::new().spawn(|| {
            thread::sleep(PANIC_REPORT_TIMEOUT);
            process::abort();
        });
        server::logging::flush();
        if journal::has_stderr() {
            report_to_journal(info);
        } else {
            report(info);
        }
        process::abort();
    }));
}

/// Writes a panic to the systemd journal at the error level. The journal would log Rust's default
/// panic output at the info level.
fn report_to_journal(info: &PanicHookInfo<'_>) {
    let mut text = format!("thread '{}' {info}\n", thread::current().name().unwrap_or("<unnamed>"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        text += &backtrace.to_string();
    }
    let _ignored = io::stderr().write_all(&journal::with_level(Level::ERROR, text.into_bytes()));
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;
    use std::{env, fs};

    use rustix::process::{DumpableBehavior, set_dumpable_behavior};

    use super::*;

    /// No input makes the real program panic, so this test starts its own binary as a child process
    /// that panics.
    #[test]
    fn each_line_of_a_panic_is_an_error_in_the_journal() {
        if env::var_os("PANICS").is_some() {
            set_dumpable_behavior(DumpableBehavior::NotDumpable).expect("any process may");
            abort_on_panic();
            panic!("first\nsecond");
        }

        let journal = tempfile::NamedTempFile::new().expect("a temporary file");
        let stream = journal.as_file().metadata().expect("it exists");
        let mut command = process::Command::new(env::current_exe().expect("it has a path"));
        command.args(["--exact", "tests::each_line_of_a_panic_is_an_error_in_the_journal"]);
        command.env("JOURNAL_STREAM", format!("{}:{}", stream.dev(), stream.ino()));
        command.env("PANICS", "1").env("RUST_BACKTRACE", "1");
        command.stderr(journal.reopen().expect("it exists")).output().expect("it can be started");

        let text = fs::read_to_string(journal.path()).expect("it is text");
        assert!(text.contains("\n<3>first\n<3>second\n<3>"), "{text}");
        assert!(text.lines().all(|line| line.starts_with("<3>")), "{text}");
    }
}
