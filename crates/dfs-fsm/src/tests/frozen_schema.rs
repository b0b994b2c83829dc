//! Sessions store replies and errors by the position of their variants. `frozen_schema.txt` lists
//! the positions that have been released, so variants can only be appended.
//!
//! `DFS_UPDATE_SCHEMA=1` writes the list again, for a release. No existing line may change then.

use std::{fs, path::Path};

use strum::VariantNames as _;

use crate::{
    CommandReply,
    error::{
        ApplyError, InvalidChunk, InvalidEdit, InvalidStripe, MirrorError, RefcountUnderflow,
        SecurityError,
    },
};

#[test]
fn released_variants_keep_their_positions() {
    let mut current = Vec::new();
    for (name, variants) in [
        ("CommandReply", CommandReply::VARIANTS),
        ("ApplyError", ApplyError::VARIANTS),
        ("InvalidChunk", InvalidChunk::VARIANTS),
        ("InvalidEdit", InvalidEdit::VARIANTS),
        ("InvalidStripe", InvalidStripe::VARIANTS),
        ("MirrorError", MirrorError::VARIANTS),
        ("RefcountUnderflow", RefcountUnderflow::VARIANTS),
        ("SecurityError", SecurityError::VARIANTS),
    ] {
        for (position, variant) in variants.iter().enumerate() {
            current.push(format!("{name}::{variant} = {position}"));
        }
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tests/frozen_schema.txt");
    if std::env::var_os("DFS_UPDATE_SCHEMA").is_some() {
        fs::write(&path, current.join("\n") + "\n").expect("the source can be written");
    }
    let frozen = fs::read_to_string(path).expect("the list exists");
    let mut changed = Vec::from_iter(frozen.lines());
    changed.retain(|line| !current.iter().any(|other| other == line));
    assert!(
        changed.is_empty(),
        "existing stores depend on these positions; see docs/compatibility.md: {changed:#?}"
    );
}
