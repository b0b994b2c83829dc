//! The helper that umount(8) runs: it waits for the commits of closed files, and then unmounts.
//!
//! umount(2) does not wait for a FUSE server, so without this helper nothing would report the loss
//! of a change that `write_behind` had queued but not committed. libmount derives the helper's
//! name, `/sbin/umount.fuse.dfs`, from the file system type in the mount table, and runs it as
//! `HELPER DIRECTORY [-nlfvr] [-t TYPE] [-N NAMESPACE]`. For an absolute path, libmount may take
//! the type from statfs(2) instead, and then finds no helper. `umount -c`, which systemd uses,
//! prevents that.

use std::{
    ffi::{OsStr, OsString},
    fs::File,
    io,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, ExitCode, ExitStatus},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
use clap::Parser;

use crate::{EXIT_FAILED, EXIT_USAGE, daemon::OWN_BINARY, host};

/// Program name of the child process that calls fsync(2). Unlike a thread, it can be killed, which
/// closes the descriptor that keeps the mount busy.
const SYNC_PROGRAM: &str = "dfs-umount-sync";
/// Maximum wait for the commits: longer than the default deadline of a soft mount, and shorter than
/// systemd's default timeout.
const SYNC_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum wait for the killed child process.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Wait until the closed files of a dfs mount are committed, and unmount it.
#[derive(Parser, Debug)]
#[command(name = "umount.dfs", version)]
struct UmountArgs {
    /// The mount point
    directory: PathBuf,
    /// Detach the mount without waiting
    #[arg(short, long)]
    lazy: bool,
    /// Abort the mount without waiting
    #[arg(short, long)]
    force: bool,
    /// Passed to umount(8); the helper does not wait for a mount in another namespace
    #[arg(short = 'N', long)]
    namespace: Option<OsString>,
    /// Passed to umount(8)
    #[arg(short, long)]
    no_mtab: bool,
    /// Passed to umount(8)
    #[arg(short, long)]
    read_only: bool,
    /// Passed to umount(8)
    #[arg(short, long)]
    verbose: bool,
    /// Passed to umount(8)
    #[arg(short, long)]
    types: Option<OsString>,
}

/// Runs the helper if the program name in `command_line` is one of its names.
pub(crate) fn run_if_requested(command_line: &[OsString]) -> Option<ExitCode> {
    let (program, arguments) = command_line.split_first()?;
    let name = Path::new(program).file_name().and_then(OsStr::to_str)?;
    match (name, arguments) {
        ("umount.dfs" | "umount.fuse.dfs", _) => Some(unmount(command_line)),
        (SYNC_PROGRAM, [directory]) => Some(sync(Path::new(directory))),
        _ => None,
    }
}

/// Unmounts even if a commit has failed, because staying mounted would not recover the data.
fn unmount(command_line: &[OsString]) -> ExitCode {
    let args = match UmountArgs::try_parse_from(command_line) {
        Ok(args) => args,
        Err(error) => {
            // The terminal may be closed.
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { EXIT_USAGE } else { 0 });
        }
    };
    let mut is_committed = true;
    if !args.lazy && !args.force && args.namespace.is_none() {
        if let Err(error) = host::wait_for_stopping_units() {
            eprintln!("umount.dfs: warning: {error:#}");
        }
        is_committed = wait_for_commits(&args.directory).unwrap_or_else(|error| {
            eprintln!("umount.dfs: {error:#}");
            false
        });
    }
    // With `-i`, umount(8) does not run this helper again.
    let mut umount = Command::new("umount");
    match umount.arg("-i").args(&command_line[1..]).status() {
        Ok(status) if status.success() && is_committed => ExitCode::SUCCESS,
        Ok(status) => {
            let code = status.code().and_then(|code| u8::try_from(code).ok());
            ExitCode::from(code.filter(|code| *code != 0).unwrap_or(EXIT_FAILED))
        }
        Err(error) => {
            eprintln!("umount.dfs: cannot run umount: {error}");
            ExitCode::from(EXIT_FAILED)
        }
    }
}

/// Runs [`sync`] in a child process. Returns `false` if that has reported a failure.
fn wait_for_commits(directory: &Path) -> anyhow::Result<bool> {
    let mut child = Command::new(OWN_BINARY)
        .arg0(SYNC_PROGRAM)
        .arg(directory)
        .spawn()
        .context("cannot start the process that waits for the commits")?;
    if let Some(status) = wait_within(&mut child, SYNC_TIMEOUT)? {
        return Ok(status.success());
    }
    child
        .kill()
        .context("cannot end the wait for the commits")?;
    wait_within(&mut child, KILL_TIMEOUT)?;
    bail!(
        "cannot confirm that all closed files on {} are committed: no response within \
         {SYNC_TIMEOUT:?}; mount.dfs keeps trying after the unmount and logs the result",
        directory.display()
    )
}

fn wait_within(child: &mut Child, limit: Duration) -> io::Result<Option<ExitStatus>> {
    let deadline = Instant::now() + limit;
    loop {
        let status = child.try_wait()?;
        if status.is_some() || Instant::now() >= deadline {
            return Ok(status);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Calls fsync(2) on the root of a mount, which waits for the changes that `write_behind` has
/// queued and for the data of failed files to reach the trash, and reports lost changes. It does
/// not wait for a commit that has timed out and continues in the background.
fn sync(directory: &Path) -> ExitCode {
    let shown = directory.display();
    let result = match File::open(directory) {
        Ok(root) => root.sync_all(),
        Err(error) if error.raw_os_error() == Some(libc::EIO) => Err(error),
        // The mount is dead, stale or private to another user. Unmounting it is not an error.
        Err(error) => {
            eprintln!("umount.dfs: warning: cannot wait for the commits on {shown}: {error}");
            Ok(())
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!(
                "umount.dfs: cannot commit all closed files on {shown}: {error}; recently written \
                 files may be lost, see the log of the mount"
            );
            ExitCode::FAILURE
        }
    }
}
