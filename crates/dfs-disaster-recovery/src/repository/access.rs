//! Reaching a repository: its URL, the credentials of its store, and its key.
//!
//! Every object has its own AES-256-GCM key, which HKDF-SHA-256 derives from the repository's key
//! and the object's name. Each blob (a separately encrypted piece of an object) has a random nonce,
//! and its offset is authenticated as associated data. A blob therefore cannot be modified, moved
//! or replaced without detection.

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use object_store::{
    ClientOptions, ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    local::LocalFileSystem,
    path::Path,
    prefix::PrefixStore,
};
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hkdf::{HKDF_SHA256, Prk, Salt},
};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::{RepositoryError, RepositoryProblem};

/// Precedes the hexadecimal digits in a key file.
const KEY_PREFIX: &str = "dfs-backup-key-1:";
/// The time in which a request must end, which includes the upload of a pack.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// The secret of a repository. Without it, no backup can be restored.
#[derive(Clone, Serialize, Deserialize)]
pub struct RepositoryKey([u8; 32]);

impl fmt::Debug for RepositoryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RepositoryKey(..)")
    }
}

impl RepositoryKey {
    /// Returns a new random key.
    #[must_use]
    pub fn generate() -> Self {
        Self(rand::random())
    }

    /// Reads a key file.
    ///
    /// # Errors
    /// The file cannot be read, or is not a key file.
    pub fn load(path: &std::path::Path) -> io::Result<Self> {
        let text = io::read_to_string(io::Read::take(File::open(path)?, 4096))?;
        let mut key = [0; 32];
        match text
            .trim()
            .strip_prefix(KEY_PREFIX)
            .map(|digits| hex::decode_to_slice(digits, &mut key))
        {
            Some(Ok(())) => Ok(Self(key)),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "it is not the key of a repository",
            )),
        }
    }

    /// Durably creates a key file that only its owner can read.
    ///
    /// # Errors
    /// The file exists, or cannot be written.
    pub fn save(&self, path: &std::path::Path) -> io::Result<()> {
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        writeln!(file, "{KEY_PREFIX}{}", hex::encode(self.0))?;
        file.sync_all()?;
        sync_parents(path)
    }

    fn derivation(&self) -> Prk {
        Salt::new(HKDF_SHA256, b"dfs backup repository").extract(&self.0)
    }

    /// A public value that distinguishes a wrong key from damage.
    pub(super) fn id(&self) -> [u8; 32] {
        let mut id = [0; 32];
        let derivation = self.derivation();
        let derived = derivation.expand(&[b"id"], HKDF_SHA256);
        derived
            .and_then(|derived| derived.fill(&mut id))
            .expect("the length of the digest");
        id
    }

    pub(super) fn for_object(&self, path: &Path) -> ObjectKey {
        let derivation = self.derivation();
        let info = [b"object ", path.as_ref().as_bytes()];
        let derived = derivation.expand(&info, &AES_256_GCM).expect("a short key");
        ObjectKey(LessSafeKey::new(UnboundKey::from(derived)))
    }
}

/// The key of one object.
pub(super) struct ObjectKey(LessSafeKey);

impl ObjectKey {
    /// Appends the nonce, the ciphertext and the tag of the blob at `offset`.
    pub(super) fn seal(&self, offset: u32, plain: &[u8], out: &mut Vec<u8>) {
        let nonce: [u8; NONCE_LEN] = rand::random();
        out.extend_from_slice(&nonce);
        let start = out.len();
        out.extend_from_slice(plain);
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self.0.seal_in_place_separate_tag(
            nonce,
            Aad::from(offset.to_be_bytes()),
            &mut out[start..],
        );
        out.extend_from_slice(
            tag.expect("a blob is far below the limit of the cipher")
                .as_ref(),
        );
    }

    /// Returns `None` unless `sealed` is authentic.
    pub(super) fn open(&self, offset: u32, sealed: &[u8]) -> Option<Bytes> {
        let (nonce, rest) = sealed.split_first_chunk()?;
        let mut buffer = rest.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let length = self
            .0
            .open_in_place(nonce, Aad::from(offset.to_be_bytes()), &mut buffer)
            .ok()?
            .len();
        buffer.truncate(length);
        Some(buffer.into())
    }
}

/// Everything that a process needs to open a repository.
#[derive(Clone, Serialize, Deserialize)]
pub struct RepositoryAccess {
    #[serde(skip)]
    url: String,
    key: RepositoryKey,
    /// For S3: the variables whose names start with `AWS_`.
    environment: BTreeMap<String, String>,
}

impl RepositoryAccess {
    /// Takes the endpoint, the region and the credentials of an S3 bucket from the usual `AWS_`
    /// variables of this process.
    #[must_use]
    pub fn new(url: &str, key: RepositoryKey) -> Self {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let is_needed = |name: &str| url.starts_with("s3://") && name.starts_with("AWS_");
        Self {
            url: Self::canonical_url(url).to_owned(),
            key,
            environment: variables.filter(|(name, _)| is_needed(name)).collect(),
        }
    }

    /// The form of `url` by which a cluster knows the repository.
    #[must_use]
    pub fn canonical_url(url: &str) -> &str {
        url.trim_end_matches('/')
    }

    /// Returns the secrets as text, which a cluster stores for its workers.
    #[must_use]
    pub fn export(&self) -> String {
        serde_json::to_string(self).expect("the keys are strings")
    }

