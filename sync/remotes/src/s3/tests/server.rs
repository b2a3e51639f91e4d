//! An S3 server in memory, with one bucket. A hook gives it the behaviour of a particular product.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpStream,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use quick_xml::escape::escape;

use crate::{
    Settings,
    s3::{Addressing, S3, throttle::Timing},
    tests::listen,
};

pub(super) const TIMING: Timing = Timing {
    first_pause: Duration::from_millis(1),
    longest_pause: Duration::from_millis(10),
    patience: Duration::from_secs(60),
    write_interval: Duration::from_millis(10),
};

type Fields = BTreeMap<String, String>;

#[derive(Clone)]
pub(super) struct Request {
    pub method: String,
    pub key: String,
    pub is_virtual: bool,
    pub query: Fields,
    pub headers: Fields,
    pub body: Vec<u8>,
    pub at: Instant,
}

pub(super) struct Response {
    pub status: u16,
    pub headers: Fields,
    pub body: Vec<u8>,
    /// Closes the connection after this much of the body.
    pub cut: Option<usize>,
}

pub(super) struct Object {
    pub body: Vec<u8>,
    metadata: Fields,
}

#[derive(Default)]
pub(super) struct Store {
    pub objects: BTreeMap<String, Object>,
    pub uploads: BTreeMap<String, (Fields, BTreeMap<u32, Vec<u8>>)>,
    pub page_keys: usize,
    /// The requests so far, without their bodies.
    pub log: Vec<Request>,
}

type Hook = Box<dyn FnMut(&mut Store, &Request) -> Option<Response> + Send>;

#[derive(Clone)]
pub(super) struct Server {
    pub store: Arc<Mutex<Store>>,
    hook: Arc<Mutex<Hook>>,
    port: u16,
}

pub(super) fn tag(body: &[u8]) -> String {
    blake3::hash(body).to_hex()[..32].to_owned()
}

impl Request {
    pub(super) fn is_listing(&self) -> bool {
        self.query.contains_key("list-type")
    }

    pub(super) fn part(&self) -> Option<u32> {
        self.query.get("partNumber")?.parse().ok()
    }

    fn read(input: &mut impl BufRead) -> io::Result<Self> {
        let lines = input.lines().map_while(Result::ok);
        let lines = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let (first, headers) = lines.split_first().ok_or(io::ErrorKind::UnexpectedEof)?;
        let headers = headers.iter().filter_map(|line| line.split_once(": "));
        let headers =
            Fields::from_iter(headers.map(|(name, value)| (name.to_lowercase(), value.into())));
        let words = Vec::from_iter(first.split(' '));
        let (path, query) = words[1].split_once('?').unwrap_or((words[1], ""));
        let is_virtual = headers["host"].starts_with("bucket.");
        let key = path
            .strip_prefix(if is_virtual { "" } else { "/bucket" })
            .unwrap();
        let mut body = Vec::new();
        let length = headers
            .get("content-length")
            .map_or(0, |it| it.parse().unwrap());
        input.take(length).read_to_end(&mut body)?;
        Ok(Self {
            method: words[0].into(),
            key: percent_decode_str(key.get(1..).unwrap_or(""))
                .decode_utf8_lossy()
                .into(),
            is_virtual,
            query: url::form_urlencoded::parse(query.as_bytes())
                .into_owned()
                .collect(),
            headers,
            body,
            at: Instant::now(),
        })
    }
}

impl Response {
    pub(super) fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self {
            status,
            headers: Fields::new(),
            body: body.into(),
            cut: None,
        }
    }

    pub(super) fn error(status: u16, code: &str) -> Self {
        Self::new(status, format!("<Error><Code>{code}</Code></Error>"))
    }

    pub(super) fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    fn tagged(self, content: &[u8]) -> Self {
        self.header("etag", &format!("\"{}\"", tag(content)))
    }
}

