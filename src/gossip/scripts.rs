//! Runs the golden scripts in `testscripts`. Each script drives a few gossip nodes on a
//! deterministic network, and its expected output shows one behaviour.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;

use goldenscript::{ArgumentConsumer, Command, Context};
use test_each_file::test_each_path;

use crate::types::{ClusterId, NodeId};

use super::config::{Config, GossipIdentity};
use super::member::{MemberMetadata, MemberUpdate, ReportedStatus};
use super::message::{PacketBody, SenderIdentity};
use super::testing::{DisplayMember, TestNetwork, addr, addr_text, identity, label};
use super::wire::GossipEncoder;

test_each_path! { in "src/gossip/testscripts" => run_script }

fn run_script(path: &Path) {
    let mut runner = ScriptRunner { net: TestNetwork::new(1), settings: BTreeMap::new() };
    goldenscript::run(&mut runner, path).expect("the script runs");
}

type ScriptResult<T> = Result<T, Box<dyn Error>>;

struct ScriptRunner {
    net: TestNetwork,
    /// The settings of the nodes that start from now on.
    settings: BTreeMap<String, u64>,
}

impl goldenscript::Runner for ScriptRunner {
    type Command = Command;

    fn run(&mut self, command: &Command, _context: &Context) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let output = match command.name.as_str() {
            "members" | "member" | "count" | "refused" => self.show(&command.name, &mut args)?,
            // run MS: advances the clock and shows the events.
            "run" => self.net.run(number(&mut args)?),
            other => {
                self.act(other, &mut args)?;
                String::new()
            }
        };
        args.reject_next()?;
        Ok(output)
    }
}

impl ScriptRunner {
    /// Runs a command that shows the state of a node.
    fn show(&self, command: &str, args: &mut ArgumentConsumer<'_>) -> ScriptResult<String> {
        let id = node(args)?;
        let gossip = self.net.gossip(id);
        Ok(match command {
            // members NODE: prints the node's member table.
            "members" => {
                let lines =
                    gossip.members().map(|member| format!("    {}\n", DisplayMember(member)));
                format!("{} knows:\n{}", label(id), lines.collect::<String>())
            }
            // member NODE OF: prints the node's entry for the member OF.
            "member" => match gossip.member(node(args)?) {
                Some(member) => DisplayMember(member).to_string(),
                None => "unknown".to_owned(),
            },
            // count NODE: prints the number of members in the node's table.
            "count" => gossip.members().count().to_string(),
            // refused NODE: prints the number of updates that the node has rejected.
            "refused" => gossip.rejected_update_count().to_string(),
            other => return Err(format!("unknown command {other}").into()),
        })
    }

    /// Runs a command that changes a node or the network.
    fn act(&mut self, command: &str, args: &mut ArgumentConsumer<'_>) -> ScriptResult<()> {
        match command {
            // set packet_bytes=900 ...: changes the settings of the nodes that start from now on.
            "set" => {
                while let Some((key, value)) = args.next_key() {
                    self.settings.insert(key.to_owned(), value.parse()?);
                }
            }
            // start NODE... [join=NODE] [cluster=N] [name=NAME] [host=N] [incarnation=N]
            "start" => self.start(args)?,
            // crash NODE: stops the node without announcing that it leaves.
            "crash" => self.net.crash(node(args)?),
            // stall NODE MS: pauses the node's process for MS milliseconds.
            "stall" => {
                let id = node(args)?;
                self.net.stall(id, self.net.now_ms + number(args)?);
            }
            // cut A B: drops all messages from A to B.
            "cut" => self.net.cut(node(args)?, node(args)?),
            // part A B: drops all messages between A and B.
            "part" => {
                let one = node(args)?;
                let other = node(args)?;
                self.net.cut(one, other);
                self.net.cut(other, one);
            }
            // heal: restores all links that `cut` or `part` broke.
            "heal" => self.net.heal(),
            // loss PERCENT: drops that share of datagrams from now on.
            "loss" => self.net.loss_percent = number(args)?,
            // trace on|off: enables or disables the printing of each datagram.
            "trace" => self.net.is_tracing = args.next_pos() == Some("on"),
            // join NODE SEED: requests the table of the seed.
            "join" => {
                let id = node(args)?;
                let seed = addr_text(node(args)?.0);
                self.net.call(id, |gossip, now_ms| gossip.join(&[seed], now_ms));
            }
            // adopt NODE CLUSTER: makes the node a member of that cluster.
            "adopt" => {
                let id = node(args)?;
                let cluster = ClusterId(number(args)?);
                self.net.call(id, |gossip, _| gossip.set_cluster(cluster));
            }
            // leave NODE: makes the node announce that it leaves permanently; it continues to run.
            "leave" => self.net.call(node(args)?, |gossip, now_ms| gossip.leave(now_ms)),
            // tell NODE SUBJECT STATE INCARNATION [cluster=N]: sends the node one update about
            // SUBJECT.
            "tell" => self.send_update(args)?,
            // flood NODE COUNT: sends the node updates about COUNT unknown members.
            "flood" => self.flood(args)?,
            other => return Err(format!("unknown command {other}").into()),
        }
        Ok(())
    }

