//! Help screens.
//!
//! The help of every command fits on one screen: it shows the command's own options and at least
//! one example. The global options, the path rules and the exit codes are separate topics of
//! `dfsctl help`.

use clap::{Arg, ArgAction, Args, Command};
use dfs_admin_views::{error::CliError, exit};

use crate::global_args::GlobalArgs;

/// Formats command lines as the `Examples:` section of a help screen, for use as `after_help`.
macro_rules! examples {
    ($($line:literal),+ $(,)?) => {
        concat!("Examples:", $("\n  ", $line),+)
    };
}
pub(crate) use examples;

/// Help text is wrapped at this many columns, or at the terminal width if that is less.
const WIDTH_MAX: usize = 100;
/// The least number of spaces between two columns of the top-level help.
const COLUMN_GAP: usize = 2;

/// The sections of the top-level help, and their rows. A row has one command or several, which are
/// separated by commas and described in [`SHARED_SUMMARIES`].
const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Files",
        &["ls, stat, cat", "mkdir, rm, mv", "clone", "trash"],
    ),
    ("Copy", &["upload, download", "list, delete"]),
    (
        "Directories",
        &[
            "snapshot, subvolume",
            "quota, policy",
            "mirror, backup, worker",
        ],
    ),
    (
        "Monitoring",
        &[
            "status, top",
            "console",
            "df, du",
            "events, wait",
            "explain, fsck",
        ],
    ),
    (
        "Administration",
        &[
            "node, rebalance",
            "meta, safe-mode",
            "erasure, class",
            "repair, scrub",
        ],
    ),
    ("Security", &["token, credential", "clients", "ca, s3"]),
    (
        "This machine",
        &[
            "init, join, reset",
            "mount, warmup",
            "doctor, bench",
            "dev, completion",
        ],
    ),
];

/// Summaries of the commands that share a row, so that the top-level help fits on one screen.
const SHARED_SUMMARIES: &[(&str, &str)] = &[
    (
        "snapshot, subvolume",
        "Take and restore snapshots, manage their directories",
    ),
    (
        "mirror, backup, worker",
        "Copy directories to another cluster or a bucket",
    ),
    ("status, top", "Show cluster health, or the live load"),
    (
        "events, wait",
        "Show the event log, wait for a healthy cluster",
    ),
    (
        "doctor, bench",
        "Check this machine, measure the speed of a mount",
    ),
    (
        "dev, completion",
        "Run a local cluster, print shell completions",
    ),
    (
        "ls, stat, cat",
        "List a directory, show a file's attributes or content",
    ),
    (
        "quota, policy",
        "Limit a directory, set how it or the cluster stores files",
    ),
    (
        "erasure, class",
        "Show the erasure coding and the storage classes",
    ),
    (
        "meta, safe-mode",
        "Manage the metadata nodes, stop all changes",
    ),
    (
        "node, rebalance",
        "List, drain and remove storage nodes, even out their usage",
    ),
    ("df, du", "Show the space of the cluster or of a directory"),
    (
        "explain, fsck",
        "Diagnose one file, check the replicas of a tree",
    ),
    (
        "repair, scrub",
        "Control re-replication and checksum verification",
    ),
    ("mkdir, rm, mv", "Create directories, remove and rename"),
    (
        "upload, download",
        "Copy a file or tree to or from the cluster",
    ),
    (
        "list, delete",
        "List files by prefix, delete them by name or id",
    ),
    ("token, credential", "Manage join tokens and credentials"),
    (
        "ca, s3",
        "Manage the certificate authority, and S3 access keys",
    ),
    (
        "init, join, reset",
        "Create a cluster, join one, or start over",
    ),
    (
        "mount, warmup",
        "Inspect and upgrade mounts, fill their disk cache",
    ),
];

const OVERVIEW_FOOTER: &str = "\
Run `dfsctl COMMAND --help` for examples, and `dfsctl help options|paths|exit-codes` for the rest.";

const COMMAND_FOOTER: &str =
    "See `dfsctl help options` for --meta, --json and other global options.";

const PATHS: &str = "\
A path argument is either a path in the cluster or a local path below a dfs mount.

  /mnt/dfs/data/a  Below a dfs mount point: the file that the mount shows there.
  a, ./a, ../a     If the working directory is below a dfs mount: relative to it.
  /data/a, data/a  Anywhere else: a path from the root of the cluster.
  //mnt/dfs/a      Two leading slashes: always a path from the root of the cluster.

