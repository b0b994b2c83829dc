//! Request ids correlate the log of a mount with the logs of the servers.

use std::{
    fs::{self, File},
    io::Write as _,
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, files};

/// Makes a server log every RPC.
const SERVER_FILTER: &str = "info,dfs_rpc=trace";

/// Returns the request id of the first line in the mount's log that contains all of `fragments`.
fn request_id(cluster: &Cluster, fragments: &[&str]) -> Result<String> {
    let log = fs::read_to_string(cluster.log("mnt-1"))?;
    let line = log
        .lines()
        .find(|line| fragments.iter().all(|fragment| line.contains(fragment)))
        .with_context(|| format!("no line with {fragments:?} in:\n{log}"))?;
    let (_, rest) = line
        .split_once("request_id=")
        .with_context(|| format!("no request id in {line}"))?;
    Ok(rest.chars().take_while(char::is_ascii_hexdigit).collect())
}

/// Whether the node `name` has logged an RPC with the request id `id`.
fn has_rpc(cluster: &Cluster, name: &str, id: &str) -> Result<bool> {
    let log = fs::read_to_string(cluster.log(name))?;
    let field = format!("request_id={id}}}");
    Ok(log
        .lines()
        .any(|line| line.contains("rpc{") && line.contains(&field)))
}

#[test]
fn fuse_request_id_appears_in_server_logs() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--log", SERVER_FILTER)
        .storage_flag("--log", SERVER_FILTER)
        .start()?;
    let mount = cluster.mount_with("log=mount_dfs=trace")?;
    fs::create_dir(mount.join("d"))?;
    let mut file = File::create(mount.join("d/f"))?;
    file.write_all(b"traced")?;
    file.sync_all()?;
    files::close(file)?;
    ensure!(files::errno(fs::remove_dir(mount.join("d"))) == libc::ENOTEMPTY);

    let leader = cluster.leader()?;
    let rmdir = request_id(&cluster, &["fuse{op=rmdir ino=1 ", "request rejected"])?;
    ensure!(
        has_rpc(&cluster, &leader, &rmdir)?,
        "rmdir {rmdir} is not in the leader's log"
    );

    // The fsync uploads the chunk, which the primary forwards to a secondary, and commits the file.
    let fsync = request_id(&cluster, &["fuse{op=fsync "])?;
    ensure!(fsync != rmdir, "each request has its own id");
    ensure!(
        has_rpc(&cluster, &leader, &fsync)?,
        "fsync {fsync} is not in the leader's log"
    );
    let mut replicas = 0;
    for name in ["storage-1", "storage-2", "storage-3"] {
        replicas += usize::from(has_rpc(&cluster, name, &fsync)?);
    }
    ensure!(
        replicas >= 2,
        "fsync {fsync} is in the logs of {replicas} storage nodes"
    );
    cluster.finish([mount])
}
