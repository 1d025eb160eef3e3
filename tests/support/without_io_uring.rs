//! Runs a command with io_uring denied, as in a default container: `without-io-uring make test`.

use std::env;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use mokv_test_support::seccomp;

fn main() -> ExitCode {
    let mut arguments = env::args_os().skip(1);
    let Some(program) = arguments.next() else {
        eprintln!("usage: without-io-uring COMMAND [ARGUMENT...]");
        return ExitCode::from(2);
    };
    let mut command = Command::new(&program);
    command.args(arguments);
    let error = seccomp::without_io_uring(|| command.exec());
    eprintln!("cannot run {}: {error}", program.display());
    ExitCode::FAILURE
}
