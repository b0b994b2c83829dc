//! The settings, storage nodes, sessions, credentials and events of the cluster.

use std::sync::Arc;

use dfs_proto::v1::{self, SafeModeState};
use dfs_types::{
    ClusterId, CredentialId, NodeId, SessionId, Uuid, class::ClassPolicy, credential::Credential,
    erasure::ErasurePolicy, node::NodeLiveness,
};

use super::{
    event_log::EventLog,
    node_table::NodeTable,
    security::SecurityState,
    session::{SESSIONS_MAX, SessionRecord, SessionRegistry},
};
use crate::{
    command::{ApplyResult, CommandReply, LEADER_SESSION_LIMIT_VERSION, SESSION_MARKS_VERSION},
    error::{ApplyError, SecurityError},
    kv::Tables,
    records::{
        AdminState, ClusterHeader, ClusterSettings, Event, EventKind, RegistrationRequest,
        RepairLimits, RestoreInfo, SavedPosition, StorageNode, event_text,
    },
};

/// The state of the cluster, which is kept in memory. Cloning only increments reference counts.
#[derive(Clone, Debug, Default)]
pub struct ClusterState {
    header: Arc<ClusterHeader>,
    nodes: NodeTable,
    sessions: SessionRegistry,
    security: Arc<SecurityState>,
    events: EventLog,
}

impl ClusterState {
    // Storage

    pub(crate) fn load(tables: &Tables) -> Self {
        Self {
            header: Arc::new(ClusterHeader::load(tables)),
            nodes: NodeTable::load(tables),
            sessions: SessionRegistry::load(tables),
            security: Arc::new(SecurityState::load(tables)),
            events: EventLog::load(tables),
        }
    }

    /// Writes what has changed since `saved`, which is the state that the tables contain.
    pub(crate) fn save(&self, saved: &Self, tables: &mut Tables) {
        self.header.save(&saved.header, tables);
        self.nodes.save(&saved.nodes, tables);
        self.sessions.save(&saved.sessions, tables);
        self.security.save(&saved.security, tables);
        self.events.save(&saved.events, tables);
    }

    /// Returns one line for each violated invariant.
    #[cfg(feature = "test-support")]
    pub(crate) fn violations(&self) -> Vec<String> {
        [
            self.nodes.violations(self.header.next_node),
            self.sessions.violations(self.header.next_session),
            self.security.violations(),
            self.events.violations(),
        ]
        .concat()
    }

    fn header_mut(&mut self) -> &mut ClusterHeader {
        Arc::make_mut(&mut self.header)
    }

    // Settings

    /// The id of the cluster; `None` until it is initialized.
    #[must_use]
    pub fn id(&self) -> Option<ClusterId> {
        self.header.cluster_id
    }

    /// The chunk size, the replication factor and the write quorum.
    #[must_use]
    pub fn settings(&self) -> ClusterSettings {
        self.header.settings
    }

    /// The settings, and the modes that the cluster is in.
    #[must_use]
    pub fn header(&self) -> &ClusterHeader {
        &self.header
    }

    /// Returns whether excess replicas may be deleted: false while a restore is unfinished or the
    /// cluster is in safe mode, because this metadata may then be outdated, and the current
    /// replication factor may be higher.
    #[must_use]
    pub fn may_trim(&self) -> bool {
        self.header.restored.is_none() && self.header.safe_mode.is_none()
    }

    /// Sets the id and the settings of a new cluster.
    pub(crate) fn init(
        &mut self,
        now_ns: i64,
        cluster_id: ClusterId,
        settings: ClusterSettings,
    ) -> Result<(), ApplyError> {
        let is_valid =
            settings.chunk_size > 0 && (1..=settings.replication).contains(&settings.write_quorum);
        if cluster_id.is_zero() || !is_valid {
            return Err(ApplyError::InvalidClusterSettings { settings });
        }
        let header = self.header_mut();
        header.cluster_id = Some(cluster_id);
        header.settings = settings;
        let event = EventKind::ClusterCreated {
            replication: settings.replication,
            write_quorum: settings.write_quorum,
            chunk_size: settings.chunk_size,
        };
        self.record_event(now_ns, event);
        Ok(())
    }

