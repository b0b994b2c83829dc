//! Mirrors between two real clusters.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
};

use anyhow::{Context as _, Result, ensure};
use dfs_admin_client::AdminClient;
use dfs_client::{Client, Credentials, Options};
use dfs_proto::v1;
use dfs_tests::{
    Builder, Cluster, Mount, bins, crash,
    files::{self, CHUNK},
    process::Process,
    size::scaled,
    wait,
};
use dfs_types::credential::{AccessScope, Role};

use super::snapshots::{
    column, describe_tree, dfsctl, dfsctl_json, ensure_fails, ensure_rejected, ensure_tree, run,
    set_xattr,
};

pub(crate) const KIB: u64 = 1 << 10;
pub(crate) const MIB: u64 = 1 << 20;

/// A cluster with a mount. Its side of the mirror is `/data`.
pub(crate) struct Site {
    // Dropped first, while the cluster still responds.
    mount: Mount,
    cluster: Cluster,
}

impl Site {
    pub(crate) fn start(builder: Builder) -> Result<Self> {
        let mut cluster = builder.start()?;
        let mount = cluster.mount()?;
        Ok(Self { mount, cluster })
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) fn cluster_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.mount.join("data")
    }

    /// Mirrors this site to the one whose `command` prints a token.
    pub(crate) fn mirror_to(&self, target: &Self, command: &str, options: &str) -> Result<()> {
        fs::create_dir_all(self.data())?;
        let token = dfsctl(&target.cluster, 0, command)?.stdout;
        let line = format!("mirror create /data --to {}{options}", token.trim());
        dfsctl(&self.cluster, 0, &line).map(drop)
    }

    /// Runs a transfer, and returns the bytes that it has sent.
    pub(crate) fn sync(&self) -> Result<u64> {
        let stats = dfsctl_json(&self.cluster, "mirror sync /data")?;
        stats["bytes"].as_u64().context("a number")
    }

    /// Describes a `dfsctl` process for this cluster.
    pub(crate) fn process(&self, name: &str, line: &str) -> Result<Process> {
        let mut args: Vec<_> = line.split(' ').map(str::to_owned).collect();
        args.push(format!("--meta={}", self.cluster.meta_addresses()));
        args.push(self.cluster.credentials_option("admin"));
        let log = self.cluster.scratch()?.join(name);
        Ok(Process::new(
            name,
            bins::path("dfsctl")?,
            args,
            Vec::new(),
            log,
        ))
    }

    /// Runs `dfsctl` until it dies at `point`.
    pub(crate) fn crash(&self, line: &str, point: &str) -> Result<()> {
        let mut process = self.process("crashing", line)?;
        process.set_env(crash::VARIABLE, Some(point));
        process.start()?;
        process.await_crash(point)
    }

    /// Syncs, and checks that both mounts show the same. Returns the bytes that were sent.
    pub(crate) fn sync_and_compare(&self, target: &Self) -> Result<u64> {
        let sent_bytes = self.sync()?;
        ensure_tree(&target.data(), &describe_tree(&self.data())?)?;
        Ok(sent_bytes)
    }

    pub(crate) fn finish(self) -> Result<()> {
        self.cluster.finish([self.mount])
    }
}

/// Starts a source and a target.
fn mirrored(builder: impl Fn() -> Builder) -> Result<[Site; 2]> {
    let source = Site::start(builder())?;
    let target = Site::start(builder())?;
    source.mirror_to(&target, "mirror token /data --keep 3", "")?;
    Ok([source, target])
}

/// A cluster in which the claim of a killed process ends soon.
pub(crate) fn with_faults() -> Builder {
    Cluster::builder()
        .faults()
        .meta_flag("--session-lease", "5s")
}

pub(crate) fn overwrite(path: &Path, offset: u64, bytes: &[u8]) -> Result<()> {
    let file = File::options().write(true).open(path)?;
    file.write_all_at(bytes, offset)?;
    Ok(files::close(file)?)
}

/// Fills `/data` with every kind of inode and attribute, and a nested subvolume.
pub(crate) fn create_sample_tree(source: &Site) -> Result<()> {
    let data = source.data();
    run(
        &data,
        "mkdir -p a/b/c home; echo one > a/f; ln a/f a/b/hard; ln -s ../f a/b/link; mkfifo pipe
         truncate -s 9M sparse; echo tail >> sparse; chmod 4751 a/f; touch -d 2001-02-03 a/b empty
         chown 1234:5678 empty; setfacl -m u:77:rx,d:g:88:r a/b/c",
    )?;
    files::write(&data.join("big"), &files::noise(1, 2 * CHUNK + 7))?;
    set_xattr(&data.join("big"), "user.origin", b"\0here")?;
    dfsctl(&source.cluster, 0, "quota set /data/home --bytes 1G")?;
    run(&data, "echo nested > home/f")?;
    Ok(())
}

