//! GetChunk: sends a chunk or a range of it.
//!
//! The range is widened to whole 64 KiB blocks, so that the reader can check it with the block checksums in the header.
//! A small range is read by one call of the engine and sent as one message. A larger one is read a few messages ahead
//! of the network.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use dfs_common::{ChunkId, ErrorCode, checksum::BLOCK_BYTES};
use dfs_proto::{
    status::RpcError,
    stream::{self, Closed, MESSAGE_BYTES, MessageReader, Sender},
    v1::{GetChunkHeader, GetChunkRequest},
};
use http::Response;
use tokio::time::{sleep, timeout};
use tonic::body::Body;

use super::check;
use crate::{
    budget::{Budget, Grant, Lent},
    buffers::Held,
    engine::{ChunkEngine as _, ChunkFacts, EngineError, StoredChunk},
    node::Node,
};

/// Ranges up to this many bytes are read at once.
const SMALL_BYTES: u32 = 128 << 10;
/// Most body frames between the disk and the network. A message has two, so four messages are read ahead.
const FRAMES: usize = 8;
/// A reader that accepts nothing for this many times the stall limit is given up. This is longer than for writers,
/// because a reader may be waiting for its own consumer.
const READER_PATIENCE: u32 = 6;
/// How long a stream without any message in flight waits for memory before it goes on with a block of its own.
const MEMORY_WAIT: Duration = Duration::from_millis(20);

pub(super) async fn get_chunk(node: Arc<Node>, body: Body) -> Response<Body> {
    match handle(&node, body).await {
        Ok(body) => stream::response(body),
        Err(error) => stream::error_response(error),
    }
}

async fn handle(node: &Arc<Node>, body: Body) -> Result<Body, RpcError> {
    let mut reader = MessageReader::new(body);
    let request = timeout(
        node.limits.stall,
        stream::read_message::<GetChunkRequest>(&mut reader),
    )
    .await
    .map_err(|_| RpcError::new(ErrorCode::TimedOut, "the request did not come"))??
    .ok_or_else(|| RpcError::new(ErrorCode::InvalidArgument, "an empty request"))?;
    check::addressee(node, &request.cluster_id, request.node_id)?;
    let id = check::chunk_id(&request.chunk_id)?;
    let opened = {
        let reading = node.clone();
        node.pool
            .run(move || open_and_read_small(&reading, id, request.offset, request.length))
            .await?
    };
    let (mut sender, body) = stream::body(FRAMES);
    let (chunk, range) = match opened.map_err(|error| failed(node, id, error))? {
        Opened::Large(chunk, range) => (chunk, range),
        Opened::Small(header, data) => {
            node.counters
                .bytes_read
                .fetch_add(data.len() as u64, Ordering::Relaxed);
            let sent = async {
                sender.send(Some(&header), data).await?;
                sender.finish().await
            };
            // The body accepts these few frames without waiting, and nobody can have closed it yet.
            let _: Result<(), Closed> = sent.await;
            return Ok(body);
        }
    };
    let header = range.header(chunk.facts());
    let task_node = node.clone();
    node.tasks.spawn(async move {
        let _mark = task_node.stream_mark();
        if let Err(error) = send_range(&task_node, chunk, range, header, &mut sender).await {
            match error {
                Sending::Closed => {}
                Sending::Failed(error) => {
                    let _ = sender.fail(error).await;
                }
            }
            return;
        }
        let _ = sender.finish().await;
    });
    Ok(body)
}

fn failed(node: &Node, id: ChunkId, error: EngineError) -> RpcError {
    let error = node.wire_error(error);
    node.note_bad_copy(id, &error);
    error
}

/// A range of a chunk that consists of whole blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Range {
    offset: u32,
    length: u32,
}

impl Range {
    /// Widens the requested range; `length` 0 means to the end.
    fn widened(facts: &ChunkFacts, offset: u32, length: u32) -> Result<Self, EngineError> {
        let block = BLOCK_BYTES as u64;
        let end = if length == 0 {
            u64::from(facts.length)
        } else {
            u64::from(offset) + u64::from(length)
        };
        if offset >= facts.length || end > u64::from(facts.length) {
            return Err(EngineError::Length {
                id: facts.id,
                expected: end,
                found: facts.length.into(),
            });
        }
        let start = u64::from(offset) / block * block;
        let end = end.next_multiple_of(block).min(facts.length.into());
        let narrow = |number: u64| u32::try_from(number).expect("at most the chunk's length");
        Ok(Self {
            offset: narrow(start),
            length: narrow(end - start),
        })
    }

