//! Compares file content, byte by byte, with a model in which a file is an array.
//!
//! The model knows nothing about extents. Every written byte gets a unique value, so a byte that is
//! lost, moved or resurrected changes what a file reads as. Compactions are planned in one step and
//! applied in a later one, and must never change the model.

use std::collections::BTreeMap;

use dfs_proto::v1::{self, mutate_request::Op};
use dfs_types::{
    ChunkId, ChunkRef, InodeId, NodeId, SessionId, UploadId,
    commit::{Edit, FileCommit},
};
use proptest::{prelude::*, sample::Index};

use super::{checkpoints::reopened, fixture::*};
use crate::{Command, FileExtent, LinkState};

/// The value of a byte.
type Value = u32;
const HOLE: Value = 0;

#[derive(Clone, Debug)]
enum ModelEdit {
    /// `count` writes from one chunk, `stride` bytes apart.
    Write {
        offset: usize,
        length: usize,
        count: usize,
        stride: usize,
    },
    Append {
        length: usize,
    },
    Truncate {
        size: usize,
    },
    Extend {
        size: usize,
    },
    PunchHole {
        offset: usize,
        length: usize,
    },
    Copy {
        source: Index,
        source_offset: usize,
        offset: usize,
        length: usize,
    },
}

#[derive(Clone, Debug)]
enum Step {
    Create(Vec<ModelEdit>),
    Edit(Index, Vec<ModelEdit>),
    Replace(Index, Vec<ModelEdit>),
    Unlink(Index),
    Restore(Index),
    DropTrash(Index),
    Release,
    PlanCompaction { file: Index, offset: u64 },
    Compact(Index),
}

fn edit_strategy() -> impl Strategy<Value = ModelEdit> {
    let offset = || 0..160_usize;
    prop_oneof![
        3 => (offset(), 1..60_usize).prop_map(|(offset, length)| {
            ModelEdit::Write { offset, length, count: 1, stride: 0 }
        }),
        // Enough extents for a scan to need several fetches.
        2 => (offset(), 1..3_usize, 2..=40_usize, 0..5_usize).prop_map(
            |(offset, length, count, stride)| ModelEdit::Write { offset, length, count, stride }
        ),
        2 => (1..30_usize).prop_map(|length| ModelEdit::Append { length }),
        1 => offset().prop_map(|size| ModelEdit::Truncate { size }),
        1 => offset().prop_map(|size| ModelEdit::Extend { size }),
        1 => (offset(), 0..60_usize)
            .prop_map(|(offset, length)| ModelEdit::PunchHole { offset, length }),
        3 => (any::<Index>(), offset(), proptest::option::of(offset()), offset()).prop_map(
            |(source, source_offset, offset, length)| {
                let offset = offset.unwrap_or(source_offset);
                ModelEdit::Copy { source, source_offset, offset, length }
            }
        ),
    ]
}

fn step_strategy() -> impl Strategy<Value = Step> {
    let edits = || proptest::collection::vec(edit_strategy(), 1..4);
    let index = any::<Index>;
    prop_oneof![
        1 => edits().prop_map(Step::Create),
        8 => (index(), edits()).prop_map(|(file, edits)| Step::Edit(file, edits)),
        1 => (index(), edits()).prop_map(|(file, edits)| Step::Replace(file, edits)),
        1 => index().prop_map(Step::Unlink),
        1 => index().prop_map(Step::Restore),
        1 => index().prop_map(Step::DropTrash),
        1 => Just(Step::Release),
        4 => (index(), 0..100_u64).prop_map(|(file, offset)| Step::PlanCompaction { file, offset }),
        3 => index().prop_map(Step::Compact),
    ]
}

#[derive(Clone)]
struct ModelFile {
    bytes: Vec<Value>,
    data_version: u64,
    state: LinkState,
}

struct ContentModel {
    fixture: Fixture,
    session: SessionId,
    files: BTreeMap<InodeId, ModelFile>,
    /// The bytes of every chunk that was ever stored.
    chunks: BTreeMap<ChunkId, Vec<Value>>,
    /// Compactions whose chunks are stored, but not committed yet.
    plans: Vec<Command>,
    last_value: Value,
}

fn overwrite(bytes: &mut Vec<Value>, offset: usize, values: &[Value]) {
    let end = offset + values.len();
    bytes.resize(bytes.len().max(end), HOLE);
    bytes[offset..end].copy_from_slice(values);
}

impl ContentModel {
    fn new() -> Self {
        let mut fixture = Fixture::new();
        fixture.must(Command::SetTrashRetentionNs(1));
        Self {
            session: fixture.session(1),
            fixture,
            files: BTreeMap::new(),
            chunks: BTreeMap::new(),
            plans: Vec::new(),
            last_value: HOLE,
        }
    }

