//! Makes gRPC calls with little CPU, because the load shares the machine with the servers.
//!
//! It speaks only the HTTP/2 that they answer with. It ignores their windows, so few request bytes
//! may be unanswered. All requests of a connection have the same headers, which HPACK shortens to
//! six bytes after the first one.

use bytes::{Buf, BytesMut};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::{Result, grpc};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The window of a connection before any update.
const FIRST_WINDOW_BYTES: u32 = (1 << 16) - 1;
/// The largest window that flow control allows.
const WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The received bytes after which the server's window is renewed.
const RENEWAL_BYTES: u32 = 1 << 30;
/// The number of the setting for the window of each stream.
const STREAM_WINDOW: u16 = 4;
/// The read buffer of a [`Stream`].
const INPUT_BYTES: usize = 64 << 10;

// The frames and flags of RFC 9113.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// A received frame.
struct Frame<'a> {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: &'a [u8],
}

/// The requests of a connection.
struct Requests {
    /// The frames to write.
    output: Vec<u8>,
    headers: Vec<u8>,
    next_stream: u32,
}

/// A call in flight.
struct Call {
    /// 0 if the caller has ended.
    stream: u32,
    /// The received part of the response, with its prefix.
    response: Vec<u8>,
}

/// Calls a method over a new connection, with `callers` calls at a time. `next` gets the number of a
/// caller and the response to its last call, and returns its next request, or `None` to end it.
/// Returns the number of calls.
pub(crate) async fn call(
    addr: &str,
    path: &str,
    callers: usize,
    mut next: impl FnMut(usize, Option<&[u8]>) -> Option<Vec<u8>>,
) -> Result<u64> {
    let mut socket = TcpStream::connect(addr).await?;
    socket.set_nodelay(true)?;
    let mut requests = Requests::new(addr, path);
    let mut calls = Vec::with_capacity(callers);
    for caller in 0..callers {
        calls.push(Call { stream: requests.add(next(caller, None)), response: Vec::new() });
    }
    let (mut input, mut received, mut made) = (Vec::new(), 0, 0);
    while calls.iter().any(|call| call.stream != 0) {
        socket.write_all(&requests.output).await?;
        requests.output.clear();
        if socket.read_buf(&mut input).await? == 0 {
            return Err(format!("{addr} closed a connection").into());
        }
        let mut rest = &input[..];
        while let Some(frame) = Frame::read(&mut rest) {
            match frame.kind {
                DATA | HEADERS => {
                    let caller = calls.iter().position(|call| call.stream == frame.stream);
                    let caller = caller.ok_or("a response has no request")?;
                    let call = &mut calls[caller];
                    if frame.kind == DATA {
                        received += frame.payload.len() as u32;
                        call.response.extend_from_slice(frame.payload);
                    }
                    if frame.flags & END_STREAM != 0 {
                        // An error comes without a message.
                        let message = call.response.get(5..).ok_or_else(|| {
                            format!("{path} on {addr}: {}", frame.payload.escape_ascii())
                        })?;
                        call.stream = requests.add(next(caller, Some(message)));
                        call.response.clear();
                        made += 1;
                    }
                }
                SETTINGS | PING if frame.flags & ACK == 0 => requests.acknowledge(&frame),
                SETTINGS | PING | WINDOW_UPDATE => {}
                kind => return Err(format!("{addr} sent a frame of type {kind}").into()),
            }
        }
        let parsed = input.len() - rest.len();
        input.drain(..parsed);
        if received >= RENEWAL_BYTES {
            requests.renew_window(std::mem::take(&mut received));
        }
    }
    Ok(made)
}

/// A call that streams in both directions, on a connection of its own. It receives up to 2 GiB.
pub(crate) struct Stream {
    socket: TcpStream,
    requests: Requests,
    input: Vec<u8>,
    /// The received messages, with their prefixes.
    messages: BytesMut,
}

impl Stream {
    const ID: u32 = 1;

    pub(crate) async fn open(addr: &str, path: &str) -> Result<Stream> {
        let socket = TcpStream::connect(addr).await?;
        socket.set_nodelay(true)?;
        let mut requests = Requests::new(addr, path);
        let headers = std::mem::take(&mut requests.headers);
        requests.write(HEADERS, END_HEADERS, Stream::ID, &headers);
        let input = Vec::with_capacity(INPUT_BYTES);
        Ok(Stream { socket, requests, input, messages: BytesMut::new() })
    }

