//! Checks that the documentation matches the code: option tables, test names and more.

use std::{collections::BTreeSet, fs, path::PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Arg, ArgAction, Command, CommandFactory as _};
use dfs_admin_views::health::CheckCode;
use dfs_os::failpoint::Failpoint;
use dfs_proto::rpc_table::RPC_TABLE;
use dfs_tests::bins;
use strum::VariantArray as _;

// mount.dfs is a program without a library. All its options are in one file.
#[expect(dead_code, reason = "only the options are needed here")]
#[path = "../../dfs-fuse/src/config.rs"]
mod mount_config;

// The library of the gateway is empty unless it is built with its feature, but its options need no
// s3s.
#[expect(
    dead_code,
    unreachable_pub,
    reason = "only the options are needed here"
)]
#[path = "../../crates/dfs-s3/src/config.rs"]
mod s3_config;

const GATEWAY_CRASH_TESTS: &str = "scripts/suites/s3/test_failures.py";

fn document(name: &str) -> PathBuf {
    bins::repository().join("docs").join(name)
}

/// Files below a directory whose name ends in `extension`.
fn files_below(dir: PathBuf, extension: &str) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let mut dirs = vec![dir];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|found| found == extension) {
                found.push(path);
            }
        }
    }
    Ok(found)
}

/// All tests of the cluster suite as `topic::function`, which is also a filter that selects the
/// test. A topic is a module at the top level, such as `operations`, or one level below it, such
/// as `posix::rename`. Tests in a sub-module count as tests of its topic.
fn cluster_tests() -> Result<BTreeSet<String>> {
    let suite = "tests/tests/cluster";
    let mut tests = tests_below(suite)?;
    for entry in fs::read_dir(bins::repository().join(suite))? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            tests.extend(tests_below(&format!(
                "{suite}/{}",
                entry.file_name().display()
            ))?);
        }
    }
    Ok(tests)
}

/// The tests below a directory of the repository, as `module::name`.
fn tests_below(directory: &str) -> Result<BTreeSet<String>> {
    let mut tests = BTreeSet::new();
    let root = bins::repository().join(directory);
    for path in files_below(root.clone(), "rs")? {
        let module = path.strip_prefix(&root)?.iter().next().context("a file")?;
        let module = module.to_string_lossy().trim_end_matches(".rs").to_owned();
        let text = fs::read_to_string(&path)?;
        tests.extend(cases_in(&text).map(|name| format!("{module}::{name}")));
        let mut lines = text.lines().filter(|line| !line.contains("#[ignore"));
        while let Some(line) = lines.next() {
            if line.trim().starts_with("#[test") || line.trim() == "#[tokio::test]" {
                let signature = lines.next().context("a test has a function")?;
                let name = signature
                    .trim()
                    .trim_start_matches("async ")
                    .trim_start_matches("fn ")
                    .split('(')
                    .next()
                    .context("a name")?;
                tests.insert(format!("{module}::{name}"));
            }
        }
    }
    Ok(tests)
}

/// The names of the functions in a source file that run as cases on a shared cluster.
fn cases_in(source: &str) -> impl Iterator<Item = &str> {
    source.split(" fn ").filter_map(|function| {
        let (name, parameters) = function.split_once('(')?;
        let is_case = parameters.trim_start().starts_with("case: &mut Case");
        is_case.then_some(name)
    })
}

#[test]
fn every_item_of_the_semantics_names_a_test() -> Result<()> {
    let tests = cluster_tests()?;
    ensure!(tests.len() > 40, "only {} tests found", tests.len());
    let text = fs::read_to_string(document("semantics.md"))?;
    let (guarantees, _) = text
        .split_once("## Limitations")
        .context("the last section")?;
    // Each item ends with a comment `<!-- tests: module::name ... -->`, which may span several
    // lines.
    let items: Vec<&str> = guarantees.split("\n- ").skip(1).collect();
    ensure!(items.len() > 40, "only {} items", items.len());
    for item in items {
        let comment = item
            .split_once("<!-- tests: ")
            .and_then(|(_, rest)| rest.split_once(" -->"));
        let named: Vec<&str> = comment
            .map(|(names, _)| names.split_whitespace().collect())
            .unwrap_or_default();
        ensure!(!named.is_empty(), "no test is named: {item}");
        for name in named {
            ensure!(tests.contains(name), "there is no test {name}: {item}");
        }
    }
    Ok(())
}

