//! Where backups are: a directory, or a prefix in a bucket.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use object_store::path::Path;
use url::Url;

use super::BackupError;
use super::bucket::{Bucket, Directory};

/// A directory of backups, or one object in such a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location {
    /// Ends with `/`.
    directory: Url,
    object: Option<String>,
}

impl Location {
    /// Reads the location of a directory: a path, or a URL with the scheme `file`, `s3`, `gs` or
    /// `az`.
    ///
    /// # Errors
    /// [`BackupError::Setting`].
    pub fn of_directory(text: &str) -> Result<Location, BackupError> {
        Location::parse(&format!("{}/", text.trim_end_matches('/')))
    }

    /// As [`Location::of_directory`] if `text` ends with `/`. Otherwise it names an object, unless
    /// a [`Repository`](super::Repository) finds a directory there. A share may hang, so this
    /// touches no file.
    ///
    /// # Errors
    /// [`BackupError::Setting`].
    pub fn parse(text: &str) -> Result<Location, BackupError> {
        let mut url = parse_url(text)?;
        let path = Path::from_url_path(url.path()).map_err(|error| invalid(&error.to_string()))?;
        let object = if text.ends_with('/') { None } else { path.filename().map(str::to_owned) };

        // Cut the object's name off the URL, and let the rest end in one `/`.
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty();
            if object.is_some() {
                segments.pop();
            }
            segments.push("");
        }
        Ok(Location { directory: url, object })
    }

    /// The directory that is at the place of the object, if there is one on this machine, and
    /// otherwise the same location. It may block for as long as a share hangs.
    pub(super) fn resolved(self) -> Location {
        let path = self.local_path().zip(self.object()).map(|(path, object)| path.join(object));
        let directory = path.filter(|path| path.is_dir()).map(Url::from_directory_path);
        match directory {
            Some(Ok(directory)) => Location { directory, object: None },
            _ => self,
        }
    }

    /// The name of the object, if this is not a whole directory.
    #[must_use]
    pub fn object(&self) -> Option<&str> {
        self.object.as_deref()
    }

    /// The object of this name in the same directory.
    #[must_use]
    pub fn with_object(&self, name: &str) -> Location {
        Location { directory: self.directory.clone(), object: Some(name.to_owned()) }
    }

    /// The whole directory.
    pub(super) fn without_object(&self) -> Location {
        Location { directory: self.directory.clone(), object: None }
    }

    /// The directory, if it is on this machine.
    pub(super) fn local_path(&self) -> Option<PathBuf> {
        if self.directory.scheme() != "file" {
            return None;
        }
        self.directory.to_file_path().ok()
    }

    /// The directory's objects. Nothing is sent yet.
    pub(super) fn open(&self) -> std::io::Result<Arc<dyn Bucket>> {
        match self.local_path() {
            Some(path) => Ok(Arc::new(Directory(path))),
            None => bucket(&self.directory),
        }
    }
}

/// Reads a path or a URL, and checks that this build can use it.
fn parse_url(text: &str) -> Result<Url, BackupError> {
    let url = if text.contains("://") {
        Url::parse(text).ok()
    } else {
        std::path::absolute(text).ok().and_then(|path| Url::from_file_path(path).ok())
    };
    let Some(url) = url.filter(is_local_or_in_bucket) else {
        return Err(invalid(
            "write a directory, or s3://BUCKET/PATH/, or the same with gs:// or az://",
        ));
    };

    // A location appears in logs and in manifests, so it must hold no secret.
    let has_login = !url.username().is_empty() || url.password().is_some();
    if has_login || url.query().is_some() || url.fragment().is_some() {
        return Err(invalid(
            "the URL takes no credentials or options; set them as variables, such as \
             AWS_ACCESS_KEY_ID and AWS_ENDPOINT",
        ));
    }

    if url.scheme() != "file" && !cfg!(feature = "cloud") {
        return Err(invalid(
            "this build reaches no object store; use a release, or build with --features cloud",
        ));
    }
    Ok(url)
}

