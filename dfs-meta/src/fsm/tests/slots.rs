//! Versions with many slots share their pages, which have two slots in these tests.

use dfs_common::{ErrorCode, FileId, InodeId, SessionId};

use super::{
    super::{Command, CommittedChunk, Leaving, Op, State, check::check},
    lab::*,
};

const PAGE: usize = 2;

/// A file of five chunks, 1 to 5, and its writer.
fn written(page_slots: usize) -> (Lab, SessionId, InodeId, FileId) {
    let mut lab = Lab::new();
    lab.state.page_slots = page_slots;
    let s = lab.session(1);
    let (attr, writer) = lab.create(s, ROOT, "f");
    lab.ok(s, publication(writer, &[1, 2, 3, 4, 5]));
    (lab, s, attr.ino, writer)
}

fn publication(writer: FileId, chunks: &[u8]) -> Op {
    let chunks: Vec<_> = chunks.iter().map(|n| stored(*n, &[1, 2])).collect();
    commit(writer, &chunks, false)
}

/// The ids of a file's pages.
fn pages(lab: &Lab, ino: InodeId) -> Vec<u64> {
    let id = lab.state.current_version(ino).expect("published");
    lab.state.versions[&id]
        .chunks
        .pages()
        .iter()
        .map(|page| page.id)
        .collect()
}

/// Number of slots that list a chunk in files, trash and garbage.
fn counts(lab: &Lab, n: u8) -> Option<(u32, u32, u32)> {
    lab.state
        .chunk(chunk_id(n))
        .map(|chunk| (chunk.published, chunk.trashed, chunk.garbage))
}

#[test]
fn a_publication_changes_only_the_pages_in_which_slots_were_changed() {
    let (mut lab, s, ino, writer) = written(PAGE);
    assert_eq!(pages(&lab, ino), [0, 1, 2]);
    lab.ok(s, publication(writer, &[1, 2, 3, 6, 5]));
    assert_eq!(
        (pages(&lab, ino), lab.content(ino)),
        (vec![0, 3, 2], vec![1, 2, 3, 6, 5])
    );
    assert_eq!(
        [1, 3, 4, 6].map(|n| counts(&lab, n)),
        [(1, 0, 0), (1, 0, 1), (0, 0, 1), (1, 0, 0)].map(Some)
    );
    lab.release();
    assert_eq!(
        [1, 3, 4].map(|n| counts(&lab, n)),
        [Some((1, 0, 0)), Some((1, 0, 0)), None]
    );
    assert_eq!(lab.doomed(1), [4]);
    assert_eq!(
        lab.state.pages.keys().copied().collect::<Vec<_>>(),
        [0, 2, 3]
    );

    // The last page grows, and what is behind the new end goes.
    lab.ok(s, publication(writer, &[1, 2, 3, 6, 5, 7, 8]));
    assert_eq!(pages(&lab, ino), [0, 3, 4, 5]);
    lab.ok(s, publication(writer, &[1, 2, 3]));
    assert_eq!(pages(&lab, ino), [0, 6]);
    lab.ok(s, publication(writer, &[1, 2]));
    assert_eq!(
        (pages(&lab, ino), lab.content(ino)),
        (vec![], vec![1, 2]),
        "a small version has no pages"
    );
    lab.release();
    assert_eq!(
        (lab.state.pages.len(), lab.doomed(1)),
        (0, vec![3, 4, 5, 6, 7, 8])
    );
}

