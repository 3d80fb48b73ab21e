//! Checks the documents and the imports.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const FOLDERS: [&str; 7] =
    ["crates/", "docs/", "examples/", "findings/", "lab/", "packaging/", "tests/"];

fn root() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).expect("the file can be read")
}

fn files(folder: &Path, ending: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).expect("the folder can be read") {
        let path = entry.expect("the folder can be read").path();
        if path.is_dir() {
            found.extend(files(&path, ending));
        } else if path.to_string_lossy().ends_with(ending) {
            found.push(path);
        }
    }
    found
}

fn quoted(text: &str) -> Vec<&str> {
    let prose = text.split("```").step_by(2);
    prose.flat_map(|prose| prose.split('`').skip(1).step_by(2)).collect()
}

#[test]
fn documents_name_files_that_exist() {
    let root = root();
    let mut documents = files(&root.join("docs"), ".md");
    documents.push(root.join("README.md"));
    documents.extend(files(&root.join("examples"), ".md"));
    documents.extend(["CONTRIBUTING.md", "lab/README.md"].map(|name| root.join(name)));
    let mut missing = Vec::new();
    for document in documents {
        let text = read(&document);
        let named = quoted(&text).into_iter();
        let paths = named.filter(|path| FOLDERS.iter().any(|folder| path.starts_with(folder)));
        let paths = paths.filter(|path| !path.contains([' ', '*', '<']));
        let (tests, paths): (Vec<_>, Vec<_>) = paths.partition(|path| path.contains("::"));
        for test in tests {
            let (file, function) = test.split_once("::").expect("there are both");
            let path = root.join(file);
            if !path.exists() || !code(&read(&path)).contains(&format!("fn {function}(")) {
                missing.push(test.into());
            }
        }
        let links = text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
        let links = links.filter(|link| !link.is_empty() && !link.contains("://"));
        let folder = document.parent().expect("a document is in a folder");
        let targets = paths
            .into_iter()
            .map(|path| root.join(path))
            .chain(links.map(|link| folder.join(link)));
        missing.extend(targets.filter(|target| !target.exists()));
    }
    assert!(missing.is_empty(), "documents name files that do not exist: {missing:#?}");
}

fn code(source: &str) -> String {
    source.lines().flat_map(|line| [line.split("//").next().unwrap_or_default(), "\n"]).collect()
}

fn identifiers(code: &str) -> impl Iterator<Item = &str> {
    code.split(|end: char| end != '_' && !end.is_alphanumeric()).filter(|word| !word.is_empty())
}

fn shipped(sources: &Path) -> Vec<(PathBuf, String)> {
    let mut paths = files(sources, ".rs");
    paths.retain(|path| !path.to_string_lossy().ends_with("tests.rs"));
    paths.retain(|path| !path.starts_with(sources.join("api_tests")));
    let with_code = |path: PathBuf| {
        let code = code(read(&path).split("\nmod tests {").next().unwrap_or_default());
        (path.strip_prefix(sources).expect("the file is in the folder").to_owned(), code)
    };
    paths.into_iter().map(with_code).collect()
}

fn crates() -> impl Iterator<Item = (String, PathBuf)> {
    let list = |folder| std::fs::read_dir(root().join(folder)).expect("the folder can be read");
    let entries = list("crates").chain(list("lab"));
    let entries = entries.map(|entry| entry.expect("the folder can be read"));
    let entries = entries.filter(|entry| entry.path().join("src").is_dir());
    entries.map(|entry| (entry.file_name().to_string_lossy().into(), entry.path().join("src")))
}

#[test]
fn the_architecture_names_items_that_exist() {
    let text = read(&root().join("docs/internals/architecture.md"));
    let mut gone = quoted(&text);
    gone.retain(|name| {
        name.contains(char::is_uppercase)
            && name.chars().all(|letter| letter.is_alphanumeric() || "_:".contains(letter))
    });
    for (name, sources) in crates() {
        for (path, code) in shipped(&sources) {
            let module = format!("jangada_{name} {}", path.display());
            let known: BTreeSet<&str> = identifiers(&code).chain(identifiers(&module)).collect();
            gone.retain(|item| !item.split("::").all(|part| known.contains(part)));
        }
    }
    assert!(gone.is_empty(), "architecture.md names items that do not exist: {gone:?}");
}

