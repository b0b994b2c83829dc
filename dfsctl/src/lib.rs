//! dfsctl as a library: the definition of the command line ([`command`]) and its execution
//! ([`run`]).
//!
//! `cli`, `global_args` and `help` define the command line, and `cmd` has one module for each group
//! of commands. `context` owns the connection, `mount_path` translates path arguments, `output` and
//! `table` print results and errors, and `secret` hides join tokens. What the web console also
//! needs is in [`dfs_admin_views`].
//!
//! # JSON
//!
//! The output of `--json` is stable: fields are added, never renamed or removed. A name that is not
//! UTF-8 is printed as text with replacement characters, and its exact bytes are in `KEY_hex`. The
//! shapes are documented at the commands in [`cmd`] and at the views in [`dfs_admin_views`].

pub mod cli;
pub mod cmd;
pub mod global_args;
pub mod help;

mod context;
mod local;
mod mount_path;
mod output;
mod progress;
mod secret;
mod table;

use std::{ffi::OsString, process::ExitCode};

use clap::{ArgMatches, CommandFactory, FromArgMatches, error::ContextKind, parser::ValueSource};
use dfs_admin_views::{error::CliError, exit::ExitStatus};
use dfs_os::failpoint;
use dfs_process::config::ParseError;

use crate::{
    cli::{Cli, Command},
    output::{print_stderr, report_error},
};

/// Definition of the whole command line.
#[must_use]
pub fn command() -> clap::Command {
    help::configure(Cli::command())
}

/// Runs a command line, which includes the program's name, and returns the exit code.
pub fn run(args: Vec<OsString>) -> ExitCode {
    let has_token = args
        .iter()
        .any(|arg| secret::contains_token(&arg.to_string_lossy()));
    if has_token && let Err(error) = secret::mask_command_line() {
        print_stderr(format!(
            "dfsctl: warning: cannot hide the token from `ps`: {error}; pass it in DFS_JOIN_TOKEN"
        ));
    }
    let json_wanted = args.iter().any(|arg| arg == "--json");
    match failpoint::arm() {
        Ok(None) => {}
        Ok(Some(armed)) => eprintln!("dfsctl: warning: {armed}"),
        Err(error) => return report_error(&CliError::usage(error), json_wanted),
    }
    let cli = match dfs_process::config::parse(command(), args.iter().cloned()) {
        Ok(matches) => from_matches(&matches).map_err(ParseError::Clap),
        Err(ParseError::Clap(error)) if is_mount_attempt(&args, &error) => {
            let error =
                CliError::usage("cannot mount with dfsctl: `dfsctl mount` manages existing mounts");
            let hint = "run `mount.dfs MOUNTPOINT`, for example `mount.dfs /mnt/dfs`; see `mount.dfs --help`";
            return report_error(&error.hint(hint), json_wanted);
        }
        Err(error) => Err(error),
    };
    match cli {
        Ok(cli) => {
            let json = cli.global.json;
            match cmd::run(cli) {
                Ok(()) => ExitCode::from(ExitStatus::Ok as u8),
                Err(error) => report_error(&error, json),
            }
        }
        Err(error) => report_parse_error(error, json_wanted),
    }
}

fn from_matches(matches: &ArgMatches) -> Result<Cli, clap::Error> {
    let mut cli = Cli::from_arg_matches(matches)?;
    // `init` and `join` write the file that `--credentials` names. Ignore a value from
    // DFS_CREDENTIALS, which names the file that the user already works with and must not be
    // overwritten.
    if matches!(cli.command, Command::Init(_) | Command::Join(_))
        && matches.value_source("credentials") != Some(ValueSource::CommandLine)
    {
        cli.global.client.credentials = None;
    }
    Ok(cli)
}

/// Whether `args` were rejected with `error` because they give `dfsctl mount` the arguments of
/// mount(8) instead of a subcommand.
fn is_mount_attempt(args: &[OsString], error: &clap::Error) -> bool {
    let context = |kind| error.get(kind).map(ToString::to_string);
    let is_mount_argument = match context(ContextKind::InvalidSubcommand) {
        // Any other word is a misspelled subcommand, for which clap has a suggestion.
        Some(word) => word.contains('/') || context(ContextKind::SuggestedSubcommand).is_none(),
        None => matches!(
            context(ContextKind::InvalidArg).as_deref(),
            Some("-o" | "-t")
        ),
    };
    is_mount_argument
        && command()
            .ignore_errors(true)
            .try_get_matches_from(args)
            .is_ok_and(|matches| {
                matches
                    .subcommand_matches("mount")
                    .is_some_and(|mount| mount.subcommand().is_none())
            })
}

