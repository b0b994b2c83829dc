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

/// A snapshot in which every file has the content that [`add_file`] gives it.
struct NamedContent;

impl SnapshotFiles for NamedContent {
    type Error = RepositoryError;

    async fn read(
        &self,
        names: &[Bytes],
        offset: u64,
        length: u32,
    ) -> Result<Option<Bytes>, RepositoryError> {
        let content = Bytes::from(names[0].repeat(1000));
        Ok(Some(
            content.slice(offset as usize..).slice(..length as usize),
        ))
    }
}

/// Checks every blob, and returns the number of inodes of each backup.
async fn checked_inodes(repository: &Repository) -> Vec<u64> {
    repository.windows.lock().clear();
    repository.nodes.lock().clear();
    check(
        repository,
        1000,
        |_| true,
        PackSample::All,
        |_, problem| assert_eq!(problem, None),
    )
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
    first.finish(&NamedContent).await?;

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
    second.finish(&NamedContent).await?;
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
    let error = frozen
        .finish(&NamedContent)
        .await
        .expect_err("it was replaced");
    assert!(
        matches!(error.problem(), RepositoryProblem::Superseded),
        "{error}"
    );
    assert_eq!(checked_inodes(&repository).await, [0; 0]);
    add_file(&mut next, "b", false).await;
    add_file(&mut next, "c", true).await;
    next.finish(&NamedContent).await?;
    assert!(prune(&repository, &[]).await?.freed_bytes > 0);
    assert_eq!(checked_inodes(&repository).await, [4]);
    Ok(())
}

/// Opens the repository in `dir` as another process would, without anything in memory.
async fn reopen(dir: &std::path::Path, key: &RepositoryKey) -> Repository {
    let access = RepositoryAccess::new(&format!("file://{}", dir.display()), key.clone());
    Repository::open(&access)
        .await
        .expect("one version of the index is intact")
}

/// Backs up the files `names` in addition to those of the backup `token - 1`, which has `earlier`.
async fn back_up(repository: &Repository, token: u64, earlier: &[&str], names: &[&str]) {
    let mut writer = begin(repository, token, token - 1).await;
    let names = match writer.base_token() {
        0 => [earlier, names].concat(),
        _ => names.to_vec(),
    };
    for (index, name) in names.iter().enumerate() {
        add_file(&mut writer, name, index + 1 == names.len()).await;
    }
    writer.finish(&NamedContent).await.expect("the store works");
}

/// Returns the files that each backup restores, and checks their content.
async fn restorable(repository: &Repository) -> Result<Vec<Vec<String>>, RepositoryError> {
    let mut result = Vec::new();
    for backup in repository.backups().await? {
        let damaged = read_selection(repository, &backup, b"").await?;
        let mut walk = CatalogWalk::new(repository, &backup, b"", &damaged).await?;
        let mut files: Vec<(Bytes, Vec<u8>)> = Vec::new();
        while let Some(step) = walk.next().await? {
            match (step, files.last_mut()) {
                (WalkStep::Enter { name, .. }, _) if !name.is_empty() => {
                    files.push((name, Vec::new()))
                }
                (WalkStep::Extent(extent), Some((_, content))) => {
                    let read =
                        repository.read_slice(extent.blob, extent.blob_offset, extent.length);
                    content.extend(read.await?);
                }
                _ => {}
            }
        }
        assert!(
            files
                .iter()
                .all(|(name, content)| *content == name.repeat(1000))
        );
        result.push(
            files
                .iter()
                .map(|(name, _)| name.escape_ascii().to_string())
                .collect(),
        );
    }
    Ok(result)
}

