//! Tests the log writer with the golden scripts in `testscripts/`. Each script lists commands and
//! their expected output. There are no real files, so each disk operation counts as done at once.
//!
//! `persist` and the other requests print nothing. `run` prints the steps that the log writer takes
//! for them.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;

use bytes::Bytes;
use goldenscript::{Context, Runner};
use test_each_file::test_each_path;

use super::{LogRequest, LogStep, LogWriter, PersistRequest};
use crate::raft::{ReadyNumber, SnapshotWrite};
use crate::storage::{
    BLOCK_BYTES, BlockWrite, DiskOp, DurableStorage, FileName, ServerIdentity, SnapshotSource,
};
use crate::types::{
    self, ClusterId, Entry, EntryBuilder, EntryKind, HardState, Index, LogSpace, NodeId,
    SnapshotMeta, Term,
};

test_each_path! { in "./src/replica/log/testscripts" as golden => run_script }

/// The size of a log segment: a header and three blocks.
const SEGMENT_BYTES: u64 = 4 * BLOCK_BYTES as u64;

fn run_script(path: &Path) {
    let identity = ServerIdentity { node: NodeId(1), cluster: None };
    let (storage, _) = DurableStorage::create(identity, SEGMENT_BYTES);
    let mut script = LogScript { log: LogWriter::default(), storage, space: LogSpace::default() };
    goldenscript::run(&mut script, path).expect("the script runs");
}

struct LogScript {
    log: LogWriter,
    storage: DurableStorage,
    /// The free space of the log that was last printed.
    space: LogSpace,
}

/// A command of a script. Entries and snapshots are `INDEX@TERM`, separated by commas.
/// `INDEX@TERM:4000` is an entry with a value of 4000 bytes.
#[derive(goldenscript::Command)]
enum LogScriptCommand {
    /// Queues a `PersistRequest`.
    Persist {
        number: u64,
        /// The new term and vote, as `TERM:CANDIDATE`.
        #[arg(key)]
        vote: Option<String>,
        #[arg(key)]
        entries: Option<String>,
        /// Chunks of a snapshot from the leader, each one disk block long. `1/3 of 9@2` is the
        /// first of three chunks of the snapshot at index 9 and term 2.
        #[arg(key)]
        parts: Option<String>,
    },
    /// Queues the truncation of the log before this index.
    Truncate(u64),
    /// Queues the creation of the cluster with this id. Its first entry is 1@1.
    Create(u64),
    /// Queues the request to join the cluster with this id.
    Join(u64),
    /// Takes steps of the log writer until there are none, or until it requests the check of a
    /// snapshot from the leader. That step prints `check INDEX@TERM`, and `Verified` answers it.
    Run,
    /// Takes one step of the log writer.
    Next,
    /// Gives the log writer the result of the check that it has requested: true if the leader's
    /// snapshot is valid, and false if it is corrupt. Then takes steps like `Run`.
    Verified(bool),
    /// Makes this server's own snapshot at this index durable.
    Snapshot(u64),
    /// Completes the creation of the spare segment, the preallocated file in which the log
    /// continues.
    SpareReady,
    /// Reports that the disk has no space for the spare segment.
    Refused,
    /// Prints whether all requests are done.
    Idle,
}

impl Runner for LogScript {
    type Command = LogScriptCommand;

    fn run(&mut self, command: &LogScriptCommand, _: &Context) -> Result<String, Box<dyn Error>> {
        match command {
            LogScriptCommand::Persist { number, vote, entries, parts } => {
                let number = ReadyNumber(*number);
                let hard_state = vote.as_deref().map(parse_vote).transpose()?;
                let entries = parse_list(entries.as_deref(), parse_entry)?;
                let snapshot_writes = parse_list(parts.as_deref(), parse_part)?;
                let persist = PersistRequest { number, hard_state, entries, snapshot_writes };
                self.log.queue.push_back(LogRequest::Persist(persist));
            }
            LogScriptCommand::Truncate(first_retained) => {
                self.log.queue.push_back(LogRequest::Truncate(Index(*first_retained)));
            }
            LogScriptCommand::Create(cluster) => {
                let entry = Entry::noop(Index(1), Term(1));
                let hard_state = HardState { term: Term(1), vote: None };
                let first = Some((entry, hard_state));
                self.log.queue.push_back(LogRequest::Enter(ClusterId(*cluster), first));
            }
            LogScriptCommand::Join(cluster) => {
                self.log.queue.push_back(LogRequest::Enter(ClusterId(*cluster), None));
            }
            LogScriptCommand::Run => return Ok(self.run()),
            LogScriptCommand::Next => {
                let step = self.log.next(&mut self.storage);
                return Ok(step.as_ref().map_or_default(show));
            }
            LogScriptCommand::Verified(is_sound) => {
                self.log.verified(*is_sound);
                return Ok(self.run());
            }
            LogScriptCommand::Snapshot(index) => self.take_snapshot(Index(*index)),
            LogScriptCommand::SpareReady => self.storage.spare_ready(),
            LogScriptCommand::Refused => self.storage.spare_failed_disk_full(),
            LogScriptCommand::Idle => return Ok(self.log.is_idle().to_string()),
        }
        Ok(String::new())
    }
}

