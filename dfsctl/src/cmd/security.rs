//! The commands that decide who may use the cluster: certificate authorities, credentials, tokens,
//! S3 access keys and client sessions.

pub mod ca;
pub mod clients;
pub mod credential;
pub(super) mod machine_name;
pub mod s3;
pub mod token;
