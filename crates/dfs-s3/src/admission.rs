//! Decides whether and when a request runs, and with whose credential.
//!
//! `connections` limits the open connections, `screening` refuses requests because of their form,
//! `sessions` keeps a cluster client for each access key, `turns` limits the requests in progress,
//! and `access` admits a request whose signature is valid.

pub(crate) mod access;
pub(crate) mod connections;
pub(crate) mod screening;
pub(crate) mod sessions;
pub(crate) mod turns;
