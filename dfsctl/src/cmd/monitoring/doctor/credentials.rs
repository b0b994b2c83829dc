//! Checks of a credentials file that do not need the cluster.

use std::{
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use dfs_admin_views::format::{format_utc, quote_path};
use dfs_client::{Credentials, CredentialsError};
use dfs_types::credential::Role;

use super::{
    local_io::{run_blocking, stat_small_file},
    report::{Check, DoctorCode},
};

/// An intact credentials file.
pub(super) struct LoadedCredentials {
    path: PathBuf,
    mode: u32,
    credentials: Credentials,
}

/// # Errors
/// The file cannot be read in time, or is damaged. The message omits the path.
pub(super) async fn load(path: &Path) -> io::Result<LoadedCredentials> {
    let path = path.to_owned();
    run_blocking(move || {
        let mode = stat_small_file(&path)?.mode() & 0o777;
        let credentials = Credentials::load(&path).map_err(|error| match error {
            CredentialsError::Read { source, .. } => source,
            CredentialsError::Malformed { reason, .. } => io::Error::other(reason),
            other => io::Error::other(other),
        })?;
        Ok(LoadedCredentials {
            path,
            mode,
            credentials,
        })
    })
    .await
}

/// Returns the failed check for an error of [`load`].
pub(super) fn unusable(path: &Path, error: &io::Error) -> Check {
    let next_step = if error.kind() == io::ErrorKind::PermissionDenied {
        "run as the owner of the file, or name another file with --credentials"
    } else {
        "run `dfsctl join TOKEN`, or name another file with --credentials"
    };
    let message = format!("cannot use the file: {error}");
    Check::fail(
        DoctorCode::CredentialsFile,
        path.display(),
        message,
        next_step,
    )
}

/// Returns the next step that replaces an expired or rejected credential.
pub(super) fn replacement_step(role: Role) -> String {
    match role {
        Role::Admin => {
            "run `dfsctl credential issue --role admin --out FILE` on a metadata node".to_owned()
        }
        _ => format!(
            "get a token with `dfsctl token create --role {role}` and run `dfsctl join TOKEN`"
        ),
    }
}

impl LoadedCredentials {
    pub(super) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Checks the content, the mode and the expiry at `now_ns`, in nanoseconds since the Unix
    /// epoch.
    pub(super) fn check(&self, now_ns: i64) -> [Check; 3] {
        let credential = self.credentials.credential();
        let mut message = format!("{} holds {credential}", self.path.display());
        if !credential.scope.is_unrestricted() {
            message += &format!(", restricted to {}", credential.scope);
        }
        [
            Check::ok(DoctorCode::CredentialsFile, &credential.name, message),
            self.check_mode(&credential.name),
            self.check_expiry(&credential.name, now_ns),
        ]
    }

    fn check_mode(&self, name: &str) -> Check {
        let code = DoctorCode::CredentialsMode;
        let mode = self.mode;
        // Sharing a client credential with a group is a legitimate choice.
        if mode & 0o027 == 0 {
            return Check::ok(code, name, format!("mode {mode:04o}"));
        }
        Check::warn(
            code,
            name,
            format!("mode {mode:04o} exposes the private key to other users"),
            format!("run `chmod 600 {}`", quote_path(&self.path)),
        )
    }

    fn check_expiry(&self, name: &str, now_ns: i64) -> Check {
        let code = DoctorCode::CredentialsExpiry;
        let role = self.credentials.credential().role;
        let expires_ns = self.credentials.expires_ns();
        let expiry = format_utc(expires_ns);
        if expires_ns <= now_ns {
            let message = format!("expired at {expiry} UTC");
            if role == Role::Meta {
                let next_step = "start dfs-meta, which renews its own certificate";
                return Check::warn(code, name, message, next_step);
            }
            let next_step = format!("if the clock is correct, {}", replacement_step(role));
            return Check::fail(code, name, message, next_step);
        }
        let remaining_s = expires_ns.abs_diff(now_ns) / 1_000_000_000;
        // The same threshold as that of the health check CERTIFICATE_EXPIRING.
        if remaining_s < self.credentials.trust_bundle().certificate_lifetime_s / 4 {
            return Check::warn(
                code,
                name,
                format!("expires at {expiry} UTC and has not been renewed"),
                "make sure that its process runs, reaches the leader and can write the file",
            );
        }
        Check::ok(code, name, format!("valid until {expiry} UTC"))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dfs_rpc::security::CertificateIssuer;
    use dfs_types::credential::AccessScope;

    use super::*;

    #[test]
    fn expiry_warns_in_the_last_quarter_and_fails_afterwards() {
        let issuer = CertificateIssuer::generate(Duration::from_secs(4000)).expect("generated");
        let issued = issuer.issue("web", Role::Client, AccessScope::default(), Vec::new());
        let file = LoadedCredentials {
            path: "web.pem".into(),
            mode: 0o600,
            credentials: issued.expect("issued"),
        };
        for (remaining_s, expected) in [(1001, "OK"), (999, "WARN"), (-1, "FAIL")] {
            let now_ns = file.credentials.expires_ns() - remaining_s * 1_000_000_000;
            let check = serde_json::to_value(file.check_expiry("web", now_ns)).expect("serializes");
            assert_eq!(check["status"], expected);
        }
    }
}
