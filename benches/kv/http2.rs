//! A minimal gRPC client that uses little CPU, because the load generator shares the machine with
//! the servers.
//!
//! It implements only the subset of HTTP/2 that the measured servers use. A request must fit in the
//! flow-control window of its stream. All requests of a connection have the same headers, which
//! HPACK compresses to one byte each after the first request.

use std::collections::VecDeque;
use std::mem;
use std::ops::Range;

use bytes::{Buf, BytesMut};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::Result;

pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The window of a connection before any update.
const FIRST_WINDOW_BYTES: u32 = (1 << 16) - 1;
/// The largest window that flow control allows.
const WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The client sends a WINDOW_UPDATE each time it has received this many bytes.
const RENEWAL_BYTES: usize = 1 << 30;
/// The identifier of SETTINGS_INITIAL_WINDOW_SIZE.
const STREAM_WINDOW: u16 = 4;
/// The minimum free space in the input buffer before a read.
const INPUT_BYTES: usize = 64 << 10;
/// The largest payload of a frame that every server accepts.
const FRAME_BYTES: usize = 16 << 10;
/// The lengths of an HTTP/2 frame header, and of the prefix of a gRPC message.
pub(crate) const FRAME_PREFIX: usize = 9;
pub(crate) const MESSAGE_PREFIX: usize = 5;

// The frames and flags of RFC 9113.
pub(crate) const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
pub(crate) const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// A server's address, with the TLS settings and the token for calling it.
#[derive(Clone)]
pub(crate) struct BenchEndpoint {
    pub(crate) addr: String,
    pub(crate) tls: Option<TlsConnector>,
    /// The token of etcd's `Auth` service.
    pub(crate) token: Option<String>,
}

impl BenchEndpoint {
    pub(crate) fn plain(addr: &str) -> BenchEndpoint {
        BenchEndpoint { addr: addr.to_owned(), tls: None, token: None }
    }
}

trait AsyncSocket: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> AsyncSocket for T {}

/// A received frame of a call.
struct ReceivedFrame {
    kind: u8,
    is_last: bool,
    stream: u32,
    /// The position of the payload in the connection's input buffer.
    payload: Range<usize>,
}

/// A call in flight.
struct PendingUnaryCall {
    tag: u64,
    /// The received part of the response, with its prefix.
    response: Vec<u8>,
}

/// A connection for calls of one method.
pub(crate) struct GrpcConnection {
    socket: Box<dyn AsyncSocket>,
    /// The method and the address, for errors.
    name: String,
    /// The encoded headers of the first request, and of all later requests.
    headers: [Vec<u8>; 2],
    output: Vec<u8>,
    /// The remaining send window of the connection, in bytes.
    window: usize,
    /// The DATA frames that wait for the send window to open.
    held: VecDeque<Vec<u8>>,
    input: Vec<u8>,
    /// The number of bytes at the start of `input` that are already processed.
    parsed: usize,
    /// The bytes of DATA frames received since the last WINDOW_UPDATE.
    received: usize,
    /// The calls in the order of their streams, starting at the oldest one in flight. A finished
    /// call is `None`.
    calls: VecDeque<Option<PendingUnaryCall>>,
    next_stream: u32,
    /// The response buffers of finished calls, for reuse.
    spare: Vec<Vec<u8>>,
    /// If set, every call must fail, and yields an empty response.
    pub(crate) expects_errors: bool,
}

impl GrpcConnection {
    /// Connects, and waits for the server's first frame.
    pub(crate) async fn open(endpoint: &BenchEndpoint, path: &str) -> Result<GrpcConnection> {
        let socket = TcpStream::connect(&endpoint.addr).await?;
        socket.set_nodelay(true)?;
        let socket: Box<dyn AsyncSocket> = match &endpoint.tls {
            Some(tls) => Box::new(tls.connect("localhost".try_into()?, socket).await?),
            None => Box::new(socket),
        };

        let mut output = PREFACE.to_vec();
        open_windows(&mut output);
        let mut connection = GrpcConnection {
            socket,
            name: format!("{path} on {}", endpoint.addr),
            headers: headers(endpoint, path),
            output,
            window: FIRST_WINDOW_BYTES as usize,
            held: VecDeque::new(),
            input: Vec::new(),
            parsed: 0,
            received: 0,
            calls: VecDeque::new(),
            next_stream: 1,
            spare: Vec::new(),
            expects_errors: false,
        };

        connection.flush().await?;
        connection.read().await?;
        connection.next_frame()?;
        Ok(connection)
    }

