//! Runs one test of this program in a child process, for example in other namespaces.

use std::env;
use std::process::Command;

/// Returns the command that runs the ignored test with the full name `name`. `wrapper` has the
/// arguments that precede the test program, such as an `unshare` command.
///
/// # Panics
/// Panics unless the command selects exactly that test. Without this check a wrong name would pass,
/// because the harness succeeds if no test matches.
pub fn ignored_test(wrapper: &[&str], name: &str) -> Command {
    let program = env::current_exe().expect("this program has a file");
    let selection = ["--exact", name, "--ignored"];

    let listed = Command::new(&program).args(selection).args(["--list", "--format=terse"]).output();
    let listed = listed.expect("this program can be started").stdout;
    let is_selected = listed == format!("{name}: test\n").as_bytes();
    assert!(is_selected, "there is no ignored test {name}");

    let mut command = Command::new("env");
    command.args(wrapper).arg(program).args(selection).arg("--nocapture");
    command
}
