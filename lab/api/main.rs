//! Prints the stable API of one crate, an item on each line.
//!
//! `.ci/api` runs this program. The library `public-api` makes the listing from rustdoc's JSON.
//! That library knows nothing of unstable modules, so this program first removes every module and
//! every other item whose documentation begins with [`UNSTABLE`].

use std::error::Error;
use std::path::{Path, PathBuf};

use serde_json::Value;

/// How the documentation of an unstable item begins.
const UNSTABLE: &str = "**Unstable.**";

fn main() -> Result<(), Box<dyn Error>> {
    let path = std::env::args_os().nth(1).ok_or("usage: jangada-api RUSTDOC-JSON")?;
    let stable = write_stable_part(Path::new(&path))?;

    let api = public_api::Builder::from_rustdoc_json(stable).omit_blanket_impls(true);
    let api = api.omit_auto_trait_impls(true).omit_auto_derived_impls(true).build()?;
    print!("{api}");
    Ok(())
}

/// Copies the JSON file at `path` without the unstable items, and returns the path of the copy.
fn write_stable_part(path: &Path) -> Result<PathBuf, Box<dyn Error>> {
    let mut json: Value = serde_json::from_slice(&std::fs::read(path)?)?;

    // `public-api` skips an item that the index lacks, with all that the item contains.
    let index = json["index"].as_object_mut().ok_or("rustdoc's JSON has no index")?;
    index.retain(|_, item| !item["docs"].as_str().unwrap_or_default().starts_with(UNSTABLE));

    let copy = path.with_extension("stable.json");
    std::fs::write(&copy, serde_json::to_vec(&json)?)?;
    Ok(copy)
}
