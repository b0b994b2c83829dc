//! `dfs-bench`: runs the same workload on any directory and prints tables of the results. Used by
//! scripts/bench.sh.
//!
//! `dfs-bench run --name NAME --dir DIR [--procs A,B] [--remount CMD] [--tree-only] [--smoke]`
//! prints one line of JSON for each measurement: the median of three runs, and the CPU time that
//! the processes named by `--procs` spent in it. "Cold" means that the page cache was dropped and
//! the remount command was run. `--tree-only` measures only the extraction and removal of a tree.
//! `dfs-bench table FILE...` prints a Markdown table with one column for each file, in the given
//! order.

use std::{
    collections::HashMap,
    ffi::OsString,
    fs::{self, File},
    io::{Read, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use dfs_tests::{files, rng::Rng};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;

const MIB: usize = 1 << 20;
const PAGE: usize = 4096;
const RUNS: usize = 3;
/// Number of files in each directory of the tree.
const TREE_DIRECTORY_FILES: usize = 10;

/// The workloads to run.
#[derive(Clone, Copy)]
enum Workloads {
    All,
    TreeOnly,
}

/// The amount of work in one measurement.
#[derive(Clone, Copy)]
enum Work {
    Bytes(usize),
    Files(usize),
    Entries(usize),
    Operations(usize),
}

struct Settings {
    name: String,
    dir: PathBuf,
    procs: Vec<String>,
    remount: Option<String>,
    size_mib: usize,
    small_files: usize,
    entries: usize,
    /// Size of the file that is overwritten in place, MiB.
    image_mib: usize,
    /// Number of synced writes or transactions in one measurement.
    updates: usize,
    /// Number of rows in the SQLite table, each of about 1 KB.
    rows: u64,
    tree_directories: usize,
    workloads: Workloads,
}

/// One result: the amount of work, its unit, and the time it took.
struct Measurement {
    test: &'static str,
    unit: &'static str,
    amount: f64,
    wall: Duration,
    cpu: f64,
    gigabytes: Option<f64>,
}

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.first().map(String::as_str) {
        Some("run") => run(&settings(&args[1..])?),
        Some("table") => table(&args[1..]),
        _ => {
            bail!(
                "usage: dfs-bench run --name NAME --dir DIR [--procs A,B] [--remount CMD] \
                 [--tree-only] [--smoke] | table FILE..."
            )
        }
    }
}

fn settings(args: &[String]) -> Result<Settings> {
    let mut settings = Settings {
        name: String::new(),
        dir: PathBuf::new(),
        procs: Vec::new(),
        remount: None,
        size_mib: 1024,
        small_files: 2000,
        entries: 10_000,
        image_mib: 64,
        updates: 300,
        rows: 20_000,
        tree_directories: 200,
        workloads: Workloads::All,
    };
    let mut args = args.iter();
    while let Some(flag) = args.next() {
        if flag == "--smoke" {
            settings.size_mib = 64;
            settings.small_files = 100;
            settings.entries = 500;
            settings.image_mib = 4;
            settings.updates = 10;
            settings.rows = 200;
            settings.tree_directories = 5;
            continue;
        }
        if flag == "--tree-only" {
            settings.workloads = Workloads::TreeOnly;
            continue;
        }
        let value = args
            .next()
            .with_context(|| format!("{flag} needs a value"))?;
        match flag.as_str() {
            "--name" => settings.name = value.clone(),
            "--dir" => settings.dir = PathBuf::from(value),
            "--procs" => settings.procs = value.split(',').map(str::to_owned).collect(),
            "--remount" => settings.remount = Some(value.clone()),
            _ => bail!("unknown option {flag}"),
        }
    }
    ensure!(
        !settings.name.is_empty() && settings.dir.is_dir(),
        "--name and an existing --dir are needed"
    );
    Ok(settings)
}

/// CPU time (user and system) of each process with one of these names, by pid and start time.
fn cpu_ticks_by_process(names: &[String]) -> HashMap<(OsString, u64), u64> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter_map(|entry| {
            let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
            let (head, rest) = stat.rsplit_once(") ")?;
            let name = head.split_once('(')?.1;
            let fields: Vec<&str> = rest.split(' ').collect();
            let spent =
                fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
            let process = (entry.file_name(), fields.get(19)?.parse().ok()?);
            names
                .iter()
                .any(|wanted| wanted == name)
                .then_some((process, spent))
        })
        .collect()
}

