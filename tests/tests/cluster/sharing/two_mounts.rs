//! Changes made through one mount as seen through another.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Read as _, Write},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::Path,
    process::{Command, Stdio},
    sync::{
        Barrier,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Cluster, Mount,
    files::{self, CHUNK},
    wait,
};

#[test]
fn hidden_file_appears_when_it_is_closed() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let writer = cluster.mount_with("visibility=commit")?;
    let reader = cluster.mount()?;
    let mut file = File::create(writer.join("f"))?;
    file.write_all(&files::noise(1, 2 * CHUNK))?;
    ensure!(
        fs::metadata(writer.join("f"))?.len() == 2 * CHUNK as u64,
        "the creating mount sees it at once"
    );
    ensure!(
        fs::metadata(reader.join("f")).is_err(),
        "other mounts do not see uncommitted files"
    );
    ensure!(files::names(reader.path())?.is_empty());
    files::close(file)?;
    ensure!(fs::metadata(reader.join("f")).is_ok());
    ensure!(fs::read(reader.join("f"))? == files::noise(1, 2 * CHUNK));
    cluster.finish([writer, reader])
}

#[test]
fn a_replaced_name_is_never_missing() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let writer = cluster.mount()?;
    let reader = cluster.mount()?;
    files::write(&writer.join("f"), b"0")?;
    ensure!(fs::metadata(reader.join("f")).is_ok());
    for round in 0..60 {
        // Replaces the file as an editor does.
        fs::read(reader.join("f"))?;
        files::write(&writer.join("f~"), format!("{round}").as_bytes())?;
        fs::rename(writer.join("f~"), writer.join("f"))?;
        fs::hard_link(reader.join("f"), reader.join(format!("link-{round}")))?;
        fs::read(reader.join("f"))?;
        fs::metadata(reader.join("f"))?;
    }
    cluster.finish([writer, reader])
}

#[test]
fn hidden_file_keeps_only_its_own_mount_from_removing_the_directory() -> Result<()> {
    let mut cluster = Cluster::builder()
        .expect_log("cannot commit a file")
        .start()?;
    let writer = cluster.mount_with("visibility=commit")?;
    let other = cluster.mount()?;
    fs::create_dir(writer.join("d"))?;
    fs::create_dir(writer.join("empty"))?;
    let mut file = File::create(writer.join("d/new"))?;
    file.write_all(b"x")?;
    ensure!(files::errno(fs::remove_dir(writer.join("d"))) == libc::ENOTEMPTY);
    ensure!(files::errno(fs::rename(writer.join("empty"), writer.join("d"))) == libc::ENOTEMPTY);
    fs::remove_dir(other.join("d"))?;
    ensure!(files::close(file).is_err());
    ensure!(!writer.join("d").exists());
    cluster.finish([writer, other])
}

#[test]
fn partial_hidden_rewrite_is_never_visible() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let writer = cluster.mount_with("visibility=commit")?;
    let reader = cluster.mount()?;
    // The size identifies the content. No prefix that the writer passes through has such a size.
    let content = |n: u8| vec![n; CHUNK + 1 + usize::from(n)];
    let replace = |n: u8| {
        files::write(&writer.join("rewritten"), &content(n))?;
        files::write(&writer.join("tmp"), &content(n))?;
        fs::rename(writer.join("tmp"), writer.join("renamed"))
    };
    replace(0)?;
    thread::scope(|scope| -> Result<()> {
        let replacing = scope.spawn(|| (1..8).try_for_each(replace));
        let mut last_size = CHUNK as u64 + 1;
        while !replacing.is_finished() {
            // An open descriptor follows a rewrite, so only a single call sees a single commit.
            let size = File::open(reader.join("rewritten"))?.metadata()?.len();
            ensure!(size >= last_size, "{size} bytes after {last_size}");
            last_size = size;
            let seen = fs::read(reader.join("renamed"))?;
            ensure!(seen == content(seen[0]), "{} mixed bytes", seen.len());
        }
        Ok(replacing.join().expect("writer does not panic")?)
    })?;
    ensure!(fs::read(reader.join("rewritten"))? == content(7));
    cluster.finish([writer, reader])
}

