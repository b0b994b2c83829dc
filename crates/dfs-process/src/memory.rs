//! The memory that this process may use, from which programs derive their default limits.

use std::{fs, path::Path};

use procfs::{Current as _, Meminfo};

use crate::mount_table::{self, Mount};

/// Returns the machine's memory in bytes, or the lowest limit of this process's cgroup and its
/// ancestors if that is less. Returns `None` if `/proc` cannot be read. Blocks.
#[must_use]
pub fn usable_bytes() -> Option<u64> {
    let total = Meminfo::current().ok()?.mem_total;
    // A kernel without cgroups has no such file.
    let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = cgroup_limit(&memberships, &mount_table::read().ok()?);
    Some(limit.map_or(total, |limit| limit.min(total)))
}

/// Returns the lowest memory limit that applies to `memberships`, the text of `/proc/PID/cgroup`.
/// See cgroups(7).
fn cgroup_limit(memberships: &str, mounts: &[Mount]) -> Option<u64> {
    let mut limits = Vec::new();
    for line in memberships.lines() {
        let fields: Vec<_> = line.splitn(3, ':').collect();
        let [_, controllers, cgroup] = fields[..] else {
            continue;
        };
        for mount in mounts {
            let files: &[&str] = match mount.kind.as_str() {
                "cgroup2" if controllers.is_empty() => &["memory.max", "memory.high"],
                "cgroup" if names_memory(controllers) && names_memory(&mount.options) => {
                    &["memory.limit_in_bytes"]
                }
                _ => continue,
            };
            // A container sees only a subtree of the hierarchy.
            let Ok(relative) = Path::new(cgroup).strip_prefix(&mount.root) else {
                continue;
            };
            for ancestor in relative.ancestors() {
                let dir = mount.path.join(ancestor);
                limits.extend(files.iter().filter_map(|file| read_limit(&dir.join(file))));
            }
        }
    }
    limits.into_iter().min()
}

fn names_memory(list: &str) -> bool {
    list.split(',').any(|name| name == "memory")
}

/// A cgroup without a limit lacks the file, or has `max` in it.
fn read_limit(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_the_cgroup_and_its_ancestors_applies() {
        let dir = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("v2/pod/memory.max", "2000\n"),
            ("v2/pod/app/memory.max", "max\n"),
            ("v2/pod/throttled/memory.high", "1000\n"),
            ("v1/memory.limit_in_bytes", "3000\n"),
        ] {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, limit).unwrap();
        }
        let root = dir.path().display();
        let table = format!(
            "1 0 0:1 / {root}/v2 rw - cgroup2 cgroup2 rw\n\
             2 0 0:2 /docker/1 {root}/v1 rw - cgroup cgroup rw,memory\n"
        );
        let mounts = mount_table::parse(table.as_bytes());
        for (memberships, expected) in [
            ("0::/pod/app", Some(2000)),
            ("0::/pod/throttled", Some(1000)),
            ("4:memory:/docker/1\n0::/", Some(3000)),
            ("3:cpu:/docker/1\n0::/", None),
        ] {
            assert_eq!(
                cgroup_limit(memberships, &mounts),
                expected,
                "{memberships}"
            );
        }
    }
}