    fn pick(&self, index: Index) -> InodeId {
        let inodes: Vec<InodeId> = self.files.keys().copied().collect();
        *index.get(&inodes)
    }

    /// Picks a file and changes its state, if it is in the state `from`.
    fn transition(&mut self, index: Index, from: LinkState, to: LinkState) -> Option<InodeId> {
        let ino = self.pick(index);
        let file = self.files.get_mut(&ino).filter(|file| file.state == from)?;
        file.state = to;
        Some(ino)
    }

    fn store(&mut self, values: Vec<Value>) -> ChunkRef {
        let id = ChunkId::derive(UploadId([1; 16]), self.chunks.len() as u64, 0);
        let length = values.len() as u32;
        self.chunks.insert(id, values);
        ChunkRef {
            id,
            length,
            ..stored(1, &[1, 2, 3])
        }
    }

    /// Adds a chunk of new values to a commit, and returns its index and the values.
    fn upload(&mut self, commit: &mut FileCommit, length: usize) -> (u32, Vec<Value>) {
        let values: Vec<Value> = (self.last_value + 1..).take(length).collect();
        self.last_value += length as Value;
        commit.chunks.push(self.store(values.clone()));
        (commit.chunks.len() as u32 - 1, values)
    }

    fn step(&mut self, step: &Step) {
        // No content is short-lived, so the trash keeps all of it.
        self.fixture.now_ns += 10_000_000_000;
        if self.files.is_empty() {
            self.create(&[]);
        }
        match *step {
            Step::Create(ref edits) => self.create(edits),
            Step::Edit(file, ref edits) => self.commit(FileCommit::new(self.pick(file)), edits),
            Step::Replace(file, ref edits) => self.replace(self.pick(file), edits),
            Step::Unlink(file) => {
                if let Some(ino) = self.transition(file, LinkState::Linked, LinkState::Trashed) {
                    self.fixture
                        .ok(self.session, unlink(ROOT, &ino.to_string()));
                }
            }
            Step::Restore(file) => {
                if let Some(id) = self.transition(file, LinkState::Trashed, LinkState::Linked) {
                    let name = id.to_string().into_bytes();
                    self.fixture.ok(
                        self.session,
                        Op::Restore(v1::Restore {
                            id: id.0,
                            parent: ROOT.0,
                            name: name.into(),
                            is_relocation: false,
                        }),
                    );
                }
            }
            Step::DropTrash(file) => {
                if let Some(id) = self.transition(file, LinkState::Trashed, LinkState::Garbage) {
                    self.fixture
                        .must(Command::DropTrash([id].as_slice().into()));
                }
            }
            Step::Release => {
                let inodes: Vec<_> = self.files.keys().copied().collect();
                self.fixture
                    .must(Command::ReleaseInodes(inodes.as_slice().into()));
                self.files
                    .retain(|_, file| file.state != LinkState::Garbage);
            }
            Step::PlanCompaction { file, offset } => self.plan_compaction(self.pick(file), offset),
            Step::Compact(_) if self.plans.is_empty() => {}
            Step::Compact(plan) => {
                let plan = self.plans.remove(plan.index(self.plans.len()));
                self.fixture.must(plan);
            }
        }
    }

    /// Creates a file whose name is its inode number.
    fn create(&mut self, edits: &[ModelEdit]) {
        let ino = self.fixture.lease(self.session, 1);
        let file = ModelFile {
            bytes: Vec::new(),
            data_version: 0,
            state: LinkState::Linked,
        };
        self.files.insert(ino, file);
        self.commit(creating(ino, ROOT, &ino.to_string()), edits);
    }

    fn replace(&mut self, ino: InodeId, edits: &[ModelEdit]) {
        let old = self.files[&ino].clone();
        let trash_id = self.fixture.state.core().namespace().next_ino();
        self.commit(
            FileCommit {
                replace: true,
                ..FileCommit::new(ino)
            },
            edits,
        );
        if !old.bytes.is_empty() && old.state != LinkState::Garbage {
            self.files.insert(
                trash_id,
                ModelFile {
                    state: LinkState::Trashed,
                    ..old
                },
            );
        }
    }

    fn commit(&mut self, mut file: FileCommit, edits: &[ModelEdit]) {
        let mut model = self.files[&file.ino].clone();
        model.data_version += 1;
        if file.replace {
            model.bytes.clear();
        }
        for edit in edits {
            self.add_edit(&mut file, &mut model.bytes, edit);
        }
        self.files.insert(file.ino, model);
        self.fixture.ok(self.session, commit(file));
    }

