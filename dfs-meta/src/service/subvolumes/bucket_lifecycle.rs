//! The `BucketLifecycle` RPC, which reads or replaces the S3 lifecycle rules of a bucket. A bucket
//! is a top-level directory, and a rule makes the files below one prefix expire.
//!
//! A rule is stored as the policy [`Expiry::Rule`] of a subvolume, so the directory of its prefix
//! must first become a subvolume. That needs a *conversion*, which assigns the existing inodes to
//! the subvolume in the background. A replacement of the rules repeatedly compares the state with
//! the request and applies one change. A retry therefore continues where an earlier attempt has
//! stopped, and an unchanged configuration changes nothing. No rule changes until all new
//! subvolumes are converted.
//!
//! This RPC is the only way for a client to create subvolumes, so their number and the rate of
//! changes are limited.
//!
//! The bucket itself becomes a subvolume before any directory in it. Removing a tree and creating a
//! subvolume both walk up the directory tree from every subvolume at the same nesting level. If the
//! subvolumes of rules were at the top level, a tenant could make those operations fail for other
//! tenants, by moving the directory of a rule to the bottom of a very deep tree.

use std::{collections::BTreeMap, num::NonZeroU32, sync::Arc, time::Duration};

use dfs_fsm::{ApplyError, LIFECYCLE_ACTION, MetaState, NamespaceView, Subvolume};
use dfs_proto::{
    status::RpcError,
    v1::{self, log_subvolume::Change},
};
use dfs_rpc::{
    security::Caller,
    token_bucket::{RateLimit, TokenBucket},
};
use dfs_types::{
    ErrorCode, FileKind, InodeId, SubvolumeId,
    credential::IdentityMapping,
    name,
    subvolume::{Expiry, SNAPSHOT_DIRECTORY, SubvolumePolicy},
};
use parking_lot::Mutex;
use tokio::{sync::OwnedMutexGuard, time::Instant};

use super::management::{apply_change, check_supported};
use crate::{
    leader::{Leader, LeaderError},
    service::{
        MetaService, invalid,
        limits::read_budget,
        security::{access, audit_trail},
    },
};

/// Maximum number of directories with a rule in one bucket.
const RULES_MAX: usize = 50;
/// Maximum number of subvolumes that the rules of one bucket have created. During a replacement,
/// the subvolumes of the old and of the new rules exist together, in addition to the bucket's own
/// subvolume. A credential that is confined to a subtree reaches at most one bucket, so this also
/// limits each tenant.
const BUCKET_SUBVOLUMES_MAX: usize = 2 * RULES_MAX + 1;
/// Maximum number of subvolumes that the rules of all buckets have created: an eighth of the
/// subvolumes that a cluster can have.
const RULE_SUBVOLUMES_MAX: usize = 2048;
/// Maximum number of names in a prefix. It also bounds the search for the bucket of a subvolume.
const PREFIX_DEPTH_MAX: usize = 32;
/// Minimum expiry time of a rule: one day, which is the unit of rules in S3. With a shorter time,
/// the leader would search the directory for expired files all the time.
const AFTER_MIN_S: u32 = 24 * 3600;
/// Creating or removing a subvolume recalls the exclusive directory leases of all clients, which
/// slows them down. A bucket therefore gets one change per interval, and can save up enough changes
/// (`CHANGE_BURST`) to replace all of its rules.
const CHANGE_INTERVAL: Duration = Duration::from_secs(30);
const CHANGE_BURST: u32 = 256;

/// Seconds until files expire, by prefix.
type RuleMap = BTreeMap<String, u32>;

/// Serializes the replacements of each bucket, and limits the rate of their changes. Each lock
/// protects the [`TokenBucket`] of one S3 bucket, in which a token is a change.
#[derive(Default)]
pub(crate) struct BucketLocks(Mutex<BTreeMap<InodeId, Arc<tokio::sync::Mutex<TokenBucket>>>>);

impl BucketLocks {
    async fn lock(&self, bucket: InodeId) -> BucketGuard {
        let now = Instant::now().into_std();
        let limit = RateLimit {
            per_second: 1.0 / CHANGE_INTERVAL.as_secs_f64(),
            burst: CHANGE_BURST.into(),
        };
        let lock = {
            let mut locks = self.0.lock();
            // An entry that nobody uses and that has all its tokens is the same as a new one.
            locks.retain(|_, lock| {
                Arc::strong_count(lock) > 1
                    || lock.try_lock().is_ok_and(|tokens| !tokens.is_full(now))
            });
            let new_lock = || Arc::new(TokenBucket::new(Some(limit), now).into());
            Arc::clone(locks.entry(bucket).or_insert_with(new_lock))
        };
        BucketGuard(lock.lock_owned().await)
    }
}

