//! The `sim` program: runs seeds of the simulator on all cores, and prints the results.
//!
//! ```text
//!   sim --seeds N [--start S]   many seeds        sweep.rs runs, progress.rs and report.rs print
//!   sim --soak MINUTES          seeds by time     the same
//!   sim --seed S                one, with trace   replay.rs
//!   sim --first-failure P       until one fails   sweep.rs, for `make mutations`
//! ```
//!
//! Each run has one thread and one seed, and shares no state with other runs. This program only
//! adds threads, counting and printing. The simulator itself is the library `mokv_sim`.

#![allow(clippy::print_stdout, reason = "printing is what this program does")]

mod args;
mod progress;
mod replay;
mod report;
mod sweep;

use std::io;
use std::panic;
use std::process::ExitCode;
use std::thread;

use clap::Parser;

use args::SimArgs;

fn main() -> ExitCode {
    let args = SimArgs::parse();
    silence_worker_panics();
    match run(&args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("sim: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs what the command line asks for. Returns whether no seed failed.
fn run(args: &SimArgs) -> io::Result<bool> {
    match (args.seed, &args.first_failure) {
        (Some(seed), _) => replay::replay(args, seed),
        (None, Some(property)) => Ok(sweep::first_failure(args, property)),
        (None, None) => Ok(sweep::sweep(args)),
    }
}

/// Suppresses the panic messages of worker threads, because the simulator catches each panic and
/// reports it as a violation. A build that aborts on panic (the `release` profile) cannot catch
/// panics, so it keeps the messages.
fn silence_worker_panics() {
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if cfg!(panic = "abort") || thread::current().name() != Some(sweep::WORKER_THREAD_NAME) {
            default_hook(info);
        }
    }));
}
