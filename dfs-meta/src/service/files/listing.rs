//! `ListFiles`: a paginated recursive listing, sorted bytewise by full path.
//!
//! A directory is scanned in name order, but the children of a subdirectory sort as `name + "/"`:
//! `a!` and `a-b` come between the directory `a` and its children, because `!` and `-` are smaller
//! than `/`. A subdirectory is therefore deferred until the next name no longer sorts before its
//! children. The deferred names form a stack in which each is a prefix of the next.
//!
//! Each read of the state is bounded by the entries visited, not only by the files found, so that a
//! tree of empty directories cannot occupy a thread for long.

use std::collections::VecDeque;

use dfs_fsm::{AccessChecker, ApplyError, MetaState};
use dfs_proto::{
    status::RpcError,
    v1::{self, list_files_request::Depth},
};
use dfs_rpc::security::Caller;
use dfs_types::{Attr, ErrorCode, FileKind, InodeId, credential::SubtreePath, name::PATH_MAX};

use super::error::path_error;
use crate::{
    leader::LeaderError,
    service::{
        MetaService,
        clients::logged_changes,
        invalid,
        limits::{read_budget, response::PageBudget},
    },
};

/// Maximum number of files per response.
const LIST_MAX: usize = 4096;
/// Maximum number of entries visited per read of the state.
const ENTRIES_PER_READ: usize = 8192;
/// Directory entries fetched at a time.
const READDIR_PAGE_ENTRIES: usize = 256;
/// Maximum depth listed. A path has at most 2048 components; only renames can create deeper trees.
const DEPTH_MAX: usize = 2048;

pub(crate) async fn handle_list_files(
    service: &MetaService,
    caller: &Caller,
    request: v1::ListFilesRequest,
) -> Result<v1::ListFilesResponse, RpcError> {
    let prefix = to_absolute(&request.prefix);
    if prefix.len() > PATH_MAX {
        return Err(path_error(ErrorCode::NameTooLong, &prefix));
    }
    let prefix = limit_to_subtree(prefix, &caller.credential().scope.path)?;
    let query = ListQuery {
        prefix: &prefix,
        depth: request
            .depth
            .try_into()
            .map_err(|_| dfs_proto::convert::malformed("listing depth"))?,
        xattr_name: &request.xattr_name,
        limit: match request.limit as usize {
            0 => LIST_MAX,
            limit => limit.min(LIST_MAX),
        },
    };
    let mut after = if request.after.is_empty() {
        Vec::new()
    } else {
        to_absolute(&request.after)
    };
    if after.len() > PATH_MAX * 256 {
        return Err(invalid("the cursor path is too long"));
    }
    logged_changes::drain_subtree(service, caller).await?;
    loop {
        let page = read_budget::large_read(service, caller, |state| {
            let checker = AccessChecker::new(state, caller.credential());
            list(state, &checker, &query, &after, ENTRIES_PER_READ)
                .map_err(|code| path_error(code, &prefix))
        })
        .await??;
        match page.resume {
            Some(resume) if page.files.is_empty() => after = resume,
            resume => {
                return Ok(v1::ListFilesResponse {
                    files: page.files,
                    end: resume.is_none(),
                });
            }
        }
    }
}

fn to_absolute(path: &[u8]) -> Vec<u8> {
    let slash: &[u8] = if path.starts_with(b"/") { b"" } else { b"/" };
    [slash, path].concat()
}

/// Narrows `prefix` so that it matches only paths below `subtree`. Fails if no path can match both.
fn limit_to_subtree(prefix: Vec<u8>, subtree: &SubtreePath) -> Result<Vec<u8>, LeaderError> {
    let path = subtree.as_str();
    let root = format!("{}/", path.trim_end_matches('/')).into_bytes();
    if prefix.starts_with(&root) {
        Ok(prefix)
    } else if root.starts_with(&prefix) {
        Ok(root)
    } else {
        let path = path.to_owned();
        Err(LeaderError::Rejected(ApplyError::OutsideSubtree { path }))
    }
}

/// What to list.
struct ListQuery<'a> {
    prefix: &'a [u8],
    depth: Depth,
    /// Empty if no extended attribute is wanted.
    xattr_name: &'a [u8],
    /// Maximum number of entries of a page.
    limit: usize,
}

/// One page of the listing.
#[derive(Debug, Default, PartialEq)]
struct ListPage {
    files: Vec<v1::ListedFile>,
    /// Cursor for the next page, if any. The cursor of a directory ends with `/`.
    resume: Option<Vec<u8>>,
}

/// The next step of a directory scan.
enum ScanStep {
    File(Vec<u8>, Attr),
    Directory(Vec<u8>, InodeId),
    /// The buffer is empty, but the directory may have more entries.
    Refill,
    End,
}

