//! Simulates a deterministic network for the gossip tests: many nodes, one virtual clock, one seed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::SocketAddr;

use bytes::Bytes;

use crate::prng::Prng;
use crate::types::NodeId;

use super::config::{Config, GossipIdentity};
use super::member::{MemberUpdate, UpdatePrecedence};
use super::message::{GossipPacket, PacketBody};
use super::{Gossip, GossipEffect, GossipMember, GossipState, wire};

/// The latency of every message, in milliseconds.
const LATENCY_MS: u64 = 10;

pub(super) fn addr(host: u64) -> SocketAddr {
    SocketAddr::from(([10, 0, (host >> 8) as u8, host as u8], 8401))
}

/// Returns the socket address of `host` as text, the form in which gossip takes destinations.
pub(super) fn addr_text(host: u64) -> String {
    addr(host).to_string()
}

/// Resolves a destination, which is a test host name like `n1.mokv:8401` or a socket address as
/// text.
pub(super) fn resolve(target: &str) -> SocketAddr {
    let host = target.strip_prefix('n').and_then(|it| it.strip_suffix(".mokv:8401")?.parse().ok());
    host.map(addr).or(target.parse().ok()).expect("a known form")
}

pub(super) fn identity(id: u64) -> GossipIdentity {
    GossipIdentity {
        id: NodeId(id),
        name: label(NodeId(id)),
        cluster: None,
        addr: addr(id),
        peer_addr: format!("n{id}.mokv:8401"),
        rpc_addr: format!("n{id}.mokv:8400"),
        incarnation: 1,
    }
}

/// Returns the name of a node in scripts and logs: a, b, c for the nodes 1, 2, 3.
pub(super) fn label(id: NodeId) -> String {
    match u8::try_from(id.0) {
        Ok(id @ 1..=26) => char::from(b'a' + id - 1).to_string(),
        Ok(_) | Err(_) => id.0.to_string(),
    }
}

/// The network and its running nodes.
pub(super) struct TestNetwork {
    pub(super) now_ms: u64,
    /// The percentage of datagrams that are lost.
    pub(super) loss_percent: u64,
    /// Enables the log of datagrams.
    pub(super) is_tracing: bool,
    nodes: BTreeMap<NodeId, Node>,
    prng: Prng,
    /// The messages in flight, by arrival time and then by order of sending.
    messages: BTreeMap<(u64, u64), Message>,
    next_serial: u64,
    /// The broken one-way links: messages from the first address to the second are lost.
    cuts: BTreeSet<(SocketAddr, SocketAddr)>,
    /// The incarnation and state that each node last reported for each member, to check that they
    /// only rise.
    reported: BTreeMap<(NodeId, NodeId), UpdatePrecedence>,
    log: String,
}

struct Node {
    gossip: Gossip,
    addr: SocketAddr,
    /// The node is paused until this time: it neither ticks nor reads messages.
    stalled_until_ms: u64,
}

struct Message {
    from: SocketAddr,
    to: SocketAddr,
    payload: Payload,
}

enum Payload {
    Packet(Bytes),
    Request(Bytes),
    Reply(Bytes),
    NoReply,
}

impl TestNetwork {
    pub(super) fn new(seed: u64) -> TestNetwork {
        TestNetwork {
            now_ms: 0,
            loss_percent: 0,
            is_tracing: false,
            nodes: BTreeMap::new(),
            prng: Prng::new(seed),
            messages: BTreeMap::new(),
            next_serial: 0,
            cuts: BTreeSet::new(),
            reported: BTreeMap::new(),
            log: String::new(),
        }
    }

    /// Starts a node, and replaces an earlier process with the same id.
    pub(super) fn start(&mut self, config: Config) {
        let id = config.identity.id;
        let addr = config.identity.addr;
        let gossip = Gossip::new(config, self.now_ms);
        self.reported.retain(|(at, _), _| *at != id);
        self.nodes.insert(id, Node { gossip, addr, stalled_until_ms: 0 });
    }

    /// Stops a node without announcing that it leaves.
    pub(super) fn crash(&mut self, id: NodeId) {
        assert!(self.nodes.remove(&id).is_some(), "{} does not run", label(id));
    }

