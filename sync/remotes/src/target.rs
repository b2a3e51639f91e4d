//! A mirror's target as the user names it, and the settings for reaching it.

use std::{
    env,
    ffi::OsStr,
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail, ensure};
use percent_encoding::percent_decode_str;
use polyfs_mirror::{Directory, Remote, printable};
use url::Url;

use crate::{
    ftp::Ftp,
    s3::{Addressing, S3},
    sftp::Sftp,
};

/// Credentials and connection settings. Nothing else is consulted, except by `ssh` itself and for HTTP proxies.
#[derive(Clone, Default)]
pub struct Settings {
    /// `POLYFS_SSH_COMMAND`: a shell command that replaces `ssh`, such as `ssh -i KEY`.
    pub ssh_command: Option<String>,
    /// `POLYFS_FTP_PASSWORD`, unless the URL has a password.
    pub ftp_password: Option<String>,
    /// `AWS_ENDPOINT_URL_S3`, `AWS_ENDPOINT_URL` or `AWS_ENDPOINT`, unless the URL has `?endpoint=`. The default is AWS.
    pub s3_endpoint: Option<String>,
    /// `AWS_REGION` or `AWS_DEFAULT_REGION`, unless the URL has `?region=`. The default is `us-east-1`.
    pub s3_region: Option<String>,
    /// `AWS_ACCESS_KEY_ID`.
    pub s3_access_key: Option<String>,
    /// `AWS_SECRET_ACCESS_KEY`.
    pub s3_secret_key: Option<String>,
    /// `AWS_SESSION_TOKEN`.
    pub s3_session_token: Option<String>,
}

impl Settings {
    /// Reads the variables that the fields name. An empty one counts as unset.
    #[must_use]
    pub fn from_env() -> Self {
        Self::from_variables(|name| env::var(name).ok())
    }

    /// As [`Self::from_env`], with the variables that `get` looks up.
    #[must_use]
    pub fn from_variables(get: impl Fn(&str) -> Option<String>) -> Self {
        let first = |names: &[&str]| {
            names
                .iter()
                .find_map(|name| get(name).filter(|value| !value.is_empty()))
        };
        Self {
            ssh_command: first(&["POLYFS_SSH_COMMAND"]),
            ftp_password: first(&["POLYFS_FTP_PASSWORD"]),
            s3_endpoint: first(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]),
            s3_region: first(&["AWS_REGION", "AWS_DEFAULT_REGION"]),
            s3_access_key: first(&["AWS_ACCESS_KEY_ID"]),
            s3_secret_key: first(&["AWS_SECRET_ACCESS_KEY"]),
            s3_session_token: first(&["AWS_SESSION_TOKEN"]),
        }
    }
}

/// The decoded parts of a URL.
#[derive(Clone)]
pub(crate) struct Address {
    pub user: Option<String>,
    pub password: Option<String>,
    pub host: String,
    pub port: Option<u16>,
    /// Without the slash that follows the host.
    pub path: String,
}

#[derive(Clone)]
enum Location {
    Directory(PathBuf),
    /// The URL has no password.
    Server(Url, Address),
}

/// A directory, or an `sftp://`, `s3://` or `ftp://` URL. It displays in canonical form, without a password.
#[derive(Clone)]
pub struct Target(Location);

