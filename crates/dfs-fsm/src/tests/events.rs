//! The event log: what commands record, and its bounds.

use dfs_proto::v1;
use dfs_types::{
    NodeId,
    node::{NodeLiveness, NodeState},
};

use super::{checkpoints::reopened, fixture::*};
use crate::{
    Command, EventKind,
    records::{EVENT_BYTES_MAX, EVENTS_MAX},
};

fn events_since(fixture: &Fixture, after: u64) -> Vec<EventKind> {
    fixture
        .state
        .cluster()
        .events()
        .after(after)
        .map(|event| event.kind.clone())
        .collect()
}

#[test]
fn first_event_is_cluster_created() {
    let fixture = Fixture::new();
    let events = events_since(&fixture, 0);
    assert_eq!(
        events[0],
        EventKind::ClusterCreated {
            replication: 3,
            write_quorum: 2,
            chunk_size: CHUNK_SIZE
        }
    );
    let joined = |n: u32| EventKind::NodeRegistered {
        node: NodeId(n),
        address: format!("host-{n}:4000"),
        created: true,
    };
    assert_eq!(
        events
            .iter()
            .filter(|kind| kind.name() == "node-registered")
            .count(),
        4
    );
    assert!((1..=4).all(|n| events.contains(&joined(n))), "{events:?}");
}

#[test]
fn node_death_event_reports_its_replicas() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    fixture.publish(session, ROOT, "f", &[1, 2]);
    let before = fixture.state.cluster().events().last_seq();
    fixture.set_health(1, NodeLiveness::Dead);
    fixture.set_health(2, NodeLiveness::Dead);
    fixture.set_health(3, NodeLiveness::Dead);
    let died = |n| EventKind::NodeState {
        node: NodeId(n),
        from: NodeState::Alive,
        to: NodeState::Dead,
        replicas: 2,
    };
    assert_eq!(events_since(&fixture, before), [1, 2, 3].map(died));
}

#[test]
fn registration_event_is_recorded_once_per_incarnation() {
    let mut fixture = Fixture::new();
    let before = fixture.state.cluster().events().last_seq();
    fixture.must(fixture.register(1));
    assert_eq!(events_since(&fixture, before), []);
    let Command::RegisterNode(request) = fixture.register(1) else {
        panic!()
    };
    let address = request.address.clone();
    fixture.must(Command::RegisterNode(v1::RegisterNodeRequest {
        incarnation: 99,
        ..request
    }));
    assert_eq!(
        events_since(&fixture, before),
        [EventKind::NodeRegistered {
            node: NodeId(1),
            address,
            created: false
        }]
    );
}

#[test]
fn sequence_numbers_continue_after_eviction() {
    let mut fixture = Fixture::new();
    let before = fixture.state.cluster().events().last_seq();
    let kind = |n: u64| EventKind::EventsDropped { events: n };
    fixture.must(Command::RecordEvents(
        (0..EVENTS_MAX as u64 + 10)
            .map(kind)
            .collect::<Vec<_>>()
            .iter()
            .collect(),
    ));
    assert_eq!(
        fixture.state.cluster().events().after(0).count(),
        EVENTS_MAX
    );
    assert_eq!(
        fixture.state.cluster().events().last_seq(),
        before + EVENTS_MAX as u64 + 10
    );
    assert_eq!(
        fixture.state.cluster().events().first_seq(),
        fixture.state.cluster().events().last_seq() - EVENTS_MAX as u64 + 1
    );
    assert_eq!(
        reopened(&fixture.state).cluster().events().last_seq(),
        fixture.state.cluster().events().last_seq()
    );
}

#[test]
fn only_audit_events_displace_audit_events() {
    let mut fixture = Fixture::new();
    fixture.must(Command::SetFeatureVersion(3));
    let audit = |action: &str| EventKind::Audit {
        caller: "admin".into(),
        action: action.into(),
    };
    let restored = EventKind::TrashRestored {
        name: "f".repeat(255),
        bytes: 0,
    };
    let mut record = |kind: EventKind, count| {
        fixture.must(Command::RecordEvents(vec![kind; count].iter().collect()));
        fixture.state = reopened(&fixture.state);
        let events = fixture.state.cluster().events().after(0);
        events.map(|event| event.kind.clone()).collect::<Vec<_>>()
    };
    record(audit("first"), 1);
    assert_eq!(record(restored.clone(), EVENTS_MAX + 1)[0], audit("first"));
    let joined = audit(crate::JOIN_ACTION);
    assert_eq!(record(joined, EVENTS_MAX + 1)[0], audit("first"));
    let kept = record(audit("later"), EVENTS_MAX);
    assert!(kept[0] == restored && !kept.contains(&audit("first")));
}

#[test]
fn event_text_and_log_size_are_bounded() {
    let mut fixture = Fixture::new();
    let long = "\u{fc}".repeat(5000);
    let kind = EventKind::ReplicasLost {
        node: NodeId(1),
        replicas: 1,
        reason: long,
    };
    fixture.must(Command::RecordEvents(vec![kind; 4000].iter().collect()));
    let kept = fixture.state.cluster().events().after(0).count() as u64;
    assert!(
        (EVENT_BYTES_MAX / 500..4000).contains(&kept),
        "{kept} events kept"
    );
}
