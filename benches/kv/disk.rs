//! A simulated disk with slow flushes, below a real journaling file system.
//!
//! ```text
//!   filesystem ──> loop device ──> a file on FUSE ──> an image in the page cache
//! ```
//!
//! A child process serves the FUSE file, one request at a time. It reads a new [`FlushTiming`] from
//! each line of its stdin. It unmounts the disk when stdin closes, so it also cleans up after the
//! parent gets Ctrl-C.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};
use std::{env, thread};

use bytes::{Buf, BufMut};
use mokv::prng::Prng;
use rustix::io::Errno;

use crate::{Result, load, store};

/// The first command-line argument that makes this program run as the FUSE child process.
pub(crate) const DEVICE: &str = "disk-device";

const SIZE_BYTES: u64 = 2 << 30;
const MAX_WRITE_BYTES: u32 = 128 << 10;
/// The fraction of the time that a disk with stalls is stalled.
const STALLED_SHARE: f64 = 0.03;

// The requests, flags and sizes of linux/fuse.h, version 7.26.
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const BIG_WRITES: u32 = 1 << 5;
const DIRECT_IO: u32 = 1;
const IN_HEADER_BYTES: usize = 40;
const OUT_HEADER_BYTES: usize = 16;
const WRITE_IN_BYTES: usize = 40;

/// The timing of a disk's flushes. The default has no delay.
#[derive(Clone, Copy, Default)]
pub(crate) struct FlushTiming {
    pub(crate) mean: Duration,
    /// The maximum deviation from the mean. Deviations are uniformly distributed.
    pub(crate) jitter: Duration,
    /// The length of the stalls, which begin at random times. A flush waits for the end of a stall.
    pub(crate) stall: Duration,
    /// The time that a write takes per byte, as on a volume with a throughput limit.
    pub(crate) per_byte: Duration,
}

/// A mounted slow disk. Drop the servers that use it first, because dropping the disk unmounts it.
pub(crate) struct SlowDisk {
    pub(crate) path: PathBuf,
    device: Child,
}

/// The state of the FUSE file that backs the loop device.
struct FuseDevice {
    image: File,
    flush: FlushTiming,
    /// The start of the current or the next stall.
    stall_at: Instant,
    prng: Prng,
}

impl SlowDisk {
    /// Mounts a new `filesystem` at `path`: ext4 or xfs. Its flushes have no delay yet.
    pub(crate) fn mount(filesystem: &str, path: PathBuf) -> Result<SlowDisk> {
        store::empty_directory(&path)?;
        let mut command = Command::new(env::current_exe()?);
        command.args([DEVICE, filesystem]).arg(&path);

        // Use a separate process group, so that Ctrl-C does not kill the child before it has
        // unmounted the disk.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut disk = SlowDisk { path, device: command.spawn()? };

        let output = disk.device.stdout.as_mut().expect("the output is piped");
        if output.read(&mut [0])? == 0 {
            return Err("cannot mount a slow disk; it needs root, FUSE and loop devices".into());
        }
        Ok(disk)
    }

    pub(crate) fn set(&self, flush: FlushTiming) -> Result<()> {
        let line = serde_json::to_string(&[flush.mean, flush.jitter, flush.stall, flush.per_byte])?;
        let mut input = self.device.stdin.as_ref().expect("the input is piped");
        Ok(writeln!(input, "{line}")?)
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        // `wait` closes the child's stdin, which makes it unmount and exit. The child reports its
        // own errors.
        let _status = self.device.wait();
    }
}

/// Runs the child process. `arguments` are the filesystem and its mount point.
pub(crate) fn run_device(arguments: &[String]) -> Result<()> {
    let [filesystem, path] = arguments else {
        return Err("give a filesystem and a path".into());
    };
    let file = Path::new(path).with_extension("image");
    let image = create_image(filesystem, &file)?;

    // The FUSE mount hides the image file, which stays accessible through its open descriptor.
    let fuse = File::options().read(true).write(true).open("/dev/fuse")?;
    let options = "--options=fd=0,rootmode=100600,user_id=0,group_id=0";
    let flags = ["--internal-only", "--types=fuse", options, DEVICE];
    run(Command::new("mount").args(flags).arg(&file).stdin(fuse.try_clone()?))?;

    let (sender, changes) = mpsc::channel();
    let prng = Prng::new(process::id().into());
    let device =
        FuseDevice { image, flush: FlushTiming::default(), stall_at: Instant::now(), prng };
    thread::spawn(move || device.serve(fuse, &changes));

    // The loop device keeps the file open, so the file needs no name afterwards.
    let mounted = run(Command::new("mount").arg("--options=loop").arg(&file).arg(path));
    run(Command::new("umount").arg("--lazy").arg(&file))?;
    fs::remove_file(file)?;
    mounted?;

    let follow_input = || -> Result<()> {
        // This empty line signals to the parent that the disk is mounted.
        writeln!(io::stdout())?;
        for line in io::stdin().lines() {
            let [mean, jitter, stall, per_byte]: [Duration; 4] = serde_json::from_str(&line?)?;
            sender.send(FlushTiming { mean, jitter, stall, per_byte })?;
        }
        Ok(())
    };
    let followed = follow_input();

    // Unmount lazily, because the io_uring of a killed server briefly keeps its files open.
    run(Command::new("umount").args(["--lazy", path]))?;
    followed
}

