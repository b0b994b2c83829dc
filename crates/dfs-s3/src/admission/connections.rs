//! Limits the number of open connections, and shares them fairly between requesters.
//!
//! The gateway accepts every connection. If it then has too many, it closes a connection of the
//! requester that has the most. Connections without a valid signature have a lower limit of their
//! own. If the gateway stopped accepting at the limit instead, a peer that opens connections and
//! sends nothing would leave all other clients waiting in the listen queue.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Weak},
};

use dfs_rpc::security::AccessKeyId;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Maximum number of connections.
pub(crate) const CONNECTIONS_MAX: usize = 2048;
/// Maximum number of connections on which no request has had a valid signature yet.
const ANONYMOUS_MAX: usize = CONNECTIONS_MAX / 2;

/// The party to which a connection or a request is charged when the limits are shared out.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Requester {
    /// A peer that has not sent a valid signature yet, identified by its network.
    Anonymous(IpAddr),
    /// The holders of a secret key.
    Key(AccessKeyId),
    /// The clients in one network that use the presigned URLs of a key. They may be strangers to
    /// the key's owner, so they must not use up the share of the key itself.
    PresignedUrl(AccessKeyId, IpAddr),
}

impl Requester {
    fn is_anonymous(self) -> bool {
        matches!(self, Self::Anonymous(_))
    }

    /// Returns the requester under which connections are counted for eviction. All presigned URLs
    /// of a key count together. Otherwise a peer that spreads its connections over many networks
    /// would never be the one with the most connections.
    fn group(self) -> Self {
        match self {
            Self::PresignedUrl(key, _) => Self::PresignedUrl(key, Ipv6Addr::UNSPECIFIED.into()),
            Self::Anonymous(_) | Self::Key(_) => self,
        }
    }
}

struct ConnectionEntry {
    requester: Requester,
    connection: Weak<OpenConnection>,
    evicted: CancellationToken,
}

impl ConnectionEntry {
    /// Returns whether a request is in progress. The task of the connection holds one reference to
    /// it, and a request in progress holds another.
    fn is_busy(&self) -> bool {
        self.connection.strong_count() > 1
    }
}

#[derive(Default)]
struct ConnectionEntries {
    last_id: u64,
    by_id: BTreeMap<u64, ConnectionEntry>,
}

impl ConnectionEntries {
    /// Returns the connection to close before a new one is added, or `None` if no limit is reached.
    /// The victim belongs to the requester with the most connections. If [`ANONYMOUS_MAX`] is
    /// reached, only anonymous requesters are considered. Among the presigned URLs of one key, the
    /// network with the most connections loses one. Then an idle connection is chosen before a busy
    /// one, and an old one before a new one.
    fn choose_victim(&self) -> Option<u64> {
        if self.by_id.len() < ANONYMOUS_MAX {
            return None;
        }
        let mut counts: HashMap<Requester, usize> = HashMap::new();
        let mut own_counts: HashMap<Requester, usize> = HashMap::new();
        for entry in self.by_id.values() {
            *counts.entry(entry.requester.group()).or_default() += 1;
            *own_counts.entry(entry.requester).or_default() += 1;
        }
        let anonymous = counts
            .iter()
            .filter(|(requester, _)| requester.is_anonymous());
        if anonymous.map(|(_, count)| count).sum::<usize>() >= ANONYMOUS_MAX {
            counts.retain(|requester, _| requester.is_anonymous());
        } else if self.by_id.len() < CONNECTIONS_MAX {
            return None;
        }
        let most = counts.values().max()?;
        let entries = self.by_id.iter();
        let candidates =
            entries.filter(|(_, entry)| counts.get(&entry.requester.group()) == Some(most));
        let (id, _) = candidates.min_by_key(|(id, entry)| {
            (Reverse(own_counts[&entry.requester]), entry.is_busy(), **id)
        })?;
        Some(*id)
    }
}

/// All connections of a gateway. Clones share the table.
#[derive(Clone, Default)]
pub(crate) struct ConnectionTable(Arc<Mutex<ConnectionEntries>>);

impl ConnectionTable {
    /// Adds a connection from `address`, and evicts another if a limit is reached. The new
    /// connection counts against the limits until the returned value is dropped or the connection
    /// is evicted.
    pub(crate) fn open(&self, address: IpAddr) -> Arc<OpenConnection> {
        let mut entries = self.0.lock();
        if let Some(victim) = entries
            .choose_victim()
            .and_then(|id| entries.by_id.remove(&id))
        {
            tracing::debug!(requester = ?victim.requester, "closing a connection to make room");
            victim.evicted.cancel();
        }
        entries.last_id += 1;
        let connection = Arc::new(OpenConnection {
            table: self.clone(),
            id: entries.last_id,
            network: network_of(address),
            evicted: CancellationToken::new(),
        });
        let entry = ConnectionEntry {
            requester: Requester::Anonymous(connection.network),
            connection: Arc::downgrade(&connection),
            evicted: connection.evicted.clone(),
        };
        entries.by_id.insert(connection.id, entry);
        connection
    }
}

/// Returns the network by which a peer is identified: its IPv4 address, or its IPv6 /64 prefix,
/// because one IPv6 host can use any address of its /64.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// A connection in a [`ConnectionTable`].
pub(crate) struct OpenConnection {
    table: ConnectionTable,
    id: u64,
    network: IpAddr,
    evicted: CancellationToken,
}

impl OpenConnection {
    pub(crate) fn network(&self) -> IpAddr {
        self.network
    }

    /// Returns the token that is cancelled when the connection must be closed.
    pub(crate) fn eviction(&self) -> &CancellationToken {
        &self.evicted
    }

    /// Records who has signed the latest request.
    pub(crate) fn attribute_to(&self, requester: Requester) {
        if let Some(entry) = self.table.0.lock().by_id.get_mut(&self.id) {
            entry.requester = requester;
        }
    }

    /// Returns whether no request has had a valid signature.
    pub(crate) fn is_anonymous(&self) -> bool {
        let entries = self.table.0.lock();
        entries
            .by_id
            .get(&self.id)
            .is_none_or(|entry| entry.requester.is_anonymous())
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.table.0.lock().by_id.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::CredentialId;

    use super::*;

    #[test]
    #[ignore = "slow"]
    fn peer_with_the_most_connections_makes_room() {
        let table = ConnectionTable::default();
        let open_with_key = |key| {
            let connection = table.open([10, 0, 0, 1].into());
            connection.attribute_to(Requester::Key(AccessKeyId(CredentialId([key; 16]))));
            connection
        };
        let modest = [open_with_key(1), table.open([10, 0, 0, 2].into())];
        let in_one_network = |host| table.open([0x2001, 0xdb8, 0, 0, 0, 0, 0, host].into());
        let anonymous: Vec<_> = (0..3000).map(in_one_network).collect();
        let is_open = |connection: &&Arc<OpenConnection>| !connection.eviction().is_cancelled();
        assert_eq!(anonymous.iter().filter(is_open).count(), ANONYMOUS_MAX - 1);

        let greedy: Vec<_> = (0..3000).map(|_| open_with_key(2)).collect();
        assert_eq!(modest.iter().filter(is_open).count(), 2);
        let all = anonymous.iter().chain(&greedy).chain(&modest);
        assert!(all.filter(is_open).count() <= CONNECTIONS_MAX);
    }
}
