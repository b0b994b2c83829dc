//! Tests of a repository in a local directory. The cluster tests cover real streams.

use std::collections::BTreeMap;

use dfs_client::snapshot_stream::PackedPage;
use dfs_proto::v1::{
    catalog_record::Value, stream_addition, stream_range::Content, stream_record::Kind,
};
use proptest::prelude::*;
use tempfile::TempDir;

use super::{
    pack::{BlobKind, PackWriter},
    tree::CatalogTree,
    writer::BackupState,
    *,
};

async fn new_repository() -> (TempDir, Repository) {
    let dir = TempDir::new().expect("a temporary directory");
    let url = format!("file://{}/repository", dir.path().display());
    let repository =
        Repository::create(&RepositoryAccess::new(&url, RepositoryKey::generate())).await;
    (dir, repository.expect("a new directory"))
}

/// A page that creates the file `name`.
fn page_with(name: &str, content: Vec<u8>, is_last: bool) -> PackedPage {
    let name = Bytes::copy_from_slice(name.as_bytes());
    let addition = v1::StreamAddition {
        directory: 0,
        name: name.clone(),
        inode: Some(stream_addition::Inode::Created(v1::StreamInode {
            kind: v1::FileKind::File.into(),
            ..v1::StreamInode::default()
        })),
    };
    let slice = v1::ChunkSlice {
        length: content.len() as u32,
        ..v1::ChunkSlice::default()
    };
    let range = v1::StreamRange {
        inode: 1,
        content: Some(Content::Data(slice)),
        ..v1::StreamRange::default()
    };
    let page = v1::StreamPage {
        inodes: vec![v1::InodeLocator {
            name: name.clone(),
            ..v1::InodeLocator::default()
        }],
        records: [Kind::Addition(addition), Kind::Range(range)]
            .map(|kind| v1::StreamRecord { kind: Some(kind) })
            .into(),
        cursor: name,
        is_last,
        ..v1::StreamPage::default()
    };
    PackedPage {
        page,
        chunks: vec![content.into()],
    }
}

async fn begin(repository: &Repository, token: u64, base_token: u64) -> BackupWriter<'_> {
    let backup = v1::StoredBackup {
        token,
        ..v1::StoredBackup::default()
    };
    BackupWriter::begin(repository, backup, base_token)
        .await
        .expect("the base exists")
}

async fn add_file(writer: &mut BackupWriter<'_>, name: &str, is_last: bool) {
    let page = page_with(name, name.repeat(1000).into_bytes(), is_last);
    writer.write(&page).await.expect("a new name");
}

/// Checks every blob, and returns the number of inodes of each backup.
async fn checked_inodes(repository: &Repository) -> Vec<u64> {
    repository.windows.lock().clear();
    repository.nodes.lock().clear();
    check(repository, |_| true, |_, problem| assert_eq!(problem, None))
        .await
        .expect("readable");
    let backups = repository.backups().await.expect("readable");
    backups
        .iter()
        .map(|backup| backup.catalog.unwrap_or_default().inodes)
        .collect()
}

