//! A client of the API server that uses the pod's service account.

#[cfg(test)]
pub(crate) mod fake;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use polyfs_supervisor::checks::Checks;
use polyfs_supervisor::go_json;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Certificate, Client, Method, RequestBuilder, Response, StatusCode, Url};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::objects::{List, Metadata};

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The server ends a watch after this time. The client waits a little longer.
const WATCH_TIME: Duration = Duration::from_secs(240);
const PAGE_ITEMS: &str = "500";
/// How often a request is repeated at the server's demand.
const RETRIES_MAX: u32 = 5;
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);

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
    pub(crate) const EVENT: Self = Self::new("v1", "Event", "events");
    pub(crate) const LEASE: Self = Self::new("coordination.k8s.io/v1", "Lease", "leases");
    pub(crate) const NAMESPACE: Self = Self::new("v1", "Namespace", "namespaces");
    pub(crate) const NODE: Self = Self::new("v1", "Node", "nodes");
    pub(crate) const POD: Self = Self::new("v1", "Pod", "pods");
    pub(crate) const REPLICA_SET: Self = Self::new("apps/v1", "ReplicaSet", "replicasets");
    pub(crate) const SECRET: Self = Self::new("v1", "Secret", "secrets");
    pub(crate) const SNAPSHOT: Self = Self::new(
        "snapshot.storage.k8s.io/v1",
        "VolumeSnapshot",
        "volumesnapshots",
    );
    pub(crate) const SNAPSHOT_CONTENT: Self = Self::new(
        "snapshot.storage.k8s.io/v1",
        "VolumeSnapshotContent",
        "volumesnapshotcontents",
    );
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
    /// Has the lists that keep failing.
    pub(crate) checks: Checks,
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
            .dns_resolver(Resolver)
            .no_proxy()
            .connect_timeout(CONNECT_TIMEOUT);
        Ok(Self {
            http: builder.build()?,
            server,
            namespace: account_file(&account, "namespace")?,
            account,
            checks: Checks::default(),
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
        let list = self.list_pages(kind, namespace, fields).await;
        let check = format!("list the {} of Kubernetes", kind.resource);
        self.checks.record(&check, &list);
        list
    }

    async fn list_pages<T: DeserializeOwned>(
        &self,
        kind: Kind,
        namespace: &str,
        fields: &str,
    ) -> Result<List<T>> {
        let (mut items, mut next_page) = (Vec::new(), String::new());
        loop {
            let query = [
                ("fieldSelector", fields),
                ("limit", PAGE_ITEMS),
                ("continue", &next_page),
            ];
            let url = Url::parse_with_params(&self.server, query)?;
            let path = format!(
                "{}?{}",
                kind.collection(namespace),
                url.query().unwrap_or_default()
            );
            let response = succeed(self.request(Method::GET, &path)?).await?;
            let List {
                metadata,
                items: page,
            } = parse::<List<T>>(kind, &response.bytes().await?)?;
            items.extend(page);
            if metadata.next_page.is_empty() {
                return Ok(List { metadata, items });
            }
            next_page = metadata.next_page;
        }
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

    /// Assigns a pod to a node, unless it has one or is gone.
    pub(crate) async fn bind(&self, pod: &Metadata, node: &str) -> Result<()> {
        let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": pod.name}, "target": {"name": node}});
        let path = Kind::POD.object(&pod.namespace, &pod.name) + "/binding";
        let request = with_body(
            self.request(Method::POST, &path)?,
            "application/json",
            &binding,
        );
        send(request, &OUTDATED).await.map(drop)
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
        // After a wait, the caller must check again whether a deletion by force is safe.
        let retries = grace_seconds.map_or(RETRIES_MAX, |_| 0);
        check(exchange(&request, retries).await?, &OUTDATED)
            .await
            .map(drop)
    }

    /// Reads the token each time, because kubelet rotates it.
    fn request(&self, method: Method, path: &str) -> Result<RequestBuilder> {
        let request = self.http.request(method, format!("{}{path}", self.server));
        Ok(request
            .bearer_auth(account_file(&self.account, "token")?)
            .timeout(TIMEOUT))
    }
}

/// The default resolver panics if it cannot start a thread.
struct Resolver;

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let address = format!("{}:0", name.as_str());
        Box::pin(async move {
            let found: Addrs = Box::new(polyfs_threads::lookup_host(&address).await?);
            Ok(found)
        })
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
    go_json::decode(body).with_context(|| format!("cannot parse a {}", kind.name))
}

