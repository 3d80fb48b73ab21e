//! S3's calls for the versions of objects. `object_store` lacks them, but signs URLs for them.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::aws::AmazonS3;
use object_store::client::{HttpClient, HttpRequest, HttpRequestBody};
use object_store::path::Path;
use object_store::signer::{HeaderMap, Method, SignedUrlOptions, Signer};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::objects::{Objects, SENTINEL, VersionClient};
use super::versions::{Version, Versions};

/// For how long a signed URL is valid. It is used at once, but clocks differ.
const URL_LIFETIME: Duration = Duration::from_mins(15);

/// The pauses before a request is repeated, which cover a brief outage.
const RETRY_PAUSES_MS: [u64; 4] = [100, 400, 1_500, 4_000];

/// A bucket, and a client that reaches it.
#[derive(Debug)]
pub(super) struct S3 {
    pub(super) signer: AmazonS3,
    pub(super) client: HttpClient,
}

/// The versions in a directory of such a bucket.
#[derive(Debug)]
struct S3Versions {
    objects: Objects,
    s3: Arc<S3>,
}

impl VersionClient for S3 {
    fn versions_in(self: Arc<Self>, objects: Objects) -> Box<dyn Versions> {
        Box::new(S3Versions { objects, s3: self })
    }
}

struct Response {
    status: u16,
    headers: HeaderMap,
    body: Bytes,
}

/// One page of `ListObjectVersions`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    #[serde(default)]
    version: Vec<Listed>,
    #[serde(default)]
    delete_marker: Vec<Listed>,
    #[serde(default)]
    is_truncated: bool,
    #[serde(default)]
    next_key_marker: String,
    #[serde(default)]
    next_version_id_marker: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    key: String,
    #[serde(default)]
    version_id: String,
    #[serde(default)]
    is_latest: bool,
    size: Option<u64>,
}

