//! The bucket in the archive of a release: two objects, an open multipart upload and a lifecycle
//! rule.

use std::{collections::BTreeMap, fs, net::TcpStream};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, files, wait};
use serde::{Deserialize, Serialize};

use super::{CENTURY_DAYS, numbered_blocks};
use crate::protection::snapshots::dfsctl_json;

const BUCKET: &str = "objects";
/// The key of the object from a single PUT.
const SINGLE: &str = "logs/single";
/// The key of the object from a completed multipart upload.
const ASSEMBLED: &str = "assembled";
/// The key of the upload that is left open.
const UNFINISHED: &str = "unfinished";
/// The headers of every object.
const ATTRIBUTES: [(&str, &str); 2] = [("content-type", "text/csv"), ("x-amz-meta-origin", "here")];
/// The least size of a part that is not the last.
const PART_BYTES: usize = 5 << 20;
/// The size of the objects that are uploaded in two parts.
const MULTIPART_BYTES: usize = PART_BYTES + 1000;
const SINGLE_BYTES: usize = 10_000;

/// An access key, as `dfsctl s3 key create --json` prints it.
#[derive(Serialize, Deserialize)]
struct AccessKey {
    access_key_id: String,
    secret_access_key: String,
}

/// A multipart upload that has received all its parts.
#[derive(Serialize, Deserialize)]
struct OpenUpload {
    id: String,
    /// In the order of the part numbers, which start at 1.
    part_etags: Vec<String>,
}

/// What the gateway of a release has responded while it wrote the bucket.
#[derive(Serialize, Deserialize)]
pub(super) struct RecordedBucket {
    access_key: AccessKey,
    single_etag: String,
    assembled_etag: String,
    upload: OpenUpload,
}

impl RecordedBucket {
    /// Creates the bucket with its objects and its open upload.
    pub(super) fn write(cluster: &Cluster) -> Result<Self> {
        let access_key = dfsctl_json(cluster, "s3 key create --name writer")?;
        let access_key: AccessKey = serde_json::from_value(access_key)?;
        let client = BucketClient::connect(cluster, &access_key)?;
        client.send("PUT", "", &[], b"")?;
        let content = numbered_blocks(SINGLE, SINGLE_BYTES);
        client.send("PUT", &format!("/{SINGLE}"), &ATTRIBUTES, &content)?;
        client.complete(ASSEMBLED, &client.upload_parts(ASSEMBLED)?)?;
        let upload = client.upload_parts(UNFINISHED)?;
        let single_etag = client.verify_object(SINGLE, SINGLE_BYTES)?;
        let assembled_etag = client.verify_object(ASSEMBLED, MULTIPART_BYTES)?;
        Ok(Self {
            access_key,
            single_etag,
            assembled_etag,
            upload,
        })
    }

    /// Reads the objects, and lists and completes the upload.
    pub(super) fn check(&self, cluster: &Cluster) -> Result<()> {
        let client = BucketClient::connect(cluster, &self.access_key)?;
        ensure!(client.verify_object(SINGLE, SINGLE_BYTES)? == self.single_etag);
        ensure!(client.verify_object(ASSEMBLED, MULTIPART_BYTES)? == self.assembled_etag);

        let uploads = client.send("GET", "?uploads=", &[], b"")?;
        ensure!(uploads.elements("Key") == [UNFINISHED], "{}", uploads.body);
        ensure!(uploads.elements("UploadId") == [self.upload.id.as_str()]);
        client.complete(UNFINISHED, &self.upload)?;
        client.verify_object(UNFINISHED, MULTIPART_BYTES)?;
        let uploads = client.send("GET", "?uploads=", &[], b"")?;
        ensure!(uploads.elements("Key").is_empty(), "{}", uploads.body);
        Ok(())
    }

    /// Gives the directory of [`SINGLE`] a lifecycle rule.
    pub(super) fn write_rule(&self, cluster: &Cluster) -> Result<()> {
        let rules = format!(
            "<LifecycleConfiguration><Rule><ID>old-logs</ID><Filter><Prefix>logs/</Prefix></Filter>\
             <Status>Enabled</Status><Expiration><Days>{CENTURY_DAYS}</Days></Expiration></Rule>\
             </LifecycleConfiguration>"
        );
        let client = BucketClient::connect(cluster, &self.access_key)?;
        client.send("PUT", "?lifecycle=", &[], rules.as_bytes())?;
        Ok(())
    }

    /// Checks the rule of [`Self::write_rule`]. The gateway shows it only while its policy is in
    /// effect.
    pub(super) fn check_rule(&self, cluster: &Cluster) -> Result<()> {
        let client = BucketClient::connect(cluster, &self.access_key)?;
        let rules = client.send("GET", "?lifecycle=", &[], b"")?;
        let days = CENTURY_DAYS.to_string();
        for (name, value) in [
            ("ID", "old-logs"),
            ("Prefix", "logs/"),
            ("Days", days.as_str()),
        ] {
            ensure!(rules.elements(name) == [value], "{}", rules.body);
        }
        Ok(())
    }
}

