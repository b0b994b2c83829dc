//! Validation of volume capabilities, shared by the controller and node services.

use crate::{
    csi::{
        VolumeCapability,
        volume_capability::{AccessType, access_mode::Mode},
    },
    error::CsiError,
};

/// The access that a mount of a volume has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VolumeAccess {
    /// The servers reject all changes.
    ReadOnly,
    /// Reads and writes.
    ReadWrite,
}

/// Checks that the driver supports `capability`, and returns the access that its mode needs. All
/// access modes are supported. `fs_type` is ignored, because Kubernetes may fill in a default.
///
/// # Errors
/// [`CsiError::MissingField`] if the capability is incomplete, or [`CsiError::InvalidArgument`] for
/// a block volume or an unknown access mode.
pub fn check(capability: &VolumeCapability) -> Result<VolumeAccess, CsiError> {
    let access_type = capability.access_type.as_ref();
    let access_type = access_type.ok_or(CsiError::MissingField("volume_capability.access_type"))?;
    let mode = capability.access_mode.as_ref();
    let mode = mode.ok_or(CsiError::MissingField("volume_capability.access_mode"))?;
    if let AccessType::Block(_) = access_type {
        return Err(CsiError::InvalidArgument(
            "block volumes are not supported; use volumeMode Filesystem".to_owned(),
        ));
    }
    match mode.mode() {
        Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly => Ok(VolumeAccess::ReadOnly),
        Mode::SingleNodeWriter | Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => {
            Ok(VolumeAccess::ReadWrite)
        }
        Mode::Unknown => Err(CsiError::InvalidArgument(format!(
            "access mode {} is not supported",
            mode.mode
        ))),
    }
}
