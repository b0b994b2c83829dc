//! Exit codes, which scripts may rely on.
//!
//! An exhaustive `match` maps each [`ErrorCode`] to an exit code, so that a new error code cannot
//! be forgotten.

use dfs_types::ErrorCode;

/// Exit code of dfsctl.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ExitStatus {
    /// Success; for `status`, the health level is `OK`.
    Ok = 0,
    /// The operation failed.
    Failed = 1,
    /// The command line, the environment or the configuration file is wrong.
    Usage = 2,
    /// The named object does not exist.
    NotFound = 3,
    /// The object to create already exists.
    AlreadyExists = 4,
    /// The health level is `ERR`, `wait` timed out, or a file or process is not healthy.
    Unhealthy = 5,
    /// The cluster is unreachable or did not respond in time.
    Unreachable = 6,
    /// Some chunks have no good replica.
    Damaged = 7,
    /// No damage was found, but some storage nodes were unreachable.
    Incomplete = 8,
    /// The health level is `WARN`.
    HealthWarning = 9,
    /// The credential or token is not accepted, or does not allow the operation.
    Denied = 10,
}

/// The text of `dfsctl help exit-codes`.
pub const HELP: &str = r#"Exit codes:
  0  Success. For `status`: health is OK.
  1  The operation failed.
  2  The command line, the environment, or the configuration or credentials file is invalid.
  3  The object was not found.
  4  The object already exists.
  5  Health is ERR (status), the state was not reached (wait, ca), or a file (fsck, explain)
     or a process (dev, mount) is not healthy, or a check failed (doctor).
  6  The cluster is unreachable or did not respond in time.
  7  Some chunks have no good replica (fsck, explain), or a backup or a mirror is damaged.
  8  Nothing wrong was found, but some storage nodes were unreachable (fsck, explain, scrub).
  9  Health is WARN (status), or a check has a warning (doctor).
  10 The credential or token is unknown, expired or revoked, or does not allow the operation.

Errors are written to standard error. With --json they have this form:
  {"error":{"code":"not_found","message":"...","hint":"..."}}"#;

impl From<ErrorCode> for ExitStatus {
    fn from(code: ErrorCode) -> Self {
        match code {
            ErrorCode::NotFound | ErrorCode::NoAttribute => Self::NotFound,
            ErrorCode::AlreadyExists => Self::AlreadyExists,
            ErrorCode::NameTooLong | ErrorCode::InvalidArgument => Self::Usage,
            ErrorCode::Unauthenticated | ErrorCode::PermissionDenied => Self::Denied,
            ErrorCode::NotLeader
            | ErrorCode::Unavailable
            | ErrorCode::Indeterminate
            | ErrorCode::TimedOut
            | ErrorCode::Overloaded
            | ErrorCode::NotEnoughNodes
            | ErrorCode::ClusterTooSmall
            | ErrorCode::NoSpaceYet => Self::Unreachable,
            ErrorCode::NotDirectory
            | ErrorCode::IsDirectory
            | ErrorCode::NotEmpty
            | ErrorCode::NotPermitted
            | ErrorCode::TooManyLinks
            | ErrorCode::TooLarge
            | ErrorCode::NoSpace
            | ErrorCode::QuotaExceeded
            | ErrorCode::CrossDevice
            | ErrorCode::ReadOnly
            | ErrorCode::NotSupported
            | ErrorCode::PreconditionFailed
            | ErrorCode::SessionExpired
            | ErrorCode::AlreadyAcknowledged
            | ErrorCode::NodeStateConflict
            | ErrorCode::CapabilityExpired
            | ErrorCode::Corrupt
            | ErrorCode::ChunkMissing
            | ErrorCode::WrongNode
            | ErrorCode::WrongCluster
            | ErrorCode::Incompatible
            | ErrorCode::Io
            | ErrorCode::Internal => Self::Failed,
        }
    }
}

/// Name of an error code in the errors of `--json`. These names never change.
#[must_use]
pub fn code_name(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::NotFound => "not_found",
        ErrorCode::AlreadyExists => "already_exists",
        ErrorCode::NotDirectory => "not_directory",
        ErrorCode::IsDirectory => "is_directory",
        ErrorCode::NotEmpty => "not_empty",
        ErrorCode::NameTooLong => "name_too_long",
        ErrorCode::InvalidArgument => "invalid_argument",
        ErrorCode::NotPermitted => "not_permitted",
        ErrorCode::PermissionDenied => "permission_denied",
        ErrorCode::NoAttribute => "no_attribute",
        ErrorCode::TooManyLinks => "too_many_links",
        ErrorCode::TooLarge => "too_large",
        ErrorCode::NoSpace => "no_space",
        ErrorCode::NoSpaceYet => "no_space_yet",
        ErrorCode::QuotaExceeded => "quota_exceeded",
        ErrorCode::CrossDevice => "cross_device",
        ErrorCode::ReadOnly => "read_only",
        ErrorCode::NotSupported => "not_supported",
        ErrorCode::PreconditionFailed => "precondition_failed",
        ErrorCode::NotLeader => "not_leader",
        ErrorCode::Unavailable => "unavailable",
        ErrorCode::Indeterminate => "indeterminate",
        ErrorCode::TimedOut => "timed_out",
        ErrorCode::Overloaded => "overloaded",
        ErrorCode::NotEnoughNodes => "not_enough_nodes",
        ErrorCode::ClusterTooSmall => "cluster_too_small",
        ErrorCode::SessionExpired => "session_expired",
        ErrorCode::AlreadyAcknowledged => "already_acknowledged",
        ErrorCode::NodeStateConflict => "node_state_conflict",
        ErrorCode::Unauthenticated => "unauthenticated",
        ErrorCode::CapabilityExpired => "capability_expired",
        ErrorCode::Corrupt => "corrupt",
        ErrorCode::ChunkMissing => "chunk_missing",
        ErrorCode::WrongNode => "wrong_node",
        ErrorCode::WrongCluster => "wrong_cluster",
        ErrorCode::Incompatible => "incompatible",
        ErrorCode::Io => "io",
        ErrorCode::Internal => "internal",
    }
}

