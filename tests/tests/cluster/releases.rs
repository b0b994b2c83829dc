//! The compatibility promise: the data of every release opens, and a cluster is upgraded under load.
//!
//! `tests/releases/VERSION.tar.gz` has the files that a release has written, and what they must contain.
//! `DFS_UPDATE_RELEASE=1` records the archive of this version. An archive never changes after its
//! release.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    io::Write as _,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::mpsc::{self, Receiver, SyncSender},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Builder, Cluster, background::DaemonMount, bins, files, program, wait};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    contention::contend,
    erasure::{SMALL, wait_encoded},
    mirrors::{Site, overwrite},
    snapshots::{column, describe_tree, dfsctl, ensure_fails, ensure_tree, run, set_xattr},
};

const STORAGE_NODES: [&str; 3] = ["storage-1", "storage-2", "storage-3"];

/// What the files of a release must contain.
#[derive(Serialize, Deserialize)]
struct ReleaseContents {
    /// By directory of the mount.
    trees: BTreeMap<String, BTreeMap<PathBuf, String>>,
    /// A command of `dfsctl`, a column of its output, and the values in that.
    listings: Vec<(String, String, Value)>,
}

/// The options of the recorded cluster. Its certificates last almost as long as their authority.
fn recorded_cluster() -> Builder {
    Cluster::builder()
        .faults()
        .certificate_lifetime(Duration::from_secs(19 * 365 * 24 * 3600))
        .meta_flag("--chunk-size", "256K")
        .meta_flag("--snapshot-threshold", "100")
        .meta_flag("--session-lease", "5s")
        .meta_flag("--suspect-timeout", "30s")
        .meta_flag("--dead-timeout", "1h")
        .meta_flag("--erasure-rate", "1G")
}

fn repository_arguments(cluster: &Cluster) -> String {
    let dir = cluster.dir().display();
    format!("file://{dir}/repository --key {dir}/repository.key")
}

/// Returns data that an archive compresses well, but whose blocks all differ.
fn numbered_blocks(label: &str, length: usize) -> Vec<u8> {
    let blocks = (0..).flat_map(|number| format!("{label}{number:.>4000}\n").into_bytes());
    blocks.take(length).collect()
}

/// Fills `/data` with every kind of inode and extent, in two backups and several snapshots.
fn write_data(site: &Site) -> Result<()> {
    let cluster = site.cluster();
    let data = site.data();
    run(
        &data,
        "mkdir -p a/b home; echo one > a/f; ln a/f a/b/hard; ln -s ../f a/b/link; mkfifo pipe
         mknod null c 1 3; truncate -s 9M sparse; echo tail >> sparse; chmod 4751 a/f
         touch -d 2001-02-03 empty; chown 1234:5678 empty; setfacl -m u:77:rx,d:g:88:r a/b",
    )?;
    files::write(&data.join("large"), &numbered_blocks("large", 20_000))?;
    set_xattr(&data.join("large"), "user.origin", b"\0here")?;
    dfsctl(cluster, 0, "quota set /data/home --bytes 1G --inodes 1000")?;
    run(&data, "echo nested > home/f")?;
    dfsctl(cluster, 0, "snapshot create /data first")?;
    let backup = format!("backup create /data --to {}", repository_arguments(cluster));
    dfsctl(cluster, 0, &backup)?;
    site.sync()?;

    run(&data, "cp --reflink=auto large clone; mv a/b b; rm empty")?;
    overwrite(&data.join("large"), 5000, b"overwritten")?;
    dfsctl(cluster, 0, &backup)?;
    site.sync()?;
    Ok(())
}

/// Uses the other features that leave something on a disk.
fn write_settings(site: &Site, root: &Path) -> Result<()> {
    run(
        root,
        "mkdir archive once doomed; echo a > once/f; echo b > doomed/f; echo c > deleted",
    )?;
    files::write(
        &root.join("archive/encoded"),
        &numbered_blocks("encoded", 4 * SMALL),
    )?;
    files::write(
        &root.join("replicated"),
        &numbered_blocks("replicated", 2 * SMALL + 7),
    )?;
    site.cluster().wait_healthy()?;
    for line in [
        "policy set /archive --erasure 2+1 --erasure-after 0 --yes",
        "policy set /once --write-once --replicas 2 --yes",
        "snapshot schedule /once --daily 1000",
        "subvolume create /",
        "trash retention 3650d",
        "rm -r /doomed",
        "rm /deleted",
        "s3 key create --name reports --path /data --ro",
        "token create --role client --path /once --root-squash",
    ] {
        dfsctl(site.cluster(), 0, line)?;
    }
    ensure!(wait_encoded(site.cluster())?["stripes"] == 2);
    Ok(())
}

