//! Tests of the names and options of a local cluster.

use clap::Parser;

use super::*;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    args: SpecArgs,
}

/// Parses the options of `dev up`.
pub(in crate::cmd::dev) fn up(words: &str) -> SpecArgs {
    let words = std::iter::once("up").chain(words.split_whitespace());
    Line::try_parse_from(words).expect("parses").args
}

pub(in crate::cmd::dev) const QUIET: Output = Output {
    json: false,
    quiet: true,
};

fn spec(words: &str) -> ClusterSpec {
    ClusterSpec::new(&up(words), QUIET).expect("is valid")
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
    assert_eq!(spec("-s 2").replication, 2);
    assert_eq!(spec("-m 3 -s 4").replication, 3);
}

#[test]
fn later_options_must_match_the_cluster() {
    for same in ["", "-m 3 -s 3 --replication 3", "--replication 9"] {
        assert_eq!(spec("-m 3").update(&up(same)), Ok(false), "{same}");
    }
    for other in ["-m 1", "-s 4", "--replication 2"] {
        let error = spec("-m 3").update(&up(other)).expect_err(other);
        assert!(
            error.message.contains("-m 3 -s 3 --replication 3"),
            "{error}"
        );
    }
}

#[test]
fn omitted_options_keep_their_values() {
    let mut spec = spec("--meta-arg --gc-grace=1s --no-console");
    assert_eq!(spec.update(&up("--dead-timeout 50s")), Ok(true));
    assert_eq!(spec.update(&up("--dead-timeout 50s")), Ok(false));
    assert_eq!(spec.update(&up("")), Ok(false));
    let arguments: Vec<_> = spec.meta_options.arguments().collect();
    assert_eq!(arguments, ["--dead-timeout=50s", "--gc-grace=1s"]);
    assert!(!spec.console);
}

#[test]
fn classes_are_assigned_in_turn_and_kept() {
    assert_eq!(spec("").class(1), None);
    let mut spec = spec("--classes ssd,hdd");
    assert_eq!(spec.update(&up("")), Ok(false));
    let classes = [1, 2, 3].map(|number| spec.class(number));
    assert_eq!(classes, ["ssd", "hdd", "ssd"].map(Some));
}

#[test]
fn number_of_metadata_nodes_is_odd_and_small() {
    for count in ["0", "2", "4", "7"] {
        assert!(
            Line::try_parse_from(["up", "-m", count]).is_err(),
            "{count}"
        );
    }
}

#[test]
fn mount_points_are_absolute_and_their_links_are_followed() {
    let dir = tempfile::tempdir().expect("tmp");
    let real = fs::canonicalize(dir.path()).expect("real");
    fs::create_dir(real.join("target")).expect("mkdir");
    std::os::unix::fs::symlink("target", real.join("link")).expect("link");
    for (given, expected) in [
        ("link", "target"),
        ("link/deeper", "target/deeper"),
        ("new/../target", "target"),
    ] {
        let point = mount_point(&real.join(given)).expect("usable");
        assert_eq!(Path::new(&point), real.join(expected));
    }
    assert!(mount_point(Path::new("/")).is_err());
}