/// The next step after an error; `None` if the message is sufficient.
#[must_use]
pub fn hint(code: ErrorCode) -> Option<&'static str> {
    match code {
        ErrorCode::NotLeader
        | ErrorCode::Unavailable
        | ErrorCode::Indeterminate
        | ErrorCode::TimedOut => Some(
            "check --meta or DFS_META_ADDRS; `dfsctl meta status` shows which metadata nodes \
             respond",
        ),
        ErrorCode::Overloaded => Some("check `dfsctl status`, and run the command again"),
        ErrorCode::NotEnoughNodes => Some("`dfsctl node list` shows which storage nodes are alive"),
        ErrorCode::NoSpace | ErrorCode::NoSpaceYet => {
            Some("delete files or add space; `dfsctl status` and `dfsctl df` show what is full")
        }
        ErrorCode::Corrupt | ErrorCode::ChunkMissing => {
            Some("`dfsctl status` shows what is at risk")
        }
        ErrorCode::NotEmpty => Some("use `dfsctl rm -r` to remove a directory and its contents"),
        ErrorCode::QuotaExceeded => Some("`dfsctl quota list` shows the limits and the usage"),
        ErrorCode::CrossDevice => {
            Some("copy the data instead; `dfsctl subvolume list` shows the subvolumes")
        }
        ErrorCode::IsDirectory => {
            Some("use `dfsctl ls` to list it, or `dfsctl download -r` to copy it")
        }
        ErrorCode::SessionExpired
        | ErrorCode::AlreadyAcknowledged
        | ErrorCode::NodeStateConflict
        | ErrorCode::CapabilityExpired => Some("run the command again"),
        ErrorCode::Incompatible => Some(
            "check that --meta or DFS_META_ADDRS names metadata nodes (port 4001), not \
             storage nodes (4000); if it does, install the dfsctl version that matches the \
             cluster",
        ),
        ErrorCode::WrongCluster => {
            Some("check --meta or DFS_META_ADDRS: the addresses belong to another cluster")
        }
        ErrorCode::NotFound
        | ErrorCode::AlreadyExists
        | ErrorCode::NotDirectory
        | ErrorCode::NameTooLong
        | ErrorCode::InvalidArgument
        | ErrorCode::NotPermitted
        | ErrorCode::ClusterTooSmall
        | ErrorCode::PermissionDenied
        | ErrorCode::Unauthenticated
        | ErrorCode::NoAttribute
        | ErrorCode::TooManyLinks
        | ErrorCode::TooLarge
        | ErrorCode::ReadOnly
        | ErrorCode::NotSupported
        | ErrorCode::PreconditionFailed
        | ErrorCode::WrongNode
        | ErrorCode::Io
        | ErrorCode::Internal => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_error_code_has_nonzero_exit_and_unique_name() {
        let names: BTreeSet<_> = ErrorCode::ALL.iter().copied().map(code_name).collect();
        assert_eq!(names.len(), ErrorCode::ALL.len());
        for &code in ErrorCode::ALL {
            assert_ne!(ExitStatus::from(code), ExitStatus::Ok, "{code}");
            assert_ne!(
                ExitStatus::from(code),
                ExitStatus::Unhealthy,
                "{code}: only a status response can be unhealthy"
            );
        }
    }

    #[test]
    fn common_exit_codes_are_stable() {
        assert_eq!(ExitStatus::from(ErrorCode::NotFound) as u8, 3);
        assert_eq!(ExitStatus::from(ErrorCode::AlreadyExists) as u8, 4);
        assert_eq!(ExitStatus::from(ErrorCode::TimedOut) as u8, 6);
        assert_eq!(ExitStatus::from(ErrorCode::NoSpace) as u8, 1);
    }

    #[test]
    fn retryable_codes_map_to_unreachable() {
        for &code in ErrorCode::ALL {
            assert_eq!(
                code.is_retryable(),
                ExitStatus::from(code) == ExitStatus::Unreachable,
                "{code}"
            );
        }
    }

    #[test]
    fn help_lists_every_exit_code() {
        for exit in [
            ExitStatus::Ok,
            ExitStatus::Failed,
            ExitStatus::Usage,
            ExitStatus::NotFound,
            ExitStatus::AlreadyExists,
            ExitStatus::Unhealthy,
            ExitStatus::Unreachable,
            ExitStatus::Damaged,
            ExitStatus::Incomplete,
            ExitStatus::HealthWarning,
            ExitStatus::Denied,
        ] {
            assert!(HELP.contains(&format!("\n  {:<3}", exit as u8)), "{exit:?}");
        }
    }
}
