//! The registry of the other metadata nodes: their addresses, and the handshakes that find them.
//!
//! A member's address comes from the replicated membership. A member started at another address
//! reports it in a handshake, and the reported address is used until the leader has updated the
//! membership. The configured addresses are only used for discovery.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use dfs_proto::{
    status::RpcError,
    v1::{HandshakeRequest, HandshakeResponse},
};
use dfs_rpc::{security::Dialer, transport::check_address};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::peer::{Peer, encode_timeline};
use crate::{
    raft::{consensus::Consensus, local::local_node::LocalNode, settings::Member},
    raft_types::{MetaNode, RaftId},
    store::StateMachine,
};

/// Timeout of a handshake. A leader runs a quorum round before it responds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// The registry of peers.
pub(crate) struct Peers {
    local: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    state_machine: StateMachine,
    dialer: Dialer,
    table: Mutex<PeerTable>,
    check_requested: Notify,
}

#[derive(Default)]
struct PeerTable {
    members: HashMap<RaftId, Arc<Peer>>,
    /// Addresses reported by members, each with the membership address that it overrides.
    moved: HashMap<RaftId, AddressChange>,
    /// Nodes of unknown identity, by address.
    by_address: HashMap<String, Arc<Peer>>,
    /// Member addresses learned from handshakes and from the identity file.
    discovered: BTreeSet<String>,
}

#[derive(Clone, PartialEq)]
struct AddressChange {
    from: String,
    to: String,
}

impl PeerTable {
    fn current_address(&self, id: RaftId, node: &MetaNode) -> String {
        match self.moved.get(&id) {
            Some(moved) if moved.from == node.address => moved.to.clone(),
            Some(_) | None => node.address.clone(),
        }
    }
}

impl Peers {
    pub(crate) fn new(
        local: Arc<LocalNode>,
        consensus: Arc<Consensus>,
        state_machine: StateMachine,
    ) -> Self {
        Self {
            dialer: Dialer::to_meta(local.credentials()),
            local,
            consensus,
            state_machine,
            table: Mutex::default(),
            check_requested: Notify::new(),
        }
    }

    // Addresses

    /// The member `id` with its current address, given its entry in the membership.
    pub(crate) fn member(&self, id: RaftId, node: &MetaNode) -> Member {
        Member {
            raft_id: id,
            name: node.name.clone(),
            address: self.table.lock().current_address(id, node),
        }
    }

    /// Like [`Peers::member`], but finds the node in the membership itself. Uses the configured
    /// peers for a node that the local membership does not list yet.
    pub(crate) fn find_member(&self, id: RaftId) -> Member {
        if let Some(node) = self.consensus.membership().get_node(&id) {
            return self.member(id, node);
        }
        let mut configured = self.local.settings().peers.iter();
        let found = configured.find(|peer| peer.raft_id == id);
        found.cloned().unwrap_or(Member {
            raft_id: id,
            ..Member::default()
        })
    }

    /// The address that a member advertises. For this node, it may be newer than the membership.
    pub(crate) fn advertised_address(&self, id: RaftId, node: &MetaNode) -> String {
        if id == self.local.id() {
            self.local.me().address.clone()
        } else {
            self.table.lock().current_address(id, node)
        }
    }

    /// This node's address in its own copy of the membership, or an empty string.
    pub(crate) fn recorded_address(&self) -> String {
        let membership = self.consensus.membership();
        let node = membership.get_node(&self.local.id());
        node.map(|node| node.address.clone()).unwrap_or_default()
    }

    /// Records that a member was seen at `address`.
    pub(super) fn record_address(&self, id: RaftId, node: &MetaNode, address: &str) {
        let moved = &mut self.table.lock().moved;
        if node.address == address || address.is_empty() {
            moved.remove(&id);
            return;
        }
        let change = AddressChange {
            from: node.address.clone(),
            to: address.to_owned(),
        };
        if moved.insert(id, change.clone()) != Some(change) {
            tracing::info!(
                peer = node.name,
                was = node.address,
                now = address,
                "a metadata node has moved"
            );
        }
    }

    /// Adds addresses at which members may be found.
    pub(crate) fn add_addresses(&self, addresses: impl IntoIterator<Item = String>) {
        self.table.lock().discovered.extend(addresses);
    }

    /// Returns all addresses at which other metadata nodes may be found.
    pub(crate) fn addresses(&self) -> BTreeSet<String> {
        let settings = self.local.settings();
        let mut all = self.table.lock().discovered.clone();
        all.extend(settings.peers.iter().map(|peer| peer.address.clone()));
        all.extend(settings.join.iter().cloned());
        for (id, node) in self.consensus.membership().nodes() {
            all.insert(self.advertised_address(*id, node));
        }
        all.remove(&settings.me.address);
        all
    }

    // Connections

    fn connect(&self, member: Member) -> Arc<Peer> {
        let state_machine = self.state_machine.clone();
        Arc::new(Peer::new(member, &self.dialer, &self.local, state_machine))
    }

