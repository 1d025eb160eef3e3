//! The network between machines: it delays, loses, duplicates, reorders and corrupts messages.
//!
//! All of this happens to datagrams. Peer links are connections: messages arrive complete and in
//! order, because of TCP and the checksums of frames, until a connection breaks and loses the
//! messages in flight. The real transport guarantees this. With [`Fault::Duplication`],
//! [`Fault::Reordering`] and [`Fault::Loss`] Raft messages have weaker guarantees, because Raft
//! must tolerate any network (Raft §5).

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};

use super::plan::{Fault, Plan};
use super::speeds::Speeds;
use mokv::prng::Prng;

/// The sender and the receiver of a message, by host number.
pub(super) type Path = (usize, usize);

/// The odds that an enabled fault hits a message: one in this many.
const ONE_IN: u64 = 30;
/// The slowdown of a few random messages.
const SLOW_FACTOR: u64 = 40;
/// The longest delay of a slow message, in µs.
const MAX_DELAY_US: u64 = 1_500_000;

/// The largest message that passes a path which drops full-size packets. A few bytes stand for many.
const PACKET_BYTES: usize = 400;

/// The speed of a path that a scenario has set. Unlike those of a plan, it counts each byte as one.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathSpeed {
    pub(super) round_trip_us: u64,
    /// 0: no limit.
    pub(super) bytes_per_ms: u64,
}

/// The paths between all machines.
#[derive(Debug)]
pub(super) struct Network {
    prng: Prng,
    latency_us: (u64, u64),
    speeds: Speeds,
    /// The exceptions to `speeds`.
    path_speeds: BTreeMap<Path, PathSpeed>,
    loses: bool,
    repeats: bool,
    reorders: bool,
    corrupts: bool,
    /// Paths that deliver nothing.
    blocked: BTreeSet<Path>,
    /// Paths that drop full-size packets.
    narrow: BTreeSet<Path>,
    /// True if no faults happen except for blocked paths: in the liveness phase.
    is_calm: bool,
}

/// A message that will arrive.
#[derive(Debug)]
pub(super) struct Delivery {
    /// Its delay.
    pub(super) after_us: u64,
    pub(super) bytes: Bytes,
    /// True if it may overtake earlier messages.
    pub(super) is_loose: bool,
}

impl Network {
    pub(super) fn new(plan: &Plan) -> Network {
        Network {
            prng: Prng::new(plan.seed ^ 0x6e65_7477),
            latency_us: plan.latency_us,
            speeds: plan.speeds,
            path_speeds: BTreeMap::new(),
            loses: plan.has(Fault::Loss),
            repeats: plan.has(Fault::Duplication),
            reorders: plan.has(Fault::Reordering),
            corrupts: plan.has(Fault::Corruption),
            blocked: BTreeSet::new(),
            narrow: BTreeSet::new(),
            is_calm: false,
        }
    }

    /// Ends all faults except for blocked paths.
    pub(super) fn calm(&mut self) {
        self.is_calm = true;
    }

    /// Brings the faults of the plan back.
    pub(super) fn stir(&mut self) {
        self.is_calm = false;
    }

    /// Changes the distance between the machines.
    #[cfg(test)]
    pub(super) fn set_round_trip(&mut self, round_trip_us: u64) {
        self.speeds = Speeds { hosts: u64::MAX, round_trip_us, ..self.speeds };
    }

    /// Changes the speed between two machines, in both directions.
    #[cfg(test)]
    pub(super) fn set_speed(&mut self, (from, to): Path, speed: PathSpeed) {
        self.path_speeds.extend([((from, to), speed), ((to, from), speed)]);
    }

    pub(super) fn block(&mut self, path: Path) {
        self.blocked.insert(path);
    }

    pub(super) fn unblock(&mut self, path: Path) {
        self.blocked.remove(&path);
        self.narrow.remove(&path);
    }

    /// Makes a path drop full-size packets until it is unblocked.
    pub(super) fn narrow(&mut self, path: Path) {
        self.narrow.insert(path);
    }

