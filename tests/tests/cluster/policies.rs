//! The settings that decide how, where and for how long data is stored.

mod classes;
pub(crate) mod erasure;
mod expiry;
mod policy_model;
mod quotas;
mod replication;
