//! Applies random writes, moves, clones, snapshots, restores and policy changes to a cluster with
//! two storage classes. At each checkpoint, once the background work has ended, every file must
//! have the model's content and be stored as the policy of its path says, unless health names it.
//! Files in snapshots must have at least that redundancy.
//!
//! The seed determines the operations, but not how they interleave with the background work.
//! `DFS_TEST_CASES` sets the number of seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, OpenOptions},
    os::unix::fs::FileExt as _,
    path::PathBuf,
};

use anyhow::{Context as _, Result, bail, ensure};
use dfs_tests::{Cluster, Mount, files, rng::Rng, size, wait};
use serde_json::Value;

use super::erasure::{SMALL, converting};

const CHECKPOINTS: usize = 3;
const OPERATIONS_PER_CHECKPOINT: usize = 30;
/// The cluster's chunk size in bytes, which is also the size of the smallest chunks that are
/// encoded.
const CHUNK_BYTES: usize = SMALL;
const FILE_SIZES: [usize; 3] = [10_000, CHUNK_BYTES, 2 * CHUNK_BYTES + 10_000];
/// The storage nodes have these classes in turn.
const CLASSES: [&str; 2] = ["ssd", "hdd"];
/// Enough for every policy of the test, so that none is refused.
const NODES_PER_CLASS: usize = 4;
const DEFAULT_REPLICAS: usize = 3;
/// Parents come first. A directory becomes a subvolume with its first policy or snapshot.
const DIRECTORIES: [&str; 6] = ["/a", "/b", "/c", "/a/x", "/a/x/y", "/b/z"];

/// The content of files, by their paths in the cluster.
type FileContents = BTreeMap<String, Vec<u8>>;

/// The settings of one directory. `None` is inherited.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ModelPolicy {
    replicas: Option<usize>,
    class: Option<&'static str>,
    /// The number of parity chunks for two data chunks, or 0 to turn erasure coding off.
    parity: Option<usize>,
}

impl ModelPolicy {
    /// The number of replicas that a chunk is worth at least, whether it is encoded or not.
    fn assured_replicas(self) -> usize {
        let replicas = self.replicas.unwrap_or(DEFAULT_REPLICAS);
        match self.parity {
            Some(parity @ 1..) => replicas.min(parity + 1),
            Some(0) | None => replicas,
        }
    }
}

struct ModelSnapshot {
    dir: &'static str,
    name: String,
    files: FileContents,
}

/// A cluster, and the state that it must have.
struct PolicyModel {
    cluster: Cluster,
    mount: Mount,
    rng: Rng,
    files: FileContents,
    /// Removed files whose paths have not been used since.
    trash: FileContents,
    snapshots: Vec<ModelSnapshot>,
    policies: BTreeMap<&'static str, ModelPolicy>,
    /// The operations so far, for the message of a failure.
    history: Vec<String>,
}

fn is_within(path: &str, dir: &str) -> bool {
    path.strip_prefix(dir)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn pick_path(rng: &mut Rng, contents: &FileContents) -> Option<String> {
    let paths: Vec<&String> = contents.keys().collect();
    (!paths.is_empty()).then(|| rng.pick(&paths).to_string())
}

fn class_of(node: &Value) -> Result<&'static str> {
    let number = node.as_str().and_then(|name| name.strip_prefix("storage-"));
    let number: usize = number.context("not the name of a storage node")?.parse()?;
    Ok(CLASSES[(number - 1) % CLASSES.len()])
}

