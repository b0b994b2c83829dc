//! The restrictions of credentials: subtree, read-only and identity mapping.

use dfs_proto::{
    convert::{id_bytes, set_attr_to_wire},
    v1::{self, mutate_request::Op},
};
use dfs_types::{
    Attr, CredentialId, ErrorCode, InodeId, SessionId, SetAttr, SetTime, Uuid,
    attr::CAPABILITY_XATTR,
    commit::{Edit, FileCommit, INODE_NUMBER_LEASE_MAX, NewLink},
    credential::{AccessScope, Credential, IdentityMapping, NOBODY},
    lock::LockMode,
};

use super::{checkpoints::reopened, fixture::*};
use crate::query::inode;
use crate::{AccessChecker, ApplyError, Command, CommandBatch, MetaState};

const FIXED: IdentityMapping = IdentityMapping::Fixed { uid: 7, gid: 8 };

/// A cluster with the directories `/a` (mode 0777) and `/b`, and one restricted session.
struct Tenant {
    fixture: Fixture,
    admin: SessionId,
    credential: Credential,
    session: SessionId,
    a: InodeId,
    b: InodeId,
}

impl Tenant {
    fn new(identity: IdentityMapping) -> Self {
        Self::with_scope(AccessScope {
            path: "/a".parse().unwrap(),
            read_only: false,
            identity,
        })
    }

    fn with_scope(scope: AccessScope) -> Self {
        let mut fixture = Fixture::new();
        let admin = fixture.session(1);
        let credential = Credential::client(CredentialId([2; 16]), scope);
        let mut tenant = Self {
            session: fixture.session_of(&credential, 2),
            a: fixture.mkdir(admin, ROOT, "a"),
            b: fixture.mkdir(admin, ROOT, "b"),
            fixture,
            admin,
            credential,
        };
        tenant.set(tenant.a, 0, 0, 0o777);
        tenant
    }

    fn set(&mut self, ino: InodeId, uid: u32, gid: u32, mode: u32) {
        let attrs = SetAttr {
            mode: Some(mode),
            uid: Some(uid),
            gid: Some(gid),
            ..SetAttr::default()
        };
        self.as_admin(Op::SetAttr(set_attr_to_wire(ino, &attrs)));
    }

    fn file(&mut self, parent: InodeId, name: &str) -> InodeId {
        self.fixture.publish(self.admin, parent, name, &[1]).ino
    }

    /// Creates a file of root in `/a`.
    fn roots_file(&mut self, name: &str, mode: u32) -> InodeId {
        let ino = self.file(self.a, name);
        self.set(ino, 0, 0, mode);
        ino
    }

    fn as_admin(&mut self, op: Op) {
        self.fixture.ok(self.admin, op);
    }

    fn run(&mut self, op: Op) -> Attr {
        self.fixture.attr(self.session, op)
    }

    fn code(&mut self, op: Op) -> ErrorCode {
        self.fixture.code(self.session, op)
    }

    fn checker(&self) -> AccessChecker<'_> {
        AccessChecker::new(&self.fixture.state, &self.credential)
    }

    fn read(&self, ino: InodeId) -> Result<(), ErrorCode> {
        self.checker()
            .check_readable(ino)
            .map_err(|error| error.code())
    }

    /// Returns the commit with which root would create a file.
    fn new_file(&mut self, parent: InodeId, name: &str, mode: u32) -> FileCommit {
        let mut file = self.fixture.new_file(self.session, parent, name);
        let new = file.create.as_mut().unwrap();
        new.uid = 0;
        new.gid = 0;
        new.mode = mode;
        file
    }
}

fn truncate(ino: InodeId) -> Op {
    commit(editing(ino, &[], &[Edit::Truncate { size: 1 }]))
}

fn set_attr(ino: InodeId, change: impl FnOnce(&mut SetAttr)) -> Op {
    let mut attrs = SetAttr::default();
    change(&mut attrs);
    Op::SetAttr(set_attr_to_wire(ino, &attrs))
}