    /// Queues a message in a frame of its own, as Go's gRPC does. The next wait sends it.
    pub(crate) fn send(&mut self, message: &impl Message) {
        self.requests.write(DATA, 0, Stream::ID, &grpc::framed(&message.encode_to_vec()));
    }

    /// Waits for the next message. The end of the call is an error.
    pub(crate) async fn receive<M: Message + Default>(&mut self) -> Result<M> {
        loop {
            if let Some(mut prefix) = self.messages.get(1..5)
                && let end = 5 + prefix.get_u32() as usize
                && end <= self.messages.len()
            {
                self.messages.advance(5);
                return Ok(M::decode(self.messages.split_to(end - 5).freeze())?);
            }
            self.exchange().await?;
        }
    }

    async fn exchange(&mut self) -> Result<()> {
        self.socket.write_all(&self.requests.output).await?;
        self.requests.output.clear();
        if self.socket.read_buf(&mut self.input).await? == 0 {
            return Err("a member closed the connection of a stream".into());
        }
        let mut rest = &self.input[..];
        while let Some(frame) = Frame::read(&mut rest) {
            match frame.kind {
                DATA => self.messages.extend_from_slice(frame.payload),
                HEADERS if frame.flags & END_STREAM == 0 => {}
                SETTINGS | PING if frame.flags & ACK == 0 => self.requests.acknowledge(&frame),
                SETTINGS | PING | WINDOW_UPDATE => {}
                kind => {
                    let payload = frame.payload.escape_ascii();
                    return Err(format!("a frame of type {kind} ended a stream: {payload}").into());
                }
            }
        }
        self.input.drain(..self.input.len() - rest.len());
        Ok(())
    }
}

impl<'a> Frame<'a> {
    /// Removes a frame from received bytes, unless a part of it is missing.
    fn read(input: &mut &'a [u8]) -> Option<Frame<'a>> {
        let (&[high, middle, low, kind, flags, a, b, c, d], rest) = input.split_first_chunk()?;
        let length = u32::from_be_bytes([0, high, middle, low]);
        let (payload, rest) = rest.split_at_checked(length as usize)?;
        *input = rest;
        Some(Frame { kind, flags, stream: u32::from_be_bytes([a, b, c, d]), payload })
    }
}

impl Requests {
    fn new(addr: &str, path: &str) -> Requests {
        let text = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
        // `:method: POST` and `:scheme: http` have numbers. The others get one.
        let headers = [
            &[0x83, 0x86, 0x44][..],
            &text(path),
            &[0x41],
            &text(addr),
            &[0x5f],
            &text("application/grpc"),
            &[0x40],
            &text("te"),
            &text("trailers"),
        ];
        let (output, headers) = (PREFACE.to_vec(), headers.concat());
        let mut requests = Requests { output, headers, next_stream: 1 };
        let setting = [&STREAM_WINDOW.to_be_bytes()[..], &WINDOW_BYTES.to_be_bytes()].concat();
        requests.write(SETTINGS, 0, 0, &setting);
        requests.renew_window(WINDOW_BYTES - FIRST_WINDOW_BYTES);
        requests
    }

    /// Sends a request, if there is one. Returns its stream, or 0.
    fn add(&mut self, message: Option<Vec<u8>>) -> u32 {
        let Some(message) = message else { return 0 };
        let stream = self.next_stream;
        self.next_stream += 2;
        let known = vec![0x83, 0x86, 0xc1, 0xc0, 0xbf, 0xbe];
        let headers = std::mem::replace(&mut self.headers, known);
        self.write(HEADERS, END_HEADERS, stream, &headers);
        self.write(DATA, END_STREAM, stream, &grpc::framed(&message));
        stream
    }

    fn acknowledge(&mut self, frame: &Frame<'_>) {
        let payload = if frame.kind == PING { frame.payload } else { &[] };
        self.write(frame.kind, ACK, 0, payload);
    }

    fn renew_window(&mut self, bytes: u32) {
        self.write(WINDOW_UPDATE, 0, 0, &bytes.to_be_bytes());
    }

    fn write(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.output.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        self.output.extend_from_slice(&[kind, flags]);
        self.output.extend_from_slice(&stream.to_be_bytes());
        self.output.extend_from_slice(payload);
    }
}
