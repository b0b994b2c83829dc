//! A stripe replaces replicas only if it is intact, and keeps its dead members until it is removed.

use dfs_proto::v1::{self, log_subvolume::Change};
use dfs_types::{
    ChunkId, ChunkRef, NodeId, SessionId, StripeId, SubvolumeId,
    erasure::{ErasureCodec, ErasureMode, ErasurePolicy, Stripe},
    node::NodeLiveness,
    redundancy::RedundancyLevel,
    subvolume::SubvolumePolicy,
};

use super::{checkpoints::reopened, fixture::*};
use crate::{ApplyError, ApplyResult, ChunkUsage, Command, CommandReply, InvalidStripe};

const ALL_NODES: [u32; 4] = [1, 2, 3, 4];

pub(crate) fn policy(mode: &str) -> ErasurePolicy {
    ErasurePolicy {
        mode: Some(mode.parse().expect("a mode")),
        after_s: Some(0),
    }
}

/// A stripe of the `data` chunks, each given with its node, and of parity on the nodes `parity`.
pub(crate) fn stripe(scheme: &str, data: &[(u8, u32)], parity: &[u32]) -> Stripe {
    let mut id = StripeId([data[0].0; StripeId::LEN]);
    id.0[StripeId::LEN - 1] = data[data.len() - 1].0 + 100;
    let data = data.iter().map(|(n, node)| stored(*n, &[*node]));
    let parity = (0..).zip(parity).map(|(index, node)| ChunkRef {
        id: ChunkId::of_parity(id, index),
        ..stored(200 + index, &[*node])
    });
    let scheme = scheme.parse().ok().and_then(ErasureMode::scheme);
    Stripe {
        id,
        codec: ErasureCodec::Cauchy,
        scheme: scheme.expect("a scheme"),
        members: data.chain(parity).collect(),
    }
}

fn create(fixture: &mut Fixture, stripe: &Stripe, replaces: &[&Stripe]) -> ApplyResult {
    fixture.apply(Command::CreateStripe(v1::LogCreateStripe {
        stripe: Some(stripe.into()),
        replaces: Some(v1::LogStripeIds::new(
            &replaces.iter().map(|stripe| stripe.id).collect::<Vec<_>>(),
        )),
    }))
}

fn rejection(fixture: &mut Fixture, stripe: &Stripe, replaces: &[&Stripe]) -> InvalidStripe {
    match create(fixture, stripe, replaces) {
        Err(ApplyError::InvalidStripe { source, .. }) => source,
        other => panic!("{other:?}"),
    }
}

/// Asks for the removal of `stripe`, and returns whether it is gone.
fn try_remove(fixture: &mut Fixture, stripe: &Stripe) -> bool {
    fixture.must(Command::RemoveStripes(v1::LogStripeIds::new(&[stripe.id])));
    fixture.state.chunks().stripe(stripe.id).is_none()
}

/// Drops the only reference to chunk `n`.
fn truncate(fixture: &mut Fixture, session: SessionId, n: u8) {
    let ino = fixture.look(ROOT, &n.to_string()).expect("exists").ino;
    fixture.ok(session, commit(replacing(ino, &[])));
}

fn level(fixture: &Fixture, n: u8) -> RedundancyLevel {
    let chunk = fixture
        .state
        .chunks()
        .get(chunk_id(n))
        .expect("is recorded");
    fixture.state.chunks().redundancy_of(&chunk).level()
}

/// A cluster at 2+2 with the chunks 1 to 4, each in a file of its own and on all nodes.
fn with_chunks() -> (Fixture, SessionId) {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    for n in 1..=4 {
        fixture.publish_chunks(session, ROOT, &n.to_string(), &[stored(n, &ALL_NODES)]);
    }
    fixture.must(Command::SetErasurePolicy(policy("2+2").into()));
    (fixture, session)
}

/// The same, with chunks 1 and 2 in a stripe.
fn with_stripe() -> (Fixture, SessionId, Stripe) {
    let (mut fixture, session) = with_chunks();
    let stripe = stripe("2+2", &[(1, 1), (2, 2)], &[3, 4]);
    create(&mut fixture, &stripe, &[]).expect("valid");
    (fixture, session, stripe)
}