    /// Returns whether a path drops a message of this size.
    pub(super) fn drops(&self, path: Path, len_bytes: usize) -> bool {
        len_bytes > PACKET_BYTES && self.narrow.contains(&path)
    }

    /// Unblocks all paths.
    pub(super) fn heal(&mut self) {
        self.blocked.clear();
        self.narrow.clear();
    }

    pub(super) fn is_open(&self, path: Path) -> bool {
        !self.blocked.contains(&path)
    }

    /// Returns whether a connection can be established.
    pub(super) fn connects(&self, (from, to): Path) -> bool {
        self.is_open((from, to)) && self.is_open((to, from))
    }

    /// Draws the delay of a message.
    pub(super) fn delay_us(&mut self) -> u64 {
        let (least, most) = self.latency_us;
        let delay_us = least + self.prng.below(most - least + 1);
        let is_slow = !self.is_calm && self.prng.below(1_000) == 0;
        if is_slow { (delay_us * SLOW_FACTOR).min(MAX_DELAY_US) } else { delay_us }
    }

    /// Returns the time that a message between two servers takes beyond its drawn delay.
    pub(super) fn distance_us(&self, path: Path) -> u64 {
        match self.path_speeds.get(&path) {
            Some(speed) => speed.round_trip_us / 2,
            None => self.speeds.between(path).round_trip_us / 2,
        }
    }

    /// Returns the time for which a message occupies its path.
    pub(super) fn transmit_us(&self, path: Path, len_bytes: usize) -> u64 {
        match self.path_speeds.get(&path) {
            Some(speed) => (1_000 * len_bytes as u64).checked_div(speed.bytes_per_ms).unwrap_or(0),
            None => self.speeds.between(path).transmit_us(len_bytes),
        }
    }

    /// Draws the time of a round trip between two servers.
    pub(super) fn round_trip_us(&mut self, path: Path) -> u64 {
        self.delay_us() + self.delay_us() + 2 * self.distance_us(path)
    }

    /// Sends a datagram. It may get lost, arrive twice, or be corrupted.
    pub(super) fn datagram(&mut self, path: Path, bytes: Bytes) -> Vec<Delivery> {
        if !self.is_open(path) || self.strikes(self.loses) {
            return Vec::new();
        }
        let copies = 1 + u64::from(self.strikes(self.repeats));
        (0..copies).map(|_| self.loose(bytes.clone())).collect()
    }

    /// Sends a Raft message over an open link. The result is empty if it is lost.
    pub(super) fn consensus_message(&mut self, bytes: Bytes) -> Vec<Delivery> {
        if self.strikes(self.loses) {
            return Vec::new();
        }
        let mut deliveries = vec![self.message(bytes.clone())];
        deliveries[0].is_loose = self.strikes(self.reorders);
        if self.strikes(self.repeats) {
            let again = self.message(bytes);
            deliveries.push(Delivery {
                after_us: again.after_us * (1 + self.prng.below(20)),
                is_loose: true,
                ..again
            });
        }
        deliveries
    }

    /// Sends a message over an open link.
    pub(super) fn message(&mut self, bytes: Bytes) -> Delivery {
        Delivery { after_us: self.delay_us(), bytes, is_loose: false }
    }

    /// Returns whether a frame on a link is corrupted. Its checksum reveals this: the link breaks.
    pub(super) fn breaks_frame(&mut self) -> bool {
        self.corrupts && self.strikes(true) && self.prng.below(10) == 0
    }

    fn loose(&mut self, bytes: Bytes) -> Delivery {
        let bytes = if self.strikes(self.corrupts) { self.corrupt(&bytes) } else { bytes };
        Delivery { after_us: self.delay_us(), bytes, is_loose: true }
    }

    fn corrupt(&mut self, bytes: &Bytes) -> Bytes {
        let mut bytes = BytesMut::from(&bytes[..]);
        let at = self.prng.below(bytes.len() as u64) as usize;
        bytes[at] ^= 1 << self.prng.below(8);
        bytes.freeze()
    }

    fn strikes(&mut self, is_on: bool) -> bool {
        is_on && !self.is_calm && self.prng.below(ONE_IN) == 0
    }
}
