//! Detects from sysfs whether a volume is on a hard disk or on flash. The I/O scheduler orders the
//! jobs of the two kinds differently.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

/// Maximum number of layers between a file system and its disks, such as LUKS on LVM on RAID.
const LAYERS_MAX: u32 = 8;

/// The kind of a disk, which determines how its I/O is scheduled.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum DiskKind {
    /// Flash, which is fastest with many concurrent requests
    Ssd,
    /// A rotating disk, which is fastest with one large request at a time
    Hdd,
}

impl DiskKind {
    /// Returns the kind of the disk that holds `path`, according to sysfs. A file system without a
    /// block device of its own, such as ZFS or Btrfs, counts as flash. This function does blocking
    /// I/O.
    pub(crate) fn detect(path: &Path) -> Self {
        match file_rotates(Path::new("/sys"), path, LAYERS_MAX) {
            Some(true) => Self::Hdd,
            Some(false) | None => Self::Ssd,
        }
    }
}

/// Returns whether the block device that holds `path` is a hard disk, or `None` if `path` is not on
/// a block device. At most `layers` stacked devices are followed.
fn file_rotates(sysfs: &Path, path: &Path, layers: u32) -> Option<bool> {
    let number = fs::metadata(path).ok()?.dev();
    let name = format!("{}:{}", libc::major(number), libc::minor(number));
    device_rotates(sysfs, &sysfs.join("dev/block").join(name), layers)
}

fn device_rotates(sysfs: &Path, link: &Path, layers: u32) -> Option<bool> {
    let layers = layers.checked_sub(1)?;
    let mut device = fs::canonicalize(link).ok()?;
    if device.join("partition").exists() {
        device.pop();
    }
    let attribute = |name| fs::read_to_string(device.join(name)).unwrap_or_default();
    // Hypervisors leave `queue/rotational` at its default of 1, although most virtual disks are on
    // flash.
    let name = device.file_name()?.to_str()?;
    let is_virtual = name.starts_with("vd")
        || name.starts_with("xvd")
        || ["QEMU", "VMware", "Msft", "Google"].contains(&attribute("device/vendor").trim());
    if is_virtual || attribute("queue/rotational").trim() != "1" {
        return Some(false);
    }
    // Loop, RAID and device-mapper devices inherit `queue/rotational` from the devices below them,
    // even from a virtual disk whose flag is wrong. The underlying devices therefore decide.
    let backing_file = attribute("loop/backing_file");
    let members = fs::read_dir(device.join("slaves")).into_iter().flatten();
    let below = members
        .flatten()
        .filter_map(|member| device_rotates(sysfs, &member.path(), layers))
        .chain(file_rotates(sysfs, Path::new(backing_file.trim()), layers));
    Some(below.max().unwrap_or(true))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn flag_is_believed_only_for_physical_disks() {
        let tmp = tempfile::tempdir().expect("tmp");
        let sysfs = tmp.path();
        let write = |name: &str, text: &str| {
            let path = sysfs.join(name);
            fs::create_dir_all(path.parent().expect("is nested")).expect("creates");
            fs::write(path, text).expect("writes");
        };
        for device in ["sda", "sdb", "vda", "dm-0", "dm-1", "loop0", "loop1"] {
            write(&format!("{device}/queue/rotational"), "1\n");
        }
        write("nvme0n1/queue/rotational", "0\n");
        write("sda/sda1/partition", "1\n");
        write("sdb/device/vendor", "QEMU    \n");
        for (device, member) in [("dm-0", "sda/sda1"), ("dm-1", "vda")] {
            let members = sysfs.join(device).join("slaves");
            fs::create_dir(&members).expect("creates");
            symlink(sysfs.join(member), members.join("member")).expect("links");
        }
        write("loop0/loop/backing_file", &format!("{}\n", sysfs.display()));
        let number = fs::metadata(sysfs).expect("exists").dev();
        let name = format!("{}:{}", libc::major(number), libc::minor(number));
        fs::create_dir_all(sysfs.join("dev/block")).expect("creates");
        symlink(sysfs.join("vda"), sysfs.join("dev/block").join(name)).expect("links");

        let rotates = |device| device_rotates(sysfs, &sysfs.join(device), LAYERS_MAX);
        for device in ["sda", "sda/sda1", "dm-0", "loop1"] {
            assert_eq!(rotates(device), Some(true), "{device}");
        }
        for device in ["nvme0n1", "sdb", "vda", "dm-1", "loop0"] {
            assert_eq!(rotates(device), Some(false), "{device}");
        }
        assert_eq!(rotates("absent"), None);
    }
}