    /// Pauses a node until `until_ms`. Messages to it are delivered after the pause.
    pub(super) fn stall(&mut self, id: NodeId, until_ms: u64) {
        self.nodes.get_mut(&id).expect("it runs").stalled_until_ms = until_ms;
    }

    pub(super) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cuts.insert((self.nodes[&from].addr, self.nodes[&to].addr));
    }

    pub(super) fn heal(&mut self) {
        self.cuts.clear();
    }

    pub(super) fn gossip(&self, id: NodeId) -> &Gossip {
        &self.nodes[&id].gossip
    }

    pub(super) fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Calls a node and executes its effects.
    pub(super) fn call(&mut self, id: NodeId, call: impl FnOnce(&mut Gossip, u64)) {
        let node = self.nodes.get_mut(&id).expect("it runs");
        call(&mut node.gossip, self.now_ms);
        self.drain(id);
    }

    /// Delivers a datagram from an unknown address to a node.
    pub(super) fn inject(&mut self, id: NodeId, bytes: &Bytes) {
        let to = self.nodes[&id].addr;
        self.deliver(id, &Message { from: addr(99), to, payload: Payload::Packet(bytes.clone()) });
        self.drain(id);
    }

    /// Advances the clock by `for_ms`, and returns the log since the last call.
    pub(super) fn run(&mut self, for_ms: u64) -> String {
        let end_ms = self.now_ms + for_ms;
        while self.step(end_ms) {}
        self.now_ms = end_ms;
        std::mem::take(&mut self.log)
    }

    /// Executes the next event up to `end_ms`. Returns false if there is none. After a stall, a
    /// node ticks before it reads its messages. That is the worst order, because timeouts fire
    /// before the waiting acks are seen.
    fn step(&mut self, end_ms: u64) -> bool {
        let ticks = self.nodes.iter().map(|(id, node)| {
            (node.gossip.next_deadline_ms().max(node.stalled_until_ms).max(self.now_ms), *id)
        });
        let tick = ticks.min().filter(|(at_ms, _)| *at_ms <= end_ms);
        let arrival = self.messages.keys().next().copied().filter(|(at_ms, _)| *at_ms <= end_ms);
        match (tick, arrival) {
            (Some((tick_ms, id)), arrival) if arrival.is_none_or(|(at_ms, _)| tick_ms <= at_ms) => {
                self.now_ms = tick_ms;
                self.call(id, |gossip, now_ms| gossip.tick(now_ms));
                let next_ms = self.nodes[&id].gossip.next_deadline_ms();
                assert!(next_ms > tick_ms, "a tick at {tick_ms} asks for one at {next_ms}");
                true
            }
            (_, Some(key)) => {
                self.now_ms = key.0;
                let message = self.messages.remove(&key).expect("it is the first");
                self.arrive(message);
                true
            }
            (_, None) => false,
        }
    }

    fn arrive(&mut self, message: Message) {
        let is_cut = self.cuts.contains(&(message.from, message.to));
        let node = self.nodes.iter().find(|(_, node)| node.addr == message.to);
        let receiver = node.map(|(id, node)| (*id, node.stalled_until_ms));
        match receiver.filter(|_| !is_cut) {
            Some((_, stalled_until_ms)) if stalled_until_ms > self.now_ms => {
                self.enqueue(stalled_until_ms, message);
            }
            Some((id, _)) => {
                self.deliver(id, &message);
                self.drain(id);
            }
            None => {
                if let Payload::Request(_) = message.payload {
                    let Message { from, to, .. } = message;
                    self.transmit(to, from, Payload::NoReply);
                }
            }
        }
    }

    fn deliver(&mut self, id: NodeId, message: &Message) {
        let from = message.from;
        let now_ms = self.now_ms;
        let gossip = &mut self.nodes.get_mut(&id).expect("it runs").gossip;
        let outcome = match &message.payload {
            Payload::Packet(bytes) => gossip.handle_packet(&from.to_string(), bytes, now_ms),
            Payload::Reply(bytes) => gossip.handle_push_pull_reply(bytes, now_ms).map(|_| ()),
            Payload::NoReply => {
                writeln!(self.log, "{now_ms:>6} {}: no reply from {from}", label(id))
                    .expect("a string takes all");
                gossip.push_pull_failed(now_ms);
                Ok(())
            }
            Payload::Request(bytes) => {
                gossip.handle_push_pull_request(bytes, now_ms).map(|reply| {
                    self.transmit(message.to, from, Payload::Reply(reply));
                })
            }
        };
        if let Err(error) = outcome {
            self.log(id, &format!("refuses a message: {error}"));
            if let Payload::Request(_) = message.payload {
                self.transmit(message.to, from, Payload::NoReply);
            }
        }
    }

    fn drain(&mut self, id: NodeId) {
        let from = self.nodes[&id].addr;
        while let Some(effect) = self.nodes.get_mut(&id).and_then(|node| node.gossip.poll()) {
            match effect {
                GossipEffect::Changed(member) => {
                    let is_first = !self.reported.contains_key(&(id, member.id));
                    let before = self.reported.insert((id, member.id), member.precedence());
                    assert!(
                        is_first || Some(member.precedence()) > before,
                        "{} reports an older state: {}",
                        label(id),
                        DisplayMember(&member)
                    );
                    self.log(id, &DisplayMember(&member).to_string());
                }
                GossipEffect::PushPull { to, bytes } => {
                    let to = resolve(&to);
                    if self.is_tracing {
                        self.log(id, &format!("-> {to} push-pull"));
                    }
                    self.transmit(from, to, Payload::Request(bytes));
                }
                GossipEffect::SendPacket { to, bytes } => {
                    let to = resolve(&to);
                    if self.is_tracing {
                        let packet = wire::decode_packet(&bytes).expect("a node's own packet");
                        self.log(
                            id,
                            &format!("-> {to} {} B: {}", bytes.len(), format_packet(&packet)),
                        );
                    }
                    if self.prng.below(100) >= self.loss_percent {
                        self.transmit(from, to, Payload::Packet(bytes));
                    }
                }
            }
        }
    }

    fn transmit(&mut self, from: SocketAddr, to: SocketAddr, payload: Payload) {
        self.enqueue(self.now_ms + LATENCY_MS, Message { from, to, payload });
    }

    fn enqueue(&mut self, at_ms: u64, message: Message) {
        self.messages.insert((at_ms, self.next_serial), message);
        self.next_serial += 1;
    }

    fn log(&mut self, id: NodeId, line: &str) {
        let now_ms = self.now_ms;
        writeln!(self.log, "{now_ms:>6} {}: {line}", label(id)).expect("a string takes all");
    }
}