/// The right to change the rules of one bucket.
struct BucketGuard(OwnedMutexGuard<TokenBucket>);

impl BucketGuard {
    fn admit_change(&mut self) -> Result<(), RpcError> {
        if !self.0.try_take(1, Instant::now().into_std()) {
            let message = "the rules of the bucket have been changed too often; try again later";
            return Err(RpcError::new(ErrorCode::Overloaded, message));
        }
        Ok(())
    }
}

pub(crate) async fn handle_bucket_lifecycle(
    service: &MetaService,
    caller: &Caller,
    request: v1::BucketLifecycleRequest,
) -> Result<v1::BucketLifecycleResponse, RpcError> {
    let name = request.bucket.as_str();
    check_scope(caller, name)?;
    let read_rules = |state: &MetaState| BucketView::find(state, name).map(|bucket| bucket.rules());
    let Some(v1::BucketRules { after_s: wanted }) = request.replacement else {
        let read = |state: &MetaState| {
            BucketView::find(state, name).map(|bucket| bucket.rules_in_effect())
        };
        let after_s = read_budget::read(service, caller, read).await??;
        return Ok(v1::BucketLifecycleResponse {
            rules: Some(v1::BucketRules { after_s }),
            is_pending: false,
        });
    };
    access::check_not_read_only(caller)?;
    let check = |state: &MetaState| check_replacement(state, name, &wanted);
    let bucket = read_budget::read(service, caller, check).await??;
    let mut guard = service.bucket_locks.lock(bucket).await;
    let result = replace(service, caller, name, &wanted, &mut guard).await;
    if let Err(error) = &result
        && !error.code.is_retryable()
        && error.code != ErrorCode::NotFound
        && let Ok(Ok(current)) = read_budget::read(service, caller, read_rules).await
    {
        // The caller will not repeat the request, so remove the subvolumes that were created for
        // it. If that fails, the next replacement removes them.
        if let Err(error) = replace(service, caller, name, &current, &mut guard).await {
            tracing::debug!(bucket = name, %error, "cannot remove the subvolumes of refused rules");
        }
    }
    result
}

/// Checks that the caller's credential covers the whole bucket and does not map user ids. A rule
/// deletes files whatever their permissions are, so it needs the same rights as `RemoveTree`.
fn check_scope(caller: &Caller, bucket: &str) -> Result<(), RpcError> {
    if !is_directory_name(bucket) {
        return Err(invalid("the name of the bucket is invalid"));
    }
    let scope = &caller.credential().scope;
    let is_in_scope = scope.path.contains(format!("/{bucket}").as_bytes());
    if !is_in_scope || scope.identity != IdentityMapping::Trusted {
        let message = "lifecycle rules need a key for the whole bucket, without --uid";
        return Err(RpcError::new(ErrorCode::PermissionDenied, message));
    }
    Ok(())
}

fn is_directory_name(name: &str) -> bool {
    name::check(name.as_bytes()).is_ok() && name.as_bytes() != SNAPSHOT_DIRECTORY
}

/// Checks that the rules `wanted` are valid and would have an effect, and returns the inode of the
/// bucket.
fn check_replacement(state: &MetaState, name: &str, wanted: &RuleMap) -> Result<InodeId, RpcError> {
    if wanted.len() > RULES_MAX {
        let message = format!("a bucket can have enabled rules for at most {RULES_MAX} prefixes");
        return Err(invalid(message));
    }
    for (prefix, after_s) in wanted {
        let is_valid = (prefix.is_empty() || prefix.ends_with('/'))
            && prefix.split_terminator('/').all(is_directory_name)
            && prefix.split_terminator('/').count() <= PREFIX_DEPTH_MAX;
        if !is_valid || *after_s < AFTER_MIN_S {
            return Err(invalid(format!(
                "a rule needs at least a day, and a directory outside of .snapshot that is at most \
                 {PREFIX_DEPTH_MAX} levels deep"
            )));
        }
        let policy = SubvolumePolicy {
            expiry: NonZeroU32::new(*after_s).map(Expiry::Rule),
            ..SubvolumePolicy::default()
        };
        check_supported(state, policy)?;
    }
    if state.cluster().header().safe_mode.is_some() {
        return Err(LeaderError::Rejected(ApplyError::SafeMode).into());
    }
    let bucket = BucketView::find(state, name)?;
    for prefix in wanted.keys() {
        // `replace` reports a prefix that does not resolve.
        if let Ok(Some(dir)) = bucket.resolve(prefix)
            && let Some(subvolume) = bucket.namespace.subvolume_of(dir)
            && bucket.is_exempt(subvolume)
        {
            return Err(bucket.overridden_error(prefix));
        }
    }
    Ok(bucket.ino)
}

