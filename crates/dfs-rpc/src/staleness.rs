//! The gRPC metadata of follower reads, which any metadata node may serve.
//!
//! | key                    | in       | value                                                     |
//! |------------------------|----------|-----------------------------------------------------------|
//! | `dfs-max-staleness-ms` | request  | [`ReadBound::max_staleness`]                              |
//! | `dfs-min-position`     | request  | [`ReadBound::min_position`], as `epoch.index`             |
//! | `dfs-position`         | response | [`ReadReceipt::position`], as `epoch.index`               |
//! | `dfs-leader`           | response | present if [`ReadReceipt::is_leader`]                     |
//!
//! These are headers and not message fields, because an error such as `NotFound` is the result of a
//! read too. A request without them is linearizable.

use std::{fmt, ops::RangeInclusive, time::Duration};

use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
use tonic::metadata::{MetadataMap, MetadataValue};

/// The staleness bounds that a client can use. With a smaller bound, even a healthy follower would
/// often be too far behind. The maximum limits how long a partitioned node honors a revoked
/// credential.
pub const STALENESS_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(30);

const MAX_STALENESS_KEY: &str = "dfs-max-staleness-ms";
const MIN_POSITION_KEY: &str = "dfs-min-position";
const POSITION_KEY: &str = "dfs-position";
const LEADER_KEY: &str = "dfs-leader";

/// A position in the history of the metadata. Later positions compare greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct LogPosition {
    /// The cluster epoch. It increases with a restore from a backup, which resets the index.
    pub epoch: u64,
    /// Index of a Raft log entry.
    pub index: u64,
}

impl LogPosition {
    fn read(metadata: &MetadataMap, key: &str) -> Option<Self> {
        let (epoch, index) = metadata.get(key)?.to_str().ok()?.split_once('.')?;
        Some(Self {
            epoch: epoch.parse().ok()?,
            index: index.parse().ok()?,
        })
    }

    fn write(self, metadata: &mut MetadataMap, key: &'static str) {
        let value = self.to_string().parse();
        metadata.insert(key, value.expect("digits and a dot are a valid header"));
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.index)
    }
}

/// The oldest state from which a node may serve a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadBound {
    /// The state must include every change that was acknowledged more than this long before the
    /// request arrived. Only the leader can serve a bound of zero.
    pub max_staleness: Duration,
    /// The state must include this position.
    pub min_position: LogPosition,
}

impl ReadBound {
    /// Returns the bound of a request, or `None` if the request has none.
    ///
    /// # Errors
    /// `InvalidArgument` if the bound is malformed or exceeds [`STALENESS_RANGE`].
    pub fn read(metadata: &MetadataMap) -> Result<Option<Self>, RpcError> {
        let Some(millis) = metadata.get(MAX_STALENESS_KEY) else {
            return Ok(None);
        };
        let max_staleness = millis
            .to_str()
            .ok()
            .and_then(|millis| millis.parse().ok())
            .map(Duration::from_millis)
            .filter(|staleness| staleness <= STALENESS_RANGE.end());
        match (max_staleness, LogPosition::read(metadata, MIN_POSITION_KEY)) {
            (Some(max_staleness), Some(min_position)) => Ok(Some(Self {
                max_staleness,
                min_position,
            })),
            _ => Err(RpcError::new(
                ErrorCode::InvalidArgument,
                format!(
                    "cannot serve a follower read: its bound is malformed or exceeds {:?}",
                    STALENESS_RANGE.end()
                ),
            )),
        }
    }

    /// Returns a request with this bound.
    pub fn request<Q>(self, message: Q) -> tonic::Request<Q> {
        let mut request = tonic::Request::new(message);
        let millis = u64::try_from(self.max_staleness.as_millis()).unwrap_or(u64::MAX);
        let metadata = request.metadata_mut();
        metadata.insert(MAX_STALENESS_KEY, millis.into());
        self.min_position.write(metadata, MIN_POSITION_KEY);
        request
    }
}

/// Describes the node that has served a request with a [`ReadBound`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadReceipt {
    /// The result reflects no change after this position.
    pub position: LogPosition,
    /// Whether the node is the leader.
    pub is_leader: bool,
}

impl ReadReceipt {
    /// Returns the receipt in the metadata of a response or an error, if there is one.
    #[must_use]
    pub fn read(metadata: &MetadataMap) -> Option<Self> {
        Some(Self {
            position: LogPosition::read(metadata, POSITION_KEY)?,
            is_leader: metadata.contains_key(LEADER_KEY),
        })
    }

    /// Adds the receipt to the metadata of a response or an error.
    pub fn write(self, metadata: &mut MetadataMap) {
        self.position.write(metadata, POSITION_KEY);
        if self.is_leader {
            metadata.insert(LEADER_KEY, MetadataValue::from_static("1"));
        }
    }
}
