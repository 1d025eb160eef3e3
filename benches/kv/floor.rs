//! Measures the lower bound (the "floor") on the cost of a replicated, durable put on this machine.
//! Three processes exchange the messages of a put and make its disk writes, and do nothing else.
//!
//! ```text
//! client --put--> follower --PUT--> leader --APPEND--> follower --ACK--> leader --COMMIT--> follower
//!                                   (write)            (write)
//! ```
//!
//! The leader replicates a forwarded put to the follower that forwarded it, and its own puts to
//! either follower. In a real cluster, the other follower would get the entry together with its
//! next one. Each disk write is a blocking write of 4 KiB with `O_DIRECT` and `O_DSYNC`, and covers
//! all puts that arrived since the previous write.
//!
//! There is no store and no timer. A member only counts the HTTP/2 frames that end a request, so
//! the same load generator can drive it as the real stores.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::Command;

use mokv_test_support::ports::free_ports;
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::http2::{self, DATA, END_STREAM, FRAME_PREFIX, MESSAGE_PREFIX, PREFACE};
use crate::store::{self, BenchServer, BenchStore};
use crate::{Result, keys};

pub(crate) const NAME: &str = "floor";
/// The first command-line argument that makes this program run as a member of the floor cluster.
pub(crate) const MEMBER: &str = "floor-member";

const BLOCK_BYTES: usize = 4096;
/// The size of the log in blocks. The log is written once at the start and then reused as a ring.
const BLOCKS: usize = 4096;
const INPUT_BYTES: usize = 64 << 10;
/// A message between members has its kind, three counts of puts, and padding to the size of an
/// entry.
const MESSAGE_BYTES: usize = 128;
const PUT: u32 = 0;
const APPEND: u32 = 1;
const ACK: u32 = 2;
const COMMIT: u32 = 3;

/// Counts of puts, indexed by the member whose client sent them.
type PutCounts = [u32; 3];

#[repr(align(4096))]
struct AlignedLogBlock([u8; BLOCK_BYTES]);

/// A socket, and the bytes read from it that are not processed yet.
struct BufferedSocket {
    socket: TcpStream,
    input: Vec<u8>,
}

/// The connection of a member's client. A member serves only one client at a time.
struct FloorClient {
    link: BufferedSocket,
    /// The position of the next frame in the input.
    next_frame: usize,
    /// The stream of the oldest call without a response.
    next_stream: u32,
}

