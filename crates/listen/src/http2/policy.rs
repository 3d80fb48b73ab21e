//! The rules that `h2` leaves to its user: when to ping a client, and which clients to dismiss.

use std::io;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep};

use super::Settings;
use super::wire::Received;

/// Caps the ping interval and timeout at some decades, which do not overflow an `Instant`.
const PING_PAUSE_MAX: Duration = Duration::from_secs(1 << 30);

/// Early pings tolerated before the connection is closed. grpc-go's server also allows two.
const EARLY_PINGS_MAX: u64 = 2;

/// The control frames that a client may send within [`CONTROL_INTERVAL`], beyond those that
/// responses allow (RFC 9113, section 10.5). A client that cancels all its calls when a server
/// hangs sends some thousands. At this rate they take less than 1 % of a processor.
const CONTROL_FRAMES_MAX: u64 = 20_000;

const CONTROL_INTERVAL: Duration = Duration::from_secs(10);

/// How many control frames each frame of a response allows. Clients send two `WINDOW_UPDATE` frames
/// for what they have read, a ping to measure the round trip, and perhaps a reset.
const CONTROL_FRAMES_PER_RESPONSE: u64 = 4;

/// Pings a silent client, to find connections whose other end is gone.
pub(super) struct KeepAlive {
    pings: PingPong,
    timer: Pin<Box<Sleep>>,
    interval: Duration,
    timeout: Duration,
    /// Whether the client has sent anything since the timer was set.
    has_heard: bool,
    /// Whether the timer is the timeout of a ping.
    has_pinged: bool,
}

impl KeepAlive {
    pub(super) fn new(settings: &Settings, pings: PingPong) -> KeepAlive {
        let interval = settings.ping_interval.min(PING_PAUSE_MAX);
        let timeout = settings.ping_timeout.min(PING_PAUSE_MAX);
        let timer = Box::pin(tokio::time::sleep(interval));
        KeepAlive { pings, timer, interval, timeout, has_heard: false, has_pinged: false }
    }

    /// Notes that the client has sent something. Anything counts as the answer to a ping.
    pub(super) fn heard(&mut self) {
        self.has_heard = !self.has_pinged;
        if std::mem::take(&mut self.has_pinged) {
            self.timer.as_mut().reset(Instant::now() + self.interval);
        }
    }

    /// Sends a ping if one is due. Fails if the last has timed out.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while self.timer.as_mut().poll(context).is_ready() {
            if self.has_pinged {
                let problem = "the client does not answer pings";
                return Err(io::Error::new(io::ErrorKind::TimedOut, problem));
            }
            self.has_pinged = !std::mem::take(&mut self.has_heard);
            if self.has_pinged {
                // `h2` sends no ping until the answer to the last has been taken. If that answer is
                // still missing, the timeout applies to it.
                let _ = self.pings.poll_pong(context);
                let _ = self.pings.send_ping(Ping::opaque());
            }
            let pause = if self.has_pinged { self.timeout } else { self.interval };
            self.timer.as_mut().reset(Instant::now() + pause);
        }
        Ok(())
    }
}

/// Limits the frames that take time but are no requests.
pub(super) struct FramePolicy {
    ping_interval_min: Duration,
    ping_last: Option<Instant>,
    /// The pings that came too soon, since the server last sent a response.
    early_pings: u64,
    /// The control frames that the client may still send.
    allowance: u64,
    /// When the allowance was last topped up.
    topped_up: Instant,
}

impl FramePolicy {
    pub(super) fn new(settings: &Settings) -> FramePolicy {
        FramePolicy {
            ping_interval_min: settings.client_ping_interval_min,
            ping_last: None,
            early_pings: 0,
            allowance: CONTROL_FRAMES_MAX,
            topped_up: Instant::now(),
        }
    }

    /// Counts the frames of one round. In it, `h2` was handed `sent` frames of responses, and
    /// `has_written` a part of any. Returns the debug data for a `GOAWAY` if they are too many.
    pub(super) fn check(
        &mut self,
        received: &Received,
        sent: u64,
        has_written: bool,
    ) -> Result<(), &'static str> {
        if received.pings > 0 && !self.ping_interval_min.is_zero() {
            let now = Instant::now();
            let last = self.ping_last.replace(now);
            let is_early = last.is_some_and(|last| now - last < self.ping_interval_min);
            self.early_pings += received.pings - u64::from(!is_early);
        }

        // gRPC clients measure the bandwidth with a ping in each round trip, for as long as data
        // arrives. A round that writes a large response may span many round trips.
        if sent > 0 || has_written {
            self.early_pings = 0;
        }
        if self.early_pings > EARLY_PINGS_MAX {
            return Err("too_many_pings");
        }

        self.allowance += CONTROL_FRAMES_PER_RESPONSE * sent;
        if received.control_frames > self.allowance && self.topped_up.elapsed() >= CONTROL_INTERVAL
        {
            (self.allowance, self.topped_up) = (CONTROL_FRAMES_MAX, Instant::now());
        }
        let left = self.allowance.checked_sub(received.control_frames);
        self.allowance = left.ok_or("too many frames that cause no work")?;
        Ok(())
    }
}
