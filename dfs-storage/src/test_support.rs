//! Fixtures for the unit tests.

use std::{path::Path, sync::Arc, time::Duration};

use dfs_rpc::security::CertificateIssuer;
use dfs_types::{ChunkId, UploadId, checksum, credential::Role};

use crate::{
    engine::{ChunkInfo, VolumeLimits},
    node::{ChunkTransferOptions, StorageNode},
    scrub::{ScrubSettings, Scrubber},
    volume::{ReadVerification, Volume, node_dirs::NodeDirs},
};

pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Computes the info of a chunk with content `bytes`.
pub(crate) fn chunk_info(id: ChunkId, bytes: &[u8]) -> ChunkInfo {
    ChunkInfo {
        id,
        upload_id: UploadId([0; 16]),
        length: u32::try_from(bytes.len()).expect("a chunk is at most 64 MiB"),
        sha256: checksum::sha256(bytes),
        block_crcs: checksum::block_crcs(bytes),
    }
}

/// Opens the only volume of `storage-1`. Also returns the uuid of the node.
pub(crate) fn open_volume(dir: &Path) -> (Arc<Volume>, dfs_types::Uuid) {
    let mut dirs = NodeDirs::open(&[dir.into()], "storage-1").expect("opens");
    let (path, opened) = dirs.dirs.remove(0);
    let volume = Volume::open(path, opened, VolumeLimits::default(), None, PROBE_INTERVAL);
    (Arc::new(volume), dirs.uuid)
}

/// Creates a node with one volume in `dir`.
pub(crate) fn node_with_one_volume(dir: &Path) -> Arc<StorageNode> {
    node_with_volumes(&[dir])
}

/// Creates a node with a volume in each of `dirs`.
pub(crate) fn node_with_volumes(dirs: &[&Path]) -> Arc<StorageNode> {
    let name = "storage-1";
    let settings = ScrubSettings {
        interval: None,
        tranquility: 1.0,
    };
    let open = |dir: &&Path| Arc::new(Scrubber::open(open_volume(dir).0, settings));
    let credentials = CertificateIssuer::generate(Duration::from_secs(3600))
        .and_then(|issuer| issuer.issue(name, Role::Storage, Default::default(), Vec::new()))
        .expect("issued");
    let transfers = ChunkTransferOptions {
        stall: Duration::from_secs(10),
        verification: ReadVerification::Skip,
    };
    Arc::new(StorageNode::new(
        name.into(),
        credentials,
        dirs.iter().map(open).collect(),
        1 << 20,
        transfers,
    ))
}