/// CPU seconds spent since `before`. Exited processes are ignored: after a remount, the old FUSE
/// process may exit during the measurement.
fn cpu_since(names: &[String], before: &HashMap<(OsString, u64), u64>) -> f64 {
    let ticks_spent =
        |(process, now): (_, u64)| now - before.get(&process).copied().unwrap_or(0).min(now);
    let ticks: u64 = cpu_ticks_by_process(names)
        .into_iter()
        .map(ticks_spent)
        .sum();
    // USER_HZ is 100 on every Linux that dfs supports.
    #[expect(
        clippy::cast_precision_loss,
        reason = "ticks since boot are far below 2^52"
    )]
    let seconds = ticks as f64 / 100.0;
    seconds
}

impl Settings {
    fn measure(
        &self,
        test: &'static str,
        work: Work,
        workload: impl FnOnce() -> Result<()>,
    ) -> Result<Measurement> {
        let before = cpu_ticks_by_process(&self.procs);
        let start_time = Instant::now();
        workload().with_context(|| test.to_owned())?;
        let wall = start_time.elapsed();
        #[expect(clippy::cast_precision_loss, reason = "amounts are far below 2^52")]
        let (amount, unit) = match work {
            Work::Bytes(bytes) => (bytes as f64 / 1e6, "MB/s"),
            Work::Files(count) => (count as f64, "files/s"),
            Work::Entries(count) => (count as f64, "entries/s"),
            Work::Operations(count) => (count as f64, "ops/s"),
        };
        let gigabytes = matches!(work, Work::Bytes(_)).then_some(amount / 1e3);
        Ok(Measurement {
            test,
            unit,
            amount,
            wall,
            cpu: cpu_since(&self.procs, &before),
            gigabytes,
        })
    }

    fn drop_caches(&self) -> Result<()> {
        files::run("sync", &[])?;
        if let Some(command) = &self.remount {
            files::run("sh", &["-c", command])?;
        }
        fs::write("/proc/sys/vm/drop_caches", "3").context("dropping the page cache needs root")
    }
}

fn run(settings: &Settings) -> Result<()> {
    let root = settings.dir.join("bench");
    let archive = TreeArchive::create(settings.tree_directories)?;
    let mut all: Vec<Vec<Measurement>> = Vec::new();
    for round in 0..RUNS {
        let dir = root.join(format!("run-{round}"));
        fs::create_dir_all(&dir)?;
        let mut measurements = Vec::new();
        match settings.workloads {
            Workloads::All => {
                measurements.extend(bench_small_files(settings, &dir)?);
                measurements.extend(bench_directory_ops(settings, &dir)?);
                measurements.extend(bench_tree(settings, &dir, &archive)?);
                measurements.extend(bench_overwrites(settings, &dir)?);
                measurements.push(bench_appends(settings, &dir)?);
                measurements.push(bench_sqlite(settings, &dir)?);
                measurements.extend(bench_large_file(settings, &dir)?);
            }
            Workloads::TreeOnly => measurements.extend(bench_tree(settings, &dir, &archive)?),
        }
        all.push(measurements);
    }
    fs::remove_dir_all(&root)?;
    for at in 0..all[0].len() {
        report(
            settings,
            all.iter().map(|measurements| &measurements[at]).collect(),
        );
    }
    Ok(())
}

fn report(settings: &Settings, mut runs: Vec<&Measurement>) {
    runs.sort_by_key(|run| run.wall);
    let median = runs[runs.len() / 2];
    let rate = median.amount / median.wall.as_secs_f64();
    let cpu_per_gb = median.gigabytes.map(|gigabytes| median.cpu / gigabytes);
    let line = json!({
        "system": settings.name, "test": median.test, "unit": median.unit, "median": rate,
        "wall_s": median.wall.as_secs_f64(), "daemon_cpu_s": median.cpu, "daemon_cpu_s_per_gb": cpu_per_gb,
    });
    println!("{line}");
}