/// Applies changes until the bucket has the rules `wanted`, or a conversion must finish first.
async fn replace(
    service: &MetaService,
    caller: &Caller,
    name: &str,
    wanted: &RuleMap,
    guard: &mut BucketGuard,
) -> Result<v1::BucketLifecycleResponse, RpcError> {
    let leader = service.controller.leader().await?;
    let plan = |state: &MetaState| BucketView::find(state, name)?.next_step(&leader, wanted);
    loop {
        let (prefix, change) = match read_budget::read(service, caller, plan).await?? {
            ReplacementStep::Apply(prefix, change) => (prefix, change),
            step => {
                return Ok(v1::BucketLifecycleResponse {
                    rules: None,
                    is_pending: matches!(step, ReplacementStep::AwaitConversion),
                });
            }
        };
        guard.admit_change()?;
        let action = apply(service, &leader, change).await?;
        let path = format!("/{name}/{prefix}");
        let action = format!("{LIFECYCLE_ACTION} {}: {action}", path.escape_debug());
        audit_trail::record(service, caller, action).await;
    }
}

/// Returns the description of `change` for the audit log.
async fn apply(
    service: &MetaService,
    leader: &Leader,
    change: RuleChange,
) -> Result<String, RpcError> {
    match change {
        RuleChange::CreateSubvolume(directory) => {
            apply_change(service, SubvolumeId::NONE, Change::CreateForRule(directory)).await?;
            Ok("created a subvolume".to_owned())
        }
        RuleChange::Set(id, after_s) => {
            let derive = move |_: &Subvolume| Change::SetRule(after_s);
            leader.subvolumes().update(id, derive).await?;
            // The conversion has changed inodes in the background. The clients' cache leases on
            // them were recalled only afterwards, and nobody has waited for those recalls yet.
            leader.leases().recall_unannounced(None).await;
            Ok(format!("files expire after {after_s} s"))
        }
        RuleChange::Clear(id) => {
            // Clearing the rule may remove the subvolume. As in `apply_change`, suspend exclusive
            // leases during the change, and afterwards wait for the recalls of cache leases that it
            // has caused.
            let pause = leader.leases().pause_exclusive().await;
            let derive = |_: &Subvolume| Change::SetRule(0);
            leader.subvolumes().update(id, derive).await?;
            drop(pause);
            leader.leases().recall_unannounced(None).await;
            Ok("removed".to_owned())
        }
    }
}

enum ReplacementStep {
    /// A change to the directory with this prefix.
    Apply(String, RuleChange),
    AwaitConversion,
    Done,
}

enum RuleChange {
    CreateSubvolume(v1::LogRuleDirectory),
    Set(SubvolumeId, u32),
    Clear(SubvolumeId),
}

/// Returns the expiry time in seconds that a lifecycle rule has set on `subvolume`, if any.
fn rule_of(subvolume: &Subvolume) -> Option<u32> {
    match subvolume.policy.expiry? {
        Expiry::Rule(seconds) => Some(seconds.get()),
        Expiry::Never | Expiry::After(_) => None,
    }
}

/// A view of a bucket in one version of the metadata. Its errors name only paths in the bucket,
/// because the caller may not be allowed to see others.
struct BucketView<'a> {
    namespace: NamespaceView<'a>,
    name: &'a str,
    ino: InodeId,
}

impl<'a> BucketView<'a> {
    fn find(state: &'a MetaState, name: &'a str) -> Result<Self, RpcError> {
        let namespace = state.namespace();
        match namespace.lookup(InodeId::ROOT, name.as_bytes()) {
            Ok(attr) if attr.kind == FileKind::Directory => Ok(Self {
                namespace,
                name,
                ino: attr.ino,
            }),
            Ok(_) | Err(_) => {
                let message = format!("there is no directory /{name}");
                Err(RpcError::new(ErrorCode::NotFound, message))
            }
        }
    }

    fn error(&self, code: ErrorCode, prefix: &str, cause: &str) -> RpcError {
        RpcError::new(code, format!("/{}/{prefix} {cause}", self.name))
    }

    fn overridden_error(&self, prefix: &str) -> RpcError {
        let cause = "has an expiry policy that an administrator has set; see `dfsctl policy`";
        self.error(ErrorCode::PermissionDenied, prefix, cause)
    }