    pub(crate) fn raise_feature_version(&mut self, version: u32) {
        self.header_mut().feature_version = self.header.feature_version.max(version);
    }

    pub(crate) fn set_repair_limits(&mut self, limits: RepairLimits) -> ApplyResult {
        let is_valid = (1..=RepairLimits::STREAMS_PER_NODE_MAX).contains(&limits.streams_per_node)
            && (1..=RepairLimits::STREAMS_TOTAL_MAX).contains(&limits.streams_total);
        if !is_valid {
            return Err(ApplyError::InvalidRepairLimits { limits });
        }
        self.header_mut().repair_limits = limits;
        Ok(CommandReply::Done)
    }

    pub(crate) fn set_erasure_policy(&mut self, policy: ErasurePolicy) {
        self.header_mut().erasure = policy;
    }

    pub(crate) fn set_class_policy(&mut self, policy: ClassPolicy) {
        self.header_mut().classes = policy;
    }

    /// Changes the replication factor and the write quorum. No chunk record changes: the leader
    /// finds the chunks whose replica count differs from the new factor.
    pub(crate) fn set_replication(
        &mut self,
        now_ns: i64,
        replication: u32,
        write_quorum: u32,
    ) -> ApplyResult {
        let before = self.header.settings;
        let after = before.with_replication(replication, write_quorum);
        self.header_mut().settings = after.ok_or(ApplyError::InvalidReplication {
            replication,
            write_quorum,
        })?;
        let changes = [
            ("replication", before.replication, replication),
            ("write-quorum", before.write_quorum, write_quorum),
        ];
        for (name, from, to) in changes.into_iter().filter(|(_, from, to)| from != to) {
            let event = EventKind::SettingChanged {
                name: name.to_owned(),
                from: from.to_string(),
                to: to.to_string(),
            };
            self.record_event(now_ns, event);
        }
        if write_quorum > before.write_quorum {
            self.sessions.note_raised_write_quorum(before.write_quorum);
        }
        Ok(CommandReply::Done)
    }

    // Storage nodes

