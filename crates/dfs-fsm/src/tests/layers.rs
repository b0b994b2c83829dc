//! The layers that the crate documentation lists.

use std::{fs, path::Path};

/// The top-level modules, from the bottom up.
const LAYERS: &[&str] = &[
    "kv",
    "limits",
    "records",
    "error",
    "invalidation",
    "command",
    "components",
    "core_state",
    "query",
    "update",
    "operations",
    "apply",
    "view",
    "state",
    "test_support",
];

/// The first segments of the paths in the `use crate::` declaration of a file.
fn imported_modules(source: &str) -> Vec<String> {
    let Some((_, rest)) = source.split_once("\nuse crate::") else {
        return Vec::new();
    };
    let (tree, _) = rest.split_once(';').expect("the declaration ends");
    let mut depth = -i32::from(tree.starts_with('{'));
    let mut outermost = String::new();
    for c in tree.chars() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ if depth == 0 => outermost.push(c),
            _ => {}
        }
    }
    let paths = outermost
        .split(',')
        .filter_map(|path| path.trim().split("::").next());
    paths
        .filter(|module| !module.is_empty())
        .map(str::to_owned)
        .collect()
}

#[test]
fn modules_import_only_from_lower_layers() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut imports = 0;
    for (height, layer) in LAYERS.iter().enumerate() {
        let children = fs::read_dir(root.join(layer)).into_iter().flatten();
        let files = children
            .map(|entry| entry.expect("is readable").path())
            .filter(|file| !file.ends_with("tests.rs"))
            .chain([root.join(format!("{layer}.rs"))]);
        for file in files {
            for module in imported_modules(&fs::read_to_string(&file).expect("is readable")) {
                assert!(
                    LAYERS[..height].contains(&module.as_str()),
                    "{} imports {module}",
                    file.display()
                );
                imports += 1;
            }
        }
    }
    assert!(imports > 100, "only {imports} imports were found");
}