    /// Whether an administrator has turned expiry off for `subvolume` or for one that encloses it.
    fn is_exempt(&self, subvolume: &Subvolume) -> bool {
        self.namespace.subvolumes().policy_of(subvolume.id).expiry == Some(Expiry::Never)
    }

    /// Returns all rules, including the rules that have no effect because an administrator has
    /// turned expiry off.
    fn rules(&self) -> RuleMap {
        self.managed_subvolumes()
            .filter_map(|(prefix, subvolume)| Some((prefix, rule_of(subvolume)?)))
            .collect()
    }

    fn rules_in_effect(&self) -> RuleMap {
        self.managed_subvolumes()
            .filter(|(_, subvolume)| !self.is_exempt(subvolume))
            .filter_map(|(prefix, subvolume)| Some((prefix, rule_of(subvolume)?)))
            .collect()
    }

    /// Returns the subvolumes that have a rule or were created for one, with their prefixes. They
    /// are found by their present place, because a mount can rename a directory. Subvolumes in the
    /// target of a mirror are left out, because a rule has no effect there.
    fn managed_subvolumes(&self) -> impl Iterator<Item = (String, &'a Subvolume)> {
        let all = self.namespace.subvolumes().iter();
        all.filter(|subvolume| subvolume.rule_bucket.is_some() || rule_of(subvolume).is_some())
            .filter(move |subvolume| self.namespace.mirror_target(subvolume).is_none())
            .filter_map(move |subvolume| Some((self.prefix_of(subvolume.root)?, subvolume)))
    }

    /// Returns the path of `dir` relative to the bucket, or `None` if `dir` is not in the bucket.
    fn prefix_of(&self, mut dir: InodeId) -> Option<String> {
        let mut prefix = String::new();
        for _ in 0..=PREFIX_DEPTH_MAX {
            if dir == self.ino {
                return Some(prefix);
            }
            let (parent, name) = self.namespace.name_of(dir)?;
            prefix = format!("{}/{prefix}", String::from_utf8_lossy(&name));
            dir = parent;
        }
        None
    }

