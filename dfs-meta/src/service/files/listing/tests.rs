//! Compares the listing with a sorted set of paths.

use std::collections::BTreeSet;

use dfs_fsm::{Command, CommandBatch, CommandReply};
use dfs_proto::{
    convert::{id_bytes, kind_to_wire},
    v1::mutate_request::Op,
};
use dfs_types::SessionId;
use proptest::prelude::*;

use super::*;

/// Calls [`list`] for an unrestricted credential.
fn list_all(
    state: &MetaState,
    prefix: &[u8],
    after: &[u8],
    limit: usize,
    budget: usize,
) -> Result<ListPage, ErrorCode> {
    let credential = crate::test_support::unrestricted();
    let checker = AccessChecker::new(state, &credential);
    let query = ListQuery {
        prefix,
        depth: Depth::Files,
        xattr_name: b"",
        limit,
    };
    list(state, &checker, &query, after, budget)
}

struct Tree {
    state: MetaState,
    session: SessionId,
    seq: u64,
}

impl Tree {
    fn new() -> Self {
        let mut state = MetaState::default();
        let open = Command::OpenSession(v1::LogOpenSession {
            client_id: id_bytes(&[1; 16]),
            description: String::new(),
            credential: Some((&crate::test_support::unrestricted()).into()),
        });
        let outcome = state
            .apply(&CommandBatch {
                now_ns: 1,
                commands: vec![open],
            })
            .remove(0);
        let Ok(CommandReply::Session { session }) = outcome else {
            panic!("{outcome:?}")
        };
        Self {
            state,
            session,
            seq: 0,
        }
    }

    fn run(&mut self, op: Op) -> Option<InodeId> {
        self.seq += 1;
        let command = Command::Mutate(v1::MutateRequest {
            session_id: self.session.0,
            seq: self.seq,
            acked: self.seq - 1,
            op: Some(op),
        });
        let outcome = self
            .state
            .apply(&CommandBatch {
                now_ns: 1,
                commands: vec![command],
            })
            .remove(0);
        match outcome {
            Ok(CommandReply::Mutated { attr, .. }) => Some(attr.ino),
            _ => None,
        }
    }

    /// Creates a file and its ancestors. Returns `false` if a component is taken by something else.
    fn create_file(&mut self, path: &[u8]) -> bool {
        let parts: Vec<&[u8]> = path[1..].split(|b| *b == b'/').collect();
        let (name, ancestors) = parts.split_last().expect("a path has a name");
        let mut parent = InodeId::ROOT;
        for part in ancestors {
            parent = match self.state.namespace().lookup(parent, part) {
                Ok(attr) if attr.kind == FileKind::Directory => attr.ino,
                Ok(_) => return false,
                Err(_) => {
                    let op = Op::Mkdir(v1::Mkdir {
                        parent: parent.0,
                        name: part.to_vec().into(),
                        mode: 0o755,
                        umask: 0,
                        uid: 0,
                        gid: 0,
                    });
                    self.run(op).expect("the name is free")
                }
            };
        }
        let kind = FileKind::Fifo;
        let name = name.to_vec();
        self.run(Op::Mknod(v1::Mknod {
            parent: parent.0,
            name: name.into(),
            kind: kind_to_wire(kind).into(),
            mode: 0o644,
            umask: 0,
            uid: 0,
            gid: 0,
            rdev: 0,
        }))
        .is_some()
    }
}

/// Returns the concatenation of all pages.
fn list_all_pages(state: &MetaState, prefix: &[u8], limit: usize, budget: usize) -> Vec<Vec<u8>> {
    let mut after = Vec::new();
    let mut found: Vec<Vec<u8>> = Vec::new();
    for _ in 0..10_000 {
        let page = list_all(state, prefix, &after, limit, budget).expect("lists");
        found.extend(page.files.into_iter().map(|file| file.path.to_vec()));
        match page.resume {
            Some(resume) => after = resume,
            None => return found,
        }
    }
    panic!("the listing of {prefix:?} does not end");
}

fn name() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(
        prop_oneof![Just(b'a'), Just(b'b'), Just(b'!'), Just(b'.'), Just(b'0')],
        1..4,
    )
    .prop_filter("dots are special", |name| name != b"." && name != b"..")
}

fn path() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(name(), 1..4)
        .prop_map(|parts| [b"/".as_slice(), &parts.join(&b'/')].concat())
}

proptest! {
    #[test]
    fn pages_list_matching_paths_in_byte_order(
        paths in proptest::collection::vec(path(), 0..40),
        prefix in prop_oneof![Just(b"/".to_vec()), path()],
        limit in 1..8usize,
        budget in 1..20usize,
    ) {
        let mut tree = Tree::new();
        let model: BTreeSet<Vec<u8>> = paths.into_iter().filter(|path| tree.create_file(path)).collect();
        let expected: Vec<_> = model.iter().filter(|path| path.starts_with(&prefix)).cloned().collect();
        prop_assert_eq!(list_all_pages(&tree.state, &prefix, limit, budget), expected);
    }
}

