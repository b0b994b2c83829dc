//! Tests of the names, options and command lines of a local cluster.

use clap::{FromArgMatches, Parser};

use super::*;

/// A specification with two metadata and three storage nodes.
pub(in crate::cmd::dev) fn spec() -> ClusterSpec {
    ClusterSpec {
        version: VERSION,
        served: true,
        replication: 3,
        meta_ports: vec![11_001, 11_002],
        storage_ports: vec![12_001, 12_002, 12_003],
        console_port: None,
        disks: 1,
        mount: None,
        options: ProcessOptions::default(),
    }
}

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    up: UpArgs,
}

fn up(words: &str) -> UpArgs {
    let words = std::iter::once("up").chain(words.split_whitespace());
    let matches = <Line as clap::CommandFactory>::command()
        .try_get_matches_from(words)
        .expect("parses");
    Line::from_arg_matches(&matches).expect("fits").up
}

const QUIET: Output = Output {
    json: false,
    quiet: true,
};

fn words(program: &CommandLine) -> String {
    program
        .arguments
        .iter()
        .map(|word| word.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn names_round_trip_and_nothing_else_parses() {
    for name in [
        ProcessName::Meta(1),
        ProcessName::Storage(12),
        ProcessName::Mount,
        ProcessName::Console,
    ] {
        assert_eq!(name.to_string().parse(), Ok(name));
    }
    for bad in [
        "",
        "meta",
        "meta-",
        "meta-0",
        "meta-01",
        "meta-+1",
        "storage-x",
        "mount-1",
        "../x",
    ] {
        assert!(bad.parse::<ProcessName>().is_err(), "{bad}");
    }
}

#[test]
fn replication_is_lowered_to_the_storage_nodes() {
    let (created, _reserved) = ClusterSpec::create(&up("-s 2"), QUIET).expect("made");
    assert_eq!(
        (
            created.replication,
            created.meta_ports.len(),
            created.storage_ports.len()
        ),
        (2, 1, 2)
    );
    assert_eq!(
        ClusterSpec::create(&up("-m 3 -s 4"), QUIET)
            .expect("made")
            .0
            .replication,
        3
    );
}

#[test]
fn later_options_must_match_the_cluster() {
    let dir = Path::new("/d");
    assert_eq!(spec().merge_args(&up(""), dir), Ok(false));
    assert_eq!(
        spec().merge_args(&up("-m 2 -s 3 --replication 3"), dir),
        Ok(false)
    );
    assert_eq!(
        spec().merge_args(&up("-m 2 -s 3 --replication 9"), dir),
        Ok(false),
        "the replication factor is capped at the node count"
    );
    for other in ["-m 1", "-s 4", "--replication 2", "--disks 2"] {
        let error = spec().merge_args(&up(other), dir).expect_err(other);
        assert!(
            error.message.contains("-m 2 -s 3 --replication 3"),
            "{error}"
        );
    }
    let mut changed = spec();
    assert_eq!(changed.merge_args(&up("--dead-timeout 50s"), dir), Ok(true));
    assert_eq!(
        changed.merge_args(&up("--dead-timeout 50s"), dir),
        Ok(false)
    );
    assert_eq!(changed.merge_args(&up(""), dir), Ok(false));
    assert_eq!(
        changed.options.dead.as_deref(),
        Some("50s"),
        "an omitted option keeps its previous value"
    );
}

#[test]
fn invalid_timeouts_are_rejected() {
    for (words, expected_flag) in [
        ("--suspect-timeout 20s --dead-timeout 10s", "--dead-timeout"),
        ("--dead-timeout 10s", "--dead-timeout"),
        ("--heartbeat-interval 6s", "--suspect-timeout"),
        ("--heartbeat-interval 0s", "--heartbeat-interval"),
    ] {
        for error in [
            ClusterSpec::create(&up(words), QUIET).expect_err(words),
            spec()
                .merge_args(&up(words), Path::new("/d"))
                .expect_err(words),
        ] {
            assert_eq!(error.exit, dfs_admin::exit::ExitStatus::Usage, "{words}");
            assert!(error.message.contains(expected_flag), "{words}: {error}");
        }
    }
    for metas in ["-m 2", "-m 4", "-m 7", "-m 9"] {
        let error = ClusterSpec::create(&up(metas), QUIET).expect_err(metas);
        assert!(
            error.hint.is_some_and(|hint| hint.contains("1, 3 or 5")),
            "{metas}"
        );
    }
}

#[test]
fn spec_round_trips_and_corruption_is_reported() {
    let dir = tempfile::tempdir().expect("tmp");
    let file = dir.path().join("cluster.json");
    assert_eq!(ClusterSpec::load(&file), Ok(None));
    spec().save(&file).expect("saved");
    assert_eq!(ClusterSpec::load(&file), Ok(Some(spec())));
    fs::write(&file, "{").expect("write");
    assert!(
        ClusterSpec::load(&file)
            .expect_err("damaged")
            .message
            .contains("cannot parse")
    );
}

#[test]
fn command_lines() {
    let dir = tempfile::tempdir().expect("tmp");
    let layout = ClusterDir::create(dir.path()).expect("home");
    let mut spec = spec();
    spec.mount = Some("/mnt/x".into());
    spec.merge_args(
        &up("--heartbeat-interval 1s --capacity 1G --data-encryption off --certificate-lifetime 1m --meta-arg --raft-heartbeat=50ms --mount-opt ro --mount-opt attr_timeout=1"),
        layout.dir(),
    )
    .expect("agrees");
    let line = |name| words(&spec.program(name, &layout, "/bin/x".into()));
    let meta = line(ProcessName::Meta(2));
    assert!(
        meta.starts_with(
            "--name meta-2 --listen 127.0.0.1:11002 --advertise 127.0.0.1:11002 --credentials /"
        ),
        "{meta}"
    );
    assert!(
        meta.contains("--peers meta-1=127.0.0.1:11001,meta-2=127.0.0.1:11002"),
        "{meta}"
    );
    assert!(
        meta.ends_with(
            "--replication 3 --write-quorum 2 --heartbeat-interval 1s --certificate-lifetime 1m \
             --raft-heartbeat=50ms"
        ),
        "{meta}"
    );
    let storage = line(ProcessName::Storage(3));
    assert!(
        storage
            .contains("--meta 127.0.0.1:11001,127.0.0.1:11002 --capacity 1G --data-encryption off"),
        "{storage}"
    );
    spec.disks = 2;
    let storage = words(&spec.program(ProcessName::Storage(3), &layout, "/bin/x".into()));
    assert!(
        storage.contains("/storage-3/disk-1,/") && storage.contains("/storage-3/disk-2 --meta"),
        "{storage}"
    );
    let line = |name| words(&spec.program(name, &layout, "/bin/x".into()));
    assert_eq!(
        line(ProcessName::Mount),
        format!(
            "--credentials {} 127.0.0.1:11001,127.0.0.1:11002 /mnt/x -o ro,attr_timeout=1 -f \
             --supervise",
            layout.credentials_file("mount").display()
        )
    );
}

#[test]
fn matcher_arguments_are_part_of_command_line() {
    let dir = tempfile::tempdir().expect("tmp");
    let layout = ClusterDir::create(dir.path()).expect("home");
    let mut spec = spec();
    spec.mount = Some("/mnt/x".into());
    spec.console_port = Some(13_001);
    for name in spec.names() {
        let line = spec.program(name, &layout, "/bin/x".into()).arguments;
        let matcher_args = spec.matcher(name, &layout).arguments;
        assert!(
            line.windows(matcher_args.len())
                .any(|window| *window == *matcher_args),
            "{name}"
        );
    }
}

#[test]
fn mount_points_are_absolute_and_their_links_are_followed() {
    let dir = tempfile::tempdir().expect("tmp");
    let real = fs::canonicalize(dir.path()).expect("real");
    fs::create_dir(real.join("target")).expect("mkdir");
    std::os::unix::fs::symlink("target", real.join("link")).expect("link");
    let point = |path: PathBuf| {
        mount_point(&UpArgs {
            mount: Some(path),
            ..up("")
        })
        .expect("usable")
        .map(PathBuf::from)
    };
    assert_eq!(point(real.join("link")), Some(real.join("target")));
    assert_eq!(
        point(real.join("link/deeper")),
        Some(real.join("target/deeper"))
    );
    assert_eq!(point(real.join("new/../target")), Some(real.join("target")));
    assert!(
        mount_point(&UpArgs {
            mount: Some("/".into()),
            ..up("")
        })
        .is_err()
    );
}
