//! Client options as command-line flags, environment variables and configuration file keys.

use std::{env, fs, path::PathBuf};

use clap::Args;
use dfs_client::{Credentials, CredentialsError, Options};
use dfs_process::memory;
use dfs_types::units::{ByteSize, HumanDuration};

/// The machine's credentials files, which `dfsctl init` and `dfsctl join` write.
const ADMIN_CREDENTIALS: &str = "/etc/dfs/admin.pem";
const CLIENT_CREDENTIALS: &str = "/etc/dfs/client.pem";
/// The directory of the credentials files of the machine's servers.
const SERVER_CREDENTIALS_DIR: &str = "/var/lib/dfs";

/// The smallest memory budget. Pipelining needs room for four chunks of the default size.
const MEMORY_BYTES_MIN: u64 = 16 << 20;
/// The default memory budget of a machine with 1 to 32 GiB of memory.
const MEMORY_BYTES_USUAL: u64 = 256 << 20;
/// The largest default memory budget. It is enough for 400 Gbit/s at a latency of 50 ms.
const MEMORY_BYTES_DEFAULT_MAX: u64 = 4 << 30;
/// The largest number of concurrent chunk uploads of a file.
const PARALLEL_UPLOADS_MAX: u16 = 64;

/// Flags shared by all client programs, for use with `#[command(flatten)]`.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Client")]
pub struct ClientArgs {
    /// Metadata node addresses, as host or host:port, separated by commas [default: those in the
    /// credentials file]
    #[arg(long, env = "DFS_META_ADDRS", value_name = "HOST[:PORT],...", value_delimiter = ',', global = true,
          value_parser = dfs_rpc::transport::parse_meta_address)]
    pub meta: Vec<String>,
    /// Credentials file [default: the first that exists of ~/.config/dfs/credentials.pem,
    /// /etc/dfs/admin.pem and /etc/dfs/client.pem]
    #[arg(long, env = "DFS_CREDENTIALS", value_name = "FILE", global = true)]
    pub credentials: Option<PathBuf>,
    /// Deadline for one operation, including retries
    #[arg(
        long,
        env = "DFS_DEADLINE",
        value_name = "TIME",
        default_value = "30s",
        global = true
    )]
    pub deadline: HumanDuration,
    /// Timeout for one RPC, after which it is retried on another server
    #[arg(
        long,
        env = "DFS_RPC_TIMEOUT",
        value_name = "TIME",
        default_value = "10s",
        global = true,
        hide = true
    )]
    pub rpc_timeout: HumanDuration,
    /// Concurrent chunk uploads per file [default: 12 for each 256M of --memory, from 12 to 64]
    #[arg(long, env = "DFS_PARALLEL_UPLOADS", value_name = "COUNT", global = true, hide = true,
          value_parser = clap::value_parser!(u16).range(1..=i64::from(PARALLEL_UPLOADS_MAX)))]
    pub parallel_uploads: Option<u16>,
    /// Memory for write buffers and read-ahead, shared by all open files (at least 16M) [default:
    /// 1/128 of the memory of the machine or cgroup, from 256M to 4G, but at most a quarter of it]
    #[arg(long, env = "DFS_MEMORY", value_name = "SIZE", global = true, value_parser = parse_memory)]
    pub memory: Option<ByteSize>,
    /// Maximum read-ahead per open file [default: 1/32 of --memory, at least 32M]
    #[arg(long, env = "DFS_READ_AHEAD", value_name = "SIZE", global = true)]
    pub read_ahead: Option<ByteSize>,
    /// This host's name in storage node addresses; local storage nodes are preferred
    #[arg(long, env = "DFS_LOCAL_HOST", value_name = "HOST", global = true)]
    pub local_host: Option<String>,
    /// Read replicas on this host directly from their files instead of over the network
    #[arg(long, env = "DFS_SHORT_CIRCUIT", value_name = "on|off", default_value = "on", global = true,
          action = clap::ArgAction::Set, value_parser = parse_on_off)]
    pub short_circuit: bool,
}