    fn header(self, facts: &ChunkFacts) -> GetChunkHeader {
        let first = self.offset as usize / BLOCK_BYTES;
        let blocks = (self.length as usize).div_ceil(BLOCK_BYTES);
        GetChunkHeader {
            chunk_length: facts.length,
            offset: self.offset,
            length: self.length,
            sha256: Bytes::copy_from_slice(&facts.sha256),
            block_crc32c: facts.block_crcs[first..first + blocks].to_vec(),
        }
    }
}

enum Opened {
    Large(Arc<dyn StoredChunk>, Range),
    /// Already read. The chunk is closed, because only the disk pool does that without another change of threads.
    Small(GetChunkHeader, Bytes),
}

/// Opens a chunk. A small range is read at once if there is memory for it, or else it is treated like a large one.
fn open_and_read_small(
    node: &Node,
    id: ChunkId,
    offset: u32,
    length: u32,
) -> Result<Opened, EngineError> {
    let chunk = node.disks.open(id)?;
    let range = Range::widened(chunk.facts(), offset, length)?;
    let wanted = Some(range.length).filter(|length| *length <= SMALL_BYTES);
    let Some(grant) = wanted.and_then(|length| node.budgets.reads.try_take(length as usize)) else {
        return Ok(Opened::Large(chunk, range));
    };
    let held = Held {
        grant: Some(grant),
        stream: Arc::default(),
    };
    let mut buffer = node.buffers.take(range.length as usize, held);
    read(
        chunk.as_ref(),
        range.offset,
        buffer.as_mut_slice(),
        node.limits.verify_reads,
    )?;
    Ok(Opened::Small(range.header(chunk.facts()), buffer.freeze()))
}

fn read(
    chunk: &dyn StoredChunk,
    offset: u32,
    buffer: &mut [u8],
    verify: bool,
) -> Result<(), EngineError> {
    chunk.read_at(buffer, offset)?;
    if verify {
        let facts = chunk.facts();
        facts
            .check_blocks(offset, buffer)
            .map_err(|mismatch| EngineError::Corrupt {
                id: facts.id,
                reason: mismatch.to_string(),
            })?;
    }
    Ok(())
}

enum Sending {
    Closed,
    Failed(RpcError),
}

async fn send_range(
    node: &Arc<Node>,
    chunk: Arc<dyn StoredChunk>,
    range: Range,
    header: GetChunkHeader,
    sender: &mut Sender,
) -> Result<(), Sending> {
    let mut header = Some(header);
    let mut memory = Memory::new(&node.budgets.reads);
    let patience = node.limits.stall * READER_PATIENCE;
    let mut offset = range.offset;
    let end = range.offset + range.length;
    let verify = node.limits.verify_reads;
    while offset < end {
        let wanted = (end - offset).min(MESSAGE_BYTES as u32);
        let (length, held) = memory
            .take(wanted, patience)
            .await
            .map_err(Sending::Failed)?;
        let lent = held.grant.as_ref().map(Grant::lent);
        let mut buffer = node.buffers.take(length as usize, held);
        let part = chunk.clone();
        let filled = node.pool.run(move || {
            read(part.as_ref(), offset, buffer.as_mut_slice(), verify).map(|()| buffer)
        });
        let buffer = filled
            .await
            .map_err(|error| {
                lent.iter().for_each(Lent::reclaim);
                Sending::Failed(error)
            })?
            .map_err(|error| Sending::Failed(failed(node, chunk.facts().id, error)))?;
        match timeout(
            patience,
            sender.send(header.take().as_ref(), buffer.freeze()),
        )
        .await
        {
            Ok(Ok(())) => {}
            Ok(Err(Closed)) => return Err(Sending::Closed),
            Err(_) => {
                let message = format!("the reader took nothing for {patience:?}");
                return Err(Sending::Failed(RpcError::new(ErrorCode::TimedOut, message)));
            }
        }
        node.counters
            .bytes_read
            .fetch_add(length.into(), Ordering::Relaxed);
        offset += length;
    }
    Ok(())
}

/// Memory for the messages of one stream.
struct Memory<'a> {
    shared: &'a Budget,
    /// One block that no other stream can take, because readers that stand still must not stop the others. It is used
    /// when there is no other memory and nothing is in flight.
    own: Budget,
    /// A request for shared memory that was not met before the last message. It keeps its place in line, so that the
    /// stream does not go on with single blocks.
    waiting: Option<Pin<Box<dyn Future<Output = Grant> + Send + 'a>>>,
    /// Held by every message in flight.
    mark: Arc<()>,
}

