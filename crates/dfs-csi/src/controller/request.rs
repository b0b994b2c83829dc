//! Validation of the fields of controller requests.

use std::{collections::HashMap, time::Duration};

use dfs_types::units::HumanDuration;

use crate::{
    capability,
    csi::{self, volume_content_source},
    error::CsiError,
    layout::NameKey,
    record::{VolumeParameters, VolumeSource},
};

/// The limit of the CSI specification for strings.
const NAME_BYTES_MAX: usize = 128;
/// The capacity of an empty volume if the request has no minimum.
const CAPACITY_BYTES_DEFAULT: u64 = 1 << 30;
/// The prefix of the parameters that the CSI sidecars add, such as the name of the
/// PersistentVolumeClaim.
const RESERVED_PARAMETER_PREFIX: &str = "csi.storage.k8s.io/";
/// The limits of a subvolume's policy. The leader enforces them too, but only after the volume's
/// directory has been created.
const REPLICAS_MAX: u32 = 16;
const TRASH_RETENTION_MAX: Duration = Duration::from_secs(3650 * 24 * 3600);
/// Distinguishes pagination tokens from arbitrary text.
const PAGE_TOKEN_PREFIX: &str = "after:";

/// A valid `CreateVolume` request.
#[derive(Debug)]
pub(super) struct VolumeSpec {
    pub(super) name: String,
    pub(super) range: CapacityRange,
    pub(super) parameters: VolumeParameters,
    pub(super) source: Option<VolumeSource>,
}

impl VolumeSpec {
    pub(super) fn parse(request: csi::CreateVolumeRequest) -> Result<Self, CsiError> {
        check_name(&request.name)?;
        if request.volume_capabilities.is_empty() {
            return Err(CsiError::MissingField("volume_capabilities"));
        }
        for capability in &request.volume_capabilities {
            capability::check(capability)?;
        }
        Ok(Self {
            name: request.name,
            range: CapacityRange::parse(request.capacity_range.unwrap_or_default())?,
            parameters: volume_parameters(&request.parameters)?,
            source: request
                .volume_content_source
                .map(volume_source)
                .transpose()?,
        })
    }
}

/// The acceptable capacities of a volume, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct CapacityRange {
    /// 0 if there is no minimum.
    required_bytes: u64,
    /// `u64::MAX` if there is no maximum.
    limit_bytes: u64,
}

impl CapacityRange {
    pub(super) fn parse(range: csi::CapacityRange) -> Result<Self, CsiError> {
        if range.required_bytes < 0 || range.limit_bytes < 0 {
            return Err(invalid("capacity_range must not be negative"));
        }
        let range = Self {
            required_bytes: range.required_bytes.unsigned_abs(),
            limit_bytes: match range.limit_bytes {
                0 => u64::MAX,
                limit => limit.unsigned_abs(),
            },
        };
        range.at_least(0).map(|_| range)
    }

    pub(super) fn required_bytes(self) -> u64 {
        self.required_bytes
    }

    pub(super) fn contains(self, bytes: u64) -> bool {
        (self.required_bytes..=self.limit_bytes).contains(&bytes)
    }

    /// Returns the capacity of a volume without a source.
    pub(super) fn for_empty_volume(self) -> u64 {
        match self.required_bytes {
            0 => CAPACITY_BYTES_DEFAULT.min(self.limit_bytes),
            required => required,
        }
    }

    /// Returns the smallest acceptable capacity that holds `bytes`.
    pub(super) fn at_least(self, bytes: u64) -> Result<u64, CsiError> {
        let needed_bytes = bytes.max(self.required_bytes);
        if needed_bytes > self.limit_bytes {
            return Err(CsiError::CapacityOutOfRange {
                needed_bytes,
                limit_bytes: self.limit_bytes,
            });
        }
        Ok(needed_bytes)
    }
}

/// The position and size of one page of a listing. Objects are ordered by key, and a pagination
/// token contains the last key of the previous page, so the token stays valid when that object is
/// deleted.
#[derive(Debug)]
pub(super) struct PageRequest {
    pub(super) after: Option<NameKey>,
    pub(super) entries_max: usize,
}

impl PageRequest {
    pub(super) fn parse(starting_token: &str, max_entries: i32) -> Result<Self, CsiError> {
        let entries_max = match usize::try_from(max_entries) {
            Ok(0) => usize::MAX,
            Ok(entries) => entries,
            Err(_) => return Err(invalid("max_entries must not be negative")),
        };
        let after = if starting_token.is_empty() {
            None
        } else {
            let key = starting_token.strip_prefix(PAGE_TOKEN_PREFIX);
            let key = key.and_then(|key| key.parse().ok());
            Some(key.ok_or(CsiError::InvalidPageToken)?)
        };
        Ok(Self { after, entries_max })
    }

