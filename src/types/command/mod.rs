//! Defines the commands of the state machine, and their encoding as a batch in an entry's body.
//!
//! ```text
//!  +------+---------+-----------+---------+-----------+
//!  | kind | key len | value len | key ... | value ... |      repeated `count` times
//!  +------+---------+-----------+---------+-----------+
//!     u8      u16        u32
//!
//!  kind 1  sets a key            kind 4  compacts: the value is a revision, u64
//!  kind 2  deletes a key         kind 5  upgrades: the value is a format, u8
//!  kind 3  a transaction: the value is a `mokv.v1.TxnRequest`, which extends that of etcd
//!
//!  The values of lease commands are 64-bit numbers:
//!  kind 6  grants: id, seconds   kind 8  renews: any number of ids
//!  kind 7  revokes: id           kind 9  ticks: milliseconds
//!
//!  kind 10 changes users or roles: the value is an `AuthChange`
//!  kind 11 claims the key of a lock: the value is a `LockClaim`
//!  kind 12 withdraws a claim: the value is a `ClaimWithdrawal`
//!  kind 13 begins a forwarded batch: the value is its origin and its number, u64 each
//!  kind 14 upgrades like kind 5, to a format above 3
//!  kind 15 sets the quota of the prefix that is its key: the value is the limit, u64, or 0 for none
//!
//!  If 128 is added to the kind, the id of the command's user follows the value's length, u64.
//! ```
//!
//! The *format* is the version of the rules by which the store applies commands, and an *upgrade*
//! raises it. A *tick* logs the passage of time, by which leases expire. A *claim* records that a
//! `Lock` or `Campaign` call relies on a key. A *forwarded batch* holds commands that a follower
//! has passed to the leader; its *origin* identifies the follower's process.
//!
//! A leader logs kinds 3 and above only once all members support them. An upgrade is always the
//! first command of its entry, and its encoding is the same in all formats, so that an older server
//! can detect that it cannot apply the rest of the log.

mod reader;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use thiserror::Error;

use super::{
    AuthChange, ClaimWithdrawal, Entry, EntryBuilder, EntryKind, HEADER_BYTES, LockClaim,
    MAX_AUTH_CHANGE_BYTES, PrefixQuota, Revision, StoreFormat, UserId,
};
use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
pub use reader::{CommandIter, RawCommand, RawCommandIter, check_commands, inspect_commands};

/// A command that upgrades the store format has one of two kind bytes in the log: `UPGRADE` if the
/// new format is at most this one, and `FINALIZE` otherwise. Both decode to the same command.
const LAST_UPGRADE_FORMAT: StoreFormat = StoreFormat(3);

/// The maximum length of a key, in bytes. The minimum is one byte.
pub const MAX_KEY_BYTES: usize = 4 << 10;

/// The maximum length of a value, in bytes. A value may be empty.
pub const MAX_VALUE_BYTES: usize = 1 << 20;

/// The maximum size of an encoded transaction, whatever the settings. No command has a larger value
/// field.
pub const MAX_TXN_BYTES: usize = super::MAX_ENTRY_BYTES - (64 << 10);
/// The maximum number of leases that one command renews.
pub const MAX_RENEWALS: usize = 1 << 10;

const SET: u8 = 1;
const DELETE: u8 = 2;
const TXN: u8 = 3;
const COMPACT: u8 = 4;
const UPGRADE: u8 = 5;
const GRANT: u8 = 6;
const REVOKE: u8 = 7;
const RENEW: u8 = 8;
const TICK: u8 = 9;
const AUTH: u8 = 10;
const CLAIM: u8 = 11;
const WITHDRAW: u8 = 12;
const BATCH: u8 = 13;
const FINALIZE: u8 = 14;
const QUOTA: u8 = 15;
const HAS_USER_FLAG: u8 = 128;
const COMMAND_HEADER_BYTES: usize = 7;