impl Store {
    /// Stores an object as another program would.
    pub(super) fn put(&mut self, key: &str, body: &[u8]) {
        let (body, metadata) = (body.to_vec(), Fields::new());
        self.objects.insert(key.into(), Object { body, metadata });
    }

    pub(super) fn serve(&mut self, request: &Request) -> Response {
        let (key, header) = (&request.key, |name| request.headers.get(name));
        let mut metadata = request.headers.clone();
        metadata.retain(|name, _| name.starts_with("x-amz-meta-"));
        if request.is_listing() {
            return Response::new(200, self.listing(request));
        }
        if !request.query.is_empty() {
            return self.multipart(request, metadata);
        }
        let current = self.objects.get(key);
        let matches =
            |wanted: &String| current.is_some_and(|it| tag(&it.body) == wanted.trim_matches('"'));
        match (&*request.method, current) {
            ("DELETE", _) => {
                self.objects.remove(key);
                Response::new(204, "")
            }
            ("PUT", _)
                if current.is_some() && header("if-none-match").is_some()
                    || !header("if-match").is_none_or(matches) =>
            {
                Response::error(412, "PreconditionFailed")
            }
            ("PUT", _) => {
                let (mut body, mut reply) = (request.body.clone(), "");
                if let Some(source) = header("x-amz-copy-source") {
                    let source = &self.objects
                        [&percent_decode_str(source).decode_utf8_lossy()["bucket/".len()..]];
                    (body, metadata, reply) = (
                        source.body.clone(),
                        source.metadata.clone(),
                        "<CopyObjectResult/>",
                    );
                }
                let response = Response::new(200, reply).tagged(&body);
                self.objects.insert(key.clone(), Object { body, metadata });
                response
            }
            (_, None) => Response::error(404, "NoSuchKey"),
            (_, Some(object)) => {
                // It sends more than a range with an end asks for, as some servers do.
                let first = |range: &str| range["bytes=".len()..].split('-').next()?.parse().ok();
                let start = header("range").map(|it| first(it).unwrap());
                let response = Response::new(
                    start.map_or(200, |_| 206),
                    &object.body[start.unwrap_or(0)..],
                );
                Response {
                    headers: object.metadata.clone(),
                    ..response
                }
                .tagged(&object.body)
            }
        }
    }

    pub(super) fn listing(&self, request: &Request) -> String {
        let get = |name| request.query.get(name).map_or("", String::as_str);
        let (prefix, after) = (
            get("prefix"),
            get("continuation-token").max(get("start-after")),
        );
        let mut items = BTreeMap::new();
        for (key, object) in self
            .objects
            .iter()
            .filter(|(key, _)| key.starts_with(prefix))
        {
            let slash = key[prefix.len()..]
                .find('/')
                .filter(|_| !get("delimiter").is_empty());
            let name = slash.map_or(&key[..], |at| &key[..=prefix.len() + at]);
            let (text, size, tag) = (escape(name), object.body.len(), tag(&object.body));
            let item = match slash {
                Some(_) => format!("<CommonPrefixes><Prefix>{text}</Prefix></CommonPrefixes>"),
                None => format!(
                    "<Contents><Key>{text}</Key><Size>{size}</Size><ETag>\"{tag}\"</ETag></Contents>"
                ),
            };
            items.extend((name > after).then_some((name, item)));
        }
        let page = Vec::from_iter(items.iter().take(self.page_keys));
        let more = page.last().filter(|_| page.len() < items.len());
        let token = more.map(|(name, _)| {
            format!(
                "<NextContinuationToken>{}</NextContinuationToken>",
                escape(**name)
            )
        });
        let (is_truncated, token) = (token.is_some(), token.unwrap_or_default());
        let items = String::from_iter(page.iter().map(|(_, item)| item.as_str()));
        format!(
            "<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated>{token}{items}</ListBucketResult>"
        )
    }