    /// Makes a call while no other is in flight, and returns its response.
    pub(crate) async fn call(&mut self, message: &[u8]) -> Result<Vec<u8>> {
        self.send(0, message);
        loop {
            self.flush().await?;
            self.read().await?;
            if let Some((_, response)) = self.response()? {
                return Ok(response.to_vec());
            }
        }
    }

    /// Keeps `callers` calls in flight. `next` receives a caller's number and the response to its
    /// previous call, and returns its next request, or `None` to stop that caller. Returns the
    /// number of calls made.
    pub(crate) async fn run(
        &mut self,
        callers: usize,
        mut next: impl FnMut(usize, Option<&[u8]>) -> Option<Vec<u8>>,
    ) -> Result<u64> {
        for caller in 0..callers {
            if let Some(request) = next(caller, None) {
                self.send(caller as u64, &request);
            }
        }

        let mut made = 0;
        while self.backlog() > 0 {
            self.flush().await?;
            self.read().await?;
            while let Some((caller, response)) = self.response()? {
                made += 1;
                if let Some(request) = next(caller as usize, Some(response)) {
                    self.send(caller, &request);
                }
            }
        }
        Ok(made)
    }

    /// Queues a request. Its response has the same `tag`.
    pub(crate) fn send(&mut self, tag: u64, message: &[u8]) {
        let stream = self.begin();
        self.data(stream, END_STREAM, message);
        let mut response = self.spare.pop().unwrap_or_default();
        response.clear();
        self.calls.push_back(Some(PendingUnaryCall { tag, response }));
    }

    /// Returns the number of calls from the oldest one in flight to the newest, including finished
    /// calls between them.
    pub(crate) fn backlog(&self) -> usize {
        self.calls.len()
    }