/// Formats a member for the log.
pub(super) struct DisplayMember<'a>(pub(super) &'a GossipMember);

impl std::fmt::Display for DisplayMember<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let GossipMember { id, name, cluster, addr, incarnation, state, .. } = self.0;
        write!(f, "{} is {state:?}, incarnation {incarnation}", label(*id))?;
        if *name != label(*id) {
            write!(f, ", named {name}")?;
        }
        if let Some(cluster) = cluster {
            write!(f, ", of cluster {:x}", cluster.0)?;
        }
        if *addr != super::testing::addr(id.0) {
            write!(f, ", at {addr}")?;
        }
        Ok(())
    }
}

fn format_packet(packet: &GossipPacket) -> String {
    let step = match packet.body {
        PacketBody::Ping { target, .. } => format!("ping {}", label(target)),
        PacketBody::PingReq { target, .. } => format!("ping-req {}", label(target)),
        PacketBody::Ack { .. } => "ack".to_owned(),
        PacketBody::Nack { .. } => "nack".to_owned(),
        PacketBody::Gossip => "gossip".to_owned(),
    };
    let format_update = |update: &MemberUpdate| {
        format!(" [{} {:?} {}]", label(update.id), update.status.state(), update.incarnation)
    };
    step + &packet.updates.iter().map(format_update).collect::<String>()
}

/// Returns the state of `id` in the table of `at`.
pub(super) fn state_at(net: &TestNetwork, at: NodeId, id: NodeId) -> Option<GossipState> {
    net.gossip(at).member(id).map(|member| member.state)
}