/// A replicated request to change the store. Log entries contain batches of commands.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Sets the value of `key`.
    Set {
        /// 1 to [`MAX_KEY_BYTES`] bytes.
        key: Bytes,
        /// 0 to [`MAX_VALUE_BYTES`] bytes.
        value: Bytes,
    },
    /// Deletes `key`, if it exists.
    Delete {
        /// 1 to [`MAX_KEY_BYTES`] bytes.
        key: Bytes,
    },
    /// Compares keys, and then reads and writes some at one revision.
    Txn(Box<TxnRequest>),
    /// Discards the versions that were overwritten or deleted before this revision.
    Compact(Revision),
    /// Changes the format of the log and of snapshots.
    Upgrade(StoreFormat),
    /// Changes leases.
    Lease(LeaseCommand),
    /// Changes users or roles.
    Auth(Box<AuthChange>),
    /// Adds a `Lock` or `Campaign` call to the queue of a lock or an election.
    Claim(Box<LockClaim>),
    /// Removes a call from the queue of a lock or an election.
    Withdraw(Box<ClaimWithdrawal>),
    /// Sets or deletes the quota of a prefix.
    Quota(PrefixQuota),
    /// Marks the start of the commands that a follower has forwarded to the leader in one batch. It
    /// does not change the store; the follower uses it to find its own commands in a log entry, and
    /// so to answer its clients.
    Batch(BatchId),
    /// Applies the inner command if the user has permission for it. Created by
    /// [`Command::with_user`].
    AsUser(UserId, Box<Command>),
    /// Applies a [`Command::Set`] if the user has permission for it. Unlike [`Command::AsUser`], it
    /// needs no allocation.
    SetAsUser {
        /// The user who sent the request.
        user: UserId,
        /// 1 to [`MAX_KEY_BYTES`] bytes.
        key: Bytes,
        /// 0 to [`MAX_VALUE_BYTES`] bytes.
        value: Bytes,
    },
}

/// A validated transaction together with its encoding, so that adding it to a batch only copies
/// bytes.
#[derive(Clone, Copy, Debug)]
pub struct EncodedTxn<'a> {
    /// The user who sent the transaction, or `None` if access control is off.
    pub user: Option<UserId>,
    /// The decoded transaction.
    pub request: &'a TxnRequest,
    /// The protobuf encoding of `request`.
    pub encoded: &'a [u8],
}

impl EncodedTxn<'_> {
    /// Copies the transaction into an owned [`Command`].
    #[must_use]
    pub fn to_command(self) -> Command {
        let command = Command::Txn(Box::new(self.request.clone()));
        if let Some(user) = self.user { command.with_user(user) } else { command }
    }

    /// Returns the size of the transaction in an entry's body, including the command header.
    #[must_use]
    pub fn len_bytes(self) -> usize {
        CommandHeader { kind: TXN, user: self.user, key_bytes: 0, value_bytes: self.encoded.len() }
            .command_bytes()
    }
}

/// Identifies a batch of commands that a follower has forwarded to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchId {
    /// A random number that identifies the process of the follower that forwarded the batch. With
    /// it, the follower tells its own batches in the log from those of other followers, or from
    /// before its restart.
    pub origin: u64,
    /// The sequence number of the batch. It increases with each batch that the process forwards.
    pub number: u64,
}

impl BatchId {
    fn decode(mut value: &[u8]) -> BatchId {
        BatchId { origin: value.get_u64_le(), number: value.get_u64_le() }
    }
}

/// A change of leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseCommand {
    /// Creates a lease.
    Grant {
        /// The id of the new lease.
        id: i64,
        /// The time to live of the new lease, in seconds.
        ttl_s: u64,
    },
    /// Ends a lease, and deletes its keys.
    Revoke(i64),
    /// Restarts the time to live of up to [`MAX_RENEWALS`] leases. Unknown ids are ignored.
    Renew(Vec<i64>),
    /// Records in the log that at least this many milliseconds have passed since the previous
    /// `Tick`. The remaining time of leases is counted down by these commands, so it is the same on
    /// every member.
    Tick(u64),
}

