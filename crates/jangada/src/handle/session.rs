//! The client's side of a session, which repeats a command until it has the reply.

use std::collections::BTreeSet;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use crate::handle::{Handle, block_on};
use crate::machine::StateMachine;
use crate::machine::sessions::{
    SessionCommand, SessionId, SessionRefusal, SessionReply, Sessions, StoredReply,
};
use crate::member::ProposeError;

/// Limits a session's commands in flight. It stays below the default of
/// `SessionLimits::replies_max`, beyond which the state machine would reject them.
const WINDOW: u64 = 32;

/// Why a command of a session has no reply.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum SessionError {
    /// The session was idle for too long, or was evicted.
    Expired {
        /// Whether the command may have been applied.
        in_doubt: bool,
    },
    /// All of the session's members have stopped.
    Stopped {
        /// Whether the command may have been applied, or may yet be.
        in_doubt: bool,
    },
    /// The leader's disk is nearly full, and the command frees no space.
    NoSpace {
        /// Whether the command may have been applied, or may yet be.
        in_doubt: bool,
    },
    /// All of the session's running members are quarantined.
    Quarantined {
        /// Whether the command may have been applied, or may yet be.
        in_doubt: bool,
    },
    /// The command was applied, but its reply was lost and too large to store.
    ReplyLost,
    /// The session was resumed with an outdated serial number. This call applied nothing.
    StaleSerial,
    /// The command is too large, and was not applied.
    TooLarge,
    /// Not all members support the command's version. It was not applied.
    UnsupportedVersion,
}

impl std::fmt::Display for SessionError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            SessionError::Expired { in_doubt: false } => {
                "the session has expired; the command was not applied, open another session"
            }
            SessionError::Expired { in_doubt: true } => {
                "the session has expired; the command was applied once or not at all: check the \
                 state before you retry in another session"
            }
            SessionError::Stopped { in_doubt: false } => {
                "every member that the session knows has stopped; the command was not applied"
            }
            SessionError::Stopped { in_doubt: true } => {
                "every member that the session knows has stopped; the command is applied once or \
                 not at all"
            }
            SessionError::ReplyLost => {
                "the command was applied once; the reply was lost and exceeded the storage limit"
            }
            SessionError::StaleSerial => {
                "the session has used this serial number and acknowledged its reply; resume it in \
                 one process only, with the serial number of its first command without a reply"
            }
            SessionError::NoSpace { .. } => {
                "the disk of the leader's log is nearly full; free some space and retry"
            }
            SessionError::Quarantined { .. } => {
                "every member that the session knows is quarantined; ask another"
            }
            SessionError::UnsupportedVersion => {
                "not all members support the version of the command; it was not applied, upgrade \
                 them first"
            }
            SessionError::TooLarge => {
                "the command is larger than an entry may be; it was not applied"
            }
        })
    }
}

impl std::error::Error for SessionError {}

impl<R> std::fmt::Debug for SessionAnswer<'_, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SessionAnswer").finish_non_exhaustive()
    }
}

/// Applies commands exactly once, as long as the session lasts. An unused session expires: see
/// [`Session::keep_alive`].
///
/// It needs no async runtime.
pub struct Session<M: StateMachine<Reply: StoredReply>> {
    handles: Vec<Handle<Sessions<M>>>,
    /// The position in `handles` of the member that is tried first.
    at: AtomicUsize,
    id: SessionId,
    window: Mutex<Window>,
    /// Whether an earlier process may have proposed the same commands.
    is_resumed: bool,
}

/// The serial numbers in flight.
#[derive(Debug, Default)]
struct Window {
    /// The highest number handed out.
    serial_last: u64,
    /// All commands up to this number have their reply, or were abandoned.
    answered_up_to: u64,
    /// Commands that have their reply although an earlier one does not.
    answered_beyond: BTreeSet<u64>,
    /// The commands that wait for room in the window.
    wakers: Vec<Waker>,
}

impl Window {
    fn answered(&mut self, serial: u64) {
        self.answered_beyond.insert(serial);
        while self.answered_beyond.remove(&(self.answered_up_to + 1)) {
            self.answered_up_to += 1;
        }
        self.wakers.drain(..).for_each(Waker::wake);
    }
}

/// A slot in the window, freed on the reply or when the future is dropped.
struct Serial<'a> {
    window: &'a Mutex<Window>,
    serial: u64,
}

impl Drop for Serial<'_> {
    fn drop(&mut self) {
        lock(self.window).answered(self.serial);
    }
}

fn lock(window: &Mutex<Window>) -> MutexGuard<'_, Window> {
    window.lock().expect("nothing panics while the window is held")
}