/// The scan state of one directory.
struct DirScan {
    ino: InodeId,
    /// Length of the path of the directory, with a trailing `/`. All scans share one path buffer,
    /// because separate paths would take memory that is quadratic in the depth.
    path_len: usize,
    /// Only names with this prefix are listed.
    name_prefix: Vec<u8>,
    /// Last name fetched from the state.
    after: Vec<u8>,
    buffer: VecDeque<(Vec<u8>, Attr)>,
    is_exhausted: bool,
    /// Subdirectories whose children sort after the current position.
    deferred: Vec<(Vec<u8>, InodeId)>,
}

/// Lists one page after `after`, visiting about `budget` entries at most. Omits the entries of the
/// directories that `checker` does not allow to be listed.
fn list(
    state: &MetaState,
    checker: &AccessChecker<'_>,
    query: &ListQuery<'_>,
    after: &[u8],
    budget: usize,
) -> Result<ListPage, ErrorCode> {
    let prefix = query.prefix;
    let base_len = prefix
        .iter()
        .rposition(|b| *b == b'/')
        .map_or(0, |slash| slash + 1);
    let (base, name_prefix) = prefix.split_at(base_len);
    let ino = match find_directory(checker, base) {
        Ok(Some(ino)) => ino,
        Ok(None) => return Ok(ListPage::default()),
        // A listing of files omits whatever the caller may not list.
        Err(ErrorCode::PermissionDenied) if query.depth == Depth::Files => {
            return Ok(ListPage::default());
        }
        Err(code) => return Err(code),
    };
    if query.depth != Depth::Files {
        checker.check_listable(ino).map_err(|error| error.code())?;
    }
    let rest = match after.strip_prefix(base) {
        Some(rest) => rest,
        None if after < base => b"",
        None => return Ok(ListPage::default()),
    };
    let mut frames = resume(
        state,
        DirScan::new(ino, base.len(), name_prefix.to_vec()),
        rest,
    );
    if query.depth == Depth::Directory {
        frames.truncate(1);
    }
    let mut path = [base, rest].concat();
    let mut page_budget = PageBudget::default();
    let mut page = ListPage::default();
    let mut remaining_budget = budget;
    while let Some(frame) = frames.last_mut() {
        if checker.check_listable(frame.ino).is_err() {
            frames.pop();
            continue;
        }
        path.truncate(frame.path_len);
        let mut add_entry = |path: Vec<u8>, attr: &Attr| {
            let xattr = (!query.xattr_name.is_empty())
                .then(|| checker.getxattr(attr.ino, query.xattr_name).ok())
                .flatten();
            page_budget.add(path.len() + xattr.as_ref().map_or(0, Vec::len));
            let is_full = page.files.len() + 1 == query.limit
                || page_budget.is_spent()
                || state.is_step_spent();
            page.resume = is_full.then(|| path.clone());
            page.files.push(v1::ListedFile {
                path: path.into(),
                attr: Some(attr.into()),
                xattr: xattr.map(Into::into),
            });
            is_full
        };
        match frame.next() {
            ScanStep::File(name, attr) => {
                if add_entry([path.as_slice(), &name].concat(), &attr) {
                    return Ok(page);
                }
            }
            ScanStep::Directory(name, ino) => {
                path.extend(name);
                path.push(b'/');
                if query.depth != Depth::Files
                    && add_entry(path.clone(), &state.namespace().getattr(ino)?)
                {
                    return Ok(page);
                }
                if remaining_budget == 0 || state.is_step_spent() {
                    // The budget is only checked here, where the position can be expressed as a
                    // path. The number of files is bounded by `query.limit` instead.
                    page.resume = Some(path);
                    return Ok(page);
                }
                if query.depth != Depth::Directory && frames.len() < DEPTH_MAX {
                    frames.push(DirScan::new(ino, path.len(), Vec::new()));
                }
            }
            ScanStep::Refill => {
                remaining_budget = remaining_budget.saturating_sub(frame.refill(state)?.max(1))
            }
            ScanStep::End => drop(frames.pop()),
        }
    }
    Ok(page)
}

/// Resolves a directory path with a trailing `/`. Returns `None` if it is not a directory.
///
/// # Errors
/// The path is invalid, or leads through a directory that the caller may not search. In the second
/// case the error does not depend on the rest of the path, because it must not reveal what that
/// directory contains.
fn find_directory(checker: &AccessChecker<'_>, path: &[u8]) -> Result<Option<InodeId>, ErrorCode> {
    let mut ino = InodeId::ROOT;
    for name in dfs_types::name::split(path)? {
        if dfs_types::name::check(name).is_err() {
            return Ok(None);
        }
        match checker.lookup(ino, name) {
            Ok(child) if child.kind == FileKind::Directory => ino = child.ino,
            Err(error) if error.is_denial() => return Err(error.code()),
            Ok(_) | Err(_) => return Ok(None),
        }
    }
    Ok(Some(ino))
}