async fn succeed(request: RequestBuilder) -> Result<Response> {
    Ok(send(request, &[]).await?.expect("no failure is tolerated"))
}

/// Returns `None` for the `tolerated` failures.
async fn send(request: RequestBuilder, tolerated: &[StatusCode]) -> Result<Option<Response>> {
    check(exchange(&request, RETRIES_MAX).await?, tolerated).await
}

/// Waits as long as an overloaded server asks. It does so after the last attempt too, because callers retry.
async fn exchange(request: &RequestBuilder, mut retries: u32) -> Result<Response> {
    loop {
        let attempt = request.try_clone().context("cannot build the request")?;
        let response = attempt
            .send()
            .await
            .context("cannot reach the API server")?;
        let header = response
            .headers()
            .get("retry-after")
            .and_then(|it| it.to_str().ok());
        let Some(pause) = retry_after(response.status(), header) else {
            return Ok(response);
        };
        tokio::time::sleep(pause).await;
        if retries == 0 {
            return Ok(response);
        }
        retries -= 1;
    }
}

/// The API server gives the header in seconds.
fn retry_after(status: StatusCode, header: Option<&str>) -> Option<Duration> {
    let is_overloaded =
        status == StatusCode::TOO_MANY_REQUESTS || (status.is_server_error() && header.is_some());
    let seconds = header.and_then(|it| it.trim().parse().ok()).unwrap_or(1);
    is_overloaded.then(|| Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
}

async fn check(response: Response, tolerated: &[StatusCode]) -> Result<Option<Response>> {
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

#[cfg(test)]
mod tests {
    use super::fake::FakeServer;
    use super::*;

    #[tokio::test]
    async fn a_list_is_read_in_pages_and_an_expired_one_is_not_partial() {
        let server = FakeServer::start().await;
        let page = |item: u8, next: &str| {
            (
                200,
                json!({"metadata": {"continue": next}, "items": [item]}),
            )
        };
        server.script([page(1, "a+="), (429, Value::Null), page(2, "")]);
        let list = server.api.list::<u8>(Kind::POD, "a=b").await.unwrap();
        assert_eq!(list.items, [1, 2]);
        let path = |next| format!("/api/v1/pods?fieldSelector=a%3Db&limit=500&continue={next}");
        assert_eq!(server.take_paths(), ["", "a%2B%3D", "a%2B%3D"].map(path));
        server.script([page(1, "a"), (410, Value::Null)]);
        assert!(server.api.list::<u8>(Kind::POD, "").await.is_err());
    }

    #[tokio::test]
    async fn retries_are_bounded_and_a_forced_deletion_has_none() {
        let (server, pod) = (FakeServer::start().await, Metadata::default());
        server.script(vec![(429, Value::Null); 10]);
        for (grace, requests) in [(None, 6), (Some(0), 1)] {
            assert!(server.api.delete(Kind::POD, &pod, grace).await.is_err());
            assert_eq!(server.take_paths().len(), requests);
        }
    }

    #[test]
    fn an_overloaded_server_sets_the_pause() {
        for (status, header, seconds) in [
            (429, Some("7"), Some(7)),
            (429, None, Some(1)),
            (503, Some("99999"), Some(300)),
            (503, None, None),
            (200, Some("7"), None),
        ] {
            let pause = retry_after(StatusCode::from_u16(status).unwrap(), header);
            assert_eq!(pause, seconds.map(Duration::from_secs));
        }
    }

    #[test]
    fn an_unusual_object_spoils_no_list() {
        use crate::objects::{Node, Pod};

        let pod = json!({"metadata": {"labels": null}, "status": {"phase": "New", "conditions": null},
            "spec": {"tolerations": [{}], "volumes": [{"name": "a", "future": {}, "csi": null}]}});
        let node = json!({"metadata": {}, "spec": {"taints": [{}]}, "status": {"addresses": [{"type": "x"}]}});
        let list = |items| {
            json!({"metadata": {}, "items": items})
                .to_string()
                .into_bytes()
        };
        let pods: List<Pod> = parse(Kind::POD, &list(json!([pod]))).unwrap();
        assert!(pods.items[0].spec.volumes[0].other.keys().eq(["future"]));
        let nodes = |items| {
            parse::<List<Node>>(Kind::NODE, &list(items))
                .unwrap()
                .items
                .len()
        };
        assert_eq!([json!([node]), Value::Null].map(nodes), [1, 0]);
    }
}