/// A command of a session in flight.
///
/// # Cancel safety
/// Dropping this ends the retries. The command is applied at most once.
#[must_use = "a command is proposed when it is awaited"]
pub struct SessionAnswer<'a, R>(Pin<Box<dyn Future<Output = Result<R, SessionError>> + Send + 'a>>);

impl<R> SessionAnswer<'_, R> {
    /// Blocks until the command has its reply.
    ///
    /// # Errors
    /// As the future.
    pub fn wait(self) -> Result<R, SessionError> {
        block_on(self)
    }
}

impl<R> Future for SessionAnswer<'_, R> {
    type Output = Result<R, SessionError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(context)
    }
}

/// The outcome of all attempts to propose a command.
struct Repeated<R> {
    reply: Result<SessionReply<R>, SessionError>,
    /// Whether an earlier attempt may have been applied.
    in_doubt: bool,
}

impl<M: StateMachine<Reply: StoredReply>> Session<M> {
    /// Opens a session, which tries `handles` in turn. One is enough for a member that stays.
    pub fn open<'a>(
        handles: impl IntoIterator<Item = Handle<Sessions<M>>>,
    ) -> SessionAnswer<'a, Session<M>> {
        let handles: Vec<_> = handles.into_iter().collect();
        SessionAnswer(Box::pin(async move {
            let at = AtomicUsize::new(0);
            let opened = propose_with_retries(&handles, &at, 1, || SessionCommand::Open).await;
            match opened.reply? {
                SessionReply::Opened(id) => {
                    Ok(Session { handles, at, id, window: Mutex::default(), is_resumed: false })
                }
                _ => unreachable!("a session is opened, or there is no answer"),
            }
        }))
    }

    /// Continues a session of an earlier process, on any member. That process must have stored the
    /// [ID](Session::id), and each command with its [serial number](Session::next_serial) before
    /// proposing it.
    ///
    /// `next_serial` belongs to the first command without a recorded reply. Propose that command
    /// and all later ones again, unchanged and in order. Each that was applied gets its stored
    /// reply.
    ///
    /// Each command lets the cluster forget the replies that have arrived, so record a reply before
    /// polling another command. Otherwise the repeated command fails with
    /// [`SessionError::StaleSerial`], although it may have been applied.
    ///
    /// Fails with [`SessionError::Expired`] if the session has ended.
    pub fn resume<'a>(
        handles: impl IntoIterator<Item = Handle<Sessions<M>>>,
        id: SessionId,
        next_serial: u64,
    ) -> SessionAnswer<'a, Session<M>> {
        let serial_last = next_serial.saturating_sub(1);
        let window = Window { serial_last, answered_up_to: serial_last, ..Window::default() };
        let (handles, at) = (handles.into_iter().collect(), AtomicUsize::new(0));
        let session = Session { handles, at, id, window: Mutex::new(window), is_resumed: true };
        SessionAnswer(Box::pin(async move {
            session.keep_alive().await?;
            Ok(session)
        }))
    }

    /// The serial number of the next command, from 1. A command takes its number when its future is
    /// first polled and fewer than 32 are in flight.
    #[must_use]
    pub fn next_serial(&self) -> u64 {
        lock(&self.window).serial_last + 1
    }

    /// The session's ID.
    #[must_use]
    pub fn id(&self) -> SessionId {
        self.id
    }

    /// The same session with other handles, such as those of restarted members.
    #[must_use]
    pub fn with_handles(
        self,
        handles: impl IntoIterator<Item = Handle<Sessions<M>>>,
    ) -> Session<M> {
        Session { handles: handles.into_iter().collect(), ..self }
    }

    /// Proposes a command once the future is polled, and retries until it has a reply. It is
    /// applied exactly once if there is a reply, and otherwise at most once.
    pub fn propose<'a>(&'a self, command: &'a [u8]) -> SessionAnswer<'a, M::Reply> {
        self.propose_version(command, 1)
    }

    /// As [`Session::propose`], with the `version` of the command's encoding.
    pub fn propose_version<'a>(
        &'a self,
        command: &'a [u8],
        version: u16,
    ) -> SessionAnswer<'a, M::Reply> {
        SessionAnswer(Box::pin(async move {
            let place = self.acquire_serial().await;
            let make = || SessionCommand::Propose {
                session: self.id,
                serial: place.serial,
                answered_up_to: lock(&self.window).answered_up_to,
                command,
            };
            let Repeated { mut reply, in_doubt } =
                propose_with_retries(&self.handles, &self.at, version, make).await;
            if let Err(
                SessionError::Stopped { in_doubt }
                | SessionError::NoSpace { in_doubt }
                | SessionError::Quarantined { in_doubt },
            ) = &mut reply
            {
                *in_doubt |= self.is_resumed;
            }
            match reply? {
                SessionReply::Applied(reply) => Ok(reply),
                SessionReply::Refused(SessionRefusal::Unknown) => {
                    Err(SessionError::Expired { in_doubt: in_doubt || self.is_resumed })
                }
                SessionReply::Refused(SessionRefusal::Answered) => Err(SessionError::StaleSerial),
                SessionReply::Refused(SessionRefusal::NotKept) => Err(SessionError::ReplyLost),
                _ => unreachable!("a session's command is applied, or its session has ended"),
            }
        }))
    }

    /// Keeps an idle session from expiring. Call it periodically.
    pub fn keep_alive(&self) -> SessionAnswer<'_, ()> {
        SessionAnswer(Box::pin(async move {
            let make = || SessionCommand::KeepAlive(self.id);
            match propose_with_retries(&self.handles, &self.at, 1, make).await.reply? {
                SessionReply::KeptAlive => Ok(()),
                _ => Err(SessionError::Expired { in_doubt: self.is_resumed }),
            }
        }))
    }

    /// Closes the session. Succeeds if it has ended already.
    pub fn close<'a>(self) -> SessionAnswer<'a, ()>
    where
        M: 'a,
    {
        SessionAnswer(Box::pin(async move {
            let make = || SessionCommand::Close(self.id);
            propose_with_retries(&self.handles, &self.at, 1, make).await.reply.map(|_| ())
        }))
    }

    /// Takes the next serial number once there is room in the window.
    async fn acquire_serial(&self) -> Serial<'_> {
        let serial = poll_fn(|context| {
            let mut window = lock(&self.window);
            if window.serial_last >= window.answered_up_to + WINDOW {
                window.wakers.push(context.waker().clone());
                return Poll::Pending;
            }
            window.serial_last += 1;
            Poll::Ready(window.serial_last)
        });
        let serial = serial.await;
        Serial { window: &self.window, serial }
    }
}

