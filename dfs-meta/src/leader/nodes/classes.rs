//! Checks whether the storage classes can hold what the policies assign to them, and describes the
//! classes for the status.
//!
//! The state machine accepts every policy, so the leader refuses to set a policy that the nodes
//! cannot satisfy. If nodes fail or fill up later, chunks go to other classes, and the same check
//! produces a health warning.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use dfs_fsm::{ChunkTotals, MetaState};
use dfs_proto::v1;
use dfs_types::{
    InodeId, NodeId, SubvolumeId,
    class::StorageClass,
    erasure::{ErasureMode, ErasureScheme},
    node::NodeState,
    subvolume::SubvolumePolicy,
    text::{pluralize, pluralize_with_verb},
};

use crate::leader::{
    Leader, LeaderError, LeaderSettings,
    chunks::{
        placement::candidate::Candidate,
        redundancy::ClassReport,
        stripes::domains::{check_topology, restrict_to},
    },
};

/// Maximum number of subvolumes that the status lists as depending on a class.
const DEPENDENT_PATHS_MAX: usize = 5;

/// How a policy stores chunks on a class.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum ClassLayout {
    Replicas(u32),
    Stripes(ErasureScheme),
}

impl ClassLayout {
    /// Whether a class that can hold this layout can also hold `other`.
    fn covers(self, other: Self) -> bool {
        match (self, other) {
            (Self::Replicas(own), Self::Replicas(other)) => own >= other,
            _ => self == other,
        }
    }
}

/// What the policies ask of the classes.
type ClassDemands = BTreeSet<(StorageClass, ClassLayout)>;

/// Adds the demands of `policy`, which must be complete: the settings that it inherits, including
/// those of the cluster, are filled in.
fn add_demands(demands: &mut ClassDemands, policy: SubvolumePolicy) {
    let replicas = policy.replicas.map(ClassLayout::Replicas);
    let scheme = policy.erasure.mode.and_then(ErasureMode::scheme);
    let final_class = policy.classes.final_class();
    demands.extend(policy.classes.class.zip(replicas));
    demands.extend(final_class.zip(replicas));
    demands.extend(final_class.zip(scheme.map(ClassLayout::Stripes)));
}

fn current_demands(state: &MetaState) -> ClassDemands {
    PolicyChange::of_subvolume(state, SubvolumeId::NONE, |_| {}).demands(state)
}

/// The settings of the cluster, as the policy that encloses all others.
fn cluster_policy(state: &MetaState) -> SubvolumePolicy {
    let header = state.cluster().header();
    SubvolumePolicy {
        replicas: Some(state.cluster().settings().replication),
        trash_retention_ns: Some(state.namespace().trash_retention_ns()),
        erasure: header.erasure,
        classes: header.classes,
        ..SubvolumePolicy::default()
    }
}

/// New settings for a directory or for the cluster, which have not been applied.
#[derive(Clone, Copy)]
pub(crate) struct PolicyChange {
    /// The innermost subvolume that contains the directory.
    base: SubvolumeId,
    /// Whether the directory is the root of `base`, so that all subvolumes nested in `base` are
    /// affected.
    is_whole: bool,
    /// The settings in the directory after the change, including those from the cluster.
    effective: SubvolumePolicy,
}

impl PolicyChange {
    /// Describes an `edit` of the settings that a subvolume sets itself rather than inherits, or of
    /// the cluster's settings for [`SubvolumeId::NONE`].
    pub(crate) fn of_subvolume(
        state: &MetaState,
        id: SubvolumeId,
        edit: impl FnOnce(&mut SubvolumePolicy),
    ) -> Self {
        let cluster = cluster_policy(state);
        let (mut own, enclosing) = match state.namespace().subvolume(id) {
            Some(subvolume) => {
                let outer = state.namespace().subvolumes().policy_of(subvolume.parent);
                (subvolume.policy, outer.inheriting(cluster))
            }
            None => (cluster, SubvolumePolicy::default()),
        };
        edit(&mut own);
        Self {
            base: id,
            is_whole: true,
            effective: own.inheriting(enclosing),
        }
    }

