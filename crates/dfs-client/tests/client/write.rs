//! Writes and commits: merging, staging, failures and memory use.

use std::{collections::BTreeMap, time::Duration};

use dfs_client::{
    AppendEnd, Client, CommitMode, CreateOutcome, Error, NewFile, Options, Seek, XattrMode,
};
use dfs_fsm::Command;
use dfs_proto::v1::{self, log_administer::Action};
use dfs_test_wait::wait_until;
use dfs_types::{ErrorCode, InodeId, SetAttr};
use tokio::time::{sleep, timeout};

use crate::{
    ALWAYS, CHUNK, Cluster, ROOT, SHORT_DEADLINE, commit, content, create, pattern,
    proxy::{Fault, REPLICATE_BATCH},
    put, read_all,
};

#[tokio::test]
async fn small_file_costs_three_requests() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    put(&dfs, "leases inode numbers", b"").await;
    let mutations = cluster.meta().calls("Mutate");
    for number in 0..20 {
        put(&dfs, &format!("f{number}"), &[7; 4096]).await;
    }
    let calls = |method| cluster.meta().calls(method);
    assert_eq!(
        (
            calls("ReserveName"),
            cluster.puts(),
            calls("Mutate") - mutations
        ),
        (21, 20, 20)
    );
    assert_eq!((calls("Abandon"), calls("GetLayout")), (0, 0));
    assert!(calls("AllocateChunks") <= 5);
    assert_eq!(dfs.memory_usage().1, 4096);
}

/// Checks that no commit succeeds while `fault` hits every request of `method`.
async fn assert_no_commit_with(method: &'static str, fault: Fault) {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect_impatient().await;
    let file = create(&dfs, "f").await;
    file.write_at(0, &pattern(4096, 1)).await.expect("written");
    cluster.inject_storage(method, fault);
    let committed = file.commit(CommitMode::Foreground).await;
    let error = format!("{:?}", committed.expect_err("only one replica is genuine"));
    assert!(error.contains("valid acknowledgement"), "{error}");
}

#[tokio::test]
async fn primary_cannot_invent_replicas() {
    assert_no_commit_with("PutChunk", Fault::InventReplicas).await;
}

#[tokio::test]
async fn primary_cannot_alter_replicas() {
    assert_no_commit_with(REPLICATE_BATCH, Fault::AlterReplicas).await;
}

#[tokio::test]
async fn own_commits_update_the_layout_without_a_request() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let mut data = pattern(3 * CHUNK + 1, 1);
    let file = put(&dfs, "f", &data).await;
    assert_eq!(cluster.puts(), 4);
    for offset in [2 * CHUNK, 10, CHUNK - 2] {
        file.write_at(offset as u64, b"new!")
            .await
            .expect("written");
        data[offset..offset + 4].copy_from_slice(b"new!");
    }
    assert!(!commit(&file).await.intervened);
    assert_eq!(cluster.puts(), 5, "scattered writes share one chunk");
    assert!(cluster.fetched_ranges().is_empty(), "writes read nothing");
    assert!(read_all(&file).await == data);
    assert_eq!(cluster.meta().calls("GetLayout"), 0);
    assert!(content(&dfs, file.ino()).await == data);
}

#[tokio::test]
async fn first_commit_keeps_the_observed_attributes() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let file = create(&dfs, "f").await;
    file.write_at(1 << 50, b"far").await.expect("written");
    file.setxattr(b"user.a", b"1", XattrMode::Create)
        .await
        .expect("set");
    let seen = file
        .set_attr(SetAttr {
            mode: Some(0o640),
            ..SetAttr::default()
        })
        .expect("set");
    assert_eq!(
        dfs.lookup(ROOT, b"f").await.expect_err("private").code(),
        ErrorCode::NotFound
    );
    let outcome = commit(&file).await;
    let expected = dfs_types::Attr {
        generation: outcome.attr.generation,
        data_version: 1,
        ..seen
    };
    assert_eq!(outcome.attr, expected);
    assert_eq!(outcome.parent.expect("a name was added").ino, ROOT);
    assert_eq!(file.getxattr(b"user.a").await.expect("committed"), b"1");
    assert_eq!(
        file.seek(0, Seek::Data).await.expect("seeks"),
        Some(1 << 50)
    );
    let error = file
        .write_at(i64::MAX as u64, b"x")
        .await
        .expect_err("too large");
    assert_eq!(error.code(), ErrorCode::TooLarge);
}

