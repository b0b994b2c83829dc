//! Keeps join tokens out of `ps` and out of error messages.

use std::{convert::Infallible, fmt, fs::File, io, os::unix::fs::FileExt as _, str::FromStr};

use dfs_rpc::join::TOKEN_PREFIX;
use procfs::process::Process;

/// Minimum number of characters after `TOKEN_PREFIX` for a word to be masked as a join token.
///
/// At least this many characters precede the secret part of a token, so even a truncated token is
/// masked if it contains any of the secret. A host name that happens to contain the prefix is
/// shorter, and stays readable.
const TOKEN_LENGTH_MIN: usize = 48;

/// An argument that may be a join token. Parsing it never fails, because clap would repeat the
/// value in its error.
#[derive(Clone)]
pub struct SecretArg(String);

impl SecretArg {
    pub(crate) fn reveal(&self) -> &str {
        &self.0
    }
}

impl FromStr for SecretArg {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Debug for SecretArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretArg(..)")
    }
}

/// Overwrites every token in `text` with asterisks, except for its prefix.
fn mask_tokens(text: &mut [u8]) {
    let mut position = 0;
    while position < text.len() {
        if !text[position..].starts_with(TOKEN_PREFIX.as_bytes()) {
            position += 1;
            continue;
        }
        position += TOKEN_PREFIX.len();
        let length = text[position..]
            .iter()
            .take_while(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
            .count();
        if length >= TOKEN_LENGTH_MIN {
            text[position..position + length].fill(b'*');
        }
        position += length;
    }
}

/// Returns `text` with every token masked.
pub(crate) fn redact(text: &str) -> String {
    let mut bytes = text.as_bytes().to_vec();
    mask_tokens(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns whether `text` contains a token.
pub(crate) fn contains_token(text: &str) -> bool {
    redact(text) != text
}

/// Masks the tokens in the argument memory of this process, which is what `/proc/PID/cmdline` shows
/// to every user. See `arg_start` in proc_pid_stat(5).
///
/// # Errors
/// `/proc` is not available.
pub(crate) fn mask_command_line() -> io::Result<()> {
    let stat = Process::myself()
        .and_then(|process| process.stat())
        .map_err(io::Error::other)?;
    let (Some(start), Some(end)) = (stat.arg_start, stat.arg_end) else {
        return Err(io::ErrorKind::Unsupported.into());
    };
    let length = usize::try_from(end.saturating_sub(start)).map_err(io::Error::other)?;
    let memory = File::options()
        .read(true)
        .write(true)
        .open("/proc/self/mem")?;
    let mut arguments = vec![0; length];
    memory.read_exact_at(&mut arguments, start)?;
    mask_tokens(&mut arguments);
    memory.write_all_at(&arguments, start)
}

#[cfg(test)]
mod tests {
    use dfs_rpc::join::{JoinToken, TokenSecret};
    use dfs_types::credential::Role;

    use super::*;

    #[test]
    fn tokens_are_masked_and_host_names_are_not() {
        let token = JoinToken {
            meta_addresses: vec!["a:1".to_owned()],
            authority: [7; 32],
            secret: TokenSecret::random(),
            role: Role::Client,
        };
        let text = token.reveal();
        let stars = "*".repeat(text.len() - TOKEN_PREFIX.len());
        assert_eq!(
            redact(&format!("é '{text}' --x={text}")),
            format!("é 'dfs1-{stars}' --x=dfs1-{stars}")
        );
        assert!(!contains_token("--meta dfs1-meta.example.net:4001 dfs1-"));
        let argument: SecretArg = text.parse().expect("infallible");
        assert!(!contains_token(&format!("{argument:?}")));
    }
}
