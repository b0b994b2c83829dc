//! Storage nodes: the list by rack, the page of one node, and drain and maintenance.

use std::{
    collections::{BTreeMap, HashMap},
    ffi::OsStr,
    sync::Arc,
};

use askama::Template;
use axum::{
    Extension, Router,
    extract::{Path, State},
    routing::get,
};
use dfs_admin_views::{
    class::{ClassStatus, describe_policy},
    error::CliError,
    event::EventView,
    format::{self, bytes, describe_totals, escape, lower_bound_prefix, pluralize, shell_quote},
    health::HealthCheck,
    node_change::NodeChangeView,
    node_state::state_name,
    status::{ClusterStatus, DiskStatus, StorageNodeStatus},
};
use dfs_proto::v1::{self, AdminState, NodeAction, NodeState};
use dfs_types::units::HumanDuration;

use crate::{
    action::{ActionOutcome, ActionResult, Preview},
    console::{Console, login::LoginRole, monitor::ClusterData},
    html::{
        page::{Page, PageResult},
        pager::Pager,
        url::PageUrl,
        widgets::{self, LoadCells, Message, Meter, SearchFilter, Tone},
    },
};

const NODES_PER_PAGE: usize = 50;
/// Number of events on the page of a node.
const NODE_EVENTS: usize = 10;
/// Number of affected files of each kind in a preview.
const PREVIEW_PATHS: usize = 10;

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/nodes", get(list))
        .route("/nodes/{id}", get(detail))
        .route("/nodes/{id}/{change}", get(preview).post(apply))
}

#[derive(Template)]
#[template(path = "nodes.html")]
struct NodesPage<'a> {
    search: SearchFilter,
    state: &'a str,
    node_count: u64,
    rack_count: u64,
    /// The default of the cluster, if it has one.
    class_policy: Option<String>,
    /// Empty if all nodes have the same class and no policy names one.
    classes: Vec<ClassRow<'a>>,
    racks: Vec<RackSection<'a>>,
    pager: Pager,
}

struct ClassRow<'a> {
    status: &'a ClassStatus,
    meter: Meter,
}

/// The nodes of one rack on the current page.
struct RackSection<'a> {
    name: &'a str,
    /// Covers the whole rack, regardless of filters and pages.
    totals: RackTotals,
    nodes: Vec<NodeRow<'a>>,
}

#[derive(Clone, Copy, Default)]
struct RackTotals {
    nodes: u64,
    nodes_needing_attention: u64,
    used_bytes: u64,
    capacity_bytes: u64,
}

struct NodeRow<'a> {
    status: &'a StorageNodeStatus,
    state: String,
    tone: Tone,
    meter: Meter,
    disks: Vec<DiskRow<'a>>,
    load: LoadCells,
}

impl<'a> NodeRow<'a> {
    fn new(node: &'a StorageNodeStatus, loads: &HashMap<u32, v1::Load>) -> Self {
        Self {
            status: node,
            state: node.state_label().to_lowercase(),
            tone: node.state.into(),
            meter: if node.is_serving() {
                Meter::usage(node.used_bytes, node.capacity_bytes)
            } else {
                Meter::new(node.used_bytes, node.capacity_bytes, Tone::Neutral)
            },
            disks: node
                .disks
                .iter()
                .map(|disk| DiskRow::new(node, disk))
                .collect(),
            load: loads.get(&node.id).copied().into(),
        }
    }

    fn version(&self) -> &str {
        self.status.version.as_deref().unwrap_or("unknown")
    }

    fn last_seen(&self) -> String {
        match self.status.last_seen_ms {
            0..1000 => "just now".to_owned(),
            ms => format!("{} ago", widgets::duration(ms)),
        }
    }

    /// Counts the disks that are failed or read-only, as in `1 disk failed`.
    fn disk_problem(&self) -> Option<String> {
        ["failed", "read-only"].into_iter().find_map(|state| {
            let count = self.disks.iter().filter(|disk| disk.state == state).count();
            (count > 0).then(|| format!("{} {state}", pluralize(count as u64, "disk")))
        })
    }
}

struct DiskRow<'a> {
    status: &'a DiskStatus,
    state: &'static str,
    tone: Tone,
    meter: Meter,
}

impl<'a> DiskRow<'a> {
    fn new(node: &StorageNodeStatus, disk: &'a DiskStatus) -> Self {
        let (state, tone) = if disk.failed {
            ("failed", Tone::Err)
        } else if !node.is_serving() {
            ("unknown", Tone::Neutral)
        } else if disk.read_only {
            ("read-only", Tone::Warn)
        } else {
            ("ok", Tone::Ok)
        };
        Self {
            status: disk,
            state,
            tone,
            meter: Meter::usage(disk.used_bytes, disk.capacity_bytes),
        }
    }
}

fn needs_attention(node: &StorageNodeStatus) -> bool {
    node.state != NodeState::Alive || node.disks.iter().any(|disk| disk.failed || disk.read_only)
}

fn node_loads(data: &ClusterData) -> HashMap<u32, v1::Load> {
    data.load
        .iter()
        .flat_map(|load| &load.nodes)
        .filter_map(|node| Some((node.node_id, node.load?)))
        .collect()
}

