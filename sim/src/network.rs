//! The network between machines: it delays, loses, duplicates, reorders and corrupts messages.
//!
//! All of this happens to datagrams. Peer links are connections, as in the real transport: because of TCP and the checksums of frames, messages arrive complete and in order, until a connection breaks and loses the messages in flight. With [`Fault::Duplication`], [`Fault::Reordering`] and [`Fault::Loss`], Raft messages get weaker guarantees than that, because Raft must tolerate any network (Raft §5).

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};

use super::plan::{Fault, Plan};
use super::speeds::Speeds;
use mokv::prng::Prng;

/// One direction between two machines: the ids of the sender and the receiver.
pub(super) type Path = (usize, usize);

/// The odds that an enabled fault hits a message: one in this many.
const ONE_IN: u64 = 30;
/// The factor by which the delay of one random message in a thousand is multiplied.
const SLOW_FACTOR: u64 = 40;
/// The longest delay of a slow message, in µs.
const MAX_DELAY_US: u64 = 1_500_000;

/// The largest message that passes a path which drops full-size packets (an MTU black hole). It is far below a real MTU, because simulated values are small.
const PACKET_BYTES: usize = 400;

/// The speed of a path, as set by a scripted scenario. Unlike a plan's [`Speeds`], it does not scale up the size of keys and values.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathSpeed {
    pub(super) round_trip_us: u64,
    /// The bandwidth of the path. 0 means no limit.
    pub(super) bytes_per_ms: u64,
}

/// The paths between all machines.
#[derive(Debug)]
pub(super) struct Network {
    prng: Prng,
    latency_us: (u64, u64),
    speeds: Speeds,
    /// The paths whose speed overrides `speeds`.
    path_speeds: BTreeMap<Path, PathSpeed>,
    loses: bool,
    repeats: bool,
    reorders: bool,
    corrupts: bool,
    /// Paths that deliver nothing.
    blocked: BTreeSet<Path>,
    /// Paths that drop full-size packets.
    narrow: BTreeSet<Path>,
    /// True in the liveness phase, in which no message is lost, duplicated, reordered, corrupted or slowed at random. Blocked paths stay blocked.
    is_calm: bool,
}

/// A message that will arrive at its receiver.
#[derive(Debug)]
pub(super) struct Delivery {
    /// The time until the message arrives.
    pub(super) after_us: u64,
    pub(super) bytes: Bytes,
    /// True if this message may overtake earlier messages on its path.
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

    /// Stops the random faults of single messages. Blocked paths stay blocked.
    pub(super) fn calm(&mut self) {
        self.is_calm = true;
    }

    /// Resumes the random faults of single messages that the plan enables.
    pub(super) fn stir(&mut self) {
        self.is_calm = false;
    }

    /// Sets the extra round-trip time between all machines.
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

    /// Returns the fixed one-way latency of a path, which is added to the random delay of each message.
    pub(super) fn distance_us(&self, path: Path) -> u64 {
        match self.path_speeds.get(&path) {
            Some(speed) => speed.round_trip_us / 2,
            None => self.speeds.between(path).round_trip_us / 2,
        }
    }

    /// Returns the time that sending `len_bytes` takes at the bandwidth of a path.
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
        let copies = if self.strikes(self.repeats) { 2 } else { 1 };
        (0..copies).map(|_| self.loose(bytes.clone())).collect()
    }

    /// Sends a Raft message over an open link, which may lose, reorder or duplicate it. Returns the copies that will arrive.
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

    /// Draws whether a frame on a link is corrupted. The receiver would detect that by the checksum and close the connection, so the caller breaks the link.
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
