//! The kernel's mount table. Reading it does not access any mount, whereas a stat on a hung mount
//! would hang.
//!
//! The `procfs` crate is not used here: it rejects mount points that are not UTF-8 and does not
//! decode octal escapes.

use std::{
    collections::{HashMap, HashSet},
    ffi::OsString,
    fs, io,
    os::unix::ffi::OsStringExt as _,
    path::{Path, PathBuf},
};

/// The mount table of this process's mount namespace.
pub const TABLE: &str = "/proc/self/mountinfo";
/// The static file system table.
const FSTAB: &str = "/etc/fstab";
/// File system type of dfs.
pub const DFS: &str = "fuse.dfs";

/// An entry of the mount table: see proc_pid_mountinfo(5).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mount {
    /// Mount id.
    pub id: u32,
    /// Id of the parent mount.
    pub parent: u32,
    /// Major and minor number of its device.
    pub device: (u32, u32),
    /// The directory of the file system that is mounted; `/` for all of it.
    pub root: PathBuf,
    /// The mount point.
    pub path: PathBuf,
    /// File system type.
    pub kind: String,
    /// The mount source.
    pub source: String,
    /// Options of this mount, such as `rw,nosuid`.
    pub flags: String,
    /// Superblock options.
    pub options: String,
}

impl Mount {
    /// Whether it is a dfs mount.
    #[must_use]
    pub fn is_dfs(&self) -> bool {
        self.kind == DFS || (self.kind.starts_with("fuse") && self.source.starts_with("dfs"))
    }

    /// Whether [`Mount::flags`] contains `flag`.
    #[must_use]
    pub fn has_flag(&self, flag: &str) -> bool {
        self.flags.split(',').any(|found| found == flag)
    }
}

/// Returns all mounts in creation order, including those hidden by other mounts.
///
/// # Errors
/// Fails if the table cannot be read.
pub fn read() -> io::Result<Vec<Mount>> {
    Ok(parse(&fs::read(TABLE)?))
}

/// Parses a table. Invalid lines are skipped.
#[must_use]
pub fn parse(table: &[u8]) -> Vec<Mount> {
    table
        .split(|b| *b == b'\n')
        .filter_map(parse_line)
        .collect()
}

fn parse_line(line: &[u8]) -> Option<Mount> {
    let words: Vec<&[u8]> = line.split(|b| *b == b' ').collect();
    let text = |at: usize| words.get(at).map(|word| String::from_utf8_lossy(word));
    let (major, minor) = text(2)?
        .split_once(':')
        .map(|(major, minor)| (major.parse().ok(), minor.parse().ok()))?;
    // The number of optional fields varies; a lone hyphen ends them.
    let fs_type_index = words.iter().skip(6).position(|word| *word == b"-")? + 7;
    Some(Mount {
        id: text(0)?.parse().ok()?,
        parent: text(1)?.parse().ok()?,
        device: (major?, minor?),
        root: PathBuf::from(OsString::from_vec(unescape(words.get(3)?))),
        path: PathBuf::from(OsString::from_vec(unescape(words.get(4)?))),
        flags: text(5)?.into_owned(),
        kind: text(fs_type_index)?.into_owned(),
        source: String::from_utf8_lossy(&unescape(words.get(fs_type_index + 1)?)).into_owned(),
        options: String::from_utf8_lossy(&unescape(
            words.get(fs_type_index + 2).unwrap_or(&&b""[..]),
        ))
        .into_owned(),
    })
}

/// Returns the mount points listed in `/etc/fstab`, mounted or not. Empty if the file does not
/// exist.
#[must_use]
pub fn fstab_mount_points() -> Vec<PathBuf> {
    parse_fstab(&fs::read(FSTAB).unwrap_or_default())
}

fn parse_fstab(fstab: &[u8]) -> Vec<PathBuf> {
    // Swap entries have no mount point.
    fstab
        .split(|b| *b == b'\n')
        .filter_map(parse_fstab_line)
        .filter(|path| path.is_absolute())
        .collect()
}

fn parse_fstab_line(line: &[u8]) -> Option<PathBuf> {
    let mut words = line
        .split(u8::is_ascii_whitespace)
        .filter(|word| !word.is_empty());
    words.next().filter(|source| !source.starts_with(b"#"))?;
    Some(PathBuf::from(OsString::from_vec(unescape(words.next()?))))
}