fn set_xattr(ino: InodeId, name: &[u8]) -> Op {
    Op::SetXattr(v1::SetXattr {
        ino: ino.0,
        name: name.to_vec().into(),
        value: vec![1].into(),
        create: false,
        replace: false,
    })
}

fn restore(id: InodeId, parent: InodeId) -> Op {
    let name = b"restored".to_vec();
    Op::Restore(v1::Restore {
        id: id.0,
        parent: parent.0,
        name: name.into(),
        is_relocation: false,
    })
}

#[test]
fn client_id_does_not_resume_the_session_of_another_credential() {
    let mut tenant = Tenant::new(IdentityMapping::Trusted);
    let other = tenant.fixture.session_of(&tenant.credential, 1);
    assert_ne!(other, tenant.admin);
    assert_eq!(tenant.fixture.session_of(&tenant.credential, 1), other);
}

#[test]
fn sessions_of_a_restricted_credential_are_bounded() {
    let mut tenant = Tenant::new(IdentityMapping::Trusted);
    let commands = (0..2000_u128).map(|n| {
        Command::OpenSession(v1::LogOpenSession {
            client_id: id_bytes(Uuid(n.to_le_bytes()).as_bytes()),
            description: String::new(),
            credential: Some((&tenant.credential).into()),
        })
    });
    let results = tenant.fixture.state.apply(&CommandBatch {
        now_ns: tenant.fixture.now_ns,
        commands: commands.collect(),
    });
    assert_eq!(
        results[1999],
        Err(ApplyError::TooManySessions { limit: 1024 })
    );
    tenant.fixture.session(9);
}

#[test]
fn ancestors_reveal_only_the_path_of_the_subtree() {
    let tenant = Tenant::new(IdentityMapping::Trusted);
    let checker = tenant.checker();
    assert_eq!(
        checker.lookup(ROOT, b"a").ok(),
        tenant.fixture.look(ROOT, "a").ok()
    );
    let denied = checker.lookup(ROOT, b"b").unwrap_err();
    assert_eq!(denied.code(), ErrorCode::PermissionDenied);
    assert_eq!(checker.lookup(ROOT, b"missing"), Err(denied));
    let root = checker.lookup(tenant.a, b"..").unwrap();
    assert_eq!(
        (root.nlink, root.mtime, root.generation),
        (2, Default::default(), 1)
    );
    assert_eq!(checker.getattr(ROOT), Ok(root));
    assert!(checker.check_listable(ROOT).is_err());

    let hidden = checker.getattr(tenant.b).unwrap_err();
    let missing = inode::require(MetaState::default().core(), tenant.b).unwrap_err();
    assert_eq!(
        (hidden.code(), hidden.to_string()),
        (missing.code(), missing.to_string())
    );
}

#[test]
fn path_of_the_subtree_does_not_follow_symbolic_links() {
    let mut tenant = Tenant::new(IdentityMapping::Trusted);
    tenant.as_admin(rmdir(ROOT, "a"));
    tenant.as_admin(Op::Symlink(v1::Symlink {
        parent: ROOT.0,
        name: "a".into(),
        target: "b".into(),
        uid: 0,
        gid: 0,
    }));
    let code = tenant.checker().lookup(ROOT, b"a").unwrap_err().code();
    assert_eq!(code, ErrorCode::NotFound);
    assert_eq!(tenant.read(tenant.b), Err(ErrorCode::NotFound));
}

