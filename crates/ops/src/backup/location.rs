//! Where backups are: a directory, or a prefix in a bucket.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use object_store::ObjectStore;
use object_store::path::Path;
use url::Url;

use super::BackupError;
use super::bucket::{Bucket, Directory, Objects, explained};

/// A folder of backups, or one object in such a folder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location {
    /// Ends with `/`.
    folder: Url,
    object: Option<String>,
}

impl Location {
    /// Reads the location of a folder: a path, or a URL with the scheme `file`, `s3`, `gs` or `az`.
    ///
    /// # Errors
    /// [`BackupError::Setting`].
    pub fn of_folder(text: &str) -> Result<Location, BackupError> {
        Location::parse(&format!("{}/", text.trim_end_matches('/')))
    }

    /// As [`Location::of_folder`] if `text` ends with `/`, or names an existing directory.
    /// Otherwise it names an object.
    ///
    /// # Errors
    /// [`BackupError::Setting`].
    pub fn parse(text: &str) -> Result<Location, BackupError> {
        // The text may hold a password, so no error repeats it.
        let invalid = |problem: &str| BackupError::Setting(problem.to_owned());
        let url = match text.contains("://") {
            true => Url::parse(text).ok(),
            false => std::path::absolute(text).ok().and_then(|path| Url::from_file_path(path).ok()),
        };
        let url = url.filter(|url| match url.scheme() {
            "file" => url.host().is_none(),
            "s3" | "gs" | "az" => url.host().is_some(),
            _ => false,
        });
        let mut folder = url.ok_or_else(|| {
            invalid("write a directory, or s3://BUCKET/PATH/, or the same with gs:// or az://")
        })?;
        let has_login = !folder.username().is_empty() || folder.password().is_some();
        if has_login || folder.query().is_some() || folder.fragment().is_some() {
            return Err(invalid(
                "the URL takes no credentials or options; set them as variables, such as \
                 AWS_ACCESS_KEY_ID and AWS_ENDPOINT",
            ));
        }
        if folder.scheme() != "file" && !cfg!(feature = "cloud") {
            return Err(invalid(
                "this build reaches no object store; use a release, or build with --features cloud",
            ));
        }
        let path =
            Path::from_url_path(folder.path()).map_err(|error| invalid(&error.to_string()))?;
        let is_directory =
            folder.scheme() == "file" && folder.to_file_path().is_ok_and(|path| path.is_dir());
        let is_folder = text.ends_with('/') || is_directory;
        let object = path.filename().filter(|_| !is_folder).map(str::to_owned);
        if let Ok(mut segments) = folder.path_segments_mut() {
            segments.pop_if_empty();
            if object.is_some() {
                segments.pop();
            }
            segments.push("");
        }
        Ok(Location { folder, object })
    }

    /// The name of the object, if this is not a whole folder.
    #[must_use]
    pub fn object(&self) -> Option<&str> {
        self.object.as_deref()
    }

    /// The object of this name in the same folder.
    #[must_use]
    pub fn with_object(&self, name: &str) -> Location {
        Location { folder: self.folder.clone(), object: Some(name.to_owned()) }
    }

    /// The folder, if it is on this machine.
    pub(super) fn directory(&self) -> Option<PathBuf> {
        (self.folder.scheme() == "file").then(|| self.folder.to_file_path().ok())?
    }

    /// The folder's objects. Nothing is sent yet.
    pub(super) fn open(&self) -> std::io::Result<Arc<dyn Bucket>> {
        let folder = Path::from_url_path(self.folder.path()).expect("`parse` has checked it");
        Ok(match self.directory() {
            Some(directory) => Arc::new(Directory(directory)),
            None => Arc::new(Objects::new(bucket(&self.folder).map_err(explained)?, folder)?),
        })
    }
}

#[cfg(not(feature = "cloud"))]
fn bucket(_: &Url) -> Result<Arc<dyn ObjectStore>, object_store::Error> {
    unreachable!("`parse` accepts only directories")
}

/// The options of the HTTP client, with those in the variables that begin with `prefix`.
#[cfg(feature = "cloud")]
fn client_options(prefix: &str) -> Result<object_store::ClientOptions, object_store::Error> {
    /// Names further authorities, as for the tools of AWS.
    const BUNDLE: &str = "AWS_CA_BUNDLE";
    // A download is one request however large it is, so only silence ends it.
    let options = object_store::ClientOptions::new().with_timeout_disabled();
    let mut options = options.with_read_timeout(std::time::Duration::from_secs(30));
    for (name, value) in std::env::vars_os() {
        let name = name.to_str().and_then(|name| name.strip_prefix(prefix));
        if let Some(key) = name.and_then(|name| name.to_lowercase().parse().ok()) {
            options = options.with_config(key, value.to_string_lossy());
        }
    }
    let Some(path) = std::env::var_os(BUNDLE).filter(|path| !path.is_empty()) else {
        return Ok(options);
    };
    let unreadable = |error: std::io::Error| object_store::Error::Generic {
        store: BUNDLE,
        source: error.into(),
    };
    let pem = std::fs::read(path).map_err(unreadable)?;
    let authorities = object_store::Certificate::from_pem_bundle(&pem)?.into_iter();
    Ok(authorities.fold(options, object_store::ClientOptions::with_root_certificate))
}

/// A client for the bucket of `url`, with the credentials and options in the environment.
#[cfg(feature = "cloud")]
fn bucket(url: &Url) -> Result<Arc<dyn ObjectStore>, object_store::Error> {
    use object_store::aws::AmazonS3Builder;
    use object_store::azure::MicrosoftAzureBuilder;
    use object_store::gcp::GoogleCloudStorageBuilder;

    // The HTTP client takes the process's provider, which nothing else sets or uses.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // This covers a hiccup, in about six seconds. The caller reports a longer outage, and starts
    // again. Until then it holds a view of the store, which keeps space from being freed.
    let retry = object_store::RetryConfig {
        max_retries: 6,
        retry_timeout: std::time::Duration::from_secs(60),
        ..Default::default()
    };
    let url = url.as_str();
    Ok(match &url[..2] {
        "s3" => {
            let builder = AmazonS3Builder::from_env().with_url(url).with_retry(retry);
            Arc::new(builder.with_client_options(client_options("AWS_")?).build()?)
        }
        "az" => {
            let builder = MicrosoftAzureBuilder::from_env().with_url(url).with_retry(retry);
            Arc::new(builder.with_client_options(client_options("AZURE_")?).build()?)
        }
        _ => {
            let builder = GoogleCloudStorageBuilder::from_env().with_url(url).with_retry(retry);
            Arc::new(builder.with_client_options(client_options("GOOGLE_")?).build()?)
        }
    })
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.folder, self.object().unwrap_or_default())
    }
}
