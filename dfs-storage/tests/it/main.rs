//! Integration tests with real sockets and disks, in one binary to save link time.

mod access;
mod acknowledgement;
mod compact;
mod engine;
mod fake_meta;
mod harness;
mod meta;
mod put_batch;
mod read;
mod read_blocks;
mod scrub;
mod segment_index;
mod segments;
mod short_circuit;
mod upload;
mod volumes;