    /// Returns the token of the page that follows `key`.
    pub(super) fn token_after(key: &NameKey) -> String {
        format!("{PAGE_TOKEN_PREFIX}{key}")
    }
}

pub(super) fn require(field: &'static str, value: &str) -> Result<(), CsiError> {
    if value.is_empty() {
        return Err(CsiError::MissingField(field));
    }
    Ok(())
}

/// Checks the name of a volume or snapshot against the rules of the CSI specification.
pub(super) fn check_name(name: &str) -> Result<(), CsiError> {
    require("name", name)?;
    let has_banned = name.contains(|c: char| c.is_control() && !matches!(c, '\t' | '\n' | '\r'));
    if name.len() > NAME_BYTES_MAX || has_banned {
        return Err(invalid(format!(
            "name must have at most {NAME_BYTES_MAX} bytes and no control characters"
        )));
    }
    Ok(())
}

/// Parses the parameters of a storage class.
pub(super) fn volume_parameters(
    parameters: &HashMap<String, String>,
) -> Result<VolumeParameters, CsiError> {
    let mut parsed = VolumeParameters::default();
    for (key, value) in class_parameters(parameters) {
        match key {
            "replicas" => {
                let replicas = value
                    .parse()
                    .ok()
                    .filter(|n| (1..=REPLICAS_MAX).contains(n));
                let expected = format!("a number from 1 to {REPLICAS_MAX}");
                parsed.replicas = Some(expect_value(key, value, replicas, &expected)?);
            }
            "trashRetention" => {
                let retention = value.parse::<HumanDuration>().ok();
                let retention_ns = retention
                    .filter(|retention| retention.0 <= TRASH_RETENTION_MAX)
                    .and_then(|retention| u64::try_from(retention.0.as_nanos()).ok());
                let expected = "a time of at most ten years, such as 0, 12h or 7d";
                parsed.trash_retention_ns = Some(expect_value(key, value, retention_ns, expected)?);
            }
            "bytesPerInode" => {
                let bytes = expect_value(key, value, value.parse().ok(), "a positive number")?;
                parsed.bytes_per_inode = Some(bytes);
            }
            "writeOnce" => {
                parsed.write_once = expect_value(key, value, value.parse().ok(), "true or false")?;
            }
            _ => {
                return Err(invalid(format!(
                    "parameter {key:?} is unknown; the parameters are bytesPerInode, replicas, \
                     trashRetention and writeOnce"
                )));
            }
        }
    }
    Ok(parsed)
}

/// Checks the parameters of a volume snapshot class.
pub(super) fn check_snapshot_parameters(
    parameters: &HashMap<String, String>,
) -> Result<(), CsiError> {
    match class_parameters(parameters).next() {
        Some((key, _)) => Err(invalid(format!(
            "parameter {key:?} is unknown; snapshots have no parameters"
        ))),
        None => Ok(()),
    }
}

fn class_parameters(parameters: &HashMap<String, String>) -> impl Iterator<Item = (&str, &str)> {
    parameters
        .iter()
        .map(|(key, value)| (key.as_str(), value.as_str()))
        .filter(|(key, _)| !key.starts_with(RESERVED_PARAMETER_PREFIX))
}

fn expect_value<T>(
    key: &str,
    text: &str,
    parsed: Option<T>,
    expected: &str,
) -> Result<T, CsiError> {
    parsed.ok_or_else(|| invalid(format!("parameter {key} must be {expected}, not {text:?}")))
}

/// Parses the source of a new volume. A malformed id is reported as not found, like any other
/// unknown id.
fn volume_source(source: csi::VolumeContentSource) -> Result<VolumeSource, CsiError> {
    match source.r#type {
        Some(volume_content_source::Type::Snapshot(source)) => {
            let id = source.snapshot_id;
            require("volume_content_source.snapshot.snapshot_id", &id)?;
            let parsed = id.parse().map_err(|_| CsiError::SnapshotNotFound(id))?;
            Ok(VolumeSource::Snapshot(parsed))
        }
        Some(volume_content_source::Type::Volume(source)) => {
            let id = source.volume_id;
            require("volume_content_source.volume.volume_id", &id)?;
            let parsed = id.parse().map_err(|_| CsiError::VolumeNotFound(id))?;
            Ok(VolumeSource::Volume(parsed))
        }
        None => Err(CsiError::MissingField("volume_content_source.type")),
    }
}

fn invalid(message: impl Into<String>) -> CsiError {
    CsiError::InvalidArgument(message.into())
}
