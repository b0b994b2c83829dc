//! Passes each completed request to the statistics, the load recorder and the attached traces.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_client::Client;
use dfs_types::{InodeId, load::OperationLoad, lock::Lock};
use dfs_vfs::{
    AttrReply, EntryReply, Error, FileSystem, FileSystemSpace, InodeNumbering, OpenReply,
};
use fuser::{ReplyDirectory, ReplyDirectoryPlus};
use tokio::task::JoinHandle;

use super::{inflight::RequestContext, stats::RequestStats};
use crate::{
    load::{self, LoadRecorder, LoadSubject},
    operation::Operation,
    trace::{TraceEvent, TraceHub, TracedPath},
};

/// The part of a request's result that load reports and traces use.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequestOutcome<'a> {
    Success,
    /// The reply describes this inode.
    Inode(InodeId),
    Read(u64),
    Written(u64),
    /// Bytes that the cluster has copied without transferring them.
    Copied(u64),
    Failed(&'a Error),
}

impl<'a> RequestOutcome<'a> {
    pub(super) fn of<T: RequestOutput>(result: &'a Result<T, Error>) -> Self {
        result.as_ref().map_or_else(Self::Failed, T::outcome)
    }
}

/// The value with which a request completes.
pub(super) trait RequestOutput {
    fn outcome(&self) -> RequestOutcome<'_> {
        RequestOutcome::Success
    }
}

/// The result of a write.
pub(super) struct BytesWritten(pub(super) u32);
/// The result of copy_file_range(2).
pub(super) struct BytesCopied(pub(super) u64);

impl RequestOutput for () {}
impl RequestOutput for u64 {}
impl RequestOutput for Vec<u8> {}
impl RequestOutput for OpenReply {}
impl RequestOutput for Option<Lock> {}
impl RequestOutput for FileSystemSpace {}

impl RequestOutput for AttrReply {
    fn outcome(&self) -> RequestOutcome<'_> {
        RequestOutcome::Inode(self.attr.ino)
    }
}

impl RequestOutput for EntryReply {
    fn outcome(&self) -> RequestOutcome<'_> {
        RequestOutcome::Inode(self.attr.ino)
    }
}

impl RequestOutput for (EntryReply, OpenReply) {
    fn outcome(&self) -> RequestOutcome<'_> {
        self.0.outcome()
    }
}

impl RequestOutput for Vec<Bytes> {
    fn outcome(&self) -> RequestOutcome<'_> {
        RequestOutcome::Read(self.iter().map(|piece| piece.len() as u64).sum())
    }
}

impl RequestOutput for BytesWritten {
    fn outcome(&self) -> RequestOutcome<'_> {
        RequestOutcome::Written(self.0.into())
    }
}

impl RequestOutput for BytesCopied {
    fn outcome(&self) -> RequestOutcome<'_> {
        RequestOutcome::Copied(self.0)
    }
}

impl RequestOutput for (Result<(), Error>, ReplyDirectory) {
    fn outcome(&self) -> RequestOutcome<'_> {
        RequestOutcome::of(&self.0)
    }
}

impl RequestOutput for (Result<(), Error>, ReplyDirectoryPlus) {
    fn outcome(&self) -> RequestOutcome<'_> {
        RequestOutcome::of(&self.0)
    }
}

/// A request with the arguments that the load recorder and the traces need. No argument is copied
/// unless `dfsctl mount trace` is running.
pub(super) struct ObservedRequest {
    context: RequestContext,
    subject: LoadSubject,
    trace: Option<Box<TraceEvent>>,
}

impl ObservedRequest {
    pub(super) fn context(&self) -> RequestContext {
        self.context
    }

    /// Marks the request as one for the entry `name` of its inode.
    pub(super) fn with_name(mut self, name: &OsStr) -> Self {
        // The kernel looks up these names to resolve file handles, even in inodes that are not
        // directories, so they are not counted as entries.
        if name == "." || name == ".." {
            return self;
        }
        if let Some(trace) = &mut self.trace {
            trace.path.name = Some(name.as_bytes().to_vec());
        }
        self.with_entries()
    }

    /// Marks the request as one for the entries of its inode, a directory.
    pub(super) fn with_entries(mut self) -> Self {
        if let LoadSubject::Inode(dir) = self.subject {
            self.subject = LoadSubject::Directory(dir);
        }
        self
    }

