//! Iterates over the commands in an encoded batch, either decoding them fully or reading only their
//! headers.
//!
//! The *body* of a log entry is a sequence of commands. Each has a header with its kind and
//! lengths, then a key, then a value. A follower *forwards* its clients' commands to the leader in
//! batches, and a `BATCH` command marks the start of each in the body.

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};

use super::{
    AUTH, BATCH, BatchId, CLAIM, COMPACT, Command, CommandError, CommandHeader, DELETE, FINALIZE,
    LeaseCommand, QUOTA, SET, TXN, UPGRADE, WITHDRAW,
};
use crate::proto::etcdserverpb::TxnRequest;
use crate::types::{AuthChange, PrefixQuota, Revision, StoreFormat, UserId};

/// Validates `body` as a batch of commands, and returns the number of commands.
///
/// # Errors
/// When `body` is not a batch of commands.
pub fn check_commands(body: &Bytes) -> Result<u32, CommandError> {
    inspect_commands(body, |_| {})
}

/// Validates `body` like [`check_commands`], and passes each transaction in it to `inspect`.
///
/// # Errors
/// When `body` is not a batch of commands.
pub fn inspect_commands(
    body: &Bytes,
    mut inspect: impl FnMut(&TxnRequest),
) -> Result<u32, CommandError> {
    let mut count = 0;
    for command in (RawCommandIter { body, consumed_bytes: 0 }) {
        // Only protobuf values need decoding. For all other kinds, a valid header implies a valid
        // command.
        let command = command?;
        if matches!(command.header.kind, TXN | AUTH | CLAIM | WITHDRAW) {
            let decoded = command.decode()?;
            if let Some(txn) = decoded.txn() {
                inspect(txn);
            }
        }
        count += 1;
    }
    Ok(count)
}

/// Iterates over the commands of a body without copying. It ends after the first error.
#[derive(Clone, Debug)]
pub struct CommandIter {
    rest: Bytes,
}

impl CommandIter {
    /// Iterates over the commands in `body`, which need not come from an entry: it may be a batch
    /// that a follower has forwarded.
    #[must_use]
    pub fn decode(body: Bytes) -> CommandIter {
        CommandIter { rest: body }
    }

    /// Returns the remaining commands without decoding them.
    #[must_use]
    pub fn raw(&self) -> RawCommandIter<'_> {
        RawCommandIter { body: &self.rest, consumed_bytes: 0 }
    }

    /// Skips the commands that an iterator from [`CommandIter::raw`] has
    /// [consumed](RawCommandIter::consumed_bytes).
    pub fn advance(&mut self, consumed_bytes: usize) {
        self.rest.advance(consumed_bytes);
    }

    /// Returns the id of each batch of commands that a follower has forwarded to the leader, with
    /// the position of the batch's first command. A follower uses it to find its own writes in a
    /// log entry. Positions count this iterator's remaining commands from 0, including the marker
    /// command that precedes each batch.
    pub fn batches(&self) -> impl Iterator<Item = (BatchId, u32)> {
        let mut end = 0;
        CommandHeader::iter(&self.rest).zip(1..).filter_map(move |(header, next)| {
            end += header.command_bytes();
            let value = &self.rest[end - header.value_bytes..end];
            (header.kind == BATCH).then(|| (BatchId::decode(value), next))
        })
    }
}

/// Iterates over the commands of a body, and reads only their headers. It ends after the first
/// error.
#[derive(Clone, Debug)]
pub struct RawCommandIter<'a> {
    body: &'a Bytes,
    consumed_bytes: usize,
}

impl RawCommandIter<'_> {
    /// Returns the total size of the commands returned so far.
    #[must_use]
    pub fn consumed_bytes(&self) -> usize {
        self.consumed_bytes
    }
}

impl<'a> Iterator for RawCommandIter<'a> {
    type Item = Result<RawCommand<'a>, CommandError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let body = self.body;
        let rest = &self.body[self.consumed_bytes..];
        if rest.is_empty() {
            return None;
        }

        let header = CommandHeader::read(rest);
        self.consumed_bytes += header.as_ref().map_or(rest.len(), CommandHeader::command_bytes);
        Some(header.map(|header| {
            let content = &rest[header.len_bytes()..header.command_bytes()];
            let (key, value) = content.split_at(header.key_bytes);
            RawCommand { body, header, key, value }
        }))
    }
}

