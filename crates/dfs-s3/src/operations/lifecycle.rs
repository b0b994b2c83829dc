//! Bucket lifecycle rules. The only supported kind of rule expires the objects below a directory
//! after a number of days.
//!
//! The metadata leader turns the enabled rules into expiry policies of subvolumes, and these
//! policies alone decide which files expire. The [`LIFECYCLE_XATTR`] of the bucket stores what
//! policies lack, such as the IDs and the disabled rules. The attribute and the policies can
//! disagree: an administrator may have changed a policy, or a mount may have renamed a directory. A
//! GET of the configuration therefore checks the attribute against the policies.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use dfs_admin_client::AdminClient;
use dfs_client::{Attr, Client, ErrorCode, FileKind, XattrMode};
use dfs_proto::v1;
use dfs_types::{InodeId, checksum::crc32c};
use s3s::{
    S3ErrorCode, S3Request, S3Response,
    dto::{
        DeleteBucketLifecycleInput, DeleteBucketLifecycleOutput, ExpirationStatus,
        GetBucketLifecycleConfigurationInput, GetBucketLifecycleConfigurationOutput,
        LifecycleExpiration, LifecycleRule, LifecycleRuleFilter,
        PutBucketLifecycleConfigurationInput, PutBucketLifecycleConfigurationOutput,
        TimestampFormat,
    },
};
use serde::{Deserialize, Serialize};

use crate::{
    error::{Result, ignore, not_implemented, reject},
    model::{
        destination::{Destination, WriteConditions},
        object,
        path::{self, ObjectPath, fits_xml},
    },
};

/// On a bucket: its [`ExpirationRule`]s, encoded with postcard.
const LIFECYCLE_XATTR: &[u8] = b"user.s3.lifecycle";
/// Maximum size of [`LIFECYCLE_XATTR`] in bytes. It is small because every request reads the inode
/// of its bucket.
const LIFECYCLE_BYTES_MAX: usize = 16 << 10;
/// Maximum number of characters of an ID, as on Amazon S3.
const ID_LENGTH_MAX: usize = 255;
/// The rule ID in `x-amz-expiration` for an expiry policy that no stored rule describes, such as a
/// policy that an administrator has set.
const UNDESCRIBED_RULE_ID: &str = "dfs-policy";
const DAY_S: u32 = 24 * 60 * 60;
const DAYS_MAX: u32 = u32::MAX / DAY_S;
/// How long a request waits for directories to become subvolumes. Most clients time out after 60 s.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A supported rule. This is a stored format.
#[derive(Serialize, Deserialize)]
struct ExpirationRule {
    id: String,
    /// Empty, or the key of a directory.
    prefix: String,
    prefix_element: PrefixElement,
    days: u32,
    status: RuleStatus,
}

/// The XML element that holds a rule's prefix: `Filter`, or the rule itself. It is stored because
/// tools compare the configuration that they read back with the one that they have sent.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum PrefixElement {
    Filter,
    Rule,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum RuleStatus {
    Enabled,
    Disabled,
}

