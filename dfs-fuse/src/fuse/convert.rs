//! Conversions between dfs types and FUSE types.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dfs_client::StatFs;
use dfs_common::{Attr, FileKind, SetTime};
use dfs_vfs::{CacheMode, ListingCacheMode, OpenReply};
use fuser::{FileAttr, FileType, FopenFlags, INodeNo, ReplyStatfs, TimeOrNow};

/// Preferred I/O size reported by stat(2), bytes. `cp` uses this size anyway, and it makes stdio
/// buffers large enough that line-by-line writers do not send a request per 4 KiB.
const BLOCK_BYTES: u32 = 128 << 10;
/// Block size reported by statfs(2), bytes.
const SPACE_UNIT_BYTES: u64 = 4096;
/// Free inode count reported by statfs(2). There is no limit, but some applications stop at 0.
const INODES_FREE: u64 = 1 << 32;

pub(super) fn kind(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

/// Decodes the file type in a mknod(2) mode; `None` if it is unknown.
pub(super) fn node_kind(mode: u32) -> Option<FileKind> {
    match mode & libc::S_IFMT {
        libc::S_IFREG | 0 => Some(FileKind::File),
        libc::S_IFIFO => Some(FileKind::Fifo),
        libc::S_IFSOCK => Some(FileKind::Socket),
        libc::S_IFCHR => Some(FileKind::CharDevice),
        libc::S_IFBLK => Some(FileKind::BlockDevice),
        _ => None,
    }
}

fn system_time(ns: i64) -> SystemTime {
    let distance = Duration::from_nanos(ns.unsigned_abs());
    if ns < 0 {
        UNIX_EPOCH - distance
    } else {
        UNIX_EPOCH + distance
    }
}

/// Decodes a timestamp set by an application.
///
/// The kernel sends -1.5 s as -2 s + 0.5 s. fuser 0.18.0 turns this into 2.5 s before the epoch (a
/// known gap in `system_time_from_time`), which is corrected here.
pub(super) fn set_time(time: TimeOrNow) -> SetTime {
    let nanoseconds = |distance: Duration| i64::try_from(distance.as_nanos()).unwrap_or(i64::MAX);
    match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(time) => SetTime::At(match time.duration_since(UNIX_EPOCH) {
            Ok(after) => nanoseconds(after),
            Err(before) => {
                let distance = before.duration();
                let part = i64::from(distance.subsec_nanos());
                part - nanoseconds(Duration::from_secs(distance.as_secs()))
            }
        }),
    }
}

pub(super) fn attr(attr: &Attr) -> FileAttr {
    FileAttr {
        ino: INodeNo(attr.ino.0),
        size: attr.size,
        blocks: if attr.kind == FileKind::File {
            attr.size.div_ceil(512)
        } else {
            0
        },
        atime: system_time(attr.atime_ns),
        mtime: system_time(attr.mtime_ns),
        ctime: system_time(attr.ctime_ns),
        crtime: UNIX_EPOCH,
        kind: kind(attr.kind),
        perm: u16::try_from(attr.mode & 0o7777).expect("twelve bits"),
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

/// Attributes of a negative entry. The kernel only checks that the inode number is 0.
pub(super) fn negative_attr() -> FileAttr {
    FileAttr {
        ino: INodeNo(0),
        size: 0,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: FileType::RegularFile,
        perm: 0,
        nlink: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

/// Open flags that select the page cache mode and whether the kernel sends FLUSH.
pub(super) fn fopen_flags(opened: OpenReply) -> FopenFlags {
    let pages = match opened.caching {
        CacheMode::Keep => FopenFlags::FOPEN_KEEP_CACHE,
        CacheMode::Fresh => FopenFlags::empty(),
        CacheMode::Bypass => FopenFlags::FOPEN_DIRECT_IO,
    };
    if opened.wants_flush {
        pages
    } else {
        pages | FopenFlags::FOPEN_NOFLUSH
    }
}

/// Open flags that select the readdir cache mode.
pub(super) fn listing_flags(listing: ListingCacheMode) -> FopenFlags {
    match listing {
        ListingCacheMode::Keep => FopenFlags::FOPEN_CACHE_DIR | FopenFlags::FOPEN_KEEP_CACHE,
        ListingCacheMode::Fresh => FopenFlags::FOPEN_CACHE_DIR,
        // Without FOPEN_CACHE_DIR the kernel neither reads nor fills the cache. FOPEN_KEEP_CACHE
        // only stops it from dropping a listing that other handles use.
        ListingCacheMode::Bypass => FopenFlags::FOPEN_KEEP_CACHE,
    }
}

/// Replies with usable space: raw space divided by the replication factor.
pub(super) fn reply_statfs(space: &StatFs, reply: ReplyStatfs) {
    let replicas = u64::from(space.replication.max(1));
    let units = |bytes: u64| bytes / replicas / SPACE_UNIT_BYTES;
    let unit = u32::try_from(SPACE_UNIT_BYTES).expect("small");
    let free = units(space.capacity_bytes.saturating_sub(space.used_bytes));
    let available = units(space.available_bytes).min(free);
    let inodes = space.inodes.saturating_add(INODES_FREE);
    reply.statfs(
        units(space.capacity_bytes),
        free,
        available,
        inodes,
        INODES_FREE,
        unit,
        255,
        unit,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_after_the_epoch_round_trip() {
        for ns in [0, 1, 1_700_000_000_123_456_789, i64::MAX] {
            assert_eq!(
                set_time(TimeOrNow::SpecificTime(system_time(ns))),
                SetTime::At(ns)
            );
        }
    }

    #[test]
    fn times_before_the_epoch_are_corrected() {
        // This is how fuser passes -2 s + 0.5 s.
        let wrong = UNIX_EPOCH - Duration::new(2, 500_000_000);
        assert_eq!(
            set_time(TimeOrNow::SpecificTime(wrong)),
            SetTime::At(-1_500_000_000)
        );
        let whole = UNIX_EPOCH - Duration::new(7, 0);
        assert_eq!(
            set_time(TimeOrNow::SpecificTime(whole)),
            SetTime::At(-7_000_000_000)
        );
        let far = UNIX_EPOCH - Duration::new(u64::MAX >> 1, 0);
        assert_eq!(
            set_time(TimeOrNow::SpecificTime(far)),
            SetTime::At(-i64::MAX)
        );
    }

    #[test]
    fn mknod_modes_are_decoded() {
        assert_eq!(node_kind(libc::S_IFREG | 0o644), Some(FileKind::File));
        assert_eq!(node_kind(0o644), Some(FileKind::File));
        assert_eq!(node_kind(libc::S_IFIFO), Some(FileKind::Fifo));
        assert_eq!(node_kind(libc::S_IFDIR), None);
    }
}
