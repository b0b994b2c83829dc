//! The two logins of the console, and what each may do.

use dfs_admin_views::error::CliError;

use super::token::SecretToken;

/// What a request may do. [`crate::server::auth`] adds it to the extensions of every request that
/// is logged in.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum LoginRole {
    /// See every page, and perform actions.
    Admin,
    /// See every page.
    ReadOnly,
}

/// The tokens with which a browser logs in.
pub struct LoginTokens {
    admin: SecretToken,
    read_only: SecretToken,
}

impl LoginTokens {
    /// `admin` allows everything that the console offers, and `read_only` allows no action.
    ///
    /// # Errors
    /// The two tokens are equal, so the read-only token would allow actions.
    pub fn new(admin: SecretToken, read_only: SecretToken) -> Result<Self, CliError> {
        if admin.matches(read_only.as_str().as_bytes()) {
            return Err(CliError::usage(
                "cannot use the read-only token: it equals the administrator's token",
            )
            .hint("name another file with --read-only-token-file; it is created if needed"));
        }
        Ok(Self { admin, read_only })
    }

    /// Returns the role that `candidate` is the token of.
    pub(crate) fn role_of(&self, candidate: &[u8]) -> Option<LoginRole> {
        [LoginRole::Admin, LoginRole::ReadOnly]
            .into_iter()
            .find(|role| self.token(*role).matches(candidate))
    }

    pub(crate) fn token(&self, role: LoginRole) -> &SecretToken {
        match role {
            LoginRole::Admin => &self.admin,
            LoginRole::ReadOnly => &self.read_only,
        }
    }
}
