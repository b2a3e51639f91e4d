//! A client of the API server that uses the pod's service account.

#[cfg(test)]
pub(crate) mod fake;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use reqwest::{Certificate, Client, Method, RequestBuilder, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::objects::{List, Metadata};

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The server ends a watch after this time. The client waits a little longer.
const WATCH_TIME: Duration = Duration::from_secs(240);

/// A type of object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Kind {
    pub(crate) version: &'static str,
    pub(crate) name: &'static str,
    resource: &'static str,
}

impl Kind {
    pub(crate) const BUDGET: Self =
        Self::new("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets");
    pub(crate) const CLAIM: Self =
        Self::new("v1", "PersistentVolumeClaim", "persistentvolumeclaims");
    pub(crate) const CONFIG_MAP: Self = Self::new("v1", "ConfigMap", "configmaps");
    pub(crate) const DEPLOYMENT: Self = Self::new("apps/v1", "Deployment", "deployments");
    pub(crate) const EVENT: Self = Self::new("v1", "Event", "events");
    pub(crate) const LEASE: Self = Self::new("coordination.k8s.io/v1", "Lease", "leases");
    pub(crate) const NAMESPACE: Self = Self::new("v1", "Namespace", "namespaces");
    pub(crate) const NODE: Self = Self::new("v1", "Node", "nodes");
    pub(crate) const POD: Self = Self::new("v1", "Pod", "pods");
    pub(crate) const SECRET: Self = Self::new("v1", "Secret", "secrets");
    pub(crate) const CLASS: Self = Self::new("storage.k8s.io/v1", "StorageClass", "storageclasses");
    pub(crate) const VOLUME: Self = Self::new("v1", "PersistentVolume", "persistentvolumes");

    const fn new(version: &'static str, name: &'static str, resource: &'static str) -> Self {
        Self {
            version,
            name,
            resource,
        }
    }

    /// An empty namespace means all of them, or that the kind has none.
    fn collection(self, namespace: &str) -> String {
        let root = if self.version == "v1" { "api" } else { "apis" };
        match namespace {
            "" => format!("/{root}/{}/{}", self.version, self.resource),
            _ => format!(
                "/{root}/{}/namespaces/{namespace}/{}",
                self.version, self.resource
            ),
        }
    }

    fn object(self, namespace: &str, name: &str) -> String {
        format!("{}/{name}", self.collection(namespace))
    }
}

#[derive(Clone)]
pub(crate) struct Api {
    http: Client,
    server: String,
    /// The directory with the service account's files.
    account: PathBuf,
    /// This pod's namespace.
    pub(crate) namespace: String,
}

impl Api {
    pub(crate) fn in_cluster() -> Result<Self> {
        let variable = |name| {
            std::env::var(name).with_context(|| format!("{name} is not set; run this in a pod"))
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let server = match host.contains(':') {
            true => format!("https://[{host}]:{port}"),
            false => format!("https://{host}:{port}"),
        };
        Self::new(server, ACCOUNT.into())
    }

    fn new(server: String, account: PathBuf) -> Result<Self> {
        // This fails only if a provider is already installed.
        #[expect(deprecated, reason = "ring is the only provider in this build")]
        let provider = rustls::crypto::ring::default_provider();
        drop(provider.install_default());
        let authorities =
            Certificate::from_pem_bundle(account_file(&account, "ca.crt")?.as_bytes())?;
        let builder = Client::builder()
            .user_agent(concat!("polyfs/", env!("CARGO_PKG_VERSION")))
            .tls_certs_only(authorities)
            .http1_only()
            .no_proxy()
            .connect_timeout(CONNECT_TIMEOUT);
        Ok(Self {
            http: builder.build()?,
            server,
            namespace: account_file(&account, "namespace")?,
            account,
        })
    }

    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        kind: Kind,
        namespace: &str,
        name: &str,
    ) -> Result<Option<T>> {
        let request = self.request(Method::GET, &kind.object(namespace, name))?;
        match send(request, &[StatusCode::NOT_FOUND]).await? {
            Some(response) => Ok(Some(parse(kind, &response.bytes().await?)?)),
            None => Ok(None),
        }
    }

    /// The objects of all namespaces that match a field selector, which may be empty.
    pub(crate) async fn list<T: DeserializeOwned>(
        &self,
        kind: Kind,
        fields: &str,
    ) -> Result<List<T>> {
        self.list_in(kind, "", fields).await
    }

    pub(crate) async fn list_in<T: DeserializeOwned>(
        &self,
        kind: Kind,
        namespace: &str,
        fields: &str,
    ) -> Result<List<T>> {
        let path = format!(
            "{}?fieldSelector={}",
            kind.collection(namespace),
            fields.replace('=', "%3D")
        );
        let response = succeed(self.request(Method::GET, &path)?).await?;
        parse(kind, &response.bytes().await?)
    }