fn record_release(archive: &Path) -> Result<()> {
    let mut site = Site::start(recorded_cluster())?;
    let root = site.data().with_file_name("");
    site.mirror_to(&site, "mirror token /replica", "")?;
    write_data(&site)?;
    write_settings(&site, &root)?;
    dfsctl(site.cluster(), 0, "snapshot create /data second")?;
    // The mirror is left with a transfer in progress, which a snapshot above it must not show.
    for number in 0..20 {
        files::write(&site.data().join(format!("late-{number}")), b"late")?;
    }
    files::write(
        &site.data().join("late"),
        &numbered_blocks("late", 40 * SMALL),
    )?;
    site.crash("mirror sync /data", "mirror-page-applied")?;
    dfsctl(site.cluster(), 0, "snapshot create / whole")?;
    site.cluster().wait_healthy()?;
    let dir = site.cluster().dir().to_owned();
    let backup = dir.join("metadata.backup");
    dfsctl(
        site.cluster(),
        0,
        &format!("meta backup {}", backup.display()),
    )?;

    let mut contents = ReleaseContents {
        trees: BTreeMap::new(),
        listings: Vec::new(),
    };
    for path in [
        "",
        ".snapshot/whole",
        "data/.snapshot/first",
        "data/.snapshot/second",
    ] {
        contents
            .trees
            .insert(path.to_owned(), describe_tree(&root.join(path))?);
    }
    for (line, key) in [
        ("subvolume list", "path"),
        ("quota list", "path"),
        ("policy list", "path"),
        ("snapshot list /data", "name"),
        ("trash list", "path"),
        ("mirror list", "path"),
        ("s3 key list", "name"),
    ] {
        let values = column(site.cluster(), line, key)?;
        ensure!(values[0].is_string(), "{line}: {values}");
        contents
            .listings
            .push((line.to_owned(), key.to_owned(), values));
    }
    fs::write(
        dir.join("contents.json"),
        serde_json::to_vec_pretty(&contents)?,
    )?;

    // The killed nodes leave logs to replay, and the others a clean shutdown.
    site.cluster_mut().stop("storage-1")?;
    for name in ["meta-1", "storage-2", "storage-3"] {
        site.cluster_mut().kill(name)?;
    }
    files::sh(
        "cd \"$1\" && tar --create --gzip --sparse --file \"$2\" --exclude repository/reserve \
         contents.json credentials meta-1 storage-? metadata.backup repository repository.key",
        &[&dir, archive],
    )?;
    Ok(())
}

fn ensure_contents(cluster: &Cluster, root: &Path, contents: &ReleaseContents) -> Result<()> {
    for (path, tree) in &contents.trees {
        ensure_tree(&root.join(path), tree)?;
    }
    for (line, key, values) in &contents.listings {
        let found = column(cluster, line, key)?;
        ensure!(found == *values, "{line}: {found} instead of {values}");
    }
    Ok(())
}

fn unpack(archive: &Path) -> Result<(Cluster, ReleaseContents)> {
    let cluster = recorded_cluster().build()?;
    files::sh(
        "tar --extract --file \"$1\" --directory \"$2\"",
        &[archive, cluster.dir()],
    )?;
    let contents = serde_json::from_slice(&fs::read(cluster.dir().join("contents.json"))?)?;
    Ok((cluster, contents))
}

/// Starts the nodes from their data directories, and continues what the release has begun.
fn check_data_directories(archive: &Path) -> Result<()> {
    let (mut cluster, contents) = unpack(archive)?;
    cluster.start_all()?;
    let mut mount = cluster.mount()?;
    let root = mount.path().to_owned();
    ensure_contents(&cluster, &root, &contents)?;
    dfsctl(&cluster, 0, "fsck --verify")?;
    ensure_fails(&root, "echo x > once/f", "not permitted")?;
    dfsctl(&cluster, 0, "trash restore /doomed")?;
    ensure!(fs::read(root.join("doomed/f"))? == b"b\n");

    // The target has another address now.
    let token = dfsctl(&cluster, 0, "mirror token /replica")?.stdout;
    dfsctl(
        &cluster,
        0,
        &format!("mirror create /data --to {}", token.trim()),
    )?;
    run(&root, "echo more >> data/large")?;
    dfsctl(&cluster, 0, "mirror sync /data")?;
    let current = describe_tree(&root.join("data"))?;
    ensure_tree(&root.join("replica"), &current)?;

    let repository = repository_arguments(&cluster);
    dfsctl(
        &cluster,
        0,
        &format!("backup restore {repository} --to /older"),
    )?;
    ensure_tree(
        &root.join("older"),
        &contents.trees["data/.snapshot/second"],
    )?;
    dfsctl(
        &cluster,
        0,
        &format!("backup create /data --to {repository}"),
    )?;
    dfsctl(
        &cluster,
        0,
        &format!("backup prune {repository} --keep 2 --yes"),
    )?;
    dfsctl(&cluster, 0, &format!("backup verify {repository}"))?;
    dfsctl(
        &cluster,
        0,
        &format!("backup restore {repository} --to /newer"),
    )?;
    ensure_tree(&root.join("newer"), &current)?;

    // Each stripe has a member on every node, so some of these reads need the parity.
    for name in STORAGE_NODES {
        cluster.stop(name)?;
        mount.remount()?;
        ensure!(fs::read(root.join("archive/encoded"))? == numbered_blocks("encoded", 4 * SMALL));
        cluster.start_all()?;
    }
    cluster.finish([mount])
}