impl ExpirationRule {
    fn parse(bucket: &str, rule: LifecycleRule) -> Result<Self> {
        if rule.abort_incomplete_multipart_upload.is_some() {
            return Err(not_implemented(
                "AbortIncompleteMultipartUpload; omit it, since the gateway removes uploads that \
                 have been idle for its --upload-expiry",
            ));
        }
        let (prefix_element, filter) = match (rule.prefix, rule.filter) {
            (None, filter) => (PrefixElement::Filter, filter.unwrap_or_default()),
            (prefix, None) => (PrefixElement::Rule, filter_by(prefix)),
            (Some(_), Some(_)) => {
                let message = "a rule cannot have both Prefix and Filter";
                return Err(reject(S3ErrorCode::MalformedXML, message));
            }
        };
        let prefix = filter.prefix.clone().unwrap_or_default();
        let expiration = rule.expiration.unwrap_or_default();
        let is_supported = filter == filter_by(filter.prefix.clone())
            && (prefix.is_empty() || prefix.ends_with('/'))
            && expiration.date.is_none()
            && expiration.expired_object_delete_marker != Some(true)
            && rule.transitions.is_none()
            && rule.noncurrent_version_transitions.is_none()
            && rule.noncurrent_version_expiration.is_none();
        let Some(days) = expiration.days.filter(|_| is_supported) else {
            return Err(not_implemented(
                "this lifecycle rule; a rule can only have Expiration.Days, and a prefix that is \
                 empty or ends with a slash",
            ));
        };
        if !prefix.is_empty() {
            ObjectPath::new(bucket, &prefix)?;
        }
        let status = match rule.status.as_str() {
            ExpirationStatus::ENABLED => RuleStatus::Enabled,
            ExpirationStatus::DISABLED => RuleStatus::Disabled,
            _ => {
                let message = "the Status of a rule must be Enabled or Disabled";
                return Err(reject(S3ErrorCode::MalformedXML, message));
            }
        };
        let id = rule.id.filter(|id| !id.is_empty());
        let rule = Self {
            id: id.unwrap_or_else(|| format!("{:032x}", rand::random::<u128>())),
            prefix,
            prefix_element,
            days: u32::try_from(days).unwrap_or(0),
            status,
        };
        if !rule.is_valid() {
            let message = format!(
                "a rule needs 1 to {DAYS_MAX} days, and an ID of at most {ID_LENGTH_MAX} characters"
            );
            return Err(reject(S3ErrorCode::InvalidArgument, message));
        }
        Ok(rule)
    }

    /// Returns the rule for a policy that the attribute does not describe.
    fn of_policy(prefix: String, after_s: u32) -> Self {
        Self {
            id: format!("dfs-{:08x}", crc32c(prefix.as_bytes())),
            prefix,
            prefix_element: PrefixElement::Filter,
            days: after_s.div_ceil(DAY_S).min(DAYS_MAX),
            status: RuleStatus::Enabled,
        }
    }

    fn is_valid(&self) -> bool {
        (1..=DAYS_MAX).contains(&self.days)
            && self.id.chars().count() <= ID_LENGTH_MAX
            && fits_xml(&self.id)
            && fits_xml(&self.prefix)
    }

    /// Returns the seconds after which the rule expires files; `None` if it is disabled.
    fn after_s(&self) -> Option<u32> {
        (self.status == RuleStatus::Enabled).then_some(self.days.saturating_mul(DAY_S))
    }

    fn into_dto(self) -> LifecycleRule {
        let (prefix, filter) = match self.prefix_element {
            PrefixElement::Filter => (None, Some(filter_by(Some(self.prefix)))),
            PrefixElement::Rule => (Some(self.prefix), None),
        };
        LifecycleRule {
            id: Some(self.id),
            prefix,
            filter,
            status: ExpirationStatus::from_static(match self.status {
                RuleStatus::Enabled => ExpirationStatus::ENABLED,
                RuleStatus::Disabled => ExpirationStatus::DISABLED,
            }),
            expiration: Some(LifecycleExpiration {
                days: i32::try_from(self.days).ok(),
                ..LifecycleExpiration::default()
            }),
            abort_incomplete_multipart_upload: None,
            noncurrent_version_expiration: None,
            noncurrent_version_transitions: None,
            transitions: None,
        }
    }
}

fn filter_by(prefix: Option<String>) -> LifecycleRuleFilter {
    LifecycleRuleFilter {
        prefix,
        ..LifecycleRuleFilter::default()
    }
}

/// Returns the expiry time in seconds for each prefix that has an enabled rule. If a prefix has
/// several rules, the shortest time applies, as on Amazon S3.
fn policies_of(rules: &[ExpirationRule]) -> BTreeMap<String, u32> {
    let mut policies = BTreeMap::new();
    for rule in rules {
        if let Some(after_s) = rule.after_s() {
            let shortest = policies.entry(rule.prefix.clone()).or_insert(after_s);
            *shortest = after_s.min(*shortest);
        }
    }
    policies
}

/// Returns the inode of a bucket, and its [`LIFECYCLE_XATTR`].
async fn look_up(client: &Client, bucket: &str) -> Result<(InodeId, Option<Vec<u8>>)> {
    let mut lookup = path::look_up(client, &[bucket.as_bytes()], Some(LIFECYCLE_XATTR)).await?;
    Ok((lookup.attrs[0].ino, lookup.xattrs.remove(LIFECYCLE_XATTR)))
}

