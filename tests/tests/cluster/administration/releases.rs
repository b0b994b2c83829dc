//! The compatibility promise: the data of every release opens, and a cluster is upgraded under
//! load.
//!
//! Each `tests/releases/NAME.tar.gz` has the files that a release has written, and what they must
//! contain. `DFS_RECORD_ARCHIVE=NAME` records one. An archive never changes afterwards.

mod s3;

use std::{
    collections::{BTreeMap, BTreeSet},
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
use dfs_fsm::FEATURE_VERSION_MAX;
use dfs_tests::{
    Builder, Cluster, background::DaemonMount, bins, files, program, replicas::ReplicaKind, wait,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::s3::RecordedBucket;
use crate::{
    policies::erasure::{SMALL, wait_encoded},
    protection::{
        mirrors::{Site, overwrite},
        snapshots::{
            column, describe_tree, dfsctl, dfsctl_json, ensure_fails, ensure_tree, run, set_xattr,
        },
    },
    sharing::contention::contend,
};

const STORAGE_NODES: [&str; 3] = ["storage-1", "storage-2", "storage-3"];
/// The age at which anything in an archive expires. Archives are opened many years after their
/// recording.
const CENTURY_DAYS: u32 = 36_500;
const ARCHIVE_BYTES_MAX: u64 = 1_000_000;

/// The optional features that an archive uses. Each set includes the earlier ones.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum FeatureSet {
    /// Those of release 0.2.0.
    #[default]
    Basic,
    /// Also storage classes, expiry and S3 lifecycle rules.
    Lifecycle,
    /// Also the records of feature version 4: exemptions from expiry, the reasons of trash entries,
    /// and files that share chunks with another subvolume.
    Exemptions,
}

impl FeatureSet {
    /// Returns the features of the programs under test, which may be those of an earlier release.
    fn of_programs() -> Result<Self> {
        // Each of these commands came with the same release as the features.
        for (command, features) in [("reset", Self::Exemptions), ("class", Self::Lifecycle)] {
            if program::dfsctl(&[command, "--help"])?.code == 0 {
                return Ok(features);
            }
        }
        Ok(Self::Basic)
    }
}

/// What the files of a release must contain.
#[derive(Serialize, Deserialize)]
struct ReleaseContents {
    /// By directory of the mount.
    trees: BTreeMap<String, BTreeMap<PathBuf, String>>,
    /// A command of `dfsctl`, a column of its output, and the values in that.
    listings: Vec<(String, String, Value)>,
    #[serde(default)]
    features: FeatureSet,
    /// `None` in the first archive of 0.2.0, which has no credentials for a gateway either.
    bucket: Option<RecordedBucket>,
}

/// The options of the recorded cluster. Its certificates last almost as long as their authority.
fn recorded_cluster(features: FeatureSet) -> Builder {
    let builder = match features {
        FeatureSet::Basic => Cluster::builder(),
        // The default class is that of `STORAGE_NODES`, so these have the same data in every
        // archive.
        FeatureSet::Lifecycle | FeatureSet::Exemptions => Cluster::builder()
            .storages(6)
            .storage_classes(&["ssd", "ssd", "ssd", "hdd", "hdd", "hdd"]),
    };
    builder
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

/// Makes `ssd` the default class, once the leader has recorded the classes of all `node_count`
/// nodes.
fn set_default_class(cluster: &Cluster, node_count: u64) -> Result<()> {
    wait::until("every node has its class", || {
        let overview = dfsctl_json(cluster, "class").unwrap_or_default();
        let classes = overview["classes"].as_array().into_iter().flatten();
        let counts = classes.filter_map(|class| class["nodes"].as_u64());
        counts.sum::<u64>() == node_count
    })?;
    dfsctl(cluster, 0, "class set ssd").map(drop)
}

/// Gives `/tiered` a cold class and an expiry, and a file that has moved to that class.
fn write_lifecycle_policy(cluster: &Cluster, root: &Path) -> Result<()> {
    fs::create_dir(root.join("tiered"))?;
    files::write(
        &root.join("tiered/cold"),
        &numbered_blocks("cold", 2 * SMALL),
    )?;
    let settings = format!("--cold-class hdd --cold-after 0 --expire-after {CENTURY_DAYS}d");
    dfsctl(cluster, 0, &format!("policy set /tiered {settings} --yes"))?;
    dfsctl(cluster, 0, "wait placed --timeout 180s")?;
    check_lifecycle_policy(cluster)
}

fn check_lifecycle_policy(cluster: &Cluster) -> Result<()> {
    let overview = dfsctl_json(cluster, "class")?;
    ensure!(overview["class"] == "ssd", "{overview}");
    let subvolumes = dfsctl_json(cluster, "policy list")?;
    let mut rows = subvolumes.as_array().into_iter().flatten();
    let tiered = rows.find(|row| row["path"] == "/tiered");
    let policy = &tiered.context("/tiered has no policy")?["policy"];
    ensure!(policy["cold_class"] == "hdd", "{policy}");
    ensure!(policy["cold_after_s"] == 0, "{policy}");
    ensure!(
        policy["expire_after_s"] == CENTURY_DAYS * 86_400,
        "{policy}"
    );
    cluster
        .first_replica_of("/tiered/cold", "storage-4")
        .map(drop)
}

/// Exempts `/tiered/kept` from expiry, and replaces a file in it with a clone from another
/// subvolume.
fn write_exemption(cluster: &Cluster, root: &Path) -> Result<()> {
    fs::create_dir(root.join("tiered/kept"))?;
    dfsctl(cluster, 0, "policy set /tiered/kept --expire-after off")?;
    run(
        root,
        "echo old > tiered/kept/f; cp --reflink=auto replicated tiered/kept/new
         mv tiered/kept/new tiered/kept/f",
    )?;
    dfsctl(cluster, 0, "wait placed --timeout 180s")?;
    check_exemption(cluster)
}

fn check_exemption(cluster: &Cluster) -> Result<()> {
    let subvolumes = dfsctl_json(cluster, "policy list")?;
    let mut rows = subvolumes.as_array().into_iter().flatten();
    let kept = rows.find(|row| row["path"] == "/tiered/kept");
    let policy = &kept.context("/tiered/kept has no policy")?["policy"];
    ensure!(policy["expire_after_s"] == 0, "{policy}");
    let replaced = "trash list --prefix /tiered/ --reason replaced";
    let paths = column(cluster, replaced, "path")?;
    ensure!(paths == serde_json::json!(["/tiered/kept/f"]), "{paths}");
    Ok(())
}

/// Checks that `storage-1` has small chunks, and that all their segments are sealed.
fn ensure_segments_are_sealed(cluster: &Cluster) -> Result<()> {
    let segments: BTreeSet<_> = cluster
        .replicas("storage-1")?
        .into_iter()
        .filter(|replica| replica.kind == ReplicaKind::Packed)
        .map(|replica| replica.path)
        .collect();
    ensure!(!segments.is_empty());
    for path in segments {
        // A footer ends with the salt from the file name, the number of records and a checksum.
        let bytes = fs::read(&path)?;
        let salt = u64::from_le_bytes(bytes[bytes.len() - 16..][..8].try_into()?);
        let name = path.display().to_string();
        ensure!(
            name.ends_with(&format!("-{salt:016x}.seg")),
            "{name} is not sealed"
        );
    }
    Ok(())
}

fn record_release(archive: &Path) -> Result<()> {
    ensure!(!archive.exists(), "{} exists", archive.display());
    let features = FeatureSet::of_programs()?;
    let mut site = Site::start(recorded_cluster(features).gateways(1))?;
    let root = site.data().with_file_name("");
    if features >= FeatureSet::Lifecycle {
        set_default_class(site.cluster(), 6)?;
    }
    site.mirror_to(&site, "mirror token /replica", "")?;
    write_data(&site)?;
    write_settings(&site, &root)?;
    let bucket = RecordedBucket::write(site.cluster())?;
    if features >= FeatureSet::Lifecycle {
        bucket.write_rule(site.cluster())?;
        write_lifecycle_policy(site.cluster(), &root)?;
    }
    if features >= FeatureSet::Exemptions {
        write_exemption(site.cluster(), &root)?;
    }
    site.cluster_mut().stop("s3-1")?;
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
        features,
        bucket: Some(bucket),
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
    for node in site.cluster_mut().nodes() {
        if node.pid().is_some() {
            node.kill()?;
        }
    }
    ensure_segments_are_sealed(site.cluster())?;
    files::sh(
        "cd \"$1\" && tar --create --gzip --sparse --file \"$2\" --exclude repository/reserve \
         contents.json credentials meta-1 storage-? metadata.backup repository repository.key",
        &[&dir, archive],
    )?;
    let bytes = fs::metadata(archive)?.len();
    ensure!(bytes < ARCHIVE_BYTES_MAX, "the archive has {bytes} bytes");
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
    let contents = files::sh(
        "tar --extract --to-stdout --file \"$1\" contents.json",
        &[archive],
    )?;
    let contents: ReleaseContents = serde_json::from_str(&contents)?;
    let mut cluster = recorded_cluster(contents.features)
        .gateways(usize::from(contents.bucket.is_some()))
        .build()?;
    if contents.bucket.is_some() {
        // By default, the gateway would remove the open upload a week after the recording.
        let expiry = format!("{CENTURY_DAYS}d");
        cluster.node("s3-1").set_flag("--upload-expiry", &expiry);
    }
    files::sh(
        "tar --extract --file \"$1\" --directory \"$2\"",
        &[archive, cluster.dir()],
    )?;
    Ok((cluster, contents))
}

/// Starts the nodes from their data directories, and continues what the release has begun.
fn check_data_directories(archive: &Path) -> Result<()> {
    let (mut cluster, contents) = unpack(archive)?;
    cluster.start_all()?;
    // The recorded state has the nodes as alive, at the addresses that they had then.
    wait::until("the storage nodes have registered their addresses", || {
        cluster.status().is_ok_and(|status| {
            let status = status["nodes"].to_string();
            cluster
                .storage_addresses()
                .iter()
                .all(|address| status.contains(address))
        })
    })?;
    let mut mount = cluster.mount()?;
    let root = mount.path().to_owned();
    ensure_contents(&cluster, &root, &contents)?;
    dfsctl(&cluster, 0, "fsck --verify")?;
    ensure_fails(&root, "echo x > once/f", "not permitted")?;
    dfsctl(&cluster, 0, "trash restore /doomed")?;
    ensure!(fs::read(root.join("doomed/f"))? == b"b\n");
    if let Some(bucket) = &contents.bucket {
        bucket.check(&cluster)?;
        if contents.features >= FeatureSet::Lifecycle {
            bucket.check_rule(&cluster)?;
            check_lifecycle_policy(&cluster)?;
        }
    }
    if contents.features >= FeatureSet::Exemptions {
        check_exemption(&cluster)?;
    }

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

/// Reads small files while their only available replicas are in a segment that the release has
/// sealed.
fn check_sealed_segment(archive: &Path) -> Result<()> {
    let (mut cluster, contents) = unpack(archive)?;
    ensure_segments_are_sealed(&cluster)?;
    cluster.start_all()?;
    let mount = cluster.mount()?;
    cluster.stop("storage-2")?;
    cluster.stop("storage-3")?;
    let path = "data/.snapshot/second";
    ensure_tree(&mount.join(path), &contents.trees[path])?;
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
    if let Some(name) = env::var_os("DFS_RECORD_ARCHIVE") {
        // The programs may be those of an earlier release, which cannot open the later archives.
        return record_release(&dir.join(format!("{}.tar.gz", name.display())));
    }
    let names = files::names(&dir)?;
    ensure!(!names.is_empty());
    for name in names {
        let archive = dir.join(name);
        check_data_directories(&archive)
            .and_then(|()| check_sealed_segment(&archive))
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

/// Writes through one mount and reads through the other, in turn, until nobody wants to know about
/// the rounds. Both logs stay open throughout. Returns the number of rounds.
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

/// Uses storage classes and expiry, which the two `mounts` of the previous release may not know.
fn use_new_features(cluster: &Cluster, mounts: [&Path; 2]) -> Result<()> {
    wait::until("the feature version is raised", || {
        column(cluster, "meta status", "feature_version")
            .is_ok_and(|versions| versions == Value::from(vec![FEATURE_VERSION_MAX; 3]))
    })?;
    set_default_class(cluster, 3)?;

    let [writer, reader] = mounts.map(|mount| mount.join("scratch"));
    fs::create_dir(&writer)?;
    // The open file is the older one, so it has come of age by the time the other one expires.
    files::write(&writer.join("open"), b"before")?;
    files::write(&writer.join("closed"), b"closed")?;
    let mut open = File::options().append(true).open(writer.join("open"))?;
    dfsctl(
        cluster,
        0,
        "policy set /scratch --class ssd --expire-after 1s --yes",
    )?;
    wait::until("the closed file has expired", || {
        files::names(&reader).is_ok_and(|names| names.iter().all(|name| name != "closed"))
    })?;
    ensure!(files::names(&writer)? == ["open"]);

    dfsctl(cluster, 0, "policy clear /scratch --expire-after")?;
    open.write_all(b" and after")?;
    files::close(open)?;
    ensure!(fs::read(reader.join("open"))? == b"before and after");
    Ok(())
}

/// Follows `docs/operations/upgrade.md`. The load completes some rounds after each step.
fn upgrade_everything(
    cluster: &mut Cluster,
    mounts: &[(PathBuf, DaemonMount)],
    progress: &Receiver<()>,
) -> Result<()> {
    let wait_for_load = || (0..4).try_for_each(|_| progress.recv_timeout(wait::TIMEOUT));
    // This takes effect at the next start. The detected class would depend on the machine's disk.
    for name in STORAGE_NODES {
        cluster.node(name).set_flag("--class", "ssd");
    }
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
    use_new_features(cluster, [mounts[0].1.path(), mounts[1].1.path()])?;
    wait_for_load().context("with the previous mounts and the new features")?;
    for (program, mount) in mounts {
        fs::remove_file(program)?;
        fs::copy(bins::path("mount.dfs")?, program)?;
        let server = mount.server()?;
        mount.upgrade()?;
        ensure!(mount.server()? != server);
        // The layout of this request depends on what the previous release has negotiated.
        set_xattr(mount.path(), "user.upgraded", b"yes")?;
        let mut value = [0; 8];
        let length = rustix::fs::getxattr(mount.path(), "user.upgraded", &mut value[..])?;
        ensure!(&value[..length] == b"yes");
        wait_for_load().context("after the upgrade of a mount")?;
    }
    Ok(())
}

#[test]
fn rolling_upgrade_under_load_causes_no_error() -> Result<()> {
    let mut cluster = Cluster::builder()
        .expect_log("created without some FUSE features")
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
        // Every mount reads after every step, and so has something cached for the next one to
        // recall.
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