impl<'a> Memory<'a> {
    fn new(shared: &'a Budget) -> Self {
        Self {
            shared,
            own: Budget::new(BLOCK_BYTES),
            waiting: None,
            mark: Arc::default(),
        }
    }

    /// Memory for the next message of up to `wanted` bytes, and its length.
    async fn take(&mut self, wanted: u32, patience: Duration) -> Result<(u32, Held), RpcError> {
        let budget = self.shared;
        let mut is_waiting = self.waiting.is_none();
        let mut shared = self.waiting.take().unwrap_or_else(|| {
            Box::pin(async move {
                loop {
                    match budget.take(wanted as usize).await {
                        Ok(grant) => break grant,
                        Err(_) => sleep(MEMORY_WAIT).await, // too many requests are waiting
                    }
                }
            })
        });
        let own = async {
            while is_waiting {
                sleep(MEMORY_WAIT).await;
                is_waiting = Arc::strong_count(&self.mark) > 1;
            }
            loop {
                if let Ok(grant) = self.own.take(BLOCK_BYTES).await {
                    break grant;
                }
            }
        };
        let either = async {
            tokio::select! {
                biased;
                grant = &mut shared => (grant, true),
                grant = own => (grant, false),
            }
        };
        let late = |_| {
            RpcError::new(
                ErrorCode::Overloaded,
                "no memory for this read within the deadline",
            )
        };
        let (grant, is_shared) = timeout(patience, either).await.map_err(late)?;
        self.waiting = Some(shared).filter(|_| !is_shared);
        let length = if is_shared {
            wanted
        } else {
            wanted.min(BLOCK_BYTES as u32)
        };
        Ok((
            length,
            Held {
                grant: Some(grant),
                stream: self.mark.clone(),
            },
        ))
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::FileId;

    use super::*;

    #[tokio::test]
    async fn a_stream_goes_on_block_by_block_while_others_hold_the_memory() {
        const ALL: u32 = MESSAGE_BYTES as u32;
        let budget = Budget::new(MESSAGE_BYTES);
        let patience = Duration::from_secs(60);
        let mut other = Memory::new(&budget);
        let mut stream = Memory::new(&budget);
        let (length, stands_still) = other.take(ALL, patience).await.expect("free");
        assert_eq!(length, ALL);
        for _ in 0..3 {
            let (length, _held) = stream.take(ALL, patience).await.expect("its own");
            assert_eq!(length, BLOCK_BYTES as u32);
        }
        let mut third = Memory::new(&budget);
        let _block = third.take(ALL, patience).await.expect("its own");
        assert!(
            third.take(ALL, Duration::from_millis(1)).await.is_err(),
            "one at a time"
        );
        let mut later = Memory::new(&budget);
        drop(later.take(ALL, patience).await.expect("its own"));
        drop(stands_still);
        assert_eq!(
            later.take(ALL, patience).await.expect("its own").0,
            BLOCK_BYTES as u32,
            "it is not its turn"
        );
        let (length, _message) = stream.take(ALL, patience).await.expect("free again");
        assert_eq!(length, ALL);
    }

    #[test]
    fn ranges_are_widened_to_blocks_and_checked() {
        let facts = ChunkFacts {
            id: ChunkId([1; 32]),
            file_id: FileId([0; 16]),
            length: 200_000,
            sha256: [0; 32],
            block_crcs: vec![1, 2, 3, 4],
        };
        let range = |offset, length| {
            Range::widened(&facts, offset, length)
                .map(|r| (r.offset, r.length))
                .ok()
        };
        assert_eq!(range(0, 0), Some((0, 200_000)));
        assert_eq!(range(65_535, 2), Some((0, 131_072)));
        assert_eq!(range(65_536, 1), Some((65_536, 65_536)));
        assert_eq!(range(199_999, 1), Some((196_608, 3_392)));
        assert_eq!(range(199_999, 2), None);
        assert_eq!(range(200_000, 0), None);
        assert_eq!(range(1, u32::MAX), None);
        let header = Range::widened(&facts, 70_000, 70_000)
            .expect("inside")
            .header(&facts);
        assert_eq!(
            (header.offset, header.length, header.block_crc32c),
            (65_536, 131_072, vec![2, 3])
        );
    }
}
