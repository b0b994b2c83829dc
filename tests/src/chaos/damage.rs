//! Corrupts files in the data directories of nodes.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};

use crate::{
    replicas::{self, ReplicaKind, ReplicaLocation},
    rng::Rng,
};

/// Maximum number of replicas that one fault corrupts.
const CHUNKS_MAX: usize = 20;
/// Number of bits to flip in a log or an index at a time.
const LOG_BITS: usize = 8;

/// The files below a directory, sorted.
fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut dirs = vec![dir.to_owned()];
    let mut files = Vec::new();
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                dirs.push(path);
            } else {
                files.push(path);
            }
        }
    }
    files.sort();
    files
}

/// A random selection of a storage node's replicas.
fn choose_replicas(data: &Path, rng: &mut Rng) -> Result<Vec<ReplicaLocation>> {
    let mut files = replicas::list(data).with_context(|| data.display().to_string())?;
    let mut chosen = Vec::new();
    while chosen.len() < CHUNKS_MAX && !files.is_empty() {
        let at = usize::try_from(rng.below(files.len() as u64)).unwrap_or(0);
        chosen.push(files.swap_remove(at));
    }
    Ok(chosen)
}

fn flip_bit(file: &File, offset: u64, bit: u64) -> io::Result<()> {
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 1 << bit;
    file.write_all_at(&byte, offset)
}

/// Calls `damage` for each file and returns the number of damaged files. Skips files that the node
/// has removed in the meantime, or that an earlier fault has truncated.
fn damage_files(
    files: &[PathBuf],
    mut damage: impl FnMut(&File, u64) -> io::Result<()>,
) -> Result<usize> {
    let mut count = 0;
    for path in files {
        let done = File::options()
            .read(true)
            .write(true)
            .open(path)
            .and_then(|file| {
                let length = file.metadata()?.len();
                damage(&file, length.max(1))
            });
        match done {
            Ok(()) => count += 1,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof
                ) => {}
            Err(error) => return Err(error).with_context(|| path.display().to_string()),
        }
    }
    Ok(count)
}

/// Flips one bit in each of several replicas, and sometimes in the index of the segments. Returns
/// the number of replicas.
pub(super) fn flip_chunks(data: &Path, salt: u64) -> Result<usize> {
    let mut rng = Rng::new(salt, 1);
    let mut count = 0;
    for replica in choose_replicas(data, &mut rng)? {
        let offset = replica.offset + rng.below(replica.length.max(1));
        count += damage_files(&[replica.path], |file, _| {
            flip_bit(file, offset, rng.below(8))
        })?;
    }
    if rng.once_in(3) {
        damage_files(&[data.join("segments/INDEX")], |file, length| {
            (0..LOG_BITS).try_for_each(|_| flip_bit(file, rng.below(length), rng.below(8)))
        })?;
    }
    Ok(count)
}

/// Truncates several chunk files or segments. Returns their number.
pub(super) fn truncate_chunks(data: &Path, salt: u64) -> Result<usize> {
    let mut rng = Rng::new(salt, 2);
    let chosen = choose_replicas(data, &mut rng)?;
    let files: Vec<PathBuf> = chosen
        .into_iter()
        .take(6)
        .map(|replica| replica.path)
        .collect();
    damage_files(&files, |file, length| file.set_len(rng.below(length)))
}

/// Deletes several chunk files. Returns their number.
pub(super) fn remove_chunks(data: &Path, salt: u64) -> Result<usize> {
    let chosen = choose_replicas(data, &mut Rng::new(salt, 5))?;
    let files = chosen.iter().filter(|r| r.kind == ReplicaKind::File);
    // The node may have removed a file in the meantime.
    Ok(files.filter(|r| fs::remove_file(&r.path).is_ok()).count())
}

/// Flips a bit in a random file below `dir`. Returns `false` if there is none.
pub(super) fn flip_any_file(dir: &Path, salt: u64) -> Result<bool> {
    flip_in(any_file(dir, salt), salt)
}

