//! Simulates the communication between server processes: peer links, gossip's push-pulls and
//! datagrams, and name resolution.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{SessionPhase, SimWorld, WorldEvent};
use crate::host::{ProcessState, SimHost};
use crate::invariants::CoveragePoint;
use crate::server::{DeliveryKind, ProcessInput, ProcessRef};
use mokv::replica::{self, ResolvedSeeds};
use mokv::types::{DiscoveryRequest, ForeignDial, NodeId, SuccessorCluster};

/// The id of the first process that runs on a machine.
const FIRST_PROCESS_ID: u32 = 1;
/// The number of seeds in runs where only some machines are seeds.
const FEW_SEEDS: usize = 2;
/// The shortest and the longest delay before a failed dial is tried again, in µs.
const REDIAL_RANGE_US: (u64, u64) = (20_000, 400_000);
/// The longest time until a process notices a dead connection, in µs.
const MAX_DETECTION_US: u64 = 2_000_000;
/// Urgent messages take the second connection of a link, and overtake the others, once the first
/// has a backlog longer than this, in µs.
const BUSY_LINK_US: u64 = 100_000;
/// The interval at which a receiver is notified that a large message is still arriving, in µs.
const RECEIVING_INTERVAL_US: u64 = 50_000;
/// The time after which a connection that carries no bytes is closed, in µs.
const IDLE_TIMEOUT_US: u64 = 5_000_000;
/// The timeout of a push-pull, in µs.
const PUSH_PULL_TIMEOUT_US: u64 = 2_000_000;

/// A one-way connection to a peer. Its machine keeps redialing it for as long as the replica has
/// that peer.
#[derive(Debug)]
pub(super) struct SimLink {
    /// `name:port` of the peer.
    target: String,
    state: SimLinkState,
    /// The number of the current connection attempt. Events of earlier attempts are ignored.
    attempt: u32,
    /// The time at which the peer receives the handshake of the latest attempt.
    hello_us: u64,
}

#[derive(Clone, Copy, Debug)]
enum SimLinkState {
    Dialing,
    /// Connected to the process `to`. The previous message arrives at `last_us`, and the next one
    /// must not arrive before it.
    Up {
        to: ProcessRef,
        last_us: u64,
    },
    /// Connected, but the path has dropped a large message, which blocks all later ones. Urgent
    /// messages still pass on the second connection.
    Stuck {
        to: ProcessRef,
    },
    /// The connection is broken, but the dialing process has not noticed that yet.
    Broken,
}

impl SimWorld {
    /// Returns whether a link is stuck behind a message that was dropped.
    pub(crate) fn has_stuck_link(&self) -> bool {
        self.links.values().any(|link| matches!(link.state, SimLinkState::Stuck { .. }))
    }

    pub(super) fn set_peer(&mut self, host: usize, peer: NodeId, target: String) {
        self.host_named(&target).inspect(|to| self.check_link(host, *to));
        let attempt = self.links.get(&(host, peer)).map_or(0, |link| link.attempt) + 1;
        let link = SimLink { target, state: SimLinkState::Dialing, attempt, hello_us: 0 };
        let was_up = self.links.insert((host, peer), link).is_some_and(|link| link.is_up());
        let process_id = self.hosts[host].process_id;

        if was_up {
            self.schedule(
                0,
                WorldEvent::Arrive {
                    host,
                    process_id: Some(process_id),
                    input: ProcessInput::Replica(replica::ReplicaInput::LinkDown(peer)),
                },
            );
        }
        self.schedule(1, WorldEvent::Dial { host, process_id, peer });
    }

    /// Returns the servers that a machine keeps links to.
    #[cfg(test)]
    pub(crate) fn peers_of(&self, host: usize) -> BTreeSet<NodeId> {
        self.links.keys().filter(|(from, _)| *from == host).map(|(_, peer)| *peer).collect()
    }

