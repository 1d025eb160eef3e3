//! Runs the golden scripts in `testscripts`. Each script drives a Raft cluster step by step, and
//! its expected output shows one behaviour.
//!
//! The trace shows each message, write, applied entry and role change when it occurs; `a → b` is a
//! message in flight. Messages are delivered and time passes only by command.

use std::collections::VecDeque;
use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;

use goldenscript::{Context, Runner};
use test_each_file::test_each_path;

use super::cluster::{
    Cluster, Envelope, batch, configuration, default_config, format_configuration,
};
use crate::raft::{Config, Raft, RaftMessage};
use crate::types::NodeId;

test_each_path! { in "./src/raft/testscripts" as golden => run_script }

/// More deliveries than any script needs. A cluster that exceeds it is in an endless loop.
const MAX_DELIVERIES: usize = 10_000;

/// Seeds the election timeouts. No script depends on the order of two timeouts.
const SEED: u64 = 1;

fn run_script(path: &Path) {
    let config = default_config();
    let mut script = Script { cluster: Cluster::new(config.clone(), SEED), config };
    goldenscript::run(&mut script, path).expect("the script runs");
}

struct Script {
    cluster: Cluster,
    /// The limits of the servers that are started next.
    config: Config,
}

/// The commands of a script. Servers are given by number, and lists are separated by commas.
#[derive(goldenscript::Command)]
enum Command {
    /// Sets limits for the servers that are started next.
    Limits {
        #[arg(key)]
        max_inflight_appends: Option<usize>,
        #[arg(key)]
        max_inflight_bytes: Option<usize>,
        #[arg(key)]
        max_append_bytes: Option<usize>,
    },
    /// Starts voters 1 to `voters`, then learners, then servers in no configuration.
    Cluster {
        #[arg(key, optional)]
        voters: u64,
        #[arg(key, optional)]
        learners: u64,
        #[arg(key, optional)]
        others: u64,
    },
    /// Starts voters whose logs hold entries of these terms, one list per server: `logs 1,1,2 1,1`.
    /// The term of all servers is the highest one listed.
    Logs(Vec<String>),
    /// Fires the election timeout of one server.
    Timeout(u64),
    /// Prevents a server from campaigning and voting for `ms` milliseconds, as happens after its
    /// start.
    Abstain { id: u64, ms: u64 },
    /// Fires the election timeout of one server and delivers all messages.
    Elect(u64),
    /// Advances the clock and ticks the given servers, or all.
    Advance {
        ms: u64,
        #[arg(key)]
        only: Option<String>,
    },
    /// Advances the clock without failures. Ticks the given servers, or all, ten times per election
    /// timeout and delivers all messages.
    Live {
        ms: u64,
        #[arg(key)]
        only: Option<String>,
    },
    /// Delivers messages in flight, in order. The options select by sender, receiver and kind, and
    /// limit the count.
    Deliver {
        #[arg(key)]
        count: Option<usize>,
        #[arg(key)]
        from: Option<u64>,
        #[arg(key)]
        to: Option<u64>,
        #[arg(key)]
        kind: Option<String>,
    },
    /// Delivers messages until none is in flight.
    Settle,
    /// Drops messages in flight, selected as in `deliver`.
    Lose {
        #[arg(key)]
        from: Option<u64>,
        #[arg(key)]
        to: Option<u64>,
        #[arg(key)]
        kind: Option<String>,
    },
    /// Duplicates every message in flight.
    Repeat,
    /// Reverses the order of the messages in flight.
    Reorder,
    /// Partitions these servers from the others.
    Isolate(String),
    /// Ends the partition.
    Heal,
    /// Proposes entries on a server.
    Propose {
        id: u64,
        #[arg(key)]
        count: Option<usize>,
        #[arg(key, optional)]
        bytes: usize,
    },
    /// Requests a read on a server.
    Read { id: u64, context: u64 },
    /// Proposes a configuration.
    Change {
        id: u64,
        #[arg(key)]
        voters: String,
        #[arg(key)]
        learners: Option<String>,
    },
    /// Transfers leadership.
    Transfer { id: u64, to: Option<u64> },
    /// Delays a server's writes until `persist`.
    HoldDisk(u64),
    /// Finishes the first `count` writes of a server, or all current and later ones.
    Persist {
        id: u64,
        #[arg(key)]
        count: Option<usize>,
    },
    /// Takes a snapshot of a server's applied state and keeps `kept` entries before it.
    Compact {
        id: u64,
        #[arg(key, optional)]
        kept: u64,
    },
    /// Deletes a server's snapshots, except the newest.
    DeleteOldSnapshots(u64),
    /// Makes the next snapshot that a server receives fail its checks.
    Corrupt(u64),
    /// Stops a server. Its unfinished writes are lost.
    Crash(u64),
    /// Restarts a server.
    Restart(u64),
    /// Reports to a server that its link to `peer` broke.
    BreakLink { id: u64, peer: u64 },
    /// Reports to a leader that it may delay entries and commit notifications for the follower
    /// `peer`.
    LazyCommit { id: u64, peer: u64 },
    /// Shows a server's state.
    Status(u64),
    /// Shows the terms of a server's log.
    Log(u64),
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        self.cluster.trace.clear();
        self.execute(command)?;
        Ok(std::mem::take(&mut self.cluster.trace))
    }
}