/// Returns the header `x-amz-expiration` for the object at `path`, which has the attributes `attr`
/// and is in a directory whose files expire after `after_s` seconds. The date in the header is the
/// earliest at which the object can be deleted. Returns `None` if the object does not expire.
pub(crate) async fn expiration_header(
    client: &Client,
    path: ObjectPath<'_>,
    attr: &Attr,
    after_s: Option<u32>,
) -> Option<String> {
    let after_s =
        after_s.filter(|_| attr.kind == FileKind::File && attr.ino.snapshot_parts().is_none())?;
    // The rules are needed only for the rule's ID. An error here must not fail the request, which
    // may be a write that has already been committed. An access key that is restricted to a part of
    // the bucket may not even be allowed to read the rules.
    let stored = match look_up(client, path.bucket()).await {
        Ok((_, stored)) => stored,
        Err(error) => {
            tracing::debug!(%error, bucket = path.bucket(), "cannot read the lifecycle rules");
            None
        }
    };
    let rules: Vec<ExpirationRule> =
        postcard::from_bytes(&stored.unwrap_or_default()).unwrap_or_default();
    let rule = rules.iter().find(|rule| {
        rule.is_valid() && rule.after_s() == Some(after_s) && path.key().starts_with(&rule.prefix)
    });
    let id = rule.map_or(UNDESCRIBED_RULE_ID, |rule| &rule.id);
    let mut date = Vec::new();
    object::timestamp_of_seconds(attr.ctime.seconds().saturating_add(after_s.into()))
        .format(TimestampFormat::HttpDate, &mut date)
        .ok()?;
    Some(format!(
        "expiry-date=\"{}\", rule-id=\"{}\"",
        String::from_utf8_lossy(&date),
        String::from_iter(form_urlencoded::byte_serialize(id.as_bytes())),
    ))
}

pub(crate) async fn get_bucket_lifecycle_configuration(
    client: &Client,
    request: S3Request<GetBucketLifecycleConfigurationInput>,
) -> Result<S3Response<GetBucketLifecycleConfigurationOutput>> {
    let bucket = request.input.bucket;
    let (_, stored) = look_up(client, &bucket).await?;
    let query = v1::BucketLifecycleRequest {
        bucket,
        replacement: None,
    };
    let response = AdminClient::new(client).send(query).await?;
    let policies = response.rules.unwrap_or_default().after_s;
    // A mount can write anything to the attribute.
    let mut rules: Vec<ExpirationRule> =
        postcard::from_bytes(&stored.unwrap_or_default()).unwrap_or_default();
    rules.retain(|rule| {
        let is_in_effect = |after_s: u32| policies.get(&rule.prefix).is_some_and(|s| *s <= after_s);
        rule.is_valid() && rule.after_s().is_none_or(is_in_effect)
    });
    let described = policies_of(&rules);
    for (prefix, after_s) in policies {
        if described.get(&prefix) != Some(&after_s) && fits_xml(&prefix) {
            rules.push(ExpirationRule::of_policy(prefix, after_s));
        }
    }
    if rules.is_empty() {
        let message = "the bucket has no lifecycle rules";
        return Err(reject(S3ErrorCode::NoSuchLifecycleConfiguration, message));
    }
    Ok(S3Response::new(GetBucketLifecycleConfigurationOutput {
        rules: Some(rules.into_iter().map(ExpirationRule::into_dto).collect()),
        ..GetBucketLifecycleConfigurationOutput::default()
    }))
}

