//! Short-circuit reads through a mount. The harness turns them off unless a test asks for them.

use std::fs;

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, files};

use crate::monitoring::metrics::{MetricsPage, address};

#[test]
fn mount_option_selects_the_source_of_reads() -> Result<()> {
    const LOCAL: &str = "dfs_mount_short_circuit_bytes_total";
    const NETWORK: &str = "dfs_mount_storage_bytes_total";
    let mut cluster = Cluster::builder()
        .meta_flag("--write-quorum", "3")
        .start()?;
    let content = files::noise(1, 6 << 20);
    let writer = cluster.mount()?;
    files::write(&writer.join("f"), &content)?;
    let metrics = address(&cluster, 9)?;
    for (value, used, unused) in [("on", LOCAL, NETWORK), ("off", NETWORK, LOCAL)] {
        let options = format!("short_circuit={value},metrics_listen={metrics}");
        let mut mount = cluster.mount_with(&options)?;
        ensure!(fs::read(mount.join("f"))? == content);
        let page = MetricsPage::fetch(&metrics)?;
        ensure!(page.get(used)? >= content.len() as f64, "{value}");
        ensure!(page.get(unused)? == 0.0, "{value}");
        mount.stop()?;
    }
    cluster.finish([writer])
}
