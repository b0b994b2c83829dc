//! The kernel's table of mounts. Reading it does not access any mount: a stat on one that hangs would hang too.

use std::{
    collections::{HashMap, HashSet},
    ffi::OsString,
    fs, io,
    os::unix::ffi::OsStringExt as _,
    path::{Path, PathBuf},
};

/// Where the kernel lists the mounts that this process sees.
pub const TABLE: &str = "/proc/self/mountinfo";
/// Where the administrator lists the file systems that belong to the machine.
const FSTAB: &str = "/etc/fstab";
/// File system type of dfs.
pub const DFS: &str = "fuse.dfs";

/// A line of the table, as described in proc_pid_mountinfo(5).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mount {
    /// Number of the mount.
    pub id: u32,
    /// Number of the mount that it lies on.
    pub parent: u32,
    /// Major and minor number of its device.
    pub device: (u32, u32),
    /// The directory of the file system that is mounted; `/` for all of it.
    pub root: PathBuf,
    /// Where it is mounted.
    pub path: PathBuf,
    /// File system type.
    pub kind: String,
    /// What is mounted.
    pub source: String,
    /// Options of the file system.
    pub options: String,
}

impl Mount {
    /// Whether it is a dfs mount.
    #[must_use]
    pub fn is_dfs(&self) -> bool {
        self.kind == DFS || (self.kind.starts_with("fuse") && self.source.starts_with("dfs"))
    }
}

/// All mounts, in the order in which they were made. Mounts that are hidden by others are included.
///
/// # Errors
/// The table cannot be read.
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
    let rest = words.iter().skip(6).position(|word| *word == b"-")? + 7;
    Some(Mount {
        id: text(0)?.parse().ok()?,
        parent: text(1)?.parse().ok()?,
        device: (major?, minor?),
        root: PathBuf::from(OsString::from_vec(unescape(words.get(3)?))),
        path: PathBuf::from(OsString::from_vec(unescape(words.get(4)?))),
        kind: text(rest)?.into_owned(),
        source: String::from_utf8_lossy(&unescape(words.get(rest + 1)?)).into_owned(),
        options: String::from_utf8_lossy(&unescape(words.get(rest + 2).unwrap_or(&&b""[..])))
            .into_owned(),
    })
}

/// Where the file systems in `/etc/fstab` belong, mounted or not. None if there is no such file.
#[must_use]
pub fn planned() -> Vec<PathBuf> {
    parse_plan(&fs::read(FSTAB).unwrap_or_default())
}