fn imports(sources: &Path) -> BTreeMap<String, BTreeSet<String>> {
    let first = |path: &str| identifiers(path).next().unwrap_or_default().to_owned();
    let files = shipped(sources);
    let mut modules = BTreeMap::new();
    let lib = files.iter().find(|(path, _)| path == Path::new("lib.rs"));
    let lib = lib.map(|(_, code)| code.replace("crate::", "")).unwrap_or_default();
    for export in lib.split("\npub use ").skip(1).filter_map(|rest| rest.split(';').next()) {
        modules.extend(identifiers(export).map(|item| (item.to_owned(), first(export))));
    }
    let names = files.iter().map(|(path, _)| first(&path.to_string_lossy()));
    modules.extend(names.clone().map(|module| (module.clone(), module)));

    let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (own, (path, code)) in names.zip(&files) {
        let depth = path.iter().count() - usize::from(path.ends_with("mod.rs"));
        for rest in code.replace(&"super::".repeat(depth), "crate::").split("crate::").skip(1) {
            let group = rest.strip_prefix('{').and_then(|group| group.split(';').next());
            let paths = group.map_or(vec![rest], |group| group.split(',').collect());
            let imported = paths.into_iter().filter_map(|path| modules.get(&first(path)).cloned());
            imports.entry(own.clone()).or_default().extend(imported.filter(|other| *other != own));
        }
    }
    imports
}

#[test]
fn no_folder_is_part_of_an_import_cycle() {
    let mut cycles = Vec::new();
    for (name, sources) in crates() {
        let imports = imports(&sources);
        for folder in imports.keys().filter(|module| sources.join(module).is_dir()) {
            let mut seen = BTreeSet::new();
            let mut chains = vec![(folder, format!("{name}: {folder}"))];
            while let Some((last, chain)) = chains.pop() {
                for next in imports.get(last).into_iter().flatten() {
                    if next == folder {
                        cycles.push(format!("{chain} -> {next}"));
                    } else if seen.insert(next) {
                        chains.push((next, format!("{chain} -> {next}")));
                    }
                }
            }
        }
    }
    assert!(cycles.is_empty(), "move what both sides need to a module below them: {cycles:#?}");
}

const LIBRARY_DEPENDENCIES_MAX: usize = 37;

#[test]
fn the_library_has_few_dependencies() {
    let others = foreign_dependencies("-p jangada");
    assert!((1..=LIBRARY_DEPENDENCIES_MAX).contains(&others.len()), "{others:#?}");
}

const SHARDS_DEPENDENCIES_MAX: usize = 62;

#[test]
fn the_shards_have_few_dependencies() {
    let others = foreign_dependencies("-p jangada-shards");
    assert!((1..=SHARDS_DEPENDENCIES_MAX).contains(&others.len()), "{others:#?}");

    let with_tls = foreign_dependencies("-p jangada-shards --features tls");
    for unneeded in ["h2 ", "rcgen "] {
        assert!(!with_tls.iter().any(|name| name.starts_with(unneeded)), "{with_tls:#?}");
    }
}