/// A successful response of the gateway.
struct HttpResponse {
    /// By their names in lower case.
    headers: BTreeMap<String, String>,
    body: String,
}

impl HttpResponse {
    fn header(&self, name: &str) -> Result<&str> {
        let value = self.headers.get(name).map(String::as_str);
        value.with_context(|| format!("no {name} in {:?}", self.headers))
    }

    /// Returns the text of each XML element `name` in the body.
    fn elements(&self, name: &str) -> Vec<&str> {
        let start_tag = format!("<{name}>");
        let starts = self.body.split(start_tag.as_str()).skip(1);
        starts.filter_map(|rest| rest.split('<').next()).collect()
    }
}

/// Sends requests for the bucket with curl, because `object_store` can neither list uploads nor set
/// rules.
struct BucketClient<'a> {
    cluster: &'a Cluster,
    access_key: &'a AccessKey,
}

impl<'a> BucketClient<'a> {
    fn connect(cluster: &'a Cluster, access_key: &'a AccessKey) -> Result<Self> {
        wait::until("the gateway listens", || {
            TcpStream::connect(cluster.gateway_addresses()[0].as_str()).is_ok()
        })?;
        Ok(Self {
            cluster,
            access_key,
        })
    }

    /// Sends a request for `target`, which is the part of the URL after the bucket. Older versions
    /// of curl sign the query as it is, so its parameters must be sorted, and each must have an
    /// equals sign.
    fn send(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<HttpResponse> {
        let body_file = self.cluster.scratch()?.join("request-body");
        let headers_file = self.cluster.scratch()?.join("response-headers");
        fs::write(&body_file, body)?;
        let address = &self.cluster.gateway_addresses()[0];
        let url = format!("http://{address}/{BUCKET}{target}");
        let key = self.access_key;
        let user = format!("{}:{}", key.access_key_id, key.secret_access_key);
        let data = format!("@{}", body_file.display());
        // Older versions of curl do not add the hash of the body, which S3 requires.
        let mut lines = vec![format!("x-amz-content-sha256: {}", files::sha256_of(body))];
        lines.extend(
            headers
                .iter()
                .map(|(name, value)| format!("{name}: {value}")),
        );

        let mut args = vec![url.as_str(), "--silent", "--show-error", "--fail-with-body"];
        args.extend(["--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
        args.extend(["--user", user.as_str()]);
        args.extend([
            "--dump-header",
            headers_file.to_str().context("a UTF-8 path")?,
        ]);
        args.extend(lines.iter().flat_map(|line| ["--header", line.as_str()]));
        match method {
            "GET" => {}
            "HEAD" => args.push("--head"),
            _ => args.extend(["--request", method, "--data-binary", data.as_str()]),
        }
        let body = files::run("curl", &args)?;
        let headers = fs::read_to_string(&headers_file)?
            .lines()
            .filter_map(|line| line.split_once(": "))
            .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
            .collect();
        Ok(HttpResponse { headers, body })
    }

    fn upload_parts(&self, key: &str) -> Result<OpenUpload> {
        let created = self.send("POST", &format!("/{key}?uploads="), &ATTRIBUTES, b"")?;
        let id = created.elements("UploadId").concat();
        let content = numbered_blocks(key, MULTIPART_BYTES);
        let mut part_etags = Vec::new();
        for (number, part) in (1..).zip(content.chunks(PART_BYTES)) {
            let target = format!("/{key}?partNumber={number}&uploadId={id}");
            let response = self.send("PUT", &target, &[], part)?;
            part_etags.push(response.header("etag")?.to_owned());
        }
        Ok(OpenUpload { id, part_etags })
    }

    fn complete(&self, key: &str, upload: &OpenUpload) -> Result<()> {
        let parts: Vec<_> = (1..)
            .zip(&upload.part_etags)
            .map(|(number, etag)| {
                format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
            })
            .collect();
        let parts = parts.concat();
        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        let target = format!("/{key}?uploadId={}", upload.id);
        let response = self.send("POST", &target, &[], body.as_bytes())?;
        // A completion can fail after it has sent the status 200.
        ensure!(response.elements("Key") == [key], "{}", response.body);
        Ok(())
    }

    /// Checks the content and the attributes of an object with GET and HEAD, and returns its ETag.
    fn verify_object(&self, key: &str, length: usize) -> Result<String> {
        let get = self.send("GET", &format!("/{key}"), &[], b"")?;
        let head = self.send("HEAD", &format!("/{key}"), &[], b"")?;
        ensure!(get.body.as_bytes() == numbered_blocks(key, length), "{key}");
        let etag = get.header("etag")?;
        ensure!(head.header("etag")? == etag, "{key}");
        for (name, value) in ATTRIBUTES {
            ensure!(get.header(name)? == value, "{name} of {key}");
            ensure!(head.header(name)? == value, "{name} of {key}");
        }
        Ok(etag.to_owned())
    }
}
