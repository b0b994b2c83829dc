//! Many faults at once, and network partitions. These tests require root for network namespaces and
//! loop mounts.

use std::{
    fs,
    path::Path,
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Sender},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Cluster, Mount,
    chaos::{
        self, ChaosReport, ChaosSettings,
        schedule::{Fault, ScheduledFault},
    },
    files,
    network::{self, Direction},
    wait,
};

/// In 40 s, the schedule of this seed has every kind of fault except corruption of a metadata
/// node's log; that node loses its whole disk instead.
const SEED: u64 = 232_422;
/// The kinds of faults in that schedule that are possible in any cluster state.
const CERTAIN: [&str; 6] = [
    "cut",
    "fill disk",
    "flip bits of chunks",
    "kill all",
    "wipe metadata",
    "wipe storage",
];

#[test]
fn acknowledged_data_survives_a_minute_of_chaos() -> Result<()> {
    let seed = std::env::var("DFS_CHAOS_SEED")
        .ok()
        .map(|seed| seed.parse())
        .transpose()
        .context("DFS_CHAOS_SEED")?;
    let seed = seed.unwrap_or(SEED);
    let report = survive(seed, 40, None)
        .with_context(|| format!("again: scripts/chaos.sh 1 --seed {seed} --rounds 1"))?;
    let lacks = CERTAIN
        .into_iter()
        .find(|kind| seed == SEED && !report.faults.contains_key(*kind));
    ensure!(lacks.is_none(), "there was no fault of the kind {lacks:?}");
    Ok(())
}

/// The metadata node faults that no seed guarantees, and the kinds that are not in [`CERTAIN`].
#[test]
fn histories_stay_linearizable_while_metadata_nodes_are_killed_damaged_paused_and_wiped()
-> Result<()> {
    let others = ["meta-1", "meta-2", "meta-3", "storage-1", "mnt-1"]
        .map(String::from)
        .into();
    let script = [
        (2, Fault::KillAll, 1),
        (7, Fault::FlipLog("meta-2".into()), 1),
        (9, Fault::CutChunks("storage-1".into()), 0),
        (
            10,
            Fault::Cut {
                host: "storage-2".into(),
                way: Direction::Outward,
                others,
            },
            3,
        ),
        (14, Fault::StopLeader, 10),
        (26, Fault::WipeMeta("meta-2".into()), 1),
    ];
    let seconds = Duration::from_secs;
    let strike = |(at, fault, lasts)| ScheduledFault {
        at: seconds(at),
        fault,
        duration: seconds(lasts),
        salt: at,
    };
    survive(SEED, 30, Some(script.map(strike).into())).map(drop)
}

/// Runs one round of `seconds`, in which no guarantee may be violated.
fn survive(seed: u64, seconds: u64, script: Option<Vec<ScheduledFault>>) -> Result<ChaosReport> {
    let report = chaos::run(&ChaosSettings {
        seed,
        rounds: 1,
        round: Duration::from_secs(seconds),
        script,
        verbose: true,
    })?;
    println!("{report}");
    ensure!(report.findings.is_empty(), "promises were broken");
    let (in_trees, small) = report.acknowledged;
    ensure!(
        report.faults.len() > 3 && in_trees > 0 && small > 20,
        "too little happened"
    );
    ensure!(
        report.histories.0 > 5 && report.histories.1 == 0,
        "too little was judged"
    );
    Ok(report)
}

struct PartitionedCluster {
    cluster: Cluster,
    /// On the minority side, together with the initial leader.
    few: Mount,
    many: Mount,
    leader: String,
}

fn sides() -> Result<PartitionedCluster> {
    let mut cluster = Cluster::builder().metas(3).machines(2).faults().start()?;
    let few = cluster.mount_with("attr_timeout=0,timeout=3s")?;
    let many = cluster.mount_with("attr_timeout=0,timeout=3s")?;
    files::write(&many.join("f"), b"old")?;
    ensure!(fs::read(few.join("f"))? == b"old");
    let leader = cluster.leader()?;
    Ok(PartitionedCluster {
        cluster,
        few,
        many,
        leader,
    })
}

/// Reads `f` repeatedly until stopped. Sends the start times of the reads that returned the old
/// content.
fn stale_reads(path: &Path, stop: &AtomicBool, stale: &Sender<Instant>) {
    while !stop.load(Ordering::Relaxed) {
        let now = Instant::now();
        if fs::read(path).is_ok_and(|bytes| bytes == b"old") {
            stale.send(now).expect("the receiver is kept");
        }
    }
}

