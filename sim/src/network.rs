//! The network between machines: it delays, loses, duplicates, reorders and corrupts messages.
//!
//! All of this happens to datagrams. Peer links are connections, as in the real transport: because
//! of TCP and the checksums of frames, messages arrive complete and in order, until a connection
//! breaks and loses the messages in flight. With [`FaultKind::Duplication`],
//! [`FaultKind::Reordering`] and [`FaultKind::Loss`], Raft messages get weaker guarantees than
//! that, because Raft must tolerate any network (Raft §5).

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};

use super::plan::{FaultKind, RunPlan};
use super::speeds::MachineSpeeds;
use mokv::prng::Prng;

/// One direction between two machines: the ids of the sender and the receiver.
pub(super) type NetworkPath = (usize, usize);

/// The odds that an enabled fault hits a message: one in this many.
const FAULT_ONE_IN: u64 = 30;
/// The factor by which the delay of one random message in a thousand is multiplied.
const SLOW_FACTOR: u64 = 40;
/// The longest delay of a slow message, in µs.
const MAX_DELAY_US: u64 = 1_500_000;

/// The largest message that passes a path which drops full-size packets (an MTU black hole). It is
/// far below a real MTU, because simulated values are small.
const MAX_SMALL_MESSAGE_BYTES: usize = 400;

/// The speed of a path, as set by a scripted scenario. Unlike a plan's [`MachineSpeeds`], it does
/// not scale up the size of keys and values.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathSpeed {
    pub(super) round_trip_us: u64,
    /// The bandwidth of the path. 0 means no limit.
    pub(super) bytes_per_ms: u64,
}

/// The paths between all machines.
#[derive(Debug)]
pub(super) struct SimNetwork {
    prng: Prng,
    latency_us: (u64, u64),
    speeds: MachineSpeeds,
    /// The paths whose speed overrides `speeds`.
    path_speeds: BTreeMap<NetworkPath, PathSpeed>,
    has_loss: bool,
    has_duplication: bool,
    has_reordering: bool,
    has_corruption: bool,
    /// Paths that deliver nothing.
    blocked: BTreeSet<NetworkPath>,
    /// Paths that drop full-size packets.
    black_holes: BTreeSet<NetworkPath>,
    /// True in the liveness phase, in which no message is lost, duplicated, reordered, corrupted or
    /// slowed at random. Blocked paths stay blocked.
    are_faults_suspended: bool,
}

/// A message that will arrive at its receiver.
#[derive(Debug)]
pub(super) struct MessageDelivery {
    /// The time until the message arrives.
    pub(super) after_us: u64,
    pub(super) bytes: Bytes,
    /// True if this message may overtake earlier messages on its path.
    pub(super) may_overtake: bool,
}

impl SimNetwork {
    pub(super) fn new(plan: &RunPlan) -> SimNetwork {
        SimNetwork {
            prng: Prng::new(plan.seed ^ 0x6e65_7477),
            latency_us: plan.latency_us,
            speeds: plan.speeds,
            path_speeds: BTreeMap::new(),
            has_loss: plan.has(FaultKind::Loss),
            has_duplication: plan.has(FaultKind::Duplication),
            has_reordering: plan.has(FaultKind::Reordering),
            has_corruption: plan.has(FaultKind::Corruption),
            blocked: BTreeSet::new(),
            black_holes: BTreeSet::new(),
            are_faults_suspended: false,
        }
    }

    /// Stops the random faults of single messages. Blocked paths stay blocked.
    pub(super) fn suspend_faults(&mut self) {
        self.are_faults_suspended = true;
    }

    /// Resumes the random faults of single messages that the plan enables.
    pub(super) fn resume_faults(&mut self) {
        self.are_faults_suspended = false;
    }

    /// Sets the extra round-trip time between all machines.
    #[cfg(test)]
    pub(super) fn set_round_trip(&mut self, round_trip_us: u64) {
        self.speeds = MachineSpeeds { hosts: u64::MAX, round_trip_us, ..self.speeds };
    }

    /// Changes the speed between two machines, in both directions.
    #[cfg(test)]
    pub(super) fn set_speed(&mut self, (from, to): NetworkPath, speed: PathSpeed) {
        self.path_speeds.extend([((from, to), speed), ((to, from), speed)]);
    }

    pub(super) fn block(&mut self, path: NetworkPath) {
        self.blocked.insert(path);
    }

    pub(super) fn unblock(&mut self, path: NetworkPath) {
        self.blocked.remove(&path);
        self.black_holes.remove(&path);
    }

    /// Makes a path drop full-size packets until it is unblocked.
    pub(super) fn add_black_hole(&mut self, path: NetworkPath) {
        self.black_holes.insert(path);
    }

