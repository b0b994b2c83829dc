//! The credentials of a local cluster: one file for each process, and one for the administrator.
//!
//! Running processes renew their own files. A file that is missing or no longer accepted is issued
//! again from a metadata node's copy of the certificate authority, so a local cluster needs no join
//! tokens.

use std::fs;

use dfs_admin_views::error::CliError;
use dfs_rpc::security::{CertificateIssuer, Credentials, wall_clock_ns};
use dfs_types::credential::{AccessScope, Role};

use super::{cluster::DevCluster, spec::ProcessName};

/// A certificate that expires sooner than this may not last until its first renewal.
const VALIDITY_MIN_NS: i64 = 5_000_000_000;

/// Returns usable credentials of the process or administrator `name`.
pub(super) fn ensure(
    cluster: &DevCluster,
    name: &str,
    role: Role,
) -> Result<Credentials, CliError> {
    let issuer = issuer(cluster)?;
    match Credentials::load_for(role, &cluster.credentials_file(name)) {
        Ok(existing) if is_accepted(&existing, &issuer) => Ok(existing),
        _ => issue(cluster, &issuer, name, role),
    }
}

fn issue(
    cluster: &DevCluster,
    issuer: &CertificateIssuer,
    name: &str,
    role: Role,
) -> Result<Credentials, CliError> {
    let path = cluster.credentials_file(name);
    let addresses = cluster.spec().meta_addresses();
    let issued = issuer.issue(name, role, AccessScope::default(), addresses);
    issued
        .map_err(CliError::local)?
        .save(&path)
        .map_err(CliError::local)?;
    Credentials::load(&path).map_err(CliError::local)
}

fn is_accepted(credentials: &Credentials, issuer: &CertificateIssuer) -> bool {
    let credential = credentials.credential();
    let bundle = issuer.bundle();
    let known = credentials.trust_bundle().authorities;
    let has_authority = bundle.authorities.iter().any(|trusted| {
        let mut known = known.iter();
        known.any(|authority| authority.certificate == trusted.certificate)
    });
    let mut revoked = bundle.revoked.iter();
    let is_revoked = revoked.any(|id| id[..] == credential.id.as_bytes()[..]);
    // A metadata node renews an expired certificate by itself.
    let is_expired = credential.role != Role::Meta
        && credentials.expires_ns() < wall_clock_ns().saturating_add(VALIDITY_MIN_NS);
    has_authority && !is_revoked && !is_expired
}

/// Returns the certificate authority of the cluster. For a new cluster, creates the authority
/// together with the credentials of the first metadata node.
fn issuer(cluster: &DevCluster) -> Result<CertificateIssuer, CliError> {
    let files = cluster.spec().metas().filter_map(|name| {
        let path = cluster.credentials_file(&name.to_string());
        Some((fs::metadata(&path).ok()?.modified().ok()?, path))
    });
    // Use the newest file, because a node that was stopped during a rotation of the authority has
    // an outdated copy.
    if let Some((_, newest)) = files.max() {
        let node = Credentials::load_for(Role::Meta, &newest).map_err(CliError::local)?;
        return CertificateIssuer::from_bundle(node.trust_bundle()).map_err(CliError::local);
    }
    if cluster.has_data() {
        return Err(CliError::local(format!(
            "cannot use the cluster in {}: the credentials of its metadata nodes are missing",
            cluster.dir().display()
        ))
        .hint("choose another --dir, or remove this one"));
    }
    let lifetime = cluster.spec().certificate_lifetime()?;
    let issuer = CertificateIssuer::generate(lifetime).map_err(CliError::local)?;
    issue(
        cluster,
        &issuer,
        &ProcessName::Meta(1).to_string(),
        Role::Meta,
    )?;
    Ok(issuer)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dfs_proto::v1;

    use super::*;
    use crate::cmd::dev::cluster::{ADMIN, tests::create};

    #[test]
    fn credentials_are_kept_until_the_cluster_would_reject_them() {
        let dir = tempfile::tempdir().expect("tmp");
        let cluster = create(dir.path(), "");
        let admin = || ensure(&cluster, ADMIN, Role::Admin).expect("issued");
        let admin_id = || admin().credential().id;
        let save = |issuer: &CertificateIssuer, name: &str, role| {
            let issued = issuer.issue(name, role, AccessScope::default(), Vec::new());
            let issued = issued.expect("issued");
            issued.save(&cluster.credentials_file(name)).expect("saved");
            issued.credential().id
        };
        let first = admin_id();
        assert_eq!(admin_id(), first);

        let bundle = issuer(&cluster).expect("loaded").bundle().clone();
        let expiring = CertificateIssuer::from_bundle(v1::TrustBundle {
            certificate_lifetime_s: 0,
            ..bundle
        });
        let expired = save(&expiring.expect("valid"), ADMIN, Role::Admin);
        let second = admin_id();
        assert_ne!(second, expired);

        let rotated = CertificateIssuer::generate(Duration::from_secs(3600)).expect("generated");
        save(&rotated, "meta-1", Role::Meta);
        let third = admin();
        assert_ne!(third.credential().id, second);
        assert!(is_accepted(&third, &rotated));
    }
}
