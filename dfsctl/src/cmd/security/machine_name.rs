//! The name that this machine has in its credentials and, if it runs a server, as a node. The
//! default is derived from the host name.

use dfs_admin_views::error::CliError;
use dfs_types::credential::{CREDENTIAL_NAME_MAX, Role};

use crate::context::host_name;

/// Returns the host name, adapted to the rules for the names of credentials and nodes.
pub(in crate::cmd) fn default_name(role: Role) -> String {
    sanitize_name(&host_name(), role)
}

/// Refuses a name from [`default_name`] if it is `localhost`, which all machines without a
/// configured host name share.
pub(in crate::cmd) fn check_default_name(name: &str) -> Result<(), CliError> {
    if name.split('.').next() != Some("localhost") {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "cannot name this machine after its host name: {name} does not distinguish it from others"
    ))
    .hint("specify --name NAME, or set a host name with `hostnamectl set-hostname`"))
}

fn sanitize_name(host_name: &str, role: Role) -> String {
    let name: String = host_name
        .chars()
        .map(|c| if is_name_character(c) { c } else { '_' })
        .take(CREDENTIAL_NAME_MAX)
        .collect();
    if name.is_empty() {
        return role.to_string();
    }
    name
}

pub(in crate::cmd) fn is_name_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || ['-', '_', '.'].contains(&c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_become_valid_names() {
        assert_eq!(sanitize_name("web-1.lan", Role::Client), "web-1.lan");
        assert_eq!(sanitize_name("a b/é", Role::Client), "a_b__");
        assert_eq!(sanitize_name("", Role::Storage), "storage");
        assert_eq!(sanitize_name("node-0", Role::Storage), "node-0");
        assert_eq!(sanitize_name("node-0", Role::Meta), "node-0");
        assert_eq!(sanitize_name(&"x".repeat(99), Role::Meta).len(), 64);
    }

    #[test]
    fn localhost_is_no_default_name() {
        assert!(check_default_name("localhost").is_err());
        assert!(check_default_name("localhost.localdomain").is_err());
        assert_eq!(check_default_name("oak.localdomain"), Ok(()));
    }
}
