//! Tests the services over loopback, with a real single-node Raft group and fake storage nodes.

mod access;
mod backups;
mod bucket_lifecycle;
mod capabilities;
mod cluster;
mod compaction;
mod dispatch;
mod files;
mod follower;
mod leader;
mod leases;
mod lifecycle;
mod locks;
mod logged_changes;
mod members;
mod multiplex;
mod nodes;
mod redundancy;
mod reservations;
mod security;
mod servers;
mod sessions;
mod subvolumes;
mod tenants;
mod trash;