fn bench_large_file(settings: &Settings, dir: &Path) -> Result<Vec<Measurement>> {
    let size = settings.size_mib * MIB;
    let noise = files::noise(7, 64 * MIB);
    let path = dir.join("large");
    let write = settings.measure("sequential write", Work::Bytes(size), || {
        let mut file = File::create(&path)?;
        for part in noise.chunks(MIB).cycle().take(settings.size_mib) {
            file.write_all(part)?;
        }
        file.sync_all()?;
        Ok(files::close(file)?)
    })?;
    settings.drop_caches()?;
    let cold = settings.measure("sequential read, cold", Work::Bytes(size), || {
        read_all(&path, size)
    })?;
    let warm = settings.measure("sequential read, warm", Work::Bytes(size), || {
        read_all(&path, size)
    })?;
    fs::remove_file(&path)?;
    Ok(vec![write, cold, warm])
}

fn read_all(path: &Path, size: usize) -> Result<()> {
    let mut file = File::open(path)?;
    let mut buffer = vec![0; MIB];
    let mut total = 0;
    loop {
        let count = file.read(&mut buffer)?;
        if count == 0 {
            ensure!(total == size, "{total} bytes instead of {size}");
            return Ok(());
        }
        total += count;
    }
}

/// Distributes the paths over `threads` threads and runs `work` for each.
fn for_each_parallel(
    threads: usize,
    paths: &[PathBuf],
    work: impl Fn(&Path) -> Result<()> + Sync,
) -> Result<()> {
    let failed = Mutex::new(None);
    thread::scope(|scope| {
        for first in 0..threads {
            let work = &work;
            let failed = &failed;
            scope.spawn(move || {
                let outcome = paths
                    .iter()
                    .skip(first)
                    .step_by(threads)
                    .try_for_each(|path| work(path));
                if let Err(error) = outcome {
                    *failed.lock() = Some(error);
                }
            });
        }
    });
    failed.into_inner().map_or(Ok(()), Err)
}

fn bench_small_files(settings: &Settings, dir: &Path) -> Result<Vec<Measurement>> {
    let bytes = files::noise(1, 4096);
    let mut measurements = Vec::new();
    for (threads, create, read) in [
        (
            1,
            "create 4 KiB files, 1 writer",
            "read 4 KiB files cold, 1 reader",
        ),
        (
            8,
            "create 4 KiB files, 8 writers",
            "read 4 KiB files cold, 8 readers",
        ),
    ] {
        let sub = dir.join(format!("small-{threads}"));
        fs::create_dir(&sub)?;
        let paths: Vec<_> = (0..settings.small_files)
            .map(|i| sub.join(format!("file-{i:06}")))
            .collect();
        measurements.push(settings.measure(create, Work::Files(paths.len()), || {
            for_each_parallel(threads, &paths, |path| Ok(files::write(path, &bytes)?))
        })?);
        settings.drop_caches()?;
        measurements.push(settings.measure(read, Work::Files(paths.len()), || {
            for_each_parallel(threads, &paths, |path| {
                ensure!(fs::read(path)?.len() == 4096, "{}", path.display());
                Ok(())
            })
        })?);
    }
    Ok(measurements)
}

fn bench_directory_ops(settings: &Settings, dir: &Path) -> Result<Vec<Measurement>> {
    let sub = dir.join("list");
    fs::create_dir(&sub)?;
    let paths: Vec<_> = (0..settings.entries)
        .map(|i| sub.join(format!("entry-{i:08}")))
        .collect();
    let create = settings.measure(
        "create empty files, 1 writer",
        Work::Files(paths.len()),
        || for_each_parallel(1, &paths, |path| Ok(files::close(File::create_new(path)?)?)),
    )?;
    settings.drop_caches()?;
    let cold = settings.measure("list and stat, cold", Work::Entries(paths.len()), || {
        scan(&sub, paths.len())
    })?;
    let warm = settings.measure("list and stat, warm", Work::Entries(paths.len()), || {
        scan(&sub, paths.len())
    })?;
    let rename = settings.measure("rename, 1 process", Work::Files(paths.len()), || {
        for_each_parallel(1, &paths, |path| Ok(fs::rename(path, renamed(path))?))
    })?;
    let delete = settings.measure("delete, 1 process", Work::Files(paths.len()), || {
        for_each_parallel(1, &paths, |path| Ok(fs::remove_file(renamed(path))?))
    })?;
    Ok(vec![create, cold, warm, rename, delete])
}

fn renamed(path: &Path) -> PathBuf {
    path.with_extension("new")
}

fn scan(dir: &Path, entries: usize) -> Result<()> {
    let mut count = 0;
    for entry in fs::read_dir(dir)? {
        entry?.metadata()?;
        count += 1;
    }
    ensure!(count == entries, "{count} entries instead of {entries}");
    Ok(())
}

