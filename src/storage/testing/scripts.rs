//! Runs the golden scripts in `testscripts/`. Each script shows one behaviour of a server's data
//! directory.
//!
//! A command prints its disk operations, one per line. `crash` interrupts the operations of the
//! next command. `restart` prints the recovered state and the repairs.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;

use goldenscript::{Context, Runner};
use test_each_file::test_each_path;

use super::{CLUSTER, IDENTITY, entry, meta};
use crate::storage::op::{BlockWrite, DiskOp, FileName, SnapshotSource};
use crate::storage::{CrashDisk, DurableStorage, RecoveredState, ServerIdentity, SnapshotEncoder};
use crate::types::{Entry, HardState, Index, NodeId, Term};

test_each_path! { in "./src/storage/testscripts" as golden => run_script }

fn run_script(path: &Path) {
    let disk = CrashDisk::default();
    let mut script = ScriptRunner { disk, storage: None, segment_bytes: 0, crash: None };
    goldenscript::run(&mut script, path).expect("the script runs");
}

struct ScriptRunner {
    disk: CrashDisk,
    /// `None` before the first start and after a crash.
    storage: Option<DurableStorage>,
    segment_bytes: u64,
    crash: Option<CrashPoint>,
}

/// The point at which the next list of ops is interrupted.
struct CrashPoint {
    /// The number of ops that complete before the crash.
    after_ops: usize,
    /// The number of sectors of 512 bytes of the next op's write that reach the disk.
    sectors: usize,
}

/// The commands of a script. `sizes` lists the value size of each entry in bytes, separated by
/// commas.
#[derive(goldenscript::Command)]
enum Command {
    /// Starts a new server. A segment has this many blocks of 4096 bytes, including its header. The
    /// server belongs to a cluster unless `is_looking` is set.
    Start {
        blocks: u64,
        #[arg(key, optional)]
        is_looking: bool,
    },
    /// Joins a cluster.
    Join,
    /// Appends entries of these sizes.
    Append { first: u64, term: u64, sizes: String },
    /// Votes, and appends the entry `first` if it is given.
    Vote {
        term: u64,
        candidate: u64,
        #[arg(key)]
        first: Option<u64>,
    },
    /// Takes a snapshot after this entry.
    Snapshot { index: u64, term: u64 },
    /// Receives a snapshot from the leader, and restarts the log after it.
    Install { index: u64, term: u64 },
    /// Receives a snapshot from the leader, and crashes before the log is restarted.
    Receive { index: u64, term: u64 },
    /// Drops the log before this entry.
    Truncate(u64),
    /// Creates a spare if the log will soon need one.
    Spare,
    /// Writes the end mark, which records the log's last durable block.
    Mark,
    /// Writes an end mark which records that the log has lost this entry.
    MarkLoss(u64),
    /// Makes the next command crash after some ops, in the middle of a write.
    Crash {
        #[arg(key, optional)]
        after_ops: usize,
        #[arg(key, optional)]
        sectors: usize,
    },
    /// Changes one byte of a file.
    Corrupt { file: String, offset: usize },
    /// Undoes the last durable write at this offset, as if the disk had lost it.
    Revert { file: String, offset: u64 },
    /// Removes a file durably, to simulate its loss.
    Lose(String),
    /// Stops the server and recovers it.
    Restart,
    /// Lists the files.
    Files,
}

impl Runner for ScriptRunner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        self.run_command(command)
    }
}

