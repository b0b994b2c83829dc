//! Sends log lines to the socket on which the journal or the syslog daemon listens.
//!
//! syslog(3) is not used, because it blocks while the receiver is stuck, and a file system that
//! waits for its log would hang every program that uses it. Here a line is dropped instead.

use std::{
    io,
    os::unix::net::UnixDatagram,
    path::{Path, PathBuf},
};

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

const SOCKET: &str = "/dev/log";
/// The facility `daemon` of RFC 5424, section 6.2.1.
const FACILITY: u8 = 3;

/// The system log. Each line is addressed anew, so the receiver may start late or restart.
#[derive(Debug)]
pub struct Syslog {
    socket: UnixDatagram,
    path: PathBuf,
    /// The text between the priority and each line.
    header: String,
}

impl Syslog {
    /// Returns whether this machine has a system log. Most containers have none.
    #[must_use]
    pub fn exists() -> bool {
        Path::new(SOCKET).exists()
    }

    /// Creates a log whose lines have the identifier `program` and start with `prefix`.
    ///
    /// # Errors
    /// The socket cannot be created.
    pub fn new(program: &str, prefix: &str) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket,
            path: SOCKET.into(),
            header: format!("{program}[{}]: {prefix}", std::process::id()),
        })
    }

    fn writer(&self, level: Level) -> SyslogWriter<'_> {
        let severity = match level {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            _ => 7,
        };
        SyslogWriter {
            syslog: self,
            priority: FACILITY * 8 + severity,
        }
    }
}

impl<'a> MakeWriter<'a> for Syslog {
    type Writer = SyslogWriter<'a>;

    fn make_writer(&'a self) -> Self::Writer {
        self.writer(Level::INFO)
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Self::Writer {
        self.writer(*metadata.level())
    }
}

/// Sends each write as one message. The subscriber writes a whole line at a time.
#[derive(Debug)]
pub struct SyslogWriter<'a> {
    syslog: &'a Syslog,
    priority: u8,
}

impl io::Write for SyslogWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut message = format!("<{}>{}", self.priority, self.syslog.header).into_bytes();
        message.extend(line.trim_ascii());
        self.syslog.socket.send_to(&message, &self.syslog.path)?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_a_priority_and_a_stuck_receiver_blocks_nothing() {
        let dir = tempfile::tempdir().expect("tmp");
        let path = dir.path().join("log");
        let receiver = UnixDatagram::bind(&path).expect("bound");
        let syslog = Syslog {
            path,
            ..Syslog::new("mount.dfs", "/mnt: ").expect("a socket")
        };
        let lines = tracing_subscriber::fmt()
            .with_writer(syslog)
            .with_ansi(false);
        let lines = lines
            .without_time()
            .with_target(false)
            .log_internal_errors(false);
        tracing::subscriber::with_default(lines.finish(), || {
            // More than the queue of the socket holds.
            for number in 0..10_000 {
                tracing::warn!(number, "failed");
            }
        });
        let mut message = [0; 100];
        let length = receiver.recv(&mut message).expect("received");
        let pid = std::process::id();
        assert_eq!(
            String::from_utf8_lossy(&message[..length]),
            format!("<28>mount.dfs[{pid}]: /mnt: WARN failed number=0")
        );
    }
}
