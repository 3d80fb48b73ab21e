//! Carries an order of `jangada init` to the server that runs on the same disk.
//!
//! Access to the data directory stands in for the cluster's secret. The command writes its order
//! into the file `init` and locks that, and the server answers in `init.progress`. The order lasts
//! as long as the lock, so a command that was killed leaves nothing behind that could begin a
//! cluster later.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::{InitOrder, InitProgress, VisitHandler};
use crate::runtime::{Runtime, TokioRuntime};

const ORDER: &str = "init";
const PROGRESS: &str = "init.progress";

/// How often the server looks for an order.
const INTERVAL: Duration = Duration::from_millis(100);

/// The command's side. The order lasts until this is dropped.
#[derive(Debug)]
pub struct InitFile {
    directory: PathBuf,
    _lock: File,
}

impl InitFile {
    /// Gives `order` to the server that runs on `directory`.
    ///
    /// # Errors
    /// The directory is missing or not writable, or another command is giving an order.
    pub fn create(directory: &Path, order: &InitOrder) -> io::Result<InitFile> {
        let path = directory.join(ORDER);
        // The caller may be root, and the server's user could have made either name a link.
        let is_free = |path: &Path| !is_locked(path) && remove_if_there(path).is_ok();
        if !is_free(&path) {
            return Err(io::Error::other(format!("{} is in use or protected", path.display())));
        }
        remove_if_there(&directory.join(PROGRESS))?;

        let mut file = File::create_new(&path)?;
        file.write_all(&serde_json::to_vec(order)?)?;
        file.set_permissions(PermissionsExt::from_mode(0o644))?;
        file.lock()?;
        Ok(InitFile { directory: directory.to_owned(), _lock: file })
    }

    /// The server's last answer; `None` before the first, and while the server writes one.
    #[must_use]
    pub fn progress(&self) -> Option<InitProgress> {
        serde_json::from_slice(&fs::read(self.directory.join(PROGRESS)).ok()?).ok()
    }

    /// How long ago the server has last answered. It does so again and again while it runs.
    #[must_use]
    pub fn silence(&self) -> Option<std::time::Duration> {
        fs::metadata(self.directory.join(PROGRESS)).ok()?.modified().ok()?.elapsed().ok()
    }
}

impl Drop for InitFile {
    fn drop(&mut self) {
        // Without its lock, a file that stays has no effect.
        let _ = [ORDER, PROGRESS].map(|name| fs::remove_file(self.directory.join(name)));
    }
}

/// The server's side: passes the orders in `directory` to `handler`, until the server serves.
pub async fn answer_init_file(directory: PathBuf, handler: Arc<VisitHandler>) {
    loop {
        let is_last = handler.serves();
        let (directory, handler) = (directory.clone(), Arc::clone(&handler));
        if let Err(error) = TokioRuntime.compute(move || answer(&directory, &handler)).await {
            tracing::debug!(%error, "cannot answer an order of jangada init");
        }
        if is_last {
            return;
        }
        TokioRuntime.pause(INTERVAL).await;
    }
}

fn answer(directory: &Path, handler: &VisitHandler) -> io::Result<()> {
    let path = directory.join(ORDER);
    if !is_locked(&path) {
        return Ok(());
    }
    let progress = handler.receive_order(serde_json::from_slice(&fs::read(path)?)?);
    fs::write(directory.join(PROGRESS), serde_json::to_vec(&progress)?)
}

fn is_locked(path: &Path) -> bool {
    matches!(File::open(path).map(|file| file.try_lock_shared()), Ok(Err(TryLockError::WouldBlock)))
}

fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
