//! Prints the seccomp profile that containers of mökv need, because container runtimes block
//! io_uring by default: `mokv seccomp-profile`.

use std::fs;
use std::path::PathBuf;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::cli::exit::{CliError, failed};
use crate::cli::output::print_with;
use crate::cli::quoting::display_name;

/// Docker's default profile, extended by io_uring.
const PROFILE: &str = include_str!("../../../deploy/docker/seccomp.json");

const HELP: &str = "\
The profile is Docker's default profile plus io_uring_setup, io_uring_enter and io_uring_register. \
It omits the rules that depend on capabilities, which Kubernetes runtimes ignore, so capabilities \
do not allow any additional system calls.

Pass it to Docker with --security-opt seccomp=FILE. On Kubernetes, enable the chart's \
seccompInstaller, or save the profile on each node as /var/lib/kubelet/seccomp/mokv.json and set \
`type: Localhost` and `localhostProfile: mokv.json`.

On Linux 6.6, RHEL 9.3 and later, the host's kernel.io_uring_disabled sysctl must also be 0. Each \
executor needs 512 KiB of locked memory, which the kernel counts per user across all containers. \
If the daemon's limit (often 8 MiB) is too low, pass --ulimit memlock=-1, or set \
LimitMEMLOCK=infinity in the systemd unit of Docker or containerd.";

/// Prints the profile, or installs it.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct SeccompArgs {
    /// Write the profile to this file and wait for SIGTERM; used by the Helm chart's DaemonSet
    #[arg(long, value_name = "FILE")]
    install: Option<PathBuf>,
}

pub(crate) fn run(args: SeccompArgs) -> Result<(), CliError> {
    let Some(file) = args.install else {
        return print_with(|out| out.line(format_args!("{}", PROFILE.trim_end())));
    };
    let problem = |error| failed!("cannot install {}: {error}", display_name(&file));
    let mut signals = Signals::new([SIGTERM, SIGINT]).map_err(problem)?;
    // The rename is atomic, so a kubelet never reads an incomplete profile.
    let partial = file.with_extension("partial");
    fs::write(&partial, PROFILE).and_then(|()| fs::rename(&partial, &file)).map_err(problem)?;
    signals.forever().next();
    Ok(())
}
