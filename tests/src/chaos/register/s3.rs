//! The register workload through the S3 gateways. These workers use the same directories as the
//! workers on the mounts, and their operations join the same histories.
//!
//! The client never retries, because a repeated write could take effect twice. A mount creates each
//! directory first: a gateway may remove a directory that a PUT has created, and the workers on the
//! mounts would report that as the loss of a file.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use object_store::{
    ClientOptions, Error as S3Error, ObjectStore as _, ObjectStoreExt as _, PutMode, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder},
    path::Path as ObjectKey,
};
use serde::{Deserialize, Serialize};
use tokio::runtime::{self, Runtime};

use super::{
    DIRECTORIES, EPOCH_NS, NAMES, ROOT, Register, content, directory, object_name,
    overwritten_value_of, own_file, value_of, write_new_file,
};
use crate::{
    Cluster,
    chaos::{journal::now, worker::Worker},
    history::{Call, Object, Outcome},
};

/// The workers with a lower number run on the mounts, and overwrite a file in place.
const OVERWRITING_WORKERS: u64 = 4;

/// An access key, as `dfsctl s3 key create --json` prints it.
#[derive(Serialize, Deserialize)]
struct AccessKey {
    access_key_id: String,
    secret_access_key: String,
}

/// What the harness passes to the workers of a round.
#[derive(Serialize, Deserialize)]
struct GatewayAccess {
    addresses: Vec<String>,
    /// An unrestricted key, and a key with `--path`.
    keys: [AccessKey; 2],
}

impl GatewayAccess {
    fn file(state: &Path) -> PathBuf {
        state.join("gateways.json")
    }

    /// Returns a client for each gateway. Consecutive workers use different keys.
    fn clients(&self, worker_number: u64) -> Result<Vec<AmazonS3>> {
        // This fails only if the process has a provider already.
        #[expect(
            deprecated,
            reason = "the library that the cluster's own connections use"
        )]
        drop(rustls::crypto::ring::default_provider().install_default());
        let key = &self.keys[usize::try_from(worker_number)? % self.keys.len()];
        let mut clients = Vec::new();
        for address in &self.addresses {
            // A timeout would hide a request that hangs from the harness.
            let options = ClientOptions::new()
                .with_allow_http(true)
                .with_timeout_disabled();
            let retries = RetryConfig {
                max_retries: 0,
                ..RetryConfig::default()
            };
            let client = AmazonS3Builder::new()
                .with_client_options(options)
                .with_retry(retries)
                .with_endpoint(format!("http://{address}"))
                .with_bucket_name(ROOT)
                .with_access_key_id(&key.access_key_id)
                .with_secret_access_key(&key.secret_access_key)
                .with_disable_bulk_delete(true)
                .build()?;
            clients.push(client);
        }
        Ok(clients)
    }
}

/// Creates the bucket and the access keys for the round whose journals are in `state`.
pub(in crate::chaos) fn prepare(cluster: &Cluster, mount: &Path, state: &Path) -> Result<()> {
    fs::create_dir_all(mount.join(ROOT)).context("cannot create the bucket")?;
    let create_key = |options: &[&str]| -> Result<AccessKey> {
        let mut args = vec!["s3", "key", "create", "--json"];
        args.extend_from_slice(options);
        Ok(serde_json::from_str(&cluster.dfsctl_ok(&args)?)?)
    };
    let path = format!("/{ROOT}");
    let access = GatewayAccess {
        addresses: cluster.gateway_addresses().to_vec(),
        keys: [create_key(&[])?, create_key(&["--path", path.as_str()])?],
    };
    fs::write(GatewayAccess::file(state), serde_json::to_vec(&access)?)?;
    Ok(())
}

pub(in crate::chaos) fn work(worker: Worker) -> Result<()> {
    let access = fs::read(GatewayAccess::file(&worker.task.state))?;
    let access: GatewayAccess = serde_json::from_slice(&access)?;
    let clients = access.clients(worker.task.number)?;
    let mut s3 = S3Worker {
        register: Register {
            worker,
            value_count: 0,
        },
        runtime: runtime::Builder::new_current_thread()
            .enable_all()
            .build()?,
        created_directories: BTreeSet::new(),
    };
    while !s3.register.worker.should_stop() {
        s3.register.worker.pause(20, 200);
        let client = s3.register.worker.rng.pick(&clients);
        s3.step(client)?;
    }
    Ok(())
}

/// The key of a shared name in the directory `object`.
fn object_key(object: Object, name: u8) -> ObjectKey {
    ObjectKey::from(format!("{}/{}", object_name(object), super::name(name)))
}