    /// The peer with this id. If its address has changed, a new channel is created.
    pub(crate) fn get(&self, id: RaftId, node: &MetaNode) -> Arc<Peer> {
        let mut table = self.table.lock();
        let member = Member {
            raft_id: id,
            name: node.name.clone(),
            address: table.current_address(id, node),
        };
        match table.members.get(&id) {
            Some(peer) if *peer.member() == member => peer.clone(),
            Some(_) | None => {
                let peer = self.connect(member);
                table.members.insert(id, peer.clone());
                peer
            }
        }
    }

    /// Like [`Peers::get`], but finds the node in the membership itself. Returns `None` if `id` is
    /// not a member.
    pub(crate) fn find(&self, id: RaftId) -> Option<Arc<Peer>> {
        Some(self.get(id, self.consensus.membership().get_node(&id)?))
    }

    /// The peer with this id, if this node has called it.
    pub(crate) fn contacted(&self, id: RaftId) -> Option<Arc<Peer>> {
        self.table.lock().members.get(&id).cloned()
    }

    /// Returns the peer at `address`, for handshakes with a node of unknown identity.
    pub(crate) fn at(&self, address: &str) -> Arc<Peer> {
        let mut table = self.table.lock();
        let peer = table.by_address.entry(address.to_owned());
        let peer = peer.or_insert_with(|| {
            let member = Member {
                raft_id: 0,
                name: address.to_owned(),
                address: address.to_owned(),
            };
            self.connect(member)
        });
        peer.clone()
    }

    /// Whether the member `id` has responded in the last `period`.
    pub(crate) fn has_responded(&self, id: RaftId, period: Duration) -> bool {
        let age = self.contacted(id).and_then(|peer| peer.last_seen());
        age.is_some_and(|age| age < period)
    }

    // Handshakes

    /// Builds this node's handshake request.
    pub(super) fn handshake_request(&self) -> HandshakeRequest {
        let me = self.local.me();
        HandshakeRequest {
            raft_id: me.raft_id,
            name: me.name.clone(),
            address: me.address.clone(),
            established: self.local.is_full_member(),
            cluster_id: self.local.cluster().id_bytes(),
            epoch: self.local.cluster().epoch(),
            membership_changed: false,
            incarnation: self.local.incarnation(),
            recorded_address: self.recorded_address(),
            timeline: encode_timeline(self.state_machine.published().timeline()),
        }
    }

    /// Sends a handshake to whichever node listens at `address`.
    pub(crate) async fn handshake(&self, address: &str) -> Result<HandshakeResponse, RpcError> {
        let request = self.handshake_request();
        self.at(address).handshake(request, HANDSHAKE_TIMEOUT).await
    }

    /// Sends a handshake to a member. Returns `None` if it does not respond or another node
    /// responds at its address.
    pub(crate) async fn probe(&self, id: RaftId, node: &MetaNode) -> Option<HandshakeResponse> {
        let response = self.handshake(&self.member(id, node).address).await.ok()?;
        let is_member = response.raft_id == id && response.epoch == self.local.cluster().epoch();
        is_member.then_some(response)
    }

    /// Sends a handshake to every known address. Returns the responses with their addresses, and
    /// records the member addresses they list.
    pub(crate) async fn handshake_all(&self) -> Vec<(String, HandshakeResponse)> {
        let asked = self.addresses().into_iter().map(|address| async move {
            let response = self.handshake(&address).await.ok()?;
            // The address may be an alias of this node.
            let is_me = response.raft_id == self.local.id()
                && response.incarnation == self.local.incarnation();
            (!is_me).then_some((address, response))
        });
        let responses: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        // A follower's list of members may be stale, but the next round then reaches those members,
        // which may have a newer list.
        let named = responses.iter().flat_map(|(_, response)| &response.members);
        self.add_addresses(
            named
                .filter(|member| check_address(&member.address).is_ok())
                .map(|member| member.address.clone()),
        );
        responses
    }

    /// Like [`Peers::handshake_all`], but ignores processes that claim this node's id.
    pub(crate) async fn handshake_others(&self) -> Vec<(String, HandshakeResponse)> {
        let mut responses = self.handshake_all().await;
        responses.retain(|(_, response)| response.raft_id != self.local.id());
        responses
    }

    /// Notifies a member of its removal in the background. A member that is down detects its
    /// removal at startup.
    pub(crate) fn notify_removed(&self, id: RaftId, node: &MetaNode) {
        let peer = self.at(&self.member(id, node).address);
        let request = HandshakeRequest {
            membership_changed: true,
            ..self.handshake_request()
        };
        tokio::spawn(async move {
            if let Err(error) = peer.handshake(request, HANDSHAKE_TIMEOUT).await {
                let address = &peer.member().address;
                tracing::debug!(address, %error, "cannot notify the removed node");
            }
        });
    }

    /// Makes the module `identity` check the peers now. This is called when a peer has sent the
    /// notification of [`Peers::notify_removed`], or when a handshake comes from an unknown member
    /// whose log has forked from this node's. While this node has no cluster id, any unknown member
    /// counts.
    pub(crate) fn request_check(&self) {
        self.check_requested.notify_one();
    }

    /// Waits for [`Peers::request_check`].
    pub(super) async fn check_requested(&self) {
        self.check_requested.notified().await;
    }
}