impl Target {
    /// Parses a command-line argument. No error repeats a password.
    pub fn parse(argument: &OsStr) -> Result<Self> {
        ensure!(
            !argument.is_empty(),
            "the target is empty; give a directory or a URL"
        );
        let text = argument.to_string_lossy();
        let Some((_, rest)) = text
            .split_once(':')
            .filter(|(scheme, _)| !scheme.contains('/'))
        else {
            return Self::local(Path::new(argument));
        };
        ensure!(
            rest.starts_with("//"),
            "the target is ambiguous; write s3://BUCKET/PATH or sftp://HOST/PATH for a server, or ./NAME for a directory"
        );
        let encode = "percent-encode /, ?, # and @ in passwords and names";
        let mut url =
            Url::parse(&text).with_context(|| format!("invalid target URL ({encode})"))?;
        match url.scheme() {
            "file" => {
                return Self::local(
                    &url.to_file_path()
                        .ok()
                        .context("a file URL must start with file:///")?,
                );
            }
            "sftp" => ensure!(
                url.password().is_none(),
                "sftp:// takes no password; set up an SSH key"
            ),
            "s3" => ensure!(
                url.username().is_empty() && url.password().is_none() && url.port().is_none(),
                "write s3://BUCKET/PREFIX, and set AWS_ENDPOINT_URL, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            ),
            "ftp" => ensure!(
                !url.username().is_empty() || !url.path().contains('@'),
                "invalid target URL ({encode})"
            ),
            other => bail!(
                "unsupported target {other}://; use a directory (mount NFS or SMB first), sftp://, s3:// or ftp://"
            ),
        }
        let known = |key: &str, value: &str| match key {
            "endpoint" | "region" => !value.contains('@'),
            "addressing" => Addressing::parse(value).is_some(),
            _ => false,
        };
        ensure!(
            url.fragment().is_none()
                && url
                    .query_pairs()
                    .all(|(key, value)| url.scheme() == "s3" && known(&key, &value)),
            "the only URL parameters are endpoint, region and addressing (path or virtual), for s3://; {encode}"
        );
        let path = format!(
            "/{}",
            url.path()
                .strip_prefix('/')
                .unwrap_or_default()
                .trim_end_matches('/')
        );
        ensure!(
            url.scheme() != "sftp" || !url.path().is_empty(),
            "the URL has no path; write sftp://HOST/ABSOLUTE or sftp://HOST/~/RELATIVE"
        );
        let address = Address {
            user: Some(decode(url.username())?).filter(|user| !user.is_empty()),
            password: url.password().map(decode).transpose()?,
            host: url
                .host_str()
                .unwrap_or_default()
                .trim_matches(['[', ']'])
                .to_owned(),
            port: url.port(),
            path: decode(&path[1..])?,
        };
        ensure!(
            !address.host.is_empty() && !address.host.starts_with('-'),
            "the URL has no valid host or bucket"
        );
        url.set_path(&path);
        url.set_password(None).ok().context("the URL has no host")?;
        Ok(Self(Location::Server(url, address)))
    }

    fn local(path: &Path) -> Result<Self> {
        Ok(Self(Location::Directory(
            std::path::absolute(path)?.components().collect(),
        )))
    }

    /// The absolute path, if the target is a directory.
    #[must_use]
    pub fn directory(&self) -> Option<&Path> {
        match &self.0 {
            Location::Directory(path) => Some(path),
            Location::Server(..) => None,
        }
    }

    /// Checks the settings without connecting. The result blocks, so it must be used and dropped outside async code.
    pub fn open(&self, settings: &Settings) -> Result<Arc<dyn Remote>> {
        let (url, address) = match &self.0 {
            Location::Directory(path) => return Ok(Arc::new(Directory::new(path))),
            Location::Server(url, address) => (url, address.clone()),
        };
        let (mut settings, mut addressing) = (settings.clone(), None);
        for (key, value) in url.query_pairs() {
            match &*key {
                "endpoint" => settings.s3_endpoint = Some(value.into_owned()),
                "region" => settings.s3_region = Some(value.into_owned()),
                _ => addressing = Addressing::parse(&value),
            }
        }
        Ok(match url.scheme() {
            "sftp" => Arc::new(Sftp::new(address, settings.ssh_command)?),
            "s3" => Arc::new(S3::new(&address, &settings, addressing)?),
            _ => Arc::new(Ftp::new(Address {
                password: address.password.or(settings.ftp_password),
                ..address
            })),
        })
    }
}

fn decode(part: &str) -> Result<String> {
    let text = percent_decode_str(part)
        .decode_utf8()
        .context("the URL is not valid UTF-8")?;
    ensure!(
        !text.contains(char::is_control),
        "the URL contains a control character"
    );
    Ok(text.into_owned())
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Location::Directory(path) => {
                f.write_str(&printable(path.as_os_str().as_encoded_bytes()))
            }
            Location::Server(url, _) => f.write_str(url.as_str()),
        }
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_canonical_form_has_no_password() {
        for (given, shown) in [
            ("/mnt//a:b/./c/", "/mnt/a:b/c"),
            ("file:///mnt/a%20b", "/mnt/a b"),
            (
                "FTP://me:secret@127.0.0.1:21/a b/",
                "ftp://me@127.0.0.1/a%20b",
            ),
            ("sftp://me@[::1]:2222/~/a/", "sftp://me@[::1]:2222/~/a"),
            (
                "s3://bucket?endpoint=http://127.0.0.1:1",
                "s3://bucket/?endpoint=http://127.0.0.1:1",
            ),
        ] {
            assert_eq!(Target::parse(given.as_ref()).unwrap().to_string(), shown);
        }
    }

    #[test]
    fn bad_targets_are_refused_without_showing_the_password() {
        for bad in [
            "",
            "me@localhost:dir",
            "smb://me:secret@localhost/a",
            "sftp://me:secret@localhost/a",
            "sftp://-v/a",
            "sftp://localhost",
            "s3://key:secret@bucket",
            "s3:///a",
            "s3://bucket?addressing=dns",
            "ftp://me:secret#1@localhost/",
            "ftp://me:1/secret@localhost/",
            "ftp://localhost/a%0d%0ab",
        ] {
            assert!(
                !format!("{:#}", Target::parse(bad.as_ref()).expect_err(bad)).contains("secret")
            );
        }
    }

    #[test]
    fn s3_needs_explicit_credentials() {
        let target = Target::parse("s3://bucket?endpoint=http://127.0.0.1:1".as_ref()).unwrap();
        assert!(
            target
                .open(&Settings::default())
                .err()
                .unwrap()
                .to_string()
                .contains("AWS_ACCESS_KEY_ID")
        );
    }
}
