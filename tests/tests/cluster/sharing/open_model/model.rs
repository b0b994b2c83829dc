//! One file according to the documentation. A host is the index of a mount.
//!
//! A mount may commit its accepted edits at any moment, so the model keeps every state that the
//! file can be in. A call that has to commit, and each observation, removes the states that
//! contradict it.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use dfs_tests::readers::{self, ReadMethod};

/// Time within which sendfile(2) follows a commit.
const SENDFILE_DELAY: Duration = Duration::from_secs(1);

/// A change of the content.
pub(super) enum Edit {
    Write { offset: usize, data: Vec<u8> },
    Append(Vec<u8>),
    Truncate(usize),
    Extend(usize),
    PunchHole { offset: usize, length: usize },
}

impl Edit {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Write { offset, data } => {
                Self::Extend(offset + data.len()).apply(content);
                content[*offset..][..data.len()].copy_from_slice(data);
            }
            Self::Append(data) => content.extend_from_slice(data),
            Self::Truncate(size) => {
                content.truncate(*size);
                Self::Extend(*size).apply(content);
            }
            // Without optimization, `resize` would take most of the time of the test.
            Self::Extend(size) => content.append(&mut vec![0; size.saturating_sub(content.len())]),
            Self::PunchHole { offset, length } => {
                let end = content.len().min(offset + length);
                content[end.min(*offset)..end].fill(0);
            }
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct FileState {
    /// For each host, the number of its edits that `content` includes.
    committed_edits: Vec<usize>,
    content: Vec<u8>,
}

#[derive(Default)]
struct HostModel {
    edits: Vec<Edit>,
    /// What mappings and sendfile(2) may show: each view since the last refresh, with the host's
    /// later edits on top.
    cached_views: BTreeSet<Vec<u8>>,
    /// The views that a refresh has found truncated, and when. FUSE cannot reduce the kernel's
    /// size, so sendfile(2) may still show their ends for [`SENDFILE_DELAY`].
    truncated_views: Vec<(Instant, Vec<u8>)>,
}

pub(super) struct FileModel {
    hosts: Vec<HostModel>,
    /// Includes every state to which further commits lead from one of its members.
    states: BTreeSet<FileState>,
}

impl FileModel {
    /// An empty file.
    pub(super) fn new(host_count: usize) -> Self {
        let mut model = Self {
            hosts: (0..host_count).map(|_| HostModel::default()).collect(),
            states: BTreeSet::from([FileState {
                committed_edits: vec![0; host_count],
                content: Vec::new(),
            }]),
        };
        (0..host_count).for_each(|host| model.refresh(host));
        model
    }

    pub(super) fn state_count(&self) -> usize {
        self.states.len()
    }

    /// The content, once only one state is left.
    pub(super) fn settled_content(&self) -> Vec<u8> {
        assert_eq!(self.states.len(), 1, "the file is not settled");
        self.states.first().expect("one state").content.clone()
    }

    /// The size up to which a mapping on `host` is certainly within the file.
    pub(super) fn size_min(&self, host: usize) -> usize {
        let views = self.hosts[host].cached_views.iter();
        views.map(Vec::len).min().unwrap_or(0)
    }

    /// Records an edit that the mount of `host` has accepted.
    pub(super) fn accept(&mut self, host: usize, edit: Edit) {
        let HostModel {
            edits,
            cached_views,
            ..
        } = &mut self.hosts[host];
        for mut view in std::mem::take(cached_views) {
            edit.apply(&mut view);
            cached_views.insert(view);
        }
        edits.push(edit);
        self.add_background_commits();
        for host in 0..self.hosts.len() {
            let mut views = self.views(host);
            self.hosts[host].cached_views.append(&mut views);
        }
    }

    /// Records that all edits of `host` have been committed.
    pub(super) fn commit(&mut self, host: usize) {
        let count = self.hosts[host].edits.len();
        self.states
            .retain(|state| state.committed_edits[host] == count);
    }

