//! Access control lists and file capabilities.

use dfs_proto::{
    convert::set_attr_to_wire,
    v1::{self, mutate_request::Op},
};
use dfs_types::{
    ErrorCode, InodeId, SetAttr, XattrPresence,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR},
    attr::CAPABILITY_XATTR,
    commit::FileCommit,
};

use super::fixture::*;

fn encode(entries: &[(u16, u16, u32)]) -> Vec<u8> {
    let mut value = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        value.extend(tag.to_le_bytes());
        value.extend(permissions.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    value
}

/// An ACL with `u:7:rw-` and `g::---`, whose other entries correspond to `mode`.
pub(super) fn extended_acl(mode: u16) -> Vec<u8> {
    encode(&[
        (0x01, mode >> 6, u32::MAX),
        (0x02, 6, 7),
        (0x04, 0, u32::MAX),
        (0x10, (mode >> 3) & 7, u32::MAX),
        (0x20, mode & 7, u32::MAX),
    ])
}

fn minimal_acl(mode: u16) -> Vec<u8> {
    encode(&[
        (0x01, mode >> 6, u32::MAX),
        (0x04, (mode >> 3) & 7, u32::MAX),
        (0x20, mode & 7, u32::MAX),
    ])
}

pub(super) fn set_xattr(ino: InodeId, name: &[u8], value: Vec<u8>) -> Op {
    Op::SetXattr(v1::SetXattr {
        ino: ino.0,
        name: name.to_vec().into(),
        value: value.into(),
        create: false,
        replace: false,
    })
}

fn chmod(ino: InodeId, mode: u32) -> Op {
    let attrs = SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    };
    Op::SetAttr(set_attr_to_wire(ino, &attrs))
}

fn private_fifo(parent: InodeId) -> Op {
    Op::Mknod(v1::Mknod {
        parent: parent.0,
        name: "fifo".into(),
        kind: v1::FileKind::Fifo.into(),
        mode: 0o666,
        umask: 0o077,
        uid: 1,
        gid: 2,
        rdev: 0,
    })
}

fn new_file_with(fixture: &mut Fixture, xattr: &[u8], value: Vec<u8>) -> FileCommit {
    let session = fixture.session(2);
    let mut file = fixture.new_file(session, ROOT, "new");
    file.create.as_mut().unwrap().xattrs = vec![(xattr.to_vec(), value)];
    file
}

#[test]
fn access_acl_and_mode_stay_consistent() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let ino = fixture.publish(s, ROOT, "f", &[]).ino;
    fixture.ok(s, chmod(ino, 0o4600));

    let attr = fixture.attr(s, set_xattr(ino, ACCESS_ACL_XATTR, extended_acl(0o764)));
    assert_eq!(attr.mode, 0o4764);
    assert!(attr.xattrs.has_access_acl);

    fixture.ok(s, chmod(ino, 0o640));
    let stored = fixture.state.namespace().getxattr(ino, ACCESS_ACL_XATTR);
    assert_eq!(stored, Ok(extended_acl(0o640)));

    let attr = fixture.attr(s, set_xattr(ino, ACCESS_ACL_XATTR, minimal_acl(0o604)));
    assert_eq!(attr.mode, 0o604);
    assert_eq!(fixture.state.namespace().listxattr(ino), Ok(Vec::new()));

    let name = ACCESS_ACL_XATTR.to_vec();
    assert_eq!(
        fixture
            .attr(
                s,
                Op::RemoveXattr(v1::RemoveXattr {
                    ino: ino.0,
                    name: name.into()
                })
            )
            .mode,
        0o604
    );
}

#[test]
fn invalid_and_misplaced_acls_are_rejected() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let ino = fixture.publish(s, ROOT, "f", &[]).ino;
    let new_file = new_file_with(&mut fixture, ACCESS_ACL_XATTR, b"invalid".to_vec());
    for op in [
        set_xattr(ino, ACCESS_ACL_XATTR, b"invalid".to_vec()),
        set_xattr(ROOT, DEFAULT_ACL_XATTR, b"invalid".to_vec()),
        set_xattr(ino, DEFAULT_ACL_XATTR, extended_acl(0o770)),
        commit(new_file),
    ] {
        assert_eq!(fixture.code(s, op), ErrorCode::InvalidArgument);
    }
}

#[test]
fn default_acl_is_inherited_instead_of_the_umask() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    assert_eq!(fixture.attr(s, private_fifo(ROOT)).mode, 0o600);
    fixture.ok(s, set_xattr(ROOT, DEFAULT_ACL_XATTR, extended_acl(0o770)));

    let dir = fixture.attr(s, mkdir(ROOT, "d"));
    assert_eq!(dir.mode, 0o750);
    let state = &fixture.state;
    assert_eq!(
        state.namespace().getxattr(dir.ino, ACCESS_ACL_XATTR),
        Ok(extended_acl(0o750))
    );
    assert_eq!(
        state.namespace().getxattr(dir.ino, DEFAULT_ACL_XATTR),
        Ok(extended_acl(0o770))
    );

    let fifo = fixture.attr(s, private_fifo(dir.ino));
    assert_eq!(fifo.mode, 0o660);
    assert!(fifo.xattrs.has_access_acl && !fifo.xattrs.has_default_acl);

    let symlink = Op::Symlink(v1::Symlink {
        parent: dir.ino.0,
        name: "link".into(),
        target: "fifo".into(),
        uid: 1,
        gid: 2,
    });
    let symlink = fixture.attr(s, symlink);
    assert_eq!(symlink.mode, 0o777);
    assert_eq!(symlink.xattrs, XattrPresence::default());
}

#[test]
fn capability_is_removed_with_the_content_or_the_owner() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let file = new_file_with(&mut fixture, CAPABILITY_XATTR, b"granted".to_vec());
    let ino = file.ino;
    fixture.ok(s, commit(appending(file, &[stored(1, &[1, 2, 3])])));
    assert!(fixture.attr(s, chmod(ino, 0o755)).xattrs.has_capability);

    let attrs = SetAttr {
        gid: Some(3),
        ..SetAttr::default()
    };
    for op in [
        commit(appending(FileCommit::new(ino), &[stored(2, &[1, 2, 3])])),
        commit(replacing(ino, &[])),
        commit(FileCommit {
            attrs,
            ..FileCommit::new(ino)
        }),
        Op::SetAttr(set_attr_to_wire(ino, &attrs)),
    ] {
        fixture.ok(s, set_xattr(ino, CAPABILITY_XATTR, b"granted".to_vec()));
        assert!(!fixture.attr(s, op).xattrs.has_capability);
    }
}