    fn start(&mut self, args: &mut ArgumentConsumer<'_>) -> ScriptResult<()> {
        let seed = args.take_key("join").map(parse_node).transpose()?;
        let cluster = args.take_key("cluster").map(str::parse).transpose()?.map(ClusterId);
        let name = args.take_key("name");
        let host = args.take_key("host").map(str::parse).transpose()?;
        let incarnation = args.take_key("incarnation").map(str::parse).transpose()?;
        while let Some(id) = args.next_pos() {
            let id = parse_node(id)?;
            let default_identity = identity(id.0);
            let identity = GossipIdentity {
                cluster,
                addr: host.map_or(default_identity.addr, addr),
                peer_addr: identity(host.unwrap_or(id.0)).peer_addr,
                name: name.map_or(default_identity.name, str::to_owned),
                incarnation: incarnation.unwrap_or(self.net.now_ms),
                ..default_identity
            };
            self.net.start(self.config(identity)?);
            if let Some(seed) = seed {
                let seed = addr_text(seed.0);
                self.net.call(id, |gossip, now_ms| gossip.join(&[seed], now_ms));
            }
        }
        Ok(())
    }

    fn config(&self, identity: GossipIdentity) -> ScriptResult<Config> {
        let seed = identity.id.0;
        let mut config = Config::lan(identity, seed);
        for (key, value) in &self.settings {
            match key.as_str() {
                "packet_bytes" => config.packet_bytes = *value as usize,
                "forget_after_ms" => config.forget_after_ms = *value,
                "push_pull_interval_ms" => config.push_pull_interval_ms = *value,
                "gossip_fanout" => config.gossip_fanout = *value as usize,
                "transmit_multiplier" => config.transmit_multiplier = *value as u32,
                other => return Err(format!("unknown setting {other}").into()),
            }
        }
        Ok(config)
    }

    fn send_update(&mut self, args: &mut ArgumentConsumer<'_>) -> ScriptResult<()> {
        let receiver = node(args)?;
        let subject = node(args)?;
        let status = match args.next_pos().ok_or("no state given")? {
            "alive" => ReportedStatus::Alive,
            "suspect" => ReportedStatus::Suspect { confirmers: [NodeId(99)].into() },
            "dead" => ReportedStatus::Dead { forget_in_ms: 60_000 },
            "left" => ReportedStatus::Left { forget_in_ms: 60_000 },
            other => return Err(format!("unknown state {other}").into()),
        };
        let incarnation = number(args)?;
        let cluster = args.take_key("cluster").map(str::parse).transpose()?.map(ClusterId);
        let update = update(subject, incarnation, status, cluster);
        self.inject(receiver, &[update]);
        Ok(())
    }

    fn flood(&mut self, args: &mut ArgumentConsumer<'_>) -> ScriptResult<()> {
        let receiver = node(args)?;
        let count = number(args)?;
        let updates =
            (1001..=1000 + count).map(|id| update(NodeId(id), 0, ReportedStatus::Alive, None));
        for updates in updates.collect::<Vec<_>>().chunks(10) {
            self.inject(receiver, updates);
        }
        Ok(())
    }

    fn inject(&mut self, receiver: NodeId, updates: &[MemberUpdate]) {
        let sender = SenderIdentity { id: NodeId(99), cluster: None };
        let mut writer = GossipEncoder::packet(sender, PacketBody::Gossip, 1400);
        for update in updates {
            assert!(writer.push(update), "it fits");
        }
        self.net.inject(receiver, &writer.finish());
    }
}

fn update(
    id: NodeId,
    incarnation: u64,
    status: ReportedStatus,
    cluster: Option<ClusterId>,
) -> MemberUpdate {
    let GossipIdentity { name, addr, peer_addr, rpc_addr, .. } = identity(id.0);
    MemberUpdate {
        id,
        incarnation,
        status,
        metadata: MemberMetadata { name, cluster, addr, peer_addr, rpc_addr },
    }
}

fn node(args: &mut ArgumentConsumer<'_>) -> ScriptResult<NodeId> {
    parse_node(args.next_pos().ok_or("no node given")?)
}

fn parse_node(text: &str) -> ScriptResult<NodeId> {
    match text.as_bytes() {
        [letter @ b'a'..=b'z'] => Ok(NodeId(u64::from(letter - b'a' + 1))),
        _ => Err(format!("{text} is no node: they are called a to z").into()),
    }
}

fn number(args: &mut ArgumentConsumer<'_>) -> ScriptResult<u64> {
    Ok(args.next_pos().ok_or("no number given")?.parse()?)
}
