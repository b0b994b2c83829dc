//! The mount's side of `dfsctl warmup`: loads the files that a client of the status socket names
//! into the disk cache. [`dfs_mount_control::protocol::WARMUP_REQUEST`] describes the protocol.

use std::{io, os::unix::net::UnixStream as StdUnixStream, pin::pin, time::Duration};

use dfs_client::{CacheWarmup, Client, DiskCacheError, Error};
use dfs_mount_control::protocol::{WARMUP_BATCH_MAX, WarmupResponse, WarmupState};
use dfs_types::ErrorCode;
use dfs_vfs::InodeNumbering;
use futures::{StreamExt as _, stream};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
    time::timeout,
};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of files that are loaded concurrently.
const CONCURRENT_FILES: usize = 32;
/// Maximum length of a line with one batch of inode numbers. Each number takes at most 20 digits
/// and a separator.
const LINE_BYTES_MAX: u64 = 32 * WARMUP_BATCH_MAX as u64;

/// Serves a warmup on a non-blocking connection, until it fails or the client disconnects.
pub(crate) async fn serve(stream: StdUnixStream, dfs: Client, numbering: InodeNumbering) {
    if let Err(error) = try_serve(stream, &dfs, numbering).await {
        tracing::debug!(%error, "lost the connection of a warmup");
    }
}

async fn try_serve(
    stream: StdUnixStream,
    dfs: &Client,
    numbering: InodeNumbering,
) -> io::Result<()> {
    let mut connection = WarmupConnection {
        stream: BufReader::new(UnixStream::from_std(stream)?),
        response: WarmupResponse::default(),
    };
    let warmup = match connection.wait(None, dfs.start_warmup()).await? {
        Ok(warmup) => warmup,
        Err(error) => return connection.send(None, failure(None, &error)).await,
    };
    loop {
        connection.send(Some(&warmup), WarmupState::Ready).await?;
        let Some(batch) = connection.receive_batch().await? else {
            return Ok(());
        };
        let load = load_batch(&warmup, numbering, batch);
        match connection.wait(Some(&warmup), load).await? {
            Ok(skipped_files) => connection.response.skipped_files += skipped_files,
            Err(failed) => return connection.send(Some(&warmup), failed).await,
        }
    }
}

/// Returns the number of files that the cluster does not have.
async fn load_batch(
    warmup: &CacheWarmup,
    numbering: InodeNumbering,
    batch: Vec<u64>,
) -> Result<u64, WarmupState> {
    let mut loads = stream::iter(batch)
        .map(|ino| async move { (ino, warmup.load(numbering.inode(ino)).await) })
        .buffer_unordered(CONCURRENT_FILES);
    let mut skipped_files = 0;
    while let Some((ino, outcome)) = loads.next().await {
        match outcome {
            Ok(()) => {}
            Err(error) if error.code() == ErrorCode::NotFound => skipped_files += 1,
            Err(error) => return Err(failure(Some(ino), &error)),
        }
    }
    Ok(skipped_files)
}

fn failure(ino: Option<u64>, error: &Error) -> WarmupState {
    let hint = match error {
        Error::DiskCache(DiskCacheError::NotConfigured) => {
            Some("mount with -o cache_dir=DIR,cache_size=SIZE")
        }
        Error::DiskCache(DiskCacheError::DoesNotFit { .. }) => Some(
            "warm up fewer files, free space on the cache disk, or mount with a larger cache_size \
             (for more bytes) or mem (for more chunks)",
        ),
        _ => None,
    };
    WarmupState::Failed {
        ino,
        error: error.to_string(),
        hint: hint.map(str::to_owned),
    }
}

struct WarmupConnection {
    stream: BufReader<UnixStream>,
    response: WarmupResponse,
}

impl WarmupConnection {
    /// Awaits `work` and reports progress meanwhile. Fails if the client has disconnected.
    async fn wait<T>(
        &mut self,
        warmup: Option<&CacheWarmup>,
        work: impl Future<Output = T>,
    ) -> io::Result<T> {
        let mut work = pin!(work);
        loop {
            match timeout(PROGRESS_INTERVAL, &mut work).await {
                Ok(output) => return Ok(output),
                Err(_) => self.send(warmup, WarmupState::Working).await?,
            }
        }
    }

    async fn send(&mut self, warmup: Option<&CacheWarmup>, state: WarmupState) -> io::Result<()> {
        if let Some(warmup) = warmup {
            self.response.completed_bytes = warmup.completed_bytes();
            self.response.fetched_bytes = warmup.fetched_bytes();
        }
        self.response.state = state;
        let mut line = serde_json::to_vec(&self.response)?;
        line.push(b'\n');
        // Time out, so that a suspended client cannot make the mount keep the unfinished loads, and
        // their space in the disk cache's queue, forever.
        timeout(SEND_TIMEOUT, self.stream.write_all(&line)).await?
    }

    /// Returns `None` at the end of the stream.
    async fn receive_batch(&mut self) -> io::Result<Option<Vec<u64>>> {
        let mut line = String::new();
        let mut limited = (&mut self.stream).take(LINE_BYTES_MAX);
        if limited.read_line(&mut line).await? == 0 {
            return Ok(None);
        }
        Ok(Some(serde_json::from_str(&line)?))
    }
}
