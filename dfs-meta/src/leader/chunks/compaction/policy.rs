//! The compaction policy: chooses the extents of one window to copy into a new chunk. A window is
//! an aligned range of a file that is as long as the chunk size. These functions have no side
//! effects.
//!
//! Two rules trigger a copy:
//!
//! - **Fragmentation.** A copy must remove at least one fragment (an extent or a chunk) per
//!   [`CompactionThresholds::bytes_per_fragment`] bytes that it copies. A client's write adds at
//!   most two fragments, so this bounds the bytes that compaction writes per client write.
//! - **Dead space.** Bytes of a chunk are *dead* if no extent refers to them any more. If enough of
//!   a chunk is dead, the chunk is *wasteful*, and its remaining extents are copied so that it can
//!   be deleted. This depends only on the chunk, so all windows that use the chunk decide alike.
//!
//! The new chunk has no dead bytes and no fragments, so neither rule selects it again until the
//! file changes.

use std::collections::BTreeMap;

use dfs_fsm::FileExtent;
use dfs_types::ChunkId;

use crate::leader::settings::CompactionThresholds;

/// An extent that is clipped to its window, with the usage of its chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct WindowExtent {
    pub(super) extent: FileExtent,
    /// Length of the chunk in bytes.
    pub(super) chunk_length: u32,
    /// Total length of the extents that refer to the chunk, in all files.
    pub(super) referenced_bytes: u64,
}

impl WindowExtent {
    fn length(&self) -> u64 {
        self.extent.length.into()
    }

    /// Whether clones share the chunk, so that a copy for each would take more space than it frees.
    fn is_shared(&self) -> bool {
        self.referenced_bytes > self.chunk_length.into()
    }

    fn is_wasteful(&self, thresholds: &CompactionThresholds) -> bool {
        let length = u64::from(self.chunk_length);
        let dead = length.saturating_sub(self.referenced_bytes);
        dead >= thresholds.dead_bytes_min && dead * 100 > length * thresholds.dead_percent
    }
}

/// Returns the extents to copy, in ascending order; none if the window should stay as it is.
/// `window` must be in ascending order.
pub(super) fn select(
    window: &[WindowExtent],
    thresholds: &CompactionThresholds,
) -> Vec<FileExtent> {
    let mut extents = window.to_vec();
    extents.retain(|extent| !extent.is_shared());
    let mut bytes_in_window: BTreeMap<ChunkId, u64> = BTreeMap::new();
    for extent in &extents {
        *bytes_in_window.entry(extent.extent.chunk).or_default() += extent.length();
    }
    remove_dominant(&mut extents, &bytes_in_window, thresholds);

    let fragments_needed =
        (total_bytes(&extents) / thresholds.bytes_per_fragment).max(thresholds.fragments_min.get());
    if fragments(&extents) < fragments_needed {
        // The window is not fragmented enough, so only dead space can justify a copy. Leave out the
        // healthy chunks that also have extents outside this window: copying a part of such a chunk
        // would make it wasteful in turn. In a file whose chunks straddle the window boundaries,
        // that would propagate through the whole file.
        extents.retain(|extent| {
            extent.is_wasteful(thresholds)
                || bytes_in_window[&extent.extent.chunk] == extent.referenced_bytes
        });
        let mut wasteful = extents.clone();
        wasteful.retain(|extent| extent.is_wasteful(thresholds));
        // The extents of healthy chunks are copied along with the wasteful ones only if that at
        // most doubles the bytes to copy.
        if total_bytes(&wasteful) * 2 < total_bytes(&extents) {
            extents = wasteful;
        }
    }
    extents.iter().map(|extent| extent.extent).collect()
}

/// Removes from `extents`, largest first, each extent that is longer than all remaining ones
/// together, is the window's only extent of its chunk, and is not wasteful. As in size-tiered
/// compaction of an LSM tree, the old part of a file that is being appended to is then copied only
/// when the data has doubled, so each byte is copied O(log n) times.
fn remove_dominant(
    extents: &mut Vec<WindowExtent>,
    bytes_in_window: &BTreeMap<ChunkId, u64>,
    thresholds: &CompactionThresholds,
) {
    // At most one extent has more than half of the bytes, and each removal halves the total.
    loop {
        let total = total_bytes(extents);
        let dominant = extents.iter().position(|extent| {
            extent.length() * 2 > total
                && bytes_in_window[&extent.extent.chunk] == extent.length()
                && !extent.is_wasteful(thresholds)
        });
        match dominant {
            Some(index) => extents.remove(index),
            None => return,
        };
    }
}

