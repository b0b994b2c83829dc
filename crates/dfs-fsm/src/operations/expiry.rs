//! Applies [`Command::ExpireFiles`](crate::Command::ExpireFiles). The command removes files and
//! empty directories that have not changed for as long as the expiry policy of their subvolume
//! allows.
//!
//! The leader only nominates candidates, and this module checks each of them again. A file may have
//! been changed, or the policy cleared, since the leader looked. The leader's clock may also have
//! just jumped forward. Such a jump is recorded before the command is applied, and so does not
//! count towards the age here.

use std::collections::BTreeSet;

use dfs_proto::v1;
use dfs_types::InodeId;

use super::entries;
use crate::{
    command::CommandReply,
    core_state::CoreState,
    limits::COMMAND_RECORDS_MAX,
    query::{expiry, inode, subvolume},
    records::DentryKey,
    update::{
        claim::{self, LEADER_SESSION},
        inode_update::InodeUpdate,
    },
};

pub(crate) fn expire(state: &mut CoreState, now_ns: i64, command: &v1::LogExpiry) -> CommandReply {
    claim::track(state, LEADER_SESSION, |state| {
        let mut files = 0;
        let mut bytes = 0_u64;
        let mut shrunk = BTreeSet::new();
        // Each name costs several walks to the root, and a tenant can make its tree thousands of
        // levels deep. The command therefore stops early, and the leader's next pass finds the
        // remaining files.
        let is_spent = |state: &CoreState| state.tables().work() >= COMMAND_RECORDS_MAX / 4;
        for entry in &command.files {
            if is_spent(state) {
                break;
            }
            if let Some(file_bytes) = expire_file(state, now_ns, entry) {
                files += 1;
                bytes = bytes.saturating_add(file_bytes);
                shrunk.insert(entry.parent);
            }
        }
        // Earlier feature versions remove every directory that the command has emptied.
        let is_conservative = expiry::is_conservative(state);
        for entry in &command.directories {
            if (is_conservative || shrunk.contains(&entry.ino))
                && !is_spent(state)
                && let Some((name, dir)) = resolve(state, entry)
                && (!is_conservative
                    || expiry::has_directory_expired(state, dir.ino(), &dir, now_ns))
                && entries::check_empty_directory(state, &dir, name.parent, &name.name).is_ok()
                && entries::remove(state, now_ns, dir, &name).is_ok()
            {
                shrunk.insert(entry.parent);
            }
        }
        CommandReply::FilesExpired { files, bytes }
    })
}

/// Removes the name of a file if it has expired, and returns the size of its content.
fn expire_file(state: &mut CoreState, now_ns: i64, entry: &v1::LogDentry) -> Option<u64> {
    let (name, file) = resolve(state, entry)?;
    let ino = file.ino();
    let expiry = expiry::of_files_in(state, subvolume::containing(state, &file))?;
    if !inode::has_expired(state, &file, expiry, now_ns) {
        return None;
    }
    let bytes = file.content()?.allocated_bytes;
    let kept_ctime = (file.nlink > 1).then_some(file.ctime);
    entries::remove_expired(state, now_ns, file, &name).ok()?;
    // Unlinking updates the ctime, which would make the file young again. A file with many hard
    // links would then lose only one name per expiry period, so restore the old ctime.
    if let Some(ctime) = kept_ctime
        && let Ok(mut file) = InodeUpdate::load(state, ino)
    {
        file.ctime = ctime;
        file.store(state);
    }
    Some(bytes)
}

/// Loads the inode of a nominated name. Returns `None` if the name now refers to another inode, or
/// must not be removed: it may be in the target of a mirror, in a removed tree, or in a subvolume
/// whose expiry is suspended.
fn resolve(state: &CoreState, entry: &v1::LogDentry) -> Option<(DentryKey, InodeUpdate)> {
    let parent = InodeId(entry.parent);
    let inode = entries::resolve(state, parent, &entry.name).ok()?;
    if expiry::is_withheld(state, subvolume::containing(state, &inode)) {
        return None;
    }
    (inode.ino().0 == entry.ino).then(|| (DentryKey::new(parent, &entry.name), inode))
}