/// A tar archive that resembles a source tree. It is the same in every run.
struct TreeArchive {
    path: PathBuf,
    /// Number of files and directories.
    entries: usize,
    _scratch: TempDir,
}

impl TreeArchive {
    /// Generates `directories` directories of files whose sizes range from 256 bytes to 64 KiB,
    /// with about as many files in each power of two.
    fn create(directories: usize) -> Result<Self> {
        let scratch = tempfile::tempdir()?;
        let tree = scratch.path().join("tree");
        let noise = files::noise(2, 64 << 10);
        let mut rng = Rng::new(1, 0);
        for directory in 0..directories {
            let dir = tree.join(format!("dir-{directory:04}"));
            fs::create_dir_all(&dir)?;
            for file in 0..TREE_DIRECTORY_FILES {
                let least = 256_u64 << rng.below(8);
                let size = usize::try_from(rng.range(least, 2 * least))?;
                fs::write(dir.join(format!("file-{file:02}.c")), &noise[..size])?;
            }
        }
        let path = scratch.path().join("tree.tar");
        files::sh(r#"tar -C "$1" -cf "$2" tree"#, &[scratch.path(), &path])?;
        Ok(Self {
            path,
            entries: 1 + directories * (1 + TREE_DIRECTORY_FILES),
            _scratch: scratch,
        })
    }
}

fn bench_tree(settings: &Settings, dir: &Path, archive: &TreeArchive) -> Result<Vec<Measurement>> {
    let work = Work::Entries(archive.entries);
    let extract = settings.measure("tar x of a source tree", work, || {
        files::sh(r#"tar -C "$1" -xf "$2""#, &[dir, &archive.path])?;
        // With `async_close`, this waits until all files are committed.
        Ok(File::open(dir)?.sync_all()?)
    })?;
    let remove = settings.measure("rm -r of a source tree", work, || {
        files::sh(r#"rm -r "$1/tree""#, &[dir])?;
        Ok(())
    })?;
    Ok(vec![extract, remove])
}

/// Overwrites random pages of an existing file, as a database or a virtual machine does.
fn bench_overwrites(settings: &Settings, dir: &Path) -> Result<Vec<Measurement>> {
    let path = dir.join("image");
    let size = settings.image_mib * MIB;
    files::write(&path, &files::noise(3, size))?;
    let file = File::options().write(true).open(&path)?;
    file.sync_all()?;

    let page = files::noise(4, PAGE);
    let mut rng = Rng::new(2, 0);
    let synced = settings.measure(
        "overwrite 4 KiB, fsync each",
        Work::Operations(settings.updates),
        || {
            for _ in 0..settings.updates {
                file.write_all_at(&page, random_page_offset(&mut rng, size))?;
                file.sync_data()?;
            }
            Ok(())
        },
    )?;
    let writes = 5 * settings.updates;
    let batched = settings.measure(
        "overwrite 4 KiB, one fsync",
        Work::Operations(writes),
        || {
            for _ in 0..writes {
                file.write_all_at(&page, random_page_offset(&mut rng, size))?;
            }
            Ok(file.sync_all()?)
        },
    )?;
    files::close(file)?;
    // Otherwise its compaction would run during later measurements.
    fs::remove_file(&path)?;
    Ok(vec![synced, batched])
}

/// The offset of a random page in a file of `size` bytes.
fn random_page_offset(rng: &mut Rng, size: usize) -> u64 {
    rng.below((size / PAGE) as u64) * PAGE as u64
}

fn bench_appends(settings: &Settings, dir: &Path) -> Result<Measurement> {
    let path = dir.join("log");
    // The cost of an append may depend on how much of the last chunk is filled.
    files::write(&path, &files::noise(5, 2 * MIB))?;
    let mut file = File::options().append(true).open(&path)?;
    file.sync_all()?;

    let record = files::noise(6, 200);
    let measurement = settings.measure(
        "append 200 bytes, fsync each",
        Work::Operations(settings.updates),
        || {
            for _ in 0..settings.updates {
                file.write_all(&record)?;
                file.sync_data()?;
            }
            Ok(())
        },
    )?;
    files::close(file)?;
    fs::remove_file(&path)?;
    Ok(measurement)
}

/// Updates random rows, one per transaction, with SQLite's default rollback journal.
fn bench_sqlite(settings: &Settings, dir: &Path) -> Result<Measurement> {
    let path = dir.join("items.sqlite");
    let rows = settings.rows;
    let populate = format!(
        "CREATE TABLE items (id INTEGER PRIMARY KEY, payload BLOB);
         WITH RECURSIVE ids (id) AS (VALUES (0) UNION ALL SELECT id + 1 FROM ids LIMIT {rows})
         INSERT INTO items SELECT id, randomblob(900) FROM ids;"
    );
    run_sqlite(&path, &populate)?;

    let mut rng = Rng::new(3, 0);
    let mut script = String::new();
    for _ in 0..settings.updates {
        let id = rng.below(rows);
        script += &format!("UPDATE items SET payload = randomblob(900) WHERE id = {id};");
    }
    script += "SELECT total_changes();";
    let work = Work::Operations(settings.updates);
    let measurement = settings.measure("SQLite, update one row", work, || {
        let changes: usize = run_sqlite(&path, &script)?.trim().parse()?;
        ensure!(changes == settings.updates, "{changes} rows were updated");
        Ok(())
    })?;
    fs::remove_file(&path)?;
    Ok(measurement)
}

/// Runs SQL statements, ignoring the user's `.sqliterc`, and returns their output.
fn run_sqlite(database: &Path, sql: &str) -> Result<String> {
    let database = database.to_str().context("the path is not UTF-8")?;
    files::run("sqlite3", &["-bail", "-init", "/dev/null", database, sql])
}

/// Prints a table with a row for each test, a column for each file, and the ratio of the first
/// system to each of the others.
fn table(paths: &[String]) -> Result<()> {
    let mut systems: Vec<(String, HashMap<String, Value>)> = Vec::new();
    let mut tests: Vec<String> = Vec::new();
    for path in paths {
        let mut results = HashMap::new();
        let mut name = String::new();
        for line in fs::read_to_string(path)
            .with_context(|| path.clone())?
            .lines()
        {
            let value: Value = serde_json::from_str(line)?;
            name = value["system"].as_str().unwrap_or_default().to_owned();
            let test = value["test"].as_str().unwrap_or_default().to_owned();
            if !tests.contains(&test) {
                tests.push(test.clone());
            }
            results.insert(test, value);
        }
        systems.push((name, results));
    }
    let (subject, others) = systems.split_first().context("no results")?;
    let names: Vec<_> = others
        .iter()
        .map(|(name, _)| format!(" {name} | ratio |"))
        .collect();
    println!("| | unit | {} |{}", subject.0, names.concat());
    println!("|---|---|---:|{}", "---:|---:|".repeat(others.len()));
    for test in &tests {
        let Some(subject_value) = subject.1.get(test) else {
            continue;
        };
        row(
            test,
            subject_value["unit"].as_str().unwrap_or_default(),
            "median",
            subject,
            others,
        );
    }
    for test in &tests {
        if subject
            .1
            .get(test)
            .is_some_and(|subject_value| subject_value["daemon_cpu_s_per_gb"].is_number())
        {
            row(
                &format!("CPU of daemons, {test}"),
                "s/GB",
                "daemon_cpu_s_per_gb",
                subject,
                others,
            );
        }
    }
    Ok(())
}

type SystemResults = (String, HashMap<String, Value>);

fn row(label: &str, unit: &str, field: &str, subject: &SystemResults, others: &[SystemResults]) {
    let test = label
        .rsplit_once("daemons, ")
        .map_or(label, |(_, test)| test);
    let value =
        |results: &SystemResults| results.1.get(test).and_then(|value| value[field].as_f64());
    let number = |measurement: Option<f64>| match measurement {
        Some(measurement) if measurement >= 100.0 => format!("{measurement:.0}"),
        Some(measurement) if measurement > 0.0 => format!("{measurement:.2}"),
        _ => "-".to_owned(),
    };
    let subject_value = value(subject);
    let cells: Vec<_> = others
        .iter()
        .map(|other| {
            let other_value = value(other);
            let ratio = subject_value
                .zip(other_value)
                .filter(|(_, other_value)| *other_value > 0.0)
                .map(|(subject_value, other_value)| subject_value / other_value);
            format!(" {} | {} |", number(other_value), number(ratio))
        })
        .collect();
    println!(
        "| {label} | {unit} | {} |{}",
        number(subject_value),
        cells.concat()
    );
}
