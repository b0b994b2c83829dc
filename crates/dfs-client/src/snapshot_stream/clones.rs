//! Sends a chunk that several files share only once in a snapshot transfer. Later ranges with the
//! same data become clones of the first range.
//!
//! The leader that produces the stream detects clones of files in the base snapshot. It keeps no
//! state between pages, so the clones among new files are detected here. If a chunk has been
//! evicted from the detector's cache, its data is sent again.

use std::{collections::HashMap, num::NonZeroUsize, sync::Arc};

use dfs_proto::v1::{self, stream_range::Content, stream_record::Kind};
use lru::LruCache;

/// The number of shared chunks that are remembered: 1 TiB of full ones.
const CHUNKS_MAX: NonZeroUsize = NonZeroUsize::new(1 << 18).expect("not zero");
/// Files in deeper directories are not remembered, which bounds the memory.
const DEPTH_MAX: usize = 64;
/// A clone adds the path of its source file to the page. Once these paths have added this many
/// bytes of names, the rest of the page is sent as data instead. Each range can have another
/// source, so the paths could otherwise exceed the maximum size of a request.
const SOURCE_NAME_BYTES_MAX: usize = 4 << 20;

/// The names from the top directory to a file, each with [`v1::InodeLocator::in_base`].
type StreamPath = Arc<[(Box<[u8]>, bool)]>;

/// A slice of a chunk that the stream has written to a file.
struct SentSlice {
    file: StreamPath,
    offset: u64,
    slice: v1::ChunkSlice,
}

/// Remembers where the shared chunks of a stream have been written.
pub(super) struct CloneDetector {
    /// By the id of the chunk.
    sent: LruCache<Box<[u8]>, SentSlice>,
}

impl CloneDetector {
    pub(super) fn new() -> Self {
        Self {
            sent: LruCache::sparse(CHUNKS_MAX),
        }
    }

    /// Turns the data that an earlier range has sent into clones. Pages must come in order.
    pub(super) fn replace_repeated_data(&mut self, page: &mut v1::StreamPage) {
        let mut paths: HashMap<u32, Option<StreamPath>> = HashMap::new();
        let mut indexes: HashMap<StreamPath, u32> = HashMap::new();
        let mut source_name_bytes = 0;
        for record in &mut page.records {
            let Some(Kind::Range(range)) = &mut record.kind else {
                continue;
            };
            let (Some(Content::Data(slice)), true) = (range.content, range.is_shared) else {
                continue;
            };
            let chunk = page.chunks.get(slice.chunk as usize);
            let Some(id) = chunk.map(|chunk| &chunk.chunk_id[..]) else {
                continue;
            };
            if source_name_bytes < SOURCE_NAME_BYTES_MAX
                && let Some(sent) = self.sent.get(id)
                && let Some(skipped) = slice.offset.checked_sub(sent.slice.offset)
                && u64::from(skipped) + u64::from(slice.length) <= u64::from(sent.slice.length)
            {
                let inode = indexes.entry(Arc::clone(&sent.file)).or_insert_with(|| {
                    source_name_bytes +=
                        sent.file.iter().map(|(name, _)| name.len()).sum::<usize>();
                    list(&mut page.inodes, &sent.file)
                });
                range.content = Some(Content::Clone(v1::StreamClone {
                    inode: *inode,
                    in_base: false,
                    offset: sent.offset + u64::from(skipped),
                    length: slice.length,
                }));
                range.previous = None;
            } else if let Some(file) = paths
                .entry(range.inode)
                .or_insert_with(|| path_of(&page.inodes, range.inode))
            {
                let sent = SentSlice {
                    file: Arc::clone(file),
                    offset: range.offset,
                    slice,
                };
                self.sent.put(id.into(), sent);
            }
        }
    }
}

fn path_of(inodes: &[v1::InodeLocator], mut index: u32) -> Option<StreamPath> {
    let mut names = Vec::new();
    while index != 0 {
        let locator = inodes
            .get(index as usize - 1)
            .filter(|_| names.len() < DEPTH_MAX)?;
        // A copy, because the name refers to the buffer of the whole page.
        names.push((locator.name[..].into(), locator.in_base));
        index = locator.directory;
    }
    Some(names.into_iter().rev().collect())
}

/// Appends the inodes of `path`, and returns the index of the last.
fn list(inodes: &mut Vec<v1::InodeLocator>, path: &StreamPath) -> u32 {
    path.iter().fold(0, |directory, (name, in_base)| {
        inodes.push(v1::InodeLocator {
            directory,
            name: name.to_vec().into(),
            in_base: *in_base,
        });
        inodes.len() as u32
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    const FILES: u32 = 1000;

    /// A page with one shared chunk for each of [`FILES`] files, which are in a directory with a
    /// long path.
    fn page_of_shared_files() -> v1::StreamPage {
        let mut page = v1::StreamPage::default();
        let path: StreamPath = vec![(vec![b'd'; 255].into(), false); DEPTH_MAX - 1].into();
        let directory = list(&mut page.inodes, &path);
        for number in 0..FILES {
            page.inodes.push(v1::InodeLocator {
                directory,
                name: number.to_string().into(),
                in_base: false,
            });
            page.chunks.push(v1::ChunkRef {
                chunk_id: number.to_string().into(),
                ..v1::ChunkRef::default()
            });
            let range = v1::StreamRange {
                inode: page.inodes.len() as u32,
                content: Some(Content::Data(v1::ChunkSlice {
                    chunk: number,
                    offset: 0,
                    length: 1,
                })),
                is_shared: true,
                ..v1::StreamRange::default()
            };
            let kind = Some(Kind::Range(range));
            page.records.push(v1::StreamRecord { kind });
        }
        page
    }

    #[test]
    fn paths_of_many_sources_do_not_make_a_page_too_large() {
        let mut detector = CloneDetector::new();
        detector.replace_repeated_data(&mut page_of_shared_files());
        let mut page = page_of_shared_files();
        detector.replace_repeated_data(&mut page);
        let bytes = page.encoded_len();
        let expected = SOURCE_NAME_BYTES_MAX..2 * SOURCE_NAME_BYTES_MAX;
        assert!(expected.contains(&bytes), "{bytes}");
    }
}