#[test]
fn mutations_cannot_cross_the_boundary() {
    let mut tenant = Tenant::new(IdentityMapping::Trusted);
    let Tenant { a, b, .. } = tenant;
    let inside = tenant.file(a, "f");
    let outside = tenant.file(b, "g");
    let created_outside = tenant.new_file(b, "new", 0o644);
    for op in [
        link(outside, a, "x"),
        link(inside, b, "x"),
        rename((a, "f"), (b, "x")),
        rename((b, "g"), (a, "x")),
        rename_with((a, "f"), (b, "g"), false, true),
        unlink(b, "g"),
        truncate(outside),
        set_xattr(outside, b"user.x"),
        commit(editing(inside, &[], &[copy(outside, 0, 0, 1)])),
        commit(creating(outside, a, "x")),
        commit(created_outside),
    ] {
        assert_eq!(tenant.code(op), ErrorCode::NotFound);
    }
    for op in [rmdir(ROOT, "a"), rename((ROOT, "a"), (ROOT, "c"))] {
        assert_eq!(tenant.code(op), ErrorCode::PermissionDenied);
    }

    tenant.as_admin(link(outside, a, "shared"));
    tenant.run(truncate(outside));
    tenant.run(unlink(a, "shared"));
    assert_eq!(tenant.read(outside), Err(ErrorCode::NotFound));
}

#[test]
fn unlinked_files_belong_to_the_place_of_their_last_name() {
    for retention_ns in [0, 1 << 40] {
        let mut tenant = Tenant::new(IdentityMapping::Trusted);
        let Tenant { a, b, admin, .. } = tenant;
        tenant
            .fixture
            .must(Command::SetTrashRetentionNs(retention_ns));
        let dir = tenant.fixture.mkdir(admin, a, "dir");
        let inside = tenant.file(dir, "f");
        let outside = tenant.file(b, "f");
        for op in [unlink(dir, "f"), rmdir(a, "dir"), unlink(b, "f")] {
            tenant.as_admin(op);
        }
        assert_eq!(tenant.code(restore(outside, a)), ErrorCode::NotFound);
        assert!(tenant.checker().may_restore(inside) && !tenant.checker().may_restore(outside));

        let ids = vec![inside, outside];
        tenant
            .fixture
            .must(Command::DropTrash(ids.as_slice().into()));
        tenant.fixture.state = reopened(&tenant.fixture.state);
        tenant.run(truncate(inside));
        assert_eq!(tenant.read(outside), Err(ErrorCode::NotFound));
    }
}

#[test]
fn file_that_never_had_a_name_belongs_to_its_creator() {
    let mut tenant = Tenant::new(IdentityMapping::RootSquash);
    for (session, expected) in [
        (tenant.session, Ok(())),
        (tenant.admin, Err(ErrorCode::NotFound)),
    ] {
        let mut file = tenant.fixture.new_file(session, ROOT, "");
        file.create.as_mut().unwrap().link = NewLink::None;
        let ino = tenant.fixture.attr(session, commit(file)).ino;
        assert_eq!(tenant.read(ino), expected);
    }
}

#[test]
fn inode_numbers_come_from_a_pool_at_a_limited_rate() {
    let mut tenant = Tenant::new(IdentityMapping::Trusted);
    let id = tenant.credential.id;
    let own = tenant.fixture.lease(tenant.session, 10);
    let other = tenant.fixture.lease(tenant.admin, 10);
    let lease = || {
        Op::LeaseInodes(v1::LeaseInodes {
            count: INODE_NUMBER_LEASE_MAX,
        })
    };
    let granted = (0..100).take_while(|_| tenant.fixture.run(tenant.session, lease()).is_ok());
    assert_eq!(granted.count(), 92);
    tenant.fixture.now_ns += 1_000_000_000;
    tenant.fixture.ok(tenant.session, lease());

    let session = tenant.session;
    tenant.fixture.must(Command::CloseSession(session.0));
    let state = reopened(&tenant.fixture.state);
    assert!(state.namespace().is_leased_to(id, own) && !state.namespace().is_leased_to(id, other));
}

#[test]
fn read_only_credential_changes_nothing() {
    let mut tenant = Tenant::with_scope(AccessScope {
        read_only: true,
        ..AccessScope::default()
    });
    let ino = tenant.file(ROOT, "f");
    for op in [
        Op::LeaseInodes(v1::LeaseInodes { count: 1 }),
        mkdir(ROOT, "d"),
        unlink(ROOT, "f"),
        truncate(ino),
    ] {
        assert_eq!(tenant.code(op), ErrorCode::ReadOnly);
    }
    let checker = tenant.checker();
    assert_eq!(checker.check_lock(ino, LockMode::Shared), Ok(()));
    assert_eq!(
        checker.check_lock(ino, LockMode::Exclusive),
        Err(ApplyError::ReadOnlyCredential)
    );
}

