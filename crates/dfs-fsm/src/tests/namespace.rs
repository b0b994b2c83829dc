//! Names, directories, links, renames, attributes.

use dfs_proto::{
    convert::{kind_to_wire, set_attr_to_wire},
    v1::{self, mutate_request::Op},
};
use dfs_types::{ErrorCode, FileKind, InodeId, SetAttr, SetTime, Timestamp};

use super::fixture::*;
use crate::CommandReply;

#[test]
fn names_are_checked() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let ino = fixture.lease(s, 1);
    let long = "x".repeat(256);
    for (name, code) in [
        ("", ErrorCode::InvalidArgument),
        (".", ErrorCode::InvalidArgument),
        ("..", ErrorCode::InvalidArgument),
        ("a/b", ErrorCode::InvalidArgument),
        ("a\0", ErrorCode::InvalidArgument),
        (&long, ErrorCode::NameTooLong),
    ] {
        assert_eq!(fixture.code(s, mkdir(ROOT, name)), code, "{name:?}");
        assert_eq!(
            fixture.code(s, commit(creating(ino, ROOT, name))),
            code,
            "{name:?}"
        );
        assert_eq!(
            fixture.code(s, rename((ROOT, "a"), (ROOT, name))),
            code,
            "{name:?}"
        );
    }
    fixture.mkdir(s, ROOT, &"x".repeat(255));
}

#[test]
fn directories_count_their_subdirectories() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let a = fixture.mkdir(s, ROOT, "a");
    let b = fixture.mkdir(s, a, "b");
    fixture.publish(s, a, "f", &[1]);
    assert_eq!(fixture.look(ROOT, "a").map(|attr| attr.nlink), Ok(3));
    fixture.ok(s, rename((a, "b"), (ROOT, "b")));
    assert_eq!(
        fixture.state.namespace().getattr(a).map(|attr| attr.nlink),
        Ok(2)
    );
    assert_eq!(
        fixture
            .state
            .namespace()
            .getattr(ROOT)
            .map(|attr| attr.nlink),
        Ok(4)
    );
    assert_eq!(
        fixture
            .state
            .namespace()
            .lookup(b, b"..")
            .map(|attr| attr.ino),
        Ok(ROOT)
    );
    assert_eq!(
        fixture
            .state
            .namespace()
            .lookup(ROOT, b"..")
            .map(|attr| attr.ino),
        Ok(ROOT)
    );
    assert_eq!(
        fixture
            .state
            .namespace()
            .lookup(b, b".")
            .map(|attr| attr.ino),
        Ok(b)
    );
}

#[test]
fn rmdir_requires_empty_directory() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let a = fixture.mkdir(s, ROOT, "a");
    fixture.publish(s, a, "f", &[]);
    assert_eq!(fixture.code(s, rmdir(ROOT, "a")), ErrorCode::NotEmpty);
    assert_eq!(fixture.code(s, rmdir(a, "f")), ErrorCode::NotDirectory);
    assert_eq!(fixture.code(s, unlink(ROOT, "a")), ErrorCode::IsDirectory);
    assert_eq!(fixture.code(s, rmdir(ROOT, "none")), ErrorCode::NotFound);
    fixture.ok(s, unlink(a, "f"));
    let removed = fixture.attr(s, rmdir(ROOT, "a"));
    assert_eq!(
        (removed.ino, removed.nlink, removed.ctime),
        (a, 0, fixture.now())
    );
    assert_eq!(fixture.look(ROOT, "a"), Err(ErrorCode::NotFound));
    assert_eq!(fixture.code(s, mkdir(a, "x")), ErrorCode::NotFound);
}

#[test]
fn non_directory_has_no_entries() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let file = fixture.publish(s, ROOT, "f", &[1]).ino;
    assert_eq!(fixture.code(s, mkdir(file, "x")), ErrorCode::NotDirectory);
    assert_eq!(fixture.look(file, "x"), Err(ErrorCode::NotDirectory));
    assert_eq!(
        fixture.code(s, mkdir(InodeId(99), "x")),
        ErrorCode::NotFound
    );
}