impl PolicyModel {
    fn start(seed: u64) -> Result<Self> {
        let mut cluster = converting(Cluster::builder())
            .storages(CLASSES.len() * NODES_PER_CLASS)
            .storage_classes(&CLASSES)
            .meta_flag("--chunk-size", &CHUNK_BYTES.to_string())
            .start()?;
        let mut model = Self {
            mount: cluster.mount()?,
            cluster,
            rng: Rng::new(seed, 0),
            files: FileContents::new(),
            trash: FileContents::new(),
            snapshots: Vec::new(),
            policies: BTreeMap::new(),
            history: Vec::new(),
        };
        wait::until("every node has its class", || {
            let listed = model.query("class").unwrap_or_default();
            (0..CLASSES.len()).all(|index| listed["classes"][index]["nodes"] == NODES_PER_CLASS)
        })?;
        model.dfsctl("trash retention 1d")?;
        for dir in DIRECTORIES {
            fs::create_dir(model.mounted(dir))?;
        }
        Ok(model)
    }

    fn run(&mut self) -> Result<()> {
        // With different policies from the start, even the first moves cross a boundary.
        for dir in ["/a", "/b"] {
            self.set_policy(dir)?;
        }
        for _ in 0..CHECKPOINTS {
            for _ in 0..OPERATIONS_PER_CHECKPOINT {
                self.step()?;
            }
            self.check()?;
        }
        Ok(())
    }

    fn mounted(&self, path: &str) -> PathBuf {
        self.mount.join(path.trim_start_matches('/'))
    }

    /// Runs a command that must succeed, and adds it to the history.
    fn dfsctl(&mut self, line: &str) -> Result<()> {
        self.history.push(format!("dfsctl {line}"));
        let args: Vec<&str> = line.split(' ').collect();
        self.cluster.dfsctl_ok(&args).map(drop)
    }

    /// Returns the JSON output of a command. Its exit code is ignored, because `explain` fails if a
    /// busy machine makes a node respond slowly.
    fn query(&self, line: &str) -> Result<Value> {
        let args: Vec<&str> = line.split(' ').chain(["--json"]).collect();
        let output = self.cluster.dfsctl(&args)?;
        serde_json::from_str(&output.stdout).with_context(|| format!("{line}: {output:?}"))
    }

    // Operations

    fn step(&mut self) -> Result<()> {
        let dir = *self.rng.pick(&DIRECTORIES);
        let new_path = format!("{dir}/f{}", self.history.len());
        let Some(path) = pick_path(&mut self.rng, &self.files) else {
            return self.write(new_path);
        };
        match self.rng.below(22) {
            0..3 => self.write(new_path),
            3 => self.write(path),
            4..6 => self.overwrite(&path),
            6..10 => self.move_file(&path, new_path),
            10..13 => self.clone_file(&path, new_path),
            13 => self.remove(path),
            14..16 => self.restore_from_trash(path),
            16 => self.take_snapshot(dir),
            17 => self.restore_snapshot(dir),
            18..21 => self.set_policy(dir),
            _ => self.clear_policy(),
        }
    }

    fn write(&mut self, path: String) -> Result<()> {
        let length = *self.rng.pick(&FILE_SIZES);
        self.history.push(format!("write {length} bytes to {path}"));
        let content = files::noise(self.rng.next(), length);
        files::write(&self.mounted(&path), &content)?;
        self.files.insert(path, content);
        Ok(())
    }

    /// Replaces a part of the first chunk of a file, or all of it.
    fn overwrite(&mut self, path: &str) -> Result<()> {
        let (offset, length) = *self.rng.pick(&[(3000, 2000), (0, CHUNK_BYTES)]);
        self.history
            .push(format!("overwrite {length} bytes at {offset} of {path}"));
        let bytes = files::noise(self.rng.next(), length);
        let file = OpenOptions::new().write(true).open(self.mounted(path))?;
        file.write_all_at(&bytes, offset as u64)?;
        files::close(file)?;
        let content = self.files.get_mut(path).context("an unknown file")?;
        content.resize(content.len().max(offset + length), 0);
        content[offset..][..length].copy_from_slice(&bytes);
        Ok(())
    }

    fn move_file(&mut self, from: &str, to: String) -> Result<()> {
        self.history.push(format!("mv {from} {to}"));
        files::sh(
            r#"mv "$1" "$2""#,
            &[&self.mounted(from), &self.mounted(&to)],
        )?;
        let content = self.files.remove(from).context("an unknown file")?;
        self.files.insert(to, content);
        Ok(())
    }

