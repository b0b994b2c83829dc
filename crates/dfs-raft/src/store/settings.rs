//! Memory and checkpoint settings of the store.

use std::time::Duration;

/// Settings of the metadata store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoreSettings {
    /// Size of the page cache in bytes.
    pub cache_bytes: usize,
    /// Size in bytes of the overlay at which a checkpoint starts. The overlay holds the applied
    /// changes in memory until a checkpoint writes them to the store. A second overlay of this size
    /// fills while the first is written.
    pub overlay_bytes_max: usize,
    /// Longest time between checkpoints while entries are applied.
    pub checkpoint_interval: Duration,
}

impl StoreSettings {
    /// Divides `total_bytes` between the page cache and the two overlays.
    #[must_use]
    pub fn with_memory(total_bytes: usize) -> Self {
        let overlay_bytes_max = total_bytes / 8;
        Self {
            cache_bytes: total_bytes - 2 * overlay_bytes_max,
            overlay_bytes_max,
            checkpoint_interval: Duration::from_secs(10),
        }
    }
}

impl Default for StoreSettings {
    fn default() -> Self {
        Self::with_memory(256 << 20)
    }
}