#[test]
fn every_operation_of_the_protocol_has_a_file_of_tests() -> Result<()> {
    let text = fs::read_to_string(bins::repository().join("dfs-fuse/src/fuse.rs"))?;
    let (_, operations) = text
        .split_once("impl Filesystem for FuseAdapter")
        .context("the operations")?;
    let operations = operations
        .lines()
        .filter_map(|line| line.strip_prefix("    fn "));
    let operations: BTreeSet<_> = operations
        .filter_map(|line| line.split('(').next())
        .collect();
    ensure!(operations.len() > 30, "only {operations:?}");
    for operation in operations {
        let path =
            bins::repository().join(format!("tests/tests/cluster/operations/{operation}.rs"));
        let tests =
            fs::read_to_string(&path).with_context(|| format!("{} is missing", path.display()))?;
        ensure!(
            tests.contains("#[test]") || cases_in(&tests).next().is_some(),
            "{operation} has no test"
        );
    }
    Ok(())
}

/// The text in backquotes in the first column of the table below `headline`.
fn first_column(text: &str, headline: &str) -> Result<BTreeSet<String>> {
    let (_, section) = text
        .split_once(headline)
        .with_context(|| format!("no section {headline}"))?;
    let rows = section
        .lines()
        .skip_while(|line| !line.starts_with('|'))
        .take_while(|line| line.starts_with('|'));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    Ok(cells
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .map(str::to_owned)
        .collect())
}

#[test]
fn every_health_check_is_documented_with_its_level() -> Result<()> {
    let text = fs::read_to_string(document("operations/monitoring.md"))?;
    let codes: BTreeSet<String> = CheckCode::VARIANTS
        .iter()
        .map(ToString::to_string)
        .collect();
    let documented = first_column(&text, "### Health checks")?;
    ensure!(
        documented == codes,
        "documented: {documented:?}, codes: {codes:?}"
    );
    for code in CheckCode::VARIANTS {
        let row = format!("| `{code}` | {} |", code.level());
        ensure!(text.contains(&row), "no row starts with {row}");
    }
    Ok(())
}

#[test]
fn every_doctor_check_is_documented() -> Result<()> {
    let text = fs::read_to_string(document("operations/diagnostics.md"))?;
    let codes: BTreeSet<String> = dfsctl::cmd::monitoring::doctor::DoctorCode::VARIANTS
        .iter()
        .map(ToString::to_string)
        .collect();
    let documented = first_column(&text, "### Checks")?;
    ensure!(
        documented == codes,
        "documented: {documented:?}, codes: {codes:?}"
    );
    Ok(())
}

#[test]
fn every_kind_of_event_is_explained() -> Result<()> {
    let text = fs::read_to_string(document("operations/monitoring.md"))?;
    let kinds: BTreeSet<String> = dfs_fsm::EventKind::NAMES
        .iter()
        .map(|kind| (*kind).to_owned())
        .collect();
    let explained = first_column(&text, "## Events")?;
    ensure!(
        explained == kinds,
        "explained: {explained:?}, kinds: {kinds:?}"
    );
    Ok(())
}

/// Appends the table rows of a command and its verbs in the format of docs/configuration.md.
fn rows(command: &Command, path: &str, table: &mut Vec<String>, inherited: &[String]) {
    let own: Vec<&Arg> = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && !["help", "version"].contains(&arg.get_id().as_str()))
        .filter(|arg| !inherited.contains(&arg.get_id().to_string()))
        .collect();
    for arg in &own {
        table.push(row(path, arg));
    }
    let known: Vec<String> = inherited
        .iter()
        .cloned()
        .chain(own.iter().map(|arg| arg.get_id().to_string()))
        .collect();
    for verb in command
        .get_subcommands()
        .filter(|verb| verb.get_name() != "help" && !verb.is_hide_set())
    {
        let path = format!("{path}{} ", verb.get_name());
        rows(verb, &path, table, &known);
    }
}