impl ScriptRunner {
    fn run_command(&mut self, command: &Command) -> Result<String, Box<dyn Error>> {
        match command {
            Command::Start { blocks, is_looking } => Ok(self.start(*blocks, *is_looking)),
            Command::Join => {
                let ops = self.storage()?.join_cluster(CLUSTER);
                Ok(self.execute(&ops))
            }
            Command::Append { first, term, sizes } => {
                let entries = entries(*first, *term, sizes)?;
                let ops = self.storage()?.append(None, &entries);
                Ok(self.execute(&ops))
            }
            Command::Vote { term, candidate, first } => {
                let vote = Some(NodeId(*candidate));
                let hard_state = HardState { term: Term(*term), vote };
                let entries: Vec<Entry> =
                    first.iter().map(|first| entry(*first, *term, 0)).collect();
                let ops = self.storage()?.append(Some(hard_state), &entries);
                Ok(self.execute(&ops))
            }
            Command::Snapshot { index, term } => {
                self.snapshot(SnapshotSource::Local, *index, *term)
            }
            Command::Receive { index, term } => {
                self.snapshot(SnapshotSource::Received, *index, *term)
            }
            Command::Install { index, term } => {
                let mut output = self.snapshot(SnapshotSource::Received, *index, *term)?;
                let ops = self.storage()?.reset_after(&meta(*index, *term));
                output += &self.execute(&ops);
                Ok(output)
            }
            Command::Truncate(first_retained) => {
                let ops = self.storage()?.truncate_before(Index(*first_retained));
                Ok(self.execute(&ops))
            }
            Command::Spare => {
                let Some(ops) = self.storage()?.prepare_spare() else { return Ok(String::new()) };
                let output = self.execute(&ops);
                self.storage()?.spare_ready();
                Ok(output)
            }
            Command::Mark => self.mark(),
            Command::MarkLoss(entry) => {
                self.storage()?.record_lost_entry(Index(*entry));
                self.mark()
            }
            Command::Crash { after_ops, sectors } => {
                self.crash = Some(CrashPoint { after_ops: *after_ops, sectors: *sectors });
                Ok(String::new())
            }
            Command::Corrupt { file, offset } => {
                let file = self.file(file)?;
                self.disk.corrupt(file, |bytes| bytes[*offset] ^= 1);
                Ok(String::new())
            }
            Command::Revert { file, offset } => {
                let file = self.file(file)?;
                self.revert(file, *offset)?;
                Ok(String::new())
            }
            Command::Lose(file) => {
                let file = self.file(file)?;
                self.disk.delete_durably(file);
                Ok(String::new())
            }
            Command::Restart => self.restart(),
            Command::Files => Ok(self.disk.files().map(|file| short(file) + "\n").collect()),
        }
    }
}

impl ScriptRunner {
    fn start(&mut self, blocks: u64, is_looking: bool) -> String {
        self.segment_bytes = blocks * 4096;
        let identity =
            ServerIdentity { cluster: IDENTITY.cluster.filter(|_| !is_looking), ..IDENTITY };
        let (storage, ops) = DurableStorage::create(identity, self.segment_bytes);
        self.storage = Some(storage);
        self.execute(&ops)
    }

    fn mark(&mut self) -> Result<String, Box<dyn Error>> {
        self.storage()?.log_written();
        let ops = self.storage()?.write_end_mark();
        Ok(self.execute(&ops))
    }

    fn storage(&mut self) -> Result<&mut DurableStorage, Box<dyn Error>> {
        self.storage.as_mut().ok_or_else(|| "the server is down".into())
    }

    fn file(&self, name: &str) -> Result<FileName, Box<dyn Error>> {
        let found = self.disk.files().find(|found| short(*found) == name);
        found.ok_or_else(|| "there is no such file".into())
    }

    fn snapshot(
        &mut self,
        source: SnapshotSource,
        index: u64,
        term: u64,
    ) -> Result<String, Box<dyn Error>> {
        let bytes = SnapshotEncoder::new(CLUSTER, &meta(index, term), None).finish();
        let storage = self.storage()?;
        let mut ops = storage.snapshot_begin(source, Index(index));
        ops.extend(storage.snapshot_write(source, 0, bytes)?);
        ops.extend(storage.snapshot_finish(source));
        let output = self.execute(&ops);
        let Ok(storage) = self.storage() else { return Ok(output) };
        let ops = storage.snapshot_durable(source);
        Ok(output + &self.execute(&ops))
    }

    fn execute(&mut self, ops: &[DiskOp]) -> String {
        let mut output = String::new();
        let crash = self.crash.take();
        let done = crash.as_ref().map_or(ops.len(), |crash| crash.after_ops);
        for op in &ops[..done] {
            self.disk.execute(op);
            writeln!(output, "{}", format_op(op)).expect("a string takes all");
        }
        if let Some(crash) = crash {
            if let Some(DiskOp::WriteDurable(write)) = ops.get(done) {
                self.tear(write, crash.sectors * 512);
            }
            self.storage = None;
            output += "crash\n";
        }
        output
    }

