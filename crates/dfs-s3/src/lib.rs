//! The S3 gateway: a stateless translation of S3 requests into calls of `dfs-client`.
//!
//! A bucket is a top-level directory, and a key is a path below it. The `s3s` crate parses requests
//! and verifies their signatures. Each request then runs with the credential of its access key, so
//! the metadata leader decides what it may do. `docs/s3.md` describes the behavior.
//!
//! | module | content |
//! |---|---|
//! | `server` | the HTTP server, and the table that maps operations to handlers |
//! | `operations` | the handlers of the S3 operations |
//! | `admission` | the limits on connections and requests, and the clients of the access keys |
//! | `model` | how buckets, objects and multipart uploads are stored in the file system |

#![cfg(feature = "gateway")]

pub mod config;
pub mod server;

mod admission;
mod error;
mod metrics;
mod model;
mod operations;