impl LeaseCommand {
    /// Returns the command's kind byte and the 64-bit numbers that make up its value.
    fn encoding(&self) -> (u8, Vec<i64>) {
        match self {
            LeaseCommand::Grant { id, ttl_s } => (GRANT, vec![*id, ttl_s.cast_signed()]),
            LeaseCommand::Revoke(id) => (REVOKE, vec![*id]),
            LeaseCommand::Renew(ids) => (RENEW, ids.clone()),
            LeaseCommand::Tick(elapsed_ms) => (TICK, vec![elapsed_ms.cast_signed()]),
        }
    }

    fn decode(kind: u8, mut value: Bytes) -> LeaseCommand {
        match kind {
            GRANT => LeaseCommand::Grant { id: value.get_i64_le(), ttl_s: value.get_u64_le() },
            REVOKE => LeaseCommand::Revoke(value.get_i64_le()),
            RENEW => {
                LeaseCommand::Renew(std::iter::from_fn(|| value.try_get_i64_le().ok()).collect())
            }
            _ => LeaseCommand::Tick(value.get_u64_le()),
        }
    }
}

/// The reason why a body is not a batch of commands.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum CommandError {
    /// The body ends before the command does.
    #[error("a command is cut short")]
    Short,
    /// The kind is unknown to this version.
    #[error("unknown command kind {0}")]
    Kind(u8),
    /// Commands that a follower has forwarded include an upgrade of the store format (the version
    /// of the rules for applying the log). Only the leader may propose that.
    #[error("only the leader upgrades the format")]
    Upgrade,
    /// The transaction does not decode.
    #[error("a transaction is malformed")]
    Txn,
    /// The change of users or roles does not decode.
    #[error("a change of users or roles is malformed")]
    Auth,
    /// A [`LockClaim`] or [`ClaimWithdrawal`] does not decode.
    #[error("a claim on a lock is malformed")]
    Claim,
    /// The length of the key or value is outside the limits.
    #[error("a command's key has {key_bytes} bytes and its value {value_bytes}")]
    Size {
        /// The key's length.
        key_bytes: usize,
        /// The value's length.
        value_bytes: usize,
    },
}

impl Command {
    /// Attaches `user` to the command, so that permissions are checked when it is applied. Replaces
    /// any earlier user.
    #[must_use]
    pub fn with_user(self, user: UserId) -> Command {
        match self {
            Command::Set { key, value } | Command::SetAsUser { key, value, .. } => {
                Command::SetAsUser { user, key, value }
            }
            Command::AsUser(_, command) => Command::AsUser(user, command),
            command => Command::AsUser(user, Box::new(command)),
        }
    }

    /// Returns the user, the key and the value of a command that sets a key.
    #[must_use]
    pub fn as_set(&self) -> Option<(UserId, &[u8], &[u8])> {
        match self {
            Command::Set { key, value } => Some((UserId::NOBODY, key, value)),
            Command::SetAsUser { user, key, value } => Some((*user, key, value)),
            _ => None,
        }
    }

    /// Returns the transaction if the command is one, with or without a user.
    #[must_use]
    pub fn txn(&self) -> Option<&TxnRequest> {
        match self {
            Command::Txn(request) => Some(request),
            Command::AsUser(_, command) => command.txn(),
            _ => None,
        }
    }

    /// Returns whether the command renews leases.
    #[must_use]
    pub fn is_renewal(&self) -> bool {
        let inner = if let Command::AsUser(_, command) = self { command } else { self };
        matches!(inner, Command::Lease(LeaseCommand::Renew(_)))
    }

    /// Returns the command's size in an entry's body.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        let content_bytes = match self {
            Command::Set { key, value } => key.len() + value.len(),
            Command::Delete { key } => key.len(),
            Command::Txn(request) => request.encoded_len(),
            Command::Compact(_) => size_of::<u64>(),
            Command::Upgrade(_) => size_of::<u8>(),
            Command::Lease(command) => {
                let (_, numbers) = command.encoding();
                size_of_val(&numbers[..])
            }
            Command::Auth(change) => change.encoded_len(),
            Command::Claim(claim) => claim.encoded_len(),
            Command::Withdraw(withdrawal) => withdrawal.encoded_len(),
            Command::Quota(quota) => quota.prefix.len() + size_of::<u64>(),
            Command::Batch(_) => size_of::<[u64; 2]>(),
            Command::AsUser(_, command) => return size_of::<UserId>() + command.len_bytes(),
            Command::SetAsUser { key, value, .. } => size_of::<UserId>() + key.len() + value.len(),
        };
        COMMAND_HEADER_BYTES + content_bytes
    }
}

