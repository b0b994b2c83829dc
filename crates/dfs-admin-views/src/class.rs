//! Storage classes, as `dfsctl` and the console show them.

use dfs_proto::v1;
use dfs_types::class::ClassPolicy;
use serde::Serialize;

use crate::{
    format::{bytes, describe_totals, format_seconds},
    json::NameField,
    node_state::is_serving,
};

/// The document of `dfsctl class --json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ClassOverview {
    /// The default of the cluster: the fields `class`, `cold_class` and `cold_after_s`.
    #[serde(flatten)]
    pub policy: ClassPolicy,
    /// Whether any policy names a class. Otherwise chunks are not counted by class.
    pub in_use: bool,
    /// Whether the numbers of chunks may be out of date.
    pub recomputing: bool,
    /// The classes that a node or a policy names, sorted.
    pub classes: Vec<ClassStatus>,
}

/// A storage class.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ClassStatus {
    /// Name of the class.
    pub name: String,
    /// Number of its nodes that are alive and in service.
    pub nodes: u64,
    /// Bytes used on its nodes that are neither dead, draining nor drained, counting every replica.
    pub used_bytes: u64,
    /// Capacity of these nodes in bytes.
    pub capacity_bytes: u64,
    /// Chunks that belong on the class, and still have a replica on another.
    pub incoming: v1::ChunkTotals,
    /// Chunks that could not be read if all nodes of the class failed; `null` while they are not
    /// counted.
    pub lost_on_failure: Option<v1::ChunkTotals>,
    /// The subvolumes with the most bytes in `lost_on_failure`. `/` also stands for the files that
    /// are in no subvolume.
    pub dependents: Vec<NameField>,
    /// Number of subvolumes with such chunks that `dependents` leaves out.
    pub more_dependents: u64,
    /// Why its nodes cannot take the chunks that a policy assigns to them; `null` if they can.
    pub problem: Option<String>,
}

impl ClassOverview {
    /// Extracts the classes from the status of the cluster. A leader of release 0.2.0 reports none.
    #[must_use]
    pub fn new(status: &v1::ClusterStatusResponse) -> Self {
        let wire = status.storage_classes.clone().unwrap_or_default();
        let convert = |class: v1::ClassStatus| {
            let serving = || {
                let nodes = status.nodes.iter();
                nodes.filter(|node| node.class == class.name && offers_space(node))
            };
            let sum =
                |size: fn(&v1::NodeStatus) -> u64| serving().map(size).fold(0, u64::saturating_add);
            let alive = serving().filter(|node| node.state() == v1::NodeState::Alive);
            let paths = class.dependent_paths.iter();
            ClassStatus {
                name: class.name.clone(),
                nodes: alive.count() as u64,
                used_bytes: sum(|node| node.used_bytes),
                capacity_bytes: sum(|node| node.capacity_bytes),
                incoming: class.incoming.unwrap_or_default(),
                lost_on_failure: (class.lost_on_failure)
                    // A new leader has no numbers until its first scan ends.
                    .filter(|lost| wire.in_use && (lost.chunks > 0 || !wire.recomputing)),
                dependents: paths.map(|path| NameField::path(path)).collect(),
                more_dependents: class.more_dependents,
                problem: Some(class.problem.clone()).filter(|problem| !problem.is_empty()),
            }
        };
        Self {
            policy: policy_of(wire.policy.clone()),
            in_use: wire.in_use,
            recomputing: wire.recomputing,
            classes: wire.classes.iter().cloned().map(convert).collect(),
        }
    }

    /// Whether there is more than one class, so that the class of a node is worth showing.
    #[must_use]
    pub fn is_mixed(&self) -> bool {
        self.classes.len() > 1
    }

    /// Describes what remains until all chunks are on their class; `None` if nothing does.
    #[must_use]
    pub fn describe_pending(&self) -> Option<String> {
        let mut pending = Vec::new();
        for class in self.classes.iter().filter(|c| c.incoming.chunks > 0) {
            let chunks = describe_totals(Some(class.incoming));
            pending.push(match &class.problem {
                Some(problem) => format!("{chunks} must move to {}, but {problem}", class.name),
                None => format!("{chunks} must move to {}", class.name),
            });
        }
        if self.recomputing {
            pending.push("the chunks are being counted by class".to_owned());
        }
        (!pending.is_empty()).then(|| pending.join("; "))
    }
}

