//! The number with which inodes and directory entries store a [`FileKind`].

use dfs_types::FileKind;

/// The position of a kind is its stored number.
const STORED_KINDS: [FileKind; 7] = [
    FileKind::File,
    FileKind::Directory,
    FileKind::Symlink,
    FileKind::Fifo,
    FileKind::Socket,
    FileKind::CharDevice,
    FileKind::BlockDevice,
];

pub(super) fn encode_kind(kind: FileKind) -> u32 {
    let position = STORED_KINDS.iter().position(|stored| *stored == kind);
    position.expect("all kinds are listed") as u32
}

pub(super) fn decode_kind(stored: u32) -> Option<FileKind> {
    STORED_KINDS.get(stored as usize).copied()
}