    fn tear(&mut self, write: &BlockWrite, kept_bytes: usize) {
        let bytes = write.parts.concat();
        let kept = kept_bytes.min(bytes.len());
        let start = write.offset as usize;
        self.disk.corrupt(write.file, |file| {
            file[start..start + kept].copy_from_slice(&bytes[..kept]);
        });
    }

    fn revert(&mut self, file: FileName, offset: u64) -> Result<(), Box<dyn Error>> {
        let write =
            self.disk.recent_writes().find(|write| write.file == file && write.offset == offset);
        let before = write.ok_or("the write is not remembered")?.before();
        let start = offset as usize;
        self.disk.corrupt(file, |bytes| {
            bytes[start..start + before.len()].copy_from_slice(&before);
        });
        Ok(())
    }

    fn restart(&mut self) -> Result<String, Box<dyn Error>> {
        self.storage = None;
        let recovered = match DurableStorage::open_with_entries(&self.disk, self.segment_bytes) {
            Ok(Some(recovered)) => recovered,
            Ok(None) => return Ok("no server has lived here".into()),
            Err(error) => {
                let error = error.to_string();
                // The advice is always the same, so omit it.
                let what = error.split(". ").next().unwrap_or_default();
                return Ok(format!("error: {}", shorten(what)));
            }
        };
        let mut output = describe(&recovered);
        output += &self.execute(&recovered.repairs);
        self.storage = Some(recovered.storage);
        Ok(output)
    }
}

fn entries(first: u64, term: u64, sizes: &str) -> Result<Vec<Entry>, Box<dyn Error>> {
    let sizes: Vec<usize> = sizes.split(',').map(str::parse).collect::<Result<_, _>>()?;
    Ok((first..).zip(sizes).map(|(index, size)| entry(index, term, size)).collect())
}

fn describe(recovered: &RecoveredState) -> String {
    let HardState { term, vote } = recovered.hard_state;
    let vote = vote.map_or("none".into(), |vote| vote.0.to_string());
    let mut output = format!("term {term}, vote {vote}");
    if let Some(meta) = &recovered.snapshot {
        write!(output, ", snapshot {}@{}", meta.index, meta.term).expect("a string takes all");
    }
    output += ", entries";
    for entry in &recovered.entries {
        write!(output, " {}@{}", entry.index(), entry.term()).expect("a string takes all");
    }
    if let Some((file, offset)) = recovered.report.torn_block {
        write!(output, ", torn at {} {offset}", short(file)).expect("a string takes all");
    }
    if recovered.report.discarded_entries > 0 {
        let count = recovered.report.discarded_entries;
        write!(output, ", {count} discarded").expect("a string takes all");
    }
    output + "\n"
}

fn format_op(op: &DiskOp) -> String {
    match op {
        DiskOp::Create { file, len_bytes } => format!("create {} {len_bytes}", short(*file)),
        DiskOp::Write(write) => format!("write {}", format_write(write)),
        DiskOp::WriteDurable(write) => format!("write {} durably", format_write(write)),
        DiskOp::Sync { file } => format!("sync {}", short(*file)),
        DiskOp::Rename { from, to } => format!("rename {} to {}", short(*from), short(*to)),
        DiskOp::Remove { file } => format!("remove {}", short(*file)),
        DiskOp::SyncDir => "sync directory".into(),
    }
}

fn format_write(write: &BlockWrite) -> String {
    let range = format!("{} {}..{}", short(write.file), write.offset, write.end());
    if !matches!(write.file, FileName::Segment(_)) {
        return range;
    }
    let kept = match write.kept_bytes {
        0 => String::new(),
        kept_bytes => format!(" keeping {kept_bytes}"),
    };
    let records = write.parts[2..].iter().map(|part| {
        let entry = Entry::decode(&mut part.clone()).expect("a block's parts are records");
        format!(" {}@{}", entry.index(), entry.term())
    });
    match write.parts.len() {
        2 => format!("{range}{kept} restart"),
        _ => format!("{range}{kept} entries{}", records.collect::<String>()),
    }
}

/// Returns the file's name without leading zeros.
fn short(file: FileName) -> String {
    shorten(&file.to_string())
}

fn shorten(text: &str) -> String {
    let Some((kind, number)) = text.split_once("-0") else { return text.into() };
    format!("{kind}-{}", number.trim_start_matches('0'))
}
