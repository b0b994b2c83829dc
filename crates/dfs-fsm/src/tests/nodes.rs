//! Numbers, names and states of storage nodes.

use dfs_proto::{
    convert::{id_bytes, state_to_wire},
    v1::{self, log_administer::Action},
};
use dfs_types::{ErrorCode, NodeId, node::NodeLiveness};

use super::fixture::*;
use crate::{ApplyError, Command, CommandReply};

pub(super) fn register(uuid: u8, name: &str, address: &str) -> Command {
    Command::RegisterNode(v1::RegisterNodeRequest {
        node_uuid: id_bytes(&[uuid; 16]),
        name: name.into(),
        address: address.into(),
        rack: "r".into(),
        capacity_bytes: 5,
        incarnation: 77,
        ..Default::default()
    })
}

#[test]
fn node_id_is_stable_for_uuid() {
    let mut fixture = Fixture::new();
    let impostor = fixture.apply(register(1, "other", "elsewhere:4000"));
    let name = "storage-1".to_owned();
    assert_eq!(impostor, Err(ApplyError::DataOfOtherNode { name }));
    let reply = fixture.must(register(1, "storage-1", "elsewhere:4000"));
    assert_eq!(
        reply,
        CommandReply::Node {
            node: NodeId(1),
            created: false
        }
    );
    let node = fixture.state.cluster().node(NodeId(1)).expect("registered");
    assert_eq!(
        (node.name.as_str(), node.rack.as_str(), node.incarnation),
        ("storage-1", "r", 77)
    );
    assert_eq!(
        fixture.must(register(9, "new", "new:4000")),
        CommandReply::Node {
            node: NodeId(5),
            created: true
        }
    );
}

#[test]
fn a_name_is_free_only_after_its_node_is_removed() {
    let mut fixture = Fixture::new();
    for health in [
        NodeLiveness::Alive,
        NodeLiveness::Suspect,
        NodeLiveness::Dead,
    ] {
        fixture.set_health(1, health);
        for (uuid, address) in [(9, "host-1:4000"), (9, "new:4000")] {
            let error = fixture
                .apply(register(uuid, "storage-1", address))
                .expect_err("its disks may return");
            assert_eq!(error.code(), ErrorCode::AlreadyExists);
            assert!(error.to_string().contains("not mounted"), "{error}");
        }
    }
    fixture
        .administer(1, admin(Action::ForceRemove))
        .expect("is a member");
    fixture.must(register(9, "storage-1", "host-1:4000"));
}

#[test]
fn an_address_is_taken_over_only_from_a_node_that_is_not_alive() {
    let mut fixture = Fixture::new();
    assert!(fixture.apply(register(9, "new", "host-1:4000")).is_err());
    fixture.set_health(1, NodeLiveness::Suspect);
    fixture.must(register(9, "new", "host-1:4000"));
    assert_eq!(fixture.node(1).health, NodeLiveness::Dead);
    assert!(
        fixture.apply(fixture.register(1)).is_err(),
        "the old one finds its address taken"
    );
}

#[test]
fn a_node_needs_a_uuid_a_name_and_an_address() {
    let mut fixture = Fixture::new();
    for command in [
        register(0, "a", "a:1"),
        register(9, "", "a:1"),
        register(9, "a", ""),
        register(9, &"x".repeat(300), "a:1"),
    ] {
        assert_eq!(
            fixture.apply(command).expect_err("rejected").code(),
            ErrorCode::InvalidArgument
        );
    }
}

#[test]
fn health_change_is_compare_and_swap() {
    let mut fixture = Fixture::new();
    let set = |from: NodeLiveness, health: NodeLiveness| {
        Command::SetNodeHealth(v1::LogNodeHealth {
            node_id: 1,
            health: state_to_wire(health.into()).into(),
            from: state_to_wire(from.into()).into(),
        })
    };
    let code = fixture
        .apply(set(NodeLiveness::Suspect, NodeLiveness::Dead))
        .expect_err("is alive")
        .code();
    assert_eq!(code, ErrorCode::NodeStateConflict);
    fixture.must(set(NodeLiveness::Alive, NodeLiveness::Suspect));
    fixture.must(fixture.register(1));
    assert!(
        fixture
            .apply(set(NodeLiveness::Suspect, NodeLiveness::Dead))
            .is_err()
    );
}

#[test]
fn deregistered_node_is_suspect_immediately() {
    let mut fixture = Fixture::new();
    let stop = |incarnation| {
        Command::DeregisterNode(v1::DeregisterNodeRequest {
            node_id: 2,
            incarnation,
        })
    };
    assert_eq!(
        fixture.apply(stop(9)).expect_err("another process").code(),
        ErrorCode::NodeStateConflict
    );
    fixture.must(stop(2));
    assert_eq!(fixture.node(2).health, NodeLiveness::Suspect);
    assert!(
        fixture
            .apply(Command::DeregisterNode(v1::DeregisterNodeRequest {
                node_id: 50,
                incarnation: 0
            }))
            .is_err()
    );
}

#[test]
fn node_tracks_chunk_count_and_bytes() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1, 2]);
    let on_holder = fixture.state.chunks().summary().replicas_on(NodeId(1));
    assert_eq!((on_holder.chunks, on_holder.bytes), (2, 200));
    let on_other = fixture.state.chunks().summary().replicas_on(NodeId(4));
    assert_eq!((on_other.chunks, on_other.bytes), (0, 0));
}

#[test]
fn health_change_does_not_change_chunk_records() {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    fixture.publish(s, ROOT, "f", &[1, 2]);
    let before: Vec<_> = fixture.state.chunks().records_after(None).collect();
    fixture.set_health(1, NodeLiveness::Dead);
    assert_eq!(
        fixture
            .state
            .chunks()
            .records_after(None)
            .collect::<Vec<_>>(),
        before
    );
}
