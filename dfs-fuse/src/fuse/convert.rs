//! Conversions between dfs types and FUSE types.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dfs_types::{Attr, FileKind, SetTime, Timestamp, layout::FILE_BLOCK_BYTES, lock::LockMode};
use dfs_vfs::{CacheMode, Caller, FileSystem, FileSystemSpace, OpenReply, SetIdDecision};
use fuser::{
    FileAttr, FileType, FopenFlags, INodeNo, LockType, Mode, ReplyStatfs, Request, StatxAttr,
    TimeOrNow,
};

/// Block size reported by statfs(2), bytes.
const SPACE_UNIT_BYTES: u64 = 4096;

/// The process that sent a request.
pub(super) fn caller(req: &Request) -> Caller {
    // The uid and gid are missing only on idmapped mounts, which this server does not enable.
    Caller {
        uid: req.uid().unwrap_or(u32::MAX),
        gid: req.gid().unwrap_or(u32::MAX),
        pid: req.pid(),
        umask: 0,
        set_id: SetIdDecision::Unknown,
    }
}

/// The caller of a request that creates an inode.
pub(super) fn creator(req: &Request, umask: Mode) -> Caller {
    Caller {
        umask: mode(umask),
        ..caller(req)
    }
}

/// The permission bits, with the set-id and sticky bits.
pub(super) fn mode(mode: Mode) -> u32 {
    mode.bits().into()
}

/// Decodes the `l_type` of fcntl(2). The mode of an unlock request is irrelevant.
pub(super) fn lock_mode(lock_type: LockType) -> LockMode {
    if lock_type == LockType::Write {
        LockMode::Exclusive
    } else {
        LockMode::Shared
    }
}

/// Encodes the `l_type` of fcntl(2).
pub(super) fn lock_type(mode: LockMode) -> LockType {
    match mode {
        LockMode::Shared => LockType::Read,
        LockMode::Exclusive => LockType::Write,
    }
}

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

/// Decodes the file type of a mknod(2) request; `None` if mknod(2) cannot create that type.
pub(super) fn node_kind(kind: FileType) -> Option<FileKind> {
    match kind {
        FileType::RegularFile => Some(FileKind::File),
        FileType::NamedPipe => Some(FileKind::Fifo),
        FileType::Socket => Some(FileKind::Socket),
        FileType::CharDevice => Some(FileKind::CharDevice),
        FileType::BlockDevice => Some(FileKind::BlockDevice),
        FileType::Directory | FileType::Symlink => None,
    }
}

/// Converts without loss: on Linux, `SystemTime` has the range of a `timespec`.
fn system_time(time: Timestamp) -> SystemTime {
    let seconds = Duration::from_secs(time.seconds().unsigned_abs());
    let whole = if time.seconds() < 0 {
        UNIX_EPOCH - seconds
    } else {
        UNIX_EPOCH + seconds
    };
    whole + Duration::from_nanos(time.nanos().into())
}

/// The inverse of [`system_time`].
fn timestamp(time: SystemTime) -> Timestamp {
    const NANOS_PER_SECOND: i128 = 1_000_000_000;
    let nanos = match time.duration_since(UNIX_EPOCH) {
        Ok(after) => after.as_nanos().cast_signed(),
        Err(before) => -before.duration().as_nanos().cast_signed(),
    };
    let seconds = i64::try_from(nanos.div_euclid(NANOS_PER_SECOND)).expect("a timespec");
    let nanos = u32::try_from(nanos.rem_euclid(NANOS_PER_SECOND)).expect("less than a second");
    Timestamp::new(seconds, nanos).expect("less than a second")
}

/// Decodes a timestamp set by an application.
pub(super) fn set_time(time: TimeOrNow) -> SetTime {
    match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(time) => SetTime::At(timestamp(time)),
    }
}

/// Attributes for statx(2), which also reports the birth time.
pub(super) fn statx_attr(fs: &FileSystem, inode: &Attr) -> StatxAttr {
    StatxAttr {
        btime: Some(system_time(inode.btime)),
        ..attr(fs, inode).into()
    }
}

pub(super) fn attr(fs: &FileSystem, attr: &Attr) -> FileAttr {
    FileAttr {
        ino: INodeNo(fs.numbering().number(attr.ino)),
        size: attr.size,
        blocks: attr.allocated_blocks * (FILE_BLOCK_BYTES / 512),
        atime: system_time(attr.atime),
        mtime: system_time(attr.mtime),
        ctime: system_time(attr.ctime),
        crtime: system_time(attr.btime),
        kind: kind(attr.kind),
        perm: u16::try_from(attr.mode & 0o7777).expect("twelve bits"),
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: fs.io_block_bytes(attr),
        flags: 0,
    }
}

/// Open flags that select the page cache mode and whether the kernel sends FLUSH.
pub(super) fn fopen_flags(opened: OpenReply, features: fuser::InitFlags) -> FopenFlags {
    let pages = match opened.caching {
        CacheMode::Keep => FopenFlags::FOPEN_KEEP_CACHE,
        CacheMode::Drop => FopenFlags::empty(),
    };
    // Only FLUSH reports that a process has closed a descriptor, which ends its record locks.
    if opened.needs_flush || features.contains(fuser::InitFlags::FUSE_POSIX_LOCKS) {
        pages
    } else {
        pages | FopenFlags::FOPEN_NOFLUSH
    }
}

/// Replies with the space in whole blocks.
pub(super) fn reply_statfs(space: &FileSystemSpace, reply: ReplyStatfs) {
    let unit = u32::try_from(SPACE_UNIT_BYTES).expect("small");
    reply.statfs(
        space.total_bytes / SPACE_UNIT_BYTES,
        space.free_bytes / SPACE_UNIT_BYTES,
        space.available_bytes / SPACE_UNIT_BYTES,
        space.total_inodes,
        space.free_inodes,
        unit,
        255,
        unit,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_round_trip_over_the_whole_range() {
        for seconds in [i64::MIN, -2, -1, 0, 10_413_792_000, i64::MAX] {
            for nanos in [0, 1, 999_999_999] {
                let time = Timestamp::new(seconds, nanos).expect("valid");
                assert_eq!(timestamp(system_time(time)), time);
            }
        }
    }

    #[test]
    fn nanoseconds_count_forward_before_the_epoch() {
        let time = Timestamp::new(-2, 500_000_000).expect("valid");
        assert_eq!(system_time(time), UNIX_EPOCH - Duration::from_millis(1500));
    }

    #[test]
    fn mknod_types_are_decoded() {
        assert_eq!(node_kind(FileType::RegularFile), Some(FileKind::File));
        assert_eq!(node_kind(FileType::NamedPipe), Some(FileKind::Fifo));
        assert_eq!(node_kind(FileType::Directory), None);
    }
}