#[test]
fn new_inodes_get_the_mapped_owner() {
    for (identity, uid, gid) in [(IdentityMapping::RootSquash, NOBODY, NOBODY), (FIXED, 7, 8)] {
        let mut tenant = Tenant::new(identity);
        let a = tenant.a;
        let file = tenant.new_file(a, "f", 0o6755);
        let attr = tenant.run(commit(file));
        assert_eq!((attr.uid, attr.gid, attr.mode), (uid, gid, 0o6755));

        // Inheriting the group of root must not yield a set-group-id program.
        tenant.set(a, 0, 0, 0o2777);
        let file = tenant.new_file(a, "g", 0o2755);
        let attr = tenant.run(commit(file));
        assert_eq!((attr.uid, attr.gid, attr.mode), (uid, 0, 0o755));
        let attr = tenant.run(set_attr(attr.ino, |attrs| attrs.mode = Some(0o2750)));
        assert_eq!(attr.mode, 0o750);
    }
}

#[test]
fn mapped_identity_has_no_privileges() {
    for identity in [IdentityMapping::RootSquash, FIXED] {
        let mut tenant = Tenant::new(identity);
        let a = tenant.a;
        let private = tenant.roots_file("private", 0o660);
        let shared = tenant.roots_file("shared", 0o6777);
        tenant.set(a, 0, 0, 0o1777);
        let file = tenant.new_file(a, "own", 0o000);
        let own = tenant.run(commit(file)).ino;
        tenant.run(truncate(own));
        assert_eq!(tenant.read(private), Err(ErrorCode::PermissionDenied));
        for op in [
            truncate(private),
            commit(editing(own, &[], &[copy(private, 0, 0, 1)])),
        ] {
            assert_eq!(tenant.code(op), ErrorCode::PermissionDenied);
        }

        let mut with_owner = tenant.new_file(a, "x", 0o4755);
        with_owner.attrs.uid = Some(0);
        let mut with_capability = tenant.new_file(a, "x", 0o755);
        with_capability.create.as_mut().unwrap().xattrs =
            vec![(CAPABILITY_XATTR.to_vec(), vec![1])];
        let device = Op::Mknod(v1::Mknod {
            parent: a.0,
            name: "x".into(),
            kind: v1::FileKind::BlockDevice.into(),
            mode: 0o666,
            umask: 0,
            uid: 7,
            gid: 8,
            rdev: 1,
        });
        for op in [
            commit(with_owner),
            commit(with_capability),
            device,
            set_attr(own, |attrs| attrs.uid = Some(0)),
            set_attr(own, |attrs| attrs.gid = Some(0)),
            set_attr(private, |attrs| attrs.mode = Some(0o666)),
            set_attr(shared, |attrs| attrs.mtime = Some(SetTime::At(BTIME))),
            set_xattr(own, CAPABILITY_XATTR),
            set_xattr(own, b"trusted.x"),
            link(private, a, "x"),
            unlink(a, "shared"),
            rename((a, "own"), (a, "private")),
        ] {
            assert_eq!(tenant.code(op), ErrorCode::NotPermitted);
        }

        tenant.as_admin(set_xattr(shared, CAPABILITY_XATTR));
        let attr = tenant.run(truncate(shared));
        assert_eq!((attr.mode, attr.xattrs.has_capability), (0o777, false));
    }
}