impl LogScript {
    fn run(&mut self) -> String {
        let mut text = String::new();
        loop {
            let space = self.storage.log_space();
            if std::mem::replace(&mut self.space, space) != space {
                text += &format!("room is {space:?}\n");
            }
            let Some(step) = self.log.next(&mut self.storage) else { return text };
            text += &show(&step);
            if matches!(step, LogStep::Check(_)) {
                return text;
            }
        }
    }

    fn take_snapshot(&mut self, index: Index) {
        // The scripts have no real files, so discard the returned disk operations, and treat them
        // as done.
        let _ = self.storage.snapshot_begin(SnapshotSource::Local, index);
        let _ = self.storage.snapshot_finish(SnapshotSource::Local);
        let _ = self.storage.snapshot_durable(SnapshotSource::Local);
    }
}

fn parse_list<T>(
    list: Option<&str>,
    parse: fn(&str) -> Result<T, Box<dyn Error>>,
) -> Result<Vec<T>, Box<dyn Error>> {
    list.into_iter().flat_map(|list| list.split(", ")).map(parse).collect()
}

fn parse_vote(text: &str) -> Result<HardState, Box<dyn Error>> {
    let (term, candidate) = text.split_once(':').ok_or("a vote is TERM:CANDIDATE")?;
    Ok(HardState { term: Term(term.parse()?), vote: Some(NodeId(candidate.parse()?)) })
}

fn parse_entry(text: &str) -> Result<Entry, Box<dyn Error>> {
    let (index, rest) = text.split_once('@').ok_or("an entry is INDEX@TERM")?;
    let (term, value_bytes) = rest.split_once(':').unwrap_or((rest, ""));
    let index = Index(index.parse()?);
    let term = Term(term.parse()?);
    if value_bytes.is_empty() {
        return Ok(Entry::noop(index, term));
    }
    let mut builder = EntryBuilder::new(EntryKind::Commands, 0);
    let value = Bytes::from(vec![0; value_bytes.parse()?]);
    builder.push(&types::Command::Set { key: Bytes::from_static(b"key"), value });
    Ok(builder.seal(index, term))
}

fn parse_part(text: &str) -> Result<SnapshotWrite, Box<dyn Error>> {
    let (place, position) = text.split_once(" of ").ok_or("a part is PART/PARTS of INDEX@TERM")?;
    let (part, parts) = place.split_once('/').ok_or("its place is PART/PARTS")?;
    let entry = parse_entry(position)?;
    let index = entry.index();
    let term = entry.term();
    let meta = SnapshotMeta { index, term, ..SnapshotMeta::default() };
    let offset = (part.parse::<u64>()? - 1) * BLOCK_BYTES as u64;
    let data = Bytes::from(vec![0; BLOCK_BYTES]);
    Ok(SnapshotWrite { meta, offset, data, last: part == parts })
}

fn show(step: &LogStep) -> String {
    match step {
        LogStep::Write(ops) => format!("write\n{}", show_ops(ops)),
        LogStep::PrepareSpare(ops) => format!("prepare a spare\n{}", show_ops(ops)),
        LogStep::Check(meta) => format!("check {}@{}\n", meta.index, meta.term),
        LogStep::Load(index) => format!("load {index}\n"),
        LogStep::Persisted(number) => format!("{} is durable\n", number.0),
        LogStep::SnapshotRejected(_, reason) => format!("rejected; {reason}\n"),
        LogStep::SnapshotInstalled(meta) => format!("installed {}@{}\n", meta.index, meta.term),
        LogStep::Entered(cluster, _) => format!("entered {}\n", cluster.0),
        LogStep::BallotStored => "ballot stored\n".to_owned(),
    }
}

fn show_ops(ops: &[DiskOp]) -> String {
    let mut text = String::new();
    for op in ops {
        let op = match op {
            DiskOp::Create { file, .. } => format!("create {}", short(*file)),
            DiskOp::Write(write) => format!("write {}", show_write(write)),
            DiskOp::WriteDurable(write) => format!("write {} durably", show_write(write)),
            DiskOp::Sync { file } => format!("sync {}", short(*file)),
            DiskOp::Rename { from, to } => format!("rename {} to {}", short(*from), short(*to)),
            DiskOp::Remove { file } => format!("remove {}", short(*file)),
            DiskOp::SyncDir => "sync directory".into(),
        };
        writeln!(text, "  {op}").expect("a string takes all");
    }
    text
}

/// Formats the file, the byte range and the new entries of a disk write. A write begins at a block
/// boundary, so its first part repeats bytes that are already on disk, and is skipped.
fn show_write(write: &BlockWrite) -> String {
    let mut text = format!("{} {}..{}", short(write.file), write.offset, write.end());
    let entries =
        write.parts.iter().skip(1).filter_map(|part| Entry::decode(&mut part.clone()).ok());
    for entry in entries {
        write!(text, " {}@{}", entry.index(), entry.term()).expect("a string takes all");
    }
    text
}

/// Returns the name of a file without leading zeros.
fn short(file: FileName) -> String {
    let name = file.to_string();
    let Some((kind, number)) = name.split_once("-0") else { return name };
    format!("{kind}-{}", number.trim_start_matches('0'))
}
