//! The simulator finds the mistakes of a second build, and runs clients that see their replies.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use jangada::{Context, StateMachine};
use jangada_sim::{Choices, Simulation};
use serde::{Deserialize, Serialize};

/// An account with a limit, and with these fields in its state and in its command.
macro_rules! build {
    ($name:ident, $version:literal, $limit:literal, $checksum:expr $(, $field:ident)*) => {
        #[derive(Clone, Debug, Default, Serialize, Deserialize)]
        struct $name {
            sum: u64,
            $(#[serde(default)] $field: u64,)*
        }

        impl StateMachine for $name {
            type Command = $name;
            type Reply = bool;

            const COMMAND_VERSION: u16 = $version;

            fn apply(&mut self, deposit: $name, _: &Context) -> bool {
                $(self.$field += deposit.$field;)*
                self.sum += deposit.sum.min($limit);
                deposit.sum <= $limit
            }

            fn command_version(_deposit: &$name) -> u16 {
                if 0 $(+ _deposit.$field)* > 0 { $version } else { 1 }
            }

            fn checksum(&self, _: u16) -> Option<u64> {
                let checksum: fn(&$name) -> u64 = $checksum;
                Some(checksum(self))
            }
        }

        impl $name {
            fn draw(choices: &mut Choices, _: u64) -> $name {
                $name { sum: choices.below(1000), $($field: choices.below(2),)* }
            }
        }
    };
}

build!(First, 1, 1000, |own| own.sum);
build!(Lowered, 1, 500, |own| own.sum);
build!(Forgetful, 1, 1000, |own| own.sum, bonus);
build!(Careful, 2, 1000, |own| own.sum, bonus);
build!(Digested, 1, 1000, jangada::digest);
build!(DigestedLater, 2, 1000, jangada::digest, bonus);

macro_rules! upgrade {
    ($old:ident, $new:ident) => {
        Simulation::new("account", $old::default, $old::draw)
            .upgrade_to($new::default, $new::draw)
            .seeds(0..1)
            .try_test()
    };
}

#[test]
fn an_upgrade_that_follows_the_guide_passes_and_each_mistake_is_named() {
    upgrade!(First, Careful).unwrap();
    for (result, expected) in [
        (upgrade!(First, Lowered), "the replies differ"),
        (upgrade!(First, Forgetful), "the field `bonus` has a value"),
        (upgrade!(Forgetful, First), "the field `bonus` has a value"),
        (upgrade!(Digested, DigestedLater), "the checksums differ"),
    ] {
        let reason = result.unwrap_err().reason;
        assert!(reason.contains(expected), "{reason}");
    }
}

const LEASE: Duration = Duration::from_millis(60);

/// Leases that a timer ends. With `CHECKS` unset, a worker can finish after its lease has ended.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Leases<const CHECKS: bool> {
    held: BTreeMap<u64, SystemTime>,
    expired: u64,
    finished: u64,
    granted: u64,
}

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Take,
    Finish(u64),
    Expire(u64),
}

impl<const CHECKS: bool> StateMachine for Leases<CHECKS> {
    type Command = Command;
    type Reply = Option<(u64, SystemTime)>;

    fn apply(&mut self, command: Command, context: &Context) -> Self::Reply {
        match command {
            Command::Take => {
                self.granted += 1;
                self.held.insert(self.granted, context.time + LEASE);
                return Some((self.granted, context.time));
            }
            Command::Finish(id) => {
                self.finished += u64::from(self.held.remove(&id).is_some() || !CHECKS);
            }
            Command::Expire(id) => {
                let end = self.held.remove(&id).expect("a timer fires once");
                assert!(end <= context.time, "a timer is never early");
                self.expired += 1;
            }
        }
        None
    }

    fn next_timer(&self, _: u16) -> Option<(SystemTime, Command)> {
        self.held.first_key_value().map(|(id, end)| (*end, Command::Expire(*id)))
    }
}

fn workers<const CHECKS: bool>() -> Simulation<Leases<CHECKS>> {
    Simulation::new("leases", Leases::default, |_, _| Command::Take)
        .clients(|_, view| match view.answered.last().and_then(|sent| sent.reply.flatten()) {
            // The first worker takes longer than its lease.
            Some((_, taken)) if view.client == 0 && view.time < taken + LEASE => None,
            Some((id, _)) => Some(Command::Finish(id)),
            None => Some(Command::Take),
        })
        .check("each lease ends once", |leases, _| {
            let known = leases.expired + leases.finished + leases.held.len() as u64;
            if known == leases.granted { Ok(()) } else { Err(format!("{leases:?}")) }
        })
}

#[test]
fn workers_that_see_their_replies_and_the_time_meet_timers_under_faults() {
    workers::<true>().test();
    assert_eq!(workers::<false>().try_test().unwrap_err().invariant, "each lease ends once");
}
