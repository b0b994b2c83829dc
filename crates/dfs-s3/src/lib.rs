//! The S3 gateway: a stateless translation of S3 requests into calls of `dfs-client`.
//!
//! A bucket is a top-level directory, and a key is a path below it. The `s3s` crate parses requests and
//! verifies their signatures. Each request then runs with the credential of its access key, so the
//! metadata leader decides what it may do. `docs/s3.md` describes the behavior.
//!
//! | module | content |
//! |---|---|
//! | `server`, `connections`, `cors`, `metrics` | connections |
//! | `screening`, `access`, `sessions` | admission of a request, and the clients of the access keys |
//! | `service` | the table of operations |
//! | `bucket`, `lifecycle`, `read`, `write`, `delete`, `tagging`, `listing`, `multipart` | the operations |
//! | `path`, `object`, `directory`, `body`, `checksum`, `destination` | keys, stored objects, and the steps of a write |

#![cfg(feature = "gateway")]

pub mod config;
pub mod server;

mod access;
mod body;
mod bucket;
mod checksum;
mod connections;
mod cors;
mod delete;
mod destination;
mod directory;
mod error;
mod lifecycle;
mod listing;
mod metrics;
mod multipart;
mod object;
mod path;
mod read;
mod screening;
mod service;
mod sessions;
mod tagging;
mod write;