impl ClientArgs {
    /// Returns the credentials file: that of `--credentials`, or else the first existing default.
    /// If none exists, it is `/etc/dfs/client.pem`.
    #[must_use]
    pub fn credentials_path(&self) -> PathBuf {
        if let Some(path) = &self.credentials {
            return path.clone();
        }
        user_credentials_path()
            .into_iter()
            .chain([ADMIN_CREDENTIALS.into()])
            .find(|path| path.exists())
            .unwrap_or_else(|| CLIENT_CREDENTIALS.into())
    }

    /// Reads the credentials file and converts the flags to [`Options`]. `description` identifies
    /// this client to administrators. Blocks.
    ///
    /// # Errors
    /// The credentials file is missing, unreadable or damaged.
    pub fn options(&self, description: impl Into<String>) -> Result<Options, CredentialsError> {
        let credentials = Credentials::load(&self.credentials_path())?;
        let meta = if self.meta.is_empty() {
            let mut local = server_credentials();
            let others = [ADMIN_CREDENTIALS, CLIENT_CREDENTIALS];
            local.extend(
                others
                    .iter()
                    .flat_map(|path| Credentials::load(path.as_ref())),
            );
            known_addresses(&credentials, &local)
        } else {
            self.meta.clone()
        };
        let defaults = Options::new(meta, credentials);
        let memory_bytes = match self.memory {
            Some(size) => size.0,
            None => memory::usable_bytes().map_or(MEMORY_BYTES_USUAL, default_memory_bytes),
        };
        let default_read_ahead = defaults.read_ahead_max_bytes.max(memory_bytes / 32);
        let default_uploads = (defaults.parallel_uploads
            * (memory_bytes / MEMORY_BYTES_USUAL).max(1) as usize)
            .min(PARALLEL_UPLOADS_MAX.into());
        Ok(Options {
            description: description.into(),
            deadline: self.deadline.0,
            rpc_timeout: self.rpc_timeout.0,
            memory_bytes,
            parallel_uploads: self.parallel_uploads.map_or(default_uploads, usize::from),
            read_ahead_max_bytes: self.read_ahead.map_or(default_read_ahead, |size| size.0),
            local_host: self.local_host.clone(),
            short_circuit: self.short_circuit,
            ..defaults
        })
    }
}

/// Returns the credentials of this machine's servers that the caller can read, ordered by file
/// name. Blocks.
#[must_use]
pub fn server_credentials() -> Vec<Credentials> {
    // Most machines have no server, and only root can read the files of one.
    let entries = fs::read_dir(SERVER_CREDENTIALS_DIR).into_iter().flatten();
    let mut paths: Vec<PathBuf> = entries
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|suffix| suffix == "pem") && path.is_file())
        .collect();
    paths.sort();
    paths
        .iter()
        .flat_map(|path| Credentials::load(path))
        .collect()
}