    fn clone_file(&mut self, from: &str, to: String) -> Result<()> {
        if self.rng.once_in(2) {
            self.dfsctl(&format!("clone {from} {to}"))?;
        } else {
            self.history.push(format!("cp {from} {to}"));
            files::sh(
                r#"cp "$1" "$2""#,
                &[&self.mounted(from), &self.mounted(&to)],
            )?;
        }
        let content = self.files[from].clone();
        self.files.insert(to, content);
        Ok(())
    }

    fn remove(&mut self, path: String) -> Result<()> {
        self.history.push(format!("rm {path}"));
        fs::remove_file(self.mounted(&path))?;
        let content = self.files.remove(&path).context("an unknown file")?;
        self.trash.insert(path, content);
        Ok(())
    }

    /// Restores a removed file. If there is none, removes `existing` for a later restore.
    fn restore_from_trash(&mut self, existing: String) -> Result<()> {
        let Some(path) = pick_path(&mut self.rng, &self.trash) else {
            return self.remove(existing);
        };
        self.dfsctl(&format!("trash restore {path}"))?;
        self.files.extend(self.trash.remove_entry(&path));
        Ok(())
    }

    fn take_snapshot(&mut self, dir: &'static str) -> Result<()> {
        let name = format!("s{}", self.snapshots.len());
        self.dfsctl(&format!("snapshot create {dir} {name}"))?;
        let mut files = self.files.clone();
        files.retain(|path, _| is_within(path, dir));
        self.snapshots.push(ModelSnapshot { dir, name, files });
        Ok(())
    }

    /// Restores a snapshot. If there is none, takes one of `fallback_dir` for a later restore.
    fn restore_snapshot(&mut self, fallback_dir: &'static str) -> Result<()> {
        if self.snapshots.is_empty() {
            return self.take_snapshot(fallback_dir);
        }
        let ModelSnapshot { dir, name, files } = self.rng.pick(&self.snapshots);
        self.files.retain(|path, _| !is_within(path, dir));
        self.files.extend(files.clone());
        self.trash.retain(|path, _| !files.contains_key(path));
        let line = format!("snapshot restore {dir} {name} --yes");
        self.dfsctl(&line)
    }

    /// Sets one, two or all three settings of a directory.
    fn set_policy(&mut self, dir: &'static str) -> Result<()> {
        let policy = self.policies.entry(dir).or_default();
        let selection = self.rng.range(1, 8);
        let mut line = format!("policy set {dir} --yes");
        if selection & 1 != 0 {
            let replicas = *self.rng.pick(&[2, 3, 4]);
            policy.replicas = Some(replicas);
            line += &format!(" --replicas {replicas}");
        }
        if selection & 2 != 0 {
            let class = *self.rng.pick(&CLASSES);
            policy.class = Some(class);
            line += &format!(" --class {class}");
        }
        if selection & 4 != 0 {
            let parity = *self.rng.pick(&[0, 1, 2]);
            policy.parity = Some(parity);
            line += &match parity {
                0 => " --erasure off".to_owned(),
                _ => format!(" --erasure 2+{parity} --erasure-after 0"),
            };
        }
        self.dfsctl(&line)
    }

    /// Lets a directory that has had a policy inherit one setting again, or all of them.
    fn clear_policy(&mut self) -> Result<()> {
        let dirs: Vec<&'static str> = self.policies.keys().copied().collect();
        let dir = *self.rng.pick(&dirs);
        let policy = self.policies.entry(dir).or_default();
        let option = *self
            .rng
            .pick(&[" --replicas", " --class", " --erasure", ""]);
        match option {
            " --replicas" => policy.replicas = None,
            " --class" => policy.class = None,
            " --erasure" => policy.parity = None,
            _ => *policy = ModelPolicy::default(),
        }
        self.dfsctl(&format!("policy clear {dir} --yes{option}"))
    }

