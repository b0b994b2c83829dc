//! Requests that scans of small files cause.

use std::fs;

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, Mount, files};

use crate::{
    monitoring::metrics::{MetricsPage, address, start_with_metrics},
    sharing::coherence::wait_leased,
};

const DIRS: u64 = 5;
const FILES_PER_DIR: u64 = 40;
const FILES: u64 = DIRS * FILES_PER_DIR;

/// A tree of small files, and a mount that has not accessed it.
struct ColdTree {
    cluster: Cluster,
    writer: Mount,
    reader: Mount,
    meta_metrics: String,
    reader_metrics: String,
}

impl ColdTree {
    fn start() -> Result<Self> {
        let (mut cluster, addresses) = start_with_metrics(Cluster::builder())?;
        let writer = cluster.mount()?;
        for dir in 0..DIRS {
            fs::create_dir_all(writer.join(format!("tree/d{dir}")))?;
            for file in 0..FILES_PER_DIR {
                files::write(&writer.join(format!("tree/d{dir}/f{file:02}")), b"old\n")?;
            }
        }
        let reader_metrics = address(&cluster, addresses.len())?;
        let reader = cluster.mount_with(&format!(
            "short_circuit=off,metrics_listen={reader_metrics}"
        ))?;
        wait_leased(&reader)?;
        Ok(Self {
            cluster,
            writer,
            reader,
            meta_metrics: addresses["meta-1"].clone(),
            reader_metrics,
        })
    }

    /// Runs `script` on the tree, and returns the number of metadata reads that it has caused.
    fn metadata_requests(&self, script: &str) -> Result<u64> {
        let total = || -> Result<u64> {
            let page = MetricsPage::fetch(&self.meta_metrics)?;
            let counts = METHODS.map(|method| page.sum("dfs_rpc_requests_total", method) as u64);
            Ok(counts.iter().sum())
        };
        let before = total()?;
        files::sh(script, &[&self.reader.join("tree")])?;
        Ok(total()? - before)
    }

    fn storage_requests(&self) -> Result<u64> {
        let page = MetricsPage::fetch(&self.reader_metrics)?;
        Ok(page.get("dfs_mount_storage_requests_total")? as u64)
    }

    fn finish(self) -> Result<()> {
        self.cluster.finish([self.writer, self.reader])
    }
}

/// Substrings of the names of all metadata reads. `GetLayout` also matches `GetLayouts`.
const METHODS: [&str; 5] = ["Lookup", "GetAttr", "ReadDir", "GetXattr", "GetLayout"];
const GREP: &str = "grep -rc old \"$1\"";

#[test]
fn second_pass_makes_no_request() -> Result<()> {
    let tree = ColdTree::start()?;
    let cold = tree.metadata_requests(GREP)?;
    ensure!((1..FILES / 4).contains(&cold), "{cold} requests when cold");

    let before = tree.storage_requests()?;
    ensure!(
        (1..FILES / 4).contains(&before),
        "{before} storage requests"
    );
    for script in ["cd \"$1/..\" && tar c tree | wc -c", GREP] {
        let warm = tree.metadata_requests(script)?;
        ensure!(warm == 0, "{warm} metadata requests for {script}");
    }
    ensure!(tree.storage_requests()? == before);

    files::write(&tree.writer.join("tree/d0/f00"), b"new\n")?;
    ensure!(fs::read(tree.reader.join("tree/d0/f00"))? == b"new\n");
    tree.finish()
}

#[test]
fn stat_in_name_order_and_long_listings_need_no_request_per_file() -> Result<()> {
    let tree = ColdTree::start()?;
    let stat = tree.metadata_requests("cd \"$1/d0\" && stat -c %s $(seq -f f%02g 0 39)")?;
    ensure!((1..FILES_PER_DIR / 3).contains(&stat), "{stat} for stat");
    let listing = tree.metadata_requests("ls -lR \"$1\"")?;
    ensure!((1..FILES / 5).contains(&listing), "{listing} for ls -lR");
    tree.finish()
}
