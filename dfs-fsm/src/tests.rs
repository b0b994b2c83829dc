//! Tests of the state machine. Most files test individual rules; `properties` and `content_model`
//! compare random histories with reference models.

mod access;
mod acls;
mod admin;
mod chunks;
mod commits;
mod compaction;
mod content_model;
mod deletion;
mod events;
mod fixture;
mod model;
mod namespace;
mod nodes;
mod properties;
mod reclassify;
mod recorded;
mod refcounts;
mod replication;
pub(crate) mod security;
mod sessions;
mod snapshots;
mod trash;