pub(crate) fn change_sample_tree(data: &Path) -> Result<()> {
    // The directories trade places, which no sequence of renames to the final names achieves.
    run(
        data,
        "mv a/b b; mv a b/c/a; mv b a; ln a/hard again; rm a/c/a/f; rm pipe; mkdir pipe
         truncate -s 5 big; truncate -s 5M big; echo more >> home/f; setfacl -b a/c",
    )?;
    Ok(())
}

/// Changes a large tree in small ways, and checks the bytes that `transfer` then sends. The limits
/// are for a change of metadata, and for an overwrite of 4 KiB.
pub(crate) fn ensure_transfers_are_incremental(
    source: &Site,
    [metadata_limit, overwrite_limit]: [u64; 2],
    transfer: impl Fn() -> Result<u64>,
) -> Result<()> {
    let file_count = scaled(2000, 100_000);
    let large_bytes = scaled(32, 1024) * MIB;
    let data = source.data();
    let local = source.cluster.scratch()?;
    for n in 0..file_count {
        let dir = local.join((n / 500).to_string());
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(n.to_string()), files::noise(n, 100))?;
    }
    dfsctl(
        &source.cluster,
        0,
        &format!("upload -r --file {} --name /data/tree", local.display()),
    )?;
    files::write_noise(&data.join("large"), 1, large_bytes)?;
    run(&data, "cp --reflink=auto large clone")?;
    let first_bytes = transfer()?;
    let tree_bytes = 500 * file_count;
    ensure!(
        (large_bytes..large_bytes + tree_bytes).contains(&first_bytes),
        "{first_bytes}"
    );

    let ensure_sends = |what: &str, limit: u64| -> Result<()> {
        let sent_bytes = transfer()?;
        println!("{what}: {sent_bytes} bytes");
        ensure!(sent_bytes < limit, "{what} has sent {sent_bytes} bytes");
        Ok(())
    };
    ensure_sends("no change", metadata_limit)?;
    run(&data, "mv tree renamed")?;
    ensure_sends("a rename", metadata_limit)?;
    overwrite(
        &data.join("large"),
        large_bytes / 2 + 1,
        &files::noise(2, 4096),
    )?;
    ensure_sends("an overwrite", overwrite_limit)?;
    run(&data, "cp --reflink=auto large second-clone")?;
    ensure_sends("a clone", 64 * KIB + large_bytes / 4096)?;
    // So many extents make the source compact the file.
    for n in 0..200 {
        overwrite(&data.join("clone"), 16 * KIB * n, b"x")?;
        if n == 100 {
            transfer()?;
        }
    }
    transfer()?;
    Ok(())
}

#[test]
fn target_is_a_read_only_copy_with_all_attributes() -> Result<()> {
    let [source, target] = mirrored(Cluster::builder)?;
    let data = source.data();
    create_sample_tree(&source)?;
    source.sync_and_compare(&target)?;
    let first = describe_tree(&data)?;

    for command in [
        "echo x > new",
        "echo x >> a/f",
        "rm big",
        "mv a z",
        "mkdir a/d",
        "chmod 700 .",
    ] {
        ensure_fails(&target.data(), command, "Read-only file system")?;
    }
    ensure_rejected(
        &target.cluster,
        2,
        "mirror sync /data",
        "is the target of a mirror",
    )?;

    change_sample_tree(&data)?;
    ensure_tree(&target.data(), &first)?;
    source.sync_and_compare(&target)?;
    let names = column(&target.cluster, "snapshot list /data", "name")?;
    let oldest = names[0].as_str().context("a name")?;
    ensure_tree(&target.data().join(".snapshot").join(oldest), &first)?;
    let verified = dfsctl_json(&source.cluster, "mirror verify /data")?;
    ensure!(
        verified["mismatches"] == 0 && verified["names"] == describe_tree(&data)?.len(),
        "{verified}"
    );

    ensure!(column(&source.cluster, "snapshot list /data", "name")?[1].is_null());
    source.finish()?;
    target.finish()
}

#[test]
fn source_cannot_flush_the_history_of_its_target() -> Result<()> {
    let [source, target] = mirrored(Cluster::builder)?;
    run(&source.data(), "echo good > f")?;
    source.sync()?;
    let good = describe_tree(&source.data().join("f"))?;
    run(
        &source.data(),
        "echo evil | dd of=f conv=notrunc status=none; touch ransom-note",
    )?;
    for _ in 0..12 {
        source.sync()?;
    }
    // The three latest, and the first ones of the last two minutes and hours.
    let names = column(&target.cluster, "snapshot list /data", "name")?;
    ensure!(!names[3].is_null() && names[7].is_null(), "{names}");

    ensure_rejected(
        &target.cluster,
        3,
        "mirror promote /data --snapshot none",
        "none",
    )?;
    let oldest = names[0].as_str().context("a name")?;
    dfsctl(
        &target.cluster,
        0,
        &format!("mirror promote /data --snapshot {oldest}"),
    )?;
    ensure!(files::names(&target.data())? == ["f"]);
    ensure_tree(&target.data().join("f"), &good)?;
    run(&target.data(), "touch writable")?;
    source.finish()?;
    target.finish()
}