/// The names and versions of the other projects' crates that a user of this package builds.
fn foreign_dependencies(package: &str) -> BTreeSet<String> {
    let tree = format!("tree --offline --locked {package} --edges normal,build --prefix none");
    let mut cargo = std::process::Command::new(env!("CARGO"));
    let output = cargo.args(tree.split(' ')).current_dir(root()).output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let text = String::from_utf8_lossy(&output.stdout);
    let others = text.lines().filter(|line| !line.starts_with("jangada"));
    others.map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn the_crates_below_a_front_know_no_protocol() {
    let protocol =
        ["jangada-etcd", "jangada-consul", "jangada-zookeeper", "tonic", "prost", "hyper"];
    let store = ["jangada-kv", "jangada-store"];
    for (name, banned) in [
        ("listen", [&protocol[..], &store].concat()),
        ("ops", [&protocol[..], &store].concat()),
        ("store", protocol.to_vec()),
        ("etcd", vec!["jangada-consul", "jangada-zookeeper", "jangada-server"]),
        ("consul", vec!["jangada-etcd", "jangada-zookeeper", "jangada-server"]),
        ("zookeeper", [&["jangada-etcd", "jangada-consul", "jangada-server"][..], &store].concat()),
    ] {
        let manifest = read(&root().join("crates").join(name).join("Cargo.toml"));
        let is_banned = |line: &&str| banned.iter().any(|package| line.starts_with(package));
        let found: Vec<&str> = manifest.lines().filter(is_banned).collect();
        assert!(found.is_empty(), "crates/{name} must not depend on {found:?}");
    }
}

#[test]
fn each_published_crate_has_its_readme_licences_and_metadata() {
    for (name, sources) in crates() {
        let folder = sources.parent().expect("it is in the crate's folder");
        let manifest = read(&folder.join("Cargo.toml"));
        if manifest.contains("publish = false") {
            continue;
        }
        for file in ["README.md", "LICENSE-APACHE", "LICENSE-MIT"] {
            assert!(folder.join(file).exists(), "{name} has no {file}");
        }
        for key in ["keywords = ", "categories = ", "[package.metadata.docs.rs]"] {
            assert!(manifest.contains(key), "{name}/Cargo.toml has no {key}");
        }
        // Cargo leaves such a file out of the archive, which is right only for the tests that need
        // the whole repository.
        let manifest = manifest.replace("path = \"../tests/main.rs\"", "");
        assert!(!manifest.contains("path = \"../"), "{name}: link the file into the crate");
    }
}

/// The versions of each package in a workspace's lock file.
fn locked_versions(lock_file: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut versions: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for package in read(&root().join(lock_file)).split("[[package]]").skip(1) {
        let mut values = package.split('"').skip(1).step_by(2).map(str::to_owned);
        let name = values.next().expect("a package has a name");
        versions.entry(name).or_default().insert(values.next().expect("and then a version"));
    }
    versions
}

/// The tests in `lab` would otherwise run other code than users get.
#[test]
fn both_workspaces_lock_the_same_versions() {
    let lab = locked_versions("lab/Cargo.lock");
    let mut product = locked_versions("Cargo.lock");
    assert!(product.contains_key("tokio") && lab.contains_key("tokio"));
    // Either may have a further major version of a package, which only its own tools need.
    product.retain(|name, versions| {
        lab.get(name)
            .is_some_and(|others| !versions.is_subset(others) && !others.is_subset(versions))
    });
    assert!(product.is_empty(), "lab/Cargo.lock has other versions than these: {product:#?}");
}

#[test]
fn both_workspaces_have_the_same_version_lints_and_release_profiles() {
    let section = |manifest: &str, name: &str| {
        let text = read(&root().join(manifest));
        let (_, rest) = text.split_once(&format!("\n[{name}]\n")).expect("the section is there");
        rest.split("\n\n").next().unwrap_or_default().to_owned()
    };
    for name in [
        "workspace.package",
        "workspace.lints.rust",
        "workspace.lints.clippy",
        "profile.dev.package",
        "profile.release",
        "profile.dist",
    ] {
        assert_eq!(section("Cargo.toml", name), section("lab/Cargo.toml", name), "[{name}]");
    }
}

#[test]
fn the_product_does_not_depend_on_its_instruments() {
    let product = locked_versions("Cargo.lock");
    let ours = product.keys().filter_map(|name| name.strip_prefix("jangada-"));
    let is_elsewhere = |name: &&str| !root().join("crates").join(name).exists();
    assert_eq!(ours.filter(is_elsewhere).collect::<Vec<_>>(), ["documents"]);
}

#[test]
fn the_runner_for_macos_raises_the_limit_of_open_files() {
    let config = read(&root().join(".cargo/config.toml"));
    let runner = config.lines().find(|line| line.starts_with("runner = ")).expect("it is set");
    let script = runner.split('\'').nth(1).expect("the script is in single quotes");

    // The outer shell sets the limit of macOS, and the innermost one stands for a test.
    let as_on_macos = r#"ulimit -S -n 256 && sh -c "$0" sh sh -c 'ulimit -S -n'"#;
    let output = std::process::Command::new("sh").args(["-c", as_on_macos, script]).output();
    assert_eq!(output.expect("there is a shell").stdout, b"4096\n");
}

const COLUMNS_MAX: usize = 100;

#[test]
fn comments_and_documents_fit_100_columns() {
    let root = root();
    let mut paths: Vec<PathBuf> =
        ["README.md", "CONTRIBUTING.md", "CHANGELOG.md"].map(|name| root.join(name)).into();
    for folder in FOLDERS {
        paths.extend(files(&root.join(folder), ".rs"));
        paths.extend(files(&root.join(folder), ".md"));
    }
    // That code is generated.
    paths.retain(|path| !path.to_string_lossy().contains("proto/"));
    let mut wrong = Vec::new();
    for path in paths {
        let is_prose = path.extension().is_some_and(|ending| ending == "md");
        for (number, line) in read(&path).lines().enumerate() {
            let place = format!("{}:{}", path.display(), number + 1);
            let text = line.trim_start().trim_start_matches(['/', '!']).trim_start();
            let is_text = is_prose || line.trim_start().starts_with("//");
            let is_fixed = text.starts_with('|') || text.contains("://") || text.contains("](");
            if is_text && !is_fixed && line.chars().count() > COLUMNS_MAX {
                wrong.push(format!("{place}: longer than {COLUMNS_MAX} columns"));
            }
        }
    }
    assert!(wrong.is_empty(), "{} lines are too long:\n{}", wrong.len(), wrong.join("\n"));
}