#[tokio::test]
async fn concurrent_creators_share_an_inode_and_their_appends_merge() {
    let cluster = Cluster::start(1, 3).await;
    let [one, two] = [cluster.connect().await, cluster.connect().await];
    let first = create(&one, "log").await;
    let exclusive = NewFile {
        exclusive: true,
        ..NewFile::default()
    };
    let error = two
        .create_file(ROOT, b"log", exclusive)
        .await
        .expect_err("reserved");
    assert_eq!(error.code(), ErrorCode::AlreadyExists);
    let outcome = two
        .create_file(ROOT, b"log", NewFile::default())
        .await
        .expect("joins");
    let CreateOutcome::Joined(second) = outcome else {
        panic!("{outcome:?}")
    };
    first
        .append(b"one\n", AppendEnd::Complete)
        .await
        .expect("appended");
    second
        .append(b"two\n", AppendEnd::Complete)
        .await
        .expect("appended");
    assert!(!commit(&second).await.intervened);
    assert!(commit(&first).await.intervened);
    assert_eq!(read_all(&first).await, b"two\none\n");
    assert_eq!(read_all(&second).await, b"two\n");
    assert!(second.refresh().await.expect("refreshed"));
    assert_eq!(read_all(&second).await, b"two\none\n");
}

#[tokio::test]
async fn periodic_commit_does_not_divide_a_continued_append() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let file = put(&dfs, "log", b"").await;
    file.append(b"first ", AppendEnd::MayContinue)
        .await
        .expect("appended");
    let (outcome, appended) = tokio::join!(
        biased;
        file.commit(CommitMode::Periodic),
        file.append(b"half", AppendEnd::Complete)
    );
    appended.expect("appended");
    assert_eq!(outcome.expect("committed").attr.size, 10);
    file.append(b"!", AppendEnd::MayContinue)
        .await
        .expect("appended");
    assert_eq!(
        file.commit(CommitMode::Periodic)
            .await
            .expect("committed")
            .attr
            .size,
        11
    );
}

#[tokio::test]
async fn reads_and_writes_continue_while_a_commit_is_unresolved() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let file = put(&dfs, "f", b"abc").await;
    file.append(b"def", AppendEnd::Complete)
        .await
        .expect("appended");
    cluster.meta().inject("Mutate", Fault::HoldResponse, 1);
    let meanwhile = async {
        let size =
            || cluster.state(|state| state.namespace().getattr(file.ino()).expect("exists").size);
        wait_until("the commit is applied", || size() == 6).await;
        file.write_at(0, b"A").await.expect("written");
        file.append(b"g", AppendEnd::Complete)
            .await
            .expect("appended");
        // The response includes the commit, so it must not be installed below that commit.
        assert!(
            timeout(Duration::from_millis(300), file.refresh())
                .await
                .is_err()
        );
        assert_eq!(read_all(&file).await, b"Abcdefg");
        cluster.heal();
    };
    let (outcome, ()) = tokio::join!(commit(&file), meanwhile);
    assert!(!outcome.intervened && file.is_dirty());
    assert_eq!(content(&dfs, file.ino()).await, b"abcdef");
    commit(&file).await;
    assert_eq!(content(&dfs, file.ino()).await, b"Abcdefg");
}

