//! `SEEK_DATA` and `SEEK_HOLE` in whole blocks. The cluster tracks holes to the byte; a mount
//! reports a block as data if any of its bytes is data.

use dfs_client::{ClusterFile, Error, Seek};
use dfs_types::layout::FILE_BLOCK_BYTES;

/// Returns the first offset at or after `offset` whose block is of the kind `target`. The end of
/// the file counts as a hole. Returns `None` if there is none, or if `offset` is beyond the file.
pub(crate) async fn seek(
    file: &ClusterFile,
    offset: u64,
    target: Seek,
) -> Result<Option<u64>, Error> {
    if offset >= file.size() {
        return Ok(None);
    }
    let from = block_start(offset);
    let found = match target {
        Seek::Data => file.seek(from, Seek::Data).await?.map(block_start),
        Seek::Hole => next_empty_block(file, from).await?,
    };
    Ok(found.map(|found| found.max(offset)))
}

async fn next_empty_block(file: &ClusterFile, mut from: u64) -> Result<Option<u64>, Error> {
    while let Some(hole) = file.seek(from, Seek::Hole).await? {
        let block = hole.next_multiple_of(FILE_BLOCK_BYTES);
        match file.seek(block, Seek::Data).await? {
            Some(data) if block_start(data) == block => from = data,
            Some(_) | None => return Ok(Some(block.min(file.size()))),
        }
    }
    Ok(None)
}

fn block_start(offset: u64) -> u64 {
    offset - offset % FILE_BLOCK_BYTES
}
