//! Appends with `O_DIRECT`, which the kernel splits by the pages of the caller's buffer.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, files, readers, size};

const RECORD_BYTES: usize = 1 << 20;

/// Appends `count` records of `byte`, while another thread keeps committing the file.
fn append_records(path: &Path, byte: u8, count: usize) -> Result<()> {
    let page = readers::page_bytes();
    let buffer = vec![byte; RECORD_BYTES + 2 * page];
    // The record touches one page more than its length needs.
    let record = &buffer[buffer.as_ptr().align_offset(page) + 512..][..RECORD_BYTES];
    let mut append = File::options();
    append.append(true);
    let mut log = append.clone().custom_flags(libc::O_DIRECT).open(path)?;
    thread::scope(|scope| {
        let appender = scope.spawn(move || {
            for _ in 0..count {
                ensure!(log.write(record)? == RECORD_BYTES);
            }
            Ok(files::close(log)?)
        });
        while !appender.is_finished() {
            files::close(append.open(path)?)?;
            thread::sleep(Duration::from_millis(2));
        }
        appender.join().expect("does not panic")
    })
}

#[test]
fn direct_append_from_an_unaligned_buffer_is_not_torn() -> Result<()> {
    let count = size::scaled(20, 200);
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    files::write(&here.join("log"), b"")?;
    let remote_path = there.join("log");
    thread::scope(|scope| {
        let remote = scope.spawn(|| append_records(&remote_path, b'b', count));
        append_records(&here.join("log"), b'a', count)?;
        remote.join().expect("does not panic")
    })?;
    let log = fs::read(here.join("log"))?;
    ensure!(log.len() == 2 * count * RECORD_BYTES, "{} bytes", log.len());
    for byte in *b"ab" {
        let record = vec![byte; RECORD_BYTES];
        let intact = log
            .chunks(RECORD_BYTES)
            .filter(|found| *found == record)
            .count();
        ensure!(intact == count, "{intact} of {count} records are intact");
    }
    cluster.finish([here, there])
}