impl EntryBuilder {
    /// Appends a command to the batch. The caller has checked the limits of key and value.
    pub fn push(&mut self, command: &Command) {
        let (user, command) = match command {
            Command::AsUser(user, command) => (Some(*user), &**command),
            Command::SetAsUser { user, .. } => (Some(*user), command),
            _ => (None, command),
        };

        // These own the bytes that `value` borrows in some of the arms below.
        let (number, format);
        let (kind, key, value) = match command {
            Command::Set { key, value } | Command::SetAsUser { key, value, .. } => {
                (SET, &key[..], value.as_ref())
            }
            Command::AsUser(..) => unreachable!("a command has one user"),
            Command::Auth(change) => {
                self.begin_command(AUTH, user, 0, change.encoded_len());
                return change.encode(self.body_mut());
            }
            Command::Delete { key } => (DELETE, &key[..], &[][..]),
            Command::Txn(request) => return self.push_message(TXN, user, &**request),
            Command::Claim(claim) => return self.push_message(CLAIM, user, &**claim),
            Command::Withdraw(withdrawal) => {
                return self.push_message(WITHDRAW, user, &**withdrawal);
            }
            Command::Batch(BatchId { origin, number }) => {
                self.begin_command(BATCH, user, 0, size_of::<[u64; 2]>());
                self.body_mut().put_u64_le(*origin);
                self.body_mut().put_u64_le(*number);
                return;
            }
            Command::Compact(revision) => {
                number = revision.0.to_le_bytes();
                (COMPACT, &[][..], &number[..])
            }
            Command::Quota(PrefixQuota { prefix, limit_bytes }) => {
                number = limit_bytes.to_le_bytes();
                (QUOTA, &prefix[..], &number[..])
            }
            Command::Upgrade(to) => {
                format = [to.0];
                (if *to > LAST_UPGRADE_FORMAT { FINALIZE } else { UPGRADE }, &[][..], &format[..])
            }
            Command::Lease(command) => {
                let (kind, numbers) = command.encoding();
                self.begin_command(kind, user, 0, size_of_val(&numbers[..]));
                for number in numbers {
                    self.body_mut().put_i64_le(number);
                }
                return;
            }
        };

        self.begin_command(kind, user, key.len(), value.len());
        self.body_mut().put_slice(key);
        self.body_mut().put_slice(value);
    }

    /// Appends a transaction to the batch.
    pub fn push_txn(&mut self, txn: EncodedTxn<'_>) {
        self.begin_command(TXN, txn.user, 0, txn.encoded.len());
        self.body_mut().put_slice(txn.encoded);
    }

    fn push_message(&mut self, kind: u8, user: Option<UserId>, message: &impl Message) {
        self.begin_command(kind, user, 0, message.encoded_len());
        message.encode(self.body_mut()).expect("the buffer grows");
    }

    /// Appends the header of a command, which its key and its value must follow.
    fn begin_command(
        &mut self,
        kind: u8,
        user: Option<UserId>,
        key_bytes: usize,
        value_bytes: usize,
    ) {
        assert!(within_limits(kind, key_bytes, value_bytes), "a command is outside the limits");
        self.count_commands(1);
        let body = self.body_mut();
        body.put_u8(if user.is_some() { kind | HAS_USER_FLAG } else { kind });
        body.put_u16_le(key_bytes as u16);
        body.put_u32_le(value_bytes as u32);
        if let Some(user) = user {
            body.put_u64_le(user.0);
        }
    }

    /// Appends `count` encoded commands. The caller must have [validated](check_commands) them.
    pub fn push_encoded(&mut self, commands: &[u8], count: u32) {
        self.body_mut().put_slice(commands);
        self.count_commands(count);
    }