/// Flips a bit in the file below `dir` that was written last. Returns `false` if there is none.
pub(super) fn flip_newest_file(dir: &Path, salt: u64) -> Result<bool> {
    let modified = |path: &PathBuf| fs::metadata(path).and_then(|meta| meta.modified()).ok();
    flip_in(files_below(dir).into_iter().max_by_key(modified), salt)
}

/// Deletes a random file below `dir`. Returns `false` if there is none.
pub(super) fn remove_any_file(dir: &Path, salt: u64) -> bool {
    any_file(dir, salt).is_some_and(|path| fs::remove_file(path).is_ok())
}

fn any_file(dir: &Path, salt: u64) -> Option<PathBuf> {
    let files = files_below(dir);
    (!files.is_empty()).then(|| Rng::new(salt, 6).pick(&files).clone())
}

fn flip_in(path: Option<PathBuf>, salt: u64) -> Result<bool> {
    let mut rng = Rng::new(salt, 7);
    let flip = |file: &File, length| flip_bit(file, rng.below(length), rng.below(8));
    Ok(damage_files(path.as_slice(), flip)? > 0)
}

/// Flips bits in the log of a stopped metadata node. Returns `false` if there is no log.
pub(super) fn flip_log(data: &Path, salt: u64) -> Result<bool> {
    let mut rng = Rng::new(salt, 3);
    let files = files_below(&data.join("raft"));
    if files.is_empty() {
        return Ok(false);
    }
    for _ in 0..LOG_BITS {
        let one = [rng.pick(&files).clone()];
        damage_files(&one, |file, length| match file.metadata()?.len() {
            0 => Ok(()),
            _ => flip_bit(file, rng.below(length), rng.below(8)),
        })?;
    }
    Ok(true)
}

/// Truncates the largest log file of a stopped metadata node. Returns `false` if there is no log.
pub(super) fn truncate_log(data: &Path, salt: u64) -> Result<bool> {
    let mut rng = Rng::new(salt, 4);
    let length = |path: &PathBuf| fs::metadata(path).map_or(0, |meta| meta.len());
    let Some(largest) = files_below(&data.join("raft"))
        .into_iter()
        .max_by_key(length)
    else {
        return Ok(false);
    };
    let done = damage_files(&[largest], |file, length| {
        file.set_len(length - 1 - rng.below(length / 2 + 1).min(length - 1))
    })?;
    Ok(done > 0)
}

/// Empties a data directory, as if the node had got a new disk.
pub(super) fn empty(data: &Path) -> Result<()> {
    for entry in fs::read_dir(data)? {
        let path = entry?.path();
        if path.is_dir() {
            fs::remove_dir_all(&path)
        } else {
            fs::remove_file(&path)
        }
        .with_context(|| path.display().to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_is_deterministic() -> Result<()> {
        let make = || -> Result<tempfile::TempDir> {
            let dir = tempfile::tempdir()?;
            for sub in ["chunks/aa/00", "raft/log-0001"] {
                fs::create_dir_all(dir.path().join(sub))?;
            }
            for i in 0..5 {
                fs::write(
                    dir.path()
                        .join(format!("chunks/aa/00/aa00000000000000-{i:064}.chunk")),
                    vec![0; 1000],
                )?;
            }
            fs::write(dir.path().join("raft/log-0001/db"), vec![0; 5000])?;
            Ok(dir)
        };
        let read = |dir: &tempfile::TempDir| -> Vec<Vec<u8>> {
            files_below(dir.path())
                .iter()
                .map(|path| fs::read(path).expect("a file"))
                .collect()
        };
        let one = make()?;
        let other = make()?;
        let fresh = make()?;
        for dir in [&one, &other] {
            assert_eq!(flip_chunks(dir.path(), 3)?, 5);
            assert_eq!(truncate_chunks(dir.path(), 4)?, 5);
            assert!(flip_log(dir.path(), 5)? && truncate_log(dir.path(), 6)?);
        }
        assert_eq!(read(&one), read(&other));
        assert!(
            read(&one)
                .iter()
                .zip(&read(&fresh))
                .all(|(damaged, intact)| damaged != intact)
        );
        empty(one.path())?;
        assert_eq!(read(&one), Vec::<Vec<u8>>::new());
        Ok(())
    }
}