/// Prints the help, the version, or an error of the command line.
fn report_parse_error(error: ParseError, json: bool) -> ExitCode {
    match error {
        ParseError::Clap(error) if !json && secret::contains_token(&error.to_string()) => {
            print_stderr(error.to_string().trim_end());
            ExitCode::from(ExitStatus::Usage as u8)
        }
        ParseError::Clap(error) if !error.use_stderr() || !json => {
            // If even the help text cannot be printed, nothing else can be done.
            drop(error.print());
            ExitCode::from(if error.use_stderr() {
                ExitStatus::Usage
            } else {
                ExitStatus::Ok
            } as u8)
        }
        ParseError::Clap(error) => {
            // The first paragraph describes the error; the others repeat the usage.
            let text = error.to_string();
            let first = text.split("\n\n").next().unwrap_or_default();
            let error = CliError::usage(first.trim_start_matches("error: "));
            report_error(&error.hint("try --help"), json)
        }
        ParseError::File(error) => report_error(&CliError::usage(error), json),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &[&str]) -> Result<Cli, clap::Error> {
        let args = std::iter::once("dfsctl").chain(line.iter().copied());
        from_matches(&command().try_get_matches_from(args)?)
    }

    #[test]
    fn the_command_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn original_commands_keep_their_spelling() {
        for line in [
            &["upload", "--file", "F", "--name", "N"][..],
            &["upload", "--file", "F", "--name", "N", "--resume"],
            &["list"],
            &["list", "--prefix", "P"],
            &["download", "--name", "N", "--out", "F"],
            &["delete", "--name", "N"],
            &["delete", "--id", "1027"],
        ] {
            assert!(parse(line).is_ok(), "{line:?}");
        }
        assert!(parse(&["delete"]).is_err());
        assert!(parse(&["delete", "--name", "N", "--id", "1027"]).is_err());
        assert!(parse(&["delete", "--id", "xyz"]).is_err());
    }

    /// Checks the visible verbs of `group` and of the groups below it.
    fn check_verbs(group: &clap::Command) {
        const SYNONYMS: [&str; 11] = [
            "show", "info", "get", "ls", "delete", "del", "rm", "clear", "revoke", "evict",
            "destroy",
        ];
        let name = group.get_name();
        let verbs: Vec<_> = group
            .get_subcommands()
            .filter(|verb| !verb.is_hide_set())
            .collect();
        for verb in &verbs {
            let word = verb.get_name();
            assert!(
                !SYNONYMS.contains(&word),
                "{name} {word}: use status, list or remove"
            );
            assert_eq!(verb.get_visible_aliases().count(), 0, "{name} {word}");
            check_verbs(verb);
        }
        let has_verbs = verbs.iter().any(|verb| !verb.has_subcommands());
        let can_show = verbs
            .iter()
            .any(|verb| matches!(verb.get_name(), "status" | "list"));
        assert!(!has_verbs || can_show, "{name} has neither status nor list");
    }

    #[test]
    fn all_groups_spell_status_list_and_remove_alike() {
        command()
            .get_subcommands()
            .filter(|group| !group.is_hide_set())
            .for_each(check_verbs);
    }

    #[test]
    fn former_verbs_are_aliases() {
        for (group, former, current, arguments) in [
            ("snapshot", "delete", "remove", "/a s"),
            ("quota", "clear", "remove", "/a"),
            ("policy", "clear", "remove", "/a --class"),
            ("token", "revoke", "remove", "3f2a"),
            ("credential", "revoke", "remove", "web-1"),
            ("s3 key", "revoke", "remove", "reports"),
            ("clients", "evict", "remove", "7"),
            ("ca", "show", "status", "--pem"),
            ("node", "status", "list", ""),
            ("meta", "list", "status", ""),
        ] {
            let parsed = |verb| {
                let line = format!("{group} {verb} {arguments}");
                let cli = parse(&line.split_whitespace().collect::<Vec<_>>()).expect(&line);
                format!("{:?}", cli.command)
            };
            assert_eq!(parsed(former), parsed(current));
        }
    }

    #[test]
    fn global_options_are_accepted_before_and_after_the_command() {
        for line in [
            &["--meta", "a:1,b:2", "--json", "status"][..],
            &["status", "--json", "--meta", "a:1,b:2"],
        ] {
            let cli = parse(line).expect("parses");
            assert_eq!(cli.global.client.meta, ["a:1", "b:2"]);
            assert!(cli.global.json);
        }
    }

    #[test]
    fn commands_parse_their_options() {
        for line in [
            "ls",
            "ls -l /a",
            "upload -r --file D --name N",
            "download -r --name N --out D",
            "meta backup --force F",
            "stat /a",
            "cat /a",
            "mkdir -p /a/b",
            "rm -r /a",
            "mv /a /b",
            "status",
            "node list",
            "df",
            "trash list --prefix /a --since 2h",
            "trash restore /a --to /b --parents",
            "trash restore -r /a",
            "trash restore -r /a --reason expired,removed --since 2026-01-31T12:34 --until 1h -y",
            "trash empty --older-than 12h --yes /a",
            "trash retention",
            "trash retention 0",
            "quota set /a --bytes 1G --inodes 10",
            "policy set /a --replicas 2 --write-once --trash-retention 0 --yes",
            "policy set /a --class ssd --cold-class hdd --cold-after 7d --dry-run",
            "policy set /a --expire-after off",
            "policy set --cluster --replicas 2 --write-quorum 2 --erasure-after 1d",
            "policy remove --cluster --class",
            "policy remove /a --class --expire-after",
            "class set ssd --cold-class hdd --cold-after 0",
            "wait placed",
            "du",
            "wait healthy --timeout 10s",
            "events",
            "fsck",
            "fsck /a --verify",
            "explain /a",
            "events --follow --since 10m --kind node-state,repair-progress -n 5",
            "meta status",
            "repair status",
            "repair queue",
            "repair now",
            "repair now /a",
            "repair limits",
            "repair limits --streams 2 --rate 100M",
            "repair limits --rate 0",
            "replication",
            "replication set 3",
            "policy set --cluster --write-quorum 2",
            "replication set 2 --write-quorum 2 --dry-run --yes",
            "scrub status --json",
            "scrub start storage-1 storage-2",
            "scrub pause",
            "scrub resume storage-3",
            "dev up -m 3 -s 4 --dir D --mount M --replication 3 --heartbeat-interval 1s --suspect-timeout 2s --dead-timeout 5s --capacity 1G",
            "dev up --meta-arg --raft-heartbeat=50ms --storage-arg --rack=r --mount-opt allow_other",
            "dev up --data-encryption off --certificate-lifetime 1m",
            "init --advertise h --ca-cert C --ca-key K --certificate-lifetime 7d --no-start",
            "join - --data-dir /a --data-dir /b --rack r --credentials F",
            "token create --role client --path /a --ro --uid 1 --gid 2 --ttl 1h",
            "credential remove web-1",
            "clients remove 7",
            "dev status --json",
            "dev down --dir D",
            "dev kill storage-2",
            "dev start meta-1",
            "dev stop mount",
            "dev pause storage-1",
            "dev resume storage-1",
        ] {
            assert!(
                parse(&line.split(' ').collect::<Vec<_>>()).is_ok(),
                "{line}"
            );
        }
        for line in [
            "wait",
            "upload F",
            "upload --name N",
            "upload --file F N",
            "upload F N --name N",
            "download",
            "download N F --out F",
            "nodes",
            "upload -r --resume --file D --name N",
            "wait healthy --timeout 10",
            "dev up -s 0",
            "dev up --data-encryption maybe",
            "init --ca-cert C",
            "init --certificate-lifetime 1s",
            "token create",
            "token create --role root",
            "token create --role client --path a",
            "token create --role client --gid 2",
            "token create --role client --uid 1 --root-squash",
            "dev kill storage-0",
            "dev kill nobody",
            "mv /a",
            "repair limits --streams 0",
            "replication set 0",
            "quota set /a",
            "policy set /a --yes",
            "policy set --replicas 2",
            "policy set /a --cluster --replicas 2",
            "policy set /a --replicas 2 --write-quorum 2",
            "policy set --cluster --expire-after 1d",
            "policy remove --cluster",
            "policy set /a --replicas 0",
            "policy set /a --dry-run",
            "policy set /a --class SSD",
            "policy set /a --expire-after 0",
            "class set",
            "snapshot create /a b/c",
            "snapshot remove /a",
            "repair",
            "scrub",
        ] {
            assert!(
                parse(&line.split(' ').collect::<Vec<_>>()).is_err(),
                "{line}"
            );
        }
    }

    #[test]
    fn join_writes_the_file_of_the_flag_but_not_a_default() {
        let written = |line: &str| {
            let command = command().mut_arg("credentials", |arg| arg.default_value("in-use"));
            let matches = command.try_get_matches_from(line.split(' '));
            let cli = from_matches(&matches.expect("parses")).expect("fits");
            cli.global.client.credentials
        };
        assert_eq!(written("dfsctl join T"), None);
        assert_eq!(written("dfsctl join T --credentials F"), Some("F".into()));
        assert_eq!(written("dfsctl --credentials F join T"), Some("F".into()));
    }

    #[test]
    fn arguments_of_mount_are_recognized() {
        for (line, is_attempt) in [
            ("dfsctl mount /mnt/dfs", true),
            ("dfsctl mount data", true),
            ("dfsctl --json mount host:/ /mnt/list", true),
            ("dfsctl mount -o ro /mnt/dfs", true),
            ("dfsctl mount lst", false),
            ("dfsctl mount", false),
            ("dfsctl mount status -o", false),
            ("dfsctl node /mnt/dfs", false),
        ] {
            let args: Vec<OsString> = line.split(' ').map(Into::into).collect();
            let error = command().try_get_matches_from(&args).expect_err(line);
            assert_eq!(is_mount_attempt(&args, &error), is_attempt, "{line}");
        }
    }

    #[test]
    fn paths_need_not_be_utf8() {
        use std::os::unix::ffi::OsStringExt as _;
        let args = [
            "dfsctl".into(),
            "cat".into(),
            OsString::from_vec(b"/a\xff".to_vec()),
        ];
        let cli = Cli::from_arg_matches(&command().try_get_matches_from(args).expect("parses"))
            .expect("fits");
        assert!(
            matches!(cli.command, Command::Cat(cat) if cat.path == OsString::from_vec(b"/a\xff".to_vec()))
        );
    }
}
