//! Limits on the connections that a server accepts.
//!
//! Connections may use five eighths of the descriptor limit. The rest is reserved for files and for
//! outgoing connections. Unauthenticated connections have their own small share, in which a new
//! connection evicts an old one. A flood of connections therefore neither displaces authenticated
//! peers nor keeps them from connecting.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, atomic::AtomicUsize},
};

use dfs_proto::status::RpcError;
use dfs_types::{
    CredentialId, ErrorCode,
    credential::{Credential, Role},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::ConnectionRefusals;
use crate::security::{ConnectionCutoff, tls::Protocol};

/// Connection limits of one listener.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionLimits {
    pub(super) unauthenticated: usize,
    pub(super) authenticated: usize,
    /// The part of `authenticated` that clients may use. The rest is for nodes and administrators.
    pub(super) clients: usize,
    /// The limit for an unrestricted credential. It is high, because all machines of a cluster may
    /// share one credential.
    pub(super) per_credential: usize,
    /// The limit for a storage node, or for a credential that is confined to a subtree, is
    /// read-only or has its user ids mapped. These peers are not trusted, and must not be able to
    /// fill the server's memory with connections.
    pub(super) per_restricted_credential: usize,
}

impl ConnectionLimits {
    fn halved(self) -> Self {
        Self {
            unauthenticated: self.unauthenticated,
            authenticated: self.authenticated / 2,
            clients: self.clients / 2,
            per_credential: self.per_credential / 2,
            per_restricted_credential: self.per_restricted_credential / 2,
        }
    }

    /// Derives the limits from the process's limit on open files.
    pub(super) fn from_rlimit() -> Self {
        let mut limit = libc::rlimit {
            rlim_cur: 1024,
            rlim_max: 1024,
        };
        // SAFETY: getrlimit fills the struct that it is given. It fails only for invalid arguments.
        unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) };
        let descriptors = usize::try_from(limit.rlim_cur).unwrap_or(usize::MAX);
        let authenticated = descriptors / 2;
        let clients = authenticated / 4 * 3;
        Self {
            unauthenticated: (descriptors / 8).clamp(1, 1024),
            authenticated,
            clients,
            per_credential: (clients / 2).max(1),
            per_restricted_credential: (clients / 2).clamp(1, 4096),
        }
    }
}

/// The open connections of one listener.
#[derive(Debug)]
pub(super) struct ConnectionTable {
    limits: ConnectionLimits,
    state: Mutex<TableState>,
}

#[derive(Debug, Default)]
struct TableState {
    next_id: u64,
    /// By source address, and then by age.
    unauthenticated: BTreeMap<(Option<IpAddr>, u64), Arc<ConnectionCutoff>>,
    credentials: BTreeMap<CredentialId, CredentialUsage>,
    authenticated: usize,
    clients: usize,
}

#[derive(Debug, Default)]
struct CredentialUsage {
    connections: usize,
    request_bytes: Arc<AtomicUsize>,
}

impl ConnectionTable {
    pub(super) fn new(limits: ConnectionLimits) -> Arc<Self> {
        Arc::new(Self {
            limits,
            state: Mutex::default(),
        })
    }

    /// Adds a new connection. If there are too many, closes the oldest unauthenticated connection
    /// of the address that has the most.
    pub(super) fn admit(
        self: &Arc<Self>,
        address: Option<IpAddr>,
        cutoff: Arc<ConnectionCutoff>,
    ) -> ConnectionSlot {
        let mut state = self.state.lock();
        if state.unauthenticated.len() >= self.limits.unauthenticated {
            let keys: Vec<_> = state.unauthenticated.keys().copied().collect();
            let busiest = keys
                .chunk_by(|a, b| a.0 == b.0)
                .min_by_key(|group| (std::cmp::Reverse(group.len()), group[0].1));
            if let Some(evicted) = busiest.and_then(|group| state.unauthenticated.remove(&group[0]))
            {
                evicted.cut();
            }
        }
        let key = (address, state.next_id);
        state.next_id += 1;
        state.unauthenticated.insert(key, cutoff);
        ConnectionSlot {
            table: self.clone(),
            kind: SlotKind::Unauthenticated(key),
        }
    }
}

/// The entry of one connection in a [`ConnectionTable`], which is removed on drop.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    table: Arc<ConnectionTable>,
    kind: SlotKind,
}

