//! Decodes what peers send: chunk streams, protobuf messages with their conversion to domain types,
//! and log commands, which are also applied to a state machine.
//!
//! The first byte of the input selects the decoder, and the second one is its parameter.

#![no_main]

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::LazyLock,
    task::{Context, Poll},
};

use bytes::Bytes;
use dfs_fsm::{
    CommandBatch, MetaState,
    test_support::{MemoryStore, check},
};
use dfs_fuzz::{add_seed, protobuf};
use dfs_proto::{convert, status::RpcError, v1};
use dfs_rpc::stream::{self, ChunkStreamReader, MessageReader, StreamItem};
use dfs_types::{
    Attr, ChunkRef, ErrorCode, SessionId,
    credential::Credential,
    disk_report::{DiskEvent, DiskReport, ScrubCommand},
};
use futures::FutureExt as _;
use http_body::Frame;
use prost::Message;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tonic::{Code, Status, body::Body};

/// A log with every kind of command. Each line ends with a batch in hexadecimal.
const RECORDED_LOG: &str = include_str!("../../../../crates/dfs-fsm/src/tests/recorded.txt");
/// Larger batches of the recorded log are skipped, because they slow down every execution.
const RECORDED_BYTES_MAX: usize = 4096;

/// The state before each batch of the recorded log, with the time of the previous batch.
static STATES: LazyLock<Vec<(MetaState, i64)>> = LazyLock::new(|| {
    let mut states = vec![(MetaState::default(), 0)];
    for bytes in recorded_batches() {
        let batch = CommandBatch::decode(&bytes).expect("the recorded log is current");
        let (mut state, last_ns) = states[states.len() - 1].clone();
        state.advance_clock(last_ns, batch.now_ns);
        state.apply(&batch);
        states.push((state, batch.now_ns));
    }
    states
});

libfuzzer_sys::fuzz_target!(init: add_seeds(), |input: &[u8]| {
    match input {
        [0, state, bytes @ ..] => apply(usize::from(*state), bytes),
        [1, frame_bytes, bytes @ ..] => parse_stream(usize::from(*frame_bytes) + 1, bytes),
        [2, kind, bytes @ ..] => drop(convert_message(*kind, bytes)),
        _ => {}
    }
});

libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    let mut rng = SmallRng::seed_from_u64(seed.into());
    if let [0 | 2, _, message @ ..] = &data[..size]
        && rng.random_bool(0.7)
        && let Some(mutated) = protobuf::mutate(message, &mut rng)
        && 2 + mutated.len() <= size_max
    {
        data[2..][..mutated.len()].copy_from_slice(&mutated);
        return 2 + mutated.len();
    }
    libfuzzer_sys::fuzzer_mutate(data, size, size_max)
});

/// Applies a batch. No field value may cause a panic, break an invariant, or produce a state that
/// cannot be loaded again.
fn apply(state: usize, bytes: &[u8]) {
    let Ok(batch) = CommandBatch::decode(bytes) else {
        return;
    };
    let encoded = batch.clone().encode();
    assert_eq!(CommandBatch::decode(&encoded).expect("round trip"), batch);

    let (before, last_ns) = &STATES[state % STATES.len()];
    let mut state = before.clone();
    std::hint::black_box(state.is_expensive(&batch));
    state.advance_clock(*last_ns, batch.now_ns);
    let results = state.apply(&batch);
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        std::hint::black_box(error.to_string());
    }
    for event in state
        .cluster()
        .events()
        .after(before.cluster().events().last_seq())
    {
        std::hint::black_box(state.cluster().describe_event(event));
    }
    if !results.iter().any(Result::is_ok) {
        return;
    }
    check(&state).expect("the invariants hold");
    // A node stops before it applies a feature version that it does not support.
    if state.cluster().header().feature_version <= dfs_fsm::FEATURE_VERSION_MAX {
        let mut store = MemoryStore::default();
        for (table, key, value) in state.records() {
            store.insert(table, &key, &value);
        }
        MetaState::open(std::sync::Arc::new(store)).expect("the records load");
    }
}

