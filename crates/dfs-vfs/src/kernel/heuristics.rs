//! Everything that guesses what the kernel or the calling process is doing.
//!
//! A FUSE request does not say which system call it serves or whether it is a retry, and the kernel
//! does not report when it has processed a reply. The mount needs those facts when another mount
//! changes a file in the middle of a system call. These modules infer them from the order and
//! timing of requests, or read them from `/proc`:
//!
//! | module | question |
//! |---|---|
//! | `retried_calls` | Is this request the kernel's retry after ESTALE? |
//! | `rename_race` | Do these two lookups belong to a rename that another mount has just made? |
//! | `directory_nodes` | Has the kernel failed to move the dentry of a directory? |
//! | `procfs` | Which system call is the caller in, was it killed, and what are its groups and mappings? |
//! | `closing_handles` | Is the RELEASE of a handle with locks on its way? |
//!
//! `path_walks` combines the first three behind one type.
//!
//! `docs/kernel-assumptions.md` says for each guess what is assumed, on which kernels it is tested,
//! and what happens when it is wrong. Update that page when you add or change a guess.

pub(crate) mod closing_handles;
mod directory_nodes;
pub(crate) mod path_walks;
pub(crate) mod procfs;
mod rename_race;
pub(crate) mod retried_calls;