/// The result of a GET.
#[derive(PartialEq, Eq, Debug)]
enum GetOutcome {
    Found { value: u64, etag: Option<String> },
    Missing,
    Failed,
}

struct S3Worker {
    register: Register,
    runtime: Runtime,
    created_directories: BTreeSet<Object>,
}

impl S3Worker {
    fn step(&mut self, client: &AmazonS3) -> Result<()> {
        let index = self.register.worker.rng.below(DIRECTORIES);
        let object = directory(now() / EPOCH_NS, index);
        if !self.ensure_directory(object)? {
            return Ok(());
        }
        let name = u8::try_from(self.register.worker.rng.below(u64::from(NAMES)))?;
        // Each write to a gateway that is down would have an unknown outcome, and many of those
        // make the check of the history inconclusive. A failed read adds nothing to the history.
        if self.lookup(client, object, name)? == GetOutcome::Failed {
            return Ok(());
        }
        match self.register.worker.rng.below(8) {
            0 => self.put(client, object, name),
            1 => self.put_if_absent(client, object, name),
            2 => self.put_multipart(client, object, name),
            3 => self.copy(client, object, name),
            4 | 5 => self.delete(client, object, name),
            6 => self.list(client, object),
            _ => self.read_overwritten(client),
        }
    }

    /// Creates a directory through the mount. Returns whether the directory is known to exist.
    fn ensure_directory(&mut self, object: Object) -> Result<bool> {
        if self.created_directories.contains(&object) {
            return Ok(true);
        }
        let worker = &self.register.worker;
        let created = worker.in_dir("mkdir", 0, ROOT, |root| root.dir(&object_name(object)))?;
        if created.is_ok() {
            self.created_directories.insert(object);
        }
        Ok(created.is_ok())
    }

    /// Runs a request and counts it as `step`. The inner result has the errors of the gateway.
    fn request<T>(
        &mut self,
        step: &str,
        request: impl Future<Output = Result<T, S3Error>>,
    ) -> Result<Result<T, S3Error>> {
        let worker = &mut self.register.worker;
        let result = worker.timed(step, || self.runtime.block_on(request))?;
        worker.record_step(step, &result)?;
        if let Err(error) = &result {
            eprintln!("{:.3} {step}: {error}", now() as f64 / 1e9);
        }
        Ok(result)
    }

    /// Runs an unconditional write and records its outcome. Returns the error if it failed.
    fn run_mutation<T>(
        &mut self,
        step: &str,
        object: Object,
        call: Call,
        request: impl Future<Output = Result<T, S3Error>>,
    ) -> Result<Option<S3Error>> {
        self.register.record_call(object, call)?;
        let error = self.request(step, request)?.err();
        self.register.record_return(match error {
            None => Outcome::Done,
            Some(_) => Outcome::Unknown,
        })?;
        Ok(error)
    }

    fn put(&mut self, client: &AmazonS3, object: Object, name: u8) -> Result<()> {
        let key = object_key(object, name);
        let value = self.register.next_value();
        let request = client.put(&key, content(value).into());
        self.run_mutation("s3 put", object, Call::Put { name, ino: value }, request)?;
        Ok(())
    }

    fn put_if_absent(&mut self, client: &AmazonS3, object: Object, name: u8) -> Result<()> {
        let key = object_key(object, name);
        let value = self.register.next_value();
        let request = async {
            let put = client.put_opts(&key, content(value).into(), PutMode::Create.into());
            match put.await {
                Ok(_) => Ok(Outcome::Done),
                // Status 409 becomes `AlreadyExists` too, but only 412 says that the object exists.
                Err(S3Error::AlreadyExists { source, .. })
                    if matches!(
                        source.downcast_ref::<S3Error>(),
                        Some(S3Error::Precondition { .. })
                    ) =>
                {
                    Ok(Outcome::Exists)
                }
                Err(error) => Err(error),
            }
        };
        self.register
            .record_call(object, Call::Link { name, ino: value })?;
        let outcome = self.request("s3 put if absent", request)?;
        self.register
            .record_return(outcome.unwrap_or(Outcome::Unknown))
    }

    /// The upload has one part, because only the last part may be smaller than 5 MiB.
    fn put_multipart(&mut self, client: &AmazonS3, object: Object, name: u8) -> Result<()> {
        let key = object_key(object, name);
        let value = self.register.next_value();
        let Ok(mut upload) = self.request("s3 create upload", client.put_multipart(&key))? else {
            return Ok(());
        };
        let part = upload.put_part(content(value).into());
        if self.request("s3 upload part", part)?.is_err() {
            return Ok(());
        }
        let call = Call::Put { name, ino: value };
        self.run_mutation("s3 complete upload", object, call, upload.complete())?;
        Ok(())
    }