#[tokio::test]
async fn huge_commit_is_staged_and_applied_atomically() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let mut data = pattern(40_000, 2);
    let file = put(&dfs, "f", &data).await;
    for replaces in [false, true] {
        if replaces {
            file.replace_content().await.expect("replaced");
            data = vec![0; 35_997];
        }
        for offset in (0..36_000).step_by(4) {
            file.write_at(offset as u64, b"x").await.expect("written");
            data[offset] = b'x';
        }
        file.append(b"end", AppendEnd::Complete)
            .await
            .expect("appended");
        data.extend_from_slice(b"end");
        let mutations = cluster.meta().calls("Mutate");
        let version = file.attr().data_version;
        assert_eq!(commit(&file).await.attr.data_version, version + 1);
        assert!(cluster.meta().calls("Mutate") >= mutations + 2);
        assert!(read_all(&file).await == data);
    }
}

#[tokio::test]
async fn staged_chunks_outlive_a_commit_that_is_given_up() {
    let flags = [("--gc-grace", "1s"), ("--session-lease", "6s")];
    let cluster = Cluster::with_flags(1, 3, &flags).await;
    let dfs = cluster.connect().await;
    dfs.enable_salvage();
    let root = dfs.getattr(ROOT).await.expect("exists");
    let witness = dfs.create_unnamed(&root, NewFile::default()).await;
    let witness = witness.expect("created");
    witness.write_at(0, b"x").await.expect("written");
    let witness_ino = commit(&witness).await.attr.ino;
    let exists = |ino| cluster.state(|state| state.namespace().getattr(ino).is_ok());

    let file = create(&dfs, "f").await;
    let data = b"\0x".repeat(20_000);
    for offset in (1..data.len()).step_by(2) {
        file.write_at(offset as u64, b"x").await.expect("written");
    }
    let give_up = async {
        // The staging inode has the next number, and gets its first chunks in the second step.
        let staging = InodeId(file.ino().0 + 1);
        let staged = || cluster.state(|state| state.namespace().getattr(staging));
        while !staged().is_ok_and(|attr| attr.size > 0) {
            sleep(Duration::from_millis(1)).await;
        }
        for method in ["GetChunk", "ReadBlocks"] {
            cluster.inject_storage(method, Fault::HoldRequest);
        }
        file.salvage_writes();
    };
    let (committed, ()) = tokio::join!(file.commit(CommitMode::Background), give_up);
    committed.expect_err("was given up");
    // Garbage collection would reach the staging inode no later than this one.
    drop(witness);
    wait_until("the witness is collected", || !exists(witness_ino)).await;
    assert!(exists(InodeId(file.ino().0 + 1)));

    cluster.heal();
    dfs.wait_for_salvage().await.expect("saved");
    let entry = cluster.state(|state| state.namespace().trash_by_age().next());
    let (_, entry) = entry.expect("is in the trash");
    assert!(content(&dfs, entry).await == data);
}

#[tokio::test]
async fn batch_is_one_request_and_files_fail_independently() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let exclusive = NewFile {
        exclusive: true,
        ..NewFile::default()
    };
    let outcome = dfs
        .create_file(ROOT, b"lost", exclusive)
        .await
        .expect("created");
    let CreateOutcome::Created(loser) = outcome else {
        panic!("{outcome:?}")
    };
    put(&dfs, "winner", b"w").await;
    dfs.rename(ROOT, b"winner", ROOT, b"lost", Default::default())
        .await
        .expect("renamed");
    let mut files = vec![loser];
    for number in 0..100 {
        files.push(create(&dfs, &format!("f{number}")).await);
        files[number + 1]
            .write_at(0, &[number as u8])
            .await
            .expect("written");
    }
    files.push(files[1].clone());
    let mutations = cluster.meta().calls("Mutate");
    let results = dfs.commit_files(&files, CommitMode::Foreground).await;
    assert_eq!(cluster.meta().calls("Mutate"), mutations + 1);
    assert_eq!(
        results[0].as_ref().expect_err("lost").code(),
        ErrorCode::AlreadyExists
    );
    for (file, result) in files.iter().zip(results).skip(1) {
        assert_eq!(result.expect("committed").attr.ino, file.ino());
    }
}