#[test]
fn entries_are_listed_in_byte_order_and_pages() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    for name in ["b", "a", "ab", "c", "aa"] {
        fixture.mkdir(s, ROOT, name);
    }
    fixture.publish(s, ROOT, "ac", &[]);
    let mut after = Vec::new();
    let mut seen = Vec::new();
    loop {
        let page = fixture
            .state
            .namespace()
            .readdir(ROOT, &after, 2)
            .expect("a directory");
        seen.extend(
            page.entries
                .iter()
                .map(|entry| String::from_utf8_lossy(&entry.name).into_owned()),
        );
        if page.end {
            break;
        }
        after = page
            .entries
            .last()
            .expect("a page that is not the last has entries")
            .name
            .clone();
    }
    assert_eq!(seen, ["a", "aa", "ab", "ac", "b", "c"]);
}

#[test]
fn a_rename_replaces_a_file_and_its_content_becomes_garbage() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let new = fixture.publish(s, ROOT, "new", &[1]);
    let old = fixture.publish(s, ROOT, "old", &[2]);
    let CommandReply::Mutated { attr, replaced } =
        fixture.ok(s, rename((ROOT, "new"), (ROOT, "old")))
    else {
        panic!("wrong reply");
    };
    assert_eq!((attr.ino, attr.ctime), (new.ino, fixture.now()));
    assert_eq!(
        replaced.map(|attr| (attr.ino, attr.nlink)),
        Some((old.ino, 0))
    );
    assert_eq!(fixture.names(ROOT), ["old"]);
    assert_eq!(fixture.look(ROOT, "old").map(|attr| attr.ino), Ok(new.ino));
    assert_eq!(
        fixture
            .state
            .namespace()
            .garbage()
            .map(|(_, id)| id)
            .collect::<Vec<_>>(),
        [old.ino]
    );
}

#[test]
fn rename_checks_kinds_and_emptiness() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let a = fixture.mkdir(s, ROOT, "a");
    let b = fixture.mkdir(s, ROOT, "b");
    fixture.publish(s, ROOT, "f", &[1]);
    fixture.publish(s, b, "x", &[2]);
    assert_eq!(
        fixture.code(s, rename((ROOT, "a"), (ROOT, "f"))),
        ErrorCode::NotDirectory
    );
    assert_eq!(
        fixture.code(s, rename((ROOT, "f"), (ROOT, "a"))),
        ErrorCode::IsDirectory
    );
    assert_eq!(
        fixture.code(s, rename((ROOT, "a"), (ROOT, "b"))),
        ErrorCode::NotEmpty
    );
    fixture.ok(s, rename((ROOT, "b"), (ROOT, "a")));
    assert_eq!(fixture.look(ROOT, "a").map(|attr| attr.ino), Ok(b));
    assert_eq!(
        fixture.state.namespace().getattr(a),
        Err(ErrorCode::NotFound)
    );
    assert_eq!(
        fixture
            .state
            .namespace()
            .getattr(ROOT)
            .map(|attr| attr.nlink),
        Ok(3)
    );
}

#[test]
fn rename_cannot_create_cycle() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let a = fixture.mkdir(s, ROOT, "a");
    let b = fixture.mkdir(s, a, "b");
    let c = fixture.mkdir(s, b, "c");
    fixture.mkdir(s, ROOT, "d");
    assert_eq!(
        fixture.code(s, rename((ROOT, "a"), (a, "x"))),
        ErrorCode::InvalidArgument
    );
    assert_eq!(
        fixture.code(s, rename((ROOT, "a"), (c, "x"))),
        ErrorCode::InvalidArgument
    );
    assert_eq!(
        fixture.code(s, rename_with((ROOT, "d"), (c, "x"), false, true)),
        ErrorCode::NotFound
    );
    fixture.mkdir(s, c, "x");
    assert_eq!(
        fixture.code(s, rename_with((ROOT, "a"), (c, "x"), false, true)),
        ErrorCode::InvalidArgument
    );
    assert_eq!(
        fixture.code(s, rename_with((c, "x"), (ROOT, "a"), false, true)),
        ErrorCode::InvalidArgument
    );
    fixture.ok(s, rename_with((c, "x"), (ROOT, "d"), false, true));
}

#[test]
fn a_rename_onto_itself_or_its_other_name_changes_nothing() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let file = fixture.publish(s, ROOT, "a", &[1]).ino;
    fixture.ok(s, link(file, ROOT, "b"));
    fixture.ok(s, rename((ROOT, "a"), (ROOT, "a")));
    fixture.ok(s, rename((ROOT, "a"), (ROOT, "b")));
    assert_eq!(fixture.names(ROOT), ["a", "b"]);
    assert_eq!(
        fixture.code(s, rename_with((ROOT, "a"), (ROOT, "a"), true, false)),
        ErrorCode::AlreadyExists
    );
}