impl Script {
    fn execute(&mut self, command: &Command) -> Result<(), Box<dyn Error>> {
        let cluster = &mut self.cluster;
        match command {
            Command::Limits { max_inflight_appends, max_inflight_bytes, max_append_bytes } => {
                let defaults = default_config();
                self.config = Config {
                    max_inflight_appends: max_inflight_appends
                        .unwrap_or(defaults.max_inflight_appends),
                    max_inflight_bytes: max_inflight_bytes.unwrap_or(defaults.max_inflight_bytes),
                    max_append_bytes: max_append_bytes.unwrap_or(defaults.max_append_bytes),
                    ..defaults
                };
            }
            Command::Cluster { voters, learners, others } => {
                self.start(*voters, *learners, *others)
            }
            Command::Logs(logs) => self.start_with_logs(logs)?,
            Command::Timeout(id) => self.time_out(*id)?,
            Command::Elect(id) => {
                self.time_out(*id)?;
                self.settle();
            }
            Command::Advance { ms, only } => self.advance(*ms, only.as_deref())?,
            Command::Live { ms, only } => self.live(*ms, only.as_deref())?,
            Command::Deliver { count, from, to, kind } => {
                let chosen = self.take(*count, *from, *to, kind.as_deref());
                chosen.into_iter().for_each(|envelope| self.cluster.deliver(envelope));
            }
            Command::Abstain { id, ms } => self.abstain(*id, *ms),
            Command::Settle => self.settle(),
            Command::Lose { from, to, kind } => drop(self.take(None, *from, *to, kind.as_deref())),
            Command::Repeat => cluster.network = cluster.network.iter().flat_map(twice).collect(),
            Command::Reorder => cluster.network = cluster.network.drain(..).rev().collect(),
            Command::Isolate(ids) => cluster.isolated = numbers_as_ids(ids)?.into_iter().collect(),
            Command::Heal => cluster.isolated.clear(),
            Command::Propose { id, count, bytes } => {
                for _ in 0..count.unwrap_or(1) {
                    self.request(*id, |raft, _| raft.propose(batch(*bytes)));
                }
            }
            Command::Read { id, context } => {
                let result = cluster.read(NodeId(*id), *context);
                self.trace_error(result);
            }
            Command::Change { id, voters, learners } => {
                self.change(*id, voters, learners.as_deref())?;
            }
            Command::Transfer { id, to } => self.transfer(*id, *to),
            Command::HoldDisk(id) => cluster.hold_disk(NodeId(*id)),
            Command::Persist { id, count: Some(count) } => cluster.persist(NodeId(*id), *count),
            Command::Persist { id, count: None } => cluster.release_disk(NodeId(*id)),
            Command::Compact { id, kept } => cluster.compact(NodeId(*id), *kept),
            Command::DeleteOldSnapshots(id) => cluster.delete_old_snapshots(NodeId(*id)),
            Command::Corrupt(id) => cluster.corrupt_next_snapshot(NodeId(*id)),
            Command::Crash(id) => cluster.crash(NodeId(*id), 0, 0),
            Command::Restart(id) => cluster.start(NodeId(*id)),
            Command::BreakLink { id, peer } => cluster.break_link(NodeId(*id), NodeId(*peer)),
            Command::LazyCommit { id, peer } => {
                cluster.with_raft(NodeId(*id), |raft, _| raft.set_lazy_commit(NodeId(*peer), true));
            }
            Command::Status(id) => self.show_status(*id)?,
            Command::Log(id) => self.show_log(*id)?,
        }
        Ok(())
    }