Mounts of a subtree, bind mounts and symbolic links to a mount are supported. Inside a mount, links
are not followed, and `..` is allowed only at the start of a relative path. A path on a read-only
mount cannot be modified. Output always shows paths in the cluster.

Without --meta or DFS_META_ADDRS, dfsctl connects to the cluster of the mount that contains the
path or the working directory, or else to the one in its credentials file. A path on a mount of
another cluster is rejected.";

/// `dfsctl help`.
#[derive(Args, Debug)]
pub struct HelpArgs {
    /// A command, or one of `options`, `paths` and `exit-codes`
    #[arg(value_name = "TOPIC")]
    pub topic: Vec<String>,
}

/// Applies the help layout to `root` and to all its subcommands.
pub(crate) fn configure(root: Command) -> Command {
    let overview = overview(&root);
    // `HelpShort` selects the compact layout, with one line per option.
    let help_flag = Arg::new("help")
        .short('h')
        .long("help")
        .action(ArgAction::HelpShort)
        .global(true)
        .hide(true);
    // Unlike `hide`, this keeps the options in suggestions and in the generated documentation.
    root.mut_args(|arg| arg.hide_short_help(true).hide_long_help(true))
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .arg(help_flag)
        .max_term_width(WIDTH_MAX)
        .help_template(overview)
        .mut_subcommands(configure_subcommand)
}

fn configure_subcommand(command: Command) -> Command {
    let description = command
        .get_long_about()
        .or(command.get_about())
        .cloned()
        .unwrap_or_default();
    let examples = command.get_after_help().cloned().unwrap_or_default();
    let has_sections = command.get_subcommands().any(|verb| !verb.is_hide_set())
        || command.get_arguments().next().is_some();
    let template = if has_sections {
        "{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}"
    } else {
        "{before-help}{usage-heading} {usage}{after-help}"
    };
    command
        .before_help(description)
        .after_help(format!("{examples}\n\n{COMMAND_FOOTER}"))
        .help_template(template)
        .mut_subcommands(configure_subcommand)
}

/// The top-level help: the commands by group.
fn overview(root: &Command) -> String {
    let groups = GROUPS.iter().map(|(group, _)| group);
    let rows = GROUPS.iter().flat_map(|(_, rows)| *rows);
    let group_width = column_width(groups);
    let row_width = column_width(rows);
    let mut text = String::from("{usage-heading} {usage}\n\n");
    for (group, rows) in GROUPS {
        for (index, row) in rows.iter().enumerate() {
            let label = if index == 0 { group } else { "" };
            let summary = summary(root, row);
            text += &format!("{label:<group_width$}{row:<row_width$}{summary}\n");
        }
    }
    text + "\n" + OVERVIEW_FOOTER
}

/// The width of a column with `cells`, including the gap that follows it.
fn column_width<'a>(cells: impl Iterator<Item = &'a &'a str>) -> usize {
    cells.map(|cell| cell.len()).max().unwrap_or(0) + COLUMN_GAP
}

/// The description of a row of [`GROUPS`].
fn summary(root: &Command, row: &str) -> String {
    match SHARED_SUMMARIES.iter().find(|(shared, _)| *shared == row) {
        Some((_, summary)) => (*summary).to_owned(),
        None => root
            .find_subcommand(row)
            .and_then(Command::get_about)
            .map(ToString::to_string)
            .unwrap_or_default(),
    }
}

/// The text of `dfsctl help TOPIC...`.
///
/// # Errors
/// The words name neither a topic nor a command.
pub(crate) fn render(topic: &[String]) -> Result<String, CliError> {
    let words: Vec<&str> = topic.iter().map(String::as_str).collect();
    let text = match words[..] {
        ["options"] => global_options(),
        ["paths"] => PATHS.to_owned(),
        ["exit-codes"] => exit::HELP.to_owned(),
        _ => {
            let mut root = crate::command();
            root.build();
            let mut command = &mut root;
            for word in &words {
                command = command.find_subcommand_mut(word).ok_or_else(|| {
                    CliError::usage(format!("there is no help for `{}`", words.join(" ")))
                        .hint("`dfsctl --help` lists the commands and topics")
                })?;
            }
            command.render_help().to_string()
        }
    };
    Ok(text.trim_end().to_owned())
}