fn total_bytes(extents: &[WindowExtent]) -> u64 {
    extents.iter().map(WindowExtent::length).sum()
}

/// Returns by how much a copy of `extents` reduces the number of extents or the number of chunks,
/// whichever is more. Extents with a gap between them remain separate.
fn fragments(extents: &[WindowExtent]) -> u64 {
    let adjacent = extents
        .windows(2)
        .filter(|pair| pair[0].extent.end() == pair[1].extent.offset)
        .count();
    let mut chunks: Vec<ChunkId> = extents.iter().map(|extent| extent.extent.chunk).collect();
    chunks.sort_unstable();
    chunks.dedup();
    adjacent.max(chunks.len().saturating_sub(1)) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::settings::CompactionSettings;

    const KIB: u32 = 1 << 10;
    const MIB: u32 = 1 << 20;

    /// Builds a window without holes from (chunk number, length, chunk length, referenced bytes).
    fn window(parts: impl IntoIterator<Item = (u8, u32, u32, u32)>) -> Vec<WindowExtent> {
        let mut extents: Vec<WindowExtent> = Vec::new();
        for (chunk, length, chunk_length, referenced_bytes) in parts {
            extents.push(WindowExtent {
                extent: FileExtent {
                    offset: extents.last().map_or(0, |last| last.extent.end()),
                    length,
                    chunk: ChunkId([chunk; ChunkId::LEN]),
                    chunk_offset: 0,
                },
                chunk_length,
                referenced_bytes: referenced_bytes.into(),
            });
        }
        extents
    }

    /// An extent that covers a chunk of its own.
    fn whole(chunk: u8, length: u32) -> (u8, u32, u32, u32) {
        (chunk, length, length, length)
    }

    fn selected_when_idle(window: &[WindowExtent]) -> Vec<u8> {
        let selected = select(window, &CompactionSettings::default().idle);
        selected.iter().map(|extent| extent.chunk.0[0]).collect()
    }

    #[test]
    fn sequentially_written_window_is_left_alone() {
        let pieces = window((0..64).map(|chunk| whole(chunk, 64 * KIB)));
        assert!(selected_when_idle(&pieces).is_empty());
        let eager = CompactionSettings::eager().idle;
        assert!(select(&window([whole(1, 4 * MIB)]), &eager).is_empty());
        assert!(select(&[], &eager).is_empty());
    }

    #[test]
    fn busy_file_tolerates_more_fragments_than_idle_file() {
        let pieces = window((0..128).map(|chunk| whole(chunk, 32 * KIB)));
        assert!(select(&pieces, &CompactionSettings::default().busy).is_empty());
        assert_eq!(selected_when_idle(&pieces).len(), 128);
    }

    #[test]
    fn old_part_of_a_log_is_not_copied() {
        let old = [whole(100, 2 * MIB), whole(101, MIB / 2)];
        let log = window(
            old.into_iter()
                .chain((0..20).map(|chunk| whole(chunk, 200))),
        );
        assert_eq!(selected_when_idle(&log), Vec::from_iter(0..20));
    }

    #[test]
    fn shared_chunks_are_not_copied() {
        let clone = window((0..100).map(|chunk| (chunk, KIB, KIB, 2 * KIB)));
        assert!(selected_when_idle(&clone).is_empty());
    }

    #[test]
    fn chunk_is_evacuated_when_more_than_a_fifth_is_dead() {
        for (live, expected) in [(80 * KIB, 0), (79 * KIB, 1)] {
            let truncated = window([(1, live, 100 * KIB, live)]);
            assert_eq!(selected_when_idle(&truncated).len(), expected);
        }
    }

    #[test]
    fn small_wasteful_extent_does_not_cause_a_copy_of_its_neighbors() {
        let half = (1, MIB, 2 * MIB, 2 * MIB);
        let extents = window([half, (2, 4 * KIB, MIB, 8 * KIB), half]);
        assert_eq!(selected_when_idle(&extents), [2]);
    }

    #[test]
    fn evacuation_does_not_split_a_chunk_that_straddles_the_window() {
        let extents = window([
            (1, 2 * MIB, 4 * MIB, 2 * MIB),
            whole(2, KIB),
            (3, MIB, 4 * MIB, 4 * MIB),
        ]);
        assert_eq!(selected_when_idle(&extents), [1, 2]);
    }
}
