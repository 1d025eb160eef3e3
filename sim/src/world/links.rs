//! Simulates the communication between server processes: peer links, gossip's push-pulls and datagrams, and name resolution.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Event, Phase, World};
use crate::host::{Host, Process};
use crate::invariants::Seen;
use crate::server::{Input, Kind, Origin};
use mokv::replica::{self, Seeds};
use mokv::types::{ForeignDial, NodeId, StateRequest, Successor};

/// The id of the first process that runs on a machine.
const FIRST_LIFE: u32 = 1;
/// The number of seeds in runs where only some machines are seeds.
const FEW_SEEDS: usize = 2;
/// The shortest and the longest delay before a failed dial is tried again, in µs.
const REDIAL_US: (u64, u64) = (20_000, 400_000);
/// The longest time until a process notices a dead connection, in µs.
const NOTICE_US: u64 = 2_000_000;
/// Urgent messages take the second connection of a link, and overtake the others, once the first has a backlog longer than this, in µs.
const BUSY_US: u64 = 100_000;
/// The interval at which a receiver is notified that a large message is still arriving, in µs.
const RECEIVING_US: u64 = 50_000;
/// The time after which a connection that carries no bytes is closed, in µs.
const SILENT_US: u64 = 5_000_000;
/// The timeout of a push-pull, in µs.
const PUSH_PULL_TIMEOUT_US: u64 = 2_000_000;

/// A one-way connection to a peer. Its machine keeps redialing it for as long as the replica has that peer.
#[derive(Debug)]
pub(super) struct Link {
    /// `name:port` of the peer.
    target: String,
    state: State,
    /// The number of the current connection attempt. Events of earlier attempts are ignored.
    dial: u32,
    /// The time at which the peer receives the handshake of the latest attempt.
    hello_us: u64,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Dialing,
    /// Connected to the process `to`. The previous message arrives at `last_us`, and the next one must not arrive before it.
    Up {
        to: Origin,
        last_us: u64,
    },
    /// Connected, but the path has dropped a large message, which blocks all later ones. Urgent messages still pass on the second connection.
    Stuck {
        to: Origin,
    },
    /// The connection is broken, but the dialing process has not noticed that yet.
    Broken,
}

impl World {
    /// Returns whether a link is stuck behind a message that was dropped.
    pub(crate) fn has_stuck_link(&self) -> bool {
        self.links.values().any(|link| matches!(link.state, State::Stuck { .. }))
    }

    pub(super) fn set_peer(&mut self, host: usize, peer: NodeId, target: String) {
        self.host_named(&target).inspect(|to| self.check_link(host, *to));
        let dial = self.links.get(&(host, peer)).map_or(0, |link| link.dial) + 1;
        let link = Link { target, state: State::Dialing, dial, hello_us: 0 };
        let was_up = self.links.insert((host, peer), link).is_some_and(|link| link.is_up());
        let life = self.hosts[host].life;

        if was_up {
            self.plan_event(
                0,
                Event::Arrive {
                    host,
                    life: Some(life),
                    input: Input::Replica(replica::Input::LinkDown(peer)),
                },
            );
        }
        self.plan_event(1, Event::Dial { host, life, peer });
    }

    /// Returns the servers that a machine keeps links to.
    #[cfg(test)]
    pub(crate) fn peers_of(&self, host: usize) -> BTreeSet<NodeId> {
        self.links.keys().filter(|(from, _)| *from == host).map(|(_, peer)| *peer).collect()
    }

