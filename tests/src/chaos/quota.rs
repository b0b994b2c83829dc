//! The quota workload. One worker on each mount creates and removes files of equal size in a
//! subvolume that is usually full. The committed files must fit into the quota, and a file
//! that has got `EDQUOT` must not be complete.

use std::{collections::BTreeSet, fs, io};

use anyhow::Result;

use super::worker::{Worker, errno};
use crate::{Cluster, files};

/// The subvolume, in the root directory.
pub(super) const ROOT: &str = "quota";
/// Size of every file, in bytes.
const FILE_BYTES: usize = 100_000;
/// Number of files that fit into the quota.
const FILES_MAX: usize = 5;
const QUOTA_BYTES: usize = FILES_MAX * FILE_BYTES + FILE_BYTES / 2;

/// Creates the subvolume and sets its quota.
pub(super) fn prepare(cluster: &Cluster) -> Result<()> {
    let path = format!("/{ROOT}");
    cluster.dfsctl_ok(&["mkdir", &path])?;
    cluster.dfsctl_ok(&["quota", "set", &path, "--bytes", &QUOTA_BYTES.to_string()])?;
    Ok(())
}

pub(super) fn work(worker: Worker) -> Result<()> {
    let mut workload = QuotaWorkload {
        prefix: format!("w{}-", worker.task.number),
        worker,
        created_count: 0,
        acknowledged: BTreeSet::new(),
    };
    while !workload.worker.should_stop() {
        workload.worker.pause(100, 600);
        if workload.worker.rng.once_in(3) {
            workload.check_and_remove()?;
        } else {
            workload.create()?;
        }
    }
    Ok(())
}

struct QuotaWorkload {
    worker: Worker,
    /// The start of the names of this worker's files.
    prefix: String,
    created_count: u64,
    /// The files of this worker that were closed successfully, and that it has not tried to remove.
    acknowledged: BTreeSet<String>,
}

impl QuotaWorkload {
    fn create(&mut self) -> Result<()> {
        self.created_count += 1;
        let name = format!("{}{}", self.prefix, self.created_count);
        let bytes = files::noise(self.created_count, FILE_BYTES);
        let written = self.worker.in_dir("write under quota", 0, ROOT, |dir| {
            files::write(&dir.join(&name), &bytes)
        })?;
        match &written {
            Ok(()) => {
                self.acknowledged.insert(name);
            }
            Err(error) if errno(error) == libc::EDQUOT => return self.check_rejected(&name),
            Err(_) => {}
        }
        self.worker.record_step("write under quota", &written)
    }

    fn check_rejected(&mut self, name: &str) -> Result<()> {
        let size = self.size_of(name, 1)?;
        if let Ok(size) = size
            && size >= FILE_BYTES as u64
        {
            let text = format!("{name} has {size} bytes although it was rejected with EDQUOT");
            self.worker.journal.violation(text)?;
        }
        let checked = size.map(drop).or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        });
        self.worker.record_step("check after EDQUOT", &checked)
    }

    /// Checks the files against the quota, and removes one of this worker's.
    fn check_and_remove(&mut self) -> Result<()> {
        let listed = self.worker.in_dir("list under quota", 0, ROOT, |dir| {
            files::names(&dir.join("."))
        })?;
        self.worker.record_step("list under quota", &listed)?;
        let Ok(names) = listed else {
            return Ok(());
        };
        let (own, others): (Vec<String>, Vec<String>) = names
            .iter()
            .map(|name| name.to_string_lossy().into_owned())
            .partition(|name| name.starts_with(&self.prefix));

        // A file of the other mount may be completed after the listing, in the space of one that is
        // removed meanwhile. Files that are complete in two passes were all complete in between.
        let others = self.complete_files(others)?;
        let mut committed = self.acknowledged.clone();
        committed.extend(self.complete_files(others)?);
        if committed.len() > FILES_MAX {
            let text = format!("the files {committed:?} exceed the quota of {FILES_MAX} files");
            self.worker.journal.violation(text)?;
        }

        if own.is_empty() {
            return Ok(());
        }
        let name = self.worker.rng.pick(&own);
        self.acknowledged.remove(name);
        let removed = self.worker.in_dir("remove under quota", 0, ROOT, |dir| {
            fs::remove_file(dir.join(name))
        })?;
        self.worker.record_step("remove under quota", &removed)
    }

    /// Returns those of `names` that have their full size.
    fn complete_files(&self, names: Vec<String>) -> Result<Vec<String>> {
        let mut complete = Vec::new();
        for name in names {
            if self
                .size_of(&name, 0)?
                .is_ok_and(|size| size == FILE_BYTES as u64)
            {
                complete.push(name);
            }
        }
        Ok(complete)
    }

    fn size_of(&self, name: &str, mount: usize) -> Result<io::Result<u64>> {
        self.worker.in_dir("stat under quota", mount, ROOT, |dir| {
            Ok(fs::metadata(dir.join(name))?.len())
        })
    }
}
