//! Finds data and holes in units of whole chunks, for `SEEK_DATA` and `SEEK_HOLE` of lseek(2).

/// What to look for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seek {
    /// The next stored byte.
    Data,
    /// The next byte in a hole. The end of the file counts as a hole.
    Hole,
}

/// Finds the next data or hole at or after `offset` in a file of `size` bytes; `is_hole` tells
/// whether a chunk is a hole. `None` if `offset` is not within the file, or if only a hole follows
/// and data is wanted.
pub(crate) fn seek(
    size: u64,
    chunk_size: u64,
    offset: u64,
    whence: Seek,
    is_hole: impl Fn(u64) -> bool,
) -> Option<u64> {
    if offset >= size {
        return None;
    }
    let found = (offset / chunk_size..size.div_ceil(chunk_size))
        .find(|index| is_hole(*index) == (whence == Seek::Hole))
        .map(|index| (index * chunk_size).max(offset));
    match whence {
        Seek::Data => found,
        Seek::Hole => found.or(Some(size)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_and_holes_of_a_sparse_file() {
        // Chunks of 10 bytes: data, hole, hole, data, 5 bytes of data.
        let at = |offset, whence| seek(45, 10, offset, whence, |index| index == 1 || index == 2);
        assert_eq!(at(0, Seek::Data), Some(0));
        assert_eq!(at(7, Seek::Data), Some(7));
        assert_eq!(at(10, Seek::Data), Some(30));
        assert_eq!(at(0, Seek::Hole), Some(10));
        assert_eq!(at(15, Seek::Hole), Some(15));
        assert_eq!(
            at(31, Seek::Hole),
            Some(45),
            "the end of the file counts as a hole"
        );
        assert_eq!(at(45, Seek::Hole), None);
        assert_eq!(at(45, Seek::Data), None);
        assert_eq!(
            seek(20, 10, 3, Seek::Data, |_| true),
            None,
            "a file without data has no data offset"
        );
        assert_eq!(seek(0, 10, 0, Seek::Hole, |_| true), None);
    }
}
