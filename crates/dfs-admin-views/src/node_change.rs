//! Drain, maintenance and removal of a storage node.

use dfs_proto::v1::{self, AdminState, NodeAction};
use serde::{Serialize, Serializer, ser::SerializeMap as _};

use crate::{
    format::{escape, format_utc},
    json::serialize_names,
    status::StorageNodeStatus,
};

/// The result of a change of a storage node, or of its dry run.
#[derive(Clone, Debug, Serialize)]
pub struct NodeChangeView {
    /// The node after the change.
    pub node: StorageNodeStatus,
    /// `drain`, `undrain`, `maintenance`, `end-maintenance`, `accept` or `remove`.
    #[serde(serialize_with = "serialize_action")]
    pub action: NodeAction,
    /// Whether only the consequences were requested.
    pub dry_run: bool,
    /// Whether the change was applied.
    pub done: bool,
    /// The effect that losing the node would have had before the change.
    #[serde(serialize_with = "serialize_impact")]
    pub impact: v1::NodeImpact,
    /// Why a drain cannot finish, or why a removal needs `--force`.
    pub blockers: Vec<String>,
    /// Risks that do not prevent the change.
    pub warnings: Vec<String>,
}

impl NodeChangeView {
    /// Converts the response to `request`.
    pub fn new(request: &v1::ChangeNodeRequest, response: v1::ChangeNodeResponse) -> Self {
        Self {
            node: StorageNodeStatus::new(response.node.unwrap_or_default()),
            action: request.action(),
            dry_run: request.dry_run,
            done: response.applied,
            impact: response.impact.unwrap_or_default(),
            blockers: response.blockers,
            warnings: response.warnings,
        }
    }

    /// Describes an applied change, and the next step if there is one.
    pub fn describe_result(&self) -> String {
        let name = escape(&self.node.name);
        match (self.action, self.node.admin) {
            // Ending a drain does not end a maintenance, and vice versa.
            (NodeAction::Undrain, AdminState::Maintenance) => format!(
                "{name} is not being drained; run `dfsctl node maintenance {name} --end` to end \
                 its maintenance"
            ),
            (NodeAction::EndMaintenance, AdminState::Draining | AdminState::Drained) => format!(
                "{name} is not in maintenance; run `dfsctl node undrain {name}` to return it to \
                 service"
            ),
            (NodeAction::Undrain | NodeAction::EndMaintenance, _) => {
                format!("{name} is in service")
            }
            (NodeAction::Drain, _) => format!(
                "{name} is being drained; when `dfsctl status` shows it as drained, run `dfsctl \
                 node remove {name}`"
            ),
            (NodeAction::Maintenance, _) => {
                let until = format_utc(self.node.maintenance_until_ns);
                format!("{name} is in maintenance until {until} UTC")
            }
            (NodeAction::Accept, _) => {
                format!("{name} may register with the disks that it has now")
            }
            (NodeAction::Remove, _) => format!(
                "{name} was removed; its data directory cannot be used again and may be deleted"
            ),
            (NodeAction::Unspecified, _) => String::new(),
        }
    }
}

fn serialize_action<S: Serializer>(action: &NodeAction, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(match action {
        NodeAction::Unspecified => "unknown",
        NodeAction::Drain => "drain",
        NodeAction::Undrain => "undrain",
        NodeAction::Maintenance => "maintenance",
        NodeAction::EndMaintenance => "end-maintenance",
        NodeAction::Accept => "accept",
        NodeAction::Remove => "remove",
    })
}

fn serialize_impact<S: Serializer>(
    impact: &v1::NodeImpact,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    /// The protobuf message serializes all its fields except the paths, which are bytes. This
    /// wrapper adds the paths.
    #[derive(Serialize)]
    struct WithPaths<'a> {
        #[serde(flatten)]
        totals: &'a v1::NodeImpact,
        #[serde(flatten, serialize_with = "serialize_paths")]
        paths: &'a v1::NodeImpact,
    }
    WithPaths {
        totals: impact,
        paths: impact,
    }
    .serialize(serializer)
}

fn serialize_paths<S: Serializer>(
    impact: &v1::NodeImpact,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut map = serializer.serialize_map(None)?;
    serialize_names(&mut map, "lost_paths", &impact.lost_paths)?;
    serialize_names(&mut map, "endangered_paths", &impact.endangered_paths)?;
    map.end()
}