/// The response to `GetBucketLifecycleConfiguration`.
#[derive(Deserialize)]
struct Lifecycle {
    #[serde(default, rename = "Rule")]
    rules: Vec<Rule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Rule {
    status: String,
    #[serde(default)]
    prefix: String,
    #[serde(default)]
    filter: Filter,
    noncurrent_version_expiration: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase")]
struct Filter {
    #[serde(default)]
    prefix: String,
}

impl S3Versions {
    /// What the keys in the directory begin with.
    fn prefix(&self) -> String {
        self.objects.directory.parts().map(|part| part.as_ref().to_owned() + "/").collect()
    }

    /// Makes a request, and repeats it while the store is out of reach or overloaded.
    fn request(
        &self,
        method: &Method,
        path: &Path,
        query: &[(&str, &str)],
    ) -> io::Result<Response> {
        let options = SignedUrlOptions::new().with_query(query.iter().copied());
        let mut pauses = RETRY_PAUSES_MS.into_iter();
        loop {
            let response = self.objects.wait(self.send(method, path, &options));
            let is_final = response.as_ref().is_ok_and(|response| !response.is_outage());
            match pauses.next() {
                Some(pause_ms) if !is_final => std::thread::sleep(Duration::from_millis(pause_ms)),
                _ if is_final => return response,
                _ => return Err(response?.error(io::ErrorKind::Other)),
            }
        }
    }

    /// The URL is a credential. No error contains it.
    async fn send(
        &self,
        method: &Method,
        path: &Path,
        options: &SignedUrlOptions,
    ) -> object_store::Result<Response> {
        let failed = |source| object_store::Error::Generic { store: "S3", source };
        let url =
            self.s3.signer.signed_url_opts(method.clone(), path, URL_LIFETIME, options).await?;
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method.clone();
        *request.uri_mut() = url.as_str().parse().map_err(|_| failed("invalid URL".into()))?;

        let response = self.s3.client.execute(request).await;
        let (head, body) = response.map_err(|error| failed(error.into()))?.into_parts();
        let body = body.bytes().await.map_err(|error| failed(error.into()))?;
        Ok(Response { status: head.status.as_u16(), headers: head.headers, body })
    }

    /// Gets a document about the bucket. `None` if the store refuses, or does not know the call.
    fn document<T: DeserializeOwned>(&self, query: &[(&str, &str)]) -> io::Result<Option<T>> {
        let response = self.request(&Method::GET, &Path::default(), query)?;
        if response.status != 200 {
            return Ok(None);
        }
        quick_xml::de::from_reader(&response.body[..]).map(Some).map_err(io::Error::other)
    }
}

impl Response {
    fn is_outage(&self) -> bool {
        matches!(self.status, 429 | 500 | 502..=504)
    }

    /// The store's reason. The rest of the body may repeat the signed request.
    fn message(&self) -> String {
        #[derive(Deserialize)]
        struct Refusal {
            #[serde(rename = "Message")]
            message: String,
        }
        let refusal: Result<Refusal, _> = quick_xml::de::from_reader(&self.body[..]);
        refusal.map(|refusal| refusal.message).unwrap_or_default()
    }

    fn error(&self, kind: io::ErrorKind) -> io::Error {
        io::Error::new(kind, format!("the store answers {}: {}", self.status, self.message()))
    }
}

impl Versions for S3Versions {
    fn list(&self) -> io::Result<Option<Vec<Version>>> {
        let prefix = self.prefix();
        let mut versions = Vec::new();
        let mut after: Option<(String, String)> = None;
        loop {
            let mut query = vec![("versions", ""), ("prefix", prefix.as_str())];
            if let Some((key, id)) = &after {
                query.extend([("key-marker", key.as_str()), ("version-id-marker", id.as_str())]);
            }
            let Some(page) = self.document::<Page>(&query)? else { return Ok(None) };

            let markers =
                page.delete_marker.into_iter().map(|marker| Listed { size: None, ..marker });
            for Listed { key, version_id: id, is_latest, size } in
                page.version.into_iter().chain(markers)
            {
                let name = key.strip_prefix(&prefix).map(str::to_owned);
                versions.extend(name.map(|name| Version { name, id, is_latest, bytes: size }));
            }
            let next = Some((page.next_key_marker, page.next_version_id_marker));
            if !page.is_truncated || next == after {
                return Ok((!page.is_truncated).then_some(versions));
            }
            after = next;
        }
    }

    fn get(&self, version: &Version) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(self.objects.download(self.objects.path(&version.name)?, Some(&version.id))?))
    }

    fn delete(&self, version: &Version) -> io::Result<()> {
        let path = self.objects.path(&version.name)?;
        let response = self.request(&Method::DELETE, &path, &[("versionId", &version.id)])?;
        if matches!(response.status, 200 | 204 | 404) {
            return Ok(());
        }

        // S3 has the same status and code for a lock as for a lack of permissions.
        let message = response.message().to_lowercase();
        let is_locked = message.contains("object lock") || message.contains("worm");
        let kind =
            if is_locked { io::ErrorKind::ResourceBusy } else { io::ErrorKind::PermissionDenied };
        Err(response.error(kind))
    }

    fn was_emptied(&self) -> io::Result<bool> {
        let response = self.request(&Method::HEAD, &self.objects.path(SENTINEL)?, &[])?;
        Ok(response.headers.get("x-amz-delete-marker").is_some_and(|value| value == "true"))
    }

    fn expire_by_rule(&self) -> io::Result<bool> {
        let directory = self.prefix();
        let applies = |rule: &Rule| {
            let has_prefix =
                [&rule.prefix, &rule.filter.prefix].map(|it| directory.starts_with(it));
            rule.status == "Enabled" && has_prefix == [true; 2]
        };
        let rules = self.document::<Lifecycle>(&[("lifecycle", "")])?.map(|it| it.rules);
        Ok(rules
            .iter()
            .flatten()
            .any(|it| applies(it) && it.noncurrent_version_expiration.is_some()))
    }
}