/// Returns the token and the path of each file that a check reports.
async fn reported(repository: &Repository, sample: PackSample) -> Vec<(u64, String)> {
    let mut files = Vec::new();
    let on_progress = |_, damage| {
        if let Some(Damage::File { backup, path, .. }) = damage {
            files.push((backup, path.escape_ascii().to_string()));
        }
    };
    check(repository, 1000, |_| true, sample, on_progress)
        .await
        .expect("the store works");
    files
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Harm {
    Delete,
    Truncate,
    FlipBit,
}

fn flip_bit(path: &std::path::Path, offset: impl FnOnce(usize) -> usize) {
    let mut bytes = std::fs::read(path).expect("an object");
    let offset = offset(bytes.len());
    bytes[offset] ^= 1;
    std::fs::write(path, bytes).expect("writable");
}

#[tokio::test]
async fn each_damaged_object_costs_only_what_it_holds() -> Result<(), RepositoryError> {
    const NAMES: [&str; 3] = ["a", "b", "c"];
    let (dir, original) = new_repository().await;
    // For each object, the files that it holds, or the backup whose catalog it holds.
    let mut objects = BTreeMap::new();
    for (index, name) in NAMES.into_iter().enumerate() {
        back_up(&original, index as u64 + 1, &NAMES[..index], &[name]).await;
        let catalog = tree_of(&original.backups().await?[index]).map(PackId::of);
        for pack in original.list("packs").await? {
            let is_catalog = PackId::parse(&pack.location) == catalog;
            let holds = if is_catalog {
                (None, Some(index))
            } else {
                (Some(name), None)
            };
            objects.entry(pack.location).or_insert(holds);
        }
    }
    assert_eq!(objects.len(), 6);
    let versions = original.list("index").await?;
    objects.extend(
        versions
            .into_iter()
            .map(|version| (version.location, (None, None))),
    );
    objects.insert(RESERVE_OBJECT.into(), (None, None));

    for (object, &(lost_file, lost_backup)) in &objects {
        for harm in [Harm::Delete, Harm::Truncate, Harm::FlipBit] {
            let case = format!("{harm:?} {object}");
            let copy = TempDir::new().expect("a temporary directory");
            for object in objects.keys() {
                let to = copy.path().join(object.as_ref());
                std::fs::create_dir_all(to.parent().expect("a parent")).expect("writable");
                std::fs::copy(dir.path().join("repository").join(object.as_ref()), to)
                    .expect("copied");
            }
            let path = copy.path().join(object.as_ref());
            match harm {
                Harm::Delete => std::fs::remove_file(path).expect("exists"),
                Harm::Truncate => std::fs::write(path, b"short").expect("writable"),
                Harm::FlipBit => flip_bit(&path, |length| length - 1),
            }
            let mut expected = Vec::new();
            let mut expected_reports = Vec::new();
            for index in 0..NAMES.len() {
                let mut names = NAMES[..=index].to_vec();
                let token = index as u64 + 1;
                if lost_backup == Some(index) {
                    names.clear();
                    expected_reports.insert(0, (token, String::new()));
                }
                for name in names.extract_if(.., |name| Some(*name) == lost_file) {
                    expected_reports.insert(0, (token, format!("/{name}")));
                }
                expected.push(names);
            }

            // Only changed file data needs a read to be found.
            let sample = match (harm, lost_file) {
                (Harm::FlipBit, Some(_)) => PackSample::All,
                _ => PackSample::Suspects,
            };
            let repository = reopen(copy.path(), &original.key).await;
            assert_eq!(
                reported(&repository, sample).await,
                expected_reports,
                "{case}"
            );
            back_up(&reopen(copy.path(), &original.key).await, 4, &NAMES, &["d"]).await;
            expected.push(vec!["a", "b", "c", "d"]);
            let repository = reopen(copy.path(), &original.key).await;
            assert_eq!(restorable(&repository).await?, expected, "{case}");

            prune(&repository, &[1, 2, 3]).await?;
            assert_eq!(checked_inodes(&repository).await, [5], "{case}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn damaged_leaf_of_a_catalog_spares_the_other_files() -> Result<(), RepositoryError> {
    let (dir, original) = new_repository().await;
    let root = dir.path().join("repository");
    let names: Vec<_> = (0..1000).map(|number| format!("{number:04}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    back_up(&original, 1, &[], &names).await;
    let tree = tree_of(&original.backups().await?[0]).expect("a catalog");
    let leaves = original.read_node(tree).await?;
    assert!(leaves.level == 1 && leaves.records.len() > 8);
    for record in &leaves.records {
        let Some(Value::Child(leaf)) = record.value else {
            panic!("an interior node has children");
        };
        let pack = root.join(PackId::of(leaf).path().as_ref());
        flip_bit(&pack, |_| leaf.offset as usize);
        let repository = reopen(&root, &original.key).await;
        let restored = restorable(&repository).await?.remove(0);
        let reports = reported(&repository, PackSample::Suspects).await;
        // A file needs its entry, or its inode and its extent. The last leaf may end one file
        // further.
        let held = original.read_node(leaf).await?.records.len();
        assert!(
            restored.len() + held + 1 >= names.len(),
            "{} of {held}",
            restored.len()
        );
        for name in names
            .iter()
            .filter(|name| !restored.iter().any(|kept| kept == *name))
        {
            let is_reported = |(_, path): &(u64, String)| path.is_empty() || path[1..] == **name;
            assert!(reports.iter().any(is_reported), "{name}");
        }
        flip_bit(&pack, |_| leaf.offset as usize);
    }
    Ok(())
}

#[tokio::test]
async fn damaged_index_does_not_bring_a_pruned_backup_back() -> Result<(), RepositoryError> {
    let (dir, repository) = new_repository().await;
    back_up(&repository, 1, &[], &["a"]).await;
    prune(&repository, &[1]).await?;
    let newest = index_path(repository.read_index().await?.number);
    flip_bit(
        &dir.path().join("repository").join(newest.as_ref()),
        |length| length - 1,
    );
    assert_eq!(repository.backups().await?, []);
    Ok(())
}

#[tokio::test]
async fn last_intact_backup_does_not_expire() -> Result<(), RepositoryError> {
    let (_dir, repository) = new_repository().await;
    back_up(&repository, 1, &[], &["a"]).await;
    back_up(&repository, 2, &["a"], &["b"]).await;
    let intact = repository.list("packs").await?;
    back_up(&repository, 3, &["a", "b"], &["c"]).await;
    let retention = Retention {
        latest: NonZeroUsize::MIN,
        periodic: Default::default(),
    };
    let backups = repository.backups().await?;
    assert_eq!(
        expired_backups(&repository, &backups, retention).await?,
        [2, 1]
    );
    for pack in repository.list("packs").await? {
        if !intact.contains(&pack) {
            repository.delete(&pack.location).await?;
        }
    }
    assert_eq!(
        expired_backups(&repository, &backups, retention).await?,
        [1]
    );
    Ok(())
}

#[test]
fn consecutive_samples_read_each_pack_once_in_a_period() {
    let packs: Vec<_> = (0..3000)
        .map(|pack| {
            PackId::of(v1::BlobRef {
                run: 77,
                pack,
                ..SKIPPED_BLOB
            })
        })
        .collect();
    let mut read = Vec::new();
    for day in 100..130 {
        let sample = PackSample::Due {
            since_ns: day * 1000,
            until_ns: (day + 1) * 1000,
            period_ns: 30 * 1000,
        };
        let before = read.len();
        read.extend(packs.iter().copied().filter(|pack| sample.contains(*pack)));
        assert!((90..110).contains(&(read.len() - before)), "day {day}");
    }
    read.sort_unstable();
    assert_eq!(read, packs);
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

/// A snapshot whose data cannot be read.
struct LostContent;

impl SnapshotFiles for LostContent {
    type Error = RepositoryError;

    async fn read(&self, _: &[Bytes], _: u64, _: u32) -> Result<Option<Bytes>, RepositoryError> {
        Ok(None)
    }
}

#[tokio::test]
async fn check_reports_each_link_of_a_deep_skipped_file_with_a_bounded_path()
-> Result<(), RepositoryError> {
    const DEPTH: u32 = 100;
    let name = Bytes::from(vec![b'd'; 255]);
    let mut page = v1::StreamPage {
        is_last: true,
        ..v1::StreamPage::default()
    };
    let mut records = Vec::new();
    for directory in 0..=DEPTH {
        let kind = match directory {
            DEPTH => v1::FileKind::File,
            _ => v1::FileKind::Directory,
        };
        records.push(Kind::Addition(v1::StreamAddition {
            directory,
            name: name.clone(),
            inode: Some(stream_addition::Inode::Created(v1::StreamInode {
                kind: kind.into(),
                ..v1::StreamInode::default()
            })),
        }));
        page.inodes.push(v1::InodeLocator {
            directory,
            name: name.clone(),
            in_base: false,
        });
    }
    records.push(Kind::Range(v1::StreamRange {
        inode: DEPTH + 1,
        content: Some(Content::LostBytes(1)),
        ..v1::StreamRange::default()
    }));
    records.push(Kind::Addition(v1::StreamAddition {
        directory: 0,
        name: "link".into(),
        inode: Some(stream_addition::Inode::Existing(DEPTH + 1)),
    }));
    let records = records.into_iter();
    page.records = records
        .map(|kind| v1::StreamRecord { kind: Some(kind) })
        .collect();

    let (_dir, repository) = new_repository().await;
    let mut writer = begin(&repository, 1, 0).await;
    let chunks = Vec::new();
    writer.write(&PackedPage { page, chunks }).await?;
    writer.finish(&LostContent).await?;

    let mut paths = Vec::new();
    let on_progress = |_: CheckStats, damage: Option<Damage>| {
        if let Some(Damage::File { path, .. }) = damage {
            paths.push(path);
        }
    };
    check(&repository, 1000, |_| true, PackSample::All, on_progress).await?;
    assert_eq!(paths.len(), 2);
    assert!(paths[0].ends_with(b"d/..."));
    assert_eq!(paths[0].len(), dfs_types::name::PATH_MAX + "/...".len());
    assert_eq!(paths[1], b"/link");
    Ok(())
}