    /// Writes a new file on the mount, and copies it to `name` through the gateway.
    fn copy(&mut self, client: &AmazonS3, object: Object, name: u8) -> Result<()> {
        let value = self.register.next_value();
        let file_name = format!("{value:x}");
        let written = self.register.worker.in_dir("write new", 0, ROOT, |root| {
            let new = root.dir("new")?;
            write_new_file(&new.join(&file_name), &content(value))
        })?;
        if written.is_err() {
            return Ok(());
        }
        let from = ObjectKey::from(format!("new/{file_name}"));
        let to = object_key(object, name);
        let call = Call::Put { name, ino: value };
        let error = self.run_mutation("s3 copy", object, call, client.copy(&from, &to))?;
        if let Some(error @ S3Error::NotFound { .. }) = error {
            self.register.worker.journal.violation(format!(
                "copy to {to}: the source {from}, whose close was acknowledged, is missing: {error}"
            ))?;
        }
        // The copy shares its data with the source, and must outlive the source.
        let _ = self.request("s3 delete", client.delete(&from))?;
        Ok(())
    }

    fn delete(&mut self, client: &AmazonS3, object: Object, name: u8) -> Result<()> {
        let key = object_key(object, name);
        let request = client.delete(&key);
        self.run_mutation("s3 delete", object, Call::Delete { name }, request)?;
        Ok(())
    }

    /// Reads an object. Content for which `decode` finds no value is a violation.
    fn get(
        &mut self,
        client: &AmazonS3,
        key: &ObjectKey,
        decode: fn(&[u8]) -> Option<u64>,
    ) -> Result<GetOutcome> {
        let request = async {
            let response = match client.get(key).await {
                Ok(response) => response,
                Err(S3Error::NotFound { .. }) => return Ok(None),
                Err(error) => return Err(error),
            };
            let etag = response.meta.e_tag.clone();
            response.bytes().await.map(|bytes| Some((etag, bytes)))
        };
        let (etag, bytes) = match self.request("s3 get", request)? {
            Ok(Some(found)) => found,
            Ok(None) => return Ok(GetOutcome::Missing),
            Err(_) => return Ok(GetOutcome::Failed),
        };
        let Some(value) = decode(&bytes) else {
            let text = format!("GET {key}: {} bytes that no worker wrote", bytes.len());
            self.register.worker.journal.violation(text)?;
            return Ok(GetOutcome::Failed);
        };
        Ok(GetOutcome::Found { value, etag })
    }

    /// Reads a shared name, and records the read.
    fn lookup(&mut self, client: &AmazonS3, object: Object, name: u8) -> Result<GetOutcome> {
        let called = now();
        let got = self.get(client, &object_key(object, name), value_of)?;
        let outcome = match got {
            GetOutcome::Found { value, .. } => Outcome::Found(value),
            GetOutcome::Missing => Outcome::Missing,
            GetOutcome::Failed => return Ok(got),
        };
        self.register
            .record_read(object, Call::Lookup { name }, called..now(), outcome)?;
        Ok(got)
    }

    /// Reads a file that a mount overwrites in place.
    fn read_overwritten(&mut self, client: &AmazonS3) -> Result<()> {
        let writer = self.register.worker.rng.below(OVERWRITING_WORKERS);
        let called = now();
        let (object, name) = own_file(writer, called / EPOCH_NS);
        let value = match self.get(client, &ObjectKey::from(name), overwritten_value_of)? {
            GetOutcome::Found { value, .. } => value,
            GetOutcome::Missing => 0,
            GetOutcome::Failed => return Ok(()),
        };
        self.register
            .record_read(object, Call::Read, called..now(), Outcome::Value(value))
    }

    /// Records a listing as one lookup of each name, because S3 does not promise an atomic listing.
    fn list(&mut self, client: &AmazonS3, object: Object) -> Result<()> {
        let prefix = ObjectKey::from(object_name(object));
        let called = now();
        let request = client.list_with_delimiter(Some(&prefix));
        let Ok(listing) = self.request("s3 list", request)? else {
            return Ok(());
        };
        let returned = now();
        for name in 0..NAMES {
            let key = object_key(object, name);
            let outcome = match listing.objects.iter().find(|entry| entry.location == key) {
                None => Outcome::Missing,
                // A listing has no content. A GET with the same ETag tells which value was listed.
                Some(entry) => match self.lookup(client, object, name)? {
                    GetOutcome::Found { value, etag } if etag.is_some() && etag == entry.e_tag => {
                        Outcome::Found(value)
                    }
                    _ => continue,
                },
            };
            self.register
                .record_read(object, Call::Lookup { name }, called..returned, outcome)?;
        }
        Ok(())
    }
}