#[test]
fn changes_of_the_tree_are_seen() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let one = cluster.mount()?;
    let two = cluster.mount()?;
    fs::create_dir(one.join("d"))?;
    ensure!(two.join("d").is_dir());
    files::write(&two.join("d/f"), b"x")?;
    ensure!(one.join("d/f").is_file());
    fs::rename(one.join("d/f"), one.join("d/g"))?;
    ensure!(two.join("d/g").is_file() && !two.join("d/f").exists());
    fs::remove_file(two.join("d/g"))?;
    ensure!(!one.join("d/g").exists());
    fs::remove_dir(one.join("d"))?;
    ensure!(!two.join("d").exists());
    cluster.finish([one, two])
}

#[test]
fn close_to_open_consistency_for_readers() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let one = cluster.mount()?;
    let other = cluster.mount()?;
    files::write(&one.join("f"), b"0")?;
    ensure!(other.join("f").exists());
    for round in 1..100 {
        let (writer, reader) = if round % 2 == 0 {
            (&one, &other)
        } else {
            (&other, &one)
        };
        let text = "x".repeat(round);
        files::write(&writer.join("f"), text.as_bytes())?;
        // The new content must be visible immediately, even if the kernel has cached another size.
        ensure!(
            fs::read_to_string(reader.join("f"))? == text,
            "round {round}"
        );
    }
    cluster.finish([one, other])
}

#[test]
fn close_to_open_consistency_for_writers() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    let update = |mount: &Mount, record: &str| -> Result<()> {
        let mut file = File::options()
            .read(true)
            .write(true)
            .open(mount.join("f"))?;
        let mut all = String::new();
        file.read_to_string(&mut all)?;
        all.push_str(record);
        file.write_all_at(all.as_bytes(), 0)?;
        Ok(files::close(file)?)
    };
    files::write(&here.join("f"), b"0")?;
    ensure!(fs::metadata(there.join("f")).is_ok());
    // The file stays open on this mount, by a program that has read it and by one that has written
    // it.
    let mut reader = File::options()
        .read(true)
        .write(true)
        .open(here.join("f"))?;
    let mut first = String::new();
    reader.read_to_string(&mut first)?;
    update(&there, "1")?;
    update(&here, "2")?;
    let writer = File::options()
        .read(true)
        .write(true)
        .open(here.join("f"))?;
    writer.write_all_at(b"0", 0)?;
    writer.sync_all()?;
    update(&there, "3")?;
    update(&here, "4")?;
    ensure!(
        first == "0" && fs::read(there.join("f"))? == b"01234",
        "{:?}",
        fs::read_to_string(there.join("f"))
    );
    files::close(writer)?;
    files::close(reader)?;
    ensure!(fs::read(here.join("f"))? == b"01234");
    cluster.finish([here, there])
}

#[test]
fn writes_to_different_ranges_merge() -> Result<()> {
    // Not a multiple of the page size, so neighbors share a page.
    const PART: usize = (1 << 20) + 100;
    let mut cluster = Cluster::builder().start()?;
    let mounts = [cluster.mount()?, cluster.mount()?];
    File::create(mounts[0].join("f"))?.set_len(4 * PART as u64)?;
    let parts: Vec<_> = (0..4).map(|rank| files::noise(rank, PART)).collect();
    // All ranks write before any commits.
    let mut ranks = Vec::new();
    for (rank, part) in parts.iter().enumerate() {
        let file = File::options()
            .read(true)
            .write(true)
            .open(mounts[rank % 2].join("f"))?;
        file.write_all_at(part, (rank * PART) as u64)?;
        ranks.push(file);
    }
    ranks.into_iter().try_for_each(files::close)?;
    for mount in &mounts {
        ensure!(fs::read(mount.join("f"))? == parts.concat());
    }
    cluster.finish(mounts)
}