    pub(super) fn dial(&mut self, host: usize, process_id: u32, peer: NodeId) {
        if self.hosts[host].process_id != process_id {
            return;
        }
        let Some(link) = self.links.get(&(host, peer)) else { return };
        if !matches!(link.state, SimLinkState::Dialing) {
            return;
        }
        match self.accepting_process(host, peer, &link.target) {
            Some(to) => {
                let round_trip_us = self.network.round_trip_us((host, to.host));
                let link = self.links.get_mut(&(host, peer)).expect("it was there");
                link.hello_us = self.now_us + round_trip_us;
                link.state = SimLinkState::Up { to, last_us: link.hello_us };

                self.schedule(round_trip_us, WorldEvent::Hello { host, peer });
                let input = ProcessInput::Replica(replica::ReplicaInput::LinkUp(peer));
                self.schedule(
                    round_trip_us,
                    WorldEvent::Arrive { host, process_id: Some(process_id), input },
                );

                let from = self.hosts[host].node_id.expect("a process that dials has an identity");
                let format = self.hosts[host].latest_format;
                let input =
                    ProcessInput::Replica(replica::ReplicaInput::PeerConnected(from, format));
                let host = to.host;
                let process_id = Some(to.process_id);
                self.schedule(round_trip_us, WorldEvent::Arrive { host, process_id, input });
            }
            None => {
                self.report_dial_to_joiner(host, peer);
                self.report_connection_refused(host, peer);
                self.report_handshake_rejection(host, peer);
                let (min_us, max_us) = REDIAL_RANGE_US;
                let after_us = min_us + self.prng.below(max_us - min_us);
                self.schedule(after_us, WorldEvent::Dial { host, process_id, peer });
            }
        }
    }

    /// Handles the arrival of a handshake. An acceptor closes a peer's existing link when a new
    /// handshake of that peer arrives (`rpc::peer::acceptor`). So a late handshake from an ended
    /// process closes the link of its successor.
    pub(super) fn on_hello(&mut self, host: usize, peer: NodeId) {
        if let Some(&SimLink { state: SimLinkState::Up { to, .. }, hello_us, .. }) =
            self.links.get(&(host, peer))
            && hello_us < self.now_us
        {
            self.log(|| {
                format!("a late hello of n{} closes its link to n{}", host + 1, to.host + 1)
            });
            let after_us = self.network.round_trip_us((host, to.host)) / 2;
            self.break_link(host, peer, after_us);
        }
    }

    /// Reports "connection refused" to `host` if no server runs on the dialed machine. In some
    /// runs, a partition also acts as a firewall that refuses connections.
    fn report_connection_refused(&mut self, host: usize, peer: NodeId) {
        let Some(to) = self.host_named(&self.links[&(host, peer)].target) else { return };
        let is_refused = match self.network.can_connect((host, to)) {
            true => self.hosts[to].server().is_none(),
            false => self.plan.seed % 4 == 2,
        };
        if is_refused {
            let after_us = self.network.round_trip_us((host, to));
            let process_id = self.hosts[host].process_id;
            let input = ProcessInput::Replica(replica::ReplicaInput::DialRefused(peer));
            self.schedule(
                after_us,
                WorldEvent::Arrive { host, process_id: Some(process_id), input },
            );
        }
    }

    /// Reports to `host` that a running server has rejected its handshake. If the two belong to
    /// different clusters, that server is notified of the dial. If its cluster was forced from the
    /// dialer's, the response fences the dialer.
    fn report_handshake_rejection(&mut self, host: usize, peer: NodeId) {
        let Some(to) = self.host_named(&self.links[&(host, peer)].target) else { return };
        let (Some(dialer), Some(acceptor)) = (self.hosts[host].server(), self.hosts[to].server())
        else {
            return;
        };

        if !self.network.can_connect((host, to)) || self.hosts[to].paused_until_us > self.now_us {
            return;
        }

        let mut response = replica::ReplicaInput::DialFailed(peer);
        let mut foreign = None;
        if let Some(cluster) = dialer.cluster().filter(|own| Some(*own) != acceptor.cluster()) {
            let name = self.hosts[host].addr().ip();
            let dial = ForeignDial { cluster, from: dialer.id, to: peer, host: name.to_string() };
            if let Some((predecessor, ours)) =
                acceptor.service.replica().predecessor_for(&dial).zip(acceptor.cluster())
            {
                response = replica::ReplicaInput::Fenced(
                    peer,
                    SuccessorCluster { cluster: ours, predecessor },
                );
            }
            foreign = Some((to, replica::ReplicaInput::ForeignDial(dial)));
        }

        let after_us = self.network.round_trip_us((host, to));
        for (host, input) in foreign.into_iter().chain([(host, response)]) {
            let process_id = Some(self.hosts[host].process_id);
            let input = ProcessInput::Replica(input);
            self.schedule(after_us, WorldEvent::Arrive { host, process_id, input });
        }
    }