#[test]
fn stripe_leaves_one_replica_of_each_member() {
    let (mut fixture, _, stripe) = with_stripe();
    fixture.state = with_test_limits(reopened(&fixture.state));
    assert_eq!(fixture.state.chunks().stripe(stripe.id), Some(stripe));
    assert_eq!(level(&fixture, 1), RedundancyLevel::Safe);
    // The leader deletes the other replicas, and only while the stripe is intact.
    assert_eq!(fixture.to_delete(2), [0; 0]);
}

#[test]
fn stripe_is_rejected_if_its_inputs_have_changed() {
    let (mut fixture, session) = with_chunks();
    let changed = |n| InvalidStripe::MemberChanged { chunk: chunk_id(n) };
    let crowded = stripe("2+2", &[(1, 1), (2, 2)], &[3, 1]);
    assert_eq!(
        rejection(&mut fixture, &crowded, &[]),
        InvalidStripe::Malformed
    );
    let of_other_policy = stripe("2+1", &[(1, 1), (2, 2)], &[3]);
    assert_eq!(rejection(&mut fixture, &of_other_policy, &[]), changed(1));

    let with_second = |n| stripe("2+2", &[(1, 1), (n, 2)], &[3, 4]);
    let mut of_other_content = with_second(2);
    of_other_content.members[1].sha256[0] ^= 1;
    assert_eq!(rejection(&mut fixture, &of_other_content, &[]), changed(2));
    truncate(&mut fixture, session, 2);
    assert_eq!(rejection(&mut fixture, &with_second(2), &[]), changed(2));
    let (node, chunks) = (NodeId(2), vec![chunk_id(3)]);
    fixture.must(Command::ReplicasLost(v1::LogNodeChunks::new(node, &chunks)));
    assert_eq!(rejection(&mut fixture, &with_second(3), &[]), changed(3));

    fixture.set_health(4, NodeLiveness::Suspect);
    let unavailable = InvalidStripe::NodeUnavailable { node: NodeId(4) };
    assert_eq!(rejection(&mut fixture, &with_second(4), &[]), unavailable);
    fixture.set_health(4, NodeLiveness::Alive);
    create(&mut fixture, &with_second(4), &[]).expect("valid");
    let overlapping = stripe("2+2", &[(4, 2)], &[3, 4]);
    assert_eq!(rejection(&mut fixture, &overlapping, &[]), changed(4));
}

#[test]
fn member_is_lost_only_with_more_than_m_members() {
    let (mut fixture, _, _) = with_stripe();
    for node in [1, 3] {
        fixture.set_health(node, NodeLiveness::Suspect);
        fixture.set_health(node, NodeLiveness::Dead);
        assert!(![RedundancyLevel::Lost, RedundancyLevel::Safe].contains(&level(&fixture, 1)));
    }
    fixture.set_health(4, NodeLiveness::Suspect);
    fixture.set_health(4, NodeLiveness::Dead);
    assert_eq!(level(&fixture, 1), RedundancyLevel::Lost);
    assert_ne!(level(&fixture, 2), RedundancyLevel::Lost);
}

#[test]
fn dead_member_stays_until_the_last_one_dies() {
    let (mut fixture, session, stripe) = with_stripe();
    truncate(&mut fixture, session, 1);
    let dead = fixture.state.chunks().get(chunk_id(1)).expect("is kept");
    assert_eq!(dead.usage(), ChunkUsage::Stripe);
    assert!(!try_remove(&mut fixture, &stripe));
    assert_eq!(fixture.to_delete(1), [0; 0]);
    truncate(&mut fixture, session, 2);
    assert_eq!(fixture.state.chunks().stripe(stripe.id), None);
    assert_eq!(ALL_NODES.map(|node| fixture.to_delete(node).len()), [1; 4]);
}