/// A command with a valid header, which borrows from its body.
#[derive(Debug)]
pub struct RawCommand<'a> {
    body: &'a Bytes,
    header: CommandHeader,
    key: &'a [u8],
    value: &'a [u8],
}

impl<'a> RawCommand<'a> {
    /// Returns the key that the command sets or deletes. For a transaction, returns its first key,
    /// which is usually one that it writes. For a quota, returns the prefix. For any other command,
    /// the key is empty.
    #[must_use]
    #[inline]
    pub fn key(&self) -> &'a [u8] {
        match self.header.kind {
            TXN => first_key(self.value).unwrap_or_default(),
            _ => self.key,
        }
    }

    /// Returns the user, the key and the value if the command sets a key, like [`Command::as_set`].
    #[must_use]
    #[inline]
    pub fn as_set(&self) -> Option<(UserId, &'a [u8], &'a [u8])> {
        let user = self.header.user.unwrap_or(UserId::NOBODY);
        (self.header.kind == SET).then_some((user, self.key, self.value))
    }

    /// Decodes the command. Its keys and values share the memory of the body.
    ///
    /// # Errors
    /// When its value is a malformed message.
    pub fn decode(&self) -> Result<Command, CommandError> {
        let RawCommand { body, header, .. } = self;
        let key = body.slice_ref(self.key);
        let mut value = body.slice_ref(self.value);
        let command = match header.kind {
            SET => Command::Set { key, value },
            DELETE => Command::Delete { key },
            TXN => {
                let request = TxnRequest::decode(value).map_err(|_| CommandError::Txn)?;
                Command::Txn(Box::new(request))
            }
            COMPACT => Command::Compact(Revision(value.get_u64_le())),
            UPGRADE | FINALIZE => Command::Upgrade(StoreFormat(value.get_u8())),
            AUTH => Command::Auth(Box::new(AuthChange::decode(&value).ok_or(CommandError::Auth)?)),
            CLAIM => Command::Claim(Message::decode(value).map_err(|_| CommandError::Claim)?),
            WITHDRAW => Command::Withdraw(Message::decode(value).map_err(|_| CommandError::Claim)?),
            QUOTA => Command::Quota(PrefixQuota { prefix: key, limit_bytes: value.get_u64_le() }),
            BATCH => Command::Batch(BatchId::decode(&value)),
            kind => Command::Lease(LeaseCommand::decode(kind, value)),
        };
        Ok(match header.user {
            Some(user) => command.with_user(user),
            None => command,
        })
    }
}

/// Returns the key of the first compare in a protobuf-encoded `TxnRequest`, or else that of its
/// first operation, without the cost of decoding the whole transaction.
pub(super) fn first_key(txn: &[u8]) -> Option<&[u8]> {
    const COMPARE: u32 = 1;
    const NESTED_TXN: u32 = 4;
    let message = match first_length_delimited_field(txn)? {
        (COMPARE, compare) => compare,
        (_, operation) => {
            first_length_delimited_field(operation).filter(|(tag, _)| *tag != NESTED_TXN)?.1
        }
    };

    // In a compare and in each request, only numbers precede the key.
    first_length_delimited_field(message).map(|(_, key)| key)
}

/// Skips the leading varint fields of a protobuf message. Returns the tag and the content of the
/// next field if it is length-delimited.
fn first_length_delimited_field(mut message: &[u8]) -> Option<(u32, &[u8])> {
    loop {
        let (tag, wire_type) = decode_key(&mut message).ok()?;
        let value = decode_varint(&mut message).ok()?;
        match wire_type {
            WireType::Varint => {}
            WireType::LengthDelimited => return Some((tag, message.get(..value as usize)?)),
            _ => return None,
        }
    }
}

impl Iterator for CommandIter {
    type Item = Result<Command, CommandError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut raw = self.raw();
        let command = raw.next()?.and_then(|command| command.decode());
        let consumed_bytes = if command.is_ok() { raw.consumed_bytes } else { self.rest.len() };
        self.advance(consumed_bytes);
        Some(command)
    }
}
