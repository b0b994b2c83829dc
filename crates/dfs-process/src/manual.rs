//! Man pages and shell completion scripts, generated from the definition of a command line.
//!
//! `PROGRAM --generate-manual DIR` writes them for `scripts/package.sh`. The option is recognized
//! before the command line is parsed, so it needs no other option and does not appear in the help.

use std::{
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Arg, Command, Id};
pub use clap_complete::Shell;
use clap_mangen::Man;

/// The section of the manual that a program belongs to: see man-pages(7).
#[derive(Clone, Copy, Debug)]
pub enum ManSection {
    /// User commands.
    User = 1,
    /// System administration commands and daemons.
    Administration = 8,
}

/// Returns the completion script of `command` for `shell`.
#[must_use]
pub fn completion_script(mut command: Command, shell: Shell) -> String {
    let name = command.get_name().to_owned();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, &name, &mut script);
    let script = String::from_utf8_lossy(&script);
    match shell {
        // clap_complete spells a hyphen in the program's name in two ways, so the case labels of
        // subcommands would never match.
        Shell::Bash => script.replace(&name.replace('-', "__subcmd__"), &name.replace('-', "__")),
        _ => script.into_owned(),
    }
}

/// If `args` is `PROGRAM --generate-manual DIR`, writes the man pages and the bash, zsh and fish
/// completion scripts of `command` below `DIR`, in the layout of `/usr/share`, and returns the exit
/// code. Returns `None` for any other command line.
pub fn generate_if_requested(
    args: &[OsString],
    section: ManSection,
    command: impl FnOnce() -> Command,
) -> Option<ExitCode> {
    let dir = match args {
        [_, option, dir] if option == "--generate-manual" => Path::new(dir),
        _ => return None,
    };
    Some(match generate(command(), section, dir) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot write the manual to {}: {error}", dir.display());
            ExitCode::FAILURE
        }
    })
}

fn generate(command: Command, section: ManSection, dir: &Path) -> io::Result<()> {
    let name = command.get_name();
    for (shell, path) in [
        (Shell::Bash, format!("bash-completion/completions/{name}")),
        (Shell::Zsh, format!("zsh/vendor-completions/_{name}")),
        (
            Shell::Fish,
            format!("fish/vendor_completions.d/{name}.fish"),
        ),
    ] {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().unwrap_or(dir))?;
        fs::write(path, completion_script(command.clone(), shell))?;
    }

    let writer = ManPageWriter {
        dir: dir.join(format!("man/man{}", section as u8)),
        section,
        global_options: command
            .get_arguments()
            .filter(|arg| arg.is_global_set())
            .map(|arg| arg.get_id().clone())
            .collect(),
    };
    fs::create_dir_all(&writer.dir)?;
    // A man page also describes the options that `--help` omits for brevity.
    let mut command = command
        .mut_args(|arg| arg.hide_short_help(false).hide_long_help(false))
        .disable_help_subcommand(true);
    command.build();
    writer.write(command)
}

/// Writes one man page for a command and for each of its subcommands.
struct ManPageWriter {
    dir: PathBuf,
    section: ManSection,
    /// Options that only the page of the top-level command describes.
    global_options: Vec<Id>,
}

impl ManPageWriter {
    fn write(&self, command: Command) -> io::Result<()> {
        for subcommand in command.get_subcommands() {
            if !subcommand.is_hide_set() {
                self.write(subcommand.clone().mut_args(|arg| self.hide_global(arg)))?;
            }
        }
        Man::new(command)
            .section((self.section as u8).to_string())
            .source(concat!("dfs ", env!("CARGO_PKG_VERSION")))
            .generate_to(&self.dir)?;
        Ok(())
    }

    fn hide_global(&self, arg: Arg) -> Arg {
        if arg.is_global_set() && self.global_options.contains(arg.get_id()) {
            arg.hide(true)
        } else {
            arg
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command() -> Command {
        let global = Arg::new("color")
            .long("color")
            .help("Colorize the output")
            .hide_short_help(true)
            .hide_long_help(true)
            .global(true);
        let drain = Command::new("drain").arg(Arg::new("deadline").long("deadline"));
        Command::new("tool")
            .arg(global)
            .subcommand(Command::new("node").subcommand(drain))
    }

    #[test]
    fn writes_a_page_per_subcommand_and_a_script_per_shell() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let args = ["tool".into(), "--generate-manual".into(), dir.path().into()];
        let exit = generate_if_requested(&args, ManSection::Administration, command);
        assert_eq!(exit, Some(ExitCode::SUCCESS));

        let read = |path: &str| fs::read_to_string(dir.path().join(path)).expect(path);
        assert!(read("man/man8/tool.8").contains("Colorize the output"));
        let page = read("man/man8/tool-node-drain.8");
        assert!(page.contains("deadline") && !page.contains("color"));
        for script in [
            "bash-completion/completions/tool",
            "zsh/vendor-completions/_tool",
            "fish/vendor_completions.d/tool.fish",
        ] {
            assert!(read(script).contains("deadline"), "{script}");
        }
    }

    #[test]
    fn other_command_lines_are_left_to_the_program() {
        let args = ["tool", "node", "drain"].map(OsString::from);
        assert_eq!(
            generate_if_requested(&args, ManSection::User, command),
            None
        );
    }
}
