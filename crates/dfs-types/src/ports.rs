//! Default ports. Code, scripts and documentation take them from here.

/// The port of a metadata node, used by clients, storage nodes and other metadata nodes.
pub const META: u16 = 4001;
/// The port of a storage node, used by clients and other storage nodes.
pub const STORAGE: u16 = 4000;
/// The port of an S3 gateway.
pub const S3: u16 = 4090;