#[tokio::test]
async fn dropped_file_releases_its_name_and_chunks() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let dir = dfs
        .mkdir(ROOT, b"d", 0o755, 0, 0)
        .await
        .expect("created")
        .attr
        .ino;
    drop(
        dfs.create_file(dir, b"f", NewFile::default())
            .await
            .expect("created"),
    );
    dfs.rmdir(ROOT, b"d")
        .await
        .expect("the reservation has ended");

    let file = create(&dfs, "f").await;
    file.write_at(0, &pattern(2 * CHUNK, 3))
        .await
        .expect("written");
    wait_until("the chunks are stored", || cluster.replica_count() == 6).await;
    drop(file);
    dfs.mkdir(ROOT, b"f", 0o755, 0, 0)
        .await
        .expect("the reservation has ended");
    wait_until("the chunks are deleted", || cluster.replica_count() == 0).await;
}

#[tokio::test]
async fn overwritten_chunks_are_deleted_before_the_first_commit() {
    let flags = [("--gc-grace", "1s"), ("--session-lease", "6s")];
    let cluster = Cluster::with_flags(1, 3, &flags).await;
    let dfs = cluster.connect().await;
    let file = create(&dfs, "scratch").await;
    let mut data = Vec::new();
    for round in 0..5 {
        data = pattern(2 * CHUNK, round);
        file.write_at(0, &data).await.expect("written");
    }
    wait_until("only the last two chunks are left", || {
        cluster.puts() >= 10 && cluster.replica_count() == 6
    })
    .await;
    file.truncate(1).await.expect("truncated");
    wait_until("one chunk is left", || cluster.replica_count() == 3).await;
    assert!(!file.is_created());
    commit(&file).await;
    assert_eq!(content(&dfs, file.ino()).await, data[..1]);
}

#[tokio::test]
async fn uncreated_file_can_be_named_and_trashed() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    put(&dfs, "taken", b"").await;
    let file = dfs
        .create_unnamed(
            &dfs.getattr(ROOT).await.expect("exists"),
            NewFile::default(),
        )
        .await
        .expect("created");
    file.write_at(0, b"data").await.expect("written");
    let error = file.set_name(ROOT, b"taken").await.expect_err("exists");
    assert_eq!(error.code(), ErrorCode::AlreadyExists);
    assert!(file.set_name(ROOT, b"a").await.expect("named"));
    assert!(file.set_name(ROOT, b"b").await.expect("renamed"));
    let trashed = create(&dfs, "a").await;
    commit(&file).await;
    assert_eq!(dfs.lookup(ROOT, b"b").await.expect("found").size, 4);
    assert!(!file.drop_name().await.expect("no effect"));

    trashed.write_at(0, b"partial").await.expect("written");
    assert!(trashed.send_to_trash().await.expect("trashed"));
    assert_eq!(commit(&trashed).await.attr.nlink, 0);
    let restored = dfs
        .restore_from_trash(
            trashed.ino(),
            ROOT,
            b"a",
            dfs_client::RestoreDestination::FormerPath,
        )
        .await;
    assert_eq!(restored.expect("restored").size, 7);
}

#[tokio::test]
async fn concurrent_small_uploads_share_one_placement_and_one_request() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let mut files = Vec::new();
    for number in 0..256 {
        let file = create(&dfs, &format!("f{number}")).await;
        let data = pattern(4096, number);
        file.write_at(0, &data).await.expect("written");
        files.push(file);
    }
    // One commit uploads only 64 files at a time.
    let commits = files
        .chunks(64)
        .map(|files| dfs.commit_files(files, CommitMode::Foreground));
    // Otherwise the task would yield before all files have taken their locks.
    let commits = tokio::task::unconstrained(futures::future::join_all(commits));
    for result in commits.await.into_iter().flatten() {
        result.expect("committed");
    }
    let batches = cluster.storage.iter().map(|node| node.calls("PutBatch"));
    let allocations = cluster.meta().calls("AllocateChunks");
    assert_eq!((cluster.puts(), batches.sum(), allocations), (256, 1, 1));
    let reader = cluster.connect().await;
    for (file, number) in files.iter().zip(0..) {
        assert!(content(&reader, file.ino()).await == pattern(4096, number));
    }
}