    /// Adds the destination: the entry `name` of `ino`, or without a name `ino` itself.
    pub(super) fn with_target(mut self, ino: InodeId, name: Option<&OsStr>) -> Self {
        if let Some(trace) = &mut self.trace {
            let name = name.map(|name| name.as_bytes().to_vec());
            trace.target = Some(TracedPath { ino, name });
        }
        self
    }

    pub(super) fn with_xattr(mut self, name: &OsStr) -> Self {
        if let Some(trace) = &mut self.trace {
            trace.xattr = Some(name.as_bytes().to_vec());
        }
        self
    }

    pub(super) fn with_range(mut self, offset: u64, size: u64) -> Self {
        if let Some(trace) = &mut self.trace {
            trace.offset = Some(offset);
        }
        self.with_size(Some(size))
    }

    pub(super) fn with_size(mut self, size: Option<u64>) -> Self {
        if let Some(trace) = &mut self.trace {
            trace.size = size;
        }
        self
    }
}

/// Observes the requests of one mount, and owns the task that reports their load.
pub(crate) struct RequestObserver {
    numbering: InodeNumbering,
    stats: RequestStats,
    load: Arc<LoadRecorder>,
    traces: Arc<TraceHub>,
    reporter: JoinHandle<()>,
}

impl RequestObserver {
    /// Starts the reporting task on the current runtime.
    pub(super) fn new(fs: &FileSystem, dfs: Client) -> Self {
        let numbering = fs.numbering();
        let load = Arc::new(LoadRecorder::new(numbering.root()));
        Self {
            numbering,
            stats: RequestStats::default(),
            reporter: tokio::spawn(load::report_while_active(Arc::clone(&load), dfs)),
            load,
            traces: Arc::default(),
        }
    }

    pub(crate) fn stats(&self) -> &RequestStats {
        &self.stats
    }

    pub(super) fn load(&self) -> &Arc<LoadRecorder> {
        &self.load
    }

    pub(crate) fn traces(&self) -> &Arc<TraceHub> {
        &self.traces
    }

    /// Starts to observe a request that has just been received.
    pub(super) fn begin(&self, context: RequestContext) -> ObservedRequest {
        self.stats.count_request();
        let ino = self.numbering.inode(context.ino.0);
        let trace = self.traces.is_active().then(|| {
            Box::new(TraceEvent::begin(
                context.operation.name(),
                ino,
                context.pid,
            ))
        });
        ObservedRequest {
            context,
            subject: LoadSubject::Inode(ino),
            trace,
        }
    }

    /// Records a completed request. Call it in the request's span, and before sending the reply, so
    /// that a trace shows the request before any request that the application makes as a result.
    pub(super) fn finish(
        &self,
        request: &mut ObservedRequest,
        latency: Duration,
        outcome: RequestOutcome<'_>,
    ) {
        let operation = request.context.operation;
        let mut load = OperationLoad {
            // The length of a lock wait depends on the application that holds the lock.
            latency: (operation != Operation::SetlkWait).then_some(latency),
            ..OperationLoad::default()
        };
        let mut entry = None;
        match (outcome, request.subject) {
            (RequestOutcome::Read(bytes), _) => load.read_bytes = bytes,
            (RequestOutcome::Written(bytes), _) => load.written_bytes = bytes,
            (RequestOutcome::Failed(error), _) => {
                load.is_failure = error.is_unexpected();
                self.stats.record_error(request.context, error);
            }
            (RequestOutcome::Inode(ino), LoadSubject::Directory(dir)) => {
                self.load.record_parent(ino, dir);
                entry = Some(ino);
            }
            _ => {}
        }
        self.stats.record(operation, latency, load);
        self.load.record(request.subject, load);

        let Some(mut event) = request.trace.take() else {
            return;
        };
        event.duration = latency;
        event.entry = entry;
        match outcome {
            RequestOutcome::Success | RequestOutcome::Inode(_) => {}
            RequestOutcome::Failed(error) => event.errno = Some(error.errno()),
            RequestOutcome::Read(bytes)
            | RequestOutcome::Written(bytes)
            | RequestOutcome::Copied(bytes) => event.size = Some(bytes),
        }
        self.traces.publish(event.into());
    }
}

impl Drop for RequestObserver {
    fn drop(&mut self) {
        self.reporter.abort();
    }
}