    pub(super) fn dial(&mut self, host: usize, life: u32, peer: NodeId) {
        if self.hosts[host].life != life {
            return;
        }
        let Some(link) = self.links.get(&(host, peer)) else { return };
        if !matches!(link.state, State::Dialing) {
            return;
        }
        match self.accepts(host, peer, &link.target) {
            Some(to) => {
                let round_trip_us = self.network.round_trip_us((host, to.host));
                let link = self.links.get_mut(&(host, peer)).expect("it was there");
                link.hello_us = self.now_us + round_trip_us;
                link.state = State::Up { to, last_us: link.hello_us };

                self.plan_event(round_trip_us, Event::Hello { host, peer });
                let input = Input::Replica(replica::Input::LinkUp(peer));
                self.plan_event(round_trip_us, Event::Arrive { host, life: Some(life), input });

                let from = self.hosts[host].identity.expect("a process that dials has an identity");
                let format = self.hosts[host].latest_format;
                let input = Input::Replica(replica::Input::PeerLinked(from, format));
                let host = to.host;
                let life = Some(to.life);
                self.plan_event(round_trip_us, Event::Arrive { host, life, input });
            }
            None => {
                self.tell_named(host, peer);
                self.tell_refused(host, peer);
                self.tell_answer(host, peer);
                let (least, most) = REDIAL_US;
                let after_us = least + self.prng.below(most - least);
                self.plan_event(after_us, Event::Dial { host, life, peer });
            }
        }
    }

    /// Handles the arrival of a handshake. An acceptor closes a peer's existing link when a new handshake of that peer arrives (`rpc::peer::acceptor`). So a late handshake from an ended process closes the link of its successor.
    pub(super) fn hello_arrives(&mut self, host: usize, peer: NodeId) {
        if let Some(&Link { state: State::Up { to, .. }, hello_us, .. }) =
            self.links.get(&(host, peer))
            && hello_us < self.now_us
        {
            self.say(|| {
                format!("a late hello of n{} closes its link to n{}", host + 1, to.host + 1)
            });
            let after_us = self.network.round_trip_us((host, to.host)) / 2;
            self.break_link(host, peer, after_us);
        }
    }

    /// Reports "connection refused" to `host` if no server runs on the dialed machine. In some runs, a partition also acts as a firewall that refuses connections.
    fn tell_refused(&mut self, host: usize, peer: NodeId) {
        let Some(to) = self.host_named(&self.links[&(host, peer)].target) else { return };
        let is_refused = match self.network.connects((host, to)) {
            true => self.hosts[to].server().is_none(),
            false => self.plan.seed % 4 == 2,
        };
        if is_refused {
            let after_us = self.network.round_trip_us((host, to));
            let life = self.hosts[host].life;
            let input = Input::Replica(replica::Input::DialRefused(peer));
            self.plan_event(after_us, Event::Arrive { host, life: Some(life), input });
        }
    }

    /// Reports to `host` that a running server has rejected its handshake. If the two belong to different clusters, that server is notified of the dial. If its cluster was forced from the dialer's, the response fences the dialer.
    fn tell_answer(&mut self, host: usize, peer: NodeId) {
        let Some(to) = self.host_named(&self.links[&(host, peer)].target) else { return };
        let (Some(dialer), Some(acceptor)) = (self.hosts[host].server(), self.hosts[to].server())
        else {
            return;
        };

        if !self.network.connects((host, to)) || self.hosts[to].stalled_until_us > self.now_us {
            return;
        }

        let mut answer = replica::Input::DialFailed(peer);
        let mut foreign = None;
        if let Some(cluster) = dialer.cluster().filter(|it| Some(*it) != acceptor.cluster()) {
            let name = self.hosts[host].addr().ip();
            let dial = ForeignDial { cluster, from: dialer.id, to: peer, host: name.to_string() };
            if let Some((predecessor, ours)) =
                acceptor.service.replica().predecessor_for(&dial).zip(acceptor.cluster())
            {
                answer = replica::Input::Superseded(peer, Successor { cluster: ours, predecessor });
            }
            foreign = Some((to, replica::Input::ForeignDial(dial)));
        }

        let after_us = self.network.round_trip_us((host, to));
        for (host, input) in foreign.into_iter().chain([(host, answer)]) {
            let life = Some(self.hosts[host].life);
            let input = Input::Replica(input);
            self.plan_event(after_us, Event::Arrive { host, life, input });
        }
    }

