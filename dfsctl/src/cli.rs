//! The command line: global options and top-level commands.

use std::{ffi::OsString, str::FromStr};

use clap::{Parser, Subcommand};
use dfs_admin_views::error::CliError;
use dfs_process::manual::Shell;
use dfs_types::ChunkId;

use crate::{
    cmd::{
        dev,
        files::{clone, copy, fs, namespace, trash, trash::TrashCommand, warmup},
        meta,
        monitoring::{bench, console, doctor, events, explain, top, wait},
        mount,
        recovery::{backup, mirror},
        security::{ca, clients, credential, s3, token},
        setup,
        storage::{
            class, erasure, fsck, node, rebalance, repair, repair::RepairCommand, replication,
            safe_mode, scrub,
        },
        subvolumes::{
            policy, policy::PolicyCommand, quota, quota::QuotaCommand, snapshot,
            snapshot::SnapshotCommand, subvolume, subvolume::SubvolumeCommand,
        },
    },
    global_args::GlobalArgs,
    help::{HelpArgs, examples},
    mount_path::{MountedCluster, PathChange, PathTranslator},
};

/// Manage a dfs cluster and its files
#[derive(Parser, Debug)]
#[command(name = "dfsctl", version)]
pub struct Cli {
    /// Options that every command accepts.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The top-level commands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Upload a local file or directory tree
    ///
    /// As with cp(1), the copy is placed inside DST if that is a directory. A file appears, or
    /// replaces an existing one, when its upload is complete.
    ///
    /// -r copies symbolic links, modes and modification times, and skips files whose size and time
    /// match. Write SRC/. to copy a directory's contents, and to continue an interrupted copy.
    #[command(override_usage = "dfsctl upload [OPTIONS] <SRC> <DST>")]
    #[command(after_help = examples![
        "dfsctl upload model.bin /models/",
        "dfsctl upload -r ./images/. /datasets/images",
        "dfsctl upload --file model.bin --name /models/v2.bin --resume",
    ])]
    Upload(copy::UploadArgs),
    /// Download a file or directory tree
    ///
    /// As with cp(1), the copy is placed inside DST if that is a directory. Each file is replaced
    /// atomically. If a file changes meanwhile, its download restarts, and fails after a few
    /// attempts.
    ///
    /// -r copies symbolic links, modes and modification times, and skips files whose size and time
    /// match. Write SRC/. to copy a directory's contents, and to continue an interrupted copy.
    #[command(override_usage = "dfsctl download [OPTIONS] <SRC> [DST]")]
    #[command(after_help = examples![
        "dfsctl download /models/v2.bin .",
        "dfsctl download -r /datasets/images/. ./images",
        "dfsctl download --name /models/v2.bin --out model.bin",
    ])]
    Download(copy::DownloadArgs),
    /// List files recursively by path prefix, with their ids
    #[command(after_help = examples!["dfsctl list --prefix /models/"])]
    List(copy::ListArgs),
    /// Delete a file by name or id
    #[command(after_help = examples![
        "dfsctl delete --name /models/v1.bin",
        "dfsctl delete --id 1027",
    ])]
    Delete(copy::DeleteArgs),
    /// List a directory
    #[command(after_help = examples!["dfsctl ls -l /datasets", "dfsctl ls /mnt/dfs/datasets"])]
    Ls(namespace::LsArgs),
    /// Show the attributes of a file and the nodes that store it
    #[command(after_help = examples!["dfsctl stat /datasets/train.parquet"])]
    Stat(namespace::StatArgs),
    /// Write a file to standard output
    #[command(after_help = examples!["dfsctl cat /logs/job.log"])]
    Cat(namespace::CatArgs),
    /// Create directories
    #[command(after_help = examples!["dfsctl mkdir -p /datasets/2026/01"])]
    Mkdir(fs::MkdirArgs),
    /// Remove files and directories
    ///
    /// Removed files can be restored with `dfsctl trash restore` until they expire.
    ///
    /// With -r, a directory moves to the trash atomically, as one entry, however large it is. It
    /// counts against its quota until it expires or `dfsctl trash empty PATH` deletes it. A
    /// subvolume must first be made an ordinary directory with `dfsctl subvolume remove`.
    #[command(after_help = examples!["dfsctl rm /logs/job.log", "dfsctl rm -r /datasets/old"])]
    Rm(fs::RmArgs),
    /// Move or rename a file or directory
    #[command(after_help = examples!["dfsctl mv /incoming/a.csv /datasets/"])]
    Mv(fs::MvArgs),
    /// List and restore removed or replaced files
    ///
    /// The trash keeps files that were removed, renamed over or rewritten with O_TRUNC, and trees
    /// that were removed with `dfsctl rm -r`, for 24 hours by default. Bytes that were overwritten
    /// in place are not kept, nor are directories that were removed through a mount.
    /// Content that existed for less than 10 seconds is kept only while its path has fewer than 8
    /// entries. When space runs low, entries are evicted early, unless a policy sets their
    /// retention.
    #[command(after_help = examples![
        "dfsctl trash list --since 2h",
        "dfsctl trash restore /reports/q3.pdf",
    ])]
    Trash(trash::TrashArgs),
    /// Copy a file or tree without copying its data
    ///
    /// The clone shares the chunks of the source. Existing files are never overwritten.
    #[command(after_help = examples!["dfsctl clone -r /datasets/v1 /datasets/v2"])]
    Clone(clone::CloneArgs),
    /// Create, compare and restore snapshots of a directory
    ///
    /// A snapshot is a read-only copy that shares all unchanged data with the directory. It appears
    /// as PATH/.snapshot/NAME, which listings of PATH omit.
    #[command(after_help = examples![
        "dfsctl snapshot create /data before-cleanup",
        "dfsctl snapshot diff /data before-cleanup",
        "dfsctl snapshot schedule /data --hourly 24 --daily 7",
    ])]
    Snapshot(snapshot::SnapshotArgs),
    /// Limit the bytes and inodes of a directory
    ///
    /// A change that would exceed a limit fails with EDQUOT. Snapshots and single files in the
    /// trash do not count, but a tree from `dfsctl rm -r` counts until it leaves the trash.
    #[command(after_help = examples![
        "dfsctl quota set /teams/vision --bytes 10T",
        "dfsctl quota list",
    ])]
    Quota(quota::QuotaArgs),
    /// Set how the files of a directory or of the cluster are stored, and for how long
    #[command(after_help = examples![
        "dfsctl policy set /scratch --replicas 2",
        "dfsctl policy set --cluster --trash-retention 7d",
        "dfsctl policy list",
    ])]
    Policy(policy::PolicyArgs),
    /// Manage the directories with snapshots, a quota or a policy
    ///
    /// Snapshots, quotas and policies belong to a subvolume, and their commands create it when
    /// needed. They also cover the subvolumes nested in it. Renames and hard links across a
    /// boundary fail with EXDEV, so mv(1) copies instead.
    #[command(after_help = examples!["dfsctl subvolume list"])]
    Subvolume(subvolume::SubvolumeArgs),
    /// Keep a read-only copy of a directory in another cluster
    #[command(after_help = examples![
        "dfsctl mirror token /data",
        "dfsctl mirror create /data --to dfs1-...",
    ])]
    Mirror(mirror::MirrorArgs),
    /// Keep encrypted backups of a directory on a disk or in an S3 bucket
    ///
    /// A repository and its key suffice to restore. For s3://, the variables AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL select the server.
    #[command(after_help = examples![
        "dfsctl backup create /data --to s3://backups/data --key data.key",
        "dfsctl backup restore s3://backups/data --key data.key --to /data",
    ])]
    Backup(backup::BackupArgs),
    /// Run the scheduled transfers of all mirrors and backups
    ///
    /// Runs until it is stopped, and needs the role admin. Its state is in the cluster, so several
    /// workers can run, and take over from each other.
    #[command(after_help = examples!["dfsctl worker --log info"])]
    Worker,
    /// Show cluster health and what is at risk
    ///
    /// Health is OK if no check fails, WARN if the cluster serves all requests but needs attention,
    /// and ERR if requests fail or one more failure loses data. Each failed check is listed with
    /// its code and the next step.
    ///
    /// Exits with 0 for OK, 9 for WARN and 5 for ERR, or with 6 if no leader responds within 10
    /// seconds.
    #[command(after_help = examples!["dfsctl status", "dfsctl status --json --meta meta-1:4001"])]
    Status,
    /// Show the live load by client, directory and storage node
    ///
    /// Keys: 1 to 4 or Tab select the view, s and S the sort column, r reverses the order, the
    /// arrow keys scroll, p pauses and q quits. Without a terminal, or with --once or --json,
    /// prints the current load and exits.
    #[command(after_help = examples!["dfsctl top", "dfsctl top --once"])]
    Top(top::TopArgs),
    /// Serve the web console
    ///
    /// Prints two login URLs, and runs until it is interrupted. Anyone with the first acts with the
    /// credentials of this command; the second is read-only. To keep a console running, enable the
    /// service dfs-console.
    #[command(after_help = examples![
        "dfsctl console",
        "dfsctl console --listen 0.0.0.0:4080 --tls-name admin.example.net",
    ])]
    Console(console::ConsoleArgs),
    /// Show used and available space
    ///
    /// Sizes count every replica. STORABLE is the amount of file data that still fits. BACKUPS is
    /// the part of USED that only metadata backups hold; see `dfsctl meta release-backups`.
    #[command(after_help = examples!["dfsctl df"])]
    Df,
    /// Show the bytes and inodes that a directory uses
    ///
    /// Counts like a quota: one replica, no holes, no snapshots, and a hard-linked file once. The
    /// result is immediate for a subvolume or a snapshot. Any other directory is traversed by the
    /// metadata leader.
    #[command(after_help = examples!["dfsctl du /datasets"])]
    Du(quota::DuArgs),
    /// Check that every chunk has all its replicas
    ///
    /// Compares the metadata with the chunks on the storage nodes; --verify also checks their
    /// checksums. Missing and corrupt replicas are reported to the leader, which repairs them.
    /// Files stay usable during the check. To check snapshots, name PATH/.snapshot.
    ///
    /// Exits with 5 if chunks are under-replicated, with 7 if chunks have no good replica, and with
    /// 8 if nothing wrong was found but some storage nodes were unreachable.
    #[command(after_help = examples!["dfsctl fsck", "dfsctl fsck /datasets --verify"])]
    Fsck(fsck::FsckArgs),
    /// Diagnose why a file is slow or unavailable
    ///
    /// Shows the clients that have the file open, its former content in the trash, and the state
    /// and latency of the storage nodes that store it. Given a chunk id, shows the replicas of that
    /// chunk and a file that contains it.
    ///
    /// Exits with 5 if the file is readable but slow or at risk, with 7 if chunks have no good
    /// replica, and with 8 if chunks are stored only on unreachable nodes.
    #[command(after_help = examples![
        "dfsctl explain /datasets/train.parquet",
        "dfsctl explain /datasets/train.parquet --verify --chunks",
    ])]
    Explain(explain::ExplainArgs),
    /// Show the event log: node failures, repairs, setting changes
    ///
    /// The cluster keeps the newest 4096 events. They are printed oldest first, with times in UTC.
    #[command(after_help = examples![
        "dfsctl events --since 1h",
        "dfsctl events --follow --kind node-state,repair-progress",
    ])]
    Events(events::EventsArgs),
    /// Wait until the cluster is healthy, or its data is stored as the policies say
    #[command(after_help = examples!["dfsctl wait healthy", "dfsctl wait replicated --timeout 2h"])]
    Wait(wait::WaitArgs),
    /// Inspect, add, remove and back up metadata nodes
    #[command(after_help = examples![
        "dfsctl meta status",
        "dfsctl meta backup /backups/dfs-meta.bak",
    ])]
    Meta(meta::MetaArgs),
    /// Inspect, abort and upgrade the mounts of this machine
    ///
    /// These commands work even if the cluster is unreachable. Only root and the user who mounted
    /// can query a mount. To create a mount, run mount.dfs.
    #[command(after_help = examples!["dfsctl mount list", "dfsctl mount status /mnt/dfs"])]
    Mount(mount::MountArgs),
    /// Load files into the disk cache of their mount
    ///
    /// The mount needs the option cache_dir. Directories are loaded recursively, without following
    /// symbolic links or entering other mounts. Data that is already cached is verified, not
    /// fetched again. Fails if the data does not fit. Only root and the user who mounted can warm
    /// up a mount.
    #[command(after_help = examples!["dfsctl warmup /mnt/dfs/datasets/train"])]
    Warmup(warmup::WarmupArgs),
    /// Measure the throughput and latency of a directory
    ///
    /// Tests large files, small files and metadata operations in a temporary directory below PATH,
    /// in about a minute. Writes include fsync, and reads bypass the page cache and are verified.
    /// Works on any file system and needs no credentials.
    ///
    /// The files are removed, also after Ctrl-C or an error. On dfs, the small ones stay in the
    /// trash unless admin credentials are available.
    #[command(after_help = examples!["dfsctl bench /mnt/dfs", "dfsctl bench /mnt/dfs --threads 16 --json"])]
    Bench(bench::BenchArgs),
    /// Monitor and control the re-replication of lost replicas
    #[command(after_help = examples!["dfsctl repair status", "dfsctl repair limits --rate 200M"])]
    Repair(repair::RepairArgs),
    /// Monitor and control background checksum verification
    ///
    /// Each storage node periodically reads and verifies all its chunks (see `dfs-storage
    /// --scrub-interval`). A corrupt replica is quarantined and replaced from a good one.
    #[command(after_help = examples!["dfsctl scrub status", "dfsctl scrub start storage-2"])]
    Scrub(scrub::ScrubArgs),
    /// List, drain, maintain and remove storage nodes
    #[command(after_help = examples!["dfsctl node list", "dfsctl node drain storage-2"])]
    Node(node::NodeArgs),
    /// Even out disk usage across storage nodes
    ///
    /// Also moves replicas apart that share a rack or a host. A rebalance ends when the utilization
    /// of every node is within a tenth of the mean, or when no further move is possible. It uses a
    /// quarter of the repair limits and yields to repairs. If a policy names a storage class, each
    /// class is balanced by itself.
    #[command(after_help = examples!["dfsctl rebalance start", "dfsctl rebalance status"])]
    Rebalance(rebalance::RebalanceArgs),
    /// Stop or resume changes and deletions
    ///
    /// In safe mode, files can be read but not changed, and no replica is deleted. The cluster
    /// enters it by itself if the metadata has gone back to an older state.
    #[command(after_help = examples!["dfsctl safe-mode status", "dfsctl safe-mode enter"])]
    SafeMode(safe_mode::SafeModeArgs),
    /// Alias of `policy list --cluster` and `policy set --cluster --replicas`
    #[command(hide = true)]
    #[command(after_help = examples!["dfsctl replication", "dfsctl replication set 3"])]
    Replication(replication::ReplicationArgs),
    /// Show the space and the progress of erasure coding
    #[command(after_help = examples!["dfsctl erasure status"])]
    Erasure(erasure::ErasureArgs),
    /// Show the storage classes
    ///
    /// The class of a storage node is ssd, hdd, or the name that it was given. INCOMING is the data
    /// that has yet to move to a class. IF IT FAILS names the data that cannot be read without the
    /// class.
    #[command(after_help = examples!["dfsctl class list"])]
    Class(class::ClassArgs),
    /// Create a cluster, with this machine as its first metadata node
    ///
    /// Creates the certificate authority, the node's configuration and credentials, and
    /// /etc/dfs/admin.pem. Starts dfs-meta if systemd has its unit, and prints the commands that
    /// add the other machines.
    #[command(after_help = examples![
        "dfsctl init",
        "dfsctl init --replicas 1",
        "dfsctl init --advertise meta1.example.net",
    ])]
    Init(setup::InitArgs),
    /// Join a cluster with a token
    ///
    /// Writes credentials for the token's role. For a server, also writes its configuration and
    /// starts it; a server that has data keeps its configuration, so joining again recovers from an
    /// expired or revoked credential. With --credentials FILE, only that file is written. A machine
    /// runs one storage node per class: join again with another --class to add one.
    #[command(after_help = examples![
        "dfsctl join TOKEN",
        "dfsctl join TOKEN --data-dir /disk1 --data-dir /disk2 --rack rack-7",
        "dfsctl join TOKEN --class hdd --data-dir /disk3,/disk4",
        "dfsctl join TOKEN --credentials team.pem",
    ])]
    Join(setup::JoinArgs),
    /// Delete the servers of this machine with their data, to start over
    ///
    /// Lists the data directories, configuration files and credentials that it would delete, and
    /// asks. Does not contact the cluster, and keeps metadata backups.
    #[command(after_help = examples!["dfsctl reset", "dfsctl reset storage"])]
    Reset(setup::ResetArgs),
    /// Create, list and revoke join tokens
    #[command(after_help = examples!["dfsctl token create --role storage", "dfsctl token list"])]
    Token(token::TokenArgs),
    /// Manage the access keys of the S3 gateway
    #[command(after_help = examples!["dfsctl s3 key create --path /datasets --ro", "dfsctl s3 key list"])]
    S3(s3::S3Args),
    /// List, revoke and issue credentials
    #[command(after_help = examples!["dfsctl credential list", "dfsctl credential remove web-1"])]
    Credential(credential::CredentialArgs),
    /// Show who has what mounted, or evict a client
    #[command(after_help = examples!["dfsctl clients list", "dfsctl clients remove 42"])]
    Clients(clients::ClientsArgs),
    /// Show or rotate the certificate authority
    #[command(after_help = examples!["dfsctl ca status", "dfsctl ca rotate"])]
    Ca(ca::CaArgs),
    /// Check this machine and its connection to the cluster
    ///
    /// Checks FUSE, kernel features, limits, disks, credentials, ports, clocks and mounts, and
    /// prints the next step for each problem. Works without credentials, without a cluster and with
    /// hung mounts. A support bundle adds status, events, options and logs, but no keys or tokens.
    ///
    /// Exits with 9 if a check warns and with 5 if a check fails.
    #[command(after_help = examples!["dfsctl doctor", "dfsctl doctor --bundle /tmp/dfs-support.tar.gz"])]
    Doctor(doctor::DoctorArgs),
    /// Run a development cluster on this machine
    #[command(after_help = examples![
        "dfsctl dev up --mount /tmp/dfs",
        "dfsctl dev kill storage-2",
        "dfsctl dev down",
    ])]
    Dev(dev::DevArgs),
    /// Print the completion script for a shell
    ///
    /// The packages install the scripts for bash, zsh and fish. Otherwise, source the output in the
    /// shell's startup file.
    #[command(after_help = examples!["dfsctl completion bash"])]
    Completion {
        /// The shell to generate the script for
        shell: Shell,
    },
    /// Show the help of a command or a topic
    #[command(after_help = examples!["dfsctl help node drain", "dfsctl help options"])]
    Help(HelpArgs),
}

