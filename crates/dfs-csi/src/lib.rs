//! The Kubernetes CSI driver of dfs.
//!
//! A volume is a subvolume with a quota and its own join tokens. The controller plugin has an admin
//! credential and keeps a [record] of each volume in the cluster itself. The node plugin can only
//! read these records. It derives a volume's token from the record and the driver [key], and
//! exchanges the token for the credential of its mount.

pub mod capability;
pub mod controller;
pub mod endpoint;
pub mod error;
pub mod identity;
pub mod key;
pub mod layout;
pub mod node;
pub mod record;
pub mod registration;

/// Messages and services of the Container Storage Interface, generated from `proto/csi/csi.proto`.
#[allow(
    missing_docs,
    clippy::all,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
pub mod csi {
    tonic::include_proto!("csi.v1");
}

/// The name of the driver in `CSIDriver`, `StorageClass` and `PersistentVolume` objects.
pub const DRIVER_NAME: &str = "csi.dfs.io";
