//! Describes the machine that runs the benchmarks, because the results depend on it.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;

use crate::Result;

/// Returns the processor, the kernel and the file system of `data`.
pub(crate) fn describe(data: &Path) -> Result<String> {
    fs::create_dir_all(data)?;
    let cores = thread::available_parallelism()?;
    let processor = processor()?;
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    Ok(format!(
        "{cores} cores, {processor}; Linux {}; data on {}",
        kernel.trim(),
        file_system(data)?
    ))
}

fn processor() -> Result<String> {
    let info = fs::read_to_string("/proc/cpuinfo")?;
    let model = info.lines().find(|line| line.starts_with("model name"));
    let name =
        model.and_then(|line| line.split_once(": ")).map_or("unknown processor", |field| field.1);
    Ok(name.to_owned())
}

/// Returns the file system type and the device of the mount that contains `path`.
fn file_system(path: &Path) -> Result<String> {
    let path = fs::canonicalize(path)?;
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let mount = mounts
        .lines()
        .map(|line| line.split(' ').collect::<Vec<_>>())
        .filter(|fields| fields.len() > 2 && path.starts_with(fields[1]))
        .max_by_key(|fields| fields[1].len());
    Ok(mount.map_or("unknown".to_owned(), |fields| format!("{} ({})", fields[2], fields[0])))
}

/// The CPU time of all processors since boot, in clock ticks.
pub(crate) struct CpuTicks {
    all: u64,
    /// Steal time: the ticks in which a processor had work, but the host of this virtual machine
    /// ran something else.
    stolen: u64,
}

impl CpuTicks {
    pub(crate) fn now() -> Result<CpuTicks> {
        // The first line has user, nice, system, idle, iowait, irq, softirq and steal; see
        // proc_stat(5).
        let stat = fs::read_to_string("/proc/stat")?;
        let fields = stat.split_whitespace().skip(1).take(8).map(str::parse);
        let ticks: Vec<u64> = fields.collect::<std::result::Result<_, _>>()?;
        let stolen = *ticks.get(7).ok_or("/proc/stat has no steal time")?;
        Ok(CpuTicks { all: ticks.iter().sum(), stolen })
    }

    /// Returns the percentage of steal time among the ticks since `self` was read.
    pub(crate) fn stolen_percent(&self) -> Result<f64> {
        let now = CpuTicks::now()?;
        Ok(100.0 * (now.stolen - self.stolen) as f64
            / now.all.saturating_sub(self.all).max(1) as f64)
    }
}

/// Returns the first line that `program --version` prints.
pub(crate) fn version(program: &OsStr) -> Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.map_err(|error| format!("cannot run {}: {error}", program.display()))?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
}
