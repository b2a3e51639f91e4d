//! The URLs, their access rules and the response headers.

use std::sync::Arc;

use axum::Router;
use axum::body::HttpBody as _;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;

use crate::cache::Cache;
use crate::{Resource, Source};

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Path, media type and content. They hold no cluster data, and need no login.
const ASSETS: &[(&str, &str, &str)] = &[
    (
        "/",
        "text/html; charset=utf-8",
        include_str!("../assets/index.html"),
    ),
    (
        "/console.css",
        "text/css; charset=utf-8",
        include_str!("../assets/console.css"),
    ),
    (
        "/icon.svg",
        "image/svg+xml",
        include_str!("../assets/icon.svg"),
    ),
    ("/charts.js", SCRIPT, include_str!("../assets/charts.js")),
    ("/dom.js", SCRIPT, include_str!("../assets/dom.js")),
    ("/format.js", SCRIPT, include_str!("../assets/format.js")),
    ("/main.js", SCRIPT, include_str!("../assets/main.js")),
    ("/views.js", SCRIPT, include_str!("../assets/views.js")),
    ("/volumes.js", SCRIPT, include_str!("../assets/volumes.js")),
    ("/widgets.js", SCRIPT, include_str!("../assets/widgets.js")),
];

const API: [(&str, Resource); 3] = [
    ("/api/status", Resource::Status),
    ("/api/load", Resource::Load),
    ("/api/snapshots", Resource::Snapshots),
];

/// Trusted types make the browser refuse to parse any string as HTML.
const CONTENT_POLICY: &str = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

struct Site {
    source: Arc<dyn Source>,
    cache: Cache,
}

impl Site {
    async fn respond(&self, resource: Resource, media_type: &'static str) -> Response {
        match self.cache.get(&*self.source, resource).await {
            Ok(body) => ([(header::CONTENT_TYPE, media_type)], body).into_response(),
            Err(reason) => refusal(StatusCode::SERVICE_UNAVAILABLE, reason),
        }
    }
}

pub(crate) fn router(source: Arc<dyn Source>) -> Router {
    let mut router = Router::new()
        .route("/healthz", get(health))
        .route("/metrics", get(metrics));
    for (path, resource) in API {
        router = router.route(path, get(move |site, headers| api(site, headers, resource)));
    }
    for &(path, media_type, content) in ASSETS {
        router = router.route(
            path,
            get(move || async move { ([(header::CONTENT_TYPE, media_type)], content) }),
        );
    }
    let cache = Cache::default();
    router
        .layer(middleware::from_fn(guard))
        .with_state(Arc::new(Site { source, cache }))
}

async fn guard(request: Request, next: Next) -> Response {
    let response = match request.body().is_end_stream() {
        true => next.run(request).await,
        false => refusal(
            StatusCode::PAYLOAD_TOO_LARGE,
            "this server is read-only and accepts no request body",
        ),
    };
    let headers = [
        (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, response).into_response()
}

async fn health(site: State<Arc<Site>>) -> Response {
    site.respond(Resource::Health, "text/plain; charset=utf-8")
        .await
}

async fn metrics(site: State<Arc<Site>>, uri: Uri, headers: HeaderMap) -> Response {
    let token = bearer_token(&headers);
    let with_names = site.source.admits(token);
    // An expired token must fail the scrape, or alerts about volumes would stop unnoticed.
    if token.is_some() && !with_names {
        return login_required();
    }
    let node_only = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .any(|pair| pair == "scope=node");
    site.respond(
        Resource::Metrics {
            node_only,
            with_names,
        },
        site.source.metrics_type(),
    )
    .await
}

async fn api(site: State<Arc<Site>>, headers: HeaderMap, resource: Resource) -> Response {
    match site.source.admits(bearer_token(&headers)) {
        true => site.respond(resource, "application/json").await,
        false => login_required(),
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn login_required() -> Response {
    let reason =
        "the login token is missing, invalid or expired; run `polyfs console` for a new one";
    (
        [(header::WWW_AUTHENTICATE, "Bearer")],
        refusal(StatusCode::UNAUTHORIZED, reason),
    )
        .into_response()
}

fn refusal(status: StatusCode, reason: &str) -> Response {
    (status, format!("{reason}\n")).into_response()
}