fn check_metadata_backup(archive: &Path) -> Result<()> {
    let (mut cluster, contents) = unpack(archive)?;
    let data_dir = cluster.data_dir("meta-1");
    fs::remove_dir_all(&data_dir)?;
    let line = format!(
        "meta restore --from {} --data-dir {} --name meta-1 --advertise {}",
        cluster.dir().join("metadata.backup").display(),
        data_dir.display(),
        cluster.meta_address(1)
    );
    let restored = program::dfsctl(&line.split(' ').collect::<Vec<_>>())?;
    ensure!(restored.code == 0, "{restored:?}");
    cluster.start_all()?;
    let mount = cluster.mount()?;
    ensure_contents(&cluster, mount.path(), &contents)?;
    cluster.finish([mount])
}

#[test]
fn data_of_every_release_opens() -> Result<()> {
    let dir = bins::repository().join("tests/releases");
    if env::var_os("DFS_UPDATE_RELEASE").is_some() {
        fs::create_dir_all(&dir)?;
        record_release(&dir.join(concat!(env!("CARGO_PKG_VERSION"), ".tar.gz")))?;
    }
    let names = files::names(&dir)?;
    ensure!(!names.is_empty());
    for name in names {
        let archive = dir.join(name);
        check_data_directories(&archive)
            .and_then(|()| check_metadata_backup(&archive))
            .with_context(|| archive.display().to_string())?;
    }
    Ok(())
}

/// A program of the previous release, from the directory `DFS_PREVIOUS_RELEASE`. Without that, this
/// build stands in for it.
fn previous_program(name: &str) -> Result<PathBuf> {
    match env::var_os("DFS_PREVIOUS_RELEASE") {
        Some(dir) => Ok(Path::new(&dir).join(name)),
        None => bins::path(name),
    }
}

fn round_content(round: u64) -> Vec<u8> {
    files::noise(
        round,
        if round.is_multiple_of(4) {
            600_000
        } else {
            3000
        },
    )
}

/// Writes through one mount and reads through the other, in turn, until nobody wants to know about the
/// rounds. Both logs stay open throughout. Returns the number of rounds.
fn run_load(mounts: [&Path; 2], progress: &SyncSender<()>) -> Result<u64> {
    let mut log = File::create(mounts[0].join("log"))?;
    log.sync_all()?;
    let log_reader = File::open(mounts[1].join("log"))?;
    for round in 0_u64.. {
        let writer = mounts[round as usize % 2];
        let reader = mounts[1 - round as usize % 2];
        let name = round.to_string();
        files::write(&writer.join("new"), &round_content(round))?;
        fs::rename(writer.join("new"), writer.join(&name))?;
        ensure!(
            fs::read(reader.join(&name))? == round_content(round),
            "round {round}"
        );

        log.write_all(&round.to_be_bytes())?;
        log.sync_all()?;
        let mut record = [0; 8];
        ensure!(fs::metadata(mounts[1].join("log"))?.len() == 8 * (round + 1));
        log_reader.read_exact_at(&mut record, 8 * round)?;
        ensure!(record == round.to_be_bytes(), "round {round}");
        if let Err(mpsc::TrySendError::Disconnected(())) = progress.try_send(()) {
            return Ok(round + 1);
        }
    }
    unreachable!("the range has no end")
}