/// Space, tab, newline and backslash are written as `\` and three octal digits.
fn unescape(word: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(word.len());
    let mut rest = word;
    while let [first, tail @ ..] = rest {
        if let (b'\\', [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', tail @ ..]) =
            (first, tail)
        {
            out.push((a - b'0') * 64 + (b - b'0') * 8 + (c - b'0'));
            rest = tail;
        } else {
            out.push(*first);
            rest = tail;
        }
    }
    out
}

/// Returns the mount table of every other mount namespace that this process may inspect, for
/// example those of containers.
pub fn read_other_namespaces() -> impl Iterator<Item = Vec<Mount>> {
    let mut seen: HashSet<PathBuf> = fs::read_link("/proc/self/ns/mnt").into_iter().collect();
    let processes = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let others = processes.filter(move |process| {
        fs::read_link(process.join("ns/mnt")).is_ok_and(|space| seen.insert(space))
    });
    // The process may have exited in the meantime.
    others.filter_map(|process| Some(parse(&fs::read(process.join("mountinfo")).ok()?)))
}

/// Whether other mounts depend on directories of the dfs mount that has `device` and is mounted at
/// `path` on the host. These are mounts on its subdirectories, and overlay file systems with a
/// layer in it.
#[must_use]
pub fn has_submounts(mounts: &[Mount], device: (u32, u32), path: &Path) -> bool {
    let dfs_mounts: HashMap<u32, &Mount> = mounts
        .iter()
        .filter(|mount| mount.device == device)
        .map(|mount| (mount.id, mount))
        .collect();
    for (index, mount) in mounts.iter().enumerate() {
        // A mount that covers the whole dfs mount does not depend on any dentry. systemd creates
        // such mounts, for example to hide `/home` from a service.
        if let Some(parent) = dfs_mounts.get(&mount.parent)
            && (parent.path != mount.path || parent.root != Path::new("/"))
        {
            return true;
        }
        if mount.kind != "overlay" {
            continue;
        }
        for layer in mount.options.split([',', '=', ':']).map(Path::new) {
            // A container's mount table may not list the dfs mount that its overlay was created
            // from, so the layer is also compared with the host's `path`.
            if layer.starts_with(path) {
                return true;
            }
            // The options may reach the same files by another path, such as a bind mount.
            if dfs_mounts
                .values()
                .any(|mount| layer.starts_with(&mount.path))
                && resolve(&mounts[..index], layer).is_some_and(|mount| mount.device == device)
            {
                return true;
            }
        }
    }
    false
}

/// Returns the mount that `path` resolves to: the last one with the longest matching mount point.
fn resolve<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    mounts
        .iter()
        .filter(|mount| path.starts_with(&mount.path))
        .max_by_key(|mount| mount.path.as_os_str().len())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: &str = "36 35 98:0 /mnt1 /mnt2 rw,noatime master:1 shared:2 - ext3 /dev/root rw,errors=continue\n\
        612 36 0:55 / /tmp/a\\040b\\134 rw,nosuid - fuse.dfs 127.0.0.1:1 rw,user_id=0\n\
        613 36 0:56 / /x rw - fuse sshfs#h:/ rw\ngarbage\n1 2 - x\n";

    #[test]
    fn parses_mountinfo() {
        let mounts = parse(LINES.as_bytes());
        assert_eq!(mounts.len(), 3);
        assert_eq!(
            (mounts[0].id, mounts[0].parent, mounts[0].device),
            (36, 35, (98, 0))
        );
        assert_eq!(
            (mounts[0].kind.as_str(), mounts[0].options.as_str()),
            ("ext3", "rw,errors=continue")
        );
        assert_eq!(
            (mounts[1].path.as_path(), mounts[1].source.as_str()),
            (Path::new("/tmp/a b\\"), "127.0.0.1:1")
        );
        assert_eq!(
            mounts.iter().map(Mount::is_dfs).collect::<Vec<_>>(),
            [false, true, false]
        );
        assert!(
            read()
                .expect("reads")
                .iter()
                .any(|mount| mount.path == Path::new("/"))
        );
    }

    #[test]
    fn finds_submounts_and_overlays() {
        let ours = Path::new("/tmp/a b\\");
        let has_submounts_with = |line: &str| {
            has_submounts(&parse(format!("{LINES}{line}\n").as_bytes()), (0, 55), ours)
        };
        assert!(!has_submounts_with(""));
        assert!(has_submounts_with(
            "700 612 0:60 / /tmp/a\\040b\\134/data rw - tmpfs none rw"
        ));
        assert!(
            has_submounts_with(
                "700 612 0:55 /sub /tmp/a\\040b\\134/again rw - fuse.dfs 127.0.0.1:1 rw"
            ),
            "a bind mount inside the mount"
        );
        assert!(
            !has_submounts_with("700 612 0:60 / /tmp/a\\040b\\134 rw - tmpfs none rw"),
            "it covers the whole mount"
        );
        assert!(
            !has_submounts_with("700 36 0:55 /sub /elsewhere rw - fuse.dfs 127.0.0.1:1 rw"),
            "a bind mount elsewhere"
        );
        assert!(has_submounts_with(
            "700 36 0:61 / /merged rw - overlay overlay rw,lowerdir=/tmp/a\\040b\\134/low,upperdir=/u"
        ));
        assert!(!has_submounts_with(
            "700 36 0:61 / /merged rw - overlay overlay rw,lowerdir=/x/tmp/a\\040b\\134,upperdir=/u"
        ));
        assert!(!has_submounts_with(
            "700 613 0:61 / /x/y rw - tmpfs none rw"
        ));
        let bound = "700 36 0:55 /sub /elsewhere rw - fuse.dfs 127.0.0.1:1 rw";
        let merged =
            "701 36 0:61 / /merged rw - overlay overlay rw,lowerdir=/elsewhere/low,upperdir=/u";
        assert!(
            has_submounts_with(&format!("{bound}\n{merged}")),
            "a submount must be detected through a bind mount"
        );
        assert!(
            !has_submounts_with(&format!("{merged}\n{bound}")),
            "the overlay predates the bind mount"
        );
        assert!(
            !has_submounts_with(&merged.replace("/elsewhere", "/mnt2")),
            "another file system"
        );
    }

    #[test]
    fn parses_fstab_mount_points() {
        let fstab = b"# /dev/sda9 /old ext4\n\nUUID=1 / ext4 defaults 0 1\nUUID=2\t/disk\\0401/\txfs nofail\n\
            UUID=3 none swap sw 0 0\n  #x /y\nbroken\n";
        assert_eq!(parse_fstab(fstab), [Path::new("/"), Path::new("/disk 1")]);
    }
}
