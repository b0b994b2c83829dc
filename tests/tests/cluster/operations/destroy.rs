//! The end of a mount.

use std::fs::{self, File};

use anyhow::{Result, ensure};
use dfs_tests::{
    Case, Mount,
    files::{self, CHUNK},
};
use std::io::Write as _;

use super::{start_mount, start_with_mount, write_file};

pub(super) fn busy_mount_survives_umount(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    let mut open = File::create(&path)?;
    open.write_all(b"first ")?;
    let output = std::process::Command::new("umount")
        .arg(mount.path())
        .output()?;
    let output_text = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.status.success() && output_text.contains("busy"),
        "{output:?}"
    );
    open.write_all(b"second")?;
    files::close(open)?;
    ensure!(fs::read(&path)? == b"first second");
    let other = case.mount()?;
    ensure!(fs::read(other.join("f"))? == b"first second");
    case.finish([mount, other])
}

pub(super) fn mapped_writes_survive_unmount(case: &mut Case) -> Result<()> {
    const PROGRAM: &str = "\
import mmap, sys
with open(sys.argv[1], 'r+b') as file:
    memory = mmap.mmap(file.fileno(), 0)
memory[:] = b'x' * len(memory)
memory.close()";
    let mut mount = start_mount(case)?;
    for round in 0..5 {
        let path = mount.join(round.to_string());
        write_file(&path, &files::noise(round, 5 * CHUNK))?;
        files::run("python3", &["-c", PROGRAM, &path.display().to_string()])?;
        files::run("umount", &[&mount.path().display().to_string()])?;
        mount.process_mut().wait_exit()?;
        mount.start_again()?;
        ensure!(fs::read(&path)? == vec![b'x'; 5 * CHUNK], "round {round}");
    }
    case.finish([mount])
}

#[test]
fn sigterm_does_not_unmount_a_later_mount() -> Result<()> {
    let (cluster, mut first) = start_with_mount()?;
    write_file(&first.join("f"), b"x")?;
    let open = File::open(first.join("f"))?;
    files::run("umount", &["-l", &first.path().display().to_string()])?;
    let meta = cluster.meta_addresses();
    let second = Mount::start(
        &cluster,
        &meta,
        first.path(),
        "",
        cluster.scratch()?.join("second.log"),
    )?;
    first.process_mut().stop()?;
    ensure!(
        files::names(second.path())? == ["f"],
        "the second mount was unmounted"
    );
    drop(open);
    cluster.finish([second])
}

pub(super) fn umount_leaves_only_committed_data(case: &mut Case) -> Result<()> {
    let mut mount = start_mount(case)?;
    write_file(&mount.join("f"), b"x")?;
    mount.stop()?;
    ensure!(
        files::names(mount.path())?.is_empty(),
        "the directory below the mount is empty again"
    );
    mount.start_again()?;
    ensure!(files::names(mount.path())? == ["f"]);
    case.finish([mount])
}
