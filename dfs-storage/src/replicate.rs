//! Sends a chunk to another node: for uploads while their bytes arrive, and for repairs.
//!
//! ```text
//! this node                          the other node
//!   header + bytes  ───────────────►
//!   bytes           ───────────────►
//!                   ◄───────────────  received = 1 MiB
//!   ...                               ...
//!                   ◄───────────────  received = length, done = true: durable
//! ```
//!
//! It is the receiver's turn while the connection does not accept the next piece, and after all pieces were sent. A
//! receiver that makes no progress for a while during its turn is given up. Time in which this node has nothing to send
//! does not count.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use dfs_common::ErrorCode;
use dfs_proto::{
    status::RpcError,
    stream::{self, MessageReader, Sender},
    v1::{PutChunkHeader, ReplicateChunkResponse},
};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};
use tonic::{body::Body, transport::Channel};

use crate::{
    budget::Budget,
    ingest::{Batch, batch_bytes},
};

/// gRPC path of the call.
pub const PATH: &str = "/dfs.v1.ReplicationService/ReplicateChunk";
/// Most body frames that wait for the connection. The window of the stream bounds the rest.
const FRAMES: usize = 8;
/// How often to check for a stall.
const TICK: Duration = Duration::from_millis(100);
/// Longest time in total that a receiver may keep this node waiting, however steadily it creeps forward.
const COPY_MAX: Duration = Duration::from_secs(120);

/// When a receiver is given up.
pub struct StallRule<'a> {
    /// After this time without progress.
    pub patience: Duration,
    /// After this time, while others wait for memory from this budget and the receiver does not have all bytes yet. A
    /// receiver that has all bytes holds up nobody, and a busy disk may take its time to make them durable.
    pub contended: Option<(&'a Budget, Duration)>,
}

impl StallRule<'_> {
    fn patience_now(&self, progress: &Progress) -> Duration {
        match self.contended {
            Some((budget, patience))
                if budget.contended() && !progress.has_all.load(Ordering::Relaxed) =>
            {
                patience
            }
            _ => self.patience,
        }
    }
}

struct Progress {
    /// Whether it is the receiver's turn: to accept the next piece, or to report the outcome. It is not while we wait
    /// for a client.
    owes: AtomicBool,
    /// Whether the receiver has reported that it has all bytes.
    has_all: AtomicBool,
    /// Time of the last progress or change of turn.
    since: Mutex<Instant>,
}

impl Progress {
    fn new() -> Self {
        Self {
            owes: AtomicBool::new(false),
            has_all: AtomicBool::new(false),
            since: Mutex::new(Instant::now()),
        }
    }

    fn turn(&self, of_receiver: bool) {
        self.moved();
        self.owes.store(of_receiver, Ordering::Relaxed);
    }

    fn owes(&self) -> bool {
        self.owes.load(Ordering::Relaxed)
    }

    fn moved(&self) {
        *self.since.lock() = Instant::now();
    }

    fn still_for(&self) -> Duration {
        self.since.lock().elapsed()
    }
}

/// Sends the chunk of `header`, whose bytes come in `queue`, and returns when the other node has stored it durably.
/// Until then, `arrived` is called with the number of bytes that the other node has, as often as it reports them. For a
/// small chunk, there is only the outcome.
///
/// # Errors
/// The refusal of the other node; [`ErrorCode::Indeterminate`] if the connection broke; [`ErrorCode::TimedOut`] if it
/// stalled; [`ErrorCode::Unavailable`] if the queue ended early.
pub async fn send(
    mut channel: Channel,
    header: PutChunkHeader,
    queue: mpsc::Receiver<Batch>,
    rule: StallRule<'_>,
    arrived: impl Fn(u32),
) -> Result<(), RpcError> {
    let progress = Progress::new();
    let length = header.length;
    let (sender, body) = stream::body(FRAMES);
    let exchange = async {
        let receive = async {
            let answers = stream::call(&mut channel, stream::request(PATH, body)).await?;
            receive(answers, length, &progress, arrived).await
        };
        tokio::pin!(receive);
        tokio::select! {
            biased;
            // An outcome before everything is sent is a refusal.
            outcome = &mut receive => return outcome,
            pumped = pump(sender, header, queue, &progress) => match pumped {
                Ok(()) => {}
                Err(Pump::Abandoned) => return Err(RpcError::new(ErrorCode::Unavailable, "the sender gave up")),
                // The answer says why the other side has closed the stream.
                Err(Pump::Closed) => {}
            },
        }
        receive.await
    };
    tokio::select! {
        outcome = exchange => outcome,
        stalled = watch(&progress, &rule) => Err(stalled),
    }
}

enum Pump {
    Abandoned,
    Closed,
}

async fn pump(
    mut sender: Sender,
    header: PutChunkHeader,
    mut queue: mpsc::Receiver<Batch>,
    progress: &Progress,
) -> Result<(), Pump> {
    let length = u64::from(header.length);
    let mut header = Some(header);
    let mut sent = 0;
    while sent < length {
        let batch = queue.recv().await.ok_or(Pump::Abandoned)?;
        sent += batch_bytes(&batch) as u64;
        for piece in batch {
            progress.turn(true);
            sender
                .send::<PutChunkHeader>(header.take().as_ref(), piece)
                .await
                .map_err(|_| Pump::Closed)?;
        }
        progress.turn(false);
    }
    sender.end();
    progress.turn(true);
    Ok(())
}

async fn receive(
    answers: Body,
    length: u32,
    progress: &Progress,
    arrived: impl Fn(u32),
) -> Result<(), RpcError> {
    let mut answers = MessageReader::new(answers);
    while let Some(answer) = stream::read_message::<ReplicateChunkResponse>(&mut answers).await? {
        progress.moved();
        if answer.done {
            return Ok(());
        }
        progress
            .has_all
            .fetch_or(answer.received >= length, Ordering::Relaxed);
        arrived(answer.received);
    }
    Err(RpcError::new(
        ErrorCode::Indeterminate,
        "the other node ended the copy without an outcome",
    ))
}

async fn watch(progress: &Progress, rule: &StallRule<'_>) -> RpcError {
    let mut waited = Duration::ZERO;
    loop {
        sleep(TICK).await;
        if !progress.owes() {
            continue;
        }
        waited += TICK;
        let patience = rule.patience_now(progress);
        if progress.still_for() >= patience {
            return RpcError::new(ErrorCode::TimedOut, format!("no progress for {patience:?}"));
        }
        if waited >= COPY_MAX {
            return RpcError::new(
                ErrorCode::TimedOut,
                format!("it kept this node waiting for {COPY_MAX:?} in all"),
            );
        }
    }
}
