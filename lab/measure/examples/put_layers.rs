//! Breaks down the latency of one client's puts, using the system calls that `perf trace` shows for
//! the leader and one follower.
//!
//! ```sh
//! jangada dev &         # prints the processes, their endpoints and the leader
//! jangada bench put --clients 1 --duration 10s --endpoints LEADERS &
//! perf trace -T -p LEADER -o leader.txt &
//! perf trace -T -p FOLLOWER -o follower.txt &
//! sleep 3; kill %3 %4
//! cargo run -p jangada-measure --example put_layers -- leader.txt follower.txt
//! ```
//!
//! Tracing adds a microsecond or two to each call. Puts that were delayed by something else are
//! left out.

use std::error::Error;

use comfy_table::Table;

/// Times are in microseconds.
#[derive(Clone, Debug)]
struct Call {
    start: f64,
    end: f64,
    in_log: bool,
    name: String,
    file: Option<u32>,
    result: i64,
}

impl Call {
    fn read(line: &str) -> Option<Call> {
        let (start, rest) = line.trim_start().split_once(" (")?;
        let (took, rest) = rest.split_once("ms): ")?;
        let (thread, call) = rest.split_once(' ')?;
        let (call, result) = call.rsplit_once(" = ")?;
        let call = call.trim_start().trim_start_matches("... [continued]: ");
        let (name, arguments) = call.split_once('(')?;
        let file = arguments.strip_prefix("fd: ").map(|rest| {
            let end = rest.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(rest.len());
            rest[..end].parse()
        });
        let start = start.parse::<f64>().ok()? * 1e3;
        Some(Call {
            start,
            end: start + took.trim().parse::<f64>().ok()? * 1e3,
            in_log: thread.starts_with("jangada-log"),
            name: name.to_owned(),
            file: file.and_then(Result::ok),
            result: result.split_whitespace().next()?.parse().ok()?,
        })
    }
}

struct Calls(Vec<Call>);

impl Calls {
    fn read(path: &str) -> Result<Calls, Box<dyn Error>> {
        let text = std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?;
        let mut calls: Vec<Call> = text.lines().filter_map(Call::read).collect();
        calls.sort_by(|a, b| a.start.total_cmp(&b.start));
        Ok(Calls(calls))
    }

    fn next(&self, after: f64, name: &str, fits: impl Fn(&Call) -> bool) -> Option<&Call> {
        let from = self.0.partition_point(|call| call.start < after - LONGEST);
        let mut calls = self.0[from..].iter().take_while(|call| call.start < after + LONGEST);
        calls.find(|call| after <= call.end && call.name == name && fits(call))
    }
}

/// No put of interest takes longer.
const LONGEST: f64 = 20_000.0;

const PARTS: [&str; 8] = [
    "leader: reads the request, proposes, sends it to the followers",
    "on the way to the follower",
    "follower: looks at it, wakes the log's thread",
    "follower: writes and syncs its log",
    "follower: is woken, acknowledges",
    "on the way to the leader",
    "leader: waits for the majority's second disk, commits, applies, answers",
    "on the way to the client, the client, and the next request's way back",
];

fn parts(leader: &Calls, follower: &Calls, request: &Call) -> Option<[f64; PARTS.len()]> {
    let on_event_thread = |call: &Call| !call.in_log && call.result > 0;
    let sent = leader.next(request.end, "writev", on_event_thread)?;
    let came = |length: i64| move |call: &Call| !call.in_log && call.result == length;
    let received = follower.next(sent.start, "recvfrom", came(sent.result))?;
    let written = follower.next(received.end, "pwritev", |call| call.in_log)?;
    let synced = follower.next(written.end, "fdatasync", |call| call.in_log)?;
    let acknowledged = follower.next(synced.end, "writev", on_event_thread)?;
    let heard = leader.next(acknowledged.start, "recvfrom", came(acknowledged.result))?;
    let to_client = |call: &Call| !call.in_log && call.file == request.file;
    let answered = leader.next(heard.end, "sendto", to_client)?;
    let next = leader.next(answered.end, "recvfrom", |call| to_client(call) && call.result > 0)?;
    let marks = [
        request.end,
        sent.start,
        received.end,
        written.start,
        synced.end,
        acknowledged.start,
        heard.end,
        answered.start,
        next.end,
    ];
    let mut parts = [0.0; PARTS.len()];
    for (part, marks) in parts.iter_mut().zip(marks.windows(2)) {
        *part = marks[1] - marks[0];
    }
    parts.iter().all(|part| *part >= 0.0).then_some(parts)
}

fn main() -> Result<(), Box<dyn Error>> {
    let files: Vec<String> = std::env::args().skip(1).collect();
    let [leader, follower] = &files[..] else {
        return Err("name two files of 'perf trace -T': the leader's and a follower's".into());
    };
    let (leader, follower) = (Calls::read(leader)?, Calls::read(follower)?);
    // Only clients get their responses by `sendto`.
    let answer = leader.0.iter().find(|call| call.name == "sendto" && !call.in_log);
    let client = answer.ok_or("the leader sent no response; trace while a client puts")?.file;
    let requests = leader.0.iter().filter(|call| {
        call.name == "recvfrom" && !call.in_log && call.file == client && call.result > 0
    });
    let puts: Vec<_> = requests.filter_map(|call| parts(&leader, &follower, call)).collect();
    if puts.is_empty() {
        return Err("no put is in both files from its beginning to its end".into());
    }
    let mut table = Table::new();
    table.set_header(["part of a put", "median", "of nine in ten"]);
    let mut row = |name: &str, mut times: Vec<f64>| {
        times.sort_by(f64::total_cmp);
        let at = |part: f64| times[(part * (times.len() - 1) as f64) as usize];
        let spread = format!("{:.0} to {:.0} us", at(0.05), at(0.95));
        table.add_row([name.to_owned(), format!("{:.0} us", at(0.5)), spread]);
    };
    for (at, name) in PARTS.iter().enumerate() {
        row(name, puts.iter().map(|parts| parts[at]).collect());
    }
    row("all of it", puts.iter().map(|parts| parts.iter().sum()).collect());
    println!("{table}\n{} puts", puts.len());
    Ok(())
}