    /// Notifies `peer`, if it has no cluster yet, that the cluster of `host` tried to connect to it.
    fn tell_named(&mut self, host: usize, peer: NodeId) {
        let Some(to) = self.host_named(&self.links[&(host, peer)].target) else { return };
        let server = self.hosts[to].server();
        let is_named = server.is_some_and(|it| it.id == peer && it.cluster().is_none());
        let cluster = self.hosts[host].server().and_then(|server| server.cluster());
        if let Some(cluster) = cluster.filter(|_| is_named && self.network.connects((host, to))) {
            let after_us = self.network.delay_us();
            let life = Some(self.hosts[to].life);
            let input = Input::Replica(replica::Input::NamedBy(cluster));
            self.plan_event(after_us, Event::Arrive { host: to, life, input });
        }
    }

    /// Returns the process that would accept a link from `host` to `peer`. It must be reachable, not paused, have the id `peer`, and be in the same cluster.
    fn accepts(&self, host: usize, peer: NodeId, target: &str) -> Option<Origin> {
        let to = self.host_named(target)?;
        let server = self.hosts[to].server()?;
        let ours = self.hosts[host].server()?.cluster()?;
        let agrees = server.id == peer && server.cluster() == Some(ours);
        let is_responsive = self.hosts[to].stalled_until_us <= self.now_us;
        let origin = Origin { host: to, life: self.hosts[to].life };
        (agrees && is_responsive && self.network.connects((host, to))).then_some(origin)
    }

    pub(super) fn link_ends(&mut self, host: usize, life: u32, peer: NodeId, dial: u32) {
        let Some(link) = self.links.get_mut(&(host, peer)) else { return };
        if self.hosts[host].life != life || link.dial != dial {
            return;
        }
        link.state = State::Dialing;
        link.dial += 1;
        self.plan_event(
            0,
            Event::Arrive {
                host,
                life: Some(life),
                input: Input::Replica(replica::Input::LinkDown(peer)),
            },
        );
        self.plan_event(1, Event::Dial { host, life, peer });
    }

    /// Sends a message over a link. It is lost if the link is not up.
    pub(super) fn send(&mut self, host: usize, peer: NodeId, bytes: Bytes, kind: Kind) {
        let Some(link) = self.links.get(&(host, peer)) else { return };
        let (to, last_us) = match link.state {
            State::Up { to, last_us } => (to, last_us),
            State::Stuck { to } if kind == Kind::Urgent => (to, u64::MAX),
            State::Dialing | State::Stuck { .. } | State::Broken => return,
        };

        self.trace.note_bytes(&bytes);
        if self.network.breaks_frame()
            || !self.network.is_open((host, to.host))
            || self.hosts[to.host].life != to.life
        {
            let after_us = self.prng.below(NOTICE_US);
            return self.break_link(host, peer, after_us);
        }

        let path = (host, to.host);
        if self.network.drops(path, bytes.len()) {
            self.watch.counts.add(Seen::DroppedLarge);
            self.break_link(host, peer, SILENT_US);
            self.links.entry((host, peer)).and_modify(|link| link.state = State::Stuck { to });
            return;
        }

        let transmit_us = self.network.transmit_us(path, bytes.len());
        let deliveries = match kind {
            Kind::Ordered => vec![self.network.message(bytes)],
            Kind::Consensus | Kind::Urgent | Kind::Proposal => {
                self.network.consensus_message(bytes)
            }
        };

        let from = self.hosts[host].server().map(|server| server.id);
        let from = from.expect("only a running process sends");
        for delivery in deliveries {
            let mut at_us = self.now_us + delivery.after_us + self.network.distance_us(path);
            let overtakes =
                kind == Kind::Urgent && !self.lacks_second_links && last_us > at_us + BUSY_US;
            if !delivery.is_loose && !overtakes {
                at_us = at_us.max(last_us + 1);
                for since_us in (RECEIVING_US..transmit_us).step_by(RECEIVING_US as usize) {
                    let input = Input::Replica(replica::Input::Receiving(from, since_us / 1_000));
                    let event = Event::Arrive { host: to.host, life: Some(to.life), input };
                    self.queue.push(at_us + since_us, event);
                }
                at_us += transmit_us;
                let link = self.links.get_mut(&(host, peer)).expect("it is up");
                link.state = State::Up { to, last_us: at_us };
            }

            let input = Input::Replica(replica::Input::Message(from, delivery.bytes));
            self.queue.push(at_us, Event::Arrive { host: to.host, life: Some(to.life), input });
        }
    }