    /// Appends already encoded commands to the batch, and writes `user` into each header, so that
    /// this user's permissions are checked when they are applied. Panics on malformed input, so the
    /// commands must have been encoded by this server.
    pub fn push_encoded_with_user(&mut self, user: UserId, mut commands: &[u8]) {
        while !commands.is_empty() {
            let header = CommandHeader::read(commands).expect("the command is valid");
            let (command, rest) = commands.split_at(header.command_bytes());

            self.begin_command(header.kind, Some(user), header.key_bytes, header.value_bytes);
            self.body_mut().put_slice(&command[header.len_bytes()..]);
            commands = rest;
        }
    }
}

/// Returns the size of each command of a batch, up to the first malformed header.
pub fn command_sizes(body: &[u8]) -> impl Iterator<Item = usize> {
    CommandHeader::iter(body).map(|header| header.command_bytes())
}

/// Returns whether all commands of a batch renew leases.
#[must_use]
pub fn are_renewals(body: &[u8]) -> bool {
    CommandHeader::iter(body).all(|header| header.kind == RENEW)
}

/// Returns whether a batch has an upgrade of the store format, which only a leader may add.
#[must_use]
pub fn has_upgrade(body: &[u8]) -> bool {
    CommandHeader::iter(body).any(|header| matches!(header.kind, UPGRADE | FINALIZE))
}

/// Encodes the response to a transaction for another member.
#[must_use]
pub fn encode_response(response: &TxnResponse) -> Vec<u8> {
    response.encode_to_vec()
}

/// Returns the encoded size of a transaction.
#[must_use]
pub fn request_bytes(request: &TxnRequest) -> usize {
    request.encoded_len()
}

/// Returns the size of an [encoded](encode_response) response.
#[must_use]
pub fn response_bytes(response: &TxnResponse) -> usize {
    response.encoded_len()
}

/// Decodes all of `bytes` as the response to a transaction.
///
/// # Errors
/// When the bytes are not a valid `TxnResponse`.
pub fn decode_response(bytes: &mut Bytes) -> Result<Box<TxnResponse>, CommandError> {
    Message::decode(bytes).map_err(|_| CommandError::Txn)
}

/// The header of a command in an entry's body.
#[derive(Debug)]
struct CommandHeader {
    kind: u8,
    user: Option<UserId>,
    key_bytes: usize,
    value_bytes: usize,
}

impl CommandHeader {
    /// Reads the header of the first command, and checks that the command is complete and valid.
    #[inline]
    fn read(mut body: &[u8]) -> Result<CommandHeader, CommandError> {
        if body.len() < COMMAND_HEADER_BYTES {
            return Err(CommandError::Short);
        }

        let kind_byte = body.get_u8();
        let kind = kind_byte & !HAS_USER_FLAG;
        let key_bytes = body.get_u16_le() as usize;
        let value_bytes = body.get_u32_le() as usize;
        if !(SET..=QUOTA).contains(&kind) {
            return Err(CommandError::Kind(kind_byte));
        }

        let user = if kind_byte & HAS_USER_FLAG != 0 {
            Some(UserId(body.try_get_u64_le().map_err(|_| CommandError::Short)?))
        } else {
            None
        };
        if !within_limits(kind, key_bytes, value_bytes) {
            return Err(CommandError::Size { key_bytes, value_bytes });
        }
        if body.len() < key_bytes + value_bytes {
            return Err(CommandError::Short);
        }

        Ok(CommandHeader { kind, user, key_bytes, value_bytes })
    }

    /// Iterates over the headers of the commands in `body`, up to the first malformed one.
    fn iter(mut body: &[u8]) -> impl Iterator<Item = CommandHeader> {
        std::iter::from_fn(move || {
            let header = CommandHeader::read(body).ok()?;
            body = &body[header.command_bytes()..];
            Some(header)
        })
    }

    /// Returns the size of the whole command: header, key and value.
    fn command_bytes(&self) -> usize {
        self.len_bytes() + self.key_bytes + self.value_bytes
    }