#[tokio::test]
async fn small_upload_is_streamed_if_framed_connections_are_refused() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    cluster.inject_storage("PutChunk", Fault::RefuseFramed);
    let file = put(&dfs, "f", b"data").await;
    assert_eq!((cluster.puts(), dfs.avoided_nodes()), (2, 0));
    assert_eq!(content(&dfs, file.ino()).await, b"data");
}

/// Makes each node refuse its first upload, and answer `QueueUpload` with `fault`.
fn overload(cluster: &Cluster, fault: Fault) {
    for node in &cluster.storage {
        node.inject("PutChunk", Fault::Reject(ErrorCode::Overloaded), 1);
    }
    cluster.inject_storage("QueueUpload", fault);
}

fn queued_uploads(cluster: &Cluster) -> usize {
    let calls = cluster.storage.iter().map(|node| node.calls("QueueUpload"));
    calls.sum()
}

#[tokio::test]
async fn commit_waits_beyond_its_deadline_in_a_queue_that_advances() {
    let cluster = Cluster::start(1, 3).await;
    let patient = cluster.connect().await;
    let ino = put(&patient, "f", b"old").await.ino();
    let dfs = cluster.connect_impatient().await;
    let file = dfs.open_file(ino).await.expect("opens");
    assert_eq!(queued_uploads(&cluster), 0, "the nodes are idle");
    overload(&cluster, Fault::Queue(SHORT_DEADLINE * 5 / 2));
    file.write_at(0, b"new").await.expect("written");
    commit(&file).await;
    assert_eq!((queued_uploads(&cluster), dfs.avoided_nodes()), (1, 0));
    assert_eq!(content(&patient, ino).await, b"new");
}

#[tokio::test]
async fn commit_times_out_in_a_queue_that_is_stuck() {
    let cluster = Cluster::start(1, 3).await;
    let patient = cluster.connect().await;
    let ino = put(&patient, "f", b"old").await.ino();
    let dfs = cluster.connect_impatient().await;
    let file = dfs.open_file(ino).await.expect("opens");
    overload(&cluster, Fault::HoldRequest);
    file.write_at(0, b"new").await.expect("written");
    let error = file.commit(CommitMode::Foreground).await;
    let error = error.expect_err("stuck");
    assert!(matches!(error, Error::Stalled { .. }), "{error}");
}

#[tokio::test]
async fn commit_times_out_if_its_upload_fails_after_every_turn() {
    let cluster = Cluster::start(1, 3).await;
    let patient = cluster.connect().await;
    let ino = put(&patient, "f", b"old").await.ino();
    let dfs = cluster.connect_impatient().await;
    let file = dfs.open_file(ino).await.expect("opens");
    overload(&cluster, Fault::Queue(Duration::ZERO));
    cluster.inject_storage("PutChunk", Fault::Reject(ErrorCode::Io));
    file.write_at(0, b"new").await.expect("written");
    let error = file.commit(CommitMode::Foreground).await;
    let error = error.expect_err("never stored");
    assert!(matches!(error, Error::Stalled { .. }), "{error}");
}

#[tokio::test]
async fn refused_upload_is_retried_on_a_node_without_a_queue() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    overload(&cluster, Fault::Reject(ErrorCode::Incompatible));
    let file = put(&dfs, "f", b"data").await;
    assert_eq!(queued_uploads(&cluster), 1);
    assert_eq!(content(&dfs, file.ino()).await, b"data");
}

