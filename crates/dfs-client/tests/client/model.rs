//! Two clients change one file at random, and are compared with a byte-level model.

use dfs_client::{AppendEnd, ClusterFile, FileReader, Seek};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::{CHUNK, Cluster, commit, pattern, put};

/// The bytes of a file; `None` is part of a hole.
type Content = Vec<Option<u8>>;

enum Change {
    Write(usize, Content),
    Append(Content),
    Truncate(usize),
    Extend(usize),
    Punch(usize, usize),
}

impl Change {
    fn apply(&self, content: &mut Content) {
        match self {
            Self::Write(offset, data) => {
                content.resize(content.len().max(offset + data.len()), None);
                content[*offset..offset + data.len()].copy_from_slice(data);
            }
            Self::Append(data) => content.extend_from_slice(data),
            Self::Truncate(size) => content.resize(*size, None),
            Self::Extend(size) => content.resize(content.len().max(*size), None),
            Self::Punch(start, end) => {
                content
                    .iter_mut()
                    .take(*end)
                    .skip(*start)
                    .for_each(|byte| *byte = None);
            }
        }
    }
}

/// One client's view: the commits that it has seen, and its uncommitted changes.
struct ModelClient {
    file: ClusterFile,
    reader: FileReader,
    changes: Vec<Change>,
    appended_bytes: usize,
}

impl ModelClient {
    fn new(file: ClusterFile) -> Self {
        Self {
            reader: file.reader(),
            file,
            changes: Vec::new(),
            appended_bytes: 0,
        }
    }

    /// Returns the content that the client should see, given the content of each data version.
    fn view(&self, versions: &[Content]) -> Content {
        self.apply_to(&versions[self.file.attr().data_version as usize])
    }

    /// Appends are applied last, because the other changes never reach them.
    fn apply_to(&self, base: &Content) -> Content {
        let mut content = base.clone();
        let (appends, others): (Vec<_>, Vec<_>) = self
            .changes
            .iter()
            .partition(|change| matches!(change, Change::Append(_)));
        others
            .iter()
            .chain(&appends)
            .for_each(|change| change.apply(&mut content));
        content
    }

    async fn commit(&mut self, versions: &mut Vec<Content>) {
        let is_stale = self.file.attr().data_version as usize + 1 != versions.len();
        let outcome = commit(&self.file).await;
        if self.changes.is_empty() {
            return;
        }
        let content = self.apply_to(versions.last().expect("the file is created"));
        assert_eq!(
            (
                outcome.attr.size,
                outcome.attr.allocated_bytes,
                outcome.intervened
            ),
            (
                content.len() as u64,
                content.iter().flatten().count() as u64,
                is_stale
            )
        );
        versions.push(content);
        self.changes.clear();
        self.appended_bytes = 0;
    }

    async fn step(&mut self, rng: &mut StdRng, versions: &mut Vec<Content>) {
        let offset = rng.random_range(0..3 * CHUNK);
        let length = match rng.random_range(0..4) {
            0 => rng.random_range(1..2 * CHUNK),
            _ => rng.random_range(1..3000),
        };
        let data = pattern(length, rng.random());
        let bytes = data.iter().copied().map(Some).collect();
        let kind = rng.random_range(0..20);
        let size = self.file.size() as usize;
        let is_positional = kind >= 9;
        let reaches_appends = kind == 9 || offset + length > size - self.appended_bytes;
        if is_positional && self.appended_bytes > 0 && reaches_appends {
            self.commit(versions).await;
        }
        let size = self.file.size() as usize;
        let file = &self.file;
        let change = match kind {
            0..=3 => return self.commit(versions).await,
            4 => {
                file.refresh().await.expect("refreshed");
                return;
            }
            5 => {
                file.discard();
                self.appended_bytes = 0;
                return self.changes.clear();
            }
            6..=8 => {
                file.append(&data, AppendEnd::Complete)
                    .await
                    .expect("appended");
                self.appended_bytes += length;
                Change::Append(bytes)
            }
            9 => {
                file.truncate(offset as u64).await.expect("truncated");
                Change::Truncate(offset)
            }
            10 if offset > size => {
                file.extend(offset as u64).await.expect("extended");
                Change::Extend(offset)
            }
            11 | 12 if offset < size => {
                file.punch_hole(offset as u64, length as u64)
                    .await
                    .expect("punched");
                Change::Punch(offset, size.min(offset + length))
            }
            13..=15 if self.changes.is_empty() => {
                let source = versions.last().expect("the file is created");
                let start = rng.random_range(0..=source.len());
                let expected = source[start..source.len().min(start + length)].to_vec();
                let cloned = file
                    .copy_from(file, start as u64, offset as u64, length as u64)
                    .await;
                assert_eq!(cloned.expect("cloned"), Some(expected.len() as u64));
                if expected.is_empty() {
                    return;
                }
                Change::Write(offset, expected)
            }
            _ => {
                file.write_at(offset as u64, &data).await.expect("written");
                Change::Write(offset, bytes)
            }
        };
        self.changes.push(change);
    }

    async fn check(&self, rng: &mut StdRng, versions: &[Content]) {
        let at = rng.random_range(0..4 * CHUNK);
        let length = rng.random_range(1..3 * CHUNK);
        // A read or seek may move the file to a newer version, so the view is taken afterwards.
        let found = self
            .reader
            .read_at(at as u64, length)
            .await
            .expect("reads")
            .concat();
        let view = self.view(versions);
        let expected = view
            .iter()
            .skip(at)
            .take(length)
            .map(|byte| byte.unwrap_or(0));
        assert!(found.into_iter().eq(expected), "{length} bytes at {at}");
        assert_eq!(self.file.size(), view.len() as u64);

        let whence = if rng.random() { Seek::Data } else { Seek::Hole };
        let epoch = self.file.content_epoch();
        let found = self.file.seek(at as u64, whence).await.expect("seeks");
        if self.file.content_epoch() == epoch {
            let next = (at..view.len()).find(|at| view[*at].is_some() == (whence == Seek::Data));
            let end = (whence == Seek::Hole && at < view.len()).then_some(view.len());
            assert_eq!(
                found,
                next.or(end).map(|at| at as u64),
                "{whence:?} from {at}"
            );
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn two_clients_match_a_byte_model_during_compaction() {
    let cluster = Cluster::with_flags(1, 3, &[("--compaction-eager", "")]).await;
    let [one, two] = [cluster.connect().await, cluster.connect().await];
    for seed in 0..4 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let file = put(&one, &format!("f{seed}"), b"").await;
        let other = two.open_file(file.ino()).await.expect("opens");
        let mut clients = [ModelClient::new(file), ModelClient::new(other)];
        let mut versions = vec![Content::new(); 2];
        for _ in 0..120 {
            let client = &mut clients[rng.random_range(0..2)];
            client.step(&mut rng, &mut versions).await;
            client.check(&mut rng, &versions).await;
        }
    }
}