    /// Returns the size of the header alone, including the optional user id.
    fn len_bytes(&self) -> usize {
        COMMAND_HEADER_BYTES + self.user.map_or(0, |user| size_of_val(&user))
    }
}

impl Entry {
    /// Returns the commands of the body, in order. The iterator is empty for no-op and
    /// configuration entries.
    #[must_use]
    pub fn commands(&self) -> CommandIter {
        match self.kind() {
            EntryKind::Commands => CommandIter::decode(self.body()),
            EntryKind::Noop | EntryKind::Configuration => CommandIter::decode(Bytes::new()),
        }
    }

    /// Returns the format to which the entry upgrades the store, if it does.
    #[must_use]
    pub fn upgrade(&self) -> Option<StoreFormat> {
        // A command that upgrades the store format is always first in its entry, so match its bytes
        // directly: the kind, a key length of 0 (u16), a value length of 1 (u32), and the new
        // format. That also works if the rest of the entry is in a format unknown to this release.
        match self.record()[HEADER_BYTES..] {
            [UPGRADE | FINALIZE, 0, 0, 1, 0, 0, 0, format, ..] => {
                (self.kind() == EntryKind::Commands).then_some(StoreFormat(format))
            }
            _ => None,
        }
    }
}

/// Returns whether a command of `kind` may have a key and a value of these lengths.
fn within_limits(kind: u8, key_bytes: usize, value_bytes: usize) -> bool {
    let has_key = (1..=MAX_KEY_BYTES).contains(&key_bytes);
    match kind {
        SET => has_key && value_bytes <= MAX_VALUE_BYTES,
        DELETE => has_key && value_bytes == 0,
        QUOTA => has_key && value_bytes == size_of::<u64>(),
        TXN | CLAIM | WITHDRAW => key_bytes == 0 && value_bytes <= MAX_TXN_BYTES,
        COMPACT | REVOKE | TICK => key_bytes == 0 && value_bytes == size_of::<u64>(),
        GRANT | BATCH => key_bytes == 0 && value_bytes == size_of::<[u64; 2]>(),
        AUTH => key_bytes == 0 && value_bytes <= MAX_AUTH_CHANGE_BYTES,
        RENEW => key_bytes == 0 && value_bytes <= size_of::<[i64; MAX_RENEWALS]>(),
        _ => key_bytes == 0 && value_bytes == size_of::<u8>(),
    }
}

#[cfg(test)]
mod tests {
    use super::reader::first_key;
    use proptest::prelude::*;

    use super::*;
    use crate::proto::etcdserverpb::Compare;
    use crate::types::{Index, Term};

    fn any_command() -> impl Strategy<Value = Command> {
        let bytes = |range| proptest::collection::vec(any::<u8>(), range).prop_map(Bytes::from);
        let command = prop_oneof![
            (bytes(1..32), bytes(0..64)).prop_map(|(key, value)| Command::Set { key, value }),
            bytes(1..32).prop_map(|key| Command::Delete { key }),
            bytes(1..32).prop_map(|key| {
                let compare = Compare { key, ..Compare::default() };
                Command::Txn(Box::new(TxnRequest {
                    compare: vec![compare],
                    ..TxnRequest::default()
                }))
            }),
            any::<u64>().prop_map(|revision| Command::Compact(Revision(revision))),
            any::<u8>().prop_map(|format| Command::Upgrade(StoreFormat(format))),
            bytes(0..32).prop_map(|key| Command::Auth(Box::new(AuthChange::Enable(key)))),
            Just(Command::Auth(Box::new(AuthChange::Disable(())))),
            (
                bytes(1..32),
                proptest::option::of(bytes(0..4)),
                any::<(i64, u64, u64, Option<u64>)>()
            )
                .prop_map(|(key, value, (lease, id, epoch, granted))| {
                    Command::Claim(Box::new(LockClaim { key, lease, value, id, epoch, granted }))
                }),
            (bytes(1..32), any::<[u64; 2]>()).prop_map(|(key, [id, min_epoch])| {
                Command::Withdraw(Box::new(ClaimWithdrawal { key, id, min_epoch }))
            }),
        ];
        (command, any::<Option<u64>>()).prop_map(|(command, user)| {
            user.map(UserId).into_iter().fold(command, Command::with_user)
        })
    }

