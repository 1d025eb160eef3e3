//! Runs servers that were restored from one backup, as `server/restored.rs` does, until they have chosen one copy.
//!
//! If the restore has named the members, they must agree under crashes, partitions and lost messages.
//! Otherwise they agree only while all that run can reach each other, whenever each one starts.

use bytes::Bytes;

use super::queue::Queue;
use mokv::prng::Prng;
use mokv::replica::{Choice, Electorate, Founding, Seeds};
use mokv::types::{Pledge, Standing};

/// The choices of one seed. Each takes a millisecond or two.
const CHOICES: u64 = 4;
const TICK_MS: u64 = 100;
/// The time in which servers start and faults occur.
const FAULTS_MS: u64 = 20_000;
/// The time by which all must have decided.
const END_MS: u64 = FAULTS_MS + 40_000;
/// The longest time for which the chosen server loads its data, and does not answer.
const LOAD_MS: u64 = 3_000;
const ORIGIN: u64 = 7;

struct Server {
    own: Standing,
    pledge: Option<Pledge>,
    /// The number of its process.
    life: u32,
    state: State,
    /// Servers with the same number reach each other.
    side: u64,
}

enum State {
    Down,
    Choosing(Box<Founding>),
    /// It answers as a member from this time on.
    Chosen(u64),
    Joined,
}

enum Event {
    Start(usize),
    Tick(usize, u32),
    Question { from: (usize, u32), to: usize, bytes: Bytes },
    Answer { to: (usize, u32), from: usize, bytes: Option<Bytes> },
    Fault,
}

struct Restore {
    servers: Vec<Server>,
    electorate: Electorate,
    queue: Queue<Event>,
    prng: Prng,
    now_ms: u64,
}

/// Runs the choices of a seed, and returns what went wrong.
pub(super) fn check(seed: u64) -> Result<(), String> {
    let mut prng = Prng::new(seed ^ 0x7265_7374);
    (0..CHOICES).try_for_each(|_| Restore::new(prng.next_u64()).run())
}

impl Restore {
    fn new(seed: u64) -> Restore {
        let (mut prng, mut queue) = (Prng::new(seed), Queue::default());
        let count = 2 + prng.below(4) as usize;
        let listed = if prng.below(4) == 0 { 0 } else { count };
        let mut server = |at: usize| {
            let latest_ms = FAULTS_MS >> prng.below(8);
            queue.push(prng.below(latest_ms), Event::Start(at));
            let (node, name) = (prng.next_u64().max(1), at.to_string());
            let own = Standing {
                node,
                peer_addr: name.clone(),
                name,
                origin: ORIGIN,
                may_create: true,
                ..Standing::default()
            };
            Server { own, pledge: None, life: 0, state: State::Down, side: 0 }
        };
        let servers = (0..count).map(&mut server).collect();
        for _ in 0..if listed > 0 { 1 << prng.below(6) } else { 0 } {
            queue.push(prng.below(FAULTS_MS), Event::Fault);
        }
        Restore {
            servers,
            electorate: Electorate { listed, wait_ms: Founding::WAIT_MS },
            queue,
            prng,
            now_ms: 0,
        }
    }

    fn run(mut self) -> Result<(), String> {
        while let Some((at_ms, event)) = self.queue.pop(END_MS) {
            self.now_ms = at_ms;
            self.happen(event);
        }
        let count = |is_counted: fn(&State) -> bool| {
            self.servers.iter().filter(|it| is_counted(&it.state)).count()
        };
        let (chosen, joined) =
            (count(|it| matches!(it, State::Chosen(_))), count(|it| matches!(it, State::Joined)));
        match (chosen, self.servers.len()) {
            (1, all) if joined + 1 == all => Ok(()),
            (_, all) => Err(format!(
                "of {all} restored servers, {chosen} serve their copy and {joined} join"
            )),
        }
    }