#[test]
fn concurrent_appends_lose_and_tear_no_record() -> Result<()> {
    const RECORDS: u8 = 40;
    let mut cluster = Cluster::builder().start()?;
    let mounts = [cluster.mount()?, cluster.mount()?];
    // A record consists of its number. Up to 1 MiB is atomic, even if the kernel splits the write.
    let record =
        |number: u8| vec![number; [200, 4096, 7, 70_000, 1 << 20][usize::from(number % 5)]];
    let start = Barrier::new(3);
    let append = |mount: &Mount, first: u8| -> Result<()> {
        start.wait();
        let open = || {
            File::options()
                .create(true)
                .append(true)
                .open(mount.join("log"))
        };
        let mut log = open()?;
        for number in first..first + RECORDS {
            log.write_all(&record(number))?;
            match number % 3 {
                0 => log.sync_all()?,
                1 => files::close(std::mem::replace(&mut log, open()?))?,
                _ => {}
            }
        }
        Ok(files::close(log)?)
    };
    thread::scope(|scope| {
        let writers = [
            scope.spawn(|| append(&mounts[0], 0)),
            scope.spawn(|| append(&mounts[1], RECORDS)),
            scope.spawn(|| append(&mounts[0], 2 * RECORDS)),
        ];
        writers
            .into_iter()
            .try_for_each(|writer| writer.join().expect("does not panic"))
    })?;
    for mount in &mounts {
        let log = fs::read(mount.join("log"))?;
        let mut runs: Vec<_> = log
            .chunk_by(u8::eq)
            .map(|run| (run[0], run.len()))
            .collect();
        // The sort is stable, so each writer's records stay in the order of the log.
        runs.sort_by_key(|(number, _)| number / RECORDS);
        let expected = (0..3 * RECORDS).map(|number| (number, record(number).len()));
        ensure!(expected.eq(runs.iter().copied()), "{runs:?}");
    }
    cluster.finish(mounts)
}

#[test]
fn concurrent_creators_share_one_inode() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts = [cluster.mount()?, cluster.mount()?];
    let mut options = File::options();
    options.create(true).truncate(false).write(true);
    let first = options.open(mounts[0].join("f"))?;
    let second = options.open(mounts[1].join("f"))?;
    ensure!(first.metadata()?.ino() == second.metadata()?.ino());
    first.write_all_at(b"first ", 0)?;
    second.write_all_at(b"second", 6)?;
    files::close(second)?;
    files::close(first)?;
    for mount in &mounts {
        ensure!(fs::read(mount.join("f"))? == b"first second");
    }
    cluster.finish(mounts)
}

/// Whether `file` begins with `expected`.
fn starts_with(file: &File, expected: &[u8]) -> bool {
    let mut found = vec![0; expected.len()];
    let count = file.read_at(&mut found, 0).expect("reads");
    found[..count] == *expected
}

/// A database overwrites a preallocated log, and its replication processes keep that open.
#[test]
fn open_readers_follow_overwrites() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let one = cluster.mount()?;
    let other = cluster.mount()?;
    files::write(&one.join("wal"), &vec![0; 1 << 20])?;
    let local = File::open(one.join("wal"))?;
    let remote = File::open(other.join("wal"))?;
    let writer = File::options().write(true).open(one.join("wal"))?;
    let mut written = Vec::new();
    for number in 0..20 {
        let record = files::noise(number, 300);
        writer.write_all_at(&record, written.len() as u64)?;
        written.extend(record);
        ensure!(starts_with(&local, &written), "record {number}");
        writer.sync_data()?;
        ensure!(starts_with(&remote, &written), "record {number}");
    }
    drop((local, remote, writer));
    cluster.finish([one, other])
}

