//! The `mokv` program: a server, a local cluster, and the commands of a client.

#[allow(unreachable_pub, reason = "the library exports it to the fuzz targets")]
mod cli;

use std::process::{self, ExitCode};
use std::time::Duration;
use std::{panic, thread};

use mokv::{backup, duration, escape, server, text};
use tikv_jemallocator::Jemalloc;

/// The C library's allocator needs more time for large buffers, and more memory for small versions.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// Unused memory goes back to the system after a second, whatever its size. Large allocations get no page
/// of padding. Where transparent huge pages are always on, as in Debian, the kernel would fill the returned gaps
/// again, and the server would pass its memory limit and refuse puts for good.
#[unsafe(export_name = "_rjem_malloc_conf")]
#[allow(unsafe_code, reason = "jemalloc reads its options from this symbol")]
static ALLOCATOR_OPTIONS: &[u8; 73] =
    b"dirty_decay_ms:1000,oversize_threshold:0,cache_oblivious:false,thp:never\0";

/// The longest time between a panic and the end of the process.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

fn main() -> ExitCode {
    abort_on_panic();
    mokv::rpc::nss::use_built_in_services();
    cli::main().into()
}

/// Aborts the process when any thread panics: a server must not run on with a broken invariant.
fn abort_on_panic() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        // The report blocks if stderr does.
        let _ = thread::Builder::new().spawn(|| {
            thread::sleep(REPORT_TIMEOUT);
            process::abort();
        });
        server::logging::flush();
        report(info);
        process::abort();
    }));
}
