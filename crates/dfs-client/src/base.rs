//! Data structures and helpers that know nothing about sessions, connections or open files.

pub(crate) mod budget;
pub(crate) mod caller;
pub(crate) mod clock;
pub(crate) mod file_layout;
pub(crate) mod hash;
pub(crate) mod lineage;
pub(crate) mod range_map;
pub(crate) mod tasks;
pub(crate) mod writers;