    /// Records a call that brings the mappings of `host` up to date.
    pub(super) fn refresh(&mut self, host: usize) {
        let views = self.views(host);
        let size = views.iter().map(Vec::len).min().expect("has a state");
        let host = &mut self.hosts[host];
        let earlier = std::mem::replace(&mut host.cached_views, views);
        let truncated = earlier.into_iter().filter(|view| view.len() > size);
        let now = Instant::now();
        host.truncated_views
            .extend(truncated.map(|view| (now, view)));
    }

    /// Checks the size that stat(2) has returned on `host`.
    pub(super) fn check_size(&mut self, host: usize, size: usize) -> Result<()> {
        let possible = self.states_where(host, |view| view.len() == size);
        ensure!(
            !possible.is_empty(),
            "the size is {size} instead of one of {:?}",
            self.views(host).iter().map(Vec::len).collect::<Vec<_>>()
        );
        self.states = possible;
        self.add_background_commits();
        self.refresh(host);
        Ok(())
    }

    /// Checks the bytes that a read of `length` bytes at `offset`, begun at the time `began`, has
    /// returned on `host`.
    pub(super) fn check_read(
        &mut self,
        host: usize,
        method: ReadMethod,
        offset: usize,
        length: usize,
        began: Instant,
        bytes: &[u8],
    ) -> Result<()> {
        if method != ReadMethod::Read {
            let host = &self.hosts[host];
            let size = host.cached_views.iter().map(Vec::len).min().unwrap_or(0);
            let is_past_end = method == ReadMethod::Sendfile && offset + bytes.len() > size;
            let truncated = host.truncated_views.iter().filter_map(|(found_at, view)| {
                (is_past_end && began < *found_at + SENDFILE_DELAY).then_some(view)
            });
            let views = host.cached_views.iter().chain(truncated);
            return readers::check(views, offset, length, bytes);
        }
        let possible = self.states_where(host, |view| readers::part(view, offset, length) == bytes);
        if possible.is_empty() {
            // Only a commit during the call explains bytes of several versions.
            let views = self.views(host);
            readers::check(&views, offset, length, bytes)?;
            ensure!(self.may_others_commit(host), "the read mixes versions");
        } else {
            self.states = possible;
            self.add_background_commits();
        }
        Ok(())
    }

    fn uncommitted(&self, state: &FileState, host: usize) -> &[Edit] {
        &self.hosts[host].edits[state.committed_edits[host]..]
    }

    fn may_others_commit(&self, host: usize) -> bool {
        let mut others = (0..self.hosts.len()).filter(|other| *other != host);
        others.any(|other| {
            let mut states = self.states.iter();
            states.any(|state| !self.uncommitted(state, other).is_empty())
        })
    }

    /// What `host` sees in `state`: the committed content, with its own edits on top.
    fn view(&self, state: &FileState, host: usize) -> Vec<u8> {
        let mut view = state.content.clone();
        for edit in self.uncommitted(state, host) {
            edit.apply(&mut view);
        }
        view
    }

    fn views(&self, host: usize) -> BTreeSet<Vec<u8>> {
        let states = self.states.iter();
        states.map(|state| self.view(state, host)).collect()
    }

    fn states_where(&self, host: usize, is_match: impl Fn(&[u8]) -> bool) -> BTreeSet<FileState> {
        let states = self.states.iter();
        states
            .filter(|state| is_match(&self.view(state, host)))
            .cloned()
            .collect()
    }

    fn add_background_commits(&mut self) {
        let mut unvisited: Vec<_> = self.states.iter().cloned().collect();
        while let Some(state) = unvisited.pop() {
            for host in 0..self.hosts.len() {
                let Some(edit) = self.uncommitted(&state, host).first() else {
                    continue;
                };
                let mut next = state.clone();
                edit.apply(&mut next.content);
                next.committed_edits[host] += 1;
                if self.states.insert(next.clone()) {
                    unvisited.push(next);
                }
            }
        }
    }
}