    #[test]
    fn an_upgrade_beyond_format_3_has_a_kind_that_older_releases_reject() {
        for (format, kind) in [(3, 5), (4, 14), (5, 14)] {
            let mut builder = EntryBuilder::new(EntryKind::Commands, 0);
            builder.push(&Command::Upgrade(StoreFormat(format)));
            let entry = builder.seal(Index(1), Term(1));
            assert_eq!(entry.body()[..], [kind, 0, 0, 1, 0, 0, 0, format]);
            assert!(entry.upgrade() == Some(StoreFormat(format)) && has_upgrade(&entry.body()));
        }
    }

    proptest! {
        #[test]
        fn a_batch_decodes_to_its_input(commands in proptest::collection::vec(any_command(), 0..20)) {
            let mut builder = EntryBuilder::new(EntryKind::Commands, 0);
            for command in &commands {
                builder.push(command);
            }
            let entry = builder.seal(Index(9), Term(2));
            prop_assert_eq!(entry.count() as usize, commands.len());
            prop_assert_eq!(check_commands(&entry.body()), Ok(entry.count()));
            prop_assert_eq!(entry.body().len(), commands.iter().map(Command::len_bytes).sum::<usize>());
            let read: Result<Vec<_>, _> = entry.commands().collect();
            prop_assert_eq!(read, Ok(commands));
        }

        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = CommandIter::decode(Bytes::from(bytes)).count();
        }
    }

    #[test]
    fn the_check_of_a_batch_copies_no_value_of_a_transaction() {
        use crate::proto::etcdserverpb::{PutRequest, RequestOp, request_op};

        let put =
            PutRequest { key: "pod".into(), value: vec![1; 64 << 10].into(), ..<_>::default() };
        let success = vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }];
        let mut builder = EntryBuilder::new(EntryKind::Commands, 0);
        builder.push(&Command::Txn(Box::new(TxnRequest { success, ..TxnRequest::default() })));
        let body = builder.seal(Index(1), Term(1)).body();

        let counted = allocation_counter::measure(|| assert_eq!(check_commands(&body), Ok(1)));
        assert!(counted.bytes_total < 2 << 10, "{counted:?}");
    }

    #[test]
    fn an_encoded_transaction_is_logged_like_its_command_and_shows_its_compared_key() {
        use crate::proto::etcdserverpb::Compare;

        let compare = Compare { result: 1, target: 2, key: "pod".into(), ..Compare::default() };
        let request = &TxnRequest { compare: vec![compare], ..TxnRequest::default() };
        let encoded = &request.encode_to_vec();
        for user in [None, Some(UserId(7))] {
            let txn = EncodedTxn { user, request, encoded };
            let [mut copied, mut plain] =
                [(); 2].map(|()| EntryBuilder::new(EntryKind::Commands, 0));
            copied.push_txn(txn);
            plain.push(&txn.to_command());

            assert_eq!((copied.body(), txn.len_bytes()), (plain.body(), plain.body().len()));
            let commands = CommandIter::decode(plain.body().to_vec().into());
            assert!(commands.raw().map(|command| command.unwrap().key()).eq([b"pod"]));
        }
        assert!((0..encoded.len()).all(|len| first_key(&encoded[..len]).is_none()));
    }

    #[test]
    fn a_transaction_without_compares_shows_the_key_of_its_first_operation() {
        use crate::proto::mokv::v1::{AddRequest, RequestOp, request_op::Request};

        let txn = |request| TxnRequest {
            success: vec![RequestOp { request: Some(request) }],
            ..TxnRequest::default()
        };
        let add = txn(Request::RequestAdd(AddRequest { key: "n".into(), amount: 7, ttl: None }));
        assert_eq!(first_key(&add.encode_to_vec()), Some(&b"n"[..]));
        assert_eq!(first_key(&txn(Request::RequestTxn(add)).encode_to_vec()), None);
    }
}