impl ClassStatus {
    /// Describes the data that cannot be read without the class, as in `4.0 MiB in /a, /b`; `None`
    /// if there is none.
    #[must_use]
    pub fn describe_dependent_data(&self) -> Option<String> {
        let lost = self.lost_on_failure.filter(|lost| lost.chunks > 0)?;
        let paths: Vec<String> = self.dependents.iter().map(ToString::to_string).collect();
        let more = match self.more_dependents {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let size = bytes(lost.bytes);
        Some(format!("{size} in {}{more}", paths.join(", ")))
    }

    /// Describes the impact of the failure of all its nodes.
    #[must_use]
    pub fn describe_failure_impact(&self) -> String {
        match (self.describe_dependent_data(), self.lost_on_failure) {
            (Some(data), _) => format!("LOST: {data}"),
            (None, Some(_)) => "nothing is lost".to_owned(),
            (None, None) => "not counted".to_owned(),
        }
    }
}

/// Returns whether the space of `node` counts for its class. A draining node takes no new replicas.
fn offers_space(node: &v1::NodeStatus) -> bool {
    let is_leaving = node.state() == v1::NodeState::Draining
        || matches!(
            node.admin(),
            v1::AdminState::Draining | v1::AdminState::Drained
        );
    is_serving(node.state()) && !is_leaving
}

/// Converts the settings in a response of the leader, which has validated them.
#[must_use]
pub fn policy_of(wire: Option<v1::ClassPolicy>) -> ClassPolicy {
    wire.and_then(|wire| wire.try_into().ok())
        .unwrap_or_default()
}

/// Returns a text such as `ssd` or `ssd, then hdd after 7d`; `None` if `policy` names no class.
#[must_use]
pub fn describe_policy(policy: ClassPolicy) -> Option<String> {
    let last = policy.final_class()?;
    let Some(after_s) = policy.moves_after_s() else {
        return Some(last.to_string());
    };
    let first = policy.class.as_ref().map_or("any", |class| class.as_str());
    Some(match after_s {
        0 => format!("{first}, then {last} at once"),
        _ => format!("{first}, then {last} after {}", format_seconds(after_s)),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn status() -> v1::ClusterStatusResponse {
        let node = |class: &str, state: v1::NodeState| v1::NodeStatus {
            class: class.to_owned(),
            state: state.into(),
            used_bytes: 10,
            capacity_bytes: 100,
            ..v1::NodeStatus::default()
        };
        let totals = v1::ChunkTotals {
            chunks: 2,
            bytes: 2 << 20,
        };
        let hdd = v1::ClassStatus {
            name: "hdd".to_owned(),
            problem: "it is full".to_owned(),
            incoming: Some(totals),
            lost_on_failure: Some(totals),
            dependent_paths: vec!["/a".into(), "/b\n".into()],
            more_dependents: 3,
        };
        v1::ClusterStatusResponse {
            nodes: vec![
                node("hdd", v1::NodeState::Alive),
                node("hdd", v1::NodeState::Draining),
                v1::NodeStatus {
                    admin: v1::AdminState::Drained.into(),
                    ..node("hdd", v1::NodeState::Suspect)
                },
                node("hdd", v1::NodeState::Dead),
                node("ssd", v1::NodeState::Alive),
            ],
            storage_classes: Some(v1::ClassOverview {
                classes: vec![hdd],
                in_use: true,
                ..v1::ClassOverview::default()
            }),
            ..v1::ClusterStatusResponse::default()
        }
    }

    #[test]
    fn class_sums_its_live_nodes_and_names_its_data() {
        let overview = ClassOverview::new(&status());
        let hdd = &overview.classes[0];
        assert_eq!(
            (hdd.nodes, hdd.used_bytes, hdd.capacity_bytes),
            (1, 10, 100)
        );
        assert_eq!(
            hdd.describe_failure_impact(),
            "LOST: 2.0 MiB in /a, /b\\n and 3 more"
        );
        assert_eq!(
            overview.describe_pending().as_deref(),
            Some("2 chunks (2.0 MiB) must move to hdd, but it is full")
        );
        let json = json!(overview);
        assert_eq!(json.get("cold_class"), Some(&json!(null)));
        assert_eq!(json["classes"][0]["dependents"][0]["path"], "/a");
    }

    #[test]
    fn failure_impact_is_unknown_while_no_policy_names_a_class() {
        let mut status = status();
        status.storage_classes.get_or_insert_default().in_use = false;
        let hdd = &ClassOverview::new(&status).classes[0];
        assert_eq!(hdd.describe_failure_impact(), "not counted");
    }

    #[test]
    fn policy_mentions_the_cold_class_only_if_chunks_move() {
        let describe = |class: &str, cold_class: &str, cold_after_s| {
            describe_policy(ClassPolicy {
                class: class.parse().ok(),
                cold_class: cold_class.parse().ok(),
                cold_after_s,
            })
            .unwrap_or_default()
        };
        assert_eq!(describe("", "", Some(5)), "");
        assert_eq!(describe("ssd", "ssd", Some(5)), "ssd");
        assert_eq!(describe("ssd", "hdd", None), "ssd, then hdd after 7d");
        assert_eq!(describe("", "hdd", Some(0)), "any, then hdd at once");
    }
}