#[tokio::test]
async fn failed_primary_is_retried_with_a_new_chunk_id() {
    for fault in [Fault::LoseResponse, Fault::Reject(ErrorCode::Io)] {
        let cluster = Cluster::start(1, 4).await;
        let dfs = cluster.connect().await;
        // The chunks may all travel in one batch, and any node may be its primary.
        for node in &cluster.storage {
            node.inject("PutChunk", fault, 1);
        }
        let data = pattern(30 * CHUNK, 4);
        let file = put(&dfs, "f", &data).await;
        assert!(content(&dfs, file.ino()).await == data);
        let requests = cluster
            .storage
            .iter()
            .flat_map(|node| node.requests("PutChunk"));
        let ids: std::collections::BTreeSet<_> = requests
            .map(|put: v1::PutChunkRequest| put.header.expect("comes first").chunk_id)
            .collect();
        assert!(ids.len() > 30, "no chunk was retried");
        assert_eq!(ids.len(), cluster.puts(), "a chunk id was used twice");
    }
}

#[tokio::test]
async fn commit_outlasts_an_outage_after_its_caller_has_timed_out() {
    let cluster = Cluster::start(1, 3).await;
    let patient = cluster.connect().await;
    let ino = put(&patient, "f", b"old").await.ino();
    let dfs = cluster.connect_impatient().await;
    let file = dfs.open_file(ino).await.expect("opens");
    for (method, data) in [("PutChunk", b"one"), ("Mutate", b"two")] {
        cluster.inject_storage(method, Fault::Reject(ErrorCode::Unavailable));
        cluster.meta().inject(method, Fault::LoseResponse, ALWAYS);
        file.append(data, AppendEnd::Complete)
            .await
            .expect("appended");
        let error = file
            .commit(CommitMode::Foreground)
            .await
            .expect_err("unavailable");
        assert!(matches!(error, Error::Stalled { .. }), "{error}");
        sleep(SHORT_DEADLINE).await;
        assert!(file.failure().is_none() && file.is_dirty());
        cluster.heal();
        wait_until("the commit finishes", || !file.is_dirty()).await;
    }
    assert_eq!(content(&patient, ino).await, b"oldonetwo");
}

#[tokio::test]
async fn discard_gives_up_a_stalled_commit() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let file = put(&dfs, "f", b"old").await;
    cluster
        .meta()
        .inject("Mutate", Fault::Reject(ErrorCode::Unavailable), ALWAYS);
    let mutations = cluster.meta().calls("Mutate");
    file.write_at(0, b"new").await.expect("written");
    let discard = async {
        wait_until("the commit is sent", || {
            cluster.meta().calls("Mutate") > mutations
        })
        .await;
        file.discard();
    };
    let (result, ()) = tokio::join!(file.commit(CommitMode::Background), discard);
    assert!(
        matches!(result, Err(Error::ChangesDiscarded { .. })),
        "{result:?}"
    );
    assert_eq!(read_all(&file).await, b"old");
}

#[tokio::test]
async fn commit_stores_a_chunk_again_after_the_removal_of_its_nodes() {
    // With a smaller quorum, the two nodes that are removed may be the only ones that have
    // acknowledged.
    let mut cluster = Cluster::with_flags(1, 3, &[("--write-quorum", "3")]).await;
    let dfs = cluster.connect().await;
    let file = create(&dfs, "f").await;
    let data = pattern(CHUNK + 1, 5);
    file.write_at(0, &data).await.expect("buffered");
    wait_until("the first chunk is stored", || cluster.replica_count() == 3).await;
    let nodes: Vec<_> = cluster.state(|state| {
        let nodes = state.cluster().nodes().iter();
        nodes.map(|node| (node.name.clone(), node.id)).collect()
    });
    for (index, (_, node)) in BTreeMap::from_iter(nodes).into_iter().enumerate().take(2) {
        cluster.nodes.add_storage().await;
        cluster.nodes.stop_storage(index).await;
        let removal = v1::LogAdminister::new(node, Action::ForceRemove);
        let raft = cluster.nodes.raft(0);
        let removed = raft.propose(Command::Administer(removal)).await;
        removed.expect("proposed").expect("applied");
    }
    commit(&file).await;
    assert_eq!(content(&cluster.connect().await, file.ino()).await, data);
}

