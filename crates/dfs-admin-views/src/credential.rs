//! Credentials, and the client sessions that use them.

use std::ops::Deref;

use dfs_client::Error;
use dfs_proto::v1;
use dfs_types::credential::{AccessScope, Credential, IdentityMapping};
use serde::{Serialize, Serializer, ser::SerializeMap as _};

use crate::connection::Connection;

/// Serializes as `{path, read_only, root_squash, uid, gid}`. The ids are `null` unless they are
/// fixed.
#[derive(Clone, Debug)]
pub struct ScopeView(pub AccessScope);

impl Serialize for ScopeView {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let identity = &self.0.identity;
        let (uid, gid) = match identity {
            IdentityMapping::Fixed { uid, gid } => (Some(uid), Some(gid)),
            IdentityMapping::Trusted | IdentityMapping::RootSquash => (None, None),
        };
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("path", self.0.path.as_str())?;
        map.serialize_entry("read_only", &self.0.read_only)?;
        map.serialize_entry("root_squash", &(*identity == IdentityMapping::RootSquash))?;
        map.serialize_entry("uid", &uid)?;
        map.serialize_entry("gid", &gid)?;
        map.end()
    }
}

/// Serializes as `{id, name, role, scope}`, where `scope` is a [`ScopeView`].
#[derive(Clone, Debug)]
pub struct CredentialView(pub Credential);

impl TryFrom<Option<v1::Credential>> for CredentialView {
    type Error = Error;

    fn try_from(wire: Option<v1::Credential>) -> Result<Self, Error> {
        let wire = wire.ok_or(Error::MissingField {
            field: "credential",
        })?;
        Ok(Self(wire.try_into()?))
    }
}

impl Deref for CredentialView {
    type Target = Credential;

    fn deref(&self) -> &Credential {
        &self.0
    }
}

impl Serialize for CredentialView {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("id", &self.id.to_string())?;
        map.serialize_entry("name", &self.name)?;
        map.serialize_entry("role", &self.role)?;
        map.serialize_entry("scope", &ScopeView(self.scope.clone()))?;
        map.end()
    }
}

/// A client session, as `dfsctl clients --json` prints it.
#[derive(Clone, Debug, Serialize)]
pub struct ClientView {
    /// Id of the session.
    pub session: u64,
    /// The credential that opened the session.
    pub credential: CredentialView,
    /// How the client identified itself: host, process, mount point.
    pub description: String,
    /// `null` if the current leader has not heard from the client.
    pub address: Option<String>,
    /// When the session was opened, in nanoseconds since the Unix epoch.
    pub opened_ns: i64,
    /// Number of open files.
    pub open_files: u64,
    /// Number of file locks.
    pub locks: u64,
    /// Number of leases on directories and inodes.
    pub leases: u64,
    /// Number of directories on which the client holds an exclusive lease.
    pub exclusive_leases: u64,
    /// Number of lease recalls that the current leader has sent to the client.
    pub recalls: u64,
    /// Total time for which changes have waited for these recalls, in milliseconds.
    pub delay_ms: u64,
    /// The session whose change has most recently waited for such a recall; `null` if none has.
    pub last_delayed_session: Option<u64>,
    /// `stalled` or `dropped` if changes that the client has logged under `write_behind` do not
    /// reach the cluster; otherwise `null`.
    pub log_problem: Option<&'static str>,
    /// Whether the client has accepted data whose commit makes no progress.
    pub commits_stalled: bool,
    /// Whether the client is a mount that lacks kernel features until it is mounted again.
    pub needs_remount: bool,
}

/// All client sessions at one time.
#[derive(Debug)]
pub struct ClientList {
    /// Cluster time of the list, in nanoseconds since the Unix epoch.
    pub now_ns: i64,
    /// The sessions.
    pub clients: Vec<ClientView>,
}

impl ClientList {
    /// Requests the list from the leader.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn fetch(dfs: &Connection) -> Result<Self, Error> {
        dfs.admin()
            .send(v1::ListClientsRequest {})
            .await?
            .try_into()
    }
}

impl TryFrom<v1::ListClientsResponse> for ClientList {
    type Error = Error;

    fn try_from(wire: v1::ListClientsResponse) -> Result<Self, Error> {
        let clients = wire.clients.into_iter().map(|client| {
            Ok(ClientView {
                session: client.session_id,
                log_problem: match client.log_health() {
                    v1::LogHealth::Ok => None,
                    v1::LogHealth::Stalled => Some("stalled"),
                    v1::LogHealth::Dropped => Some("dropped"),
                },
                commits_stalled: client.commits_stalled,
                needs_remount: client.needs_remount,
                credential: client.credential.try_into()?,
                description: client.description,
                address: Some(client.address).filter(|address| !address.is_empty()),
                opened_ns: client.opened_ns,
                open_files: client.open_files,
                locks: client.locks,
                leases: client.leases,
                exclusive_leases: client.exclusive_leases,
                recalls: client.recalls,
                delay_ms: client.delay_ms,
                last_delayed_session: Some(client.last_delayed_session).filter(|id| *id != 0),
            })
        });
        Ok(Self {
            now_ns: wire.now_ns,
            clients: clients.collect::<Result<_, Error>>()?,
        })
    }
}
