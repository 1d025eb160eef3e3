//! Encrypts and authenticates gossip packets, and rejects replayed ones.
//!
//! ```text
//!  0       12       20      28                    -16
//!  +-------+--------+-------+---------------------+-----+
//!  | nonce | series | time  | packet              | tag |     AES-256-GCM
//!  +-------+--------+-------+---------------------+-----+
//!  random   \------------ encrypted -------------/
//! ```
//!
//! A series is a run of packets from one sender, identified by a random number. The time is the
//! sender's clock in µs, and strictly increases within a series. A receiver drops a packet that is
//! not newer than the last one of its series, or that is more than five minutes from its own clock.
//! So an attacker can replay a recorded packet only for five minutes, and only to a server that has
//! received no later one. Even then, gossip ignores its outdated updates.
//!
//! A sender begins a new series when it starts, and when its clock is set back. Receivers remember
//! where the old series ended, so its packets stay invalid when the clocks reach their time again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::aead::{Aad, NONCE_LEN, Nonce};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use thiserror::Error;

use crate::rpc::tls::KeyRing;

/// The number of bytes that encryption adds to a packet: the nonce, the header and the tag.
pub(super) const OVERHEAD_BYTES: usize = NONCE_LEN + HEADER_BYTES + 16;
const HEADER_BYTES: usize = 16;

/// The largest tolerated difference between the clocks of two servers, in µs.
const MAX_SKEW_US: u64 = 300_000_000;
/// How far the timestamps of sent packets may be ahead of this server's clock, in µs. They must
/// keep increasing, or receivers drop the packets as replays. If the clock is set back by more than
/// this, the server picks a new random sender id, under which its timestamps can follow the clock
/// again.
const MAX_LEAD_US: u64 = 1_000_000;
/// The most series (runs of increasing timestamps, usually one per start of a sender) that a
/// receiver remembers. At this limit, it forgets the one with the oldest last timestamp.
const MAX_SERIES: usize = 4096;

/// Detects replayed gossip packets. Each packet carries a random sender id, called its series, and
/// a timestamp that must increase from one packet of that series to the next. A server picks a new
/// series when it starts, and when its clock is set back.
#[derive(Debug, Default)]
pub(super) struct PacketReplayGuard {
    /// The random sender id and the timestamp of the last packet sent. The next packet under that
    /// id needs a later timestamp, or receivers would drop it as a replay.
    sent: Cell<Option<(u64, u64)>>,
    /// The newest timestamp received under each sender id. A packet whose timestamp is not newer is
    /// dropped as a replay.
    received: RefCell<BTreeMap<u64, u64>>,
}

/// The reason why a packet is dropped.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(super) enum OpenError {
    #[error("no gossip key of this server decrypts it")]
    NoMatchingKey,
    #[error("the clocks of the servers differ by {0} s; set them, for example with NTP")]
    Skew(u64),
    /// The packet is a replay, or the network has reordered it.
    #[error("a later packet of its sender came before")]
    Replayed,
}

/// Encrypts a gossip packet with the first key in `ring`. Adds a random sender id and an increasing
/// timestamp first, by which the receiver detects replays.
pub(super) fn seal(ring: &KeyRing, replay_guard: &PacketReplayGuard, packet: &[u8]) -> Vec<u8> {
    let nonce: [u8; NONCE_LEN] = random();
    let (series, timestamp) = replay_guard.next(now_us());
    let mut sealed = Vec::with_capacity(packet.len() + OVERHEAD_BYTES);
    sealed.extend(series.to_le_bytes());
    sealed.extend(timestamp.to_le_bytes());
    sealed.extend(packet);
    ring.keys()[0]
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed)
        .expect("a packet is short");
    sealed.splice(..0, nonce);
    sealed
}

/// Decrypts a received gossip packet with any key in `ring`, and checks that it is not a replay.
///
/// # Errors
/// When no key decrypts it, its timestamp is not newer than that of its sender's previous packet,
/// or its timestamp is too far from this server's clock.
pub(super) fn open(
    ring: &KeyRing,
    replay_guard: &PacketReplayGuard,
    sealed: &[u8],
) -> Result<Vec<u8>, OpenError> {
    let (nonce, sealed) = sealed.split_first_chunk().ok_or(OpenError::NoMatchingKey)?;
    for key in ring.keys() {
        let mut bytes = sealed.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let Ok(opened) = key.open_in_place(nonce, Aad::empty(), &mut bytes) else { continue };
        let (series, rest) = opened.split_first_chunk().ok_or(OpenError::NoMatchingKey)?;
        let (timestamp, packet) = rest.split_first_chunk().ok_or(OpenError::NoMatchingKey)?;
        let series = u64::from_le_bytes(*series);
        let timestamp = u64::from_le_bytes(*timestamp);
        replay_guard.check(series, timestamp, now_us())?;
        return Ok(packet.to_vec());
    }
    Err(OpenError::NoMatchingKey)
}

impl PacketReplayGuard {
    /// Returns the sender id and the timestamp for the next packet. Receivers drop a packet as a
    /// replay unless the timestamp increases under its id. So a new random id is chosen if the
    /// clock was set far back.
    fn next(&self, now_us: u64) -> (u64, u64) {
        let next = match self.sent.get() {
            Some((series, last)) if last.saturating_sub(now_us) <= MAX_LEAD_US => {
                (series, now_us.max(last + 1))
            }
            _ => (u64::from_le_bytes(random()), now_us),
        };
        self.sent.set(Some(next));
        next
    }