#[tokio::test]
async fn prune_spares_a_running_backup_and_its_deleted_base() -> Result<(), RepositoryError> {
    let (_dir, repository) = new_repository().await;
    let mut first = begin(&repository, 1, 0).await;
    add_file(&mut first, "a", true).await;
    first.finish().await?;

    let mut second = begin(&repository, 2, 1).await;
    prune(&repository, &[1]).await?;
    add_file(&mut second, "b", false).await;
    second.save(BackupState::Partial).await?;
    // This fills a pack, to which the index does not refer yet.
    for n in 0..17 {
        second
            .write(&page_with(&n.to_string(), vec![n; BLOB_BYTES_MAX], n == 16))
            .await?;
    }
    second.wait_for_uploads().await?;
    prune(&repository, &[]).await?;
    second.finish().await?;
    assert_eq!(checked_inodes(&repository).await, [20]);

    assert_eq!(prune(&repository, &[2]).await?.stored_bytes, 0);
    assert!(repository.list("packs").await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn next_writer_resumes_and_fences_a_frozen_one() -> Result<(), RepositoryError> {
    let (_dir, repository) = new_repository().await;
    let mut frozen = begin(&repository, 1, 0).await;
    add_file(&mut frozen, "a", false).await;
    frozen.save(BackupState::Partial).await?;
    add_file(&mut frozen, "lost", true).await;

    let mut next = begin(&repository, 1, 0).await;
    assert_eq!(next.cursor(), Some("a".into()));
    prune(&repository, &[]).await?;
    let error = frozen.finish().await.expect_err("it was replaced");
    assert!(
        matches!(error.problem(), RepositoryProblem::Superseded),
        "{error}"
    );
    assert_eq!(checked_inodes(&repository).await, [0; 0]);
    add_file(&mut next, "b", false).await;
    add_file(&mut next, "c", true).await;
    next.finish().await?;
    assert!(prune(&repository, &[]).await?.freed_bytes > 0);
    assert_eq!(checked_inodes(&repository).await, [4]);
    Ok(())
}

/// A message that has only field 1000.
const UNKNOWN_FIELD: [u8; 3] = [0xc0, 0x3e, 1];

async fn assert_prune_is_refused(repository: &Repository) -> Result<(), RepositoryError> {
    let packs = repository.list("packs").await?.len();
    assert!(packs > 0);
    let error = prune(repository, &[]).await.expect_err("it is refused");
    assert!(
        matches!(error.problem(), RepositoryProblem::NewerFormat),
        "{error}"
    );
    assert_eq!(repository.list("packs").await?.len(), packs);
    Ok(())
}

#[tokio::test]
async fn index_of_a_later_release_is_not_pruned() -> Result<(), RepositoryError> {
    let (_dir, repository) = new_repository().await;
    // Only the unknown field refers to this blob.
    let mut packs = PackWriter::new(&repository, 1);
    packs.add(BlobKind::Data, b"data").await?;
    packs.flush().await?;
    let path = index_path(2);
    let mut bytes = [&INDEX_MAGIC[..], &repository.key.id()].concat();
    let key = repository.key.for_object(&path);
    key.seal(0, &UNKNOWN_FIELD, &mut bytes);
    assert!(repository.put_new(&path, bytes.into()).await?);
    assert_prune_is_refused(&repository).await
}

#[tokio::test]
async fn catalog_of_a_later_release_is_not_pruned() -> Result<(), RepositoryError> {
    let (_dir, repository) = new_repository().await;
    let mut packs = PackWriter::new(&repository, 1);
    let catalog = v1::CatalogRoot {
        tree: Some(packs.add(BlobKind::Data, &UNKNOWN_FIELD).await?),
        ..v1::CatalogRoot::default()
    };
    packs.flush().await?;
    let index = v1::RepositoryIndex {
        backups: vec![v1::StoredBackup {
            catalog: Some(catalog),
            ..v1::StoredBackup::default()
        }],
        ..v1::RepositoryIndex::default()
    };
    repository.write_index(2, &index).await?;
    assert_prune_is_refused(&repository).await
}

#[test]
fn blob_is_bound_to_its_key_object_and_offset() {
    let key = RepositoryKey::generate();
    let [path, other_path] = ["packs/a", "packs/b"].map(Path::from);
    let mut sealed = Vec::new();
    key.for_object(&path).seal(7, b"secret", &mut sealed);
    assert_eq!(
        key.for_object(&path).open(7, &sealed),
        Some("secret".into())
    );
    assert_eq!(key.for_object(&path).open(8, &sealed), None);
    assert_eq!(key.for_object(&other_path).open(7, &sealed), None);
    assert_eq!(
        RepositoryKey::generate().for_object(&path).open(7, &sealed),
        None
    );
    for index in 0..sealed.len() {
        let mut modified = sealed.clone();
        modified[index] ^= 1;
        assert_eq!(key.for_object(&path).open(7, &modified), None);
    }
}

/// Sets or deletes a run of keys. The keys are long, so that the tree has several levels.
async fn apply_batches(batches: &[Vec<(u16, u8, Option<u64>)>]) -> Result<(), RepositoryError> {
    let (_dir, repository) = new_repository().await;
    let mut packs = PackWriter::new(&repository, 1);
    let mut tree = CatalogTree::new(&repository, None);
    let mut model = BTreeMap::new();
    let mut versions = Vec::new();
    for batch in batches {
        for &(first, count, value) in batch {
            for number in first..first + u16::from(count) {
                let key = Bytes::from(format!("{number:04}{:500}", ""));
                match value {
                    Some(value) => tree.put(key.clone(), Value::Entry(value)),
                    None => tree.delete(key.clone()),
                }
                assert_eq!(tree.get(&key).await?, value.map(Value::Entry));
                model.insert(key, value.map(Value::Entry));
            }
        }
        assert_records(&tree, &model).await?;
        versions.push((tree.flush(&mut packs).await?, model.clone()));
    }
    for (root, model) in versions {
        assert_records(&CatalogTree::new(&repository, root), &model).await?;
    }
    Ok(())
}

async fn assert_records(
    tree: &CatalogTree<'_>,
    model: &BTreeMap<Bytes, Option<Value>>,
) -> Result<(), RepositoryError> {
    let mut after = Bytes::new();
    for (key, value) in model {
        assert_eq!(&tree.get(key).await?, value);
        if let Some(value) = value {
            assert_eq!(
                tree.next(b"", &after).await?,
                Some((key.clone(), value.clone()))
            );
            after = key.clone();
        }
    }
    assert_eq!(tree.next(b"", &after).await?, None);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    #[test]
    fn every_version_of_a_tree_equals_a_map(
        batches in prop::collection::vec(prop::collection::vec((0..600_u16, any::<u8>(), any::<Option<u64>>()), 0..8), 1..8),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        runtime.block_on(apply_batches(&batches))?;
    }
}