#[test]
fn output_of_redirected_job_is_visible_while_it_runs() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let one = cluster.mount_with("commit_interval=1")?;
    let other = cluster.mount()?;
    files::write(&one.join("again.log"), b"earlier run\n")?;
    for name in ["new.log", "again.log"] {
        let mut job = Command::new("sh")
            .args(["-c", "exec cat > \"$1\"", "sh"])
            .arg(one.join(name))
            .stdin(Stdio::piped())
            .spawn()?;
        let mut input = job.stdin.take().context("a pipe")?;
        // The shell has closed a duplicate of the descriptor, which committed the empty file.
        wait::within("the log is empty", wait::SEEN_WITHIN, || {
            fs::read(other.join(name)).is_ok_and(|log| log.is_empty())
        })?;
        let readers = [File::open(one.join(name))?, File::open(other.join(name))?];
        input.write_all(b"this run\n")?;
        wait::within("the readers see the output", wait::SEEN_WITHIN, || {
            readers
                .iter()
                .all(|reader| starts_with(reader, b"this run\n"))
        })?;
        drop(input);
        ensure!(job.wait()?.success());
    }
    cluster.finish([one, other])
}

#[test]
fn only_live_visibility_commits_new_files_in_the_background() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let hiding = cluster.mount_with("commit_interval=1,visibility=commit")?;
    let write_once = cluster.mount_with("commit_interval=1,write_once")?;
    let live = cluster.mount_with("commit_interval=1")?;
    let mut hidden = File::create(hiding.join("hidden"))?;
    let mut log = File::options()
        .create(true)
        .append(true)
        .open(write_once.join("log"))?;
    let mut visible = File::create(live.join("visible"))?;
    hidden.write_all(b"x")?;
    log.write_all(b"x")?;
    // Two commits, so that a whole interval passes on every mount.
    for expected in ["x", "xx"] {
        visible.write_all(b"x")?;
        wait::within("the open file is committed", wait::SEEN_WITHIN, || {
            fs::read(hiding.join("visible")).is_ok_and(|seen| seen == expected.as_bytes())
        })?;
    }
    ensure!(files::names(live.path())? == ["visible"]);
    [hidden, log, visible]
        .into_iter()
        .try_for_each(files::close)?;
    cluster.finish([hiding, write_once, live])
}

#[test]
fn writes_commit_after_remote_rename() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    let log = File::create(here.join("log"))?;
    log.write_all_at(b"one", 0)?;
    log.sync_all()?;
    ensure!(fs::metadata(there.join("log")).is_ok());
    // Another host rotates the log, and then a new file gets the old name on this mount.
    fs::rename(there.join("log"), there.join("log.1"))?;
    files::write(&here.join("new"), b"new")?;
    fs::rename(here.join("new"), here.join("log"))?;
    log.write_all_at(b"two", 3)?;
    files::close(log)?;
    ensure!(fs::read(there.join("log.1"))? == b"onetwo");
    ensure!(fs::read(there.join("log"))? == b"new");
    cluster.finish([here, there])
}

#[test]
fn reader_sees_appends_of_its_own_mount_only_at_their_final_offsets() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts = [cluster.mount()?, cluster.mount()?];
    files::write(&mounts[0].join("log"), b"")?;
    let append = |mount: &Mount| File::options().append(true).open(mount.join("log"));
    let mut local = append(&mounts[0])?;
    let mut reader = File::open(mounts[0].join("log"))?;
    let mut seen = String::new();
    for round in 0..20 {
        local.write_all(format!("local {round}\n").as_bytes())?;
        reader.read_to_string(&mut seen)?;
        let mut remote = append(&mounts[1])?;
        remote.write_all(format!("a remote line {round}\n").as_bytes())?;
        files::close(remote)?;
    }
    local.write_all(b"end\n")?;
    reader.read_to_string(&mut seen)?;
    files::close(local)?;
    ensure!(seen == fs::read_to_string(mounts[1].join("log"))?, "{seen}");
    drop(reader);
    cluster.finish(mounts)
}