/// A sort key that puts `storage-2` before `storage-10`.
fn natural_order(name: &str) -> (&str, usize, &str) {
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
    (stem, name.len(), name)
}

async fn list(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let data = console.data()?;
    let nodes = &data.status.nodes;
    let mut totals: BTreeMap<&str, RackTotals> = BTreeMap::new();
    for node in nodes {
        let rack = totals.entry(&node.rack).or_default();
        rack.nodes += 1;
        rack.nodes_needing_attention += u64::from(needs_attention(node));
        if node.is_serving() {
            rack.used_bytes = rack.used_bytes.saturating_add(node.used_bytes);
            rack.capacity_bytes = rack.capacity_bytes.saturating_add(node.capacity_bytes);
        }
    }

    let search = SearchFilter::new(&url);
    let state = url.text("state");
    let mut matching: Vec<&StorageNodeStatus> = nodes
        .iter()
        .filter(|node| {
            let class = node.class.as_ref().map_or("", |class| class.as_str());
            let version = node.version.as_deref().unwrap_or("unknown");
            search.matches(&[&node.name, &node.address, &node.rack, class, version])
        })
        .filter(|node| match state.as_str() {
            "" => true,
            "attention" => needs_attention(node),
            state => state == state_name(node.state),
        })
        .collect();
    matching.sort_by_key(|node| (natural_order(&node.rack), natural_order(&node.name)));
    let (shown, pager) = Pager::slice(&matching, NODES_PER_PAGE, &url)?;
    let loads = node_loads(&data);
    let overview = &data.status.storage_classes;
    let shows_classes = overview.is_mixed() || overview.in_use;
    let classes = overview.classes.iter().filter(|_| shows_classes);
    let content = NodesPage {
        search,
        state: &state,
        node_count: nodes.len() as u64,
        rack_count: totals.keys().filter(|rack| !rack.is_empty()).count() as u64,
        class_policy: describe_policy(overview.policy),
        classes: classes
            .map(|status| ClassRow {
                status,
                meter: Meter::usage(status.used_bytes, status.capacity_bytes),
            })
            .collect(),
        racks: shown
            .chunk_by(|a, b| a.rack == b.rack)
            .map(|nodes| RackSection {
                name: &nodes[0].rack,
                totals: totals[nodes[0].rack.as_str()],
                nodes: nodes
                    .iter()
                    .map(|node| NodeRow::new(node, &loads))
                    .collect(),
            })
            .collect(),
        pager,
    };
    Ok(Page::new("Storage nodes", &content)?.live())
}

#[derive(Template)]
#[template(path = "node.html")]
struct NodePage<'a> {
    node: NodeRow<'a>,
    now_ns: i64,
    is_draining: bool,
    is_in_maintenance: bool,
    checks: Vec<&'a HealthCheck>,
    events: Vec<&'a EventView>,
}

fn find_node(status: &ClusterStatus, id: u32) -> Result<&StorageNodeStatus, CliError> {
    let node = status.nodes.iter().find(|node| node.id == id);
    node.ok_or_else(|| {
        CliError::not_found(format!("the cluster has no storage node with id {id}"))
            .hint("the event log shows whether it was removed")
    })
}

/// Whether `text` contains `name` as a whole word, so that `node-1` does not match `node-12`.
fn mentions(text: &str, name: &str) -> bool {
    text.split(|c: char| c.is_whitespace() || matches!(c, ',' | ':' | ';' | '(' | ')'))
        .any(|word| word == name)
}

async fn detail(State(console): State<Arc<Console>>, Path(id): Path<u32>) -> PageResult {
    let data = console.data()?;
    let node = find_node(&data.status, id)?;
    let content = NodePage {
        node: NodeRow::new(node, &node_loads(&data)),
        now_ns: data.now_ns,
        is_draining: matches!(node.admin, AdminState::Draining | AdminState::Drained),
        is_in_maintenance: node.admin == AdminState::Maintenance,
        checks: data
            .status
            .health
            .checks
            .iter()
            .filter(|check| mentions(&check.object, &node.name))
            .collect(),
        events: data
            .events
            .iter()
            .rev()
            .filter(|event| mentions(&event.text, &node.name))
            .take(NODE_EVENTS)
            .collect(),
    };
    Ok(Page::new(&node.name, &content)?.live())
}

/// The changes that the console offers. Removal is irreversible and left to the command line.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
enum NodeChange {
    Drain,
    Undrain,
    Maintenance,
    EndMaintenance,
}

impl NodeChange {
    fn request(
        self,
        node: &StorageNodeStatus,
        url: &PageUrl,
    ) -> Result<v1::ChangeNodeRequest, CliError> {
        let (action, duration_ms) = match self {
            Self::Drain => (NodeAction::Drain, 0),
            Self::Undrain => (NodeAction::Undrain, 0),
            Self::EndMaintenance => (NodeAction::EndMaintenance, 0),
            Self::Maintenance => {
                let duration: HumanDuration = url.parse("for")?.ok_or_else(|| {
                    CliError::usage("cannot start the maintenance: no duration was given")
                })?;
                let duration_ms = u64::try_from(duration.0.as_millis()).unwrap_or(u64::MAX);
                (NodeAction::Maintenance, duration_ms)
            }
        };
        Ok(v1::ChangeNodeRequest {
            node: node.name.clone(),
            action: action.into(),
            duration_ms,
            ..Default::default()
        })
    }
}

