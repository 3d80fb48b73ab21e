//! The quota limits the size of the store.
//!
//! Applying a command checks only the replicated NOSPACE alarm. The member that receives a request
//! checks the quota and proposes the alarm. The leader proposes to clear it.

/// The leader clears the alarm once the store has stayed below this percentage of the quota for
/// [`LOW_WATERMARK_MS`]. The margin keeps the alarm from changing with every write.
pub const LOW_WATERMARK_PERCENT: u64 = 90;

/// How long the store must stay below [`LOW_WATERMARK_PERCENT`] of the quota, in milliseconds.
pub const LOW_WATERMARK_MS: u64 = 60_000;

/// The store's size limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quota {
    /// In bytes of rows; `None` for no limit.
    pub bytes: Option<u64>,
}

impl Quota {
    /// Whether a command with this [cost](crate::cost) may be proposed while the store has `size`
    /// bytes. A command that costs nothing is always admitted, so that a full store can be emptied.
    #[must_use]
    pub fn admits(self, size: u64, cost: u64) -> bool {
        cost == 0 || self.bytes.is_none_or(|bytes| size.saturating_add(cost) < bytes)
    }

    /// Whether a store of `size` bytes is far enough below the quota to clear the alarm.
    #[must_use]
    pub fn is_below_low_watermark(self, size: u64) -> bool {
        self.bytes.is_none_or(|bytes| size < bytes / 100 * LOW_WATERMARK_PERCENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_stop_at_the_quota_and_the_alarm_clears_below_the_watermark() {
        let quota = Quota { bytes: Some(1_000) };
        assert!(quota.admits(700, 299));
        assert!(!quota.admits(700, 300), "as etcd: the size with the cost stays below");
        assert!(quota.admits(5_000, 0), "deletions are always let through");
        assert!(!quota.admits(u64::MAX, 1));
        assert!(quota.is_below_low_watermark(899));
        assert!(!quota.is_below_low_watermark(900));
        assert!(Quota { bytes: None }.admits(u64::MAX, 1));
        assert!(Quota { bytes: None }.is_below_low_watermark(u64::MAX));
    }
}