#[test]
fn tail_follows_what_is_appended_on_any_mount() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let one = cluster.mount()?;
    let other = cluster.mount()?;
    // Longer than a chunk, so that the file already has complete chunks and a partial one.
    let mut lines: String = (0..400_000).map(|n| format!("line {n:010}\n")).collect();
    files::write(&one.join("log"), lines.as_bytes())?;
    ensure!(other.join("log").exists());
    let mut tails = Vec::new();
    for (mount, out) in [(&one, "one"), (&other, "other")] {
        let out = cluster.scratch()?.join(out);
        let mut tail = Command::new("tail");
        tail.args(["-c", "+1", "-s", "0.1", "-f"])
            .arg(mount.join("log"))
            .stdout(File::create(&out)?);
        tails.push((tail.spawn()?, out));
    }
    let outcome = (0..10).try_for_each(|round| {
        // Alternates between a small amount and more than the kernel reads at once.
        let more = format!("round {round}\n").repeat(if round % 2 == 0 { 1 } else { 50_000 });
        let writer = if round % 3 == 0 { &other } else { &one };
        File::options()
            .append(true)
            .open(writer.join("log"))?
            .write_all(more.as_bytes())?;
        lines.push_str(&more);
        tails.iter().try_for_each(|(_, out)| {
            let length = lines.len() as u64;
            wait::until("tail prints the appended data", || {
                fs::metadata(out).is_ok_and(|meta| meta.len() >= length)
            })?;
            let tail_output = fs::read(out)?;
            let first_difference = || {
                let mut pairs = tail_output.iter().zip(lines.as_bytes());
                pairs.position(|(printed, written)| printed != written)
            };
            ensure!(
                tail_output == lines.as_bytes(),
                "round {round}: {} bytes of {length}, wrong from {:?} on, {:?}",
                tail_output.len(),
                first_difference(),
                first_difference().map(|at| String::from_utf8_lossy(
                    &tail_output[at..tail_output.len().min(at + 40)]
                ))
            );
            Ok(())
        })
    });
    for (tail, _) in &mut tails {
        tail.kill()?;
        tail.wait()?;
    }
    outcome?;
    cluster.finish([one, other])
}

#[test]
fn reads_at_eof_during_appends_are_correct() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let one = cluster.mount()?;
    let other = cluster.mount()?;
    // In the first round, the writer closes the file after each piece. In the second, it keeps the
    // file open and syncs occasionally.
    for is_kept_open in [false, true] {
        let content = files::noise(u64::from(is_kept_open), 1 << 20);
        let name = format!("log {is_kept_open}");
        files::write(&one.join(&name), &content[..1000])?;
        ensure!(other.join(&name).exists());
        let committed_bytes = AtomicUsize::new(1000);
        let read = |mount: &Mount| -> Result<()> {
            let mut file = File::open(mount.join(&name))?;
            let mut at = 0;
            let mut buffer = vec![0; 100_000];
            while at < content.len() {
                let more = || {
                    let committed = committed_bytes.load(Ordering::SeqCst);
                    let count_min = committed.saturating_sub(at).min(buffer.len());
                    let count = file.read(&mut buffer).expect("reads");
                    assert!(count >= count_min, "{count} of {count_min} bytes at {at}");
                    (count > 0).then_some(count)
                };
                let read = wait::until_some("more data is readable", more)?;
                ensure!(at + read <= content.len(), "{read} bytes at {at}");
                let wrong = buffer[..read]
                    .iter()
                    .zip(&content[at..])
                    .position(|(read, written)| read != written);
                ensure!(
                    wrong.is_none(),
                    "{wrong:?} of {read} bytes read from {at}: {:?}",
                    wrong.map(|at| buffer[at])
                );
                at += read;
            }
            Ok(())
        };
        thread::scope(|scope| {
            let readers = [&one, &one, &other].map(|mount| scope.spawn(|| read(mount)));
            let append = || File::options().append(true).open(one.join(&name));
            let mut open_log = append()?;
            let mut at = 1000;
            for round in 0_usize.. {
                let piece =
                    &content[at..(at + [7, 300, 5000, 60_000][round % 4]).min(content.len())];
                if is_kept_open {
                    open_log.write_all(piece)?;
                    if round % 16 == 0 {
                        open_log.sync_all()?;
                        committed_bytes.store(at + piece.len(), Ordering::SeqCst);
                    }
                } else {
                    append()?.write_all(piece)?;
                    committed_bytes.store(at + piece.len(), Ordering::SeqCst);
                }
                at += piece.len();
                if at == content.len() {
                    break;
                }
            }
            files::close(open_log)?;
            readers
                .into_iter()
                .try_for_each(|reader| reader.join().expect("a reader panicked"))
        })?;
    }
    cluster.finish([one, other])
}

