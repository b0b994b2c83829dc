//! The background task that scans the chunks of each volume.
//!
//! After a volume is opened, the task counts its chunk files, and saves the totals for the next
//! start. On a node with several volumes, it also loads the volume's in-memory filter, which tells
//! lookups whether the volume may have a chunk. After that, and then periodically, it checks the
//! inodes of the chunk files, and reports the files that are resized or inaccessible.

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
        let due = volume.with_engine(|engine| Ok((has_work(engine), engine.needs_file_check())));
        // The count goes first, because the usage of the volume is an estimate until it ends.
        let result = match due {
            Ok((true, _)) => volume.run_in_background(step).await,
            Ok((false, true)) => check_files(&node, &volume).await,
            Ok((false, false)) | Err(_) => {
                sleep(IDLE_INTERVAL).await;
                continue;
            }
        };
        if let Err(error) = result {
            tracing::warn!(%error, "cannot scan the chunks of a disk; retrying in {RETRY_DELAY:?}");
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Checks the inodes of the next chunk files, and reads the footers of the files that look damaged.
/// Without this check, the leader would count a damaged replica as intact until the scrub reaches
/// it.
async fn check_files(node: &StorageNode, volume: &Arc<Volume>) -> Result<(), EngineError> {
    let suspects = volume.run_in_background(VolumeEngine::find_suspect_files);
    for id in suspects.await? {
        let open = volume.run_in_background(move |engine| engine.check_footer(id));
        let error = match open.await {
            Ok(()) | Err(EngineError::Missing(_)) => continue,
            Err(error) => error,
        };
        // Report the loss now, rather than leaving it to the verification. A whole disk may be
        // damaged, and the verification queue drops chunks when it is full. If another disk of this
        // node has an intact replica, the verification reports the chunk as present again.
        if error.is_replica_damage() || error.is_permission_denied() {
            tracing::warn!(chunk = %id, %error, "cannot open a replica; reporting it as lost");
            node.changes().record_removed(id);
        }
        node.verify_queue().suspect(id);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use dfs_types::ChunkId;

    use super::*;
    use crate::{
        engine::{SpaceClass, footer},
        test_support::{chunk_info, node_with_one_volume},
    };

    #[tokio::test]
    async fn truncated_files_are_reported_at_startup() {
        let dir = tempfile::tempdir().expect("tmp");
        // Formats the directory.
        drop(node_with_one_volume(dir.path()));
        let data = vec![7; 8192 - footer::footer_bytes(8192)];
        let ids = [1, 2, 3, 4].map(|n| ChunkId([n; ChunkId::LEN]));
        // The last file is intact, but has no size stamp, like those of earlier releases.
        for (id, file_bytes) in ids.into_iter().zip([0, 5001, 4096, 8192]) {
            let mut content = data.clone();
            content.extend_from_slice(&footer::encode(&chunk_info(id, &data)));
            assert_eq!(content.len(), 8192);
            let leaf = dir.path().join(format!("chunks/{:02x}/00", id.0[0]));
            fs::create_dir_all(&leaf).expect("mkdir");
            fs::write(leaf.join(format!("{id}.chunk")), &content[..file_bytes]).expect("writes");
        }

        let node = node_with_one_volume(dir.path());
        let volume = node.volumes().iter().next().expect("one");
        check_files(&node, volume).await.expect("checks");
        assert_eq!(node.changes().next_report().removed, ids[..3]);
        let queued = std::iter::from_fn(|| node.verify_queue().try_next());
        assert_eq!(queued.map(|(id, _)| id).collect::<Vec<_>>(), ids[..3]);
        let suspects = volume.with_engine(VolumeEngine::find_suspect_files);
        assert_eq!(
            suspects.expect("lists"),
            ids[..3],
            "an intact file is read only once"
        );
    }

    #[tokio::test]
    async fn files_resized_while_the_node_runs_are_reported() {
        let dir = tempfile::tempdir().expect("tmp");
        let node = node_with_one_volume(dir.path());
        let volume = node.volumes().iter().next().expect("one");
        let data = bytes::Bytes::from(vec![7; 300_000]);
        let ids = [1, 2, 3, 4].map(|n| ChunkId([n; ChunkId::LEN]));
        for id in ids {
            let stored = volume.with_engine(|engine| {
                let mut writer = engine.begin(chunk_info(id, &data), SpaceClass::Regular)?;
                writer.append(std::slice::from_ref(&data))?;
                writer.finish()?;
                // A cached footer must not hide the damage.
                engine.open_chunk(id).map(drop)
            });
            stored.expect("stores");
        }
        let suspects = volume.with_engine(VolumeEngine::find_suspect_files);
        assert!(suspects.expect("lists").is_empty(), "no footer is read");

        let open = |id: ChunkId| {
            let path = dir
                .path()
                .join(format!("chunks/{:02x}/00/{id}.chunk", id.0[0]));
            fs::File::options().write(true).open(path).expect("opens")
        };
        let size = footer::file_bytes(300_000);
        open(ids[0]).set_len(size - 1).expect("truncates");
        open(ids[1]).set_len(size + 1).expect("extends");
        // `fsck` changes the size without the mtime.
        let file = open(ids[2]);
        let modified = file.metadata().expect("stat").modified().expect("mtime");
        file.set_len(12_345).expect("truncates");
        file.set_modified(modified).expect("sets the mtime");

        check_files(&node, volume).await.expect("checks");
        assert_eq!(node.changes().next_report().removed, ids[..3]);
    }
}