#[derive(Clone, Copy, Debug)]
enum SlotKind {
    Unauthenticated((Option<IpAddr>, u64)),
    Authenticated(CredentialId, Role),
}

impl ConnectionSlot {
    /// Counts the connection against the limits of `credential`. Returns the counter of request
    /// bytes that all connections of the credential share. A refusal is recorded in `refusals`,
    /// except for a framed connection, whose peer can fall back to gRPC.
    pub(super) fn authenticate(
        &mut self,
        credential: &Credential,
        protocol: Protocol,
        refusals: &ConnectionRefusals,
        now: Instant,
    ) -> Result<Arc<AtomicUsize>, RpcError> {
        let limits = match protocol {
            // Framed connections (those without HTTP/2) are an optimization: a client can send the
            // same requests over gRPC. They get half of each limit, so that they leave room for
            // gRPC. The framed connections of storage nodes get the whole limits.
            Protocol::Framed if credential.role != Role::Storage => self.table.limits.halved(),
            Protocol::Framed | Protocol::Grpc => self.table.limits,
        };
        let limit = if credential.role != Role::Storage && credential.scope.is_unrestricted() {
            limits.per_credential
        } else {
            limits.per_restricted_credential
        };
        let mut state = self.table.state.lock();
        let is_client = credential.role.is_tenant();
        let usage = state.credentials.get(&credential.id);
        if usage.is_some_and(|usage| usage.connections >= limit) {
            match protocol {
                Protocol::Framed => {}
                Protocol::Grpc if is_client && !credential.scope.is_unrestricted() => {
                    refusals.record_tenant_limit();
                }
                Protocol::Grpc => refusals.record_shortage(now),
            }
            let message = format!(
                "{credential} already has {limit} connections to this server; give each machine its \
                 own credential"
            );
            return Err(RpcError::new(ErrorCode::Overloaded, message));
        }
        if state.authenticated >= limits.authenticated
            || (is_client && state.clients >= limits.clients)
        {
            if matches!(protocol, Protocol::Grpc) {
                refusals.record_shortage(now);
            }
            let message = "the server has too many connections; raise its open file limit \
                           (LimitNOFILE= in systemd)";
            return Err(RpcError::new(ErrorCode::Overloaded, message));
        }
        if let SlotKind::Unauthenticated(key) = self.kind {
            state.unauthenticated.remove(&key);
        }
        self.kind = SlotKind::Authenticated(credential.id, credential.role);
        state.authenticated += 1;
        state.clients += usize::from(is_client);
        let usage = state.credentials.entry(credential.id).or_default();
        usage.connections += 1;
        Ok(usage.request_bytes.clone())
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut state = self.table.state.lock();
        match self.kind {
            SlotKind::Unauthenticated(key) => {
                state.unauthenticated.remove(&key);
            }
            SlotKind::Authenticated(id, role) => {
                state.authenticated -= 1;
                state.clients -= usize::from(role.is_tenant());
                if let Some(usage) = state.credentials.get_mut(&id) {
                    usage.connections -= 1;
                    if usage.connections == 0 {
                        state.credentials.remove(&id);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        task::{Context, Waker},
        time::Duration,
    };

    use dfs_types::credential::AccessScope;

    use super::*;

    fn table() -> Arc<ConnectionTable> {
        ConnectionTable::new(ConnectionLimits {
            unauthenticated: 3,
            authenticated: 4,
            clients: 3,
            per_credential: 2,
            per_restricted_credential: 1,
        })
    }

    fn connect(table: &Arc<ConnectionTable>, id: u8, role: Role) -> Option<ConnectionSlot> {
        let credential = Credential {
            id: CredentialId([id; 16]),
            name: "peer".to_owned(),
            role,
            scope: AccessScope::default(),
        };
        let mut slot = table.admit(None, Arc::default());
        slot.authenticate(
            &credential,
            Protocol::Grpc,
            &ConnectionRefusals::default(),
            Instant::now(),
        )
        .ok()
        .map(|_| slot)
    }

    #[test]
    fn flood_evicts_only_its_own_connections() {
        let table = table();
        let cutoffs: Vec<Arc<ConnectionCutoff>> = (0..5).map(|_| Arc::default()).collect();
        let _slots: Vec<_> = [1, 2, 2, 2, 2]
            .into_iter()
            .zip(&cutoffs)
            .map(|(host, cutoff)| table.admit(Some([10, 0, 0, host].into()), cutoff.clone()))
            .collect();
        let context = Context::from_waker(Waker::noop());
        let closed: Vec<bool> = cutoffs
            .iter()
            .map(|cutoff| cutoff.poll_cut(&context).is_ready())
            .collect();
        assert_eq!(closed, [false, true, true, false, false]);
    }

    #[test]
    fn restricted_credential_has_a_lower_limit() {
        let table = table();
        let credential = Credential {
            id: CredentialId([1; 16]),
            name: "tenant".to_owned(),
            role: Role::Client,
            scope: AccessScope {
                read_only: true,
                ..AccessScope::default()
            },
        };
        let mut first = table.admit(None, Arc::default());
        assert!(
            first
                .authenticate(
                    &credential,
                    Protocol::Grpc,
                    &ConnectionRefusals::default(),
                    Instant::now()
                )
                .is_ok()
        );
        let mut second = table.admit(None, Arc::default());
        assert!(
            second
                .authenticate(
                    &credential,
                    Protocol::Grpc,
                    &ConnectionRefusals::default(),
                    Instant::now()
                )
                .is_err()
        );
    }

    /// Lets a client credential with `scope` open connections to `table` twice a minute, and keep
    /// those that it gets. Returns the refusals and the time after ten minutes.
    fn keep_connecting(
        table: &Arc<ConnectionTable>,
        scope: AccessScope,
        protocol: Protocol,
    ) -> (ConnectionRefusals, Instant) {
        let credential = Credential {
            id: CredentialId([9; 16]),
            name: "client".to_owned(),
            role: Role::Client,
            scope,
        };
        let refusals = ConnectionRefusals::default();
        let mut slots = Vec::new();
        let mut now = Instant::now();
        for _ in 0..=20 {
            now += Duration::from_secs(30);
            let mut slot = table.admit(None, Arc::default());
            if slot
                .authenticate(&credential, protocol, &refusals, now)
                .is_ok()
            {
                slots.push(slot);
            }
        }
        (refusals, now)
    }

    #[test]
    fn shortage_lasts_while_connections_are_refused() {
        let full = table();
        let _slots = [1, 2, 3].map(|id| connect(&full, id, Role::Client).expect("has room"));
        let (refusals, now) = keep_connecting(&full, AccessScope::default(), Protocol::Grpc);
        assert_eq!(refusals.count(), 21);
        assert_eq!(refusals.shortage(now), Duration::from_secs(600));
        let later = now + Duration::from_secs(60);
        assert_eq!(refusals.shortage(later), Duration::ZERO);
        refusals.record_shortage(later);
        assert_eq!(refusals.shortage(later), Duration::ZERO);

        // All machines may share an unrestricted credential, so its own limit counts too.
        let (refusals, now) = keep_connecting(&table(), AccessScope::default(), Protocol::Grpc);
        assert_eq!(refusals.shortage(now), Duration::from_secs(540));
    }

    #[test]
    fn greedy_tenant_and_framed_connections_cause_no_shortage() {
        let read_only = AccessScope {
            read_only: true,
            ..AccessScope::default()
        };
        let (refusals, now) = keep_connecting(&table(), read_only, Protocol::Grpc);
        assert_eq!(refusals.count(), 20);
        assert_eq!(refusals.shortage(now), Duration::ZERO);

        let (refusals, _) = keep_connecting(&table(), AccessScope::default(), Protocol::Framed);
        assert_eq!(refusals.count(), 0);
    }

    #[test]
    fn clients_cannot_lock_out_other_clients_or_nodes() {
        let table = table();
        let mut greedy: Vec<_> = (0..5)
            .filter_map(|_| connect(&table, 1, Role::Client))
            .collect();
        assert_eq!(greedy.len(), 2);
        let _second = connect(&table, 2, Role::Client).expect("another credential");
        assert!(connect(&table, 3, Role::Client).is_none());
        let _node = connect(&table, 4, Role::Storage).expect("reserved for nodes");
        greedy.clear();
        assert!(connect(&table, 3, Role::Client).is_some());
    }
}
