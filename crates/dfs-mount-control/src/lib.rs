//! The control socket of a running mount, through which `dfsctl` and the CSI driver read its
//! status, trace it, warm up its cache and upgrade it.
//!
//! [`protocol`] defines the messages, and [`socket`] is their client. The server is in `dfs-fuse`.

pub mod protocol;
pub mod socket;