impl Command {
    /// Replaces the path arguments below a dfs mount with cluster paths, and returns these mounts.
    ///
    /// # Errors
    /// The command would modify a path on a read-only mount, or remove a path that does not name a
    /// directory entry inside its mount.
    pub(crate) fn translate_paths(&mut self) -> Result<Vec<MountedCluster>, CliError> {
        let translator = PathTranslator::new();
        for (path, change) in self.changed_paths() {
            translator.check_change(path, change)?;
        }
        let paths = self.paths_mut().into_iter();
        let mut mounts: Vec<_> = paths
            .filter_map(|path| translator.translate(path))
            .collect();
        mounts.dedup();
        Ok(mounts)
    }

    /// The path arguments that the command modifies.
    fn changed_paths(&self) -> Vec<(&OsString, PathChange)> {
        use PathChange::{Remove, Write};
        match self {
            Self::Upload(args) => {
                let paths = args.destination.iter().chain(&args.name);
                paths.map(|path| (path, Write)).collect()
            }
            Self::Delete(args) => args.name.iter().map(|path| (path, Remove)).collect(),
            Self::Mkdir(args) => args.paths.iter().map(|path| (path, Write)).collect(),
            Self::Rm(args) => args.paths.iter().map(|path| (path, Remove)).collect(),
            Self::Mv(args) => vec![(&args.source, Remove), (&args.destination, Write)],
            Self::Clone(args) => vec![(&args.destination, Write)],
            Self::Snapshot(args) => match &args.command {
                SnapshotCommand::Restore(args) => vec![(&args.path, Write)],
                _ => vec![],
            },
            Self::Trash(args) => match &args.command {
                TrashCommand::Restore(args) => {
                    vec![(args.to.as_ref().unwrap_or(&args.what), Write)]
                }
                TrashCommand::Empty(args) => args.path.iter().map(|path| (path, Write)).collect(),
                TrashCommand::List(_) | TrashCommand::Retention(_) => vec![],
            },
            _ => vec![],
        }
    }

