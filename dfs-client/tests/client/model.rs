//! Model test: any sequence of writes, truncations, commits and reads behaves like a `Vec<u8>`.

use proptest::prelude::*;

use dfs_client::NewFile;
use dfs_common::{InodeId, SetAttr};

use crate::{CHUNK, Cluster, pattern, write::content};

#[derive(Clone, Debug)]
enum Step {
    Write {
        at: u64,
        len: usize,
    },
    Append {
        len: usize,
    },
    Truncate {
        size: u64,
    },
    Read {
        at: u64,
        len: usize,
    },
    /// Shares whole chunks of a committed file.
    Share {
        from: u64,
        at: u64,
        len: u64,
    },
    Zero {
        at: u64,
        len: u64,
    },
    Commit,
    CommitAndFinish,
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    let reach = 6 * u64::from(CHUNK);
    prop_oneof![
        4 => (0..reach, 1usize..100_000).prop_map(|(at, len)| Step::Write { at, len }),
        4 => (1usize..40_000).prop_map(|len| Step::Append { len }),
        2 => (0..6u64).prop_map(|n| Step::Write { at: n * u64::from(CHUNK), len: CHUNK as usize }),
        2 => prop_oneof![(0..reach), (0..6u64).prop_map(|n| n * u64::from(CHUNK))].prop_map(|size| Step::Truncate { size }),
        4 => (0..reach, 0usize..200_000).prop_map(|(at, len)| Step::Read { at, len }),
        2 => (0..5u64, 0..6u64, 1..5 * u64::from(CHUNK)).prop_map(|(from, at, len)| Step::Share {
            from: from * u64::from(CHUNK),
            at: at * u64::from(CHUNK),
            len,
        }),
        2 => (0..reach, 1..3 * u64::from(CHUNK)).prop_map(|(at, len)| Step::Zero { at, len }),
        1 => Just(Step::Commit),
        1 => Just(Step::CommitAndFinish),
        1 => Just(Step::Reopen),
    ]
}

async fn run(steps: Vec<Step>) -> Result<(), TestCaseError> {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let created = dfs
        .create(InodeId::ROOT, b"f", NewFile::default())
        .await
        .expect("created");
    let mut writer = dfs.open_new_writer(&created).await.expect("opens");
    let mut model: Vec<u8> = Vec::new();
    let source_data = pattern(4 * CHUNK as usize + 777, 4711);
    let source = dfs
        .create(InodeId::ROOT, b"lender", NewFile::default())
        .await
        .expect("created");
    let source_writer = dfs.open_new_writer(&source).await.expect("opens");
    source_writer
        .write_at(0, &source_data)
        .await
        .expect("written");
    source_writer
        .commit_and_finish(SetAttr::default())
        .await
        .expect("committed");
    let source = dfs.open_reader(source.attr.ino).await.expect("opens");
    for (number, step) in steps.into_iter().enumerate() {
        match step {
            Step::Write { at, len } => {
                let data = pattern(len, number as u64);
                writer.write_at(at, &data).await.expect("written");
                let at = usize::try_from(at).expect("small");
                model.resize(model.len().max(at + len), 0);
                model[at..at + len].copy_from_slice(&data);
            }
            Step::Append { len } => {
                let data = pattern(len, number as u64);
                writer
                    .write_at(model.len() as u64, &data)
                    .await
                    .expect("written");
                model.extend_from_slice(&data);
            }
            Step::Truncate { size } => {
                writer.truncate(size).await.expect("truncated");
                model.resize(usize::try_from(size).expect("small"), 0);
            }
            Step::Read { at, len } => {
                let got = writer.read_at(at, len).await.expect("reads").concat();
                let start = usize::try_from(at).expect("small").min(model.len());
                let end = (start + len).min(model.len());
                prop_assert!(
                    got == model[start..end],
                    "read {len} at {at} in step {number}"
                );
            }
            Step::Share { from, at, len } => {
                let shared = writer
                    .share_from(&source, from, at, len)
                    .await
                    .expect("shared");
                let from = usize::try_from(from).expect("small");
                let at = usize::try_from(at).expect("small");
                let shared = usize::try_from(shared).expect("small");
                let wanted = usize::try_from(len)
                    .expect("small")
                    .min(source_data.len().saturating_sub(from));
                let is_whole =
                    wanted == source_data.len().saturating_sub(from) && at + wanted >= model.len();
                prop_assert_eq!(
                    shared,
                    if is_whole {
                        wanted
                    } else {
                        wanted - wanted % CHUNK as usize
                    }
                );
                if shared > 0 {
                    model.resize(model.len().max(at + shared), 0);
                    model[at..at + shared].copy_from_slice(&source_data[from..from + shared]);
                }
            }
            Step::Zero { at, len } => {
                writer.zero_range(at, len).await.expect("zeroed");
                let start = usize::try_from(at).expect("small").min(model.len());
                let end = usize::try_from(at + len).expect("small").min(model.len());
                model[start..end].fill(0);
            }
            Step::Commit | Step::CommitAndFinish => {
                let attr = match step {
                    Step::Commit => writer.commit(SetAttr::default()).await,
                    _ => writer.commit_and_finish(SetAttr::default()).await,
                };
                prop_assert_eq!(attr.expect("committed").size, model.len() as u64);
                prop_assert!(
                    content(&dfs, writer.ino()).await == model,
                    "committed in step {number}"
                );
            }
            Step::Reopen => {
                writer.commit(SetAttr::default()).await.expect("committed");
                writer = dfs
                    .open_writer(created.attr.ino, false)
                    .await
                    .expect("opens");
            }
        }
        prop_assert_eq!(writer.size(), model.len() as u64);
    }
    writer.commit(SetAttr::default()).await.expect("committed");
    prop_assert!(
        content(&dfs, writer.ino()).await == model,
        "the final content differs from the model"
    );
    dfs.close().await;
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn writer_matches_vec_model(steps in proptest::collection::vec(step(), 1..30)) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("runtime");
        runtime.block_on(run(steps))?;
    }
}
