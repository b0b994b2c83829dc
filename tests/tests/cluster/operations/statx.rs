//! statx(2).

use std::{
    fs::{self, File},
    time::SystemTime,
};

use anyhow::{Result, ensure};
use dfs_tests::Case;

use super::{start_mount, write_file};

pub(super) fn birth_time_is_reported_and_never_changes(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let born = fs::metadata(&path)?.created()?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    ensure!(
        born.duration_since(SystemTime::UNIX_EPOCH)?
            .abs_diff(now)
            .as_secs()
            < 600
    );
    write_file(&path, b"rewritten")?;
    File::open(&path)?.set_modified(SystemTime::UNIX_EPOCH)?;
    ensure!(fs::metadata(other.join("f"))?.created()? == born);
    case.finish([mount, other])
}