/// Takes a snapshot of the source with the token of its only one. No command does that, and the
/// target then has a wrong copy of the new snapshot.
async fn forge_snapshot(source: &Cluster) -> Result<()> {
    let credentials = Credentials::load(&source.credentials_file("admin"))?;
    let options = Options::new(vec![source.meta_addresses()], credentials);
    let admin = AdminClient::new(&Client::connect_lazy(options).await?);
    let subvolume = admin.list_mirrors().await?.pop().context("a mirror")?.id;
    let request = v1::ListSnapshotsRequest {
        subvolume,
        ..v1::ListSnapshotsRequest::default()
    };
    let sent = admin.list_snapshots(request).await?.pop();
    let request = v1::CreateSnapshotRequest {
        subvolume,
        name: "forged".to_owned(),
        token: sent.context("a snapshot")?.token,
    };
    admin.send(request).await?;
    Ok(())
}

#[test]
fn verification_names_each_difference() -> Result<()> {
    let [source, target] = mirrored(Cluster::builder)?;
    let data = source.data();
    run(
        &data,
        "mkdir d; for f in bytes link mode removed same xattr; do echo old > d/$f; done
         ln d/link link; truncate -s 1M d/hole",
    )?;
    source.sync()?;
    run(
        &data,
        "overwrite() { touch -r $1 ../times; dd of=$1 conv=notrunc status=none; touch -r ../times $1; }
         echo new | overwrite d/bytes; head -c 4096 /dev/zero | overwrite d/hole
         chmod 600 d/mode; rm d/removed; touch d/added; cp -p link copy; mv copy link",
    )?;
    set_xattr(&data.join("d/xattr"), "user.new", b"value")?;
    tokio::runtime::Runtime::new()?.block_on(forge_snapshot(&source.cluster))?;

    let output = dfsctl(&source.cluster, 7, "mirror verify /data")?;
    for line in [
        "added: the target lacks it",
        "bytes: the content differs",
        "hole: the content differs",
        "link: the hard links differ",
        "mode: the type, size, mode, owner or times differ",
        "removed: the source lacks it",
        "xattr: the extended attributes differ",
    ] {
        let line = format!("/data/d/{line}\n");
        ensure!(output.stderr.contains(&line), "{line}: {output:?}");
    }
    ensure!(!output.stderr.contains("/data/d/same"), "{output:?}");
    source.finish()?;
    target.finish()
}

#[test]
fn transfer_sends_only_what_has_changed() -> Result<()> {
    let [source, target] = mirrored(Cluster::builder)?;
    ensure_transfers_are_incremental(&source, [KIB, 8 * KIB], || source.sync())?;
    let verified = dfsctl_json(&source.cluster, "mirror verify /data")?;
    ensure!(verified["mismatches"] == 0, "{verified}");
    source.finish()?;
    target.finish()
}

#[test]
fn transfer_resumes_after_each_crash_point() -> Result<()> {
    let [source, target] = mirrored(with_faults)?;
    let data = source.data();
    // The data is in five pages. With each point: how many of them the next run must send.
    for (seed, point, pages) in [
        (1, "mirror-snapshot-taken", 5),
        (2, "mirror-page-stored:3", 3),
        (3, "mirror-page-applied:3", 2),
        (4, "mirror-published", 0),
    ] {
        source.sync()?;
        let before = describe_tree(&data)?;
        files::write_noise(&data.join("file"), seed, 40 * MIB)?;
        source.crash("mirror sync /data", point)?;
        if pages > 0 {
            ensure_tree(&target.data(), &before).context(point)?;
        }
        let sent_bytes = source.sync_and_compare(&target).context(point)?;
        ensure!(sent_bytes / (8 * MIB) == pages, "{point}: {sent_bytes}");
    }
    source.finish()?;
    target.finish()
}

#[test]
fn promotion_discards_a_partial_transfer_despite_a_crash() -> Result<()> {
    let [source, mut target] = mirrored(with_faults)?;
    let data = source.data();
    run(
        &data,
        "mkdir dir; echo moved > dir/f; echo removed > g; echo old > file",
    )?;
    source.sync()?;
    let complete = describe_tree(&data)?;
    run(&data, "mv dir other; rm g")?;
    files::write_noise(&data.join("file"), 1, 24 * MIB)?;
    source.crash("mirror sync /data", "mirror-page-applied:2")?;

    // A backup of the target has its last complete snapshot.
    let dir = target.cluster.scratch()?.display().to_string();
    let repository = format!("file://{dir}/repository --key {dir}/key");
    dfsctl(
        &target.cluster,
        0,
        &format!("backup create /data --to {repository}"),
    )?;
    dfsctl(
        &target.cluster,
        0,
        &format!("backup restore {repository} --to /copy"),
    )?;
    ensure_tree(&target.mount.join("copy"), &complete)?;

    target.cluster.arm("meta-1", "mirror-advanced")?;
    target.cluster.wait_alive(3)?;
    let mut promotion = target.process("promotion", "mirror promote /data")?;
    promotion.start()?;
    target.cluster.await_crash("meta-1", "mirror-advanced")?;
    ensure!(promotion.wait_exit()?.success());
    ensure!(column(&target.cluster, "mirror list", "state")?[0].is_null());
    ensure_tree(&target.data(), &complete)?;
    run(&target.data(), "echo more >> file; rm dir/f")?;

    let promoted = describe_tree(&target.data())?;
    ensure_rejected(&source.cluster, 1, "mirror sync /data", "was promoted")?;
    ensure_tree(&target.data(), &promoted)?;

    // The former source cannot reach a later target at the same path either.
    run(target.mount.path(), "mv data promoted")?;
    dfsctl(&target.cluster, 0, "mirror token /data")?;
    dfsctl(&source.cluster, 1, "mirror sync /data")?;
    ensure!(files::names(&target.data())?.is_empty());
    source.finish()?;
    target.finish()
}