    /// Breaks a link. The dialing process notices that after `after_us`.
    pub(crate) fn break_link(&mut self, host: usize, peer: NodeId, after_us: u64) {
        let life = self.hosts[host].life;
        let link = self.links.get_mut(&(host, peer)).expect("only a link breaks");
        link.state = State::Broken;
        let dial = link.dial;
        self.plan_event(after_us, Event::LinkEnds { host, life, peer, dial });
    }

    /// Removes the links of a process that has ended, and breaks the links to it. Its peers notice that either at once, as if its kernel had closed the connections, or only after a delay, as if the machine had gone silent.
    pub(super) fn forget_links(&mut self, host: usize) {
        let ended = self.links.extract_if(.., |(from, _), _| *from == host);
        let last_us = |(_, link): (_, Link)| match link.state {
            State::Up { last_us, .. } => last_us,
            State::Dialing | State::Stuck { .. } | State::Broken => 0,
        };
        // Peers see the connections close only after the last message in flight has arrived.
        let sent_us = ended.map(last_us).max().unwrap_or(0).saturating_sub(self.now_us);
        let to_it = |link: &Link| matches!(link.state, State::Up { to, .. } | State::Stuck { to } if to.host == host);
        let broken: Vec<(usize, NodeId)> =
            self.links.iter().filter(|(_, link)| to_it(link)).map(|(key, _)| *key).collect();

        let closes = self.sessions.phase != Phase::Active || self.prng.below(2) == 0;
        for (from, peer) in broken {
            let closed_us = sent_us + self.network.round_trip_us((host, from)) / 2;
            let after_us = if closes { closed_us } else { self.prng.below(NOTICE_US) };
            self.break_link(from, peer, after_us);
        }
    }

    pub(super) fn send_packet(&mut self, host: usize, to: String, bytes: Bytes) {
        self.trace.note_bytes(&bytes);
        let Some(to) = self.host_at(&to) else { return };
        for delivery in self.network.datagram((host, to), bytes) {
            let from = self.hosts[host].addr().to_string();
            let input = Input::Replica(replica::Input::Packet(from, delivery.bytes));
            let after_us = delivery.after_us + self.network.distance_us((host, to));
            self.plan_event(after_us, Event::Arrive { host: to, life: None, input });
        }
    }

    pub(super) fn push_pull(&mut self, host: usize, addr: String, bytes: Bytes) {
        let origin = Origin { host, life: self.hosts[host].life };
        let reached = self.host_at(&addr).filter(|to| self.network.connects((host, *to)));
        let from = self.hosts[host].addr().to_string();
        let cluster = |at: usize| self.hosts[at].server()?.cluster();
        let is_foreign =
            reached.and_then(cluster).zip(cluster(host)).is_some_and(|it| it.0 != it.1);
        let listens = |at: &usize| {
            let Host { process, announcement, .. } = &self.hosts[*at];
            matches!(process, Process::Running(_) | Process::Asking(_)) || announcement.is_some()
        };

        match reached.filter(listens) {
            // A server of another cluster rejects gossip, and responds only to requests for its state.
            Some(to) if is_foreign && !StateRequest::is_in(&bytes) => {
                let after_us = 2 * self.network.round_trip_us((host, to));
                let input = Input::Replica(replica::Input::PushPullReply(addr, None));
                self.plan_event(after_us, Event::Arrive { host, life: Some(origin.life), input });
            }
            Some(to) => {
                // The connection and the handshake take two round trips before the request travels, which makes five one-way trips.
                let after_us = self.network.delay_us() + 5 * self.network.distance_us((host, to));
                let input = Input::PushPull { from, origin, bytes };
                self.plan_event(after_us, Event::Arrive { host: to, life: None, input });
            }
            None => {
                let input = Input::Replica(replica::Input::PushPullReply(addr, None));
                let life = Some(origin.life);
                self.plan_event(PUSH_PULL_TIMEOUT_US, Event::Arrive { host, life, input });
            }
        }
    }