fn node_url(id: u32) -> PageUrl {
    PageUrl::new(format!("/nodes/{id}"))
}

async fn preview(
    State(console): State<Arc<Console>>,
    Extension(role): Extension<LoginRole>,
    Path((id, change)): Path<(u32, NodeChange)>,
    url: PageUrl,
) -> PageResult {
    let status = console.status()?;
    let node = find_node(&status, id)?;
    let request = v1::ChangeNodeRequest {
        dry_run: true,
        ..change.request(node, &url)?
    };
    let duration = widgets::duration(request.duration_ms);
    let response = console.connection()?.admin().send(request.clone()).await?;
    let result = NodeChangeView::new(&request, response);

    let name = &node.name;
    let argument = shell_quote(OsStr::new(name));
    let argument = argument.display();
    let (button, summary, command) = match change {
        NodeChange::Drain => (
            "Drain",
            format!(
                "{name} receives no new chunks, and its chunks are copied to other nodes. It \
                 serves reads in the meantime. The drain can be cancelled."
            ),
            format!("drain {argument}"),
        ),
        NodeChange::Undrain => (
            "Undrain",
            format!("The drain is cancelled, and {name} receives new chunks again."),
            format!("undrain {argument}"),
        ),
        NodeChange::Maintenance => (
            "Start maintenance",
            format!(
                "For {duration}, {name} receives no new chunks and can be offline without \
                 triggering repair. Chunks with only one other replica are still repaired."
            ),
            format!("maintenance {argument} --for {}", url.text("for")),
        ),
        NodeChange::EndMaintenance => (
            "End maintenance",
            format!("{name} receives new chunks again, and normal failure detection resumes."),
            format!("maintenance {argument} --end"),
        ),
    };
    let title = match change {
        NodeChange::Drain | NodeChange::Undrain => format!("{button} {name}"),
        NodeChange::Maintenance | NodeChange::EndMaintenance => format!("{button} of {name}"),
    };
    let mut preview = Preview::new(title, summary);
    preview.command(format!("dfsctl node {command}"));
    let impact = &result.impact;
    preview.fact("Stored on the node", describe_totals(impact.stored));
    if change == NodeChange::Drain {
        let at_least = lower_bound_prefix(impact.partial);
        let to_copy = describe_totals(impact.to_copy);
        preview.fact("To copy", format!("{at_least}{to_copy}"));
        let targets = pluralize(impact.targets.into(), "other node");
        let free = bytes(impact.free_bytes);
        preview.fact("Free space", format!("{free} on {targets}"));
        // As on the command line, these obstacles do not prevent the drain. It starts, and then
        // waits for more nodes or more space.
        for blocker in &result.blockers {
            preview.warning(format!("The drain cannot finish: {blocker}"));
        }
    }
    if matches!(change, NodeChange::Drain | NodeChange::Maintenance) {
        add_offline_impact(&mut preview, impact);
    }
    for warning in &result.warnings {
        preview.warning(widgets::sentence(warning));
    }
    preview.page(&console, role, button, &url, &node_url(id))
}

/// Adds the effects of the node going offline now.
fn add_offline_impact(preview: &mut Preview, impact: &v1::NodeImpact) {
    let at_least = lower_bound_prefix(impact.partial);
    for (label, totals) in [
        ("Under-replicated without it", impact.under_replicated),
        ("One replica left without it", impact.endangered),
        ("Unreadable without it", impact.lost),
    ] {
        preview.fact(label, format!("{at_least}{}", describe_totals(totals)));
    }
    if impact.lost.is_some_and(|lost| lost.chunks > 0) {
        preview.warning(
            "This node has the only live replica of some chunks. They cannot be read while it is \
             offline.",
        );
    }
    for (effect, files, paths) in [
        ("unreadable", impact.lost_files, &impact.lost_paths),
        (
            "endangered",
            impact.endangered_files,
            &impact.endangered_paths,
        ),
    ] {
        let at_least = lower_bound_prefix(impact.files_incomplete);
        let heading = format!(
            "Without it, {at_least}{} would be {effect}, including:",
            pluralize(files, "file")
        );
        let paths = paths.iter().take(PREVIEW_PATHS).map(escape);
        preview.list(heading, paths.collect());
    }
}

async fn apply(
    State(console): State<Arc<Console>>,
    Path((id, change)): Path<(u32, NodeChange)>,
    url: PageUrl,
) -> ActionResult {
    let status = console.status()?;
    let node = find_node(&status, id)?;
    let request = change.request(node, &url)?;
    let response = console.connection()?.admin().send(request.clone()).await?;
    console.monitor().catch_up().await;
    let notice = NodeChangeView::new(&request, response).describe_result();
    Ok(ActionOutcome::new(node_url(id), notice))
}
