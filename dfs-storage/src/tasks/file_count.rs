//! Counts the chunk files of each volume after it was opened, and saves the totals for the next
//! start. Reports the truncated and inaccessible files among them. On a node with several volumes,
//! also loads the filters that direct lookups to one of them.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use crate::{
    engine::{EngineError, VolumeEngine},
    node::StorageNode,
    volume::Volume,
};

/// Pause while there is nothing to do.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after an error. Frequent errors would take the volume offline.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Spawns a task for each volume, which runs until the node stops.
pub(crate) fn start(node: &Arc<StorageNode>) {
    for volume in node.volumes().iter() {
        let span = tracing::error_span!("file_count", disk = %volume.path().display());
        node.tasks()
            .spawn_job(span, run(node.clone(), volume.clone()));
    }
}

async fn run(node: Arc<StorageNode>, volume: Arc<Volume>) {
    let uses_filter = node.volumes().iter().nth(1).is_some();
    let has_work =
        |engine: &VolumeEngine| engine.needs_count() || (uses_filter && !engine.is_filter_loaded());
    let step = move |engine: &VolumeEngine| {
        if uses_filter {
            engine.load_filter()?;
        }
        engine.count_files()
    };
    loop {
        check_suspects(&node, &volume).await;
        let Ok(true) = volume.with_engine(|engine| Ok(has_work(engine))) else {
            sleep(IDLE_INTERVAL).await;
            continue;
        };
        if let Err(error) = volume.run_in_background(step).await {
            tracing::warn!(%error, "cannot count the chunks of a disk; retrying in {RETRY_DELAY:?}");
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Reads the footers of the files that look damaged to the count. Otherwise the leader would rely on
/// such a replica until the scrub reaches it.
async fn check_suspects(node: &StorageNode, volume: &Arc<Volume>) {
    // An offline volume is counted again when it returns.
    let Ok(suspects) = volume.with_engine(|engine| Ok(engine.take_suspects())) else {
        return;
    };
    for id in suspects {
        let open = volume.run_in_background(move |engine| engine.open_chunk(id).map(drop));
        let error = match open.await {
            Ok(()) | Err(EngineError::Missing(_)) => continue,
            Err(error) => error,
        };
        // The verification queue drops what does not fit, and a whole disk may be damaged, so the
        // loss is reported here. The verification reports the chunk again if another disk has it.
        if error.is_replica_damage() || error.is_permission_denied() {
            tracing::warn!(chunk = %id, %error, "cannot open a replica; reporting it as lost");
            node.changes().record_removed(id);
        }
        node.verify_queue().suspect(id);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use dfs_types::ChunkId;

    use super::*;
    use crate::{
        engine::footer,
        test_support::{chunk_info, node_with_one_volume},
    };

    #[tokio::test]
    async fn truncated_files_are_reported_at_startup() {
        let dir = tempfile::tempdir().expect("tmp");
        // Formats the directory.
        drop(node_with_one_volume(dir.path()));
        let data = vec![7; 8192 - footer::footer_bytes(8192)];
        let ids = [1, 2, 3, 4].map(|n| ChunkId([n; ChunkId::LEN]));
        // The last file is intact, although it ends at a block boundary.
        for (id, file_bytes) in ids.into_iter().zip([0, 9, 4096, 8192]) {
            let mut content = data.clone();
            content.extend_from_slice(&footer::encode(&chunk_info(id, &data)));
            assert_eq!(content.len(), 8192);
            let leaf = dir.path().join(format!("chunks/{:02x}/00", id.0[0]));
            fs::create_dir_all(&leaf).expect("mkdir");
            fs::write(leaf.join(format!("{id}.chunk")), &content[..file_bytes]).expect("writes");
        }

        let node = node_with_one_volume(dir.path());
        check_suspects(&node, node.volumes().iter().next().expect("one")).await;
        assert_eq!(node.changes().next_report().removed, ids[..3]);
        let queued = std::iter::from_fn(|| node.verify_queue().try_next());
        assert_eq!(queued.map(|(id, _)| id).collect::<Vec<_>>(), ids[..3]);
    }
}