#[test]
fn full_target_or_broken_link_leaves_the_last_snapshot() -> Result<()> {
    let [source, mut target] = mirrored(with_faults)?;
    let data = source.data();
    run(&data, "echo first > f")?;
    source.sync()?;
    let first = describe_tree(&data)?;

    dfsctl(&target.cluster, 0, "quota set /data --bytes 10M")?;
    files::write_noise(&data.join("f"), 1, 20 * MIB)?;
    let failed = source.cluster.dfsctl(&["mirror", "sync", "/data"])?;
    ensure!(
        failed.code != 0 && failed.stderr.contains("quota"),
        "{failed:?}"
    );
    ensure_tree(&target.data(), &first)?;
    let status = dfsctl(&source.cluster, 0, "mirror status /data")?.stdout;
    ensure!(
        status.contains("failed") && status.contains("quota"),
        "{status}"
    );

    target.cluster.stop("meta-1")?;
    let failed = source
        .cluster
        .dfsctl(&["--deadline", "2s", "mirror", "sync", "/data"])?;
    ensure!(
        failed.code != 0 && failed.stderr.contains("on the target"),
        "{failed:?}"
    );
    target.cluster.start("meta-1")?;
    target.cluster.wait_alive(3)?;
    ensure_tree(&target.data(), &first)?;

    // The snapshot in transit will never fit.
    run(&data, "echo small > f")?;
    dfsctl(&source.cluster, 0, "mirror sync /data --restart")?;
    ensure_tree(&target.data(), &describe_tree(&data)?)?;
    source.finish()?;
    target.finish()
}

#[test]
fn mirror_skips_lost_data_and_sends_it_once_it_is_back() -> Result<()> {
    let unreplicated = Cluster::builder()
        .storages(2)
        .meta_flag("--replication", "1")
        .meta_flag("--write-quorum", "1");
    let mut source = Site::start(unreplicated.faults())?;
    let target = Site::start(Cluster::builder().faults().expect_log("chunk"))?;
    source.mirror_to(&target, "mirror token /data", "")?;
    let data = source.data();
    files::write_noise(&data.join("victim"), 1, MIB)?;
    let is_holder = |node: &&str| {
        source
            .cluster
            .first_replica_of("/data/victim", node)
            .is_ok()
    };
    let holder = ["storage-1", "storage-2"].into_iter().find(is_holder);
    let holder = holder.context("no replica")?;
    source.cluster.kill(holder)?;
    source.cluster.wait_for_check("STORAGE_NODE_DEAD", holder)?;
    let is_reported = |site: &Site| -> Result<bool> {
        let checks = site.cluster.status()?["checks"].to_string();
        Ok(checks.contains("MIRROR_INCOMPLETE"))
    };

    // The second transfer has no change of the file, and must still know that it is incomplete.
    for name in ["first", "second"] {
        run(&data, &format!("echo healthy > {name}"))?;
        let line = "--deadline 3s mirror sync /data";
        ensure_rejected(&source.cluster, 7, line, "/data/victim")?;
        ensure!(fs::read(target.data().join(name))? == b"healthy\n");
        ensure!(files::errno(fs::read(target.data().join("victim"))) == libc::EIO);
        ensure!(is_reported(&source)?);
        ensure!(dfsctl_json(&target.cluster, "mirror list")?[0]["state"] == "damaged");
    }

    source.cluster.start(holder)?;
    source.cluster.wait_alive(2)?;
    run(&data, "mv victim renamed")?;
    source.sync_and_compare(&target)?;
    ensure!(!is_reported(&source)?);
    source.finish()?;
    target.finish()
}

