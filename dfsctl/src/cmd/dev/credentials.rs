//! The credentials of a local cluster: one file for each process, and one for the administrator.
//!
//! Running processes renew their own files. A file that is missing or no longer accepted is issued
//! again from a metadata node's copy of the authority, so a local cluster needs no tokens.

use std::{fs, path::PathBuf, time::SystemTime};

use dfs_admin::error::CliError;
use dfs_common::credential::{AccessScope, Role};
use dfs_rpc::security::{CertificateIssuer, Credentials, wall_clock_ns};

use super::{
    layout::ClusterDir,
    spec::{ClusterSpec, ProcessName},
};

/// The name of the administrator's credential.
pub(super) const ADMIN: &str = "admin";

/// A certificate that expires sooner than this may not last until its first renewal.
const VALIDITY_MIN_NS: i64 = 5_000_000_000;

/// Makes sure that the process `name` has usable credentials.
pub(super) fn ensure_for_process(
    layout: &ClusterDir,
    spec: &ClusterSpec,
    name: ProcessName,
) -> Result<(), CliError> {
    let role = match name {
        ProcessName::Meta(_) => Role::Meta,
        ProcessName::Storage(_) => Role::Storage,
        ProcessName::Mount => Role::Client,
        ProcessName::Console => Role::Admin,
    };
    ensure(layout, spec, &name.to_string(), role).map(drop)
}

/// Returns usable credentials of the administrator.
pub(super) fn admin(layout: &ClusterDir, spec: &ClusterSpec) -> Result<Credentials, CliError> {
    ensure(layout, spec, ADMIN, Role::Admin)
}

fn ensure(
    layout: &ClusterDir,
    spec: &ClusterSpec,
    name: &str,
    role: Role,
) -> Result<Credentials, CliError> {
    let issuer = issuer(layout, spec)?;
    let path = layout.credentials_file(name);
    if let Ok(existing) = Credentials::load_for(role, &path)
        && is_accepted(&existing, &issuer)
    {
        return Ok(existing);
    }
    issuer
        .issue(name, role, AccessScope::default(), spec.meta_addresses())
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

/// Returns the authority of the cluster, or creates it together with the first node's credentials.
fn issuer(layout: &ClusterDir, spec: &ClusterSpec) -> Result<CertificateIssuer, CliError> {
    let mut files: Vec<(SystemTime, PathBuf)> = Vec::new();
    for name in spec.metas() {
        let path = layout.credentials_file(&name.to_string());
        if let Ok(modified) = fs::metadata(&path).and_then(|file| file.modified()) {
            files.push((modified, path));
        }
    }
    // A node that was stopped during a rotation has an outdated copy.
    if let Some((_, newest)) = files.into_iter().max() {
        let node = Credentials::load_for(Role::Meta, &newest).map_err(CliError::local)?;
        return CertificateIssuer::from_bundle(node.trust_bundle()).map_err(CliError::local);
    }
    if layout.has_data() {
        return Err(CliError::local(format!(
            "cannot use the cluster in {}: the credentials of its metadata nodes are missing",
            layout.dir().display()
        ))
        .hint("choose another --dir, or remove this one"));
    }
    let issuer =
        CertificateIssuer::generate(spec.certificate_lifetime()?).map_err(CliError::local)?;
    let first = ProcessName::Meta(1).to_string();
    issuer
        .issue(
            &first,
            Role::Meta,
            AccessScope::default(),
            spec.meta_addresses(),
        )
        .map_err(CliError::local)?
        .save(&layout.credentials_file(&first))
        .map_err(CliError::local)?;
    Ok(issuer)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dfs_proto::v1;

    use super::*;
    use crate::cmd::dev::spec::tests::spec;

    #[test]
    fn credentials_are_kept_until_the_cluster_would_reject_them() {
        let dir = tempfile::tempdir().expect("tmp");
        let layout = ClusterDir::create(dir.path()).expect("created");
        let spec = spec();
        let admin_id = || admin(&layout, &spec).expect("issued").credential().id;
        let save = |issuer: &CertificateIssuer, name: &str, role| {
            let issued = issuer.issue(name, role, AccessScope::default(), Vec::new());
            let issued = issued.expect("issued");
            issued.save(&layout.credentials_file(name)).expect("saved");
            issued.credential().id
        };
        let first = admin_id();
        assert_eq!(admin_id(), first);

        let bundle = issuer(&layout, &spec).expect("loaded").bundle().clone();
        let expiring = CertificateIssuer::from_bundle(v1::TrustBundle {
            certificate_lifetime_s: 0,
            ..bundle
        });
        let expired = save(&expiring.expect("valid"), ADMIN, Role::Admin);
        let second = admin_id();
        assert_ne!(second, expired);

        let rotated = CertificateIssuer::generate(Duration::from_secs(3600)).expect("generated");
        save(&rotated, "meta-1", Role::Meta);
        let third = admin(&layout, &spec).expect("issued");
        assert_ne!(third.credential().id, second);
        assert!(is_accepted(&third, &rotated));
    }
}
