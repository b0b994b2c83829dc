//! The terminal: raw mode, the alternate screen and keyboard input.

use std::{io, mem::ManuallyDrop, thread, time::Duration};

use crossterm::event::{self, Event};
use ratatui::{DefaultTerminal, Frame};
use rustix::process::{Signal, kill_current_process_group};
use tokio::sync::mpsc;

/// Interval at which the input thread checks whether its receiver still exists.
const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of unprocessed input events.
const INPUT_QUEUE_MAX: usize = 64;

/// The terminal in raw mode, showing the alternate screen. Dropping it restores the terminal, and
/// so does a panic.
pub(super) struct Screen {
    /// Never dropped, because its destructor reports errors with `eprintln!`, which panics after a
    /// hangup.
    terminal: ManuallyDrop<DefaultTerminal>,
}

impl Screen {
    pub(super) fn enter() -> io::Result<Self> {
        let terminal = ratatui::try_init().inspect_err(|_| drop(ratatui::try_restore()))?;
        Ok(Self {
            terminal: ManuallyDrop::new(terminal),
        })
    }

    /// Draws one frame at the current size of the terminal.
    pub(super) fn draw(&mut self, render: impl FnOnce(&mut Frame)) -> io::Result<()> {
        self.terminal.draw(render).map(drop)
    }

    /// Clears the terminal, so that the next frame writes every cell.
    pub(super) fn repaint(&mut self) -> io::Result<()> {
        // `Terminal::clear` would query the cursor position, and compete with the input thread for
        // the response.
        let size = self.terminal.size()?;
        self.terminal.resize(size.into())
    }

    /// Restores the terminal and stops the job. Returns when the shell continues it.
    pub(super) fn suspend(self) -> io::Result<Self> {
        drop(self);
        kill_current_process_group(Signal::TSTP)?;
        Self::enter()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // These fail only if the terminal no longer exists.
        drop(self.terminal.show_cursor());
        drop(ratatui::try_restore());
    }
}

/// Starts a thread that reads input events until the receiver is dropped or an error was delivered.
/// The thread is not joined, because crossterm does not return from reading a terminal that has
/// hung up.
pub(super) fn read_events() -> io::Result<mpsc::Receiver<io::Result<Event>>> {
    let (sender, receiver) = mpsc::channel(INPUT_QUEUE_MAX);
    thread::Builder::new().name("input".into()).spawn(move || {
        while !sender.is_closed() {
            let event = match event::poll(INPUT_POLL_INTERVAL) {
                Ok(false) => continue,
                Ok(true) => event::read(),
                Err(error) => Err(error),
            };
            let has_failed = event.is_err();
            if sender.blocking_send(event).is_err() || has_failed {
                return;
            }
        }
    })?;
    Ok(receiver)
}
