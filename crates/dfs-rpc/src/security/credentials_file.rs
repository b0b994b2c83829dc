//! The credentials file: PEM blocks with the private key, the certificates and the trust bundle,
//! after a line with the addresses of the metadata nodes.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use dfs_proto::v1;
use dfs_types::credential::Role;
use pem::{EncodeConfig, LineEnding, Pem};
use prost::Message as _;
use rustls::pki_types::CertificateDer;

const ADDRESSES_PREFIX: &str = "meta: ";
const KEY_LABEL: &str = "PRIVATE KEY";
const CERTIFICATE_LABEL: &str = "CERTIFICATE";
const BUNDLE_LABEL: &str = "DFS TRUST BUNDLE";

/// Credentials cannot be loaded, saved or used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The file cannot be read.
    #[error(
        "cannot read credentials file {path}: {source}; {}",
        read_advice(source)
    )]
    Read {
        /// The credentials file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file cannot be written.
    #[error("cannot write credentials file {path}: {source}")]
    Write {
        /// The credentials file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is damaged or is not a credentials file.
    #[error(
        "cannot use credentials file {path}: {reason}; get a token with `dfsctl token create` and \
         run `dfsctl join TOKEN`"
    )]
    Malformed {
        /// The credentials file.
        path: PathBuf,
        /// The first problem.
        reason: &'static str,
    },
    /// Newly issued credentials are inconsistent.
    #[error("cannot use the issued credentials: {0}")]
    Inconsistent(&'static str),
    /// The file is for another kind of process.
    #[error(
        "cannot use credentials file {path}: it has the role {found}, not {needed}; get a token \
         with `dfsctl token create --role {needed}` and run `dfsctl join TOKEN`"
    )]
    WrongRole {
        /// The credentials file.
        path: PathBuf,
        /// The role in the file.
        found: Role,
        /// The role that the process needs.
        needed: Role,
    },
}

fn read_advice(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied {
        "run as its owner, or name another file with --credentials"
    } else {
        "run `dfsctl join TOKEN` (`dfsctl init` on the first metadata node), or name the file with \
         --credentials"
    }
}

/// The content of a credentials file. Deliberately not `Debug`.
#[derive(Clone, PartialEq)]
pub(crate) struct CredentialsFile {
    /// PKCS #8, DER.
    pub(crate) private_key: Vec<u8>,
    /// The holder's own certificates (X.509, DER), one signed by each certificate authority.
    pub(crate) certificates: Vec<Bytes>,
    pub(crate) bundle: v1::TrustBundle,
    pub(crate) meta_addresses: Vec<String>,
}

impl CredentialsFile {
    pub(super) fn read(path: &Path) -> Result<Self, CredentialsError> {
        let text = fs::read_to_string(path).map_err(|source| CredentialsError::Read {
            path: path.to_owned(),
            source,
        })?;
        Self::parse(&text).map_err(|reason| CredentialsError::Malformed {
            path: path.to_owned(),
            reason,
        })
    }

    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let blocks = pem::parse_many(text).map_err(|_| "it is not in PEM format")?;
        let contents = |label: &'static str| {
            let matching = blocks.iter().filter(move |block| block.tag() == label);
            matching.map(Pem::contents)
        };
        let private_key = contents(KEY_LABEL).next().ok_or("it has no private key")?;
        let bundle = contents(BUNDLE_LABEL)
            .next()
            .ok_or("it has no trust bundle")?;
        let addresses = text
            .lines()
            .filter_map(|line| line.strip_prefix(ADDRESSES_PREFIX))
            .flat_map(|list| list.split(','))
            .map(str::trim)
            .filter(|address| !address.is_empty());
        Ok(Self {
            private_key: private_key.to_vec(),
            certificates: contents(CERTIFICATE_LABEL)
                .map(Bytes::copy_from_slice)
                .collect(),
            bundle: v1::TrustBundle::decode(bundle).map_err(|_| "its trust bundle is damaged")?,
            meta_addresses: addresses.map(str::to_owned).collect(),
        })
    }

    pub(super) fn to_text(&self) -> String {
        let mut blocks = vec![Pem::new(KEY_LABEL, &self.private_key[..])];
        for certificate in &self.certificates {
            blocks.push(Pem::new(CERTIFICATE_LABEL, &certificate[..]));
        }
        blocks.push(Pem::new(BUNDLE_LABEL, self.bundle.encode_to_vec()));
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        format!(
            "dfs credentials. Keep this file secret. dfs rewrites it when it renews the certificate.\n\
             {ADDRESSES_PREFIX}{}\n\n{}",
            self.meta_addresses.join(","),
            pem::encode_many_config(&blocks, config)
        )
    }

    /// Replaces the file atomically and durably. A new file gets mode 0600. An existing one keeps
    /// its owner and the rights of its group, but others lose theirs. Only its owner and root can
    /// therefore replace it: any other user may not give the new file to that owner.
    pub(super) fn write(&self, path: &Path) -> Result<(), CredentialsError> {
        // A symbolic link must keep pointing to the current credentials.
        let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        // Several processes may share the file, so each needs its own temporary name.
        let mut temporary = target.clone().into_os_string();
        temporary.push(format!(".{:016x}.tmp", rand::random::<u64>()));
        self.replace(&target, temporary.as_ref()).map_err(|source| {
            // The temporary file may not have been created.
            let _ = fs::remove_file(&temporary);
            CredentialsError::Write {
                path: path.to_owned(),
                source,
            }
        })
    }

    fn replace(&self, target: &Path, temporary: &Path) -> io::Result<()> {
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(temporary)?;
        if let Ok(old) = fs::metadata(target) {
            fchown(&file, Some(old.uid()), Some(old.gid()))?;
            file.set_permissions(fs::Permissions::from_mode(old.mode() & 0o660))?;
        }
        file.write_all(self.to_text().as_bytes())?;
        file.sync_all()?;
        fs::rename(temporary, target)?;
        let dir = target.parent().filter(|dir| !dir.as_os_str().is_empty());
        File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
    }

    /// Returns the certificates to present in a handshake. The certificates of the authorities come
    /// last, so that a joining machine can find the authority that its token names.
    pub(super) fn certificate_chain(&self) -> Vec<CertificateDer<'static>> {
        let authorities = self.bundle.authorities.iter();
        self.certificates
            .iter()
            .chain(authorities.map(|authority| &authority.certificate))
            .map(|der| CertificateDer::from(der.to_vec()))
            .collect()
    }
}
