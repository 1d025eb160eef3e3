//! Runs one test of this program in a child process, for example in other namespaces.

use std::env;
use std::process::Command;

/// Returns the command that runs the ignored test with this full name. `wrapper` has the words
/// before the program, such as those of `unshare`.
///
/// # Panics
/// Unless the command selects exactly that test. The harness succeeds if a name matches no test.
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