    /// Describes the change that sets the policy of `dir` to `policy`. `dir` need not be a
    /// subvolume yet.
    pub(crate) fn of_directory(state: &MetaState, dir: InodeId, policy: SubvolumePolicy) -> Self {
        let subvolume = state.namespace().subvolume_of(dir);
        let base = subvolume.map_or(SubvolumeId::NONE, |subvolume| subvolume.id);
        if subvolume.is_some_and(|subvolume| subvolume.root == dir) {
            return Self::of_subvolume(state, base, |own| *own = policy);
        }
        let outer = state.namespace().subvolumes().policy_of(base);
        Self {
            base,
            is_whole: false,
            effective: policy.inheriting(outer).inheriting(cluster_policy(state)),
        }
    }

    /// Returns the settings in the directory after the change, including those from the cluster.
    pub(crate) fn effective(self) -> SubvolumePolicy {
        self.effective
    }

    /// Like [`Self::effective`], for an inode below the directory that belongs to the subvolume
    /// `id`.
    pub(crate) fn effective_in(self, state: &MetaState, id: SubvolumeId) -> SubvolumePolicy {
        let lineage = state.namespace().subvolumes().lineage(id);
        lineage
            .take_while(|subvolume| subvolume.id != self.base)
            .map(|subvolume| subvolume.policy)
            .fold(SubvolumePolicy::default(), SubvolumePolicy::inheriting)
            .inheriting(self.effective)
    }

    /// The demands of the directory and of the subvolumes that are known to be in it.
    fn demands(self, state: &MetaState) -> ClassDemands {
        let mut demands = ClassDemands::new();
        add_demands(&mut demands, self.effective);
        let subvolumes = state.namespace().subvolumes();
        for subvolume in subvolumes.iter() {
            if self.is_whole && subvolumes.is_within(subvolume.id, self.base) {
                add_demands(&mut demands, self.effective_in(state, subvolume.id));
            }
        }
        demands
    }

    /// Checks that the nodes can satisfy the demands that the change adds. Existing demands are not
    /// checked, so that a class that is down does not keep an administrator from changing other
    /// settings, or from moving data off that class.
    pub(crate) fn check(self, leader: &Leader, state: &MetaState) -> Result<(), LeaderError> {
        let candidates = leader.placement.candidates(state);
        let checker = ClassChecker::new(state, &candidates, leader.term.settings());
        let current = current_demands(state);
        for (class, layout) in self.demands(state) {
            let is_new = !current
                .iter()
                .any(|(of, old)| *of == class && old.covers(layout));
            if is_new && let Err(reason) = checker.check(class, layout) {
                return Err(LeaderError::ClassImpossible { reason });
            }
        }
        Ok(())
    }
}

/// Checks whether a set of nodes can meet the demands on each class.
struct ClassChecker<'a> {
    candidates: &'a [Candidate],
    chunk_bytes: u64,
    settings: &'a LeaderSettings,
}

impl<'a> ClassChecker<'a> {
    fn new(state: &MetaState, candidates: &'a [Candidate], settings: &'a LeaderSettings) -> Self {
        Self {
            candidates,
            chunk_bytes: state.cluster().settings().chunk_size.into(),
            settings,
        }
    }

    /// Returns the first reason why `class` cannot meet its `demands`.
    fn problem(&self, demands: &ClassDemands, class: StorageClass) -> Option<String> {
        let mut layouts = demands.iter().filter(|(of, _)| *of == class);
        layouts.find_map(|(_, layout)| self.check(class, *layout).err())
    }

    /// Returns the reason why `class` cannot take a chunk that is stored as `layout` says.
    fn check(&self, class: StorageClass, layout: ClassLayout) -> Result<(), String> {
        let has_room = |node: &&Candidate| node.has_headroom(self.chunk_bytes, self.settings);
        let alive = || {
            self.candidates
                .iter()
                .filter(|node| node.state == NodeState::Alive)
        };
        let in_class = || alive().filter(|node| node.class == Some(class));
        let (count, what) = match layout {
            ClassLayout::Replicas(count) => (count as usize, pluralize(count.into(), "replica")),
            ClassLayout::Stripes(scheme) => {
                (scheme.width() as usize, format!("stripes of {scheme}"))
            }
        };
        let in_service = in_class().count();
        if in_service < count {
            let nodes = pluralize(in_service as u64, "storage node");
            return Err(format!(
                "the class {class} has {nodes} in service, too few for {what}"
            ));
        }
        let full = in_service - in_class().filter(has_room).count();
        if in_service - full < count {
            let nodes = pluralize_with_verb(full as u64, "node");
            return Err(format!(
                "the class {class} has no room for {what}: {nodes} full"
            ));
        }
        if let ClassLayout::Stripes(scheme) = layout {
            return check_topology(&restrict_to(self.candidates, Some(class)), scheme)
                .map_err(|reason| format!("on the class {class}, {reason}"));
        }
        let best = least_shared_domains(alive().filter(has_room).collect(), count);
        if least_shared_domains(in_class().filter(has_room).collect(), count) > best {
            return Err(format!(
                "the class {class} is in too few hosts or racks to spread {what} as widely as the \
                 cluster can"
            ));
        }
        Ok(())
    }
}