fn row(path: &str, arg: &Arg) -> String {
    let takes_value = !matches!(
        arg.get_action(),
        ArgAction::SetTrue | ArgAction::Count | ArgAction::SetFalse
    );
    let value = arg
        .get_value_names()
        .and_then(|names| names.first())
        .map(ToString::to_string);
    let value = value.unwrap_or_else(|| arg.get_id().to_string().to_uppercase());
    let mut option = match (arg.get_long(), arg.get_short()) {
        (Some(long), Some(short)) => format!("-{short}, --{long}"),
        (Some(long), None) => format!("--{long}"),
        (None, Some(short)) => format!("-{short}"),
        (None, None) => String::new(),
    };
    if takes_value {
        option = format!("{option} {value}").trim().to_owned();
    }
    let env = arg
        .get_env()
        .map_or_else(|| "-".into(), |env| format!("`{}`", env.to_string_lossy()));
    let defaults: Vec<_> = arg
        .get_default_values()
        .iter()
        .map(|value| value.to_string_lossy())
        .collect();
    let default = match defaults.join(",") {
        _ if !takes_value => "off".to_owned(),
        text if !text.is_empty() => format!("`{text}`"),
        _ if arg.is_required_set() => "required".to_owned(),
        _ => "-".to_owned(),
    };
    let help = arg
        .get_help()
        .map(ToString::to_string)
        .unwrap_or_default()
        .replace('\n', " ")
        .replace('|', "\\|");
    format!("| `{path}{option}` | {env} | {default} | {help} |")
}

/// Compares the section of `program` with its command line definition. With `DFS_UPDATE_DOCS=1`,
/// updates the section instead.
fn check(program: &str, mut command: Command) -> Result<()> {
    command.build();
    let mut table = vec![
        "| option | environment | default | meaning |".into(),
        "|---|---|---|---|".into(),
    ];
    rows(&command, "", &mut table, &[]);
    let wanted = table.join("\n");
    let path = document("configuration.md");
    let text = fs::read_to_string(&path)?;
    let begin = format!("<!-- {program}:begin -->\n");
    let end = format!("\n<!-- {program}:end -->");
    let (head, rest) = text
        .split_once(&begin)
        .with_context(|| format!("no section of {program}"))?;
    let (found, tail) = rest
        .split_once(&end)
        .with_context(|| format!("no end of the section of {program}"))?;
    if std::env::var_os("DFS_UPDATE_DOCS").is_some() {
        fs::write(&path, format!("{head}{begin}{wanted}{end}{tail}"))?;
        return Ok(());
    }
    let (known, documented): (BTreeSet<_>, BTreeSet<_>) =
        (wanted.lines().collect(), found.lines().collect());
    let missing: Vec<_> = known.difference(&documented).collect();
    let stale: Vec<_> = documented.difference(&known).collect();
    ensure!(
        found == wanted,
        "docs/configuration.md differs from {program}; run the test with DFS_UPDATE_DOCS=1 and look at the change\n\
         not documented: {missing:#?}\nno longer true: {stale:#?}"
    );
    Ok(())
}

/// A single test for all programs, because with `DFS_UPDATE_DOCS=1` they write to the same file.
#[test]
fn option_tables_match_programs() -> Result<()> {
    check("dfs-meta", dfs_meta::config::command())?;
    check("dfs-storage", dfs_storage::config::command())?;
    check("dfs-s3", s3_config::command())?;
    check("mount.dfs", mount_config::Args::command())?;
    check("dfsctl", dfsctl::command())
}

/// The Markdown pages of the documentation.
fn pages() -> Result<Vec<PathBuf>> {
    let root = bins::repository();
    let mut pages = vec![
        root.join("README.md"),
        root.join("CHANGELOG.md"),
        root.join("CONTRIBUTING.md"),
    ];
    pages.extend(files_below(root.join("docs"), "md")?);
    Ok(pages)
}

