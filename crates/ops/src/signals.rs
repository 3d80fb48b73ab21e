//! The signals of a server: SIGTERM and SIGINT stop it, and SIGHUP makes it reread its settings.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The handlers for the signals that stop a server.
#[derive(Debug)]
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Installs the handlers. It must be called within a tokio runtime.
    ///
    /// # Errors
    /// The system refuses a handler.
    pub fn open() -> std::io::Result<Signals> {
        // The parent may have left SIGPIPE fatal. With a handler, the write returns an error.
        let _ = signal(SignalKind::pipe())?;
        let terminate = signal(SignalKind::terminate())?;
        Ok(Signals { terminate, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits until either signal arrives.
    pub async fn stop(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Calls `reread` on a thread of its own for each SIGHUP, which then no longer ends the process.
///
/// # Errors
/// The system refuses a handler or a thread.
pub fn on_hangup(reread: impl Fn() + Send + 'static) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut hangups = runtime.block_on(async { signal(SignalKind::hangup()) })?;
    let wait = move || {
        while runtime.block_on(hangups.recv()).is_some() {
            reread();
        }
    };
    std::thread::Builder::new().name("hangup".to_owned()).spawn(wait).map(drop)
}