fn create_image(filesystem: &str, path: &Path) -> Result<File> {
    let image = File::create_new(path)?;
    image.set_len(SIZE_BYTES)?;

    let mut mkfs = Command::new(format!("mkfs.{filesystem}"));
    if filesystem == "ext4" {
        mkfs.args(["-b4096", "-Ohas_journal", "-Elazy_itable_init=0,lazy_journal_init=0"]);
    }
    run(mkfs.arg("-q").arg(path))?;
    Ok(image)
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().map_err(|error| format!("cannot run {command:?}: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim()).into())
    }
}

impl FuseDevice {
    /// Serves the kernel's FUSE requests until the file is closed.
    fn serve(mut self, mut fuse: File, changes: &Receiver<FlushTiming>) -> io::Result<()> {
        let mut buffer = vec![0; 2 * MAX_WRITE_BYTES as usize];
        loop {
            let len = fuse.read(&mut buffer)?;
            let (mut header, body) = buffer[..len].split_at(IN_HEADER_BYTES);
            let _len = header.get_u32_ne();
            let opcode = header.get_u32_ne();
            let id = header.get_u64_ne();
            if matches!(opcode, FORGET | INTERRUPT) {
                continue;
            }

            self.flush = changes.try_iter().last().unwrap_or(self.flush);
            let (errno, body) = match self.execute(opcode, body) {
                Ok(body) => (0, body),
                Err(error) => (error.raw_os_error().unwrap_or(Errno::IO.raw_os_error()), vec![]),
            };

            let mut response = Vec::new();
            response.put_u32_ne((OUT_HEADER_BYTES + body.len()) as u32);
            response.put_i32_ne(-errno);
            response.put_u64_ne(id);
            response.put_slice(&body);
            fuse.write_all(&response)?;
        }
    }

    /// Executes a request, and returns the body of its response.
    fn execute(&mut self, opcode: u32, request: &[u8]) -> io::Result<Vec<u8>> {
        let words = |words: &[u32]| words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        let offset = || (&request[8..]).get_u64_ne();
        let size = || (&request[16..]).get_u32_ne();

        Ok(match opcode {
            INIT => words(&[7, 26, 0, BIG_WRITES, 0, MAX_WRITE_BYTES]),
            OPEN => words(&[0, 0, DIRECT_IO, 0]),
            STATFS => vec![0; 80],
            GETATTR => {
                // `fuse_attr_out`, with only the size, the mode and the number of links.
                let mut attributes = vec![0; 104];
                (&mut attributes[24..]).put_u64_ne(SIZE_BYTES);
                (&mut attributes[76..]).put_u32_ne(0o100_600);
                (&mut attributes[80..]).put_u32_ne(1);
                attributes
            }
            READ => {
                let mut data = vec![0; size() as usize];
                let len = self.image.read_at(&mut data, offset())?;
                data.truncate(len);
                data
            }
            WRITE => {
                self.image.write_all_at(&request[WRITE_IN_BYTES..], offset())?;
                thread::sleep(self.flush.per_byte * size());
                words(&[size(), 0])
            }
            FSYNC => {
                let FlushTiming { mean, jitter, .. } = self.flush;
                let flush = mean - jitter + jitter.mul_f64(2.0 * load::uniform(&mut self.prng));
                thread::sleep(self.rest_of_stall() + flush);
                Vec::new()
            }
            _ => return Err(Errno::NOSYS.into()),
        })
    }

    /// Returns the time until the current stall ends, or zero. Stalls do not depend on the load.
    fn rest_of_stall(&mut self) -> Duration {
        let stall = self.flush.stall;
        if stall.is_zero() {
            return Duration::ZERO;
        }

        let now = Instant::now();
        while self.stall_at + stall < now {
            let gap = stall.mul_f64(load::exponential(&mut self.prng) / STALLED_SHARE);
            self.stall_at += stall + gap;
        }
        if self.stall_at <= now { self.stall_at + stall - now } else { Duration::ZERO }
    }
}
