//! Process metrics, read on each scrape. The memory and the start time come from `/proc`, and are
//! omitted on systems without it.

use std::path::Path;
use std::sync::OnceLock;

use jangada_listen::{open_files, open_files_limit};
use serde_json::{Value, json};

use crate::prometheus::{Exposition, Kind};

/// The process's start time, cached because finding it out takes a while.
static STARTED: OnceLock<Option<f64>> = OnceLock::new();

/// Where Linux describes its processes.
const PROC: &str = "/proc";

pub(super) fn expose(exposition: &mut Exposition) {
    let proc = Path::new(PROC);
    expose_with(exposition, memory(proc), *STARTED.get_or_init(|| start_time(proc)));
}

fn expose_with(exposition: &mut Exposition, memory: Option<(f64, f64)>, started: Option<f64>) {
    let mut gauge = |name: &str, help: &str, value: Option<f64>| {
        if let Some(value) = value {
            exposition.family(name, Kind::Gauge, help).sample(&[], value);
        }
    };
    let open = open_files().map(|count| count as f64);
    let limit = open_files_limit();
    gauge("os_fd_used", "The number of used file descriptors.", open);
    gauge("os_fd_limit", "The file descriptor limit.", limit);
    gauge("process_open_fds", "Number of open file descriptors.", open);
    gauge("process_max_fds", "Maximum number of open file descriptors.", limit);
    let (virtual_bytes, resident_bytes) = memory.unzip();
    gauge("process_resident_memory_bytes", "Resident memory size in bytes.", resident_bytes);
    gauge("process_virtual_memory_bytes", "Virtual memory size in bytes.", virtual_bytes);
    let most = rustix::process::getrlimit(rustix::process::Resource::As).current;
    gauge(
        "process_virtual_memory_max_bytes",
        "Maximum amount of virtual memory available in bytes.",
        // As in Go's library, no limit is the largest number.
        Some(most.map_or(u64::MAX as f64, |most| most as f64)),
    );
    gauge(
        "process_start_time_seconds",
        "Start time of the process since unix epoch in seconds.",
        started,
    );
    exposition
        .family(
            "process_cpu_seconds_total",
            Kind::Counter,
            "Total user and system CPU time spent in seconds.",
        )
        .sample(&[], processor_seconds());
}

/// The process in the format of Go's `expvar`: its command line, and those memory statistics that
/// are not specific to Go.
pub fn variables(command_line: &[String]) -> Value {
    let (virtual_bytes, resident_bytes) = memory(Path::new(PROC)).unwrap_or_default();
    json!({
        "cmdline": command_line,
        "file_descriptor_limit": open_files_limit().unwrap_or_default() as u64,
        "memstats": {
            "Alloc": resident_bytes as u64,
            "HeapAlloc": resident_bytes as u64,
            "Sys": virtual_bytes as u64,
        },
    })
}

/// The process's resident memory; 0 on systems without `/proc`.
pub(crate) fn resident_bytes() -> u64 {
    memory(Path::new(PROC)).unwrap_or_default().1 as u64
}

/// Virtual and resident size, in bytes.
fn memory(proc: &Path) -> Option<(f64, f64)> {
    let text = std::fs::read_to_string(proc.join("self/statm")).ok()?;
    let page_bytes = rustix::param::page_size() as f64;
    let mut pages = text.split_ascii_whitespace().map(|field| field.parse::<f64>().ok());
    Some((pages.next()?? * page_bytes, pages.next()?? * page_bytes))
}

/// When the process started, in seconds since the Unix epoch.
fn start_time(proc: &Path) -> Option<f64> {
    let stat = std::fs::read_to_string(proc.join("self/stat")).ok()?;
    // The program's name may contain anything. The start time is the twentieth field after it.
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks: f64 = fields.split_ascii_whitespace().nth(19)?.parse().ok()?;
    let system = std::fs::read_to_string(proc.join("stat")).ok()?;
    let boot = system.lines().find_map(|line| line.strip_prefix("btime "))?;
    let boot: f64 = boot.trim().parse().ok()?;
    Some(boot + ticks / rustix::param::clock_ticks_per_second() as f64)
}

fn processor_seconds() -> f64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_proc_only_the_memory_and_the_start_time_are_omitted() {
        let proc = Path::new("/nowhere");
        let mut exposition = Exposition::default();
        expose_with(&mut exposition, memory(proc), start_time(proc));
        let text = exposition.finish();
        for name in ["process_resident_memory_bytes", "process_start_time_seconds"] {
            assert!(!text.contains(name), "{text}");
        }
        for name in ["process_open_fds", "process_cpu_seconds_total"] {
            assert!(text.contains(name), "{text}");
        }
    }
}
