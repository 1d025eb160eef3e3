//! Splits the body of a gRPC request into messages, and decompresses them.

use std::io::Read;

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;

use super::framing::{FramingError, MessageAssembler, MessagePrefix, PREFIX_BYTES};
use crate::service::{CallShape, Error, Method, MethodMode, TxnLimits};

/// The maximum factor by which gzip data can expand when it is decompressed.
const MAX_GZIP_RATIO: usize = 1032;
/// The minimum that a compressed message adds to `work_bytes`, the count by which a connection
/// decides to yield. Setting up the decompressor takes about as long as decompressing this many
/// bytes.
const GZIP_SETUP_COST_BYTES: usize = 16 << 10;

/// The request decoder for gRPC. [`RequestDecoder`](crate::rpc::client_port::codec::RequestDecoder)
/// documents the methods.
pub(in crate::rpc::client_port) struct GrpcDecoder {
    method: Method,
    limits: TxnLimits,
    pub(in crate::rpc::client_port) is_gzip: bool,
    pub(in crate::rpc::client_port) assembler: MessageAssembler,
    /// The prefix of the next message, as of the last call of `is_complete`.
    next_prefix: Option<MessagePrefix>,
}

impl GrpcDecoder {
    pub(in crate::rpc::client_port) fn new(
        method: Method,
        limits: TxnLimits,
        is_gzip: bool,
    ) -> GrpcDecoder {
        GrpcDecoder {
            method,
            limits,
            is_gzip,
            assembler: MessageAssembler::default(),
            next_prefix: None,
        }
    }

    pub(in crate::rpc::client_port) fn is_complete(
        &mut self,
        has_ended: bool,
    ) -> Result<bool, Error> {
        self.next_prefix = self.assembler.peek_prefix()?;
        let buffered = self.assembler.buffered_bytes();
        let needed = self.framed_bytes();
        let is_single_request = self.method.properties().shape != CallShape::Duplex;
        let max_bytes = self.limits.message_bytes();

        let error = match self.next_prefix {
            Some(next) if next.bytes > max_bytes => {
                return Err(Error::MessageTooLarge(next.bytes, max_bytes));
            }
            _ if is_single_request && buffered > needed => FramingError::ExtraMessage,
            Some(next) if next.is_compressed && !self.is_gzip => FramingError::Compressed,
            _ if buffered >= needed => return Ok(has_ended || !is_single_request),
            _ if has_ended && buffered > 0 => FramingError::Truncated,
            _ if has_ended && is_single_request => FramingError::Missing,
            _ => return Ok(has_ended),
        };
        Err(error.into())
    }

    pub(in crate::rpc::client_port) fn needed_bytes(&self, small_bytes: usize) -> usize {
        let Some(MessagePrefix { bytes, is_compressed }) = self.next_prefix else { return 0 };
        match self.assembler.peek(bytes) {
            _ if is_compressed && self.is_renewal() => bytes,
            _ if is_compressed => self.method.decoded_bytes(
                self.limits.message_bytes().min(bytes * MAX_GZIP_RATIO),
                None,
                self.limits,
            ),
            None if bytes <= small_bytes => bytes,
            message => self.method.decoded_bytes(bytes, message, self.limits),
        }
    }

    pub(in crate::rpc::client_port) fn reserve(&mut self) {
        if let Some(prefix) = self.next_prefix {
            self.assembler.reserve(prefix.bytes);
        }
    }

    pub(in crate::rpc::client_port) fn missing_bytes(&self) -> usize {
        self.next_prefix
            .map_or(0, |_| self.framed_bytes().saturating_sub(self.assembler.buffered_bytes()))
    }

    pub(in crate::rpc::client_port) fn trailing_bytes(&self) -> usize {
        self.assembler.buffered_bytes().saturating_sub(self.framed_bytes())
    }

    pub(in crate::rpc::client_port) fn take(
        &mut self,
        small_bytes: usize,
        work_bytes: &mut usize,
    ) -> Result<Option<Bytes>, Error> {
        let message = self.assembler.next_message()?;
        let is_compressed = self.next_prefix.is_some_and(|prefix| prefix.is_compressed);
        let compressed = match &message {
            Some(compressed) if is_compressed => compressed,
            _ => return Ok(message),
        };

        let max_bytes = if self.is_renewal() { small_bytes } else { self.limits.message_bytes() };
        let mut message = Vec::new();
        let result =
            MultiGzDecoder::new(&**compressed).take(max_bytes as u64 + 1).read_to_end(&mut message);
        *work_bytes += message.len().max(GZIP_SETUP_COST_BYTES);
        result.map_err(|error| Error::MalformedMessage(format!("gzip: {error}")))?;
        if message.len() > max_bytes {
            return Err(Error::MessageTooLarge(message.len(), max_bytes));
        }
        Ok(Some(message.into_boxed_slice().into()))
    }

    /// Returns the size of the next message including its 5-byte prefix. Returns `usize::MAX` if
    /// the prefix has not arrived yet, so that no number of buffered bytes counts as a complete
    /// message.
    fn framed_bytes(&self) -> usize {
        self.next_prefix.map_or(usize::MAX, |next| PREFIX_BYTES + next.bytes)
    }

    /// Returns true if the call renews leases. Renewals are small and must not wait behind large
    /// requests, so a compressed one is not assumed to expand to the maximum size.
    fn is_renewal(&self) -> bool {
        self.method.properties().mode == MethodMode::Renew
    }
}
