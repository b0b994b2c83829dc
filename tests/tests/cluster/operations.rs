//! The operations of the FUSE protocol as seen by programs: effects, errors, and limits of the
//! arguments. There is one module per operation, named after it.
//!
//! Most tests are cases that share a cluster with those of related operations. The compiler reports
//! a case that is in none of the lists below as unused.

mod access;
mod copy_file_range;
mod create;
mod destroy;
mod fallocate;
mod flock;
mod flush;
mod forget;
mod fsync;
mod fsyncdir;
mod getattr;
mod getlk;
mod getxattr;
mod init;
mod interrupt;
mod ioctl;
mod link;
mod listxattr;
mod lookup;
mod lseek;
mod mkdir;
mod mknod;
mod open;
mod opendir;
mod poll;
mod read;
mod readdir;
mod readdirplus;
mod readlink;
mod release;
mod releasedir;
mod removexattr;
mod rename;
mod rmdir;
mod setattr;
mod setlk;
mod setxattr;
mod statfs;
mod statx;
mod symlink;
mod syncfs;
mod tmpfile;
mod unlink;
mod write;

use std::{
    fmt::Debug,
    os::fd::OwnedFd,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Output, Stdio},
};

use anyhow::{Context, Result, bail};
use dfs_tests::{Case, Cluster, Mount, require, shared};
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};

/// A user and group id other than those of root and of the owner.
const OTHER_USER_ID: u32 = 4711;

/// No background commits, so that tests decide when data is committed.
const MOUNT_OPTIONS: &str = "commit_interval=0";

#[test]
fn names() -> Result<()> {
    shared::run(&[
        &lookup::missing_names_fail,
        &lookup::dot_and_dotdot_resolve,
        &lookup::negative_lookup_is_invalidated_by_create,
        &lookup::replaced_name_resolves_to_new_inode,
        &mkdir::concurrent_mkdir_has_one_winner,
        &rmdir::parent_link_count_decreases,
        &rmdir::uncommitted_file_blocks_rmdir_but_open_handle_does_not,
        &mknod::pipes_and_sockets_carry_bytes,
        &mknod::invalid_arguments_fail,
        &readlink::target_round_trips_exactly,
        &readlink::non_symlink_returns_einval,
        &link::link_updates_nlink_and_ctime,
        &link::committed_file_can_be_linked_while_written,
        &link::a_new_file_gets_a_second_name_before_it_is_closed,
        &unlink::removes_only_the_name,
        &unlink::unlinked_committed_file_stays_writable,
        &unlink::file_unlinked_on_another_mount_stays_writable,
        &unlink::unlinking_uncommitted_file_frees_its_name,
        &rename::rename_to_same_inode_is_a_no_op,
        &rename::parent_times_and_link_counts,
    ])
}

#[test]
fn listings() -> Result<()> {
    shared::run(&[
        &opendir::directory_handle_survives_rename_and_rmdir,
        &readdir::each_entry_has_its_kind_and_inode,
        &readdir::rewinddir_shows_new_entries,
        &readdir::seekdir_position_survives_removals,
        &readdir::removing_while_listing_removes_everything,
        &readdirplus::attributes_of_a_listing_are_those_of_stat,
        &readdirplus::listing_shows_uncommitted_size_locally,
        &releasedir::abandoned_listings_do_not_leak,
    ])
}

#[test]
fn attributes() -> Result<()> {
    shared::run(&[
        &access::root_needs_an_execute_bit,
        &access::read_only_mount_returns_erofs,
        &getattr::uncommitted_size_is_visible_only_locally,
        &getattr::an_open_file_without_a_name_has_no_links,
        &setattr::chown_clears_setid_bits,
        &setattr::nanosecond_times_utime_now_and_omit,
        &setattr::sizes_by_path_and_by_descriptor,
        &statfs::reports_fuse_magic,
        &getxattr::returns_value_size_or_erange,
        &setxattr::create_and_replace_flags,
    ])
}

#[test]
fn handles() -> Result<()> {
    shared::run(&[
        &create::creator_can_write_regardless_of_mode,
        &create::invalid_creations_fail,
        &create::an_existing_file_is_opened_and_keeps_its_mode,
        &open::access_mode_is_enforced,
        &open::o_trunc_is_visible_on_every_mount_at_once,
        &open::local_tar_sees_uncommitted_appends,
        &open::writer_reads_own_data_through_second_open,
        &open::programs_run_from_the_mount_and_are_busy_meanwhile,
        &flush::each_close_commits_dirty_data,
        &flush::closing_clean_file_changes_nothing,
        &flush::two_writers_on_one_mount_share_what_they_write,
        &fsync::sync_commits_and_writes_continue,
        &fsync::o_sync_commits_each_write,
        &fsync::any_descriptor_can_be_synced,
        &syncfs::syncfs_does_not_publish_hidden_files,
        &release::last_close_releases_flock,
    ])
}

#[test]
fn data() -> Result<()> {
    shared::run(&[
        &read::reads_at_across_and_past_eof,
        &read::invalid_reads_fail,
        &read::read_during_write_or_truncate_by_another_handle,
        &write::writes_across_chunk_boundaries,
        &write::appending_ignores_the_offset,
        &write::appending_can_be_switched_off_and_on,
        &write::invalid_and_empty_writes,
        &write::with_rwf_dsync_one_write_is_durable,
        &write::pwritev_keeps_order_and_gaps_read_as_zeros,
        &lseek::seek_set_cur_and_end,
        &lseek::data_and_holes_before_and_after_the_close,
        &lseek::holes_are_whole_blocks,
        &fallocate::ranges_of_every_kind,
        &fallocate::invalid_arguments_fail,
        &copy_file_range::invalid_copies_fail,
        &copy_file_range::within_one_file_and_over_its_end,
        &copy_file_range::to_and_from_another_file_system,
        &ioctl::unsupported_ioctls_fail,
        &poll::file_is_always_ready,
    ])
}