    /// The changes after a resource version, as a stream of JSON lines.
    pub(crate) async fn watch(&self, kind: Kind, version: &str) -> Result<Response> {
        let path = format!(
            "{}?watch=1&allowWatchBookmarks=1&resourceVersion={version}&timeoutSeconds={}",
            kind.collection(""),
            WATCH_TIME.as_secs()
        );
        succeed(
            self.request(Method::GET, &path)?
                .timeout(WATCH_TIME + TIMEOUT),
        )
        .await
    }

    /// Returns false if the name is taken.
    pub(crate) async fn create(
        &self,
        kind: Kind,
        namespace: &str,
        mut object: Value,
    ) -> Result<bool> {
        object["apiVersion"] = kind.version.into();
        object["kind"] = kind.name.into();
        let request = self.request(Method::POST, &kind.collection(namespace))?;
        let request = with_body(request, "application/json", &object);
        Ok(send(request, &[StatusCode::CONFLICT]).await?.is_some())
    }

    /// Creates or updates an object by server-side apply. Unlike [`Self::create`], RBAC can limit that to a name.
    pub(crate) async fn apply(
        &self,
        kind: Kind,
        namespace: &str,
        name: &str,
        mut object: Value,
    ) -> Result<()> {
        object["apiVersion"] = kind.version.into();
        object["kind"] = kind.name.into();
        object["metadata"]["name"] = name.into();
        let path = format!("{}?fieldManager=polyfs", kind.object(namespace, name));
        let request = self.request(Method::PATCH, &path)?;
        let request = with_body(request, "application/apply-patch+yaml", &object);
        send(request, &[]).await.map(drop)
    }

    /// Merges `patch` into the object. Returns false if that has changed or gone since `seen` was read.
    pub(crate) async fn patch(
        &self,
        kind: Kind,
        seen: &Metadata,
        mut patch: Value,
    ) -> Result<bool> {
        patch["metadata"]["resourceVersion"] = seen.resource_version.as_str().into();
        let mut path = kind.object(&seen.namespace, &seen.name);
        if patch.get("status").is_some() {
            path += "/status";
        }
        let request = self.request(Method::PATCH, &path)?;
        let request = with_body(request, "application/merge-patch+json", &patch);
        Ok(send(request, &OUTDATED).await?.is_some())
    }

    /// Deletes this object, but no successor of the same name. `grace_seconds` overrides a pod's own period.
    pub(crate) async fn delete(
        &self,
        kind: Kind,
        seen: &Metadata,
        grace_seconds: Option<u32>,
    ) -> Result<()> {
        let options =
            json!({"preconditions": {"uid": seen.uid}, "gracePeriodSeconds": grace_seconds});
        let request = self.request(Method::DELETE, &kind.object(&seen.namespace, &seen.name))?;
        let request = with_body(request, "application/json", &options);
        send(request, &OUTDATED).await.map(drop)
    }

    /// Reads the token each time, because kubelet rotates it.
    fn request(&self, method: Method, path: &str) -> Result<RequestBuilder> {
        let request = self.http.request(method, format!("{}{path}", self.server));
        Ok(request
            .bearer_auth(account_file(&self.account, "token")?)
            .timeout(TIMEOUT))
    }
}

const OUTDATED: [StatusCode; 2] = [StatusCode::CONFLICT, StatusCode::NOT_FOUND];

fn account_file(account: &Path, name: &str) -> Result<String> {
    let path = account.join(name);
    let text = fs::read_to_string(&path);
    let text = text.with_context(|| format!("cannot read {}", path.display()))?;
    Ok(text.trim().to_owned())
}

fn with_body(request: RequestBuilder, media_type: &str, body: &Value) -> RequestBuilder {
    request
        .header("content-type", media_type)
        .body(body.to_string())
}

fn parse<T: DeserializeOwned>(kind: Kind, body: &[u8]) -> Result<T> {
    serde_json::from_slice(body).with_context(|| format!("cannot parse a {}", kind.name))
}

async fn succeed(request: RequestBuilder) -> Result<Response> {
    Ok(send(request, &[]).await?.expect("no failure is tolerated"))
}

/// Returns `None` for the `tolerated` failures.
async fn send(request: RequestBuilder, tolerated: &[StatusCode]) -> Result<Option<Response>> {
    let response = request.send().await;
    let response = response.context("cannot reach the API server")?;
    let status = response.status();
    if status.is_success() {
        return Ok(Some(response));
    }
    // A connection is reused only if its response was read.
    let body: Value = serde_json::from_slice(&response.bytes().await?).unwrap_or_default();
    if tolerated.contains(&status) {
        return Ok(None);
    }
    let message = body["message"].as_str().unwrap_or("no reason given");
    bail!("the API server returned {status}: {message}")
}