/// The anchors of the headings of a Markdown page, as GitHub and mdBook derive them: the heading
/// in lower case, without punctuation, and with hyphens for spaces. A repeated heading gets the
/// suffix `-1`, `-2` and so on.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    let mut in_code_block = false;
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            in_code_block = !in_code_block;
        }
        if in_code_block || !line.starts_with('#') {
            continue;
        }
        let heading = line.trim_start_matches('#').trim().to_lowercase();
        let base: String = heading
            .replace(' ', "-")
            .chars()
            .filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_'))
            .collect();
        let mut anchor = base.clone();
        let mut repeats = 0;
        while anchors.contains(&anchor) {
            repeats += 1;
            anchor = format!("{base}-{repeats}");
        }
        anchors.insert(anchor);
    }
    anchors
}

#[test]
fn every_page_is_in_the_table_of_contents() -> Result<()> {
    let summary = fs::read_to_string(document("SUMMARY.md"))?;
    let docs = bins::repository().join("docs");
    for page in files_below(docs.clone(), "md")? {
        let name = page.strip_prefix(&docs)?.display().to_string();
        ensure!(
            name == "SUMMARY.md" || summary.contains(&format!("]({name})")),
            "docs/SUMMARY.md does not list {name}, so the site would lack that page"
        );
    }
    Ok(())
}

#[test]
fn relative_links_resolve() -> Result<()> {
    for page in pages()? {
        let text = fs::read_to_string(&page)?;
        let parts: Vec<&str> = text.split("](").collect();
        for (before, after) in parts.iter().zip(&parts[1..]) {
            let link = after.split(')').next().unwrap_or_default();
            if link.contains("://") {
                continue;
            }
            let (target, anchor) = link.split_once('#').unwrap_or((link, ""));
            let path = if target.is_empty() {
                page.clone()
            } else {
                page.parent()
                    .context("a page has a directory")?
                    .join(target)
            };
            ensure!(
                path.exists(),
                "{}: the link to {target} leads nowhere",
                page.display()
            );
            ensure!(
                anchor.is_empty() || anchors(&fs::read_to_string(&path)?).contains(anchor),
                "{}: the link to {link} names no heading",
                page.display()
            );
            if target.ends_with(".rs") {
                let function = before
                    .rsplit("[`")
                    .next()
                    .unwrap_or_default()
                    .trim_end_matches('`');
                // A link to a method may name its type too.
                let function = function.rsplit("::").next().unwrap_or(function);
                let code = fs::read_to_string(&path)?;
                let is_there = code
                    .split(&format!("fn {function}"))
                    .skip(1)
                    .any(|rest| rest.starts_with(['(', '<']));
                ensure!(
                    is_there,
                    "{}: there is no function {function} in {target}",
                    page.display()
                );
            }
        }
    }
    Ok(())
}

/// The text in backquotes in a table cell.
fn quoted(cell: &str) -> Vec<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

/// The words in the sources of the programs and libraries, without comments and files of tests.
fn identifiers() -> Result<BTreeSet<String>> {
    let mut words = BTreeSet::new();
    for dir in [
        "crates",
        "dfs-fuse",
        "dfs-meta",
        "dfs-storage",
        "dfsctl",
        "tests/local",
    ] {
        let dir = bins::repository().join(dir);
        for path in files_below(dir.clone(), "rs")? {
            let mut parts = path.strip_prefix(&dir)?.iter();
            if parts.any(|part| part == "tests" || part == "tests.rs") {
                continue;
            }
            let text = fs::read_to_string(path)?;
            let code = text.lines().filter_map(|line| line.split("//").next());
            let found = code.flat_map(|line| line.split(|c: char| !c.is_alphanumeric()));
            words.extend(found.filter(|word| is_camel_case(word)).map(str::to_owned));
        }
    }
    Ok(words)
}

fn is_camel_case(word: &str) -> bool {
    word.starts_with(char::is_uppercase)
        && word.contains(char::is_lowercase)
        && word.chars().all(char::is_alphanumeric)
}

