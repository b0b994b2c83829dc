//! What operations cost in requests, bytes and memory.

mod costs;
mod dense;
mod limits;
mod memory;
mod read_patterns;
mod scans;