    /// A storage node, which may be decommissioned.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&StorageNode> {
        self.nodes.get(id)
    }

    /// The storage nodes.
    #[must_use]
    pub fn nodes(&self) -> &NodeTable {
        &self.nodes
    }

    /// Updates the node `known` from its registration, or adds a node if `known` is `None`. A new
    /// node is dead until its health is set.
    pub(crate) fn record_registration(
        &mut self,
        now_ns: i64,
        known: Option<NodeId>,
        request: &RegistrationRequest<'_>,
    ) -> NodeId {
        let id = known.unwrap_or_else(|| {
            let id = NodeId(self.header.next_node);
            self.header_mut().next_node += 1;
            id
        });
        let previous = self.nodes.get(id).map(|node| node.incarnation);
        self.nodes.register(now_ns, id, request);
        if previous != Some(request.incarnation) {
            let event = EventKind::NodeRegistered {
                node: id,
                address: request.address.to_owned(),
                created: known.is_none(),
            };
            self.record_event(now_ns, event);
        }
        id
    }

    /// Changes the health of a node, which holds `replicas` replicas.
    pub(crate) fn set_health(
        &mut self,
        now_ns: i64,
        id: NodeId,
        health: NodeLiveness,
        replicas: u64,
    ) {
        let Some((from, node)) = self.nodes.update(now_ns, id, |node| node.health = health) else {
            return;
        };
        let to = node.state();
        let is_in_maintenance = matches!(node.admin, AdminState::Maintenance { .. });
        if from != to {
            let event = EventKind::NodeState {
                node: id,
                from,
                to,
                replicas,
            };
            self.record_event(now_ns, event);
        }
        // The replicas of a dead node are re-replicated. Maintenance only serves to prevent that,
        // so it has no purpose any more.
        if health == NodeLiveness::Dead && is_in_maintenance {
            self.end_maintenance(now_ns, id, "the node is dead");
        }
    }

    /// Changes the administrative state of a node, without recording an event.
    pub(crate) fn set_admin_state(&mut self, now_ns: i64, id: NodeId, admin: AdminState) {
        self.nodes.update(now_ns, id, |node| node.admin = admin);
    }

    /// Records the position in the Raft log that all disks of a storage node have saved, if the
    /// node exists.
    pub(crate) fn set_saved_position(&mut self, now_ns: i64, id: NodeId, position: SavedPosition) {
        self.nodes
            .update(now_ns, id, |node| node.saved_position = position);
    }

    /// Sets [`StorageNode::is_fenced`], if the node exists.
    pub(crate) fn set_fenced(&mut self, now_ns: i64, id: NodeId, is_fenced: bool) {
        self.nodes
            .update(now_ns, id, |node| node.is_fenced = is_fenced);
    }

    /// Returns a node that is in maintenance to service.
    pub(crate) fn end_maintenance(&mut self, now_ns: i64, id: NodeId, reason: &str) {
        self.set_admin_state(now_ns, id, AdminState::InService);
        let event = EventKind::MaintenanceEnded {
            node: id,
            reason: reason.to_owned(),
        };
        self.record_event(now_ns, event);
    }

    // Sessions

    /// An open session.
    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<&SessionRecord> {
        self.sessions.get(id)
    }

    /// The sessions of clients.
    #[must_use]
    pub fn sessions(&self) -> &SessionRegistry {
        &self.sessions
    }

    pub(crate) fn sessions_mut(&mut self) -> &mut SessionRegistry {
        &mut self.sessions
    }

    pub(crate) fn open_session(
        &mut self,
        now_ns: i64,
        client_id: Uuid,
        description: &str,
        credential: &Credential,
    ) -> ApplyResult {
        if let Some(session) = self.sessions.of_client(credential.id, client_id) {
            return Ok(CommandReply::Session { session });
        }
        let unrestricted_max = if self.header.feature_version >= LEADER_SESSION_LIMIT_VERSION {
            usize::MAX
        } else {
            SESSIONS_MAX
        };
        self.sessions
            .check_limit(credential, client_id, unrestricted_max)?;
        let session = SessionId(self.header.next_session);
        self.sessions
            .open(now_ns, session, client_id, description, credential);
        // From this feature version on, the leader records in the Raft log that a session may hold
        // file locks before it grants the session's first lock. A new session thus has none.
        if self.header.feature_version >= SESSION_MARKS_VERSION {
            self.sessions.note_lock_free(session);
        }
        self.header_mut().next_session += 1;
        Ok(CommandReply::Session { session })
    }

    // Security

    /// Keys, tokens, credentials and revocations.
    #[must_use]
    pub fn security(&self) -> &SecurityState {
        &self.security
    }

    /// Installs the cluster's first keys and tokens from `bundle` (*seeds* the security state),
    /// unless that has happened already.
    pub(crate) fn seed_security(
        &mut self,
        now_ns: i64,
        bundle: &v1::TrustBundle,
    ) -> Result<(), ApplyError> {
        Arc::make_mut(&mut self.security).seed(now_ns, bundle)
    }

    /// Returns the security state for a change, which requires that it has been seeded.
    pub(crate) fn security_mut(&mut self) -> Result<&mut SecurityState, SecurityError> {
        if !self.security.is_seeded() {
            return Err(SecurityError::NotSeeded);
        }
        Ok(Arc::make_mut(&mut self.security))
    }

    /// Revokes a credential permanently, and ends its sessions.
    pub(crate) fn revoke_credential(&mut self, id: CredentialId) -> Result<(), SecurityError> {
        self.security_mut()?.revoke_credential(id);
        let sessions: Vec<SessionId> = self.sessions.of_credential(id).collect();
        for session in sessions {
            self.sessions.remove(session);
        }
        Ok(())
    }

    // Events

    /// An event as administrators see it, with the current names of its storage nodes.
    #[must_use]
    pub fn describe_event(&self, event: &Event) -> v1::Event {
        let names = |id| self.nodes.get(id).map(|node| node.name.clone());
        v1::Event {
            seq: event.seq,
            time_ns: event.at_ns,
            kind: event.kind.name().to_owned(),
            severity: event.kind.severity().into(),
            text: event_text::describe(&event.kind, &names),
            fields: event.kind.fields(&names),
        }
    }

    /// The event log.
    #[must_use]
    pub fn events(&self) -> &EventLog {
        &self.events
    }

    /// Appends an event to the log.
    pub(crate) fn record_event(&mut self, now_ns: i64, kind: EventKind) {
        self.events.push(now_ns, kind, self.header.feature_version);
    }

    /// Appends the events that the leader has observed.
    pub(crate) fn record_events(&mut self, now_ns: i64, events: Vec<EventKind>) {
        for kind in events {
            if let EventKind::RebalanceProgress { chunks, bytes, .. } = kind {
                self.header_mut().rebalance.add_progress(chunks, bytes);
            }
            self.record_event(now_ns, kind);
        }
    }

    // Rebalance

    pub(crate) fn start_rebalance(&mut self, now_ns: i64) {
        if let Some(event) = self.header_mut().rebalance.start(now_ns) {
            self.record_event(now_ns, event);
        }
    }

    pub(crate) fn end_rebalance(&mut self, now_ns: i64, reason: &str) {
        if let Some(event) = self.header_mut().rebalance.end(now_ns, reason) {
            self.record_event(now_ns, event);
        }
    }

    // Safe mode

    /// Whether snapshots and backups can be taken now. Before `RESCUE_VERSION`, safe mode refuses
    /// them.
    #[must_use]
    pub fn allows_rescue(&self) -> bool {
        self.header.safe_mode.is_none()
            || self.header.feature_version >= crate::command::RESCUE_VERSION
    }

    /// Whether `session` may change files: either safe mode is off, or an administrator has
    /// exempted this session from safe mode so that it can restore data.
    #[must_use]
    pub fn may_write(&self, session: SessionId) -> bool {
        let safe_mode = self.header.safe_mode.as_ref();
        safe_mode.is_none_or(|state| state.rescue_session == session.0 && session.0 != 0)
    }

    pub(crate) fn set_rescue_session(&mut self, session: SessionId) {
        if let Some(safe_mode) = &mut self.header_mut().safe_mode {
            safe_mode.rescue_session = session.0;
        }
    }

    pub(crate) fn enter_safe_mode(&mut self, safe_mode: SafeModeState) {
        let reason = safe_mode.reason.clone();
        self.record_event(safe_mode.since_ns, EventKind::SafeModeEntered { reason });
        self.header_mut().safe_mode = Some(safe_mode);
    }

    pub(crate) fn leave_safe_mode(&mut self, now_ns: i64) {
        if self.header_mut().safe_mode.take().is_some() {
            self.record_event(now_ns, EventKind::SafeModeLeft {});
        }
    }

    pub(crate) fn set_accepted_epoch(&mut self, epoch: u64) {
        self.header_mut().accepted_epoch = epoch;
    }

    // Restore

    /// Ends all sessions, skips `sessions` session ids and `nodes` node ids, and marks the cluster
    /// as restored.
    pub(crate) fn begin_restore(&mut self, restored: RestoreInfo, sessions: u64, nodes: u32) {
        self.sessions = SessionRegistry::default();
        let header = self.header_mut();
        header.next_session += sessions;
        header.next_node = header.next_node.saturating_add(nodes);
        header.restored = Some(restored);
    }

    pub(crate) fn finish_restore(&mut self) -> ApplyResult {
        match self.header_mut().restored.take() {
            Some(_) => Ok(CommandReply::Done),
            None => Err(ApplyError::NotRestored),
        }
    }
}