/// The name of an RPC looks like that of a type, so a word in backquotes may be either. The arrows
/// of a diagram, and words of the form `Service/Method`, can only name RPCs.
#[test]
fn names_of_rpcs_exist() -> Result<()> {
    // Names that other systems define: PyTorch, Kubernetes and the CSI specification.
    let foreign = [
        "Dataset",
        "NodePublishVolume",
        "NodeStageVolume",
        "ReadOnlyMany",
        "Retain",
    ];
    let identifiers = identifiers()?;
    let is_rpc = |name: &str| RPC_TABLE.iter().any(|method| method.name == name);
    let mut unknown = Vec::new();
    for page in pages()? {
        for line in fs::read_to_string(&page)?.lines() {
            let in_text = quoted(line).into_iter().filter(|word| {
                if word.contains("Service/") {
                    let path = format!("/dfs.v1.{}", word.trim_start_matches("/dfs.v1."));
                    return RPC_TABLE.iter().all(|method| method.path != path);
                }
                is_camel_case(word)
                    && !(is_rpc(word) || identifiers.contains(*word) || foreign.contains(word))
            });
            // An arrow looks like `client -->|Lookup, Mutate| leader`.
            let labels = line
                .split(">|")
                .skip(1)
                .filter_map(|rest| rest.split('|').next());
            let on_arrows = labels
                .flat_map(|label| label.split(", "))
                .filter(|word| is_camel_case(word) && *word != "Raft" && !is_rpc(word));
            let words = in_text.chain(on_arrows);
            unknown.extend(words.map(|word| format!("{}: {word}", page.display())));
        }
    }
    ensure!(
        unknown.is_empty(),
        "neither an RPC nor a name in the code: {unknown:#?}"
    );
    Ok(())
}

#[test]
fn the_crash_table_names_every_crash_point_and_a_test_for_each() -> Result<()> {
    let text = fs::read_to_string(document("crash-points.md"))?;
    let (_, rest) = text
        .split_once("| crash point | test |\n")
        .context("the table")?;
    let (table, _) = rest.split_once("\n\n").context("the end of the table")?;
    let mut tests = cluster_tests()?;
    tests.extend(tests_below("dfs-storage/tests/it")?);
    tests.extend(tests_below("crates/dfs-csi/tests/controller")?);
    let gateway_tests = fs::read_to_string(bins::repository().join(GATEWAY_CRASH_TESTS))?;
    let functions = gateway_tests
        .lines()
        .filter_map(|line| line.strip_prefix("def ")?.split('(').next());
    tests.extend(functions.map(|name| format!("test_failures::{name}")));
    let known: BTreeSet<&str> = Failpoint::ALL.iter().map(|point| point.name()).collect();
    let mut named = BTreeSet::new();
    for row in table.lines().skip(1) {
        let cells: Vec<&str> = row.trim_matches('|').split(" | ").collect();
        ensure!(cells.len() == 6, "{} cells: {row}", cells.len());
        let points = quoted(cells[4]);
        let shown = quoted(cells[5]);
        ensure!(
            !points.is_empty() && !shown.is_empty(),
            "no crash point or no test: {row}"
        );
        for point in &points {
            ensure!(
                known.contains(point),
                "there is no crash point {point}: {row}"
            );
        }
        for test in shown {
            ensure!(tests.contains(test), "there is no test {test}: {row}");
        }
        named.extend(points);
    }
    let undocumented: Vec<_> = known.difference(&named).collect();
    ensure!(
        undocumented.is_empty(),
        "crash points without a row: {undocumented:?}"
    );
    Ok(())
}