    /// Writes all that is queued.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        self.socket.write_all(&self.output).await?;
        self.output.clear();
        Ok(self.socket.flush().await?)
    }

    /// Waits for more input. Is cancel-safe: no input is lost if the future is dropped.
    pub(crate) async fn read(&mut self) -> Result<()> {
        self.input.drain(..mem::take(&mut self.parsed));
        self.input.reserve(INPUT_BYTES);
        match self.socket.read_buf(&mut self.input).await? {
            0 => Err(format!("{}: the server closed the connection", self.name).into()),
            _ => Ok(()),
        }
    }

    /// Returns the next complete response in the input, and its tag. A failed call is an error.
    pub(crate) fn response(&mut self) -> Result<Option<(u64, &[u8])>> {
        while let Some(frame) = self.next_frame()? {
            let age = (self.next_stream - frame.stream) as usize / 2;
            let slot = self.calls.len().checked_sub(age).and_then(|at| self.calls.get_mut(at));
            let slot = slot.ok_or("a response has no request")?;

            let payload = &self.input[frame.payload];
            if let (DATA, Some(call)) = (frame.kind, &mut *slot) {
                call.response.extend_from_slice(payload);
            }

            if let Some(PendingUnaryCall { tag, response }) = slot.take_if(|_| frame.is_last) {
                while self.calls.pop_front_if(|call| call.is_none()).is_some() {}
                // A failed call has only trailers, and no message.
                match (response.len() < MESSAGE_PREFIX, self.expects_errors) {
                    (true, false) => return Err(format!("{} failed", self.name).into()),
                    (false, true) => return Err(format!("{} succeeded", self.name).into()),
                    _ => self.spare.push(response),
                }
                let message = self.spare.last().and_then(|response| response.get(MESSAGE_PREFIX..));
                return Ok(Some((tag, message.unwrap_or_default())));
            }
        }
        Ok(None)
    }

    /// Returns the next DATA or HEADERS frame in the input, and handles the control frames before
    /// it.
    fn next_frame(&mut self) -> Result<Option<ReceivedFrame>> {
        while let Some(&[high, middle, low, kind, flags, a, b, c, d]) =
            self.input[self.parsed..].first_chunk()
        {
            let start = self.parsed + FRAME_PREFIX;
            let end = start + u32::from_be_bytes([0, high, middle, low]) as usize;
            let Some(mut payload) = self.input.get(start..end) else { break };
            let stream = u32::from_be_bytes([a, b, c, d]);
            self.parsed = end;

            match kind {
                DATA | HEADERS => {
                    self.received += if kind == DATA { payload.len() } else { 0 };
                    if self.received >= RENEWAL_BYTES {
                        let bytes = mem::take(&mut self.received) as u32;
                        write(&mut self.output, WINDOW_UPDATE, 0, 0, &[&bytes.to_be_bytes()]);
                    }
                    let is_last = flags & END_STREAM != 0;
                    return Ok(Some(ReceivedFrame { kind, is_last, stream, payload: start..end }));
                }
                SETTINGS if flags & ACK == 0 => write(&mut self.output, SETTINGS, ACK, 0, &[]),
                PING if flags & ACK == 0 => write(&mut self.output, PING, ACK, 0, &[payload]),
                WINDOW_UPDATE if stream == 0 => {
                    self.window += payload.get_u32() as usize;
                    while let Some(frame) = self
                        .held
                        .pop_front_if(|held_frame| held_frame.len() - FRAME_PREFIX <= self.window)
                    {
                        self.window -= frame.len() - FRAME_PREFIX;
                        self.output.extend_from_slice(&frame);
                    }
                }
                SETTINGS | WINDOW_UPDATE => {}
                kind => {
                    let payload = payload.escape_ascii();
                    return Err(format!("{}: frame of type {kind}: {payload}", self.name).into());
                }
            }
        }
        Ok(None)
    }

    /// Queues the headers of a request, and returns its stream.
    fn begin(&mut self) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        let headers = &self.headers[usize::from(stream > 1)];
        write(&mut self.output, HEADERS, END_HEADERS, stream, &[headers]);
        stream
    }

    /// Queues a message in its own DATA frames, as Go's gRPC library does.
    fn data(&mut self, stream: u32, flags: u8, message: &[u8]) {
        let (first, rest) = message.split_at(message.len().min(FRAME_BYTES - MESSAGE_PREFIX));
        let mut rest = rest.chunks(FRAME_BYTES);
        let flags = |remaining: usize| if remaining == 0 { flags } else { 0 };
        let length = (message.len() as u32).to_be_bytes();
        self.data_frame(stream, flags(rest.len()), &[&[0], &length, first]);
        while let Some(part) = rest.next() {
            self.data_frame(stream, flags(rest.len()), &[part]);
        }
    }

    fn data_frame(&mut self, stream: u32, flags: u8, parts: &[&[u8]]) {
        match self.window.checked_sub(parts.iter().map(|part| part.len()).sum()) {
            Some(rest) if self.held.is_empty() => {
                self.window = rest;
                write(&mut self.output, DATA, flags, stream, parts);
            }
            _ => {
                let mut frame = Vec::new();
                write(&mut frame, DATA, flags, stream, parts);
                self.held.push_back(frame);
            }
        }
    }
}

/// Calls a method over a new connection, as [`GrpcConnection::run`] does.
pub(crate) async fn call(
    addr: &str,
    path: &str,
    callers: usize,
    next: impl FnMut(usize, Option<&[u8]>) -> Option<Vec<u8>>,
) -> Result<u64> {
    GrpcConnection::open(&BenchEndpoint::plain(addr), path).await?.run(callers, next).await
}

/// Bidirectional streaming calls on a dedicated connection. There is usually only one call.
pub(crate) struct GrpcStream {
    connection: GrpcConnection,
    /// The calls, from the oldest on.
    calls: Vec<StreamingCall>,
    /// The index of the call that received the latest frame. No other call has a complete message
    /// buffered.
    current: usize,
}

struct StreamingCall {
    id: u32,
    /// The received messages, with their prefixes.
    messages: BytesMut,
    /// The received bytes since the window of the stream was renewed.
    received: usize,
}

impl GrpcStream {
    pub(crate) async fn open(addr: &str, path: &str) -> Result<GrpcStream> {
        Ok(GrpcStream::on(GrpcConnection::open(&BenchEndpoint::plain(addr), path).await?))
    }

    pub(crate) fn on(connection: GrpcConnection) -> GrpcStream {
        let mut stream = GrpcStream { connection, calls: Vec::new(), current: 0 };
        stream.begin_call();
        stream
    }