    fn transfer(&mut self, id: u64, to: Option<u64>) {
        self.request(id, |raft, now_ms| {
            raft.transfer_leadership(to.map(NodeId), crate::raft::LeaderHealth::Degraded, now_ms)
        });
    }

    fn start(&mut self, voters: u64, learners: u64, others: u64) {
        self.cluster = Cluster::new(self.config.clone(), SEED);
        let ids: Vec<u64> = (1..=voters + learners + others).collect();
        let (members, others) = ids.split_at((voters + learners) as usize);
        let (voters, learners) = members.split_at(voters as usize);
        for &id in members {
            self.cluster.add(NodeId(id), configuration(voters, learners), &[], 0);
        }
        for &id in others {
            self.cluster.add(NodeId(id), configuration(&[], &[]), &[], 0);
        }
        // Omit the initial role of each server from the trace.
        self.cluster.trace.clear();
    }

    fn start_with_logs(&mut self, logs: &[String]) -> Result<(), Box<dyn Error>> {
        self.cluster = Cluster::new(self.config.clone(), SEED);
        let voters: Vec<u64> = (1..=logs.len() as u64).collect();
        let logs: Vec<Vec<u64>> = logs.iter().map(|log| numbers(log)).collect::<Result<_, _>>()?;
        let term = logs.iter().flatten().max().copied().unwrap_or(0);
        for (log, &id) in logs.iter().zip(&voters) {
            self.cluster.add(NodeId(id), configuration(&voters, &[]), log, term);
        }
        self.cluster.trace.clear();
        Ok(())
    }

    fn time_out(&mut self, id: u64) -> Result<(), Box<dyn Error>> {
        let raft = self.cluster.raft(NodeId(id)).ok_or("it is down")?;
        self.cluster.now_ms = self.cluster.now_ms.max(raft.next_deadline_ms());
        self.cluster.tick(NodeId(id));
        Ok(())
    }

    fn abstain(&mut self, id: u64, ms: u64) {
        self.cluster.with_raft(NodeId(id), |raft, now_ms| raft.abstain_until(now_ms + ms));
    }

    fn change(
        &mut self,
        id: u64,
        voters: &str,
        learners: Option<&str>,
    ) -> Result<(), Box<dyn Error>> {
        let learners = learners.map_or(Ok(Vec::new()), numbers)?;
        let target = configuration(&numbers(voters)?, &learners);
        self.request(id, |raft, _| raft.propose_configuration(target));
        Ok(())
    }

    fn advance(&mut self, ms: u64, only: Option<&str>) -> Result<(), Box<dyn Error>> {
        self.cluster.now_ms += ms;
        let all = self.cluster.servers.keys().copied().collect();
        for id in only.map_or(Ok(all), numbers_as_ids)? {
            self.cluster.tick(id);
        }
        Ok(())
    }