    /// Adds an edit to a commit, and applies it to the model's `bytes`.
    fn add_edit(&mut self, file: &mut FileCommit, bytes: &mut Vec<Value>, edit: &ModelEdit) {
        match *edit {
            ModelEdit::Write {
                offset,
                length,
                count,
                stride,
            } => {
                let (chunk, values) = self.upload(file, length * count);
                for (n, values) in values.chunks(length).enumerate() {
                    let offset = offset + n * stride;
                    overwrite(bytes, offset, values);
                    file.edits.push(write(
                        offset as u64,
                        chunk,
                        (n * length) as u32,
                        length as u32,
                    ));
                }
            }
            ModelEdit::Append { length } => {
                let (chunk, values) = self.upload(file, length);
                bytes.extend(values);
                file.edits
                    .push(Edit::Append(slice(chunk, 0, length as u32)));
            }
            ModelEdit::Truncate { size } => {
                bytes.resize(size, HOLE);
                file.edits.push(Edit::Truncate { size: size as u64 });
            }
            ModelEdit::Extend { size } => {
                bytes.resize(size.max(bytes.len()), HOLE);
                file.edits.push(Edit::Extend { size: size as u64 });
            }
            ModelEdit::PunchHole { offset, length } => {
                for byte in bytes.iter_mut().skip(offset).take(length) {
                    *byte = HOLE;
                }
                file.edits.push(Edit::PunchHole {
                    offset: offset as u64,
                    length: length as u64,
                });
            }
            ModelEdit::Copy {
                source,
                source_offset,
                offset,
                length,
            } => {
                let source = self.pick(source);
                let values = self.files[&source].bytes.iter().skip(source_offset);
                let values: Vec<Value> = values.take(length).copied().collect();
                if !values.is_empty() {
                    overwrite(bytes, offset, &values);
                }
                file.edits.push(copy(
                    source,
                    source_offset as u64,
                    offset as u64,
                    length as u64,
                ));
            }
        }
    }

    /// Copies the extents of one window to a new chunk, as a storage node does.
    fn plan_compaction(&mut self, ino: InodeId, offset: u64) {
        let extents = self.fixture.state.namespace().extents(ino, offset);
        let sources: Vec<FileExtent> = extents
            .filter_map(|extent| extent.clip(offset, offset + u64::from(CHUNK_SIZE)))
            .collect();
        let mut values = Vec::new();
        for source in &sources {
            let chunk = &self.chunks[&source.chunk];
            values.extend(&chunk[source.chunk_offset as usize..][..source.length as usize]);
        }
        if !values.is_empty() {
            let chunk = self.store(values);
            self.plans
                .push(crate::compaction_command(ino, &chunk, &sources));
        }
    }

    /// Reads a file through several ranged layouts, as a client does.
    fn read(&self, ino: InodeId, size: u64) -> Vec<Value> {
        let mut bytes = vec![HOLE; size as usize];
        let mut offset = 0;
        while offset != u64::MAX {
            let layout = self
                .fixture
                .state
                .namespace()
                .layout(ino, offset, 20)
                .expect("a file")
                .layout;
            for extent in layout.extents {
                let chunk = &self.chunks[&layout.chunks[extent.data.chunk as usize].id];
                let values = &chunk[extent.data.offset as usize..][..extent.data.length as usize];
                overwrite(&mut bytes, extent.offset as usize, values);
            }
            offset = layout.end;
        }
        bytes
    }

    fn compare(&self) -> Result<(), TestCaseError> {
        let state = &self.fixture.state;
        prop_assert!(state.namespace().files(None).eq(self.files.keys().copied()));
        for (&ino, file) in &self.files {
            let attr = state.namespace().getattr(ino)?;
            let allocated = file.bytes.iter().filter(|byte| **byte != HOLE).count();
            prop_assert_eq!(&self.read(ino, attr.size), &file.bytes, "file {}", ino);
            prop_assert_eq!(attr.allocated_bytes, allocated as u64);
            prop_assert_eq!(attr.data_version, file.data_version);
            prop_assert_eq!(state.namespace().link_state(ino), Some(file.state));
        }
        Ok(())
    }

    /// Every chunk that was committed is either referenced or being deleted.
    fn check_no_leaks(&self) -> Result<(), TestCaseError> {
        let state = &self.fixture.state;
        let deleted = state.chunks().pending_deletes(NodeId(1)).count();
        let referenced = state.chunks().records_after(None).count();
        prop_assert_eq!(referenced + deleted + self.plans.len(), self.chunks.len());
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    #[ignore = "slow"]
    fn content_matches_byte_model(steps in proptest::collection::vec(step_strategy(), 1..40)) {
        let mut model = ContentModel::new();
        for (index, step) in steps.iter().enumerate() {
            model.step(step);
            model.compare()?;
            model.check_no_leaks()?;
            if index % 8 == 7 || index + 1 == steps.len() {
                let loaded = reopened(&model.fixture.state);
                prop_assert!(loaded == model.fixture.state);
                model.fixture.state = loaded;
            }
        }
    }
}
