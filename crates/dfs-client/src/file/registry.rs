//! State that the open files of a client share.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::base::budget::ClientMemory;

/// A file that may hold partly filled write buffers.
pub(super) trait BufferOwner: Send + Sync {
    /// Starts the upload of all buffered data.
    fn upload_buffers(self: Arc<Self>);
}

#[derive(Default)]
pub(super) struct FileRegistry {
    next_serial: AtomicU64,
    /// Files that may hold an open write buffer, by serial number.
    buffering: Mutex<BTreeMap<u64, Weak<dyn BufferOwner>>>,
    /// Wakes the writer that is waiting for memory when `buffering` grows.
    registered: Notify,
    /// Queues the writers that wait for memory, so that a released buffer wakes only one.
    memory_queue: tokio::sync::Mutex<()>,
    /// Number of ranges in all layout caches.
    cached_ranges: Arc<AtomicUsize>,
}

impl FileRegistry {
    /// Returns a number that identifies a newly opened file.
    pub(super) fn next_serial(&self) -> u64 {
        self.next_serial.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn cached_ranges(&self) -> Arc<AtomicUsize> {
        self.cached_ranges.clone()
    }

    /// Records that `file` has allocated a write buffer.
    pub(super) fn add_buffering(&self, serial: u64, file: Weak<dyn BufferOwner>) {
        self.buffering.lock().insert(serial, file);
        self.registered.notify_waiters();
    }

    pub(super) fn remove(&self, serial: u64) {
        self.buffering.lock().remove(&serial);
    }

    /// Starts the upload of all partly filled buffers.
    pub(super) fn upload_all(&self) {
        let files = std::mem::take(&mut *self.buffering.lock());
        for file in files.values().filter_map(Weak::upgrade) {
            file.upload_buffers();
        }
    }

    /// Waits until a writer may allocate. Starts the upload of partly filled buffers, those of the
    /// oldest files first, so that idle files cannot hold the budget forever.
    pub(super) async fn wait_for_memory(&self, memory: &ClientMemory) {
        if memory.has_room_for_writes() {
            return;
        }
        let _turn = self.memory_queue.lock().await;
        loop {
            let released = memory.write_released();
            let registered = self.registered.notified();
            if memory.has_room_for_writes() {
                return;
            }
            while memory.has_excess_open_buffers() {
                let Some((_, oldest)) = self.buffering.lock().pop_first() else {
                    break;
                };
                if let Some(file) = oldest.upgrade() {
                    file.upload_buffers();
                }
            }
            tokio::select! {
                biased;
                () = released => {}
                () = registered => {}
            }
        }
    }
}
