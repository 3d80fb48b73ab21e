//! A lock service with leases and fencing tokens. `locks.md` explains it.

use std::collections::BTreeMap;
use std::time::Duration;

use jangada::ProposeError;
use jangada::raw::{
    ApplyResult, Entry, Handle, LocalCluster, Options, SnapshotError, SnapshotSupport, StateMachine,
};
use serde::{Deserialize, Serialize};

/// Limits the locks. Together with the size of a command, this bounds the state.
const LOCKS_MAX: usize = 10_000;

/// Limits a command, and thus the name and owner that a lock stores.
const COMMAND_BYTES_MAX: usize = 1024;

/// A request to the lock service. Repeating a command does no harm, so clients retry without a
/// session.
#[derive(Serialize, Deserialize)]
enum Command {
    /// Takes a free lock, or renews the owner's lease. Each client has an `owner` of its own.
    Acquire {
        name: String,
        owner: String,
        lease_ms: u64,
    },
    Release {
        name: String,
        token: u64,
    },
}

#[derive(PartialEq, Debug, Serialize)]
enum Reply {
    /// The caller holds the lock. The token is greater than that of every earlier holder.
    Granted {
        token: u64,
    },
    Held {
        by: String,
    },
    Released,
    Refused(&'static str),
}

#[derive(Serialize, Deserialize)]
struct Lock {
    owner: String,
    /// The fencing token: the index of the entry that granted the lock.
    token: u64,
    /// When the lease ends, in milliseconds of cluster time.
    expires_ms: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Locks(BTreeMap<String, Lock>);

impl Locks {
    /// Carries out a command. `index` and `now_ms` come from the log entry, so they are the same on
    /// every member.
    fn execute(&mut self, command: Command, index: u64, now_ms: u64) -> Reply {
        match command {
            Command::Acquire { name, owner, lease_ms } => {
                if self.0.len() >= LOCKS_MAX {
                    self.0.retain(|_, lock| now_ms < lock.expires_ms);
                }
                let token = match self.0.get(&name).filter(|lock| now_ms < lock.expires_ms) {
                    Some(lock) if lock.owner == owner => lock.token,
                    Some(lock) => return Reply::Held { by: lock.owner.clone() },
                    None if self.0.len() >= LOCKS_MAX => {
                        return Reply::Refused("too many locks; release some");
                    }
                    None => index,
                };
                let expires_ms = now_ms.saturating_add(lease_ms);
                self.0.insert(name, Lock { owner, token, expires_ms });
                Reply::Granted { token }
            }
            Command::Release { name, token } => {
                // A late release must not free the next holder's lock.
                if self.0.get(&name).is_some_and(|lock| lock.token == token) {
                    self.0.remove(&name);
                }
                Reply::Released
            }
        }
    }
}

impl StateMachine for Locks {
    type Reply = Reply;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<Reply>>) {
        for entry in commands {
            let (index, now_ms) = (entry.log_id().index.0, entry.header().time_ms);
            let reply = match serde_json::from_slice(entry.payload()) {
                Ok(command) if entry.payload().len() <= COMMAND_BYTES_MAX => {
                    self.execute(command, index, now_ms)
                }
                _ => Reply::Refused("the command is invalid or too long"),
            };
            results.push(ApplyResult { digest: crc32c::crc32c(&json(&reply)).into(), reply });
        }
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn save(&self, out: &mut Vec<u8>) {
        out.extend(json(self));
    }

    fn load(&mut self, state: &[u8]) -> Result<(), SnapshotError> {
        *self = serde_json::from_slice(state).map_err(|e| SnapshotError::Invalid(e.to_string()))?;
        Ok(())
    }
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("JSON can express these types")
}

/// What the lock protects: a file server, or a row in a database.
#[derive(Default)]
struct Storage {
    token_max: u64,
    text: String,
}

impl Storage {
    /// Writes unless a later holder has written already. The check and the write must be one atomic
    /// step.
    fn write(&mut self, token: u64, text: &str) -> Result<(), String> {
        if token < self.token_max {
            return Err(format!("token {token} is older than token {}", self.token_max));
        }
        (self.token_max, self.text) = (token, text.to_owned());
        Ok(())
    }
}

type Failure = Box<dyn std::error::Error>;

/// Proposes a command, and repeats it while its outcome is unknown.
fn request(member: &Handle<Locks>, command: &Command) -> Result<Reply, ProposeError> {
    loop {
        match member.propose(&json(command)).wait() {
            Err(ProposeError::InDoubt) => {}
            outcome => return outcome,
        }
    }
}

/// Waits for the lock, and returns its fencing token.
fn acquire(member: &Handle<Locks>, name: &str, owner: &str, lease_ms: u64) -> Result<u64, Failure> {
    let command = Command::Acquire { name: name.into(), owner: owner.into(), lease_ms };
    loop {
        match request(member, &command)? {
            Reply::Granted { token } => return Ok(token),
            Reply::Held { .. } => std::thread::sleep(Duration::from_millis(20)),
            other => return Err(format!("cannot acquire {name}: {other:?}").into()),
        }
    }
}

fn main() -> Result<(), Failure> {
    let cluster = LocalCluster::start(3, Options::default(), |_| Locks::default())?;
    let (members, mut storage) = (cluster.handles(), Storage::default());

    let alice = acquire(&members[0], "report", "alice", 200)?;
    println!("alice holds the lock with token {alice}, and then pauses");
    let bob = acquire(&members[1], "report", "bob", 600_000)?;
    println!("her lease has expired: bob holds the lock with token {bob}");
    storage.write(bob, "bob's report")?;

    let refusal = storage.write(alice, "alice's report").expect_err("the storage fences her");
    println!("alice wakes up, and the storage refuses her write: {refusal}");
    assert_eq!(storage.text, "bob's report");

    request(&members[0], &Command::Release { name: "report".into(), token: alice })?;
    let carol = Command::Acquire { name: "report".into(), owner: "carol".into(), lease_ms: 200 };
    assert_eq!(request(&members[2], &carol)?, Reply::Held { by: "bob".into() });
    request(&members[1], &Command::Release { name: "report".into(), token: bob })?;
    assert!(matches!(request(&members[2], &carol)?, Reply::Granted { token } if token > bob));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_storage_fences_a_holder_whose_lease_has_expired() {
        main().expect("the example runs");
    }

    #[test]
    fn a_renewal_keeps_the_token_and_a_snapshot_keeps_the_lease() {
        let by =
            |owner: &str| Command::Acquire { name: "a".into(), owner: owner.into(), lease_ms: 10 };
        let mut locks = Locks::default();
        assert_eq!(locks.execute(by("one"), 1, 0), Reply::Granted { token: 1 });
        assert_eq!(locks.execute(by("one"), 2, 9), Reply::Granted { token: 1 });
        let (mut state, mut loaded) = (Vec::new(), Locks::default());
        locks.save(&mut state);
        loaded.load(&state).expect("it reads what it wrote");
        assert_eq!(loaded.execute(by("two"), 3, 18), Reply::Held { by: "one".into() });
        assert_eq!(loaded.execute(by("two"), 4, 19), Reply::Granted { token: 4 });
    }
}
