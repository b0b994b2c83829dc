//! The secrets that protect the console.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
};

use dfs_admin_views::error::CliError;
use subtle::ConstantTimeEq as _;

/// Minimum length of a token that an administrator provides.
const TOKEN_CHARS_MIN: usize = 16;

/// A secret that needs no escaping in a URL or a cookie.
pub struct SecretToken(String);

impl SecretToken {
    /// Generates a token of 128 random bits.
    pub fn generate() -> Self {
        Self(hex::encode(rand::random::<[u8; 16]>()))
    }

    /// Reads the token from `path`, or creates that file with mode 0600 and a new token.
    ///
    /// # Errors
    /// The file cannot be read or created, other users can access it, or it holds no valid token.
    pub fn load_or_create(path: &Path) -> Result<Self, CliError> {
        let name = path.display();
        let created = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path);
        match created {
            Ok(mut file) => {
                let token = Self::generate();
                writeln!(file, "{}", token.0)
                    .and_then(|()| file.sync_all())
                    .map_err(|error| CliError::io(format!("cannot write {name}"), &error))?;
                return Ok(token);
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(CliError::io(format!("cannot create {name}"), &error)),
        }

        let (metadata, text) = fs::metadata(path)
            .and_then(|metadata| Ok((metadata, fs::read_to_string(path)?)))
            .map_err(|error| CliError::io(format!("cannot read {name}"), &error))?;
        if metadata.permissions().mode() & 0o006 != 0 {
            return Err(CliError::usage(format!(
                "cannot use the token in {name}: every user can access the file"
            ))
            .hint("delete the file to get a new token, or restrict it with `chmod 600`"));
        }
        let token = text.trim();
        let is_valid = token.len() >= TOKEN_CHARS_MIN
            && token
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        if !is_valid {
            return Err(CliError::usage(format!(
                "cannot use the token in {name}: expected at least {TOKEN_CHARS_MIN} letters, \
                 digits, `-` or `_`"
            ))
            .hint("delete the file to get a new token"));
        }
        Ok(Self(token.to_owned()))
    }

    /// The secret as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Compares in constant time.
    pub(crate) fn matches(&self, candidate: &[u8]) -> bool {
        self.0.as_bytes().ct_eq(candidate).into()
    }
}
