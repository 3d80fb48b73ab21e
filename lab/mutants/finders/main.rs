//! Checks that look for mutants, each by its name. `jangada-mutants` builds this program with
//! the bugs in it, and runs it for each of them.
//!
//! ```text
//! finders                                 prints the names
//! finders 'core world' 100000 10          tries seeds from 100000 on for 10 seconds
//! ```
//!
//! It prints how many seeds or states it has tried, the CPU time in microseconds, and the message
//! of the check that has found something.

#[path = "../../../crates/jangada/tests/cluster/mod.rs"]
mod cluster;
#[path = "../../../crates/wal/tests/corruption_points/mod.rs"]
mod corruption_points;
#[path = "../../../crates/wal/tests/crash_points/mod.rs"]
#[allow(dead_code, reason = "each test binary uses a part of it")]
mod crash_points;
#[path = "../../../crates/raft/tests/harness/mod.rs"]
mod harness;
#[path = "../../../crates/jangada/tests/histories/mod.rs"]
mod histories;
#[path = "../../../crates/wal/tests/leftovers/mod.rs"]
mod leftovers;
#[path = "../../../crates/jangada/tests/histories/operators.rs"]
#[allow(dead_code, reason = "each test binary uses a part of it")]
mod operators;
#[path = "../../../crates/jangada/tests/single_member/mod.rs"]
#[allow(dead_code, reason = "each test binary uses a part of it")]
mod single_member;
#[path = "../../../crates/kv/tests/harness/mod.rs"]
#[allow(dead_code, reason = "each test binary uses a part of it")]
mod store_harness;
#[path = "../../../crates/wal/tests/support/mod.rs"]
mod support;
#[path = "../../../crates/jangada/tests/transfers/mod.rs"]
mod transfers;

mod finders;

use std::time::Duration;

use finders::{FINDERS, Finder};

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [name, start, seconds] = &arguments[..] else {
        return FINDERS.iter().for_each(|(name, _)| println!("{name}"));
    };
    let (_, finder) = FINDERS.iter().find(|(known, _)| known == name).expect("a finder's name");
    let start: u64 = start.parse().expect("the first seed");
    let limit = Duration::from_secs(seconds.parse().expect("seconds"));
    std::panic::set_hook(Box::new(|_| {}));
    let begun = cpu_time();
    let mut tried = 0;
    let (unit, message) = match finder {
        Finder::States(try_all) => ("states", try_all(&mut tried)),
        Finder::Seeds(try_seed) => loop {
            let message = try_seed(start + tried);
            tried += 1;
            if message.is_some() || cpu_time() - begun >= limit {
                break ("seeds", message);
            }
        },
    };
    let micros = (cpu_time() - begun).as_micros();
    let message = message.unwrap_or_default().replace(char::is_control, " ");
    println!("{tried}\t{unit}\t{micros}\t{message}");
}

/// The CPU time of this process, which does not depend on how busy the machine is. If the kernel
/// does not count it, the clock is used.
fn cpu_time() -> Duration {
    let schedstat = std::fs::read_to_string("/proc/self/schedstat").ok();
    let nanos = schedstat.as_deref().and_then(|text| text.split(' ').next()?.parse().ok());
    nanos.map_or_else(wall_time, Duration::from_nanos)
}

fn wall_time() -> Duration {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.unwrap_or(Duration::ZERO)
}
