//! The limits that keep the table of sessions bounded.

use std::time::Duration;

use crate::machine::applied_state::mix;

/// The bytes that a session counts towards [`SessionLimits::table_bytes_max`], without its replies.
/// This is roughly the session's memory, including its share of the table's indexes.
pub(super) const SESSION_BYTES: usize = 160;

/// The bytes that a stored reply counts in addition to its length, for its pointer and the overhead
/// of its allocation.
pub(super) const REPLY_BYTES: usize = 32;

/// The limits of a state machine's sessions. They decide which commands are applied, so they must
/// be the same on every member, for the whole life of the cluster.
///
/// ```
/// use jangada::SessionLimits;
/// use std::time::Duration;
///
/// const LIMITS: SessionLimits = SessionLimits::DEFAULT.with_timeout(Duration::from_secs(600));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SessionLimits {
    /// The most open sessions. Beyond that, the least recently used session ends. By default
    /// 65,536.
    pub sessions_max: usize,
    /// The most commands that a session has in flight, and so the most replies that are stored for
    /// it. Further commands wait in the client. By default 512.
    pub in_flight_max: usize,
    /// The most bytes of one session's stored replies. A reply that does not fit is still returned,
    /// but if it is lost on its way, the client gets
    /// [`SessionError::ReplyLost`](crate::SessionError::ReplyLost). By default 1 MiB.
    pub session_bytes_max: usize,
    /// The most bytes of memory for all sessions, counting 160 bytes for each session, and each
    /// reply's length plus 32 bytes. Beyond that, the least recently used sessions end. By default
    /// 64 MiB.
    pub table_bytes_max: usize,
    /// How long an unused session lasts at least. By default an hour. Only time in which the group
    /// could take commands counts, no wall clock matters, and a new leader counts from the start.
    pub timeout: Duration,
}

impl SessionLimits {
    /// The default limits.
    pub const DEFAULT: SessionLimits = SessionLimits {
        // Enough for a session for each connection of a large service. That many idle sessions fill
        // a sixth of the table.
        sessions_max: 1 << 16,
        // Enough for one client to fill the batches of a log.
        in_flight_max: 512,
        // Enough for 512 replies of 2 KiB each. A durable state machine writes up to this much for
        // each session that a batch has changed.
        session_bytes_max: 1 << 20,
        // Nothing is applied while a snapshot copies the table, so the table must not be much
        // larger.
        table_bytes_max: 64 << 20,
        // As in LogCabin. An hour is longer than any interruption that a client should outlive.
        timeout: Duration::from_secs(3600),
    };

    /// Sets [`sessions_max`](Self::sessions_max).
    #[must_use]
    pub const fn with_sessions_max(self, sessions_max: usize) -> SessionLimits {
        SessionLimits { sessions_max, ..self }
    }

    /// Sets [`in_flight_max`](Self::in_flight_max).
    #[must_use]
    pub const fn with_in_flight_max(self, in_flight_max: usize) -> SessionLimits {
        SessionLimits { in_flight_max, ..self }
    }

    /// Sets [`session_bytes_max`](Self::session_bytes_max).
    #[must_use]
    pub const fn with_session_bytes_max(self, session_bytes_max: usize) -> SessionLimits {
        SessionLimits { session_bytes_max, ..self }
    }

    /// Sets [`table_bytes_max`](Self::table_bytes_max).
    #[must_use]
    pub const fn with_table_bytes_max(self, table_bytes_max: usize) -> SessionLimits {
        SessionLimits { table_bytes_max, ..self }
    }

    /// Sets [`timeout`](Self::timeout).
    #[must_use]
    pub const fn with_timeout(self, timeout: Duration) -> SessionLimits {
        SessionLimits { timeout, ..self }
    }

    /// Whether the table can hold one session of the largest size, and the 32-bit lengths in a row
    /// can describe that session.
    pub(super) fn has_room_for_one_session(&self) -> bool {
        let replies =
            self.in_flight_max as u128 * REPLY_BYTES as u128 + self.session_bytes_max as u128;
        let largest = SESSION_BYTES as u128 + replies;
        let is_positive = self.sessions_max > 0 && self.in_flight_max > 0 && self.timeout_ms() > 0;
        is_positive && largest <= self.table_bytes_max as u128 && largest < u128::from(u32::MAX)
    }

    pub(super) fn timeout_ms(&self) -> u64 {
        u64::try_from(self.timeout.as_millis()).unwrap_or(u64::MAX)
    }

    /// A hash of the limits. Each session's row stores the hash, so that a build with other limits
    /// refuses to load the row.
    pub(super) fn fingerprint(&self) -> u64 {
        let counts =
            [self.sessions_max, self.in_flight_max, self.session_bytes_max, self.table_bytes_max];
        counts.into_iter().fold(self.timeout_ms(), |hash, count| mix(hash, count as u64))
    }
}

impl Default for SessionLimits {
    fn default() -> SessionLimits {
        SessionLimits::DEFAULT
    }
}