/// Returns the least possible number of shared failure domains, summed over all pairs of `count`
/// replicas on `nodes`. Hosts are nested in racks, so greedily choosing the best node for each
/// replica is optimal.
fn least_shared_domains(mut nodes: Vec<&Candidate>, count: usize) -> usize {
    let mut chosen: Vec<&Candidate> = Vec::new();
    let mut total = 0;
    for _ in 0..count {
        let shared =
            |node: &&Candidate| chosen.iter().map(|c| node.shared_domains(c)).sum::<usize>();
        if let Some((shared, index)) = nodes.iter().map(shared).zip(0..).min() {
            total += shared;
            chosen.push(nodes.swap_remove(index));
        }
    }
    total
}

/// Returns whether a policy keeps chunks on `class`.
pub(super) fn is_in_demand(state: &MetaState, class: StorageClass) -> bool {
    current_demands(state).iter().any(|(of, _)| *of == class)
}

/// Warns if the class of `node` can satisfy the policies only with that node.
pub(super) fn removal_warning(leader: &Leader, state: &MetaState, node: NodeId) -> Option<String> {
    let class = state.cluster().node(node)?.class?;
    let mut others = leader.placement.candidates(state);
    others.retain(|other| other.id != node);
    let checker = ClassChecker::new(state, &others, leader.term.settings());
    let reason = checker.problem(&current_demands(state), class)?;
    Some(format!(
        "without this node, {reason}; its chunks will go to other classes"
    ))
}

/// Describes the classes of `state`, with the numbers of `report`.
pub(crate) fn overview(
    leader: &Leader,
    state: &MetaState,
    report: &ClassReport,
) -> v1::ClassOverview {
    let demands = current_demands(state);
    let candidates = leader.placement.candidates(state);
    let checker = ClassChecker::new(state, &candidates, leader.term.settings());
    let members = state
        .cluster()
        .nodes()
        .iter()
        .filter(|node| node.is_member());
    let classes: BTreeSet<StorageClass> = members
        .filter_map(|node| node.class)
        .chain(demands.iter().map(|(class, _)| *class))
        .collect();
    let describe = |class: StorageClass| {
        let mut lost = ChunkTotals::default();
        let mut bytes_by_root: BTreeMap<InodeId, u64> = BTreeMap::new();
        for (group, totals) in report.dependent(class) {
            let subvolume = state.chunks().subvolume_of_group(group);
            let root = subvolume.map_or(InodeId::ROOT, |subvolume| subvolume.root);
            *bytes_by_root.entry(root).or_default() += totals.bytes;
            lost += totals;
        }
        let mut roots = Vec::from_iter(bytes_by_root);
        roots.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let paths = roots.iter().take(DEPENDENT_PATHS_MAX).map(|(root, _)| {
            let path = state.namespace().path_of(*root);
            path.as_deref().unwrap_or(b"/").to_vec().into()
        });
        v1::ClassStatus {
            name: class.to_string(),
            problem: checker.problem(&demands, class).unwrap_or_default(),
            incoming: Some(report.incoming(class).into()),
            lost_on_failure: Some(lost.into()),
            dependent_paths: paths.collect(),
            more_dependents: roots.len().saturating_sub(DEPENDENT_PATHS_MAX) as u64,
        }
    };
    v1::ClassOverview {
        policy: Some(state.cluster().header().classes.into()),
        classes: classes.into_iter().map(describe).collect(),
        in_use: state.chunks().uses_classes(),
        recomputing: report.is_outdated(state, leader.term.now_s()),
    }
}