/// Proposes a command to the members in turn, until it has a reply or an error that a retry cannot
/// mend. `make` builds the command anew for each attempt, with the newest acknowledgement.
async fn propose_with_retries<'a, M: StateMachine<Reply: StoredReply>>(
    handles: &[Handle<Sessions<M>>],
    at: &AtomicUsize,
    version: u16,
    make: impl Fn() -> SessionCommand<'a> + Send,
) -> Repeated<M::Reply> {
    let mut in_doubt = false;
    let mut quarantined_in_a_row = 0;
    // A private position, so that concurrent commands cannot make this one skip a member.
    let mut next = next_running(handles, at.load(Ordering::Relaxed));
    while let Some(place) = next {
        let handle = &handles[place];
        let reply = match handle.propose_buffer(make().encode(), version).await {
            Ok(SessionReply::Refused(SessionRefusal::TooMany))
            | Err(ProposeError::Busy | ProposeError::NoLeader) => {
                quarantined_in_a_row = 0;
                None
            }
            Ok(reply) => Some(Ok(reply)),
            Err(ProposeError::TooLarge) => Some(Err(SessionError::TooLarge)),
            Err(ProposeError::NoSpace) => Some(Err(SessionError::NoSpace { in_doubt })),
            Err(ProposeError::Quarantined) => {
                quarantined_in_a_row += 1;
                let all = quarantined_in_a_row >= handles.len();
                all.then_some(Err(SessionError::Quarantined { in_doubt }))
            }
            // A member that has just started learns the cluster's version from its log.
            Err(ProposeError::UnsupportedVersion) if in_doubt => None,
            Err(ProposeError::UnsupportedVersion) => Some(Err(SessionError::UnsupportedVersion)),
            Err(ProposeError::InDoubt | ProposeError::Stopped) => {
                (in_doubt, quarantined_in_a_row) = (true, 0);
                None
            }
        };
        if let Some(reply) = reply {
            return Repeated { reply, in_doubt };
        }
        // The read paces the attempts: it completes once there is a leader.
        at.store(place + 1, Ordering::Relaxed);
        if let Some(place) = next_running(handles, place + 1) {
            let _ = handles[place].read_barrier().await;
        }
        next = next_running(handles, place + 1);
    }
    Repeated { reply: Err(SessionError::Stopped { in_doubt }), in_doubt }
}

/// The position of the first handle from `first` on whose member has not stopped.
fn next_running<M: StateMachine>(handles: &[Handle<M>], first: usize) -> Option<usize> {
    let mut in_turn = (0..handles.len()).map(|step| (first + step) % handles.len());
    in_turn.find(|place| !handles[*place].is_stopped())
}
