//! Tests of the state machine. Most files test individual rules; `properties`, `content_model`,
//! `snapshot_model` and `mirror_model` compare random histories with reference models.

mod access;
mod acls;
mod admin;
mod backups;
mod batches;
mod budgets;
mod checker;
mod checkpoints;
mod chunks;
mod commits;
mod compaction;
mod content_model;
mod deletion;
mod depth;
mod events;
mod expiry;
pub(crate) mod fixture;
mod footprint;
mod frozen_schema;
mod layers;
mod mirror_isolation;
mod mirror_model;
mod model;
mod namespace;
mod nodes;
mod properties;
mod recorded;
mod refcounts;
mod replication;
mod safe_mode;
pub(crate) mod security;
mod sessions;
mod snapshot_model;
pub(crate) mod stripes;
mod subvolumes;
mod trash;
