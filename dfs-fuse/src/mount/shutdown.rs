//! The signals that end a mount.

use std::mem::MaybeUninit;

use anyhow::Context as _;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The signals that cause an unmount.
pub(super) struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    /// Sent when the terminal of a mount in the foreground is closed. `None` if the signal is
    /// ignored, as under nohup.
    hang_up: Option<Signal>,
}

impl ShutdownSignals {
    pub(super) fn new() -> anyhow::Result<Self> {
        let mut current_action = MaybeUninit::<libc::sigaction>::zeroed();
        // SAFETY: the call only reads the current action of the signal, into memory for which zeros
        // are a valid value.
        let current_action = unsafe {
            libc::sigaction(libc::SIGHUP, std::ptr::null(), current_action.as_mut_ptr());
            current_action.assume_init()
        };
        let hang_up =
            (current_action.sa_sigaction != libc::SIG_IGN).then(|| signal(SignalKind::hangup()));
        Ok(Self {
            terminate: signal(SignalKind::terminate()).context("cannot handle SIGTERM")?,
            interrupt: signal(SignalKind::interrupt()).context("cannot handle SIGINT")?,
            hang_up: hang_up.transpose().context("cannot handle SIGHUP")?,
        })
    }

    /// Waits for one of the signals; returns its name.
    pub(super) async fn recv(&mut self) -> &'static str {
        let Self {
            terminate,
            interrupt,
            hang_up,
        } = self;
        let hung_up = async {
            match hang_up {
                Some(hang_up) => hang_up.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
            _ = hung_up => "SIGHUP",
        }
    }
}