#[test]
fn commit_that_revives_a_dead_member_keeps_the_stripe() {
    let (mut fixture, session, stripe) = with_stripe();
    truncate(&mut fixture, session, 2);
    let ino = fixture.look(ROOT, "1").expect("exists").ino;
    fixture.ok(session, commit(replacing(ino, &[stored(2, &[1, 2])])));
    assert!(fixture.state.chunks().stripe(stripe.id).is_some());
    assert_eq!(ALL_NODES.map(|node| fixture.to_delete(node).len()), [0; 4]);
}

#[test]
fn stripe_is_removed_only_when_its_data_is_replicated() {
    let (mut fixture, _, stripe) = with_stripe();
    for (n, node) in [(1, 2), (1, 3), (2, 1), (2, 3)] {
        assert!(!try_remove(&mut fixture, &stripe));
        let replicas = vec![(chunk_id(n), NodeId(node))];
        fixture.must(Command::ReplicasAdded(v1::LogReplicas::new(&replicas)));
    }
    assert!(try_remove(&mut fixture, &stripe));
    assert_eq!(
        [1, 2].map(|n| level(&fixture, n)),
        [RedundancyLevel::Safe; 2]
    );
}

#[test]
fn repacking_must_take_every_needed_member() {
    let (mut fixture, session, first) = with_stripe();
    let second = stripe("2+2", &[(3, 3), (4, 4)], &[1, 2]);
    create(&mut fixture, &second, &[]).expect("valid");
    truncate(&mut fixture, session, 2);
    let merged = stripe("2+2", &[(1, 1), (3, 3)], &[2, 4]);
    let left_out = InvalidStripe::MemberLeftOut { chunk: chunk_id(4) };
    assert_eq!(
        rejection(&mut fixture, &merged, &[&first, &second]),
        left_out
    );
    truncate(&mut fixture, session, 4);
    create(&mut fixture, &merged, &[&first, &second]).expect("valid");
    assert_eq!(fixture.state.chunks().stripe(merged.id), Some(merged));
    assert_eq!(
        ALL_NODES.map(|node| fixture.to_delete(node).len()),
        [1, 2, 1, 2]
    );
}

#[test]
fn member_that_a_backup_holds_keeps_its_stripe() {
    const SECOND_NS: i64 = 1_000_000_000;
    let (mut fixture, session, stripe) = with_stripe();
    fixture.must(Command::BeginBackupHoldS(100));
    fixture.now_ns += SECOND_NS;
    truncate(&mut fixture, session, 1);
    truncate(&mut fixture, session, 2);
    assert!(!try_remove(&mut fixture, &stripe));
    fixture.now_ns += 101 * SECOND_NS;
    while fixture.state.chunks().has_expired_holds(fixture.now_ns) {
        fixture.must(Command::ExpireBackups(v1::LogEmpty {}));
    }
    assert_eq!(fixture.state.chunks().stripe(stripe.id), None);
}

#[test]
fn policy_does_not_weaken_clones_outside() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let root = fixture.mkdir(session, ROOT, "scratch");
    let created = fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        SubvolumeId::NONE,
        Change::Create(root.0),
    )));
    let CommandReply::Subvolume { id } = created else {
        panic!("{created:?}");
    };
    let source = fixture.publish(session, root, "inside", &[1, 2]).ino;
    let mut clone = fixture.new_file(session, ROOT, "outside");
    clone.edits.push(copy(source, 0, 0, CHUNK_SIZE.into()));
    fixture.ok(session, commit(clone));
    for (mode, expected) in [("2+1", ["off", "2+1"]), ("2+2", ["2+2", "2+2"])] {
        let policy = SubvolumePolicy {
            erasure: policy(mode),
            ..SubvolumePolicy::default()
        };
        fixture.must(Command::Subvolume(v1::LogSubvolume::new(
            id,
            Change::SetPolicy(policy.into()),
        )));
        let modes = [1, 2].map(|n| {
            let chunk = fixture
                .state
                .chunks()
                .get(chunk_id(n))
                .expect("is recorded");
            ErasureMode::from(fixture.state.chunks().erasure_scheme_of(chunk.subvolume)).to_string()
        });
        assert_eq!(modes, expected);
    }
}
