//! Packs the data of one page of a snapshot stream into chunks for the receiving cluster. Blocks
//! that are unchanged from the previous snapshot are left out.

use bytes::Bytes;
use dfs_proto::v1::{self, stream_range::Content, stream_record::Kind};
use dfs_types::checksum::BLOCK_BYTES;

/// Builds the records and the chunks of one page. A chunk has the data of one file, so that
/// deleting the file frees it.
pub(super) struct PagePacker {
    chunk_bytes_max: usize,
    records: Vec<v1::StreamRecord>,
    chunks: Vec<OpenChunk>,
}

struct OpenChunk {
    inode: u32,
    pieces: Vec<Bytes>,
    len: usize,
}

impl PagePacker {
    pub(super) fn new(chunk_bytes_max: usize) -> Self {
        Self {
            chunk_bytes_max,
            records: Vec::new(),
            chunks: Vec::new(),
        }
    }

    /// Adds a record that has no data.
    pub(super) fn add_record(&mut self, record: v1::StreamRecord) {
        self.records.push(record);
    }

    /// Adds the blocks of `data` that differ from `previous`, which has the same length.
    pub(super) fn add_data(
        &mut self,
        inode: u32,
        offset: u64,
        data: &Bytes,
        previous: Option<&[u8]>,
    ) {
        let mut changed_from = 0;
        if let Some(previous) = previous {
            let blocks = data.chunks(BLOCK_BYTES).zip(previous.chunks(BLOCK_BYTES));
            for (index, (block, old)) in blocks.enumerate() {
                if block == old {
                    let start = index * BLOCK_BYTES;
                    self.append(
                        inode,
                        offset + changed_from as u64,
                        data.slice(changed_from..start),
                    );
                    changed_from = start + block.len();
                }
            }
        }
        self.append(
            inode,
            offset + changed_from as u64,
            data.slice(changed_from..),
        );
    }

    /// Adds a range whose data cannot be read.
    pub(super) fn add_lost(&mut self, inode: u32, offset: u64, length: u32) {
        let length_max = self.chunk_bytes_max as u32;
        for start in (0..length).step_by(self.chunk_bytes_max) {
            let content = Content::LostBytes(length_max.min(length - start));
            let record = range_record(inode, offset + u64::from(start), content);
            self.records.push(record);
        }
    }

    fn append(&mut self, inode: u32, mut offset: u64, mut data: Bytes) {
        while !data.is_empty() {
            let piece = data.split_to(data.len().min(self.chunk_bytes_max));
            let fits = |chunk: &OpenChunk| {
                chunk.inode == inode && chunk.len + piece.len() <= self.chunk_bytes_max
            };
            if !self.chunks.last().is_some_and(fits) {
                self.chunks.push(OpenChunk {
                    inode,
                    pieces: Vec::new(),
                    len: 0,
                });
            }
            let index = self.chunks.len() - 1;
            let chunk = &mut self.chunks[index];
            // A chunk is shorter than 4 GiB, and a page has far fewer chunks.
            let slice = v1::ChunkSlice {
                chunk: index as u32,
                offset: chunk.len as u32,
                length: piece.len() as u32,
            };
            self.records
                .push(range_record(inode, offset, Content::Data(slice)));
            offset += piece.len() as u64;
            chunk.len += piece.len();
            chunk.pieces.push(piece);
        }
    }

    pub(super) fn finish(self) -> (Vec<v1::StreamRecord>, Vec<Bytes>) {
        let chunks = self
            .chunks
            .into_iter()
            .map(|chunk| match &chunk.pieces[..] {
                [whole] => whole.clone(),
                pieces => pieces.concat().into(),
            });
        (self.records, chunks.collect())
    }
}

fn range_record(inode: u32, offset: u64, content: Content) -> v1::StreamRecord {
    let range = v1::StreamRange {
        inode,
        offset,
        content: Some(content),
        ..v1::StreamRange::default()
    };
    v1::StreamRecord {
        kind: Some(Kind::Range(range)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn records_turn_the_previous_bytes_into_the_new_ones(
            len in 1..5 * BLOCK_BYTES,
            changes in prop::collection::vec(any::<prop::sample::Index>(), 0..4),
            chunk_bytes_max in 1000..3 * BLOCK_BYTES,
        ) {
            let mut file = vec![0; len];
            let mut data = file.clone();
            for change in &changes {
                data[change.index(len)] = 1;
            }
            let mut packer = PagePacker::new(chunk_bytes_max);
            packer.add_data(1, 0, &data.clone().into(), Some(&file));
            let (records, chunks) = packer.finish();
            for record in records {
                let Some(Kind::Range(v1::StreamRange { offset, content: Some(Content::Data(slice)), .. })) =
                    record.kind
                else {
                    panic!("{record:?}")
                };
                let bytes = &chunks[slice.chunk as usize][slice.offset as usize..][..slice.length as usize];
                file[offset as usize..][..bytes.len()].copy_from_slice(bytes);
            }
            prop_assert_eq!(file, data);
            prop_assert!(chunks.iter().all(|chunk| chunk.len() <= chunk_bytes_max));
            prop_assert!(chunks.iter().map(Bytes::len).sum::<usize>() <= changes.len() * BLOCK_BYTES);
        }
    }
}
