//! Decides which uploads to a storage node are sent at once, and which first wait in its queue.
//!
//! Entering the queue (`QueueUpload`) costs a round trip. But a busy node refuses data that arrives
//! without having queued, and that data must then be sent again. The *window* is the number of
//! concurrent uploads that skip the queue. It closes when the node is busy, and otherwise grows
//! with its use, like the slow start of TCP.

use parking_lot::Mutex;

/// The window of a node about which nothing is known.
const INITIAL_UPLOADS: usize = 4;

/// The uploads of a client to one primary.
#[derive(Debug)]
pub(crate) struct UploadWindow {
    state: Mutex<WindowState>,
}

#[derive(Debug)]
struct WindowState {
    size: usize,
    /// Includes the uploads that are queued.
    in_flight: usize,
}

impl UploadWindow {
    pub(crate) fn new() -> Self {
        Self {
            state: Mutex::new(WindowState {
                size: INITIAL_UPLOADS,
                in_flight: 0,
            }),
        }
    }

    /// Starts an upload.
    pub(crate) fn begin(&self) -> WindowSlot<'_> {
        let mut state = self.state.lock();
        state.in_flight += 1;
        WindowSlot {
            window: self,
            in_flight: state.in_flight,
            size: state.size,
        }
    }

    /// Makes the next uploads queue.
    pub(crate) fn close(&self) {
        self.state.lock().size = 0;
    }

    /// Records that the node runs a release without an upload queue. No upload tries to queue again
    /// until the window is closed, by which time the node may have been upgraded.
    pub(crate) fn open_fully(&self) {
        self.state.lock().size = usize::MAX;
    }

    /// Returns whether the node was found to have no queue since the window was last closed.
    pub(crate) fn is_fully_open(&self) -> bool {
        self.state.lock().size == usize::MAX
    }
}

/// Counts an upload as in flight until dropped.
#[derive(Debug)]
pub(crate) struct WindowSlot<'a> {
    window: &'a UploadWindow,
    /// The uploads in flight when this one began, including itself.
    in_flight: usize,
    /// The size of the window at that time.
    size: usize,
}

impl WindowSlot<'_> {
    /// Returns whether the upload must wait for its turn before it sends data.
    pub(crate) fn must_queue(&self) -> bool {
        self.in_flight > self.size
    }

    /// Grows the window, because the node has stored the upload and is not busy. A window that is
    /// mostly unused does not grow. Otherwise a long series of single uploads would open it so far
    /// that a later burst could skip the queue.
    pub(crate) fn grow_window(self) {
        let mut state = self.window.state.lock();
        if state.size < 2 * self.in_flight {
            state.size += 1;
        }
    }
}

impl Drop for WindowSlot<'_> {
    fn drop(&mut self) {
        self.window.state.lock().in_flight -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stores `count` concurrent uploads on an idle node, and returns how many of them did not
    /// queue.
    fn upload(window: &UploadWindow, count: usize) -> usize {
        let slots: Vec<_> = (0..count).map(|_| window.begin()).collect();
        let direct = slots.iter().filter(|slot| !slot.must_queue()).count();
        slots.into_iter().for_each(WindowSlot::grow_window);
        direct
    }

    #[test]
    fn window_grows_only_with_its_use() {
        let window = UploadWindow::new();
        assert!((0..100).all(|_| upload(&window, 1) == 1));
        assert_eq!(upload(&window, 48), INITIAL_UPLOADS);
        assert_eq!(upload(&window, 48), 48);
    }

    #[test]
    fn closed_window_reopens_when_the_node_is_idle_or_has_no_queue() {
        let window = UploadWindow::new();
        window.close();
        assert_eq!([upload(&window, 1), upload(&window, 1)], [0, 1]);
        assert!(!window.is_fully_open());
        window.open_fully();
        assert_eq!(upload(&window, 1000), 1000);
        assert!(window.is_fully_open());
    }
}