/// Follows `docs/operations/upgrade.md`. The load completes some rounds after each step.
fn upgrade_everything(
    cluster: &mut Cluster,
    mounts: &[(PathBuf, DaemonMount)],
    progress: &Receiver<()>,
) -> Result<()> {
    let wait_for_load = || (0..4).try_for_each(|_| progress.recv_timeout(wait::TIMEOUT));
    let mut install = |name: &str, program: PathBuf| -> Result<()> {
        cluster.stop(name)?;
        cluster.node(name).set_program(program);
        cluster.start_all()?;
        wait_for_load().with_context(|| format!("after the restart of {name}"))
    };
    // Until the last metadata node is upgraded, the others can return to the previous release.
    install("meta-1", bins::path("dfs-meta")?)?;
    install("meta-1", previous_program("dfs-meta")?)?;
    for name in ["meta-1", "meta-2", "meta-3"] {
        install(name, bins::path("dfs-meta")?)?;
    }
    for name in STORAGE_NODES {
        install(name, bins::path("dfs-storage")?)?;
    }
    for (program, mount) in mounts {
        fs::remove_file(program)?;
        fs::copy(bins::path("mount.dfs")?, program)?;
        let server = mount.server()?;
        mount.upgrade()?;
        ensure!(mount.server()? != server);
        wait_for_load().context("after the upgrade of a mount")?;
    }
    Ok(())
}

#[test]
fn rolling_upgrade_under_load_causes_no_error() -> Result<()> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .meta_flag("--chunk-size", "256K")
        .meta_flag("--snapshot-threshold", "100")
        .meta_flag("--dead-timeout", "1h")
        .faults()
        .build()?;
    for node in cluster.nodes() {
        let role = node.name().split('-').next().unwrap_or_default();
        let program = previous_program(&format!("dfs-{role}"))?;
        node.set_program(program);
    }
    cluster.start_all()?;
    let mut mounts = Vec::new();
    for name in ["first", "second"] {
        let program = cluster.scratch()?.join(format!("mount-{name}"));
        fs::copy(previous_program("mount.dfs")?, &program)?;
        let mount = DaemonMount::start_program(&program, &cluster, name, "", "")?;
        mounts.push((program, mount));
    }

    let paths = [mounts[0].1.path(), mounts[1].1.path()];
    let rounds = thread::scope(|scope| -> Result<u64> {
        let (sender, progress) = mpsc::sync_channel(1);
        let load = scope.spawn(move || run_load(paths, &sender));
        let upgraded = upgrade_everything(&mut cluster, &mounts, &progress);
        drop(progress);
        let rounds = load.join().expect("the load does not panic")?;
        upgraded.map(|()| rounds)
    })?;

    let mount = cluster.mount()?;
    for round in 0..rounds {
        ensure!(
            fs::read(mount.join(round.to_string()))? == round_content(round),
            "round {round}"
        );
    }
    let log: Vec<_> = (0..rounds).flat_map(u64::to_be_bytes).collect();
    ensure!(fs::read(mount.join("log"))? == log);
    cluster.wait_healthy()?;
    dfsctl(&cluster, 0, "fsck --verify")?;
    for (_, mount) in mounts {
        mount.unmount()?;
    }
    cluster.finish([mount])
}

#[test]
fn mounts_of_two_releases_agree_about_a_busy_directory() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let previous = previous_program("mount.dfs")?;
    let old = DaemonMount::start_program(&previous, &cluster, "old", "", "")?;
    let new = [cluster.mount()?, cluster.mount()?];
    let dirs = [old.path(), new[0].path(), new[1].path()].map(|root| root.join("busy"));
    fs::create_dir(&dirs[0])?;
    contend(&dirs)?;

    for round in 0..30 {
        let [first, second, third] = [0, 1, 2].map(|turn| &dirs[(round + turn) % 3]);
        // Every mount reads after every step, and so has something cached for the next one to recall.
        let ensure_everywhere = |name: &str, content: Option<&[u8]>| {
            dirs.iter().try_for_each(|dir| {
                let found = fs::read(dir.join(name));
                match content {
                    Some(content) => ensure!(found? == content, "{name} in round {round}"),
                    None => ensure!(files::errno(found) == libc::ENOENT, "round {round}"),
                }
                Ok(())
            })
        };
        ensure_everywhere("a", None)?;
        let mut lock = File::create_new(first.join("a"))?;
        for dir in [second, third] {
            ensure!(files::errno(File::create_new(dir.join("a"))) == libc::EEXIST);
        }
        lock.write_all(b"one")?;
        files::close(lock)?;
        ensure_everywhere("a", Some(b"one"))?;
        files::write(&second.join("a"), b"second")?;
        ensure_everywhere("a", Some(b"second"))?;
        fs::rename(third.join("a"), third.join("b"))?;
        ensure_everywhere("b", Some(b"second"))?;
        fs::remove_file(first.join("b"))?;
        ensure_everywhere("b", None)?;
        ensure!(fs::metadata(second)?.modified()? == fs::metadata(first)?.modified()?);
    }
    old.unmount()?;
    cluster.finish(new)
}