#[test]
fn a_page_counts_in_the_best_standing_of_its_versions() {
    let (mut lab, s, ino, writer) = written(PAGE);
    lab.must(Command::SetTrashRetention {
        retention_ns: 1 << 40,
    });
    let first = lab.state.current_version(ino).expect("published");
    let other = lab.open_write(s, ino);
    lab.ok(s, publication(other, &[1, 2, 3, 4, 6]));
    assert!(lab.state.trashed(first).is_some());
    assert_eq!(
        [1, 5].map(|n| counts(&lab, n)),
        [Some((1, 0, 0)), Some((0, 1, 0))]
    );
    assert_eq!(
        lab.state.counters().trash_chunks,
        1,
        "only chunk 5 is kept for the trash"
    );
    lab.ok(s, Op::AbortFile { file_id: writer });
    lab.ok(s, Op::AbortFile { file_id: other });
    lab.ok(s, unlink(ROOT, "f"));
    assert_eq!([1, 5, 6].map(|n| counts(&lab, n)), [Some((0, 1, 0)); 3]);
    lab.must(Command::DropTrash {
        file_ids: vec![first],
    });
    assert_eq!(
        [1, 5, 6].map(|n| counts(&lab, n)),
        [(0, 1, 0), (0, 0, 1), (0, 1, 0)].map(Some)
    );
    let last = lab
        .state
        .trash_by_age()
        .next()
        .expect("the second version")
        .1;
    let restored = lab
        .attr(
            s,
            Op::Restore {
                file_id: last,
                parent: ROOT,
                name: b"g".to_vec(),
            },
        )
        .ino;
    assert_eq!(
        [1, 5, 6].map(|n| counts(&lab, n)),
        [(1, 0, 0), (0, 0, 1), (1, 0, 0)].map(Some)
    );
    lab.release();
    assert_eq!(
        (lab.content(restored), lab.doomed(1)),
        (vec![1, 2, 3, 4, 6], vec![5])
    );
}

#[test]
fn an_unchanged_slot_can_still_name_new_copies() {
    let (mut lab, s, _, writer) = written(PAGE);
    let chunks =
        [(1, &[][..]), (2, &[3]), (3, &[]), (4, &[]), (5, &[])].map(|(n, nodes)| stored(n, nodes));
    lab.ok(s, commit(writer, &chunks, false));
    let holders = |n| lab.state.chunk(chunk_id(n)).expect("listed").replicas.len();
    assert_eq!([1, 2, 3].map(holders), [2, 3, 2]);
}

#[test]
fn a_chunk_that_another_writer_published_is_no_longer_held() {
    let (mut lab, s, ino, writer) = written(PAGE);
    let other = lab.open_write(s, ino);
    for file in [writer, other] {
        lab.must(Command::CommitChunks {
            receipts: vec![receipt(6, &[1, 2], file)],
        });
    }
    for file in [writer, other] {
        lab.ok(s, publication(file, &[6, 2, 3, 4, file.0[15]]));
        assert_eq!(lab.state.pending(file).expect("open").held_count(), 0);
    }
}

#[test]
fn the_weight_of_a_command_is_what_it_changes() {
    let (mut lab, s, ino, writer) = written(PAGE);
    let weight = |lab: &Lab, command| {
        lab.state.weight(&super::super::Batch {
            now_ns: 0,
            entropy: 0,
            commands: vec![command],
        })
    };
    let publish = |chunks: &[u8]| Command::Mutate {
        session: s,
        seq: 9,
        acked: 0,
        op: publication(writer, chunks),
    };
    // Three pages before and after, and what is in those that differ.
    assert_eq!(weight(&lab, publish(&[1, 2, 3, 4, 5])), 6);
    assert_eq!(weight(&lab, publish(&[1, 2, 3, 6, 5])), 6 + 4);
    assert_eq!(weight(&lab, publish(&[6, 7, 8, 9, 10])), 6 + 10);
    lab.ok(s, publication(writer, &[1, 2, 3, 6, 5]));
    lab.ok(s, publication(writer, &[1, 2, 7, 6, 5]));
    let garbage: Vec<FileId> = lab.state.garbage().map(|(_, id)| id).collect();
    let release = |file_ids: &[FileId]| Command::ReleaseVersions {
        file_ids: file_ids.to_vec(),
    };
    assert_eq!(
        weight(&lab, release(&garbage)),
        (3 + 2) + (3 + 2),
        "one page of each"
    );
    lab.ok(s, Op::AbortFile { file_id: writer });
    lab.ok(s, unlink(ROOT, "f"));
    assert!(lab.state.current_version(ino).is_none());
    let garbage: Vec<FileId> = lab.state.garbage().map(|(_, id)| id).collect();
    assert_eq!(
        weight(&lab, release(&garbage)),
        (3 + 2) + (3 + 2) + (3 + 5),
        "the last one frees what all share"
    );
    let mut leaving = Leaving::default();
    assert_eq!(
        garbage
            .iter()
            .map(|id| lab.state.weight_of_leaving(&mut leaving, *id))
            .max(),
        Some(8)
    );
}