    /// Notifies `peer`, if it has no cluster yet, that the cluster of `host` tried to connect to
    /// it.
    fn report_dial_to_joiner(&mut self, host: usize, peer: NodeId) {
        let Some(to) = self.host_named(&self.links[&(host, peer)].target) else { return };
        let server = self.hosts[to].server();
        let is_dialed_joiner =
            server.is_some_and(|target| target.id == peer && target.cluster().is_none());
        let cluster = self.hosts[host].server().and_then(|server| server.cluster());
        if let Some(cluster) =
            cluster.filter(|_| is_dialed_joiner && self.network.can_connect((host, to)))
        {
            let after_us = self.network.delay_us();
            let process_id = Some(self.hosts[to].process_id);
            let input = ProcessInput::Replica(replica::ReplicaInput::DialedByCluster(cluster));
            self.schedule(after_us, WorldEvent::Arrive { host: to, process_id, input });
        }
    }

    /// Returns the process that would accept a link from `host` to `peer`. It must be reachable,
    /// not paused, have the id `peer`, and be in the same cluster.
    fn accepting_process(&self, host: usize, peer: NodeId, target: &str) -> Option<ProcessRef> {
        let to = self.host_named(target)?;
        let server = self.hosts[to].server()?;
        let ours = self.hosts[host].server()?.cluster()?;
        let agrees = server.id == peer && server.cluster() == Some(ours);
        let is_responsive = self.hosts[to].paused_until_us <= self.now_us;
        let origin = ProcessRef { host: to, process_id: self.hosts[to].process_id };
        (agrees && is_responsive && self.network.can_connect((host, to))).then_some(origin)
    }

    pub(super) fn on_link_end(&mut self, host: usize, process_id: u32, peer: NodeId, attempt: u32) {
        let Some(link) = self.links.get_mut(&(host, peer)) else { return };
        if self.hosts[host].process_id != process_id || link.attempt != attempt {
            return;
        }
        link.state = SimLinkState::Dialing;
        link.attempt += 1;
        self.schedule(
            0,
            WorldEvent::Arrive {
                host,
                process_id: Some(process_id),
                input: ProcessInput::Replica(replica::ReplicaInput::LinkDown(peer)),
            },
        );
        self.schedule(1, WorldEvent::Dial { host, process_id, peer });
    }

    /// Sends a message over a link. It is lost if the link is not up.
    pub(super) fn send(&mut self, host: usize, peer: NodeId, bytes: Bytes, kind: DeliveryKind) {
        let Some(link) = self.links.get(&(host, peer)) else { return };
        let (to, last_us) = match link.state {
            SimLinkState::Up { to, last_us } => (to, last_us),
            SimLinkState::Stuck { to } if kind == DeliveryKind::Urgent => (to, u64::MAX),
            SimLinkState::Dialing | SimLinkState::Stuck { .. } | SimLinkState::Broken => return,
        };

        self.trace.hash_bytes(&bytes);
        if self.network.draw_frame_corruption()
            || !self.network.is_open((host, to.host))
            || self.hosts[to.host].process_id != to.process_id
        {
            let after_us = self.prng.below(MAX_DETECTION_US);
            return self.break_link(host, peer, after_us);
        }

        let path = (host, to.host);
        if self.network.drops(path, bytes.len()) {
            self.invariants.counts.add(CoveragePoint::DroppedLargeMessage);
            self.break_link(host, peer, IDLE_TIMEOUT_US);
            self.links
                .entry((host, peer))
                .and_modify(|link| link.state = SimLinkState::Stuck { to });
            return;
        }

        let transmit_us = self.network.transmit_us(path, bytes.len());
        let deliveries = match kind {
            DeliveryKind::Ordered => vec![self.network.message(bytes)],
            DeliveryKind::Consensus | DeliveryKind::Urgent | DeliveryKind::Proposal => {
                self.network.consensus_message(bytes)
            }
        };

        let from = self.hosts[host].server().map(|server| server.id);
        let from = from.expect("only a running process sends");
        for delivery in deliveries {
            let mut at_us = self.now_us + delivery.after_us + self.network.propagation_us(path);
            let overtakes = kind == DeliveryKind::Urgent
                && !self.lacks_second_links
                && last_us > at_us + BUSY_LINK_US;
            if !delivery.may_overtake && !overtakes {
                at_us = at_us.max(last_us + 1);
                for since_us in
                    (RECEIVING_INTERVAL_US..transmit_us).step_by(RECEIVING_INTERVAL_US as usize)
                {
                    let input = ProcessInput::Replica(replica::ReplicaInput::Receiving(
                        from,
                        since_us / 1_000,
                    ));
                    let event = WorldEvent::Arrive {
                        host: to.host,
                        process_id: Some(to.process_id),
                        input,
                    };
                    self.queue.push(at_us + since_us, event);
                }
                at_us += transmit_us;
                let link = self.links.get_mut(&(host, peer)).expect("it is up");
                link.state = SimLinkState::Up { to, last_us: at_us };
            }

            let input = ProcessInput::Replica(replica::ReplicaInput::Message(from, delivery.bytes));
            self.queue.push(
                at_us,
                WorldEvent::Arrive { host: to.host, process_id: Some(to.process_id), input },
            );
        }
    }