#[test]
fn locks() -> Result<()> {
    shared::run(&[
        &flock::shared_and_exclusive_locks_of_two_descriptors,
        &flock::a_waiter_gets_the_lock_when_it_becomes_free,
        &getlk::lock_holder_and_range_are_reported,
        &setlk::record_locks_need_the_right_descriptor_and_a_file,
        &interrupt::handled_signal_ends_lock_wait_with_eintr,
    ])
}

#[test]
fn mounting() -> Result<()> {
    shared::run(&[
        &destroy::busy_mount_survives_umount,
        &destroy::mapped_writes_survive_unmount,
        &destroy::umount_leaves_only_committed_data,
    ])
}

/// The cases that act as another user, create devices, or drop the kernel's caches.
#[test]
fn as_root() -> Result<()> {
    require::root()?;
    shared::run(&[
        &access::directory_without_search_permission_hides_entries,
        &access::mode_bits_apply_to_non_root_users,
        &create::owner_mode_and_umask,
        &forget::an_open_file_stays_when_its_name_is_forgotten,
        &forget::inode_numbers_are_stable_after_forget,
        &getattr::every_file_type_is_reported,
        &getxattr::directories_symlinks_and_other_users,
        &init::kernel_checks_permissions_and_sends_large_requests,
        &link::invalid_links_fail,
        &listxattr::all_names_and_no_others,
        &lookup::file_handle_opens_on_a_mount_that_never_saw_the_name,
        &mkdir::invalid_creations_fail,
        &mkdir::mode_owner_group_and_parent_attributes,
        &mknod::devices_and_plain_files,
        &open::invalid_opens_fail,
        &opendir::non_directory_or_unreadable_directory_fails,
        &removexattr::attribute_is_removed_once,
        &rename::invalid_renames_fail,
        &rmdir::invalid_removals_fail,
        &setattr::change_by_user_outside_the_group_clears_set_group_id,
        &setattr::requires_owner_or_root,
        &setattr::cap_fsetid_decides_whether_set_id_bits_survive,
        &setxattr::invalid_arguments_fail,
        &symlink::invalid_creations_fail,
        &symlink::owner_mode_size_and_target,
        &unlink::invalid_removals_fail,
    ])
}

#[test]
fn on_a_recent_kernel() -> Result<()> {
    require::linux(6, 6)?;
    shared::run(&[
        &statx::birth_time_is_reported_and_never_changes,
        &tmpfile::unnamed_file_is_invisible_until_linked,
    ])
}

fn start_mount(case: &mut Case) -> Result<Mount> {
    case.mount_with(MOUNT_OPTIONS)
}

/// A cluster with one mount, for a test that needs access to the servers.
fn start_with_mount() -> Result<(Cluster, Mount)> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount_with(MOUNT_OPTIONS)?;
    Ok((cluster, mount))
}

/// Checks that an operation failed with `errno`.
fn ensure_errno<T: Debug>(errno: Errno, outcome: rustix::io::Result<T>) -> Result<()> {
    match outcome {
        Err(found) if found == errno => Ok(()),
        other => bail!("{other:?} instead of {errno:?}"),
    }
}

/// Opens a file. If this creates the file, its mode is 0644.
fn open(path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::from_raw_mode(0o644))
}

/// Creates a file with this content and commits it.
fn write_file(path: &Path, content: &[u8]) -> Result<()> {
    dfs_tests::files::write(path, content).with_context(|| path.display().to_string())
}

/// Writes all of `content` at `offset` with pwrite(2).
fn write_all(file: &OwnedFd, content: &[u8], offset: u64) -> Result<()> {
    let mut done = 0;
    while done < content.len() {
        done += rustix::io::pwrite(file, &content[done..], offset + done as u64)?;
    }
    Ok(())
}

/// Reads the whole content of an open file from its start.
fn read_content(file: &OwnedFd) -> Result<Vec<u8>> {
    let mut all = Vec::new();
    let mut piece = vec![0; 1 << 20];
    loop {
        match rustix::io::pread(file, &mut piece[..], all.len() as u64)? {
            0 => return Ok(all),
            count => all.extend_from_slice(&piece[..count]),
        }
    }
}

/// Starts a shell script that runs once `wait_with_output` closes its input.
///
/// Call this before opening a file for writing. A process started later would close its inherited
/// descriptor and thereby commit the file.
fn start_gated_script(script: &str, paths: &[&Path]) -> Result<Child> {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &format!("read -r _; {script}"), "sh"])
        .args(paths);
    Ok(shell
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?)
}

/// Runs a shell script, which receives `path` as `$1`, as a user who owns nothing.
fn as_other_user(script: &str, path: &Path) -> Result<Output> {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", script, "sh"])
        .arg(path)
        .uid(OTHER_USER_ID)
        .gid(OTHER_USER_ID)
        .current_dir("/");
    shell.output().context("sh")
}

/// Checks that a script fails when an unprivileged user runs it, and that its output contains
/// `message`.
fn ensure_denied_to_other_user(message: &str, script: &str, path: &Path) -> Result<()> {
    let output = as_other_user(script, path)?;
    let output_text = String::from_utf8_lossy(&output.stderr);
    if output.status.success() || !output_text.contains(message) {
        bail!(
            "{script}: {}, {output_text:?} instead of {message:?}",
            output.status
        );
    }
    Ok(())
}
