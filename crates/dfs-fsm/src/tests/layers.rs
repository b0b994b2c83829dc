//! The layers that the crate documentation lists.

use std::{
    fs,
    path::{Path, PathBuf},
};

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

/// The files of the module at `path`, which has no extension, and of its submodules other than
/// tests.
fn source_files(path: &Path) -> Vec<PathBuf> {
    let children = fs::read_dir(path).into_iter().flatten();
    let modules = children
        .map(|entry| entry.expect("is readable").path())
        .filter(|child| child.is_file() && !child.ends_with("tests.rs"));
    modules
        .flat_map(|module| source_files(&module.with_extension("")))
        .chain([path.with_extension("rs")])
        .collect()
}

#[test]
fn modules_import_only_from_lower_layers() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut imports = 0;
    for (height, layer) in LAYERS.iter().enumerate() {
        for file in source_files(&root.join(layer)) {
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