    pub(crate) fn begin_call(&mut self) {
        let id = self.connection.begin();
        self.calls.push(StreamingCall { id, messages: BytesMut::new(), received: 0 });
    }

    /// Queues a message on the newest call. It is sent when `receive` next waits for input.
    pub(crate) fn send(&mut self, message: &impl Message) {
        let id = self.calls[self.calls.len() - 1].id;
        self.connection.data(id, 0, &message.encode_to_vec());
    }

    /// Waits for the next message of any call. The end of a call is an error.
    pub(crate) async fn receive<M: Message + Default>(&mut self) -> Result<M> {
        loop {
            let messages = &mut self.calls[self.current].messages;
            if let Some(mut prefix) = messages.get(1..MESSAGE_PREFIX)
                && let length = prefix.get_u32() as usize
                && MESSAGE_PREFIX + length <= messages.len()
            {
                messages.advance(MESSAGE_PREFIX);
                return Ok(M::decode(messages.split_to(length).freeze())?);
            }

            match self.connection.next_frame()? {
                Some(frame) if frame.is_last => {
                    return Err(format!("{} ended", self.connection.name).into());
                }
                Some(frame) if frame.kind == DATA => self.buffer(frame),
                Some(_) => {}
                None => {
                    self.connection.flush().await?;
                    self.connection.read().await?;
                }
            }
        }
    }

    /// Adds a DATA frame to the messages of its call.
    fn buffer(&mut self, frame: ReceivedFrame) {
        self.current = (frame.stream - self.calls[0].id) as usize / 2;
        let call = &mut self.calls[self.current];
        call.received += frame.payload.len();
        call.messages.extend_from_slice(&self.connection.input[frame.payload]);

        if call.received >= RENEWAL_BYTES {
            let bytes = mem::take(&mut call.received) as u32;
            write(&mut self.connection.output, WINDOW_UPDATE, 0, call.id, &[&bytes.to_be_bytes()]);
        }
    }
}

/// Returns the HPACK-encoded headers of the first request, which adds them to the dynamic table,
/// and of all later requests, which refer to that table.
fn headers(endpoint: &BenchEndpoint, path: &str) -> [Vec<u8>; 2] {
    /// The index of the newest entry of the dynamic table, with the bit that marks an indexed
    /// field.
    const NEWEST: u8 = 0x80 | 62;
    let text = |text: &str| {
        let mut bytes = vec![text.len().min(127) as u8];
        if let Some(rest) = text.len().checked_sub(127) {
            prost::encoding::encode_varint(rest as u64, &mut bytes);
        }
        [&bytes, text.as_bytes()].concat()
    };

    // `:method: POST` and `:scheme` are in HPACK's static table, as are the names of the first
    // three added headers.
    let fixed = vec![0x83, if endpoint.tls.is_some() { 0x87 } else { 0x86 }];
    let mut added = vec![
        [vec![0x44], text(path)].concat(),
        [vec![0x41], text(&endpoint.addr)].concat(),
        [vec![0x5f], text("application/grpc")].concat(),
        [vec![0x40], text("te"), text("trailers")].concat(),
    ];
    added.extend(
        endpoint.token.iter().map(|token| [vec![0x40], text("token"), text(token)].concat()),
    );

    let numbers = (0..added.len() as u8).rev().map(|age| NEWEST + age).collect();
    [[fixed.clone(), added.concat()].concat(), [fixed, numbers].concat()]
}

/// Writes the first frames of a connection, which grant the peer the largest possible flow-control
/// windows.
pub(crate) fn open_windows(output: &mut Vec<u8>) {
    write(output, SETTINGS, 0, 0, &[&STREAM_WINDOW.to_be_bytes(), &WINDOW_BYTES.to_be_bytes()]);
    write(output, WINDOW_UPDATE, 0, 0, &[&(WINDOW_BYTES - FIRST_WINDOW_BYTES).to_be_bytes()]);
}

pub(crate) fn write(output: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[&[u8]]) {
    let length: usize = payload.iter().map(|part| part.len()).sum();
    output.extend_from_slice(&(length as u32).to_be_bytes()[1..]);
    output.extend_from_slice(&[kind, flags]);
    output.extend_from_slice(&stream.to_be_bytes());
    payload.iter().for_each(|part| output.extend_from_slice(part));
}