#[test]
fn rename_honors_flags() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let d = fixture.mkdir(s, ROOT, "d");
    let f = fixture.publish(s, d, "f", &[1]).ino;
    assert_eq!(
        fixture.code(s, rename_with((d, "f"), (ROOT, "d"), true, false)),
        ErrorCode::AlreadyExists
    );
    assert_eq!(
        fixture.code(s, rename_with((d, "f"), (ROOT, "d"), true, true)),
        ErrorCode::InvalidArgument
    );
    let e = fixture.mkdir(s, ROOT, "e");
    fixture.ok(s, rename_with((d, "f"), (ROOT, "e"), false, true));
    assert_eq!(fixture.look(d, "f").map(|attr| attr.ino), Ok(e));
    assert_eq!(fixture.look(ROOT, "e").map(|attr| attr.ino), Ok(f));
    assert_eq!(
        fixture
            .state
            .namespace()
            .getattr(ROOT)
            .map(|attr| attr.nlink),
        Ok(3)
    );
    assert_eq!(
        fixture.state.namespace().getattr(d).map(|attr| attr.nlink),
        Ok(3)
    );
}

#[test]
fn hard_links_share_inode_until_last_unlink() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let file = fixture.publish(s, ROOT, "a", &[1]).ino;
    let d = fixture.mkdir(s, ROOT, "d");
    assert_eq!(fixture.attr(s, link(file, d, "b")).nlink, 2);
    assert_eq!(fixture.code(s, link(d, ROOT, "x")), ErrorCode::NotPermitted);
    assert_eq!(
        fixture.code(s, link(file, ROOT, "d")),
        ErrorCode::AlreadyExists
    );
    assert_eq!(fixture.attr(s, unlink(ROOT, "a")).nlink, 1);
    assert_eq!(fixture.content(file), [1]);
    assert_eq!(fixture.attr(s, unlink(d, "b")).nlink, 0);
    fixture.release();
    assert_eq!(
        fixture.state.namespace().getattr(file),
        Err(ErrorCode::NotFound)
    );
}

#[test]
fn the_setgid_bit_of_a_directory_is_inherited() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let d = fixture.mkdir(s, ROOT, "d");
    let set = SetAttr {
        mode: Some(0o2775),
        gid: Some(77),
        ..SetAttr::default()
    };
    fixture.ok(s, Op::SetAttr(set_attr_to_wire(d, &set)));
    let sub = fixture.attr(s, mkdir(d, "sub"));
    assert_eq!((sub.mode, sub.gid), (0o2755, 77));
    let file = fixture.attr(
        s,
        Op::Mknod(v1::Mknod {
            parent: d.0,
            name: "f".into(),
            kind: v1::FileKind::File.into(),
            mode: 0o644,
            umask: 0,
            uid: 1,
            gid: 2,
            rdev: 0,
        }),
    );
    assert_eq!((file.mode, file.gid), (0o644, 77));
}

#[test]
fn mutations_update_timestamps() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let d = fixture.mkdir(s, ROOT, "d");
    let made = fixture.state.namespace().getattr(d).expect("made");
    assert_eq!(
        (made.atime, made.mtime, made.ctime),
        (fixture.now(), fixture.now(), fixture.now())
    );
    fixture.mkdir(s, d, "x");
    assert_eq!(
        fixture.state.namespace().getattr(d).map(|attr| attr.mtime),
        Ok(fixture.now())
    );
    let distant = Timestamp::new(i64::MIN, 999_999_999).expect("valid");
    let set = SetAttr {
        atime: Some(SetTime::At(distant)),
        mtime: Some(SetTime::Now),
        ..SetAttr::default()
    };
    let attr = fixture.attr(s, Op::SetAttr(set_attr_to_wire(d, &set)));
    assert_eq!(
        (attr.atime, attr.mtime, attr.ctime),
        (distant, fixture.now(), fixture.now())
    );
    assert_eq!(attr.btime, made.ctime);
    assert!(attr.generation > made.generation);
}