#[test]
fn data_that_the_target_has_lost_is_sent_again() -> Result<()> {
    let unreplicated = Cluster::builder()
        .storages(2)
        .meta_flag("--replication", "1")
        .meta_flag("--write-quorum", "1");
    let source = Site::start(Cluster::builder())?;
    let mut target = Site::start(unreplicated.faults())?;
    source.mirror_to(&target, "mirror token /data", "")?;
    fs::create_dir(source.data().join("dir"))?;
    files::write_noise(&source.data().join("dir/victim"), 1, MIB)?;
    source.sync()?;
    let is_holder = |node: &&str| {
        target
            .cluster
            .first_replica_of("/data/dir/victim", node)
            .is_ok()
    };
    let holder = ["storage-1", "storage-2"].into_iter().find(is_holder);
    let holder = holder.context("no replica")?;
    target.cluster.kill(holder)?;
    target.cluster.wait_for_check("STORAGE_NODE_DEAD", holder)?;

    let line = "--deadline 3s mirror verify /data";
    ensure_rejected(
        &source.cluster,
        7,
        line,
        "/data/dir/victim: the target cannot read it",
    )?;
    let health = || Ok::<_, anyhow::Error>(source.cluster.status()?["checks"].to_string());
    ensure!(health()?.contains("MIRROR_INCOMPLETE"));

    ensure!(source.sync_and_compare(&target)? >= MIB);
    ensure!(!health()?.contains("MIRROR_INCOMPLETE"));
    ensure!(source.sync()? < KIB);
    target.cluster.start(holder)?;
    source.finish()?;
    target.finish()
}

#[test]
fn promotion_names_the_last_complete_snapshot() -> Result<()> {
    let mut source = Site::start(Cluster::builder().storages(3).faults())?;
    let target = Site::start(Cluster::builder().faults().expect_log("chunk"))?;
    source.mirror_to(&target, "mirror token /data", "")?;
    files::write_noise(&source.data().join("victim"), 1, MIB)?;
    source.sync()?;
    let complete = dfsctl_json(&target.cluster, "snapshot list /data")?[0]["name"].take();
    let complete = complete.as_str().context("a name")?;

    files::write_noise(&source.data().join("victim"), 2, MIB)?;
    let nodes = ["storage-1", "storage-2", "storage-3"];
    nodes
        .iter()
        .try_for_each(|node| source.cluster.kill(node))?;
    for node in nodes {
        source.cluster.wait_for_check("STORAGE_NODE_DEAD", node)?;
    }
    ensure_rejected(
        &source.cluster,
        7,
        "--deadline 3s mirror sync /data",
        "/data/victim",
    )?;

    let promoted = dfsctl(&target.cluster, 0, "mirror promote /data")?;
    let advice = format!("dfsctl snapshot restore /data {complete}");
    ensure!(promoted.stderr.contains(&advice), "{promoted:?}");
    nodes
        .iter()
        .try_for_each(|node| source.cluster.start(node))?;
    source.finish()?;
    target.finish()
}

#[test]
fn link_count_follows_the_removal_and_return_of_a_tree() -> Result<()> {
    let [source, target] = mirrored(Cluster::builder)?;
    run(
        &source.data(),
        "mkdir -p tree/sub; echo f > f; ln f tree/sub/f",
    )?;
    source.sync()?;
    dfsctl(&source.cluster, 0, "rm -r /data/tree")?;
    source.sync()?;
    dfsctl(&source.cluster, 0, "trash restore /data/tree")?;
    source.sync_and_compare(&target)?;
    source.finish()?;
    target.finish()
}

#[test]
fn every_snapshot_that_fits_into_the_quota_arrives() -> Result<()> {
    let [source, target] = mirrored(Cluster::builder)?;
    dfsctl(&target.cluster, 0, "quota set /data --bytes 14M")?;
    let data = source.data();
    for (step, removal) in (0..).zip(["true", "truncate -s 0 0/f", "rm -r 1"]) {
        run(&data, &format!("{removal}; mkdir {step}"))?;
        files::write_noise(&data.join(format!("{step}/f")), step, 12 * MIB)?;
        source.sync_and_compare(&target).context(removal)?;
    }
    files::write_noise(&data.join("excess"), 3, 12 * MIB)?;
    let failed = source.cluster.dfsctl(&["mirror", "sync", "/data"])?;
    ensure!(
        failed.code != 0 && failed.stderr.contains("quota"),
        "{failed:?}"
    );
    ensure!(!target.data().join("excess").exists());
    source.finish()?;
    target.finish()
}

#[test]
fn failback_keeps_nested_subvolumes_and_their_quotas() -> Result<()> {
    let [primary, secondary] = mirrored(Cluster::builder)?;
    run(
        &primary.data(),
        "mkdir -p home/inner; echo f > home/inner/f",
    )?;
    dfsctl(&primary.cluster, 0, "quota set /data/home --bytes 1G")?;
    dfsctl(&primary.cluster, 0, "quota set /data/home/inner --bytes 1M")?;
    let subvolumes = column(&primary.cluster, "subvolume list", "path")?;
    primary.sync()?;

    dfsctl(&secondary.cluster, 0, "mirror promote /data")?;
    run(&secondary.data(), "mv home/inner/f moved; echo g > home/g")?;
    secondary.mirror_to(&primary, "mirror reverse /data --yes", "")?;
    secondary.sync_and_compare(&primary)?;
    dfsctl(&primary.cluster, 0, "mirror promote /data")?;

    ensure!(column(&primary.cluster, "subvolume list", "path")? == subvolumes);
    ensure_tree(&primary.data(), &describe_tree(&secondary.data())?)?;
    let command = "head -c 2M /dev/urandom > home/inner/large";
    ensure_fails(&primary.data(), command, "Disk quota exceeded")?;
    primary.finish()?;
    secondary.finish()
}