fn global_options() -> String {
    GlobalArgs::augment_args(Command::new("dfsctl"))
        .before_help(
            "Every command accepts these options, before or after its name. A flag overrides the \
             environment, which overrides the --config file.",
        )
        .mut_args(|arg| arg.hide_env_values(true))
        .disable_help_flag(true)
        .max_term_width(WIDTH_MAX)
        .help_template("{before-help}{all-args}")
        .render_help()
        .to_string()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::{FromArgMatches as _, error::ErrorKind};

    use super::*;
    use crate::cli::Cli;

    /// The height of one screen.
    const LINES_MAX: usize = 30;

    /// The names that lead to `command` and to each command below it.
    fn command_paths(command: &Command, path: &[String]) -> Vec<Vec<String>> {
        let mut paths = vec![path.to_vec()];
        for subcommand in command.get_subcommands() {
            let path = [path, &[subcommand.get_name().to_owned()]].concat();
            paths.extend(command_paths(subcommand, &path));
        }
        paths
    }

    /// What `dfsctl PATH... --help` prints on a terminal with 100 columns.
    fn help_screen(path: &[String]) -> String {
        let line = [&["dfsctl".to_owned()], path, &["--help".to_owned()]].concat();
        let error = crate::command()
            .term_width(WIDTH_MAX)
            .try_get_matches_from(line)
            .expect_err("--help stops the parser");
        assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{path:?}");
        error.to_string()
    }

    #[test]
    fn every_help_fits_on_one_screen() {
        for path in command_paths(&crate::command(), &[]) {
            let screen = help_screen(&path);
            assert!(screen.lines().count() <= LINES_MAX, "{screen}");
            assert!(
                screen.lines().all(|line| line.len() <= WIDTH_MAX),
                "{screen}"
            );
            assert!(!screen.contains("--rpc-timeout"), "{screen}");
        }
    }

    #[test]
    fn every_command_has_examples_that_parse() {
        for path in &command_paths(&crate::command(), &[])[1..] {
            let screen = help_screen(path);
            let (_, section) = screen
                .split_once("Examples:\n")
                .unwrap_or_else(|| panic!("no examples in {screen}"));
            let examples: Vec<&str> = section
                .lines()
                .take_while(|line| !line.is_empty())
                .collect();
            assert!(!examples.is_empty(), "{screen}");
            for example in examples {
                let words: Vec<&str> = example.split_whitespace().collect();
                assert!(
                    words[0] == "dfsctl" && words[1..=path.len()] == path[..],
                    "{example} is not an example of {path:?}"
                );
                let parsed = crate::command()
                    .try_get_matches_from(words)
                    .and_then(|matches| Cli::from_arg_matches(&matches));
                assert!(parsed.is_ok(), "{example}: {parsed:?}");
            }
        }
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut grouped: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, rows)| *rows)
            .flat_map(|row| row.split(", "))
            .collect();
        grouped.push("help");
        grouped.sort_unstable();
        let root = crate::command();
        let commands: BTreeSet<&str> = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(Command::get_name)
            .collect();
        assert_eq!(grouped, Vec::from_iter(commands));
    }

    #[test]
    fn overview_separates_each_row_from_its_summary() {
        let screen = help_screen(&[]);
        let root = crate::command();
        for row in GROUPS.iter().flat_map(|(_, rows)| *rows) {
            let summary = summary(&root, row);
            let cells = [*row, summary.as_str()];
            let has_row = screen.lines().any(|line| {
                let columns = line.split("  ").map(str::trim);
                Vec::from_iter(columns.filter(|cell| !cell.is_empty())).ends_with(&cells)
            });
            assert!(has_row, "{cells:?} in {screen}");
        }
    }

    #[test]
    fn options_topic_lists_every_global_option() {
        let text = render(&["options".into()]).expect("the topic exists");
        for arg in crate::command().get_arguments() {
            let long = arg.get_long().expect("global options have long names");
            assert!(
                long == "help" || arg.is_hide_set() || text.contains(&format!("--{long}")),
                "{long}"
            );
        }
    }

    #[test]
    fn help_command_finds_subcommands() {
        let text = render(&["node".into(), "drain".into()]).expect("the command exists");
        assert!(text.contains("Usage: dfsctl node drain"), "{text}");
        assert!(render(&["nodes".into()]).is_err());
    }
}
