//! The open connections, and who has them.
//!
//! The gateway always accepts a connection. If it then has too many, it closes one of whoever has the most.
//! With a plain limit, a peer that only opens connections would leave everybody else in the listen queue.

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
/// Maximum number of those on which no request has had a valid signature yet.
const ANONYMOUS_MAX: usize = CONNECTIONS_MAX / 2;

/// The party among which connections and requests are shared.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Requester {
    /// A peer that has shown no signature, by its network.
    Anonymous(IpAddr),
    /// The holders of a secret key.
    Key(AccessKeyId),
    /// The holders of URLs that a key has signed, by their network. They may be strangers, so they must not
    /// use up the share of the key.
    PresignedUrl(AccessKeyId, IpAddr),
}

impl Requester {
    fn is_anonymous(self) -> bool {
        matches!(self, Self::Anonymous(_))
    }

    /// Joins the holders of a key's URLs, so that many networks do not make them look modest.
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
    /// The task of the connection has one reference, and a request in progress has another.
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
    /// Returns the connection that must make room for a new one, if there is no room.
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

/// All connections of a gateway. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct ConnectionTable(Arc<Mutex<ConnectionEntries>>);

impl ConnectionTable {
    /// Adds a connection from `address`, which counts until the result is dropped or evicted.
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

/// One IPv6 host can use any address of its /64.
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

    /// Is cancelled when the connection must be closed.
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