/// Starts three members in `data`. The first one is the leader.
pub(crate) fn start(data: &Path) -> Result<BenchStore> {
    store::empty_directory(data)?;
    let members = Vec::from_iter(free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")));
    let mut servers = Vec::new();
    for i in 0..members.len() {
        let mut command = Command::new("/proc/self/exe");
        command.args([MEMBER, &i.to_string()]).arg(data.join(format!("f{i}"))).args(&members);
        servers.push(BenchServer::spawn(command, data.join(format!("f{i}.log")))?);
    }

    let ask_leader = |member: &str| Ok(TcpStream::connect(member).map(|_| Some(member.into()))?);
    let leader = store::wait_for_leader(&mut servers, &members[..1], ask_leader)?;
    Ok(BenchStore {
        name: NAME,
        servers,
        members,
        encrypted: None,
        data: data.to_owned(),
        leader,
        get_path: keys::RANGE,
        ask_leader,
        value: |_| Err("the floor keeps no values".into()),
    })
}

/// Runs a member until it is killed, or another member exits.
pub(crate) fn member(arguments: &[String]) -> Result<()> {
    let [me, directory, members @ ..] = arguments else { return Err("too few arguments".into()) };
    let me = me.parse::<usize>()?;
    let mut persist = create_log(directory.as_ref())?;

    // The leader connects to the followers before it listens, so the first connection that a
    // follower accepts is the leader's.
    let followers = members.iter().skip(1).filter(|_| me == 0);
    let followers = followers.map(|addr| BufferedSocket::new(store::wait_for_port(addr)?));
    let mut peers = followers.collect::<Result<Vec<_>>>()?;
    let listener = TcpListener::bind(members.get(me).ok_or("too few members")?)?;
    if me > 0 {
        peers.push(BufferedSocket::new(listener.accept()?.0)?);
    }

    let mut client = None::<FloorClient>;
    let mut buffer = vec![0; INPUT_BYTES];
    loop {
        let first = client
            .as_ref()
            .map_or(listener.as_fd(), |connected_client| connected_client.link.socket.as_fd());
        let sockets = [first, peers[0].socket.as_fd(), peers[peers.len() - 1].socket.as_fd()];
        let mut polled = sockets.map(|socket| PollFd::new(socket, PollFlags::POLLIN));
        poll(&mut polled[..=peers.len()], PollTimeout::NONE)?;
        let is_ready = polled.map(|poll_fd| poll_fd.any() == Some(true));

        let mut new = PutCounts::default();
        let mut appended = PutCounts::default();
        let mut committed = 0;
        match &mut client {
            _ if !is_ready[0] => {}
            None => client = FloorClient::greet(listener.accept()?.0).ok(),
            Some(connected) => match connected.link.read(&mut buffer) {
                Ok(()) => new[me] = connected.take_requests(),
                Err(_) => client = None,
            },
        }

        for (number, peer) in
            (1..).zip(&mut peers).filter(|numbered_peer| is_ready[numbered_peer.0])
        {
            peer.read(&mut buffer)?;
            while let Some((kind, puts)) = peer.take_message() {
                match kind {
                    PUT => new[number] += puts[number],
                    APPEND => appended = std::array::from_fn(|i| appended[i] + puts[i]),
                    _ => committed += puts[me],
                }
                if kind == ACK && puts[number] > 0 {
                    peer.send(COMMIT, puts)?;
                }
            }
        }

        if let Some(client) = &mut client {
            client.respond(committed)?;
        }

        if me > 0 {
            peers[0].send(PUT, new)?;
        } else if new != PutCounts::default() {
            let (first, second) = if new[2] > 0 { (0, new[0]) } else { (new[0], 0) };
            peers[1].send(APPEND, [second, 0, new[2]])?;
            peers[0].send(APPEND, [first, new[1], 0])?;
            persist()?;
        }

        if appended != PutCounts::default() {
            persist()?;
            peers[0].send(ACK, appended)?;
        }
    }
}

/// Creates a log in `directory`. Returns a function that writes its next block durably.
fn create_log(directory: &Path) -> Result<impl FnMut() -> Result<()> + use<>> {
    fs::create_dir_all(directory)?;
    let path = directory.join("log");
    fs::write(&path, vec![1; BLOCKS * BLOCK_BYTES])?;
    let flags = OFlag::O_DIRECT | OFlag::O_DSYNC;
    let file = File::options().write(true).custom_flags(flags.bits()).open(path)?;
    file.sync_all()?;
    // Evict the cached pages now. Otherwise the measured direct writes would have to.
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;

    let block = Box::new(AlignedLogBlock([1; BLOCK_BYTES]));
    let mut next = 0;
    Ok(move || {
        next = (next + 1) % BLOCKS;
        Ok(file.write_all_at(&block.0, (next * BLOCK_BYTES) as u64)?)
    })
}

impl BufferedSocket {
    fn new(socket: TcpStream) -> Result<BufferedSocket> {
        socket.set_nodelay(true)?;
        Ok(BufferedSocket { socket, input: Vec::new() })
    }

    fn read(&mut self, buffer: &mut [u8]) -> Result<()> {
        let bytes = self.socket.read(buffer)?;
        self.input.extend_from_slice(&buffer[..bytes]);
        if bytes > 0 { Ok(()) } else { Err("the connection was closed".into()) }
    }

    /// Takes the next complete peer message from the input.
    fn take_message(&mut self) -> Option<(u32, PutCounts)> {
        let words = self.input.first_chunk::<MESSAGE_BYTES>()?.as_chunks().0;
        let [kind, puts @ ..] = [0, 1, 2, 3].map(|i| u32::from_le_bytes(words[i]));
        self.input.drain(..MESSAGE_BYTES);
        Some((kind, puts))
    }

    /// Sends a message to a peer, unless all counts in `puts` are zero.
    fn send(&mut self, kind: u32, puts: PutCounts) -> Result<()> {
        if puts == PutCounts::default() {
            return Ok(());
        }
        let mut message = [0; MESSAGE_BYTES];
        let words = [kind, puts[0], puts[1], puts[2]].map(u32::to_le_bytes);
        message[..size_of_val(&words)].copy_from_slice(words.as_flattened());
        Ok(self.socket.write_all(&message)?)
    }
}

impl FloorClient {
    fn greet(mut socket: TcpStream) -> Result<FloorClient> {
        let mut output = Vec::new();
        http2::open_windows(&mut output);
        socket.write_all(&output)?;
        Ok(FloorClient {
            link: BufferedSocket::new(socket)?,
            next_frame: PREFACE.len(),
            next_stream: 1,
        })
    }

    /// Consumes the input, and returns the number of requests that it completes.
    fn take_requests(&mut self) -> u32 {
        let input = &mut self.link.input;
        let mut requests = 0;
        while let Some(&[high, middle, low, kind, flags, ..]) = input.get(self.next_frame..) {
            self.next_frame += FRAME_PREFIX + u32::from_be_bytes([0, high, middle, low]) as usize;
            requests += u32::from(kind == DATA && flags == END_STREAM);
        }
        self.next_frame -= input.drain(..self.next_frame.min(input.len())).len();
        requests
    }

    /// Responds to the oldest `calls` calls with empty messages.
    fn respond(&mut self, calls: u32) -> Result<()> {
        let mut output = Vec::new();
        for _ in 0..calls {
            http2::write(&mut output, DATA, END_STREAM, self.next_stream, &[&[0; MESSAGE_PREFIX]]);
            self.next_stream += 2;
        }
        Ok(self.link.socket.write_all(&output)?)
    }
}