    /// Breaks a link. The dialing process notices that after `after_us`.
    pub(crate) fn break_link(&mut self, host: usize, peer: NodeId, after_us: u64) {
        let process_id = self.hosts[host].process_id;
        let link = self.links.get_mut(&(host, peer)).expect("only a link breaks");
        link.state = SimLinkState::Broken;
        let attempt = link.attempt;
        self.schedule(after_us, WorldEvent::LinkEnds { host, process_id, peer, attempt });
    }

    /// Removes the links of a process that has ended, and breaks the links to it. Its peers notice
    /// that either at once, as if its kernel had closed the connections, or only after a delay, as
    /// if the machine had gone silent.
    pub(super) fn close_links(&mut self, host: usize) {
        let ended = self.links.extract_if(.., |(from, _), _| *from == host);
        let last_us = |(_, link): (_, SimLink)| match link.state {
            SimLinkState::Up { last_us, .. } => last_us,
            SimLinkState::Dialing | SimLinkState::Stuck { .. } | SimLinkState::Broken => 0,
        };
        // Peers see the connections close only after the last message in flight has arrived.
        let sent_us = ended.map(last_us).max().unwrap_or(0).saturating_sub(self.now_us);
        let leads_to_host = |link: &SimLink| matches!(link.state, SimLinkState::Up { to, .. } | SimLinkState::Stuck { to } if to.host == host);
        let broken: Vec<(usize, NodeId)> = self
            .links
            .iter()
            .filter(|(_, link)| leads_to_host(link))
            .map(|(key, _)| *key)
            .collect();

        let closes = self.sessions.phase != SessionPhase::Active || self.prng.below(2) == 0;
        for (from, peer) in broken {
            let closed_us = sent_us + self.network.round_trip_us((host, from)) / 2;
            let after_us = if closes { closed_us } else { self.prng.below(MAX_DETECTION_US) };
            self.break_link(from, peer, after_us);
        }
    }

    pub(super) fn send_packet(&mut self, host: usize, to: String, bytes: Bytes) {
        self.trace.hash_bytes(&bytes);
        let Some(to) = self.host_at(&to) else { return };
        for delivery in self.network.datagram((host, to), bytes) {
            let from = self.hosts[host].addr().to_string();
            let input = ProcessInput::Replica(replica::ReplicaInput::Packet(from, delivery.bytes));
            let after_us = delivery.after_us + self.network.propagation_us((host, to));
            self.schedule(after_us, WorldEvent::Arrive { host: to, process_id: None, input });
        }
    }

    pub(super) fn push_pull(&mut self, host: usize, addr: String, bytes: Bytes) {
        let origin = ProcessRef { host, process_id: self.hosts[host].process_id };
        let reached = self.host_at(&addr).filter(|to| self.network.can_connect((host, *to)));
        let from = self.hosts[host].addr().to_string();
        let cluster = |host_id: usize| self.hosts[host_id].server()?.cluster();
        let is_foreign = reached
            .and_then(cluster)
            .zip(cluster(host))
            .is_some_and(|clusters| clusters.0 != clusters.1);
        let listens = |host_id: &usize| {
            let SimHost { process, announcement, .. } = &self.hosts[*host_id];
            matches!(process, ProcessState::Running(_) | ProcessState::Querying(_))
                || announcement.is_some()
        };

        match reached.filter(listens) {
            // A server of another cluster rejects gossip, and responds only to requests for its
            // state.
            Some(to) if is_foreign && !DiscoveryRequest::is_encoded_in(&bytes) => {
                let after_us = 2 * self.network.round_trip_us((host, to));
                let input = ProcessInput::Replica(replica::ReplicaInput::PushPullReply(addr, None));
                self.schedule(
                    after_us,
                    WorldEvent::Arrive { host, process_id: Some(origin.process_id), input },
                );
            }
            Some(to) => {
                // The connection and the handshake take two round trips before the request travels,
                // which makes five one-way trips.
                let after_us =
                    self.network.delay_us() + 5 * self.network.propagation_us((host, to));
                let input = ProcessInput::PushPull { from, origin, bytes };
                self.schedule(after_us, WorldEvent::Arrive { host: to, process_id: None, input });
            }
            None => {
                let input = ProcessInput::Replica(replica::ReplicaInput::PushPullReply(addr, None));
                let process_id = Some(origin.process_id);
                self.schedule(PUSH_PULL_TIMEOUT_US, WorldEvent::Arrive { host, process_id, input });
            }
        }
    }

