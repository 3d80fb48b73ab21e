//! The bytes that a load causes to be written to the disk, in total and by kind of file.
//!
//! The total is what the block device has received, so it includes the file system's journal and
//! means the same for every server. Jangada's members also count what they write to each kind of
//! file, which shows where those bytes go.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::connection::{self, Access};
use crate::process;

/// The start of a sample of Jangada's metric, up to the kind of file.
const SAMPLE_START: &str = "jangada_disk_written_bytes_total{file=\"";
/// The time limit for a member's metrics, which is ample even right after a heavy load.
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);

/// The bytes that were written to the disk for each successful put, by all members together.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct BytesPerPut {
    /// What the block device has received from the whole machine.
    pub total: f64,
    /// What the members have counted, by kind of file. It is empty for a server without that
    /// metric, such as etcd.
    pub by_file: BTreeMap<String, f64>,
    /// The total less the files: the journal, the rest of partly written blocks, and other
    /// programs. It is negative if the system has merged or dropped more writes than that, and
    /// `None` without any files.
    pub remainder: Option<f64>,
}

/// The counters of written bytes at one moment.
pub(crate) struct Written {
    device: u64,
    by_file: BTreeMap<String, f64>,
}

impl Written {
    /// Reads the counters of the disk with this folder, and those of the members. Returns `None` if
    /// the system does not count the writes to that disk.
    pub(crate) async fn read(
        folder: &Path,
        endpoints: &[String],
        access: &Access,
    ) -> Option<Written> {
        let mut by_file = BTreeMap::new();
        for endpoint in endpoints {
            let metrics = tokio::time::timeout(METRICS_TIMEOUT, metrics(endpoint, access)).await;
            let Ok(Some(metrics)) = metrics else {
                // A sum over some of the members would mislead.
                by_file.clear();
                break;
            };
            for (file, bytes) in samples(&metrics) {
                *by_file.entry(file.to_owned()).or_default() += bytes;
            }
        }
        Some(Written { device: process::written_bytes(folder)?, by_file })
    }

    /// The bytes that the device has received since `before`.
    pub(crate) fn since(&self, before: &Written) -> u64 {
        self.device.saturating_sub(before.device)
    }

    /// The bytes for each of the puts that were made since `before`; `None` without any.
    pub(crate) fn per_put(&self, before: &Written, puts: u64) -> Option<BytesPerPut> {
        if puts == 0 {
            return None;
        }
        let total = self.since(before) as f64 / puts as f64;
        let by_file = self.by_file.iter().filter_map(|(file, bytes)| {
            Some((file.clone(), (bytes - before.by_file.get(file)?) / puts as f64))
        });
        let by_file: BTreeMap<String, f64> = by_file.collect();
        let remainder = (!by_file.is_empty()).then(|| total - by_file.values().sum::<f64>());
        Some(BytesPerPut { total, by_file, remainder })
    }
}

impl BytesPerPut {
    /// The kinds of files and then the remainder, each with its bytes.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (&str, f64)> {
        let files = self.by_file.iter().map(|(file, bytes)| (file.as_str(), *bytes));
        files.chain(self.remainder.map(|bytes| ("remainder", bytes)))
    }
}

/// A member's response to `GET /metrics`. With HTTP/1.0, its body is not split into chunks, and
/// ends with the connection.
async fn metrics(endpoint: &str, access: &Access) -> Option<String> {
    let host = connection::authority(endpoint).ok()?;
    let mut socket = connection::dial(endpoint, access).await.ok()?;
    let request = format!("GET /metrics HTTP/1.0\r\nHost: {host}\r\n\r\n");
    socket.write_all(request.as_bytes()).await.ok()?;
    socket.flush().await.ok()?;
    let mut response = String::new();
    socket.read_to_string(&mut response).await.ok()?;
    Some(response)
}

/// The kinds of files in a member's metrics, each with its bytes.
fn samples(metrics: &str) -> impl Iterator<Item = (&str, f64)> {
    metrics.lines().filter_map(|line| {
        let (file, bytes) = line.strip_prefix(SAMPLE_START)?.split_once("\"} ")?;
        Some((file, bytes.parse().ok()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(device: u64, metrics: &str) -> Written {
        let by_file = samples(metrics).map(|(file, bytes)| (file.to_owned(), bytes));
        Written { device, by_file: by_file.collect() }
    }

    #[test]
    fn the_files_and_the_remainder_add_up_to_the_total() {
        let metrics = |log: u64, table: u64| {
            format!(
                "# TYPE jangada_disk_written_bytes_total counter\n\
                 jangada_disk_written_bytes_total{{file=\"log\"}} {log}\n\
                 jangada_disk_written_bytes_total{{file=\"table\"}} {table}\n\
                 other_bytes_total{{file=\"log\"}} 7\n"
            )
        };
        let (before, after) = (written(500, &metrics(100, 0)), written(1500, &metrics(700, 300)));
        let bytes = after.per_put(&before, 10).expect("there were puts");
        assert_eq!(bytes.total, 100.0);
        let parts: Vec<_> = bytes.parts().collect();
        assert_eq!(parts, [("log", 60.0), ("table", 30.0), ("remainder", 10.0)]);
        assert_eq!(after.per_put(&before, 0), None);
    }

    #[test]
    fn a_server_without_the_metric_has_only_a_total() {
        let bytes = written(1000, "").per_put(&written(0, ""), 10).expect("there were puts");
        assert_eq!((bytes.total, bytes.parts().count()), (100.0, 0));
    }
}
