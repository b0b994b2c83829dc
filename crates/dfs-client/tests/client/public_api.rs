//! Keeps clap, prost and tonic out of the public API.
//!
//! Stable Rust has no lint for that, so this test reads the sources. It relies on rustfmt's layout,
//! and on the `unreachable_pub` lint, under which `pub` means exported. It does not see through
//! type aliases or into the types of other crates.

use std::{fs, path::Path};

/// Paths and names through which the sources refer to types of these libraries.
const FORBIDDEN: &[&str] = &[
    "clap",
    "prost",
    "tonic",
    "v1",
    "Op",
    "Channel",
    "Response",
    "Status",
    "Streaming",
];

/// Returns the signatures of public items and fields, the headers of trait implementations, and the
/// bodies of public enums, if they contain a forbidden name.
fn violations(source: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut lines = source.lines().filter(|line| !line.trim().starts_with("//"));
    while let Some(first) = lines.next() {
        let start = first.trim();
        if !start.starts_with("pub ") && !start.starts_with("impl") {
            continue;
        }
        let is_last_line = |line: &str| match start {
            _ if start.starts_with("pub enum ") => line == first.replace(start, "}"),
            _ if start.starts_with("pub use ") => line.ends_with(';'),
            _ => line.ends_with(['{', '}', ';']) || start.ends_with(','),
        };
        let mut item = first.to_owned();
        let mut line = first;
        while !is_last_line(line)
            && let Some(next) = lines.next()
        {
            item += next;
            line = next;
        }
        let mut words = item.split(|c: char| !c.is_alphanumeric() && c != '_');
        if words.any(|word| FORBIDDEN.contains(&word)) {
            found.push(item);
        }
    }
    found
}

fn check_directory(dir: &Path) {
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            check_directory(&path);
        } else if !path.ends_with("snapshot_stream.rs") {
            let found = violations(&fs::read_to_string(&path).expect("a source file"));
            assert!(found.is_empty(), "{}: {found:#?}", path.display());
        }
    }
}

#[test]
fn public_api_has_no_wire_or_command_line_types() {
    for leak in [
        "pub async fn f(\n    a: u8,\n) -> v1::Attr {\n}",
        "pub struct S {\n    pub a: tonic::Code,\n}",
        "pub enum E {\n    A {\n        a: u8,\n    },\n    B(Status),\n}",
        "impl From<v1::Attr> for S {\n}",
    ] {
        assert_eq!(violations(leak).len(), 1, "{leak}");
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    check_directory(&root.join("src"));
    // The SDK does not have the one module that is exempt.
    let modules = fs::read_to_string(root.join("src/lib.rs")).expect("a source file");
    assert!(modules.contains("#[cfg(feature = \"snapshot-stream\")]\npub mod snapshot_stream;"));
    let manifest = fs::read_to_string(root.join("Cargo.toml")).expect("the manifest");
    assert!(!manifest.contains("clap"));
}