#[test]
fn every_crash_point_is_used_and_tested() -> Result<()> {
    let root = bins::repository();
    let read = |dirs: &[&str]| -> Result<String> {
        let mut all = String::new();
        for dir in dirs {
            for path in files_below(root.join(dir), "rs")? {
                all.push_str(&fs::read_to_string(path)?);
            }
        }
        Ok(all)
    };
    let code = read(&[
        "crates/dfs-client/src",
        "crates/dfs-csi/src",
        "dfs-fuse/src",
        "crates/dfs-lease/src",
        "crates/dfs-vfs/src",
        "dfs-meta/src",
        "crates/dfs-raft/src",
        "crates/dfs-s3/src",
        "dfs-storage/src",
        "crates/dfs-disaster-recovery/src",
        "dfsctl/src",
    ])?;
    let tests = read(&[
        "tests/tests/cluster",
        "crates/dfs-csi/tests/controller",
        "dfs-storage/tests/it",
    ])? + &fs::read_to_string(root.join(GATEWAY_CRASH_TESTS))?;
    for point in Failpoint::ALL {
        ensure!(
            code.contains(&format!("Failpoint::{point:?}")),
            "{point:?} is nowhere in the code"
        );
        let name = point.name();
        let is_tested =
            tests.contains(&format!("\"{name}\"")) || tests.contains(&format!("\"{name}:"));
        ensure!(is_tested, "no test lets a process die at {name}");
    }
    Ok(())
}

#[test]
fn port_table_matches_code() -> Result<()> {
    let text = fs::read_to_string(document("configuration.md"))?;
    for (program, port) in [
        ("dfs-meta", dfs_types::ports::META),
        ("dfs-storage", dfs_types::ports::STORAGE),
        ("dfs-s3", dfs_types::ports::S3),
    ] {
        let row = format!("| `{program}` | {port} |");
        ensure!(text.contains(&row), "no row {row:?} in the port table");
    }
    Ok(())
}

/// Checks that `mount.dfs` accepts a command line as passed by mount(8).
fn check_mount(source: &str, mount_point: &str, options: &str) -> Result<mount_config::Args> {
    let line = ["mount.dfs", source, mount_point, "-o", options];
    mount_config::Args::parse_from_args(line.map(Into::into))
        .with_context(|| format!("{source} {mount_point} {options}"))
}

#[test]
fn mount_examples_parse() -> Result<()> {
    let example = |name: &str| fs::read_to_string(document("operations/examples").join(name));
    let fstab = example("fstab")?;
    let lines: Vec<_> = fstab
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    ensure!(lines.len() == 3, "{lines:?}");
    for line in lines {
        let fields: Vec<_> = line.split_whitespace().collect();
        ensure!(fields.len() == 6 && fields[2] == "dfs", "{line}");
        let args = check_mount(fields[0], fields[1], fields[3])?;
        ensure!(
            args.explicit_source()
                .is_none_or(|source| source == fields[0])
                && args.mountpoint() == std::path::Path::new(fields[1]),
            "{line}"
        );
    }
    let unit = example("mnt-dfs.mount")?;
    let value = |text: &str, key: &str| {
        let found = text
            .lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix('=').map(str::to_owned));
        found.with_context(|| format!("no {key}"))
    };
    let mount_point = value(&unit, "Where")?;
    check_mount(
        &value(&unit, "What")?,
        &mount_point,
        &value(&unit, "Options")?,
    )?;
    ensure!(
        value(&unit, "Type")? == "dfs"
            && mount_point == value(&example("mnt-dfs.automount")?, "Where")?
    );
    // The escaping rule of systemd-escape --path.
    ensure!(
        mount_point.trim_start_matches('/').replace('/', "-") == "mnt-dfs",
        "{mount_point}"
    );
    let map = example("auto.dfs")?;
    let line = map
        .lines()
        .find(|line| !line.starts_with('#'))
        .context("a line")?;
    let fields: Vec<_> = line.split_whitespace().collect();
    let options = fields[1].strip_prefix("-fstype=dfs,").context("the type")?;
    check_mount(
        &fields[2].replace('\\', "").replace('&', "moon"),
        "/dfs/moon",
        options,
    )?;
    Ok(())
}

#[test]
fn packaged_configuration_examples_parse() -> Result<()> {
    let command_line = |name: &str| {
        let path = bins::repository().join("deploy/examples").join(name);
        ["server".into(), "--config".into(), path.into_os_string()]
    };
    dfs_meta::config::Config::load(command_line("meta.toml"))?;
    dfs_storage::config::Config::load(command_line("storage.toml"))?;
    Ok(())
}
