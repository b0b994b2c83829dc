//! The RPC layer: channels and listeners, mutual TLS and credentials, zero-copy chunk streams,
//! timeouts, retry backoff, request ids, and the client of the metadata leader. It also has the
//! runtime utilities that clients and servers share, such as task groups and rate limits.

mod attempts;
pub mod backoff;
pub mod batcher;
pub mod join;
pub mod leader;
pub mod log_limiter;
pub mod memory_budget;
pub mod multiplex;
pub mod platform;
pub mod refresh;
pub mod request_id;
pub mod security;
pub mod server;
pub mod short_circuit;
pub mod staleness;
pub mod stall_timeout;
pub mod stream;
pub mod task_group;
mod timeout;
pub mod token_bucket;
pub mod transport;
pub mod unary;

pub use attempts::{AttemptLog, FailedAttempt};
pub use request_id::RequestId;
pub use timeout::with_timeout;