    /// The arguments that are cluster paths or path prefixes. Chunk ids and trash ids are omitted.
    fn paths_mut(&mut self) -> Vec<&mut OsString> {
        match self {
            Self::Upload(args) => args.destination.iter_mut().chain(&mut args.name).collect(),
            Self::Download(args) => {
                let sources = args.source.iter_mut().chain(&mut args.name);
                sources.map(copy::CopySource::path_mut).collect()
            }
            Self::List(args) => args.prefix.iter_mut().collect(),
            Self::Delete(args) => args.name.iter_mut().collect(),
            Self::Ls(args) => vec![&mut args.path],
            Self::Stat(args) => vec![&mut args.path],
            Self::Cat(args) => vec![&mut args.path],
            Self::Mkdir(args) => args.paths.iter_mut().collect(),
            Self::Rm(args) => args.paths.iter_mut().collect(),
            Self::Mv(args) => vec![&mut args.source, &mut args.destination],
            Self::Clone(args) => vec![&mut args.source, &mut args.destination],
            Self::Snapshot(args) => vec![args.command.path_mut()],
            Self::Quota(args) => match &mut args.command {
                QuotaCommand::Set(args) => vec![&mut args.path],
                QuotaCommand::Remove(args) => vec![&mut args.path],
                QuotaCommand::List => vec![],
            },
            Self::Policy(args) => match &mut args.command {
                PolicyCommand::Set(args) => args.path.iter_mut().collect(),
                PolicyCommand::Remove(args) => args.path.iter_mut().collect(),
                PolicyCommand::List { .. } => vec![],
            },
            Self::Subvolume(args) => match &mut args.command {
                SubvolumeCommand::Create { path } => vec![path],
                SubvolumeCommand::Remove(args) => vec![&mut args.path],
                SubvolumeCommand::List => vec![],
            },
            Self::Mirror(args) => args.command.path_mut().into_iter().collect(),
            Self::Backup(args) => args.command.path_mut().into_iter().collect(),
            Self::Du(args) => vec![&mut args.path],
            Self::Fsck(args) => vec![&mut args.path],
            Self::Explain(args) => unless_id::<ChunkId>(&mut args.path).into_iter().collect(),
            Self::Repair(args) => match &mut args.command {
                RepairCommand::Now { what } => {
                    what.iter_mut().filter_map(unless_id::<ChunkId>).collect()
                }
                RepairCommand::Status | RepairCommand::Queue | RepairCommand::Limits(_) => {
                    vec![]
                }
            },
            Self::Trash(args) => match &mut args.command {
                TrashCommand::List(args) => args.prefix.iter_mut().collect(),
                TrashCommand::Restore(args) => {
                    // A recursive restore takes no id, so an argument that looks like an id is a
                    // path.
                    let target = if args.recursive {
                        Some(&mut args.what)
                    } else {
                        unless_id::<u64>(&mut args.what)
                    };
                    target.into_iter().chain(&mut args.to).collect()
                }
                TrashCommand::Empty(args) => args.path.iter_mut().collect(),
                TrashCommand::Retention(_) => vec![],
            },
            Self::Status
            | Self::Top(_)
            | Self::Bench(_)
            | Self::Console(_)
            | Self::Df
            | Self::Worker
            | Self::Events(_)
            | Self::Wait(_)
            | Self::Meta(_)
            | Self::Mount(_)
            | Self::Warmup(_)
            | Self::Scrub(_)
            | Self::Node(_)
            | Self::Rebalance(_)
            | Self::SafeMode(_)
            | Self::Replication(_)
            | Self::Erasure(_)
            | Self::Class(_)
            | Self::Init(_)
            | Self::Join(_)
            | Self::Reset(_)
            | Self::Token(_)
            | Self::S3(_)
            | Self::Credential(_)
            | Self::Clients(_)
            | Self::Ca(_)
            | Self::Doctor(_)
            | Self::Dev(_)
            | Self::Completion { .. }
            | Self::Help(_) => vec![],
        }
    }
}

/// Returns `argument` unless it parses as an `Id`.
fn unless_id<Id: FromStr>(argument: &mut OsString) -> Option<&mut OsString> {
    let is_id = argument
        .to_str()
        .is_some_and(|text| text.parse::<Id>().is_ok());
    (!is_id).then_some(argument)
}
