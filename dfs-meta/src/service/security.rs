//! Access checks, the audit trail, and the RPCs that issue and revoke credentials, capabilities and
//! S3 access keys.

pub(crate) mod access;
pub(crate) mod access_keys;
pub(crate) mod audit_trail;
pub(crate) mod capabilities;
pub(crate) mod credentials;
pub(crate) mod join_check;
pub(crate) mod management;