fn parse_plan(fstab: &[u8]) -> Vec<PathBuf> {
    let place = |line: &[u8]| {
        let mut words = line
            .split(u8::is_ascii_whitespace)
            .filter(|word| !word.is_empty());
        words.next().filter(|source| !source.starts_with(b"#"))?;
        Some(PathBuf::from(OsString::from_vec(unescape(words.next()?))))
    };
    // Swap space has no place.
    fstab
        .split(|b| *b == b'\n')
        .filter_map(place)
        .filter(|place| place.is_absolute())
        .collect()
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

/// The mounts that other processes see, for example in containers: one table for each mount namespace that this process
/// may inspect.
pub fn of_others() -> impl Iterator<Item = Vec<Mount>> {
    let mut seen: HashSet<PathBuf> = fs::read_link("/proc/self/ns/mnt").into_iter().collect();
    let processes = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let others = processes.filter(move |process| {
        fs::read_link(process.join("ns/mnt")).is_ok_and(|space| seen.insert(space))
    });
    // A process may have ended meanwhile.
    others.filter_map(|process| Some(parse(&fs::read(process.join("mountinfo")).ok()?)))
}

/// Whether other mounts depend on directories of the dfs mount with this device, which is mounted at `path` on this
/// machine: they lie in it, or are an overlay of it.
#[must_use]
pub fn is_built_on(mounts: &[Mount], device: (u32, u32), path: &Path) -> bool {
    let ours: HashMap<u32, &Mount> = mounts
        .iter()
        .filter(|mount| mount.device == device)
        .map(|mount| (mount.id, mount))
        .collect();
    // A mount that covers all of it depends on no name. A service that must not see `/home` has such a mount there.
    let is_inside = |mount: &Mount| {
        let below = ours.get(&mount.parent);
        below.is_some_and(|below| below.path != mount.path || below.root != Path::new("/"))
    };
    // The options may name another path to the same files, for example that of a bind mount. Of the mounts that were there
    // `before`, the last one with the longest path is the one that this path leads to.
    let leads_to_us = |part: &Path, before: &[Mount]| {
        let above = || before.iter().filter(|mount| part.starts_with(&mount.path));
        ours.values().any(|mount| part.starts_with(&mount.path))
            && above()
                .max_by_key(|mount| mount.path.as_os_str().len())
                .is_some_and(|mount| mount.device == device)
    };
    let is_overlay = |at: usize, mount: &Mount| {
        // The table of a container may lack the mount that its overlay was made from.
        let is_part = |part: &Path| part.starts_with(path) || leads_to_us(part, &mounts[..at]);
        mount.kind == "overlay"
            && mount
                .options
                .split([',', '=', ':'])
                .any(|part| is_part(Path::new(part)))
    };
    mounts
        .iter()
        .enumerate()
        .any(|(at, mount)| is_inside(mount) || is_overlay(at, mount))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: &str = "36 35 98:0 /mnt1 /mnt2 rw,noatime master:1 shared:2 - ext3 /dev/root rw,errors=continue\n\
        612 36 0:55 / /tmp/a\\040b\\134 rw,nosuid - fuse.dfs 127.0.0.1:1 rw,user_id=0\n\
        613 36 0:56 / /x rw - fuse sshfs#h:/ rw\ngarbage\n1 2 - x\n";

    #[test]
    fn lines_of_the_table() {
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
    fn what_depends_on_a_mount_is_found() {
        let ours = Path::new("/tmp/a b\\");
        let with =
            |line: &str| is_built_on(&parse(format!("{LINES}{line}\n").as_bytes()), (0, 55), ours);
        assert!(!with(""));
        assert!(with(
            "700 612 0:60 / /tmp/a\\040b\\134/data rw - tmpfs none rw"
        ));
        assert!(
            with("700 612 0:55 /sub /tmp/a\\040b\\134/again rw - fuse.dfs 127.0.0.1:1 rw"),
            "a bind mount in itself"
        );
        assert!(
            !with("700 612 0:60 / /tmp/a\\040b\\134 rw - tmpfs none rw"),
            "it covers the whole mount"
        );
        assert!(
            !with("700 36 0:55 /sub /elsewhere rw - fuse.dfs 127.0.0.1:1 rw"),
            "a bind mount elsewhere"
        );
        assert!(with(
            "700 36 0:61 / /merged rw - overlay overlay rw,lowerdir=/tmp/a\\040b\\134/low,upperdir=/u"
        ));
        assert!(!with(
            "700 36 0:61 / /merged rw - overlay overlay rw,lowerdir=/x/tmp/a\\040b\\134,upperdir=/u"
        ));
        assert!(!with("700 613 0:61 / /x/y rw - tmpfs none rw"));
        let bound = "700 36 0:55 /sub /elsewhere rw - fuse.dfs 127.0.0.1:1 rw";
        let merged =
            "701 36 0:61 / /merged rw - overlay overlay rw,lowerdir=/elsewhere/low,upperdir=/u";
        assert!(with(&format!("{bound}\n{merged}")), "through a bind mount");
        assert!(!with(&format!("{merged}\n{bound}")), "it was there before");
        assert!(
            !with(&merged.replace("/elsewhere", "/mnt2")),
            "another file system"
        );
    }

    #[test]
    fn the_plan_has_a_place_for_each_file_system() {
        let fstab = b"# /dev/sda9 /old ext4\n\nUUID=1 / ext4 defaults 0 1\nUUID=2\t/disk\\0401/\txfs nofail\n\
            UUID=3 none swap sw 0 0\n  #x /y\nbroken\n";
        assert_eq!(parse_plan(fstab), [Path::new("/"), Path::new("/disk 1")]);
    }
}
