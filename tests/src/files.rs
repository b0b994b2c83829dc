//! Creates and compares files.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{Read, Write},
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
pub use dfs_test_model::noise::{Noise, noise};
use sha2::{Digest as _, Sha256};

use crate::require;

/// Size of a chunk with default settings, in bytes.
pub const CHUNK: usize = 4 << 20;

/// Starts a process that writes its input to a file, and commits it only at the end of the input.
///
/// A test cannot keep a file uncommitted itself: each program that it starts closes the inherited
/// descriptor, which commits the file. `dd` and shell redirections close a duplicate, with the same
/// effect.
///
/// # Errors
/// `tee` cannot be started.
pub fn start_writer(path: &Path) -> Result<Child> {
    Command::new("tee")
        .arg(path)
        .env("LC_ALL", "C")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .context("tee")
}

/// Gives the calling thread its own descriptor table, with only the standard streams.
///
/// Programs that other threads start then do not inherit its files. Otherwise they would commit
/// these files in execve(2), and a server that is needed for the commit could not be restarted.
///
/// # Safety
/// The thread must not use or drop a descriptor of another thread afterwards, or pass one to it.
///
/// # Errors
/// Those of close_range(2).
pub unsafe fn unshare_descriptors() -> std::io::Result<()> {
    // SAFETY: only this thread's copies are closed, and the caller does not use them.
    match unsafe {
        libc::syscall(
            libc::SYS_close_range,
            3,
            u32::MAX,
            libc::CLOSE_RANGE_UNSHARE,
        )
    } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// Writes `length` bytes of noise to a new file, closes it, and returns the SHA-256 of its content.
///
/// # Errors
/// Those of the file system.
pub fn write_noise(path: &Path, seed: u64, length: u64) -> Result<String> {
    let mut file = File::create(path).with_context(|| path.display().to_string())?;
    let mut noise = Noise::new(seed);
    let mut hash = Sha256::new();
    let mut buffer = vec![0; 1 << 20];
    let mut left = length;
    while left > 0 {
        let count = usize::try_from(left.min(1 << 20))?;
        noise.fill(&mut buffer[..count]);
        hash.update(&buffer[..count]);
        file.write_all(&buffer[..count])?;
        left -= count as u64;
    }
    close(file)?;
    Ok(hex::encode(hash.finalize()))
}

/// Closes a file and returns the error of close(2), which dropping the file would ignore.
///
/// # Errors
/// Those of close(2).
pub fn close(file: File) -> std::io::Result<()> {
    use std::os::fd::IntoRawFd;
    // SAFETY: the file descriptor was released by the File, so it is open and is closed exactly
    // once.
    if unsafe { libc::close(file.into_raw_fd()) } == 0 {
        Ok(())
    } else {
        Err(std::io::Error::last_os_error())
    }
}

/// Creates or replaces a file, and checks the result of close(2).
///
/// # Errors
/// Those of the file system.
pub fn write(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    close(file)
}

/// SHA-256 of a file in hexadecimal.
///
/// # Errors
/// Those of the file system.
pub fn sha256(path: &Path) -> Result<String> {
    let mut file = File::open(path).with_context(|| path.display().to_string())?;
    let mut hash = Sha256::new();
    let mut buffer = vec![0; 1 << 20];
    loop {
        let count = file.read(&mut buffer)?;
        if count == 0 {
            return Ok(hex::encode(hash.finalize()));
        }
        hash.update(&buffer[..count]);
    }
}

/// SHA-256 of bytes in hexadecimal.
#[must_use]
pub fn sha256_of(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// Runs a program, which must succeed, and returns its output.
///
/// # Errors
/// The program cannot be started or fails. The error contains its output. If the program, or one
/// that a shell script names, is not installed, the test is [skipped](crate::require).
pub fn run(program: &str, args: &[&str]) -> Result<String> {
    if !program.contains('/') {
        require::programs(&[program])?;
    }
    let output = Command::new(program)
        .args(args)
        .output()
        .with_context(|| program.to_owned())?;
    if !output.status.success() {
        require::programs(&commands_not_found(&String::from_utf8_lossy(
            &output.stderr,
        )))?;
    }
    ensure!(
        output.status.success(),
        "{program} {args:?}: {}\n{}{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The commands that dash or bash has not found, according to its messages.
fn commands_not_found(messages: &str) -> Vec<&str> {
    let lines = messages.lines().filter_map(|line| {
        let start = line.strip_suffix(": not found");
        start.or_else(|| line.strip_suffix(": command not found"))
    });
    lines
        .filter_map(|start| start.rsplit(": ").next())
        .collect()
}

/// Runs a shell script with `args` as `$1`, `$2` and so on. The script must succeed.
///
/// # Errors
/// As [`run`].
pub fn sh(script: &str, args: &[&Path]) -> Result<String> {
    let mut all = vec!["-c", script, "sh"];
    let texts: Vec<_> = args
        .iter()
        .map(|path| path.to_str().context("path is UTF-8"))
        .collect::<Result<_>>()?;
    all.extend(texts);
    run("sh", &all)
}

/// Checks that two trees have the same names, file types, contents and link targets.
///
/// # Errors
/// The trees differ. The error contains the first differences.
pub fn same_tree(one: &Path, other: &Path) -> Result<()> {
    let output = Command::new("diff")
        .args(["-r", "-q", "--no-dereference"])
        .arg(one)
        .arg(other)
        .output()?;
    ensure!(
        output.status.success(),
        "trees differ: {}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Checks that `find -printf FORMAT` prints the same for two trees, ignoring lines that contain
/// `except`.
///
/// # Errors
/// The trees differ. The error contains the lines.
pub fn same_attributes(one: &Path, other: &Path, format: &str, except: &str) -> Result<()> {
    let list = |root: &Path| -> Result<BTreeSet<String>> {
        let text = sh(
            "cd \"$1\" && find . -printf \"$2\"",
            &[root, Path::new(format)],
        )?;
        Ok(text
            .lines()
            .filter(|line| except.is_empty() || !line.contains(except))
            .map(str::to_owned)
            .collect())
    };
    let one = list(one)?;
    let other = list(other)?;
    let only = |a: &BTreeSet<String>, b: &BTreeSet<String>| {
        a.difference(b).take(5).cloned().collect::<Vec<_>>()
    };
    ensure!(
        one == other,
        "attributes differ: {:#?} against {:#?}",
        only(&one, &other),
        only(&other, &one)
    );
    Ok(())
}

/// The names in a directory, sorted.
///
/// # Errors
/// Those of the file system.
pub fn names(dir: &Path) -> std::io::Result<Vec<std::ffi::OsString>> {
    let mut names = fs::read_dir(dir)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<std::io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// The errno of a failed operation. Panics if the operation succeeded or failed without an errno.
pub fn errno<T: std::fmt::Debug>(result: std::io::Result<T>) -> i32 {
    result
        .expect_err("the operation must fail")
        .raw_os_error()
        .expect("the error has an errno")
}