    fn multipart(&mut self, request: &Request, metadata: Fields) -> Response {
        let Some(id) = request.query.get("uploadId") else {
            let id = self.log.len().to_string();
            self.uploads.insert(id.clone(), (metadata, BTreeMap::new()));
            return Response::new(200, format!("<Result><UploadId>{id}</UploadId></Result>"));
        };
        let Some((_, parts)) = self.uploads.get_mut(id) else {
            return Response::error(404, "NoSuchUpload");
        };
        if let Some(number) = request.part() {
            parts.insert(number, request.body.clone());
            return Response::new(200, "").tagged(&request.body);
        }
        let (metadata, parts) = self.uploads.remove(id).unwrap();
        if request.method == "DELETE" {
            return Response::new(204, "");
        }
        let listed = String::from_utf8_lossy(&request.body);
        if !parts.values().all(|part| listed.contains(&tag(part))) {
            return Response::error(400, "InvalidPart");
        }
        let body = Vec::from_iter(parts.into_values()).concat();
        let response = Response::new(
            200,
            format!("  <Result><ETag>{}</ETag></Result>", tag(&body)),
        );
        self.objects
            .insert(request.key.clone(), Object { body, metadata });
        response
    }
}

impl Server {
    pub(super) fn start() -> Self {
        let store = Store {
            page_keys: 1000,
            ..Store::default()
        };
        let server = Self {
            store: Arc::new(Mutex::new(store)),
            hook: Arc::new(Mutex::new(Box::new(|_, _| None))),
            port: 0,
        };
        let shared = server.clone();
        let port = listen(move |stream| shared.serve(&stream));
        Self { port, ..server }
    }

    /// The hook returns `None` to let the server answer.
    pub(super) fn set_hook(
        &self,
        hook: impl FnMut(&mut Store, &Request) -> Option<Response> + Send + 'static,
    ) {
        *self.hook.lock() = Box::new(hook);
    }

    /// The tree below the prefix `p`.
    pub(super) fn remote(&self) -> Arc<S3> {
        self.connect("127.0.0.1", "p", None, TIMING)
    }

    pub(super) fn connect(
        &self,
        host: &str,
        prefix: &str,
        addressing: Option<Addressing>,
        timing: Timing,
    ) -> Arc<S3> {
        let settings = Settings {
            s3_endpoint: Some(format!("http://{host}:{}", self.port)),
            s3_access_key: Some("key".into()),
            s3_secret_key: Some("secret".into()),
            ..Settings::default()
        };
        Arc::new(S3::with_timing("bucket", prefix, &settings, addressing, timing).unwrap())
    }

    pub(super) fn content(&self, key: &str) -> Option<Vec<u8>> {
        Some(self.store.lock().objects.get(key)?.body.clone())
    }

    pub(super) fn take_log(&self) -> Vec<Request> {
        std::mem::take(&mut self.store.lock().log)
    }

    fn serve(&self, mut stream: &TcpStream) -> io::Result<()> {
        let mut input = BufReader::new(stream);
        loop {
            let mut request = Request::read(&mut input)?;
            let mut store = self.store.lock();
            let response =
                self.hook.lock()(&mut store, &request).unwrap_or_else(|| store.serve(&request));
            let is_head = request.method == "HEAD";
            request.body = Vec::new();
            store.log.push(request);
            drop(store);
            let Response {
                status,
                headers,
                body,
                cut,
            } = response;
            let headers = String::from_iter(
                headers
                    .iter()
                    .map(|(name, value)| format!("{name}: {value}\r\n")),
            );
            let head = format!(
                "HTTP/1.1 {status} -\r\ncontent-length: {}\r\n{headers}\r\n",
                body.len()
            );
            let length = if is_head {
                0
            } else {
                cut.unwrap_or(body.len())
            };
            stream.write_all(&[head.as_bytes(), &body[..length]].concat())?;
            if cut.is_some() {
                return Ok(());
            }
        }
    }
}
