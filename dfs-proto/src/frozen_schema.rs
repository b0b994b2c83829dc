//! `frozen_schema.txt` lists the protobuf fields, enum values, RPCs and error codes that have been
//! released. More may be added, but these may not be removed, renamed, renumbered or retyped.
//!
//! `DFS_UPDATE_SCHEMA=1` writes the list again, for a release. No existing line may change then.

use std::{collections::BTreeSet, fs, path::Path};

use dfs_types::ErrorCode;

const SCHEMA: &str = include_str!(concat!(env!("OUT_DIR"), "/schema.txt"));

#[test]
fn released_protocol_is_unchanged() {
    let codes = ErrorCode::ALL
        .iter()
        .map(|&code| format!("error {code:?} = {}", code as u32));
    let current: BTreeSet<String> = SCHEMA.lines().map(str::to_owned).chain(codes).collect();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/frozen_schema.txt");
    if std::env::var_os("DFS_UPDATE_SCHEMA").is_some() {
        let lines = Vec::from_iter(current.iter().map(String::as_str));
        fs::write(&path, lines.join("\n") + "\n").expect("the source can be written");
    }
    let frozen = fs::read_to_string(path).expect("the list exists");
    let changed = Vec::from_iter(frozen.lines().filter(|line| !current.contains(*line)));
    assert!(
        changed.is_empty(),
        "earlier releases depend on these definitions; see docs/compatibility.md: {changed:#?}"
    );
}
