//! Runs several test cases on one cluster, which saves the time to start one for each.
//!
//! A case has a directory of its own, which is the root of all its mounts. It therefore starts with
//! an empty file system and cold caches. It has no access to the servers, so it cannot disturb the
//! next case.

use std::{
    fs,
    panic::{self, AssertUnwindSafe},
    time::Instant,
};

use anyhow::{Result, anyhow, ensure};

use crate::{Cluster, Mount};

/// The environment variable that selects the cases whose name contains its value.
const FILTER_VARIABLE: &str = "DFS_TEST_ONLY";

/// A test function that runs on a shared cluster. Implemented for all functions with the signature
/// of [`CaseFn::run`].
pub trait CaseFn {
    /// The name of the function with that of its module, as `module::function`.
    fn name(&self) -> &'static str;

    /// Calls the function.
    ///
    /// # Errors
    /// The case fails.
    fn run(&self, case: &mut Case) -> Result<()>;
}

impl<F: Fn(&mut Case) -> Result<()>> CaseFn for F {
    fn name(&self) -> &'static str {
        let path = std::any::type_name::<F>();
        let separator = path.rmatch_indices("::").nth(1);
        separator.map_or(path, |(at, _)| &path[at + 2..])
    }

    fn run(&self, case: &mut Case) -> Result<()> {
        self(case)
    }
}

/// The view that one case has of a shared cluster. End it with [`Case::finish`].
#[derive(Debug)]
pub struct Case<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    mounts: usize,
}

impl Case<'_> {
    /// Mounts the directory of the case.
    ///
    /// # Errors
    /// The mount does not come up.
    pub fn mount(&mut self) -> Result<Mount> {
        self.mount_with("")
    }

    /// Mounts the directory of the case with `-o options`.
    ///
    /// # Errors
    /// The mount does not come up.
    pub fn mount_with(&mut self, options: &str) -> Result<Mount> {
        self.mounts += 1;
        let cluster = self.cluster;
        let source = format!("{}:{}", cluster.meta_addresses(), directory(self.name));
        let name = format!("{}-{}", self.name.replace("::", "-"), self.mounts);
        let path = cluster.dir().join(&name);
        Mount::start(cluster, &source, &path, options, cluster.log(&name))
    }

    /// Ends the case: unmounts, and checks the logs of the mounts.
    ///
    /// # Errors
    /// A mount does not end cleanly, or has logged something unexpected.
    pub fn finish(&self, mounts: impl IntoIterator<Item = Mount>) -> Result<()> {
        for mut mount in mounts {
            mount.stop()?;
            self.cluster.check_log(mount.process().log())?;
            // The report of a failed test shows all remaining logs.
            fs::remove_file(mount.process().log())?;
        }
        Ok(())
    }
}

/// The cluster path of the directory of the case `name`.
fn directory(name: &str) -> String {
    format!("/{}", name.replace("::", "-"))
}

/// Starts a cluster with default options and runs `cases` on it, one after the other. Prints the
/// result of each. A failed case does not prevent the others from running.
///
/// # Errors
/// The error names the cases that failed. Otherwise as [`Cluster::finish`].
pub fn run(cases: &[&dyn CaseFn]) -> Result<()> {
    let filter = std::env::var(FILTER_VARIABLE).unwrap_or_default();
    let mut cases = cases.to_vec();
    cases.retain(|case| case.name().contains(&filter));
    if cases.is_empty() {
        return Ok(());
    }
    let cluster = Cluster::builder().start()?;
    let directories: Vec<String> = cases.iter().map(|case| directory(case.name())).collect();
    let mut mkdir = vec!["mkdir"];
    mkdir.extend(directories.iter().map(String::as_str));
    cluster.dfsctl_ok(&mkdir)?;
    let mut failed = Vec::new();
    for function in cases {
        let name = function.name();
        // Printed first, so that the output names a case that hangs.
        println!("case {name}");
        let started = Instant::now();
        let mut case = Case {
            cluster: &cluster,
            name,
            mounts: 0,
        };
        let outcome = panic::catch_unwind(AssertUnwindSafe(|| function.run(&mut case)));
        match outcome.unwrap_or_else(|_| Err(anyhow!("panicked"))) {
            Ok(()) => println!("  passed in {:.1?}", started.elapsed()),
            Err(error) => {
                println!("  FAILED: {error:?}");
                failed.push(name);
            }
        }
    }
    ensure!(
        failed.is_empty(),
        "failed cases: {}; {FILTER_VARIABLE}=NAME runs a single one",
        failed.join(", ")
    );
    cluster.finish([])
}