/// Makes erasure coding survey the chunks again at once, because the storage classes of a policy
/// have changed.
pub(crate) fn notify_changed(leader: &Leader) {
    leader.stripes.restart();
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::leader::chunks::placement::{policy::place, rules::PlacementRules};

    /// Parses nodes with 1000 bytes each, written as `class:host` or `class:host:rack`.
    pub(in crate::leader) fn nodes(text: &str) -> Vec<Candidate> {
        let node = |(id, description): (u32, &str)| {
            let mut parts = description.split(':');
            let mut next = || parts.next().unwrap_or_default().to_owned();
            Candidate {
                id: NodeId(id),
                state: NodeState::Alive,
                draining: false,
                class: next().parse().ok(),
                host: next(),
                rack: next(),
                capacity_bytes: 1000,
                used_bytes: 0,
                outstanding_bytes: 0,
                disks: 1,
                queue_length: 0,
                recently_failed: false,
            }
        };
        (1..).zip(text.split(' ')).map(node).collect()
    }

    fn check(candidates: &[Candidate], layout: ClassLayout) -> Result<(), String> {
        let checker = ClassChecker {
            candidates,
            chunk_bytes: 10,
            settings: &LeaderSettings::default(),
        };
        checker.check(StorageClass::SSD, layout)
    }

    /// Returns the nodes of a new chunk that belongs on `ssd`, sorted.
    fn placement(nodes: &[Candidate], local_host: &str) -> Vec<u32> {
        let rules = PlacementRules {
            replication: 3,
            write_quorum: 2,
            chunk_bytes: 10,
            reserve_bytes: 0,
            class: Some(StorageClass::SSD),
            avoid: &[],
            local_host,
        };
        let placed = place(&mut nodes.to_vec(), rules, 1, &mut rand::rng()).expect("fits");
        let mut ids: Vec<u32> = placed[0].iter().map(|id| id.0).collect();
        ids.sort_unstable();
        ids
    }

    #[test]
    fn class_must_be_as_safe_as_the_cluster() {
        let three = ClassLayout::Replicas(3);
        let problem = |text, layout| check(&nodes(text), layout).expect_err("is refused");
        assert_eq!(check(&nodes("ssd:a ssd:b ssd:c hdd:a"), three), Ok(()));
        assert_eq!(check(&nodes("ssd:a ssd:a ssd:a hdd:a"), three), Ok(()));
        assert_eq!(
            problem("ssd:a ssd:b hdd:c", three),
            "the class ssd has 2 storage nodes in service, too few for 3 replicas"
        );
        assert!(problem("ssd:a ssd:b ssd:b hdd:c", three).contains("too few hosts or racks"));
        assert!(
            problem("ssd:a:1 ssd:b:1 ssd:c:1 hdd:d:2", three).contains("too few hosts or racks")
        );
        let stripes = ClassLayout::Stripes(ErasureScheme::new(2, 1).expect("valid"));
        assert!(problem("ssd:a ssd:a ssd:a hdd:b", stripes).contains("the loss of a host"));
        let mut full = nodes("ssd:a ssd:b ssd:c hdd:a");
        full[1].used_bytes = 950;
        assert_eq!(
            check(&full, three),
            Err("the class ssd has no room for 3 replicas: 1 node is full".to_owned())
        );
    }

    #[test]
    fn new_chunks_leave_their_class_only_for_safety() {
        let mut nodes = nodes("ssd:a ssd:b ssd:c hdd:a hdd:b hdd:c");
        nodes[..3].iter_mut().for_each(|node| node.used_bytes = 900);
        assert_eq!(placement(&nodes, "elsewhere"), [1, 2, 3]);
        nodes[2].used_bytes = 1000;
        assert_eq!(placement(&nodes, "c"), [1, 2, 6]);
        nodes[5].state = NodeState::Dead;
        assert_eq!(placement(&nodes, ""), [1, 2], "no host gets two replicas");
        nodes[1].state = NodeState::Dead;
        nodes[4].state = NodeState::Dead;
        assert_eq!(placement(&nodes, ""), [1, 4], "unless the write would fail");
    }
}