#[test]
fn guessed_inode_needs_search_permission_even_after_its_removal() {
    let mut tenant = Tenant::new(IdentityMapping::RootSquash);
    let a = tenant.a;
    let dir = tenant.fixture.mkdir(tenant.admin, a, "dir");
    let ino = tenant.file(dir, "f");
    tenant.set(ino, 0, 0, 0o644);
    assert_eq!(tenant.read(ino), Ok(()));
    tenant.set(dir, 0, 0, 0o700);
    assert_eq!(tenant.read(ino), Err(ErrorCode::PermissionDenied));
    for op in [unlink(dir, "f"), rmdir(a, "dir")] {
        tenant.as_admin(op);
        assert_eq!(tenant.read(ino), Err(ErrorCode::PermissionDenied));
    }
}

#[test]
fn deleted_directories_keep_protecting_their_files() {
    // The owner and mode of the outer directory, and whether the tenant may search it.
    let cases = [(0, 0o700, false), (0, 0o711, true), (7, 0o700, true)];
    for identity in [IdentityMapping::RootSquash, FIXED] {
        for (uid, mode, is_searchable) in cases {
            let mut tenant = Tenant::new(identity);
            let Tenant { a, admin, .. } = tenant;
            let retention_ns = 1 << 40;
            tenant
                .fixture
                .must(Command::SetTrashRetentionNs(retention_ns));
            let outer = tenant.fixture.mkdir(admin, a, "outer");
            let inner = tenant.fixture.mkdir(admin, outer, "inner");
            let ino = tenant.file(inner, "f");
            tenant.set(ino, 7, 8, 0o600);
            tenant.set(outer, uid, 0, mode);
            for op in [unlink(inner, "f"), rmdir(outer, "inner"), rmdir(a, "outer")] {
                tenant.as_admin(op);
                assert_eq!(tenant.checker().may_restore(ino), is_searchable);
            }
            if !is_searchable {
                assert_eq!(tenant.code(restore(ino, a)), ErrorCode::PermissionDenied);
            }

            tenant
                .fixture
                .must(Command::DropTrash([ino].as_slice().into()));
            tenant.fixture.state = reopened(&tenant.fixture.state);
            assert_eq!(tenant.read(ino).is_ok(), is_searchable);
            tenant.set(a, 0, 0, 0o700);
            assert_eq!(tenant.read(ino), Err(ErrorCode::PermissionDenied));
        }
    }
}

#[test]
fn commit_supersedes_only_files_that_the_credential_may_unlink() {
    let mut tenant = Tenant::new(FIXED);
    let a = tenant.a;
    let b = tenant.b;
    tenant.file(b, "outside");
    tenant.roots_file("sticky", 0o666);
    tenant.set(a, 0, 0, 0o1777);
    let file = tenant.new_file(a, "new", 0o644);
    for (parent, name) in [(b, "outside"), (b, "missing"), (a, "sticky")] {
        let expected = tenant.code(unlink(parent, name));
        let op = commit(superseding(file.clone(), parent, &[name]));
        assert_eq!(tenant.code(op), expected, "{name}");
    }
    assert_eq!(tenant.fixture.names(a), ["sticky"]);
    assert_eq!(tenant.fixture.names(b), ["outside"]);
}

#[test]
fn overwrite_keeps_the_permissions_whatever_the_writer_asks_for() {
    let mut tenant = Tenant::new(IdentityMapping::Fixed { uid: 7, gid: 7 });
    tenant.fixture.must(Command::SetFeatureVersion(3));
    let overwrite = |tenant: &mut Tenant, name, mode| {
        tenant.roots_file(name, mode);
        let mut file = tenant.new_file(tenant.a, name, 0o777);
        file.create.as_mut().unwrap().link = NewLink::Replacing { umask: 0 };
        file.attrs.mode = Some(0o4755);
        commit(file)
    };
    let refused = overwrite(&mut tenant, "readable", 0o644);
    assert_eq!(tenant.code(refused), ErrorCode::PermissionDenied);
    let allowed = overwrite(&mut tenant, "writable", 0o4666);
    let attr = tenant.run(allowed);
    assert_eq!((attr.uid, attr.gid, attr.mode), (0, 0, 0o666));
}