/// The result of parsing a stream must not depend on how it is split into frames.
fn parse_stream(frame_bytes: usize, bytes: &[u8]) {
    let whole = bytes.len().max(1);
    assert_eq!(
        read_chunk_stream::<v1::PutChunkHeader>(bytes, frame_bytes),
        read_chunk_stream(bytes, whole)
    );
    read_chunk_stream::<v1::GetChunkHeader>(bytes, frame_bytes);
    let mut reader = MessageReader::new(body(bytes, frame_bytes));
    while let Ok(Some(_)) = ready(stream::read_message::<v1::PutChunkResponse>(&mut reader)) {}
}

fn read_chunk_stream<H: Message + Default>(
    bytes: &[u8],
    frame_bytes: usize,
) -> (Vec<H>, Vec<u8>, Option<ErrorCode>) {
    let mut reader = ChunkStreamReader::new(body(bytes, frame_bytes));
    let mut headers = Vec::new();
    let mut data = Vec::new();
    loop {
        match ready(reader.next()) {
            Ok(Some(StreamItem::Header(header))) => headers.push(header),
            Ok(Some(StreamItem::Data(piece))) => {
                assert!(!piece.is_empty());
                data.extend_from_slice(&piece);
            }
            end => return (headers, data, end.err().map(|error| error.code)),
        }
    }
}

fn ready<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("all frames are buffered")
}

fn body(bytes: &[u8], frame_bytes: usize) -> Body {
    let frames = bytes.chunks(frame_bytes).map(Bytes::copy_from_slice);
    Body::new(BufferedFrames(frames.collect()))
}

struct BufferedFrames(VecDeque<Bytes>);

impl http_body::Body for BufferedFrames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(self.0.pop_front().map(|bytes| Ok(Frame::data(bytes))))
    }
}

const MESSAGE_KINDS: u8 = 10;

/// Converts the messages that do not occur in log commands.
fn convert_message(kind: u8, bytes: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
    match kind % MESSAGE_KINDS {
        0 => _ = Attr::try_from(v1::Attr::decode(bytes)?)?,
        1 => _ = ChunkRef::try_from(v1::ChunkRef::decode(bytes)?)?,
        2 => _ = convert::layout(v1::Layout::decode(bytes)?)?,
        3 => _ = convert::lock(SessionId(1), &v1::FileLock::decode(bytes)?)?,
        4 => _ = convert::pins(Some(&v1::PinSet::decode(bytes)?))?,
        5 => _ = DiskReport::try_from(v1::DiskReport::decode(bytes)?)?,
        6 => _ = DiskEvent::try_from(v1::DiskEvent::decode(bytes)?)?,
        7 => _ = ScrubCommand::try_from(v1::ScrubCommand::decode(bytes)?)?,
        8 => _ = Credential::try_from(v1::Credential::decode(bytes)?)?,
        _ => {
            let status = Status::with_details(Code::Unknown, "", Bytes::copy_from_slice(bytes));
            drop(RpcError::from(status));
        }
    }
    Ok(())
}

fn recorded_batches() -> impl Iterator<Item = Vec<u8>> {
    RECORDED_LOG
        .lines()
        .map(|line| hex::decode(line.rsplit(' ').next().unwrap_or_default()).expect("hexadecimal"))
        .filter(|bytes| bytes.len() <= RECORDED_BYTES_MAX)
}

fn add_seeds() {
    LazyLock::force(&STATES);
    for (state, batch) in (0..=u8::MAX).zip(recorded_batches()) {
        add_seed(&[&[0, state], &batch[..]].concat());
    }
    let header = v1::GetChunkHeader {
        chunk_length: 4,
        ..Default::default()
    };
    let [first, second] = stream::encode(Some(&header), &Bytes::from_static(b"data"));
    add_seed(&[&[1, 2][..], &first, &second].concat());
    // An id of each length in the first field.
    for kind in 0..MESSAGE_KINDS {
        for length in [0, 16, 32, 40] {
            add_seed(&[&[2, kind, 0x0a, length], &vec![1; length.into()][..]].concat());
        }
    }
}
