//! The pages of the console. Each page module has the routes, handlers and template data of one
//! subject. `replica_map` is a part of the page of a file, and `restore_preview` of the snapshot
//! pages.

pub(crate) mod clients;
pub(crate) mod events;
pub(crate) mod files;
pub(crate) mod metadata;
pub(crate) mod nodes;
pub(crate) mod overview;
pub(crate) mod replica_map;
pub(crate) mod restore_preview;
pub(crate) mod snapshots;
pub(crate) mod subvolumes;
pub(crate) mod trash;