proptest! {
    #[test]
    fn directories_are_listed_in_byte_order_after_any_path(
        paths in proptest::collection::vec(path(), 0..40),
        prefix in prop_oneof![Just(b"/".to_vec()), path(), path().prop_map(|path| [&path[..], b"/"].concat())],
        start in prop_oneof![Just(Vec::new()), path(), path().prop_map(|path| [&path[..], b"/"].concat())],
        depth in prop_oneof![Just(Depth::Tree), Just(Depth::Directory)],
        limit in 1..8usize,
        budget in 1..20usize,
    ) {
        let mut tree = Tree::new();
        let mut model = BTreeSet::new();
        for path in paths.into_iter().filter(|path| tree.create_file(path)) {
            let ends = (2..=path.len()).filter(|end| *end == path.len() || path[end - 1] == b'/');
            model.extend(ends.map(|end| path[..end].to_vec()));
        }
        model.retain(|path| {
            let rest = path.strip_prefix(&prefix[..]);
            let is_nested = rest.is_some_and(|rest| rest.iter().rev().skip(1).any(|byte| *byte == b'/'));
            rest.is_some_and(|rest| !rest.is_empty() || !prefix.ends_with(b"/"))
                && *path > start
                && !(is_nested && depth == Depth::Directory)
        });

        let credential = crate::test_support::unrestricted();
        let checker = AccessChecker::new(&tree.state, &credential);
        let query = ListQuery { prefix: &prefix, depth, xattr_name: b"", limit };
        let mut found = Vec::new();
        let mut after = Some(start);
        while let Some(cursor) = after {
            let page = list(&tree.state, &checker, &query, &cursor, budget).expect("lists");
            found.extend(page.files.into_iter().map(|file| file.path.to_vec()));
            prop_assert!(found.len() <= model.len());
            after = page.resume;
        }
        prop_assert_eq!(found, Vec::from_iter(model));
    }
}

#[test]
fn large_directory_is_paginated() {
    let mut tree = Tree::new();
    let mut expected: Vec<Vec<u8>> = (0..700).map(|n| format!("/d/{n}").into_bytes()).collect();
    expected
        .iter()
        .for_each(|path| assert!(tree.create_file(path)));
    expected.sort();
    assert_eq!(list_all_pages(&tree.state, b"/", 100, 10), expected);
    assert_eq!(
        list_all_pages(&tree.state, b"/d/69", 4096, ENTRIES_PER_READ).len(),
        11
    );
    assert!(list_all_pages(&tree.state, b"/nothing/here", 10, 10).is_empty());
}

#[test]
fn page_reads_records_in_proportion_to_its_size() {
    let is_full_size = std::env::var_os("DFS_TEST_FULL_SIZE").is_some();
    let entries = if is_full_size { 1_000_000 } else { 20_000 };
    let mut tree = Tree::new();
    for n in 0..entries {
        assert!(tree.create_file(format!("/d/{n:07}").as_bytes()));
    }
    let credential = crate::test_support::unrestricted();
    let after = format!("/d/{:07}", entries / 2);
    for depth in [Depth::Tree, Depth::Directory] {
        let query = ListQuery {
            prefix: b"/d/",
            depth,
            xattr_name: b"user.tag",
            limit: 1000,
        };
        let page = tree.state.read_metered(5 * query.limit as u64, |state| {
            let checker = AccessChecker::new(state, &credential);
            list(state, &checker, &query, after.as_bytes(), ENTRIES_PER_READ)
        });
        let page = page.expect("within the budget").expect("lists");
        assert_eq!(page.files.len(), query.limit);
    }
}

#[test]
fn empty_directories_are_walked_within_the_budget() {
    let mut tree = Tree::new();
    for n in 0..500 {
        let op = Op::Mkdir(v1::Mkdir {
            parent: InodeId::ROOT.0,
            name: format!("{n:03}").into_bytes().into(),
            mode: 0,
            umask: 0,
            uid: 0,
            gid: 0,
        });
        tree.run(op).expect("free");
    }
    assert!(tree.create_file(b"/zzz"));
    let first = list_all(&tree.state, b"/", b"", 10, 50).expect("lists");
    assert!(first.files.is_empty() && first.resume.is_some());
    assert_eq!(
        list_all_pages(&tree.state, b"/", 10, 50),
        [b"/zzz".to_vec()]
    );
}

#[test]
fn pages_of_long_paths_are_bounded_in_bytes() {
    let mut tree = Tree::new();
    let dir = format!("/{}", "d".repeat(255)).repeat(200);
    let expected: Vec<_> = (10..70)
        .map(|n| format!("{dir}/{n}").into_bytes())
        .collect();
    assert!(expected.iter().all(|path| tree.create_file(path)));
    let first = list_all(&tree.state, b"/", b"", LIST_MAX, ENTRIES_PER_READ).expect("lists");
    let bytes: usize = first.files.iter().map(|file| file.path.len()).sum();
    assert!(bytes < 1_100_000, "{bytes} bytes");
    assert!(list_all_pages(&tree.state, b"/", LIST_MAX, ENTRIES_PER_READ) == expected);
}