pub(crate) async fn put_bucket_lifecycle_configuration(
    client: &Client,
    request: S3Request<PutBucketLifecycleConfigurationInput>,
) -> Result<S3Response<PutBucketLifecycleConfigurationOutput>> {
    let bucket = request.input.bucket;
    let Some(configuration) = request.input.lifecycle_configuration else {
        let message = "the request has no rules";
        return Err(reject(S3ErrorCode::MalformedXML, message));
    };
    let rules = configuration.rules.into_iter();
    let rules = rules.map(|rule| ExpirationRule::parse(&bucket, rule));
    let rules = rules.collect::<Result<Vec<_>>>()?;
    let value = postcard::to_vec(&rules).expect("strings can be serialized");
    let distinct_ids = BTreeSet::from_iter(rules.iter().map(|rule| &rule.id)).len();
    if distinct_ids < rules.len() || value.len() > LIFECYCLE_BYTES_MAX {
        let message = format!(
            "the rules need different IDs, and can have {LIFECYCLE_BYTES_MAX} bytes of IDs and prefixes"
        );
        return Err(reject(S3ErrorCode::InvalidArgument, message));
    }
    let (ino, stored) = look_up(client, &bucket).await?;
    replace_policies(client, &bucket, policies_of(&rules)).await?;
    if stored.as_ref() != Some(&value) {
        client
            .setxattr(ino, LIFECYCLE_XATTR, &value, XattrMode::Any)
            .await?;
    }
    Ok(S3Response::new(
        PutBucketLifecycleConfigurationOutput::default(),
    ))
}

pub(crate) async fn delete_bucket_lifecycle(
    client: &Client,
    request: S3Request<DeleteBucketLifecycleInput>,
) -> Result<S3Response<DeleteBucketLifecycleOutput>> {
    let bucket = &request.input.bucket;
    let (ino, stored) = look_up(client, bucket).await?;
    replace_policies(client, bucket, BTreeMap::new()).await?;
    if stored.is_some() {
        let removed = client.removexattr(ino, LIFECYCLE_XATTR).await;
        ignore(removed, ErrorCode::NoAttribute)?;
    }
    Ok(S3Response::new(DeleteBucketLifecycleOutput::default()))
}

/// Replaces the expiry policies of the bucket with `after_s`. The directory of each rule must first
/// exist and become a subvolume, so this function creates missing directories, and repeats the
/// request until the leader has finished or [`CONVERSION_TIMEOUT`] has passed.
async fn replace_policies(
    client: &Client,
    bucket: &str,
    after_s: BTreeMap<String, u32>,
) -> Result<()> {
    let admin = AdminClient::new(client);
    let request = v1::BucketLifecycleRequest {
        bucket: bucket.to_owned(),
        replacement: Some(v1::BucketRules {
            after_s: after_s.clone(),
        }),
    };
    let started = Instant::now();
    while started.elapsed() < CONVERSION_TIMEOUT {
        match admin.send(request.clone()).await {
            Ok(response) if !response.is_pending => return Ok(()),
            Ok(_) => tokio::time::sleep(POLL_INTERVAL).await,
            Err(error) if error.code() == ErrorCode::NotFound => {
                path::look_up_bucket(client, bucket).await?;
                for prefix in after_s.keys() {
                    create_directory(client, bucket, prefix).await?;
                }
            }
            // A hard link or an entry named `.snapshot` keeps a directory from becoming a
            // subvolume.
            Err(error)
                if [ErrorCode::CrossDevice, ErrorCode::AlreadyExists].contains(&error.code()) =>
            {
                return Err(reject(S3ErrorCode::InvalidRequest, error.to_string()));
            }
            Err(error) => return Err(error.into()),
        }
    }
    let message = "the directories of the rules are still being converted to subvolumes, and the \
                   previous rules apply; repeat the request";
    Err(reject(S3ErrorCode::SlowDown, message))
}

/// Creates the directory of `prefix` as a PUT of a key in it would, so S3 does not show it while it
/// is empty.
async fn create_directory(client: &Client, bucket: &str, prefix: &str) -> Result<()> {
    if prefix.is_empty() {
        return Ok(());
    }
    let path = ObjectPath::new(bucket, prefix)?;
    let mut destination = Destination::resolve(client, path, WriteConditions::default()).await?;
    match destination.create_directories(path.names().len()).await {
        // Another client has just removed an empty parent. The caller's next request to the leader
        // fails with `NotFound` again, and causes another attempt.
        Err(error) if error.is(ErrorCode::NotFound) => Ok(()),
        result => result,
    }
}