    // Checks

    fn effective_policy(&self, path: &str) -> ModelPolicy {
        // The map lists a directory before those inside it.
        let enclosing = self.policies.iter().filter(|(dir, _)| is_within(path, dir));
        let cluster = ModelPolicy {
            replicas: Some(DEFAULT_REPLICAS),
            class: None,
            parity: Some(0),
        };
        enclosing.fold(cluster, |outer, (_, inner)| ModelPolicy {
            replicas: inner.replicas.or(outer.replicas),
            class: inner.class.or(outer.class),
            parity: inner.parity.or(outer.parity),
        })
    }

    fn check(&mut self) -> Result<()> {
        // `wait encoded` also waits for the deletion of all excess replicas, with or without
        // erasure coding.
        for state in ["placed", "encoded", "replicated"] {
            self.dfsctl(&format!("wait {state} --timeout 90s"))?;
        }

        let status = self.cluster.status()?;
        let checks = status["checks"].as_array().context("no health checks")?;
        let mut unencoded: BTreeMap<ModelPolicy, BTreeSet<String>> = BTreeMap::new();
        for path in self.files.keys() {
            let is_named = checks.iter().any(|check| {
                check["object"]
                    .as_str()
                    .is_some_and(|object| is_within(path, object))
            });
            if !is_named {
                let chunks = self
                    .check_storage(path)
                    .with_context(|| format!("{path}, with the health checks {checks:?}"))?;
                unencoded
                    .entry(self.effective_policy(path))
                    .or_default()
                    .extend(chunks);
            }
        }
        // A stripe takes at least two chunks of one subvolume, so each subvolume may have one left
        // over.
        for (policy, chunks) in unencoded {
            ensure!(
                chunks.len() <= self.count_subvolumes_with(policy),
                "{chunks:?} are not encoded, against {policy:?}"
            );
        }
        for snapshot in &self.snapshots {
            self.check_snapshot_redundancy(snapshot)?;
        }
        self.check_contents()
    }

    fn check_snapshot_redundancy(&self, snapshot: &ModelSnapshot) -> Result<()> {
        let ModelSnapshot { dir, name, files } = snapshot;
        for path in files.keys() {
            // A file that was deleted before its directory became a subvolume belongs to an
            // enclosing one.
            let owners = DIRECTORIES
                .iter()
                .filter(|owner| is_within(path, owner) && is_within(owner, dir));
            let required = owners
                .map(|owner| self.effective_policy(owner).assured_replicas())
                .min();
            let path = format!("{dir}/.snapshot/{name}{}", &path[dir.len()..]);
            let explanation = self.query(&format!("explain {path} --chunks"))?;
            for extent in explanation["layout"].as_array().context("no layout")? {
                let id = extent["chunk"].as_str().context("no chunk id")?;
                let chunk = self.query(&format!("explain {id}"))?;
                let live = chunk["live"].as_u64().context("no live replicas")?;
                ensure!(
                    Some(live as usize) >= required,
                    "{path} needs {required:?} replicas, but has {chunk}"
                );
            }
        }
        Ok(())
    }

    fn count_subvolumes_with(&self, policy: ModelPolicy) -> usize {
        let with_snapshots = self.snapshots.iter().map(|snapshot| snapshot.dir);
        let mut dirs: BTreeSet<&str> = self
            .policies
            .keys()
            .copied()
            .chain(with_snapshots)
            .collect();
        dirs.retain(|dir| self.effective_policy(dir) == policy);
        dirs.len()
    }