#[test]
fn changes_are_published_only_on_top_of_the_version_that_they_refer_to() {
    let (mut lab, s, ino, writer) = written(PAGE);
    let base = |lab: &Lab| lab.state.current_version(ino).expect("published");
    let first = base(&lab);
    let new = |n| stored(n, &[1, 2]);
    lab.ok(
        s,
        commit_changes(writer, first, 5, &[(1, new(6)), (4, new(7))]),
    );
    assert_eq!(
        (lab.content(ino), pages(&lab, ino)),
        (vec![1, 6, 3, 4, 7], vec![3, 1, 4])
    );
    assert_eq!(
        lab.code(s, commit_changes(writer, first, 5, &[])),
        ErrorCode::VersionConflict
    );
    let second = base(&lab);
    lab.ok(s, commit_changes(writer, second, 8, &[(6, new(8))]));
    assert_eq!(
        lab.content(ino),
        [1, 6, 3, 4, 7, 0, 8, 0],
        "the rest is a hole"
    );
    let third = base(&lab);
    lab.ok(s, commit_changes(writer, third, 3, &[]));
    assert_eq!(lab.content(ino), [1, 6, 3]);

    // The version that another writer has published is as good.
    let other = lab.open_write(s, ino);
    let last = base(&lab);
    lab.ok(s, commit_changes(other, last, 3, &[(0, new(9))]));
    assert_eq!(
        lab.code(s, commit_changes(writer, last, 3, &[(2, new(9))])),
        ErrorCode::VersionConflict
    );
    let last = base(&lab);
    let holes = CommittedChunk {
        length: 0,
        slots: 2,
        ..stored(0, &[])
    };
    for wrong in [
        vec![(3, new(9))],
        vec![(2, holes.clone())],
        vec![(1, new(9)), (0, new(9))],
        vec![(0, holes.clone()), (1, new(9))],
        vec![(0, CommittedChunk { slots: 0, ..new(9) })],
        vec![(0, stored(10, &[1]))],
    ] {
        assert_eq!(
            lab.code(s, commit_changes(writer, last, 3, &wrong)),
            ErrorCode::InvalidArgument,
            "{wrong:?}"
        );
    }
    lab.ok(s, commit_changes(writer, last, 3, &[(1, holes)]));
    assert_eq!(lab.content(ino), [9, 0, 0]);
}

#[test]
fn a_snapshot_from_before_there_were_pages_gets_them() {
    let (mut lab, s, ino, writer) = written(100);
    lab.publish(s, ROOT, "small", &[1, 2]);
    assert!(lab.state.pages.is_empty());
    let state = read(&bytes_of(&lab.state), PAGE).expect("of an older program");
    assert_eq!(check(&state), Ok(()));
    assert_eq!(
        (state.pages.len(), state.layout(ino)),
        (3, lab.state.layout(ino))
    );
    let again = read(&bytes_of(&state), PAGE).expect("just written");
    assert!(again == state);
    lab.state = state;
    lab.ok(s, publication(writer, &[1, 2, 3, 4, 6]));
    assert_eq!(pages(&lab, ino), [0, 1, 3]);
}

#[test]
fn a_snapshot_whose_pages_do_not_fit_is_refused() {
    let (lab, ..) = written(PAGE);
    let refusal = |page_slots| {
        read(&bytes_of(&lab.state), page_slots)
            .map(|_: State| ())
            .expect_err("other pages")
    };
    assert!(
        refusal(1)
            .to_string()
            .contains("a page of an impossible length"),
        "{}",
        refusal(1)
    );
    assert!(
        refusal(3)
            .to_string()
            .contains("pages that do not fit together"),
        "{}",
        refusal(3)
    );
}