#[tokio::test]
async fn full_cluster_fails_the_file_until_it_is_discarded() {
    let cluster = Cluster::start(1, 3).await;
    let ino = put(&cluster.connect().await, "f", b"old").await.ino();
    let dfs = Client::connect(Options {
        hard: true,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let file = dfs.open_file(ino).await.expect("opens");
    cluster
        .meta()
        .inject("AllocateChunks", Fault::Reject(ErrorCode::NoSpace), ALWAYS);
    file.write_at(0, &pattern(CHUNK + 1, 5))
        .await
        .expect("buffered");
    wait_until("the upload fails", || file.failure().is_some()).await;
    let error = file
        .commit(CommitMode::Foreground)
        .await
        .expect_err("failed");
    assert_eq!(
        (error.code(), file.size(), dfs.memory_usage().0),
        (ErrorCode::NoSpace, 3, 0)
    );
    assert!(file.write_at(0, b"x").await.is_err());
    cluster.heal();
    file.discard();
    file.write_at(0, b"b").await.expect("written");
    commit(&file).await;
    assert_eq!(content(&dfs, ino).await, b"bld");
}

#[tokio::test]
async fn memory_does_not_grow_with_open_files() {
    let cluster = Cluster::start(1, 3).await;
    let memory = 1 << 20;
    let dfs = Client::connect(Options {
        memory_bytes: memory,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let data = pattern(CHUNK / 2, 6);
    let mut files = Vec::new();
    for number in 0..100 {
        files.push(create(&dfs, &format!("f{number}")).await);
    }
    // Writers wait while the storage nodes hang.
    cluster.inject_storage("PutChunk", Fault::HoldRequest);
    let writes = futures::future::try_join_all(files.iter().map(|file| file.write_at(0, &data)));
    let mut writes = std::pin::pin!(writes);
    assert!(
        timeout(Duration::from_millis(300), &mut writes)
            .await
            .is_err()
    );
    cluster.heal();
    writes.await.expect("written");
    assert!(dfs.memory_usage().1 <= memory, "{:?}", dfs.memory_usage());
    assert!(
        read_all(&files[0]).await == data,
        "uploaded data is readable before the commit"
    );
    for result in dfs.commit_files(&files, CommitMode::Foreground).await {
        assert_eq!(result.expect("committed").attr.size, data.len() as u64);
    }
}

#[tokio::test]
async fn write_that_reaches_appended_data_commits_it_first() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let file = put(&dfs, "f", b"abc").await;
    file.append(b"def", AppendEnd::Complete)
        .await
        .expect("appended");
    file.write_at(1, b"BC").await.expect("written");
    assert_eq!(content(&dfs, file.ino()).await, b"abc");
    file.write_at(3, b"D").await.expect("written");
    assert_eq!(content(&dfs, file.ino()).await, b"aBCdef");
    assert_eq!(read_all(&file).await, b"aBCDef");
}

#[tokio::test]
async fn staged_clone_is_protected_until_its_client_ends() {
    let cluster =
        Cluster::with_flags(1, 3, &[("--gc-grace", "1s"), ("--session-lease", "6s")]).await;
    let dfs = cluster.connect().await;
    let source = put(&dfs, "source", b"shared").await;
    let target = put(&dfs, "target", b"").await;
    assert_eq!(
        target.copy_from(&source, 1, 0, 100).await.expect("cloned"),
        Some(5)
    );
    source.truncate(0).await.expect("truncated");
    commit(&source).await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(read_all(&target).await, b"hared");
    dfs.close().await;
    wait_until("the staging inode is released", || {
        cluster.replica_count() == 0
    })
    .await;
    assert_eq!(content(&cluster.connect().await, target.ino()).await, b"");
}
