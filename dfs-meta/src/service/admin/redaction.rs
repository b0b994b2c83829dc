//! Removes the names of files and directories from the cluster status.
//!
//! A storage node may read the cluster's health, but must not learn anything about the namespace.
//! Only the names are replaced, and the entries that contain them stay in the status, so the same
//! health checks fail for every reader.

use bytes::Bytes;
use dfs_proto::v1;
use dfs_types::credential::AccessScope;

/// The placeholder for a path, or for a text that may contain a path.
const HIDDEN: &str = "(hidden)";

/// Replaces every path in `status`, and every text that may contain one.
pub(super) fn hide_paths(status: &mut v1::ClusterStatusResponse) {
    let subvolumes = status.overdue_mirrors.iter_mut();
    for subvolume in subvolumes.chain(&mut status.suspended_expiry) {
        hide_subvolume(subvolume);
    }
    for copies in status
        .policy_copies
        .iter_mut()
        .flat_map(|copies| &mut copies.directories)
    {
        hide_path(&mut copies.path);
        hide_path(&mut copies.example_path);
    }
    for class in status
        .storage_classes
        .iter_mut()
        .flat_map(|overview| &mut overview.classes)
    {
        class.dependent_paths.iter_mut().for_each(hide_path);
    }
    // The description of a client has its mount point, which is often named after its subtree.
    for client in &mut status.unhealthy_clients {
        hide_text(&mut client.description);
    }
    if let Some(pinned) = status
        .reclaimable
        .as_mut()
        .and_then(|space| space.pinned.as_mut())
    {
        hide_text(&mut pinned.client);
    }
    let of_clients = status
        .unhealthy_clients
        .iter_mut()
        .flat_map(|client| &mut client.credential);
    let expiring = status
        .expiring_credentials
        .iter_mut()
        .flat_map(|entry| &mut entry.credential);
    let credentials = of_clients.chain(expiring);
    for credential in credentials.chain(&mut status.credentials_at_session_limit) {
        credential.scope = Some((&AccessScope::default()).into());
    }
}

fn hide_subvolume(subvolume: &mut v1::SubvolumeInfo) {
    hide_path(&mut subvolume.path);
    hide_text(&mut subvolume.conversion_blocked);
    let Some(mirror) = &mut subvolume.mirror else {
        return;
    };
    for source in mirror.source.iter_mut().chain(&mut mirror.backups) {
        hide_text(&mut source.destination);
        hide_text(&mut source.error);
        if let Some(condition) = &mut source.condition {
            hide_text(&mut condition.damage);
        }
    }
    if let Some(target) = &mut mirror.target {
        // No health check needs these.
        target.transfer = None;
        target.suspended.clear();
        target.exempt_paths.clear();
    }
}

fn hide_path(path: &mut Bytes) {
    *path = Bytes::from_static(HIDDEN.as_bytes());
}

/// Replaces `text` with the placeholder. An empty text stays empty, because it means that there is
/// no problem.
fn hide_text(text: &mut String) {
    if !text.is_empty() {
        HIDDEN.clone_into(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_remains() {
        let path = || Bytes::from_static(b"/SECRET");
        let text = || "cannot read /SECRET".to_owned();
        let scope = AccessScope {
            path: "/SECRET".parse().expect("a path"),
            ..AccessScope::default()
        };
        let credential = v1::Credential {
            scope: Some((&scope).into()),
            ..Default::default()
        };
        let source = v1::MirrorSource {
            destination: text(),
            error: text(),
            condition: Some(v1::BackupCondition {
                damage: text(),
                verified_ns: 0,
            }),
            ..Default::default()
        };
        let subvolume = v1::SubvolumeInfo {
            path: path(),
            conversion_blocked: text(),
            mirror: Some(v1::MirrorStatus {
                source: Some(source.clone()),
                backups: vec![source],
                target: Some(v1::MirrorTarget {
                    exempt_paths: vec![path()],
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        let mut status = v1::ClusterStatusResponse {
            overdue_mirrors: vec![subvolume.clone()],
            suspended_expiry: vec![subvolume],
            policy_copies: Some(v1::PolicyCopies {
                directories: vec![v1::DirectoryCopies {
                    path: path(),
                    example_path: path(),
                    ..Default::default()
                }],
                ..Default::default()
            }),
            unhealthy_clients: vec![v1::ClientStatus {
                description: text(),
                credential: Some(credential.clone()),
                ..Default::default()
            }],
            credentials_at_session_limit: vec![credential],
            ..Default::default()
        };
        hide_paths(&mut status);
        assert!(!format!("{status:?}").contains("SECRET"), "{status:?}");
        let mirror = status.overdue_mirrors[0].mirror.as_ref();
        assert!(mirror.is_some_and(v1::MirrorStatus::needs_attention));
    }
}