/// Whether `url` names a path on this machine, or a bucket of a known object store as its host.
fn is_local_or_in_bucket(url: &Url) -> bool {
    match url.scheme() {
        "file" => url.host().is_none(),
        "s3" | "gs" | "az" => url.host().is_some(),
        _ => false,
    }
}

/// An error about a location. It does not repeat the location's text, which may hold a password.
fn invalid(problem: &str) -> BackupError {
    BackupError::Setting(problem.to_owned())
}

#[cfg(not(feature = "cloud"))]
fn bucket(_: &Url) -> std::io::Result<Arc<dyn Bucket>> {
    unreachable!("`parse` accepts only directories")
}

#[cfg(feature = "cloud")]
fn bucket(url: &Url) -> std::io::Result<Arc<dyn Bucket>> {
    use super::objects::{Objects, explained};

    let directory = Path::from_url_path(url.path()).expect("`parse` has checked it");
    let (store, provider) = client(url).map_err(explained)?;
    Ok(Arc::new(Objects::new(store, provider, directory)?))
}

/// A client for the bucket of `url`, with the credentials and options in the environment.
#[cfg(feature = "cloud")]
fn client(
    url: &Url,
) -> object_store::Result<(Arc<dyn object_store::ObjectStore>, super::objects::Provider)> {
    use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
    use object_store::azure::MicrosoftAzureBuilder;
    use object_store::client::HttpConnector;
    use object_store::gcp::GoogleCloudStorageBuilder;

    use super::http::{Connector, client_options};
    use super::objects::Provider;
    use super::s3::S3;

    // The HTTP client takes the process's default provider of cryptography for TLS, which nothing
    // else sets or uses. An error only means that an earlier call has installed it.
    #[expect(deprecated, reason = "ring lacks post-quantum key exchange; see ADR 9")]
    let _ = rustls::crypto::ring::default_provider().install_default();

    // These retries cover a brief outage, of about six seconds. The caller reports a longer one,
    // and starts again. They are few because the caller holds a view of the member's state
    // meanwhile, which keeps the member from freeing disk space. The time counts from a request's
    // start, so it must allow for a part on a slow link, and end before the signature expires.
    let retry = object_store::RetryConfig {
        max_retries: 6,
        retry_timeout: std::time::Duration::from_mins(4),
        ..Default::default()
    };

    let connector = Connector::from_env()?;
    let scheme = url.scheme();
    let url = url.as_str();
    Ok(match scheme {
        "s3" => {
            let mut builder = AmazonS3Builder::from_env().with_url(url).with_retry(retry);
            // A bucket with object lock refuses uploads without a checksum. For a store that knows
            // no checksums, the operator turns them off with the same variable as in the tools of
            // AWS.
            let is_declined = std::env::var("AWS_REQUEST_CHECKSUM_CALCULATION")
                .is_ok_and(|setting| setting.eq_ignore_ascii_case("when_required"));
            if !is_declined && builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_none() {
                builder = builder.with_checksum_algorithm(Checksum::SHA256);
            }
            let options = client_options("AWS_");
            let client = connector.connect(&options)?;
            let signer =
                builder.with_client_options(options).with_http_connector(connector).build()?;
            (Arc::new(signer.clone()), Provider::S3(Arc::new(S3 { signer, client })))
        }
        "az" => {
            let builder = MicrosoftAzureBuilder::from_env().with_url(url).with_retry(retry);
            let builder = builder.with_client_options(client_options("AZURE_"));
            (Arc::new(builder.with_http_connector(connector).build()?), Provider::Azure)
        }
        _ => {
            let builder = GoogleCloudStorageBuilder::from_env().with_url(url).with_retry(retry);
            let builder = builder.with_client_options(client_options("GOOGLE_"));
            (Arc::new(builder.with_http_connector(connector).build()?), Provider::Google)
        }
    })
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.directory, self.object().unwrap_or_default())
    }
}
