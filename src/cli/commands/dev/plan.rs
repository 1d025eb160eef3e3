//! Plans a dev cluster: the names, ports, directories and command line of each server.
//!
//! ```text
//!            clients      peers, gossip   metrics
//!   node-1   base         base + 1        metrics base
//!   node-2   base + 10    base + 11       metrics base + 10
//!   node-3   ...
//! ```
//!
//! With the default bases, node-1 has the default ports, so that `mokv get` needs no `--endpoints`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::cli::config::{Options, Ports};
use crate::server::{MemberSettings, Settings, host_and_port};

/// The distance between the ports of two nodes.
const PORT_STEP: u16 = 10;

/// One server of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodePlan {
    /// The settings of the server.
    pub(crate) settings: Settings,
    /// The flags from which the network of `settings` follows.
    pub(crate) ports: Ports,
    /// The file for its stdout and stderr.
    pub(crate) log_path: PathBuf,
}

impl NodePlan {
    /// Completes the settings with what follows from the ports.
    pub(crate) fn derive_network(&mut self) -> Result<(), String> {
        let mut options = Options { server: self.settings.clone(), ports: self.ports.clone() };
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
            ("--shards", settings.executor_count().to_string()),
            ("--log-level", settings.log_level.to_string()),
        ] {
            arguments.extend([flag.into(), value.into()]);
        }
        arguments.push(format!("--bootstrap={}", settings.member.bootstrap).into());
        arguments.push(format!("--console={}", settings.console).into());
        if self.ports.has_tls() {
            for (key, path) in self.ports.files() {
                arguments.extend([format!("--{key}").into(), path.into()]);
            }
        }
        arguments
    }
}

/// Plans `nodes` servers on 127.0.0.1. Only the first one may bootstrap, if no other knows a
/// cluster. Each joins through all others, so that any of them may be missing at the start.
///
/// # Errors
/// When a port is used twice or exceeds 65535.
pub(crate) fn plan(
    nodes: u16,
    data_dir: &Path,
    base_port: u16,
    metrics_base_port: u16,
) -> Result<Vec<NodePlan>, String> {
    let highest = (nodes - 1) * PORT_STEP + 1;
    for base in [base_port, metrics_base_port] {
        if base.checked_add(highest).is_none() {
            return Err(format!("the ports of {nodes} nodes from {base} on go beyond 65535"));
        }
    }
    let gossip_addr = |node: u16| format!("127.0.0.1:{}", base_port + 1 + node * PORT_STEP);
    let plans: Vec<NodePlan> = (0..nodes)
        .map(|node| {
            let node_name = format!("node-{}", node + 1);
            let log_path = data_dir.join(format!("{node_name}.log"));
            let others = (0..nodes).filter(|other| *other != node);
            let settings = Settings {
                data_dir: data_dir.join(&node_name),
                bind_addr: gossip_addr(node),
                // The servers share this machine.
                shards: Some(1),
                member: MemberSettings {
                    start_join_addrs: others.map(gossip_addr).collect(),
                    bootstrap: node == 0,
                    ..MemberSettings::named(node_name)
                },
                ..Settings::default()
            };
            let [rpc, metrics] = [base_port, metrics_base_port].map(|base| base + node * PORT_STEP);
            NodePlan { settings, ports: Ports { rpc, metrics, ..Ports::default() }, log_path }
        })
        .collect();
    refuse_collisions(&plans)?;
    Ok(plans)
}

fn refuse_collisions(plans: &[NodePlan]) -> Result<(), String> {
    let mut ports: Vec<u16> = plans
        .iter()
        .flat_map(|it| {
            [it.ports.rpc, it.ports.metrics]
                .into_iter()
                .chain(host_and_port(&it.settings.bind_addr).map(|it| it.1))
        })
        .collect();
    ports.sort_unstable();
    match ports.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(format!(
            "port {} would be used twice; choose another --base-port or --metrics-base-port",
            pair[0]
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_node_has_the_default_ports_and_bootstraps() {
        let plans = plan(3, Path::new("/d"), 8400, 4000).expect("no collision");
        let first = &plans[0].settings;
        let default = Settings::default();
        assert_eq!(first.bind_addr, default.bind_addr);
        assert_eq!(plans[0].ports, Ports::default());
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
        let tls = Ports {
            rpc: 8410,
            cert_file: file("tls.crt"),
            key_file: file("tls.key"),
            trusted_ca_file: file("ca.crt"),
            gossip_key_file: file("gossip.key"),
            ..Ports::default()
        };
        let mut plans = plan(3, Path::new("/d"), 8400, 4000).expect("no collision");
        plans[1].ports = tls;
        plans[2].settings.console = false;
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

    #[test]
    fn ports_that_are_used_twice_or_exceed_the_limit_are_refused() {
        assert!(plan(3, Path::new("/d"), 65520, 4000).expect_err("too high").contains("65535"));
        let twice = plan(3, Path::new("/d"), 8400, 8410).expect_err("both want 8410");
        assert!(twice.contains("port 8410 would be used twice"), "{twice}");
    }
}