    /// Checks that a received packet is not a replay, and records its timestamp under its sender
    /// id, `series`. Fails if the timestamp is too far from `now_us`, or not newer than the last
    /// one under that id.
    fn check(&self, series: u64, timestamp: u64, now_us: u64) -> Result<(), OpenError> {
        let skew_us = timestamp.abs_diff(now_us);
        if skew_us > MAX_SKEW_US {
            return Err(OpenError::Skew(skew_us / 1_000_000));
        }
        let mut received = self.received.borrow_mut();
        if received.get(&series).is_some_and(|last| timestamp <= *last) {
            return Err(OpenError::Replayed);
        }
        if received.len() == MAX_SERIES && !received.contains_key(&series) {
            let oldest = received.values().min().copied();
            received.retain(|_, last| Some(*last) != oldest);
        }
        received.insert(series, timestamp);
        Ok(())
    }
}

fn random<const BYTES: usize>() -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).expect("the system has randomness");
    bytes
}

fn now_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD as BASE64;

    use super::*;

    const A: u64 = 1;
    const SECOND_US: u64 = 1_000_000;

    fn ring(keys: &[u8]) -> KeyRing {
        let lines = keys.iter().map(|key| BASE64.encode([*key; 32]));
        KeyRing::parse(lines.collect::<Vec<_>>().join("\n").as_bytes()).expect("valid keys")
    }

    #[test]
    fn a_packet_opens_once_and_only_unchanged() {
        let ring = ring(&[1]);
        let sender = PacketReplayGuard::default();
        let receiver = PacketReplayGuard::default();
        let sealed = seal(&ring, &sender, b"ping");
        assert_eq!(sealed.len(), 4 + OVERHEAD_BYTES);
        assert!(!sealed.windows(4).any(|part| part == b"ping"));
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!(
                open(&ring, &receiver, &changed),
                Err(OpenError::NoMatchingKey),
                "byte {at}"
            );
            assert_eq!(
                open(&ring, &receiver, &sealed[..at]),
                Err(OpenError::NoMatchingKey),
                "{at} bytes"
            );
        }
        assert_eq!(open(&ring, &receiver, &sealed), Ok(b"ping".to_vec()));
        assert_eq!(open(&ring, &receiver, &sealed), Err(OpenError::Replayed));
        assert_eq!(open(&ring, &receiver, &seal(&ring, &sender, b"pong")), Ok(b"pong".to_vec()));
    }

    #[test]
    fn keys_are_rotated_in_three_steps() {
        let steps = [ring(&[1]), ring(&[1, 2]), ring(&[2, 1]), ring(&[2])];
        for adjacent_steps in steps.windows(2) {
            for (from, to) in [(0, 1), (1, 0)] {
                let sealed = seal(&adjacent_steps[from], &PacketReplayGuard::default(), b"x");
                assert!(open(&adjacent_steps[to], &PacketReplayGuard::default(), &sealed).is_ok());
            }
        }
        let sealed = seal(&steps[0], &PacketReplayGuard::default(), b"x");
        assert_eq!(
            open(&steps[3], &PacketReplayGuard::default(), &sealed),
            Err(OpenError::NoMatchingKey)
        );
    }

    #[test]
    fn an_old_packet_is_rejected_even_after_a_restart() {
        let now_us = 10 * MAX_SKEW_US;
        let restarted = PacketReplayGuard::default();
        assert_eq!(restarted.check(A, now_us - MAX_SKEW_US - 1, now_us), Err(OpenError::Skew(300)));
        assert_eq!(restarted.check(A, now_us - MAX_SKEW_US, now_us), Ok(()));
    }

    #[test]
    fn gossip_resumes_after_clocks_are_set_back_and_no_packet_is_accepted_twice() {
        // The seconds by which the clocks of sender and receiver are ahead before the correction.
        for ahead in [(1, 1), (10, 10), (299, 299), (301, 301), (3600, 3600), (290, 0), (400, 200)]
        {
            let sender = PacketReplayGuard::default();
            let receiver = PacketReplayGuard::default();
            let mut recorded = Vec::new();
            for second in 0..20 {
                let ahead = if second < 10 { ahead } else { (0, 0) };
                let (series, timestamp) = sender.next((second + ahead.0) * SECOND_US);
                let now_us = (second + ahead.1) * SECOND_US;
                assert_eq!(receiver.check(series, timestamp, now_us), Ok(()), "second {second}");
                recorded.push((series, timestamp));
            }
            for (series, timestamp) in recorded {
                assert_eq!(receiver.check(series, timestamp, timestamp), Err(OpenError::Replayed));
            }
        }
    }

    #[test]
    fn timestamps_rise_within_a_series() {
        let replay_guard = PacketReplayGuard::default();
        let sent = [5, 5, 1, 9].map(|now_us| replay_guard.next(now_us));
        assert_eq!(sent, [5, 6, 7, 9].map(|timestamp| (sent[0].0, timestamp)));
    }

    #[test]
    fn only_the_newest_series_are_remembered() {
        let receiver = PacketReplayGuard::default();
        for series in 0..=MAX_SERIES as u64 {
            assert_eq!(receiver.check(series, series, 0), Ok(()));
        }
        assert!(receiver.received.borrow().keys().copied().eq(1..=MAX_SERIES as u64));
    }

    #[test]
    fn a_file_without_valid_keys_is_explained() {
        for text in ["", "abc", "AAAA", "\u{fffd}"] {
            let problem = KeyRing::parse(text.as_bytes()).expect_err(text);
            assert!(problem.contains("head -c 32"), "{problem}");
        }
    }
}