#[test]
fn special_files_and_symlinks() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let mknod = |name: &str, kind| {
        Op::Mknod(v1::Mknod {
            parent: ROOT.0,
            name: name.to_owned().into(),
            kind: kind_to_wire(kind).into(),
            mode: 0o600,
            umask: 0,
            uid: 0,
            gid: 0,
            rdev: 7,
        })
    };
    let device = fixture.attr(s, mknod("dev", FileKind::CharDevice));
    assert_eq!((device.kind, device.rdev), (FileKind::CharDevice, 7));
    assert_eq!(fixture.attr(s, mknod("fifo", FileKind::Fifo)).rdev, 0);
    let file = fixture.attr(s, mknod("file", FileKind::File));
    assert_eq!((file.size, file.data_version), (0, 1));
    assert_eq!(
        fixture.code(s, mknod("d", FileKind::Directory)),
        ErrorCode::InvalidArgument
    );
    assert_eq!(
        fixture.code(s, mknod("dev", FileKind::Fifo)),
        ErrorCode::AlreadyExists
    );
    let symlink = |target: &[u8]| {
        Op::Symlink(v1::Symlink {
            parent: ROOT.0,
            name: "link".into(),
            target: target.to_vec().into(),
            uid: 0,
            gid: 0,
        })
    };
    assert_eq!(fixture.code(s, symlink(b"")), ErrorCode::InvalidArgument);
    assert_eq!(
        fixture.code(s, symlink(&[b'x'; 4096])),
        ErrorCode::NameTooLong
    );
    let link = fixture.attr(s, symlink(b"../else\xff"));
    assert_eq!(
        (link.kind, link.size, link.mode),
        (FileKind::Symlink, 8, 0o777)
    );
    assert_eq!(
        fixture.state.namespace().readlink(link.ino),
        Ok(b"../else\xff".to_vec())
    );
    assert_eq!(
        fixture.state.namespace().readlink(device.ino),
        Err(ErrorCode::InvalidArgument)
    );
    fixture.ok(s, unlink(ROOT, "dev"));
    assert_eq!(
        fixture.state.namespace().getattr(device.ino),
        Err(ErrorCode::NotFound)
    );
}

#[test]
fn xattr_flags_and_limits_are_enforced() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let set = |name: &[u8], size: usize, create, replace| {
        Op::SetXattr(v1::SetXattr {
            ino: ROOT.0,
            name: name.to_vec().into(),
            value: vec![7; size].into(),
            create,
            replace,
        })
    };
    assert_eq!(
        fixture.code(s, set(b"user.a", 1, false, true)),
        ErrorCode::NoAttribute
    );
    fixture.ok(s, set(b"user.a", 1, true, false));
    assert_eq!(
        fixture.code(s, set(b"user.a", 1, true, false)),
        ErrorCode::AlreadyExists
    );
    fixture.ok(s, set(b"user.a", 2, false, true));
    fixture.ok(s, set(b"user.b", 64 << 10, false, false));
    assert_eq!(
        fixture.code(s, set(b"user.c", (64 << 10) + 1, false, false)),
        ErrorCode::TooLarge
    );
    assert_eq!(
        fixture.code(s, set(&[b'x'; 256], 1, false, false)),
        ErrorCode::NameTooLong
    );
    assert_eq!(
        fixture.code(s, set(b"", 1, false, false)),
        ErrorCode::InvalidArgument
    );
    for name in [b"user.c", b"user.d", b"user.e"] {
        fixture.run(s, set(name, 64 << 10, false, false)).ok();
    }
    assert_eq!(
        fixture.code(s, set(b"user.f", 64 << 10, false, false)),
        ErrorCode::NoSpace
    );
    assert_eq!(
        fixture.state.namespace().getxattr(ROOT, b"user.a"),
        Ok(vec![7; 2])
    );
    fixture.ok(
        s,
        Op::RemoveXattr(v1::RemoveXattr {
            ino: ROOT.0,
            name: "user.a".into(),
        }),
    );
    assert_eq!(
        fixture.code(
            s,
            Op::RemoveXattr(v1::RemoveXattr {
                ino: ROOT.0,
                name: "user.a".into()
            })
        ),
        ErrorCode::NoAttribute
    );
    assert_eq!(
        fixture.state.namespace().getxattr(ROOT, b"user.a"),
        Err(ErrorCode::NoAttribute)
    );
    assert_eq!(
        fixture
            .state
            .namespace()
            .listxattr(ROOT)
            .map(|names| names[0].clone()),
        Ok(b"user.b".to_vec())
    );
}
