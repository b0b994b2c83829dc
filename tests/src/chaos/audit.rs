//! Final check after recovery: reads the files of the register, tree and shared directory workloads
//! through all mounts. Any failure is a finding.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Read as _,
    path::PathBuf,
};

use anyhow::{Context as _, Result};

use super::{
    journal::{self, JournalRecord, TreeState, now},
    register, shared_dirs, tree,
    worker::{MountDir, Worker},
};
use crate::history::{Call, Object, Outcome};

pub(super) fn work(mut worker: Worker) -> Result<()> {
    for mount in worker.task.mounts.clone() {
        let mount_dir = match worker.timed("open", || MountDir::open(&mount))? {
            Ok(mount_dir) => mount_dir,
            Err(error) => {
                worker
                    .journal
                    .violation(format!("{}: {error}", mount.display()))?;
                continue;
            }
        };
        audit_registers(&mut worker, &mount_dir).context("read small files")?;
        audit_trees(&mut worker, &mount_dir).context("read trees")?;
        shared_dirs::audit(&mut worker, &mount_dir).context("read shared directories")?;
    }
    Ok(())
}

fn audit_registers(worker: &mut Worker, mount: &MountDir) -> Result<()> {
    let root = mount.join(register::ROOT);
    if !root.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(&root)? {
        let entry = entry?;
        let Some(object) = register::object_of(&entry.file_name().to_string_lossy()) else {
            continue;
        };
        match object {
            Object::Register(_) => read(worker, object, Call::Read, entry.path())?,
            Object::Directory(_) => {
                for number in 0..register::NAMES {
                    let path = entry.path().join(register::name(number));
                    read(worker, object, Call::Lookup { name: number }, path)?;
                }
            }
        }
    }
    Ok(())
}

fn read(worker: &mut Worker, object: Object, call: Call, path: PathBuf) -> Result<()> {
    let called = now();
    let bytes = worker.timed("read", || -> std::io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        File::open(&path)?.read_to_end(&mut bytes)?;
        Ok(bytes)
    })?;
    let decode = match object {
        Object::Register(_) => register::overwritten_value_of,
        Object::Directory(_) => register::value_of,
    };
    let value = match bytes {
        Ok(bytes) => match decode(&bytes) {
            Some(value) => Some(value),
            None => {
                let text = format!(
                    "{object:?} {call:?}: {} bytes that no worker wrote, after recovery",
                    bytes.len()
                );
                return Ok(worker.journal.violation(text)?);
            }
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => {
            let text = format!("{object:?} {call:?}: {error}, after recovery");
            return Ok(worker.journal.violation(text)?);
        }
    };
    let outcome = match (&call, value) {
        (Call::Read, value) => Outcome::Value(value.unwrap_or(0)),
        (_, Some(value)) => Outcome::Found(value),
        (_, None) => Outcome::Missing,
    };
    worker.journal.add(&JournalRecord::Called {
        object,
        call,
        at: called,
    })?;
    Ok(worker.journal.add(&JournalRecord::Returned {
        answer: outcome,
        at: now(),
    })?)
}

/// The last known state of each tree, from the journals of the workers.
///
/// # Errors
/// A journal cannot be read.
pub(super) fn tree_states(state: &std::path::Path) -> Result<BTreeMap<u64, (PathBuf, TreeState)>> {
    let mut known = BTreeMap::new();
    for entry in fs::read_dir(state)? {
        let path = entry?.path();
        if path
            .extension()
            .is_none_or(|extension| extension != "journal")
        {
            continue;
        }
        for line in journal::read(&path)? {
            if let JournalRecord::Tree {
                number,
                manifest,
                state,
            } = line
            {
                known.insert(number, (manifest, state));
            }
        }
    }
    Ok(known)
}

fn audit_trees(worker: &mut Worker, mount: &MountDir) -> Result<()> {
    for (number, (manifest, state)) in tree_states(&worker.task.state)? {
        let problem = match state {
            TreeState::Unknown => None,
            TreeState::Removed(name) => {
                let found = fs::symlink_metadata(mount.join(&format!("{}/{name}", tree::ROOT)));
                match found {
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
                    Err(error) => Some(format!("removed {name}: {error}")),
                    Ok(_) => Some(format!("{name} is there, although it was removed")),
                }
            }
            TreeState::Complete(name) => tree::audit(worker, mount, &name, &manifest)?
                .map(|description| format!("{name}: {description}")),
            TreeState::Either(from, to) => {
                let [one, other] =
                    [&from, &to].map(|name| tree::audit(worker, mount, name, &manifest));
                match (one?, other?) {
                    (None, None) => Some(format!("{from} and {to} are both there")),
                    (Some(one), Some(other)) => {
                        Some(format!("neither {from} ({one}) nor {to} ({other})"))
                    }
                    _ => None,
                }
            }
        };
        if let Some(description) = problem {
            worker
                .journal
                .violation(format!("tree {number:x}: {description}, after recovery"))?;
        }
    }
    Ok(())
}