    fn happen(&mut self, event: Event) {
        let now_ms = self.now_ms;
        match event {
            Event::Start(at) => {
                let server = &mut self.servers[at];
                if matches!(server.state, State::Down) {
                    let founding =
                        Founding::new(server.own.clone(), self.electorate, server.pledge);
                    (server.state, server.life) =
                        (State::Choosing(founding.into()), server.life + 1);
                    self.queue.push(now_ms, Event::Tick(at, server.life));
                }
            }
            Event::Tick(at, life) => self.tick(at, life),
            Event::Question { from, to, bytes } => {
                let asker = Standing::from_bytes(&bytes).expect("it is a question");
                let bytes = self.reaches(from.0, to).then(|| self.answer(to, &asker)).flatten();
                self.send(Event::Answer { to: from, from: to, bytes });
            }
            Event::Answer { to: (at, life), from, bytes } => {
                let answer = bytes
                    .filter(|_| self.reaches(from, at))
                    .and_then(|it| Standing::from_bytes(&it));
                if let Some(founding) = self.choosing(at, life) {
                    founding.answered(&from.to_string(), answer, now_ms);
                }
            }
            Event::Fault => self.strike(),
        }
    }

    fn tick(&mut self, at: usize, life: u32) {
        let others = (0..self.servers.len()).filter(|other| *other != at);
        let (seeds, now_ms) = (
            Seeds { resolved: others.map(|it| vec![it.to_string()]).collect(), unresolved: 0 },
            self.now_ms,
        );
        let Some(founding) = self.choosing(at, life) else { return };
        match founding.choose(now_ms) {
            Some(Choice::Create(_)) => {
                self.servers[at].state = State::Chosen(now_ms + self.prng.below(LOAD_MS));
                if self.is_faulty() && self.prng.below(2) == 0 {
                    self.isolate(at);
                }
            }
            Some(Choice::Join(..)) => self.servers[at].state = State::Joined,
            None => {
                for (to, bytes) in founding.questions(&seeds, now_ms) {
                    self.send(Event::Question {
                        from: (at, life),
                        to: to.parse().expect("it is a seed"),
                        bytes,
                    });
                }
                self.queue.push(now_ms + TICK_MS, Event::Tick(at, life));
            }
        }
    }

    fn answer(&mut self, at: usize, asker: &Standing) -> Option<Bytes> {
        let Server { own, pledge, state, .. } = &mut self.servers[at];
        match state {
            State::Choosing(founding) => {
                let (answer, new) = founding.answer(asker, true, self.now_ms);
                if new.is_some() {
                    *pledge = new;
                    founding.stored();
                }
                Some(answer)
            }
            State::Chosen(from_ms) if self.now_ms >= *from_ms => Some(
                Standing {
                    number: asker.number,
                    cluster: own.node,
                    may_create: false,
                    ..own.clone()
                }
                .to_bytes(),
            ),
            State::Down | State::Chosen(_) | State::Joined => None,
        }
    }

    /// Partitions the network, or crashes a server. One without a pledge may be restored again.
    fn strike(&mut self) {
        let at = self.prng.below(self.servers.len() as u64) as usize;
        if self.prng.below(2) == 0 {
            self.servers.iter_mut().for_each(|server| server.side = self.prng.below(2));
        } else if let server @ Server { state: State::Choosing(_), .. } = &mut self.servers[at] {
            server.state = State::Down;
            if server.pledge.is_none() && self.prng.below(4) == 0 {
                server.own.node = self.prng.next_u64().max(1);
            }
            let most_ms = 8_000 >> self.prng.below(8);
            self.queue.push(self.now_ms + self.prng.below(most_ms), Event::Start(at));
        }
    }

    /// Cuts the chosen server off and restarts the others, so that only their pledges tell of it.
    fn isolate(&mut self, chosen: usize) {
        for (at, server) in self.servers.iter_mut().enumerate() {
            server.side = u64::from(at == chosen);
            if matches!(server.state, State::Choosing(_)) {
                server.state = State::Down;
                self.queue.push(self.now_ms, Event::Start(at));
            }
        }
    }

    fn choosing(&mut self, at: usize, life: u32) -> Option<&mut Founding> {
        let server = Some(&mut self.servers[at]).filter(|server| server.life == life)?;
        if let State::Choosing(founding) = &mut server.state { Some(founding) } else { None }
    }

    fn is_faulty(&self) -> bool {
        self.electorate.listed > 0 && self.now_ms < FAULTS_MS
    }

    fn reaches(&mut self, from: usize, to: usize) -> bool {
        !self.is_faulty()
            || self.servers[from].side == self.servers[to].side && self.prng.below(16) > 0
    }

    fn send(&mut self, event: Event) {
        let most_ms = if self.is_faulty() && self.prng.below(16) == 0 { 8_000 } else { 20 };
        self.queue.push(self.now_ms + self.prng.below(most_ms), event);
    }
}