    fn live(&mut self, ms: u64, only: Option<&str>) -> Result<(), Box<dyn Error>> {
        let step_ms = self.config.timing.heartbeat_ms();
        for _ in 0..ms / step_ms {
            self.advance(step_ms, only)?;
            self.settle();
        }
        Ok(())
    }

    fn request<T, E: std::fmt::Display>(
        &mut self,
        id: u64,
        act: impl FnOnce(&mut Raft, u64) -> Result<T, E>,
    ) {
        let result = self.cluster.with_raft(NodeId(id), act);
        self.trace_error(result);
    }

    fn trace_error<T, E: std::fmt::Display>(&mut self, result: Option<Result<T, E>>) {
        if let Some(Err(error)) = result {
            let _ = writeln!(self.cluster.trace, "refused: {error}");
        }
    }

    fn settle(&mut self) {
        for _ in 0..MAX_DELIVERIES {
            let Some(envelope) = self.cluster.network.pop_front() else { return };
            self.cluster.deliver(envelope);
        }
        panic!("the cluster does not come to rest");
    }

    /// Removes the selected messages from the network, at most `count` of them, and returns them.
    fn take(
        &mut self,
        count: Option<usize>,
        from: Option<u64>,
        to: Option<u64>,
        kind: Option<&str>,
    ) -> Vec<Envelope> {
        let mut chosen = Vec::new();
        let mut others = VecDeque::new();
        for envelope in self.cluster.network.drain(..) {
            let is_chosen = count.is_none_or(|count| chosen.len() < count)
                && from.is_none_or(|id| envelope.from == NodeId(id))
                && to.is_none_or(|id| envelope.to == NodeId(id))
                && kind.is_none_or(|kind| kind_of(&envelope.message) == kind);
            if is_chosen {
                chosen.push(envelope);
            } else {
                others.push_back(envelope);
            }
        }
        self.cluster.network = others;
        chosen
    }

    fn show_status(&mut self, id: u64) -> Result<(), Box<dyn Error>> {
        let status = self.cluster.raft(NodeId(id)).ok_or("it is down")?.status();
        let leader = status.leader.map_or("none".to_owned(), |leader| leader.0.to_string());
        let mut text = format!(
            "{id} {} term={} leader={leader} commit={} log={}..{} snapshot={} {}{}",
            status.role,
            status.term,
            status.commit,
            status.first_index,
            status.last_index,
            status.snapshot_index,
            format_configuration(status.configuration),
            if status.has_pending_change { " pending" } else { "" },
        );
        for (peer, progress) in &status.progress {
            let matched = progress.match_index;
            let state = progress.state;
            let _ = write!(text, "\n  {} match={matched} {state:?}", peer.0);
        }
        let _ = writeln!(self.cluster.trace, "{text}");
        Ok(())
    }

    fn show_log(&mut self, id: u64) -> Result<(), Box<dyn Error>> {
        let log = &self.cluster.raft(NodeId(id)).ok_or("it is down")?.log;
        let entries = Vec::from_iter(log.entries_from(log.first_index()).cloned());
        let terms: Vec<String> = entries.iter().map(|entry| entry.term().to_string()).collect();
        let _ = writeln!(self.cluster.trace, "{id} terms: {}", terms.join(" "));
        Ok(())
    }
}

fn twice(envelope: &Envelope) -> [Envelope; 2] {
    [envelope.clone(), envelope.clone()]
}

fn kind_of(message: &RaftMessage) -> String {
    message.to_string().split(' ').next().unwrap_or_default().to_owned()
}

fn numbers(list: &str) -> Result<Vec<u64>, Box<dyn Error>> {
    list.split(',').map(|number| Ok(number.parse()?)).collect()
}

fn numbers_as_ids(list: &str) -> Result<Vec<NodeId>, Box<dyn Error>> {
    Ok(numbers(list)?.into_iter().map(NodeId).collect())
}