/// Returns the addresses of the metadata nodes in `credentials`, followed by those in the `local`
/// credentials that belong to the same cluster.
///
/// A credentials file is updated with new metadata nodes only while a process uses it. A file that
/// was idle while the cluster grew names only the first node, which may be gone, whereas the file
/// of a running server or mount is current.
fn known_addresses(credentials: &Credentials, local: &[Credentials]) -> Vec<String> {
    let authorities = |credentials: &Credentials| {
        let authorities = credentials.trust_bundle().authorities.into_iter();
        authorities.map(|authority| authority.certificate)
    };
    let own: Vec<_> = authorities(credentials).collect();
    let of_same_cluster = local
        .iter()
        .filter(|other| authorities(other).any(|authority| own.contains(&authority)));
    let mut addresses = credentials.meta_addresses();
    for address in of_same_cluster.flat_map(Credentials::meta_addresses) {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses
}

/// Returns the default memory budget of a process that may use `usable_bytes`. The budget is a
/// small fraction, because applications need the memory, and a machine may have many mounts.
fn default_memory_bytes(usable_bytes: u64) -> u64 {
    let share = (usable_bytes / 128).clamp(MEMORY_BYTES_USUAL, MEMORY_BYTES_DEFAULT_MAX);
    share.min(usable_bytes / 4).max(MEMORY_BYTES_MIN)
}

/// Returns `$XDG_CONFIG_HOME/dfs/credentials.pem`, by default under `~/.config`, or `None` if the
/// user has no home directory.
#[must_use]
pub fn user_credentials_path() -> Option<PathBuf> {
    let config_home = env::var_os("XDG_CONFIG_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute())
        .or_else(|| Some(env::home_dir()?.join(".config")))?;
    Some(config_home.join("dfs/credentials.pem"))
}

fn parse_on_off(text: &str) -> Result<bool, &'static str> {
    match text {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err("expected on or off"),
    }
}

fn parse_memory(text: &str) -> Result<ByteSize, String> {
    let size: ByteSize = text
        .parse()
        .map_err(|error: dfs_types::units::ParseUnitError| error.to_string())?;
    if size.0 >= MEMORY_BYTES_MIN {
        Ok(size)
    } else {
        Err(format!("{size} is less than 16M"))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::Parser;
    use dfs_rpc::security::CertificateIssuer;
    use dfs_types::credential::{AccessScope, Role};

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        client: ClientArgs,
    }

    fn parse(args: &[&str]) -> Result<ClientArgs, clap::Error> {
        let args = std::iter::once("x").chain(args.iter().copied());
        Ok(Program::try_parse_from(args)?.client)
    }

    #[test]
    fn flag_defaults_match_options_and_addresses_default_to_the_credentials() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("client.pem");
        let file = path.to_str().expect("UTF-8");
        let without_meta = ClientArgs {
            meta: Vec::new(),
            ..parse(&["--credentials", file]).expect("parses")
        };
        let error = without_meta.options("test").expect_err("there is no file");
        assert!(error.to_string().contains(file), "{error}");

        let issuer = CertificateIssuer::generate(Duration::from_secs(60)).expect("generated");
        let addresses = vec!["c:3".to_owned()];
        let issued = issuer.issue("test", Role::Client, AccessScope::default(), addresses);
        issued.expect("issued").save(&path).expect("saved");
        assert_eq!(without_meta.options("test").expect("loads").meta, ["c:3"]);

        let large = parse(&["--credentials", file, "--memory", "4G"]).expect("parses");
        let large = large.options("test").expect("loads");
        assert_eq!(large.read_ahead_max_bytes, 128 << 20);
        assert_eq!(large.parallel_uploads, 64);

        // Only the default of the memory budget depends on the machine.
        let args = parse(&[
            "--credentials",
            file,
            "--meta",
            "a:1,b:2",
            "--memory",
            "256M",
        ]);
        let parsed = args.expect("parses").options("test").expect("loads");
        let expected = Options {
            description: "test".into(),
            ..Options::new(vec!["a:1".into(), "b:2".into()], parsed.credentials.clone())
        };
        assert_eq!(format!("{parsed:?}"), format!("{expected:?}"));
    }

    #[test]
    fn addresses_of_other_files_count_only_within_the_cluster() {
        let issuer = || CertificateIssuer::generate(Duration::from_secs(60)).expect("generated");
        let issue = |issuer: &CertificateIssuer, addresses: &[&str]| {
            let addresses = addresses.iter().map(ToString::to_string).collect();
            let issued = issuer.issue("test", Role::Client, AccessScope::default(), addresses);
            issued.expect("issued")
        };
        let ours = issuer();
        let local = [issue(&issuer(), &["x:1"]), issue(&ours, &["b:1", "a:1"])];
        let known = known_addresses(&issue(&ours, &["a:1"]), &local);
        assert_eq!(known, ["a:1", "b:1"]);
    }

    #[test]
    fn default_memory_follows_the_machine() {
        for (usable_mib, expected_mib) in [
            (32, 16),
            (512, 128),
            (2 << 10, 256),
            (32 << 10, 256),
            (256 << 10, 2048),
            (2 << 20, 4096),
        ] {
            assert_eq!(default_memory_bytes(usable_mib << 20), expected_mib << 20);
        }
    }

    #[test]
    fn errors_name_the_invalid_value() {
        for (flag, value) in [
            ("--meta", "host:nonsense"),
            ("--memory", "1M"),
            ("--deadline", "5"),
        ] {
            let error = parse(&[flag, value]).expect_err("refused").to_string();
            assert!(error.contains(value), "{error}");
        }
        assert_eq!(
            parse(&["--deadline", "5s"]).expect("parses").deadline.0,
            Duration::from_secs(5)
        );
    }
}