    pub(super) fn push_pull_reply(&mut self, host: usize, to: Origin, reply: Option<Bytes>) {
        if to == Origin::NOWHERE {
            return;
        }
        self.answers_asking(to.host);
        let after_us = self.network.delay_us() + self.network.distance_us((host, to.host));
        let reply = reply.filter(|_| self.network.is_open((host, to.host)));
        let input = Input::Replica(replica::Input::PushPullReply(
            self.hosts[host].addr().to_string(),
            reply,
        ));
        self.plan_event(after_us, Event::Arrive { host: to.host, life: Some(to.life), input });
    }

    /// Resolves the seeds of a machine, which are normally all machines, and the addresses in `members`. In half of the runs, the first process of each machine gets only two seeds. Later processes need more, because those two machines may have lost their volumes.
    pub(super) fn resolve(&mut self, host: usize, members: &[String]) {
        let is_first_life = self.hosts[host].life == FIRST_LIFE;
        let knows_few = self.plan.seed % 2 == 1 && is_first_life && !self.plan.is_managed();
        let seeds = if knows_few { FEW_SEEDS } else { usize::MAX };

        let is_seed = |seed: &&Host| {
            self.hosts[host].seeded.as_ref().is_none_or(|seeds| seeds.contains(&seed.number))
        };
        let is_known = |it: &&Host| !it.is_retired && it.unresolved_until_us <= self.now_us;
        let is_listed = |it: &&Host| it.copy_of.is_some() == self.hosts[host].copy_of.is_some();
        let machines = self.hosts.iter().filter(is_known).filter(is_listed).filter(is_seed);
        let mut addrs: BTreeSet<_> = machines.take(seeds).map(Host::addr).collect();
        let names = members.iter().chain(&self.hosts[host].seeds);
        let named = names.filter_map(|name| self.host_named(name));
        addrs.extend(named.map(|member| self.hosts[member].addr()));

        // A server removes its own address from its seeds only if it recognizes that address. If its name resolves to a loopback address, it contacts itself as a seed.
        if self.hosts[host].sees_own_address {
            addrs.remove(&self.hosts[host].addr());
        }

        let resolved = addrs.iter().map(|addr| vec![addr.to_string()]).collect();
        let input = Input::Replica(replica::Input::Seeds(
            match self.now_us < self.hosts[host].unresolved_until_us {
                true => Seeds::pending(),
                false => Seeds { resolved, unresolved: Vec::new() },
            },
        ));
        let life = Some(self.hosts[host].life);
        let after_us = self.network.delay_us();
        self.plan_event(after_us, Event::Arrive { host, life, input });
    }

    /// Resolves host names for a replica, which needs their IP addresses to compare peer addresses.
    pub(super) fn look_up(&mut self, host: usize, addrs: Vec<String>) {
        let resolve = |addr: String| {
            let found = self.host_at(&addr).map(|at| self.hosts[at].addr());
            (addr, Vec::from_iter(found))
        };
        let input =
            Input::Replica(replica::Input::Addresses(addrs.into_iter().map(resolve).collect()));
        let after_us = self.network.delay_us();
        self.plan_event(after_us, Event::Arrive { host, life: Some(self.hosts[host].life), input });
    }

    fn host_named(&self, target: &str) -> Option<usize> {
        let name = target.split('.').next()?;
        let number: usize = name.strip_prefix('n')?.parse().ok()?;
        self.hosts.get(number.checked_sub(1)?).map(|host| host.number)
    }

    /// Returns the machine that currently has the socket address or peer address `target`.
    pub(super) fn host_at(&self, target: &str) -> Option<usize> {
        let Ok(addr) = target.parse() else {
            return self.host_named(target).filter(|at| self.hosts[*at].is_called(target));
        };
        let at = Host::number_at(addr)?;
        self.hosts.get(at).filter(|host| host.addr() == addr).map(|host| host.number)
    }
}

impl Link {
    fn is_up(&self) -> bool {
        matches!(self.state, State::Up { .. } | State::Stuck { .. })
    }
}