    /// The reverse of [`Self::export`].
    ///
    /// # Errors
    /// `text` has no key.
    pub fn import(url: &str, text: &str) -> Result<Self, RepositoryError> {
        let access: Self = serde_json::from_str(text)
            .map_err(|_| RepositoryError::new(url, RepositoryProblem::WrongKey))?;
        let url = url.to_owned();
        Ok(Self { url, ..access })
    }

    /// Returns the same store credentials with the repository key `key`, or `None` if that is
    /// already the key.
    pub(crate) fn with_other_key(self, key: &RepositoryKey) -> Option<Self> {
        let key = key.clone();
        (self.key.id() != key.id()).then_some(Self { key, ..self })
    }

    pub(super) fn url(&self) -> &str {
        &self.url
    }

    /// The key of the repository.
    #[must_use]
    pub fn key(&self) -> &RepositoryKey {
        &self.key
    }

    pub(super) fn directory(&self) -> Option<&std::path::Path> {
        let path = std::path::Path::new(self.url.strip_prefix("file://")?);
        path.is_absolute().then_some(path)
    }

    fn store_error(&self, error: object_store::Error) -> RepositoryError {
        RepositoryError::new(&self.url, RepositoryProblem::Store(Box::new(error)))
    }

    /// Creates the directory of a local repository.
    pub(super) fn create_directory(&self) -> Result<(), RepositoryError> {
        let Some(directory) = self.directory() else {
            return Ok(());
        };
        fs::create_dir_all(directory)
            .and_then(|()| sync_parents(directory))
            .map_err(|error| self.store_error(file_system_error(error)))
    }

    pub(super) fn connect(&self) -> Result<Arc<dyn ObjectStore>, RepositoryError> {
        if let Some(directory) = self.directory() {
            if directory.try_exists().is_ok_and(|exists| !exists) {
                return Err(RepositoryError::new(&self.url, RepositoryProblem::Missing));
            }
            let store = LocalFileSystem::new_with_prefix(directory)
                .map_err(|error| self.store_error(error))?;
            return Ok(Arc::new(store.with_fsync(true)));
        }
        let invalid = || RepositoryError::new(&self.url, RepositoryProblem::InvalidUrl);
        let location = self.url.strip_prefix("s3://").ok_or_else(invalid)?;
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let prefix = Path::parse(prefix).map_err(|_| invalid())?;
        // Installing fails only if the process already has a TLS crypto provider, which is
        // harmless.
        #[expect(
            deprecated,
            reason = "the library that the cluster's own connections use"
        )]
        drop(rustls::crypto::ring::default_provider().install_default());
        // Plain HTTP is used only if the configured endpoint asks for it. The objects are encrypted
        // in any case.
        let options = ClientOptions::new()
            .with_timeout(REQUEST_TIMEOUT)
            .with_allow_http(true);
        let retries = RetryConfig {
            retry_timeout: Duration::from_secs(60),
            ..RetryConfig::default()
        };
        let mut builder = AmazonS3Builder::new()
            .with_client_options(options)
            .with_retry(retries);
        for (name, value) in &self.environment {
            if let Ok(option) = name.to_ascii_lowercase().parse::<AmazonS3ConfigKey>() {
                builder = builder.with_config(option, value);
            }
        }
        let store = builder
            .with_bucket_name(bucket)
            .build()
            .map_err(|error| self.store_error(error))?;
        Ok(Arc::new(PrefixStore::new(store, prefix)))
    }
}

pub(super) fn file_system_error(error: io::Error) -> object_store::Error {
    object_store::Error::Generic {
        store: "file system",
        source: error.into(),
    }
}

/// Returns whether a local disk cannot return the stored bytes: a bad sector, or a wrong checksum.
pub(super) fn is_media_error(error: &object_store::Error) -> bool {
    let first: &(dyn std::error::Error + 'static) = error;
    std::iter::successors(Some(first), |error| error.source())
        .filter_map(|error| Errno::from_io_error(error.downcast_ref()?))
        .any(|errno| matches!(errno, Errno::IO | Errno::BADMSG | Errno::UCLEAN))
}

/// Replaces the XML document of an S3 error, which object_store quotes in full, with a sentence.
pub(super) fn describe_store_error(error: &object_store::Error) -> String {
    let text = error.to_string();
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        Some(rest.split_once('<')?.0)
    };
    let Some(code) = element("Code") else {
        return text;
    };
    match code {
        "NoSuchBucket" => "its bucket does not exist; create it, or check the URL".to_owned(),
        "SignatureDoesNotMatch" => "the server rejects the secret; check AWS_SECRET_ACCESS_KEY".to_owned(),
        "InvalidAccessKeyId" => "the server does not know the access key; check AWS_ACCESS_KEY_ID".to_owned(),
        "AccessDenied" => {
            "the server denies access; the access key must be allowed to list, read, write and delete objects"
                .to_owned()
        }
        _ => format!("the server has refused a request with {code}: {}", element("Message").unwrap_or("no reason")),
    }
}

/// Syncs the ancestors of `path`, so that the names of a new file or directory and of its new
/// ancestors are durable.
fn sync_parents(path: &std::path::Path) -> io::Result<()> {
    for parent in fs::canonicalize(path)?.ancestors().skip(1) {
        match File::open(parent).and_then(|parent| parent.sync_all()) {
            // This process cannot have created a directory that it may not read, so the remaining
            // ancestors are not new.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => break,
            result => result?,
        }
    }
    Ok(())
}