    fn subvolume_at(&self, dir: InodeId) -> Option<&'a Subvolume> {
        let subvolume = self.namespace.subvolume_of(dir);
        subvolume.filter(|subvolume| subvolume.root == dir)
    }

    /// Returns the directory of `prefix` if it exists, and fails if it cannot have a rule. Symbolic
    /// links are not followed, because they could lead out of the bucket.
    fn resolve(&self, prefix: &str) -> Result<Option<InodeId>, RpcError> {
        let mut dir = self.ino;
        for name in prefix.split_terminator('/') {
            match self.namespace.lookup(dir, name.as_bytes()) {
                Ok(attr) if attr.kind == FileKind::Directory => dir = attr.ino,
                Ok(_) => {
                    let cause = "is not a directory; choose another prefix";
                    return Err(self.error(ErrorCode::InvalidArgument, prefix, cause));
                }
                Err(_) => return Ok(None),
            }
        }
        let subvolume = self.namespace.subvolume_of(dir);
        if subvolume.is_some_and(|subvolume| self.namespace.mirror_target(subvolume).is_some()) {
            return Err(self.error(ErrorCode::ReadOnly, prefix, "is in the target of a mirror"));
        }
        let expiry = self.subvolume_at(dir).and_then(|own| own.policy.expiry);
        if matches!(expiry, Some(Expiry::Never | Expiry::After(_))) {
            return Err(self.overridden_error(prefix));
        }
        Ok(Some(dir))
    }

    fn next_step(&self, leader: &Leader, wanted: &RuleMap) -> Result<ReplacementStep, RpcError> {
        let mut directories = BTreeMap::new();
        for (prefix, after_s) in wanted {
            if let Some(dir) = self.resolve(prefix)? {
                directories.insert(dir, (prefix, *after_s));
            }
        }
        // The caller creates missing directories after `NotFound`. This error is therefore reported
        // last, so that the caller creates no directories for rules that are refused anyway.
        if directories.len() < wanted.len() {
            let message = "the directory of a rule does not exist";
            return Err(RpcError::new(ErrorCode::NotFound, message));
        }
        // The state machine keeps some subvolumes even without a rule. They must not count as
        // leftovers: clearing them would change nothing, and `replace` would repeat the step
        // forever.
        let is_needed = |subvolume: &Subvolume| {
            let all = self.namespace.subvolumes();
            let is_own = subvolume.root == self.ino;
            rule_of(subvolume).is_none()
                && ((is_own && (!wanted.is_empty() || all.has_rule_child(subvolume.id)))
                    || all.outlasts_its_rule(subvolume))
        };
        let (old_rules, leftovers): (Vec<_>, Vec<_>) = self
            .managed_subvolumes()
            .filter(|(_, subvolume)| !is_needed(subvolume))
            .filter(|(_, subvolume)| !directories.contains_key(&subvolume.root))
            .partition(|(_, subvolume)| rule_of(subvolume).is_some());
        // Remove leftover subvolumes first. An abandoned request may have left one whose unfinished
        // conversion would block the new conversions.
        if let Some((prefix, subvolume)) = leftovers.into_iter().next() {
            let change = RuleChange::Clear(subvolume.id);
            return Ok(ReplacementStep::Apply(prefix, change));
        }
        let mut outdated = None;
        for (dir, (prefix, after_s)) in directories {
            match self.subvolume_at(dir) {
                None => return self.creation_step(leader, prefix, dir),
                Some(subvolume) if subvolume.is_converting() => {
                    return self.await_conversion(leader, subvolume);
                }
                Some(subvolume) if rule_of(subvolume) != Some(after_s) => {
                    outdated = Some((prefix.clone(), RuleChange::Set(subvolume.id, after_s)));
                }
                Some(_) => {}
            }
        }
        let removal = old_rules.into_iter().next();
        let removal = removal.map(|(prefix, subvolume)| (prefix, RuleChange::Clear(subvolume.id)));
        Ok(match removal.or(outdated) {
            Some((prefix, change)) => ReplacementStep::Apply(prefix, change),
            None => ReplacementStep::Done,
        })
    }

    fn creation_step(
        &self,
        leader: &Leader,
        prefix: &str,
        dir: InodeId,
    ) -> Result<ReplacementStep, RpcError> {
        let all = || self.namespace.subvolumes().iter();
        // A subvolume cannot be converted at the same time as the subvolume that directly encloses
        // it. Allowing one conversion per bucket also bounds the bucket's share of the background
        // work.
        let converting = all().find(|other| {
            other.is_converting()
                && (other.root == InodeId::ROOT || self.prefix_of(other.root).is_some())
        });
        if let Some(subvolume) = converting {
            return self.await_conversion(leader, subvolume);
        }
        let (prefix, dir) = match self.subvolume_at(self.ino) {
            Some(_) => (prefix, dir),
            None => ("", self.ino),
        };
        let buckets = || all().filter_map(|subvolume| subvolume.rule_bucket);
        if buckets().count() >= RULE_SUBVOLUMES_MAX
            || buckets().filter(|bucket| *bucket == self.ino).count() >= BUCKET_SUBVOLUMES_MAX
        {
            let cause = "cannot become a subvolume: lifecycle rules have created too many; remove \
                         some, or ask an administrator to run `dfsctl subvolume create`";
            return Err(self.error(ErrorCode::QuotaExceeded, prefix, cause));
        }
        let change = RuleChange::CreateSubvolume(v1::LogRuleDirectory {
            bucket: self.ino.0,
            root: dir.0,
        });
        Ok(ReplacementStep::Apply(prefix.to_owned(), change))
    }

    fn await_conversion(
        &self,
        leader: &Leader,
        subvolume: &Subvolume,
    ) -> Result<ReplacementStep, RpcError> {
        let blocker = leader.subvolumes().conversion_blocker(subvolume.id);
        if blocker.is_none() {
            return Ok(ReplacementStep::AwaitConversion);
        }
        // The recorded reason names the other link, which may be outside of the caller's scope.
        let prefix = self.prefix_of(subvolume.root).unwrap_or_default();
        let cause = "cannot become a subvolume: a file in it has a hard link outside; look for it \
                     with `find -type f -links +1` on a mount, and replace it with a copy";
        Err(self.error(ErrorCode::CrossDevice, &prefix, cause))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn busy_bucket_delays_only_itself() {
        let locks = BucketLocks::default();
        let try_lock = |bucket| locks.lock(InodeId(bucket)).now_or_never();
        let mut guard = try_lock(7).unwrap();
        for _ in 0..CHANGE_BURST {
            guard.admit_change().unwrap();
        }
        assert!(try_lock(7).is_none());
        drop(guard);
        try_lock(8).unwrap().admit_change().unwrap();
        let error = try_lock(7).unwrap().admit_change().unwrap_err();
        assert_eq!(error.code, ErrorCode::Overloaded);
    }
}