/// Returns the expiry in seconds that `path` sets itself, and whether expiry is suspended there.
pub(crate) fn expiry_of(site: &Site, path: &str) -> Result<(Option<u64>, bool)> {
    let list = dfsctl_json(&site.cluster, "subvolume list")?;
    let mut subvolumes = list.as_array().context("an array")?.iter();
    let found = subvolumes.find(|subvolume| subvolume["path"] == path);
    let found = found.with_context(|| format!("{path} is not a subvolume"))?;
    Ok((
        found["policy"]["expire_after_s"].as_u64(),
        found["expiry_suspended"] == true,
    ))
}

#[test]
fn failover_keeps_exemptions_and_suspends_expiry() -> Result<()> {
    let [primary, secondary] = mirrored(Cluster::builder)?;
    run(
        &primary.data(),
        "mkdir keep; echo f > keep/f; echo old > old",
    )?;
    primary.sync()?;
    // No file changes between the two transfers.
    dfsctl(
        &primary.cluster,
        0,
        "policy set /data/keep --expire-after off",
    )?;
    dfsctl(&primary.cluster, 0, "policy set /data --expire-after 1d")?;
    primary.sync()?;
    let confirmation = "policy set /data --expire-after 1s";
    dfsctl(&secondary.cluster, 0, confirmation)?;

    let promotion = dfsctl(&secondary.cluster, 0, "mirror promote /data")?;
    ensure!(promotion.stderr.contains(confirmation), "{promotion:?}");
    ensure!(expiry_of(&secondary, "/data")? == (Some(1), true));
    ensure!(expiry_of(&secondary, "/data/keep")? == (Some(0), false));
    dfsctl(&secondary.cluster, 0, &format!("{confirmation} --yes"))?;
    wait::until("the old file has expired", || {
        files::names(&secondary.data()).is_ok_and(|names| names == ["keep"])
    })?;

    run(&secondary.data(), "mkdir new")?;
    dfsctl(
        &secondary.cluster,
        0,
        "policy set /data/new --expire-after off",
    )?;
    secondary.mirror_to(&primary, "mirror reverse /data --yes", "")?;
    secondary.sync()?;
    dfsctl(&primary.cluster, 0, "mirror promote /data")?;
    for path in ["/data/keep", "/data/new"] {
        ensure!(expiry_of(&primary, path)? == (Some(0), false));
    }
    ensure!(fs::read(primary.data().join("keep/f"))? == b"f\n");
    ensure!(expiry_of(&primary, "/data")? == (Some(86_400), true));
    dfsctl(&primary.cluster, 0, "policy set /data --expire-after 1d")?;
    ensure!(expiry_of(&primary, "/data")? == (Some(86_400), false));
    primary.finish()?;
    secondary.finish()
}

#[test]
fn user_cannot_shed_a_quota_in_a_failback() -> Result<()> {
    let [primary, secondary] = mirrored(Cluster::builder)?;
    run(&primary.data(), "mkdir linked named other")?;
    for name in ["linked", "named"] {
        dfsctl(
            &primary.cluster,
            0,
            &format!("quota set /data/{name} --bytes 1M"),
        )?;
    }
    primary.sync()?;
    dfsctl(&secondary.cluster, 0, "mirror promote /data")?;
    // More extents and more names than one step changes.
    let sparse = File::create(secondary.data().join("linked/sparse"))?;
    for extent in 0..10_000_u32 {
        sparse.write_all_at(&extent.to_be_bytes(), u64::from(extent) * 64)?;
    }
    files::close(sparse)?;
    for number in 0..1100 {
        let link = secondary.data().join(format!("other/{number}"));
        fs::hard_link(secondary.data().join("linked/sparse"), link)?;
    }
    run(
        &secondary.data(),
        "ln linked/sparse linked/second; ln -s sparse linked/link; ln -P linked/link named/link; \
         echo kept > named/.snapshot",
    )?;
    secondary.mirror_to(&primary, "mirror reverse /data --yes", "")?;
    secondary.sync()?;
    dfsctl(&primary.cluster, 0, "mirror promote /data")?;

    let content = fs::read(secondary.data().join("linked/sparse"))?;
    for (name, links) in [("linked/second", 2), ("other/0", 1100), ("other/999", 1100)] {
        let path = primary.data().join(name);
        ensure!(fs::read(&path)? == content, "{name}");
        ensure!(fs::metadata(&path)?.nlink() == links, "{name}");
    }
    let found = run(
        &primary.data(),
        "ls -A; readlink linked/link named/link; cat named/.snapshot-*",
    )?;
    ensure!(
        found
            .split_whitespace()
            .eq(["linked", "named", "other", "sparse", "sparse", "kept"]),
        "{found}"
    );
    for name in ["linked", "named"] {
        let command = format!("head -c 2M /dev/urandom > {name}/large");
        ensure_fails(&primary.data(), &command, "Disk quota exceeded")?;
    }
    primary.finish()?;
    secondary.finish()
}