#[test]
fn last_rewrite_wins_and_appends_follow_commit_order() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let one = cluster.mount()?;
    let two = cluster.mount()?;
    files::write(&one.join("f"), b"begin")?;
    let a = files::noise(1, 2 * CHUNK);
    let b = files::noise(2, CHUNK + 50);
    let mut first = File::create(one.join("f"))?;
    let mut second = File::create(two.join("f"))?;
    first.write_all(&a)?;
    second.write_all(&b)?;
    files::close(second)?;
    files::close(first)?;
    for mount in [&one, &two] {
        ensure!(fs::read(mount.join("f")).is_ok_and(|seen| seen == a));
    }
    let append = |mount: &Path| File::options().append(true).open(mount.join("f"));
    let mut first = append(one.path())?;
    let mut second = append(two.path())?;
    first.write_all(b"first")?;
    second.write_all(b"second")?;
    second.sync_all()?;
    files::close(second)?;
    files::close(first)?;
    let expected = [&a[..], b"secondfirst"].concat();
    for mount in [&one, &two] {
        ensure!(fs::read(mount.join("f"))? == expected);
    }
    cluster.finish([one, two])
}

#[test]
fn empty_new_file_does_not_replace_remote_commit() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let one = cluster.mount()?;
    let other = cluster.mount()?;
    // Like `job 2>>errors.log` on two machines, one of which has nothing to report.
    let empty_log = File::options()
        .create(true)
        .append(true)
        .open(one.join("errors.log"))?;
    files::write(&other.join("errors.log"), b"disk full")?;
    files::close(empty_log)?;
    let all_read = |expected: &[u8]| {
        [&one, &other]
            .iter()
            .all(|mount| fs::read(mount.join("errors.log")).is_ok_and(|seen| seen == expected))
    };
    wait::within(
        "both mounts see the committed content",
        wait::SEEN_WITHIN,
        || all_read(b"disk full"),
    )?;
    files::write(&one.join("errors.log"), b"")?;
    wait::within(
        "both mounts see the explicit truncation",
        wait::SEEN_WITHIN,
        || all_read(b""),
    )?;
    cluster.finish([one, other])
}

#[test]
fn rename_target_survives_close_of_earlier_create() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let one = cluster.mount()?;
    let other = cluster.mount()?;
    let mut copy = File::create(one.join("x"))?;
    copy.write_all(b"copied")?;
    files::write(&other.join("y"), b"moved")?;
    fs::rename(other.join("y"), other.join("x"))?;
    files::close(copy)?;
    for mount in [&one, &other] {
        ensure!(fs::read(mount.join("x")).is_ok_and(|seen| seen == b"moved"));
    }
    let restored = cluster.dfsctl(&["trash", "restore", "/x", "--to", "/copy"])?;
    ensure!(restored.code == 0, "{restored:?}");
    ensure!(fs::read(one.join("copy")).is_ok_and(|seen| seen == b"copied"));
    cluster.finish([one, other])
}