fn lookup_directory(state: &MetaState, parent: InodeId, name: &[u8]) -> Option<InodeId> {
    dfs_types::name::check(name).ok()?;
    let attr = state.namespace().lookup(parent, name).ok()?;
    (attr.kind == FileKind::Directory).then_some(attr.ino)
}

/// Rebuilds the stack of directory scans that continues the listing after `rest`, a path relative
/// to the directory of `frame`.
fn resume(state: &MetaState, mut frame: DirScan, mut rest: &[u8]) -> Vec<DirScan> {
    let mut frames = Vec::new();
    if rest < frame.name_prefix.as_slice() {
        frame.start_at_prefix(state);
        return vec![frame];
    }
    loop {
        let slash = rest.iter().position(|b| *b == b'/');
        let name = &rest[..slash.unwrap_or(rest.len())];
        if !name.is_empty() {
            frame.start_after(state, name, slash.is_some());
        }
        let child = slash
            .and_then(|_| lookup_directory(state, frame.ino, name))
            .filter(|_| frame.matches_prefix(name));
        let path_len = frame.path_len + name.len() + 1;
        frames.push(frame);
        match (child, slash) {
            (Some(ino), Some(slash)) if frames.len() < DEPTH_MAX => {
                frame = DirScan::new(ino, path_len, Vec::new());
                rest = &rest[slash + 1..];
            }
            _ => return frames,
        }
    }
}

impl DirScan {
    fn new(ino: InodeId, path_len: usize, name_prefix: Vec<u8>) -> Self {
        Self {
            ino,
            path_len,
            name_prefix,
            after: Vec::new(),
            buffer: VecDeque::new(),
            is_exhausted: false,
            deferred: Vec::new(),
        }
    }

    fn matches_prefix(&self, name: &[u8]) -> bool {
        name.starts_with(&self.name_prefix)
    }

    /// Positions the scan at the first name that has the prefix.
    fn start_at_prefix(&mut self, state: &MetaState) {
        if self.name_prefix.is_empty() {
            return;
        }
        self.after.clone_from(&self.name_prefix);
        if let Ok(attr) = state.namespace().lookup(self.ino, &self.name_prefix)
            && dfs_types::name::check(&self.name_prefix).is_ok()
        {
            self.buffer.push_back((self.name_prefix.clone(), attr));
        }
    }

    /// Positions the scan after `name`, or after its children if `and_children` is set.
    /// Subdirectories that sort before this position but whose children sort after it are deferred
    /// again.
    fn start_after(&mut self, state: &MetaState, name: &[u8], and_children: bool) {
        for length in 1..=name.len() {
            let children_sort_later = match name.get(length) {
                Some(next) => *next < b'/',
                None => !and_children,
            };
            let candidate = &name[..length];
            if children_sort_later
                && self.matches_prefix(candidate)
                && let Some(ino) = lookup_directory(state, self.ino, candidate)
            {
                self.deferred.push((candidate.to_vec(), ino));
            }
        }
        self.after = name.to_vec();
        if and_children {
            // No name contains a slash, so this skips the names between `name` and its children,
            // which were already listed.
            self.after.push(b'/');
        }
    }

    fn next(&mut self) -> ScanStep {
        loop {
            let Some((name, attr)) = self.buffer.front() else {
                if !self.is_exhausted {
                    return ScanStep::Refill;
                }
                return self
                    .deferred
                    .pop()
                    .map_or(ScanStep::End, |(name, ino)| ScanStep::Directory(name, ino));
            };
            let sorts_before = |deferred: &[u8]| {
                name.strip_prefix(deferred)
                    .is_some_and(|tail| tail.first() < Some(&b'/'))
            };
            if let Some((name, ino)) = self
                .deferred
                .pop_if(|(deferred, _)| !sorts_before(deferred))
            {
                return ScanStep::Directory(name, ino);
            }
            let is_directory = attr.kind == FileKind::Directory;
            let Some((name, attr)) = self.buffer.pop_front() else {
                continue;
            };
            if !is_directory {
                return ScanStep::File(name, attr);
            }
            self.deferred.push((name, attr.ino));
        }
    }

    /// Fetches the next entries and returns their number.
    fn refill(&mut self, state: &MetaState) -> Result<usize, ErrorCode> {
        let page = match state
            .namespace()
            .readdir(self.ino, &self.after, READDIR_PAGE_ENTRIES)
        {
            Ok(page) => page,
            // The directory was removed since its parent was read.
            Err(ErrorCode::NotFound | ErrorCode::NotDirectory) => {
                self.is_exhausted = true;
                return Ok(0);
            }
            Err(code) => return Err(code),
        };
        self.is_exhausted = page.end;
        let count = page.entries.len();
        if let Some(last) = page.entries.last() {
            self.after.clone_from(&last.name);
        } else {
            self.is_exhausted = true;
        }
        for entry in page.entries {
            if !self.matches_prefix(&entry.name) {
                self.is_exhausted = true;
                break;
            }
            self.buffer.push_back((entry.name, entry.attr));
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests;