    /// Returns whether a path drops a message of this size.
    pub(super) fn drops(&self, path: NetworkPath, len_bytes: usize) -> bool {
        len_bytes > MAX_SMALL_MESSAGE_BYTES && self.black_holes.contains(&path)
    }

    /// Unblocks all paths.
    pub(super) fn heal(&mut self) {
        self.blocked.clear();
        self.black_holes.clear();
    }

    pub(super) fn is_open(&self, path: NetworkPath) -> bool {
        !self.blocked.contains(&path)
    }

    /// Returns whether a connection can be established.
    pub(super) fn can_connect(&self, (from, to): NetworkPath) -> bool {
        self.is_open((from, to)) && self.is_open((to, from))
    }

    /// Draws the delay of a message.
    pub(super) fn delay_us(&mut self) -> u64 {
        let (min_us, max_us) = self.latency_us;
        let delay_us = min_us + self.prng.below(max_us - min_us + 1);
        let is_slow = !self.are_faults_suspended && self.prng.below(1_000) == 0;
        if is_slow { (delay_us * SLOW_FACTOR).min(MAX_DELAY_US) } else { delay_us }
    }

    /// Returns the fixed one-way latency of a path, which is added to the random delay of each
    /// message.
    pub(super) fn propagation_us(&self, path: NetworkPath) -> u64 {
        match self.path_speeds.get(&path) {
            Some(speed) => speed.round_trip_us / 2,
            None => self.speeds.of_path(path).round_trip_us / 2,
        }
    }

    /// Returns the time that sending `len_bytes` takes at the bandwidth of a path.
    pub(super) fn transmit_us(&self, path: NetworkPath, len_bytes: usize) -> u64 {
        match self.path_speeds.get(&path) {
            Some(speed) => (1_000 * len_bytes as u64).checked_div(speed.bytes_per_ms).unwrap_or(0),
            None => self.speeds.of_path(path).transmit_us(len_bytes),
        }
    }

    /// Draws the time of a round trip between two servers.
    pub(super) fn round_trip_us(&mut self, path: NetworkPath) -> u64 {
        self.delay_us() + self.delay_us() + 2 * self.propagation_us(path)
    }

    /// Sends a datagram. It may get lost, arrive twice, or be corrupted.
    pub(super) fn datagram(&mut self, path: NetworkPath, bytes: Bytes) -> Vec<MessageDelivery> {
        if !self.is_open(path) || self.draw_fault(self.has_loss) {
            return Vec::new();
        }
        let copies = if self.draw_fault(self.has_duplication) { 2 } else { 1 };
        (0..copies).map(|_| self.datagram_delivery(bytes.clone())).collect()
    }

    /// Sends a Raft message over an open link, which may lose, reorder or duplicate it. Returns the
    /// copies that will arrive.
    pub(super) fn consensus_message(&mut self, bytes: Bytes) -> Vec<MessageDelivery> {
        if self.draw_fault(self.has_loss) {
            return Vec::new();
        }

        let mut deliveries = vec![self.message(bytes.clone())];
        deliveries[0].may_overtake = self.draw_fault(self.has_reordering);

        if self.draw_fault(self.has_duplication) {
            let duplicate = self.message(bytes);
            deliveries.push(MessageDelivery {
                after_us: duplicate.after_us * (1 + self.prng.below(20)),
                may_overtake: true,
                ..duplicate
            });
        }

        deliveries
    }

    /// Sends a message over an open link.
    pub(super) fn message(&mut self, bytes: Bytes) -> MessageDelivery {
        MessageDelivery { after_us: self.delay_us(), bytes, may_overtake: false }
    }

    /// Draws whether a frame on a link is corrupted. The receiver would detect that by the checksum
    /// and close the connection, so the caller breaks the link.
    pub(super) fn draw_frame_corruption(&mut self) -> bool {
        self.draw_fault(self.has_corruption) && self.prng.below(10) == 0
    }

    fn datagram_delivery(&mut self, bytes: Bytes) -> MessageDelivery {
        let bytes = if self.draw_fault(self.has_corruption) { self.corrupt(&bytes) } else { bytes };
        MessageDelivery { after_us: self.delay_us(), bytes, may_overtake: true }
    }

    fn corrupt(&mut self, bytes: &Bytes) -> Bytes {
        let mut bytes = BytesMut::from(&bytes[..]);
        let position = self.prng.below(bytes.len() as u64) as usize;
        bytes[position] ^= 1 << self.prng.below(8);
        bytes.freeze()
    }

    fn draw_fault(&mut self, is_enabled: bool) -> bool {
        is_enabled && !self.are_faults_suspended && self.prng.below(FAULT_ONE_IN) == 0
    }
}