#[test]
fn crashed_mount_leaves_no_part_of_a_hidden_file() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--session-lease", "10s")
        .meta_flag("--gc-grace", "1s")
        .start()?;
    let mut dying = cluster.mount_with("visibility=commit")?;
    let other = cluster.mount()?;
    let mut file = File::create(dying.join("half"))?;
    file.write_all(&files::noise(1, 3 * CHUNK))?;
    dying.kill()?;
    drop(file);
    ensure!(fs::metadata(other.join("half")).is_err());
    // The name becomes free when the session has ended.
    wait::until("the reservation ends", || {
        File::create_new(other.join("half")).is_ok()
    })?;
    wait::until("the orphaned session ends", || {
        cluster
            .status()
            .is_ok_and(|status| status["replicated"] == true)
    })?;
    cluster.finish([other])
}

#[test]
fn synced_open_file_stays_writable_after_session_expiry() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--session-lease", "2s")
        .faults()
        .start()?;
    let mount = cluster.mount()?;
    // Another process opens the file, because this one starts programs: their execve closes
    // inherited descriptors and would wait for the mount.
    let script = "exec 3>log; printf one >&3; sync log; echo synced; read -r go; printf two >&3";
    let mut writer = Command::new("sh");
    writer
        .args(["-c", script])
        .current_dir(mount.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut writer = writer.spawn()?;
    let mut output_text = String::new();
    BufReader::new(writer.stdout.take().context("a pipe")?).read_line(&mut output_text)?;
    ensure!(output_text == "synced\n", "{output_text}");
    let sessions = |n: u64| cluster.status().is_ok_and(|status| status["sessions"] == n);
    mount.process().signal(libc::SIGSTOP)?;
    wait::until("its session ends", || sessions(0))?;
    // The process writes before the mount has learned that its session expired.
    mount.process().signal(libc::SIGCONT)?;
    writeln!(writer.stdin.take().context("a pipe")?, "go")?;
    ensure!(writer.wait()?.success());
    ensure!(fs::read(mount.join("log"))? == b"onetwo");
    cluster.finish([mount])
}

#[test]
fn private_file_is_committed_after_session_expiry() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--session-lease", "2s")
        .faults()
        .start()?;
    let mount = cluster.mount()?;
    let path = mount.join("log");
    let mut writer = files::start_writer(&path)?;
    let mut input = writer.stdin.take().context("a pipe")?;
    input.write_all(b"one")?;
    wait::until("the data is written", || {
        fs::metadata(&path).is_ok_and(|metadata| metadata.len() == 3)
    })?;
    mount.process().signal(libc::SIGSTOP)?;
    wait::until("the session ends", || {
        cluster.status().is_ok_and(|status| status["sessions"] == 0)
    })?;
    mount.process().signal(libc::SIGCONT)?;
    input.write_all(b"two")?;
    drop(input);
    ensure!(writer.wait()?.success());
    let other = cluster.mount()?;
    ensure!(fs::read(other.join("log"))? == b"onetwo");
    cluster.finish([mount, other])
}

#[test]
fn getcwd_works_in_remotely_created_directory() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let creator = cluster.mount()?;
    let worker = cluster.mount()?;
    for round in 0..5 {
        let name = format!("d{round}");
        fs::create_dir(creator.join(&name))?;
        let dir = worker.join(&name);
        ensure!(fs::metadata(&dir).is_ok());
        // An invalidation of a name that is in use detaches the directory, and `getcwd` fails.
        let script = "for _ in $(seq 20); do /bin/pwd || exit 1; sleep 0.05; done";
        let response = Command::new("sh")
            .args(["-c", script])
            .current_dir(&dir)
            .output()?;
        ensure!(
            response.status.success(),
            "{}",
            String::from_utf8_lossy(&response.stderr)
        );
    }
    cluster.finish([creator, worker])
}
