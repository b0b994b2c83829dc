//! What the mount can infer about the memory mappings of a file.

#[derive(Default)]
pub(super) struct MmapState {
    /// Whether a program has mapped the file through a handle that may write.
    pub(super) is_mapped: bool,
    /// The size before the file was extended without writing, as programs do before they write
    /// through a memory mapping.
    pub(super) extended_from: Option<u64>,
    /// Page faults of handles that do not share the readers' cached version.
    pub(super) foreign_faults: i64,
}

impl MmapState {
    /// Whether a program writes through a mapping, or is about to.
    pub(super) fn may_be_written(&self) -> bool {
        self.is_mapped || self.extended_from.is_some()
    }

    /// Nobody has the file open for writing any more.
    pub(super) fn end(&mut self) {
        self.is_mapped = false;
        self.extended_from = None;
    }
}
