//! Conversions between the messages of uploads.

use crate::v1;

/// A streamed upload is described like a batch of one chunk.
impl From<v1::PutChunkHeader> for v1::PutBatchRequest {
    fn from(header: v1::PutChunkHeader) -> Self {
        Self {
            cluster_id: header.cluster_id,
            node_id: header.node_id,
            address: header.address,
            capability: header.capability,
            forward: header.forward,
            write_quorum: header.write_quorum,
            upload_limit: header.upload_limit,
            io_class: header.io_class,
            chunks: vec![v1::NewChunk {
                chunk_id: header.chunk_id,
                upload_id: header.upload_id,
                length: header.length,
                sha256: header.sha256,
                block_crc32c: header.block_crc32c,
                index: header.index,
                attempt: header.attempt,
            }],
        }
    }
}