    pub(super) fn push_pull_reply(&mut self, host: usize, to: ProcessRef, reply: Option<Bytes>) {
        if to == ProcessRef::NOWHERE {
            return;
        }
        self.record_if_dispensable(to.host);
        let after_us = self.network.delay_us() + self.network.propagation_us((host, to.host));
        let reply = reply.filter(|_| self.network.is_open((host, to.host)));
        let input = ProcessInput::Replica(replica::ReplicaInput::PushPullReply(
            self.hosts[host].addr().to_string(),
            reply,
        ));
        self.schedule(
            after_us,
            WorldEvent::Arrive { host: to.host, process_id: Some(to.process_id), input },
        );
    }

    /// Resolves the seeds of a machine, which are normally all machines, and the addresses in
    /// `members`. In half of the runs, the first process of each machine gets only two seeds. Later
    /// processes need more, because those two machines may have lost their volumes.
    pub(super) fn resolve(&mut self, host: usize, members: &[String]) {
        let is_first_process = self.hosts[host].process_id == FIRST_PROCESS_ID;
        let has_few_seeds = self.plan.seed % 2 == 1 && is_first_process && !self.plan.is_managed();
        let seeds = if has_few_seeds { FEW_SEEDS } else { usize::MAX };

        let is_seed = |seed: &&SimHost| {
            self.hosts[host].seed_hosts.as_ref().is_none_or(|seeds| seeds.contains(&seed.id))
        };
        let is_known =
            |other: &&SimHost| !other.is_retired && other.unresolved_until_us <= self.now_us;
        let is_listed =
            |other: &&SimHost| other.copy_of.is_some() == self.hosts[host].copy_of.is_some();
        let machines = self.hosts.iter().filter(is_known).filter(is_listed).filter(is_seed);
        let mut addrs: BTreeSet<_> = machines.take(seeds).map(SimHost::addr).collect();
        let names = members.iter().chain(&self.hosts[host].seeds);
        let named = names.filter_map(|name| self.host_named(name));
        addrs.extend(named.map(|member| self.hosts[member].addr()));

        // A server removes its own address from its seeds only if it recognizes that address. If
        // its name resolves to a loopback address, it contacts itself as a seed.
        if self.hosts[host].sees_own_address {
            addrs.remove(&self.hosts[host].addr());
        }

        let resolved = addrs.iter().map(|addr| vec![addr.to_string()]).collect();
        let input = ProcessInput::Replica(replica::ReplicaInput::Seeds(
            match self.now_us < self.hosts[host].unresolved_until_us {
                true => ResolvedSeeds::pending(),
                false => ResolvedSeeds { resolved, unresolved: Vec::new() },
            },
        ));
        let process_id = Some(self.hosts[host].process_id);
        let after_us = self.network.delay_us();
        self.schedule(after_us, WorldEvent::Arrive { host, process_id, input });
    }

    /// Resolves host names for a replica, which needs their IP addresses to compare peer addresses.
    pub(super) fn look_up(&mut self, host: usize, addrs: Vec<String>) {
        let resolve = |addr: String| {
            let resolved = self.host_at(&addr).map(|host_id| self.hosts[host_id].addr());
            (addr, Vec::from_iter(resolved))
        };
        let input = ProcessInput::Replica(replica::ReplicaInput::Addresses(
            addrs.into_iter().map(resolve).collect(),
        ));
        let after_us = self.network.delay_us();
        self.schedule(
            after_us,
            WorldEvent::Arrive { host, process_id: Some(self.hosts[host].process_id), input },
        );
    }

    fn host_named(&self, target: &str) -> Option<usize> {
        let name = target.split('.').next()?;
        let number: usize = name.strip_prefix('n')?.parse().ok()?;
        self.hosts.get(number.checked_sub(1)?).map(|host| host.id)
    }

    /// Returns the machine that currently has the socket address or peer address `target`.
    pub(super) fn host_at(&self, target: &str) -> Option<usize> {
        let Ok(addr) = target.parse() else {
            return self
                .host_named(target)
                .filter(|host_id| self.hosts[*host_id].has_peer_addr(target));
        };
        let host_id = SimHost::id_at(addr)?;
        self.hosts.get(host_id).filter(|host| host.addr() == addr).map(|host| host.id)
    }
}

impl SimLink {
    fn is_up(&self) -> bool {
        matches!(self.state, SimLinkState::Up { .. } | SimLinkState::Stuck { .. })
    }
}