#[test]
fn sites_do_not_become_targets_of_each_other() -> Result<()> {
    const REVERSE: &str = "mirror reverse /data --yes";
    let [primary, secondary] = mirrored(Cluster::builder)?;
    ensure_rejected(&primary.cluster, 1, "mirror token /data", "neither site")?;
    run(&primary.data(), "echo first > f")?;
    primary.sync()?;
    ensure_rejected(&primary.cluster, 1, REVERSE, "neither site")?;
    run(&primary.data(), "echo still writable > f")?;
    primary.sync_and_compare(&secondary)?;

    // Without its mirror, the former source cannot ask the other site.
    dfsctl(&primary.cluster, 0, "mirror remove /data")?;
    let token = dfsctl(&primary.cluster, 0, REVERSE)?.stdout;
    let create = format!("mirror create /data --to {}", token.trim());
    ensure_rejected(&secondary.cluster, 1, &create, "neither site")?;

    dfsctl(&secondary.cluster, 0, "mirror promote /data")?;
    dfsctl(&secondary.cluster, 0, REVERSE)?;
    ensure_rejected(&secondary.cluster, 1, &create, "received nothing")?;

    dfsctl(&secondary.cluster, 0, "mirror promote /data")?;
    secondary.mirror_to(&primary, REVERSE, "")?;
    run(&secondary.data(), "echo reversed > f")?;
    secondary.sync_and_compare(&primary)?;
    primary.finish()?;
    secondary.finish()
}

/// Makes the empty source of a mirror a target without asking the other site, as `dfsctl` 0.3.0
/// does.
async fn make_target_unchecked(cluster: &Cluster) -> Result<()> {
    let credentials = Credentials::load(&cluster.credentials_file("admin"))?;
    let options = Options::new(vec![cluster.meta_addresses()], credentials);
    let admin = AdminClient::new(&Client::connect_lazy(options).await?);
    let id = admin.list_mirrors().await?.pop().context("a mirror")?.id;
    let settings = v1::change_mirror_request::SetTarget {
        keep: 1,
        ..Default::default()
    };
    let change = v1::change_mirror_request::Change::SetTarget(settings);
    admin
        .change_mirror(dfs_types::SubvolumeId(id), "", change)
        .await?;
    Ok(())
}

#[test]
fn transfer_fails_while_both_sites_are_targets() -> Result<()> {
    let [primary, secondary] = mirrored(Cluster::builder)?;
    tokio::runtime::Runtime::new()?.block_on(make_target_unchecked(&primary.cluster))?;
    ensure_rejected(&primary.cluster, 1, "mirror sync /data", "mirror promote")?;
    let status = dfsctl_json(&primary.cluster, "mirror list")?.to_string();
    ensure!(status.contains("received nothing"), "{status}");

    dfsctl(&primary.cluster, 0, "mirror promote /data")?;
    run(&primary.data(), "echo writable > f")?;
    primary.sync_and_compare(&secondary)?;
    primary.finish()?;
    secondary.finish()
}

#[test]
fn token_is_confined_to_its_target() -> Result<()> {
    let [source, target] = mirrored(with_faults)?;
    run(
        target.mount.path(),
        "mkdir private; echo secret > private/f",
    )?;
    run(&source.data(), "echo mirrored > f")?;
    source.sync()?;
    let before = describe_tree(target.mount.path())?;
    ensure_rejected(&target.cluster, 1, "mirror token /private", "not empty")?;

    for path in ["/data", "/private"] {
        let scope = AccessScope {
            path: path.parse()?,
            ..AccessScope::default()
        };
        let file = target.cluster.issue(&path[1..], Role::Mirror, scope)?;
        let option = format!("--credentials={}", file.display());
        let outside = if path == "/data" {
            "/private/f"
        } else {
            "/data/f"
        };
        for command in [
            &["cat", outside][..],
            &["mkdir", &format!("{path}/new")],
            &["rm", &format!("{path}/f")],
            &["mirror", "promote", "/data"],
            &["status"],
        ] {
            let output = target.cluster.dfsctl(&[command, &[&option]].concat())?;
            ensure!(
                output.code != 0 && output.code != 2 && output.stdout.is_empty(),
                "{command:?}: {output:?}"
            );
        }
    }

    // Another directory cannot replace the content, even with a valid token.
    run(source.mount.path(), "mkdir unrelated")?;
    let token = dfsctl(&target.cluster, 0, "mirror token /data")?.stdout;
    dfsctl(
        &source.cluster,
        0,
        &format!("mirror create /unrelated --to {}", token.trim()),
    )?;
    let refused = source.cluster.dfsctl(&["mirror", "sync", "/unrelated"])?;
    ensure!(
        refused.stderr.contains("the data of another source"),
        "{refused:?}"
    );
    ensure_tree(target.mount.path(), &before)?;
    source.finish()?;
    target.finish()
}

