//! Tests of the state machine. Most files test individual rules; `model` compares the whole
//! behaviour with a model.

mod admin;
mod chunk_map;
mod chunks;
mod deletion;
mod events;
mod files;
mod fixture;
mod model;
mod namespace;
mod nodes;
mod properties;
mod reclassify;
mod recorded;
mod refcounts;
mod replication;
mod sessions;
mod snapshots;
mod trash;