fn write_until_it_works(path: &Path, bytes: &[u8]) -> Result<()> {
    wait::until("a write on the majority's side", || {
        files::write(path, bytes).is_ok()
    })
}

#[test]
fn partitioned_minority_rejects_writes_and_stale_reads() -> Result<()> {
    let PartitionedCluster {
        mut cluster,
        few,
        many,
        leader,
    } = sides()?;
    let others: Vec<String> = (1..=3)
        .map(|i| format!("meta-{i}"))
        .filter(|name| *name != leader)
        .collect();
    let majority: Vec<&str> = others.iter().map(String::as_str).chain(["mnt-2"]).collect();
    let mut ways = network::cut_links(&leader, &majority, Direction::Both);
    ways.extend(network::cut_links("mnt-1", &majority, Direction::Both));

    let stop = AtomicBool::new(false);
    let path = few.join("f");
    let (stale, begun) = mpsc::channel();
    thread::scope(|scope| -> Result<()> {
        let reader = scope.spawn(|| stale_reads(&path, &stop, &stale));
        let first = begun
            .recv_timeout(wait::TIMEOUT)
            .context("nothing was read before the cut");
        cluster.network()?.cut(&ways)?;
        let written = write_until_it_works(&many.join("f"), b"new");
        let since = Instant::now();
        let rejected = written.and_then(|()| ensure_unavailable(&few));
        stop.store(true, Ordering::Relaxed);
        reader.join().expect("the reader does not panic");
        first?;
        rejected?;
        ensure!(
            begun.try_iter().all(|begun| begun < since),
            "the old content was read after the new one was acknowledged"
        );
        Ok(())
    })?;
    ensure!(fs::read(many.join("f"))? == b"new");

    cluster.network()?.heal()?;
    wait::until("the mount works again", || {
        fs::read(few.join("f")).is_ok_and(|bytes| bytes == b"new")
    })?;
    wait::until("it can write", || {
        files::write(&few.join("g"), b"g").is_ok()
    })?;
    ensure!(fs::read(many.join("g"))? == b"g");
    cluster.wait_alive(3)?;
    cluster.finish([few, many])
}

/// The mount that reaches only the isolated node must fail reads and writes in bounded time.
fn ensure_unavailable(few: &Mount) -> Result<()> {
    let begun = Instant::now();
    let errors = [
        ("read", fs::read(few.join("f")).map(drop)),
        (
            "look for what is not there",
            fs::metadata(few.join("unknown")).map(drop),
        ),
        (
            "list",
            fs::read_dir(few.path())
                .and_then(|dir| dir.collect::<std::io::Result<Vec<_>>>())
                .map(drop),
        ),
        ("write", files::write(&few.join("h"), b"h")),
        ("mkdir", fs::create_dir(few.join("d"))),
        ("remove", fs::remove_file(few.join("f"))),
        ("rename", fs::rename(few.join("f"), few.join("e"))),
    ];
    for (what, result) in errors {
        let error = result.err().with_context(|| format!("{what}: no error"))?;
        ensure!(error.raw_os_error() == Some(libc::EIO), "{what}: {error}");
    }
    ensure!(
        begun.elapsed() < 7 * 4 * Duration::from_secs(6),
        "{:?}",
        begun.elapsed()
    );
    Ok(())
}

#[test]
fn leader_behind_one_way_partition_is_replaced() -> Result<()> {
    for way in [Direction::Inward, Direction::Outward] {
        let PartitionedCluster {
            mut cluster,
            few,
            many,
            leader,
        } = sides()?;
        let everybody = [
            "meta-1",
            "meta-2",
            "meta-3",
            "mnt-1",
            "mnt-2",
            "storage-1",
            "storage-2",
            "storage-3",
        ];
        cluster
            .network()?
            .cut(&network::cut_links(&leader, &everybody, way))?;
        write_until_it_works(&many.join("f"), b"new").with_context(|| format!("{way:?}"))?;
        wait::until("the other mount sees it", || {
            fs::read(few.join("f")).is_ok_and(|bytes| bytes == b"new")
        })?;
        cluster.network()?.heal()?;
        cluster.wait_alive(3)?;
        ensure!(fs::read(few.join("f"))? == b"new" && fs::read(many.join("f"))? == b"new");
        cluster.finish([few, many])?;
    }
    Ok(())
}