/// The number of files that [`write_numbered`] has left in `dir`, which must have no gaps.
fn count_numbered(dir: &Path) -> Result<u64> {
    let mut numbers = Vec::new();
    for name in files::names(dir)? {
        numbers.extend(name.to_str().and_then(|name| name.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    for (expected, number) in (0..).zip(&numbers) {
        ensure!(*number == expected, "file {expected} is missing");
        ensure!(fs::read(dir.join(number.to_string()))? == files::noise(expected, 5000));
    }
    Ok(numbers.len() as u64)
}

fn write_numbered(dir: &Path, number: u64) -> Result<()> {
    files::write(&dir.join("partial"), &files::noise(number, 5000))?;
    Ok(fs::rename(
        dir.join("partial"),
        dir.join(number.to_string()),
    )?)
}

#[test]
fn site_fails_over_and_back_under_a_writer() -> Result<()> {
    const FILES_MAX: u64 = 2000;
    let mut primary = Site::start(with_faults())?;
    let secondary = Site::start(with_faults())?;
    primary.mirror_to(&secondary, "mirror token /data", " --every 1s")?;
    files::write_noise(&primary.data().join("bulk"), 1, 16 * MIB)?;
    let mut workers = [
        primary.process("first", "worker")?,
        primary.process("second", "worker")?,
    ];

    // Either worker can die at any time, and the target only shows prefixes of the writes.
    let is_stopped = AtomicBool::new(false);
    let written = AtomicU64::new(0);
    thread::scope(|scope| {
        let writer = scope.spawn(|| -> Result<()> {
            for number in (0..FILES_MAX).take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
                write_numbered(&primary.data(), number)?;
                written.store(number + 1, Ordering::Relaxed);
            }
            Ok(())
        });
        let result = workers.iter_mut().try_for_each(|worker| {
            worker.start()?;
            let last = written.load(Ordering::Relaxed).min(FILES_MAX - 1);
            wait::until("the worker has sent new files", || {
                secondary.data().join(last.to_string()).exists()
            })?;
            worker.kill()
        });
        is_stopped.store(true, Ordering::Relaxed);
        result.and(writer.join().expect("the writer does not panic"))
    })?;
    run(&primary.data(), "echo never sent > divergent")?;
    let diverged = describe_tree(&primary.data())?;

    // The source is lost.
    primary.mount.kill()?;
    primary.cluster.nodes().try_for_each(Process::kill)?;
    dfsctl(&secondary.cluster, 0, "mirror promote /data")?;
    let count = count_numbered(&secondary.data())?;
    ensure!(count > 0);
    write_numbered(&secondary.data(), count)?;
    run(&secondary.data(), "echo during the outage > new")?;

    // It returns, and receives only the difference.
    primary.cluster.start_all()?;
    primary.cluster.wait_alive(3)?;
    primary.mount.start_again()?;
    secondary.mirror_to(&primary, "mirror reverse /data --yes", "")?;
    let sent_bytes = secondary.sync_and_compare(&primary)?;
    ensure!(sent_bytes < 64 * KIB, "{sent_bytes}");
    let snapshots = primary.data().join(".snapshot");
    let names = files::names(&snapshots)?;
    let kept = names
        .iter()
        .find(|name| name.to_string_lossy().starts_with("diverged-"));
    ensure_tree(
        &snapshots.join(kept.context("the divergent writes are kept")?),
        &diverged,
    )?;

    // The sites return to their roles.
    dfsctl(&primary.cluster, 0, "mirror promote /data")?;
    primary.mirror_to(&secondary, "mirror reverse /data --yes", "")?;
    run(&primary.data(), "echo back > new")?;
    let sent_bytes = primary.sync_and_compare(&secondary)?;
    ensure!(sent_bytes < 64 * KIB, "{sent_bytes}");

    // A site that is destroyed for good is rebuilt from the other.
    primary.finish()?;
    dfsctl(&secondary.cluster, 0, "mirror promote /data")?;
    run(&secondary.data(), "echo rebuilt >> new")?;
    let rebuilt = Site::start(with_faults())?;
    secondary.mirror_to(&rebuilt, "mirror token /data", "")?;
    secondary.sync_and_compare(&rebuilt)?;
    dfsctl(&rebuilt.cluster, 0, "mirror promote /data")?;
    rebuilt.mirror_to(&secondary, "mirror reverse /data --yes", "")?;
    ensure!(rebuilt.sync_and_compare(&secondary)? < 64 * KIB);
    rebuilt.finish()?;
    secondary.finish()
}

#[test]
fn deep_tree_takes_few_pages() -> Result<()> {
    let [source, target] = mirrored(Cluster::builder)?;
    // Chains that are moved into each other avoid long paths.
    let chain = ["d"; 200].join("/");
    let script = format!(
        "for n in 1 2 3 4 5 6; do mkdir -p new/{chain}; [ $n = 1 ] || mv top new/{chain}; mv new top; done"
    );
    run(&source.data(), &script)?;
    run(target.mount.path(), "mkdir -p removed/tree")?;
    dfsctl(&target.cluster, 0, "rm -r /removed")?;
    // Every page names the ancestors of its records, so many small pages would take far more.
    let sent_bytes = source.sync()?;
    ensure!(sent_bytes < 1200 * 200, "{sent_bytes}");
    source.finish()?;
    target.finish()
}
