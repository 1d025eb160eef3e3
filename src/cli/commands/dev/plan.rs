//! Plans a dev cluster: the names, ports, directories and command line of each server.
//!
//! ```text
//!            clients      peers, gossip   metrics
//!   node-1   base         base + 1        metrics base
//!   node-2   base + 10    base + 11       metrics base + 10
//!   node-3   ...
//! ```
//!
//! With the default base ports, node-1 has the default ports, so that `mokv get` needs no
//! `--endpoints`.
//!
//! The *tuning* is the set of server options that the user gave to `mokv dev`. All servers share
//! it.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::ports::NodePorts;
use crate::cli::config::{DevTuning, ListenerFlags, ServeOptions};
use crate::server::{MemberSettings, ServerSettings};

/// One server of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodePlan {
    /// The settings of the server.
    pub(crate) settings: ServerSettings,
    /// The port and TLS flags from which `settings.network` is derived.
    pub(crate) ports: ListenerFlags,
    /// The flags of the settings that all servers share.
    shared_flags: Vec<String>,
    /// The file for its stdout and stderr.
    pub(crate) log_path: PathBuf,
}

impl NodePlan {
    /// Derives the listeners and advertised addresses in `settings` from `ports`.
    pub(crate) fn derive_network(&mut self) -> Result<(), String> {
        let mut options = ServeOptions { server: self.settings.clone(), ports: self.ports.clone() };
        options.derive_network().map_err(|error| error.to_string())?;
        self.settings = options.server;
        Ok(())
    }

    /// Returns the arguments of the server's process.
    pub(crate) fn arguments(&self) -> Vec<OsString> {
        let settings = &self.settings;
        let mut arguments: Vec<OsString> = vec!["serve".into(), "--data-dir".into()];
        arguments.push(settings.data_dir.clone().into());
        for (flag, value) in [
            ("--node-name", settings.member.node_name.clone()),
            ("--bind-addr", settings.bind_addr.clone()),
            ("--rpc-port", self.ports.rpc.to_string()),
            ("--metrics-port", self.ports.metrics.to_string()),
            ("--start-join-addrs", settings.member.start_join_addrs.join(",")),
        ] {
            arguments.extend([flag.into(), value.into()]);
        }

        arguments.push(format!("--bootstrap={}", settings.member.bootstrap).into());
        arguments.extend(self.shared_flags.iter().map(OsString::from));
        if self.ports.has_tls() {
            for (key, path) in self.ports.files() {
                arguments.extend([format!("--{key}").into(), path.into()]);
            }
        }

        arguments
    }
}

/// Returns the name of the node with this index, which is also that of its directory.
pub(super) fn node_name(node: usize) -> String {
    format!("node-{}", node + 1)
}

/// Plans one server on 127.0.0.1 for each of `ports`. Only the first may bootstrap a new cluster,
/// and it does so only if no other server already belongs to one. Each server gets the addresses of
/// all others to join, so that any one of them may be down at the start.
pub(super) fn plan(ports: &[NodePorts], data_dir: &Path, tuning: &DevTuning) -> Vec<NodePlan> {
    let gossip_addr = |ports: &NodePorts| format!("127.0.0.1:{}", ports.peers);
    let plan_of = |(node, own): (usize, &NodePorts)| {
        let node_name = node_name(node);
        let log_path = data_dir.join(format!("{node_name}.log"));
        let others = ports.iter().filter(|other| *other != own);
        let settings = ServerSettings {
            data_dir: data_dir.join(&node_name),
            bind_addr: gossip_addr(own),
            member: MemberSettings {
                node_name,
                start_join_addrs: others.map(gossip_addr).collect(),
                bootstrap: node == 0,
                ..tuning.settings.member.clone()
            },
            ..tuning.settings.clone()
        };

        let ports =
            ListenerFlags { rpc: own.rpc, metrics: own.metrics, ..ListenerFlags::default() };
        NodePlan { settings, ports, shared_flags: tuning.flags.clone(), log_path }
    };

    ports.iter().enumerate().map(plan_of).collect()
}

/// Plans a cluster on the default ports, as if the environment variable `name` were set to `value`.
#[cfg(test)]
pub(super) fn example(nodes: u16, data_dir: &Path, (name, value): (&str, &str)) -> Vec<NodePlan> {
    let ports = super::ports::PortReservations::default().choose(nodes, 8400, 4000).expect("valid");
    let env = |variable: &str| (variable == name).then(|| value.into());
    let tuning = crate::cli::config::DevTuningArgs::default().resolve(&env).expect("valid");
    plan(&ports, data_dir, &tuning)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_node_has_the_default_ports_and_bootstraps() {
        let plans = example(3, Path::new("/d"), ("MOKV_HISTORY_BYTES", "1Mi"));
        let first = &plans[0].settings;
        let default = ServerSettings::default();
        assert_eq!(first.bind_addr, default.bind_addr);
        assert_eq!(plans[0].ports, ListenerFlags::default());
        assert_eq!(plans.iter().filter(|plan| plan.settings.member.bootstrap).count(), 1);
        assert!(first.member.bootstrap);
        assert_eq!(first.member.start_join_addrs, ["127.0.0.1:8411", "127.0.0.1:8421"]);
        assert_eq!(plans[2].ports.rpc, 8420);
        for plan in &plans {
            assert_eq!(plan.settings.validate(), Ok(()));
        }
    }

    #[test]
    fn a_server_reads_its_plan_back_from_its_command_line() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(subcommand)]
            command: Serve,
        }
        #[derive(clap::Subcommand)]
        enum Serve {
            Serve(crate::cli::config::ServeArgs),
        }
        let file = |name: &str| Path::new("/d/tls").join(name);
        let tls = ListenerFlags {
            rpc: 8410,
            cert_file: file("tls.crt"),
            key_file: file("tls.key"),
            trusted_ca_file: file("ca.crt"),
            gossip_key_file: file("gossip.key"),
            ..ListenerFlags::default()
        };
        let mut plans = example(3, Path::new("/d"), ("MOKV_HISTORY_BYTES", "1Mi"));
        plans[1].ports = tls;
        for mut plan in plans {
            plan.derive_network().expect("valid");
            let words = std::iter::once("mokv".into()).chain(plan.arguments());
            let line = <Line as clap::Parser>::try_parse_from(words).expect("valid flags");
            let Serve::Serve(args) = line.command;
            let settings =
                crate::cli::config::resolve_with(&args, &|_| None).expect("valid").settings;
            assert_eq!(settings, plan.settings);
        }
    }
}