    /// Checks every chunk of a file against the policy of its path. Returns the ids of those that
    /// the policy would encode, but that have its number of replicas instead.
    fn check_storage(&self, path: &str) -> Result<Vec<String>> {
        let policy = self.effective_policy(path);
        let mut unencoded = Vec::new();
        let explanation = self.query(&format!("explain {path} --chunks"))?;
        let extents = explanation["layout"].as_array().context("no layout")?;
        ensure!(!extents.is_empty(), "no extents: {explanation}");
        for extent in extents {
            let id = extent["chunk"].as_str().context("no chunk id")?;
            let chunk = self.query(&format!("explain {id}"))?;
            let length = chunk["length"].as_u64().context("no chunk length")?;
            let nodes = extent["nodes"].as_array().context("no nodes")?;
            // A member of a stripe is on one node, and counts as having one replica more than the
            // stripe has parity chunks.
            let replicas = policy.replicas.unwrap_or(DEFAULT_REPLICAS);
            let (node_count, redundancy) = match policy.parity {
                Some(1..) if length >= SMALL as u64 && nodes.len() > 1 => {
                    unencoded.push(id.to_owned());
                    (replicas, replicas)
                }
                Some(parity @ 1..) if length >= SMALL as u64 => (1, parity + 1),
                Some(_) | None => (replicas, replicas),
            };
            ensure!(
                nodes.len() == node_count && chunk["live"] == redundancy,
                "the redundancy of {chunk} is not that of {policy:?}"
            );
            for node in nodes {
                let class = class_of(node)?;
                if policy.class.is_some_and(|wanted| wanted != class) {
                    bail!("{chunk} has a replica on {class}, against {policy:?}");
                }
            }
        }
        Ok(unencoded)
    }

    /// Lists the directories, and reads the files and the snapshots with empty caches.
    fn check_contents(&mut self) -> Result<()> {
        self.mount.remount()?;
        let mut listed = BTreeSet::new();
        for dir in DIRECTORIES {
            let names = files::names(&self.mounted(dir))?;
            listed.extend(names.iter().map(|name| format!("{dir}/{}", name.display())));
        }
        listed.retain(|path| !DIRECTORIES.contains(&path.as_str()));
        ensure!(
            listed.iter().eq(self.files.keys()),
            "the files are {listed:?} instead of {:?}",
            self.files.keys()
        );
        for (path, content) in &self.files {
            self.check_content(path, content)?;
        }
        for ModelSnapshot { dir, name, files } in &self.snapshots {
            for (path, content) in files {
                let rest = &path[dir.len()..];
                self.check_content(&format!("{dir}/.snapshot/{name}{rest}"), content)?;
            }
        }
        Ok(())
    }

    fn check_content(&self, path: &str, expected: &[u8]) -> Result<()> {
        let actual = fs::read(self.mounted(path)).with_context(|| format!("cannot read {path}"))?;
        ensure!(actual == expected, "{path} has other content");
        Ok(())
    }
}

#[test]
fn files_are_stored_as_the_policy_of_their_path_says() -> Result<()> {
    for seed in 1..=size::cases(1)? {
        let mut model = PolicyModel::start(seed)?;
        let outcome = model.run();
        outcome.with_context(|| format!("seed {seed}, after:\n{}", model.history.join("\n")))?;
        model.cluster.finish([model.mount])?;
    }
    Ok(())
}

#[test]
fn snapshot_of_a_moved_file_follows_its_own_directory() -> Result<()> {
    let mut model = PolicyModel::start(1)?;
    let set_replicas = |model: &mut PolicyModel, dir, replicas| {
        model.policies.entry(dir).or_default().replicas = Some(replicas);
        model.dfsctl(&format!("policy set {dir} --yes --replicas {replicas}"))
    };
    set_replicas(&mut model, "/a", 4)?;
    set_replicas(&mut model, "/b", 4)?;
    model.write("/a/f".to_owned())?;
    model.move_file("/a/f", "/b/f".to_owned())?;
    model.take_snapshot("/b")?;
    model.remove("/b/f".to_owned())?;
    model.dfsctl("trash empty --yes")?;
    set_replicas(&mut model, "/a", 2)?;
    model.check()?;
    set_replicas(&mut model, "/b", 5)?;
    model.check()?;
    model.cluster.finish([model.mount])
}
