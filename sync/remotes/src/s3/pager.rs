//! Reads a listing page by page, and fails if its end cannot be reached.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
};

use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use polyfs_mirror::Entry;

use super::{
    client::{Client, Request},
    failure::Failure,
    metadata,
    xml::ListBucketResult,
};
use crate::support::error;

/// Keys without the listed prefix.
pub(super) struct Page {
    pub objects: Vec<(String, Entry)>,
    /// The groups of keys in a delimited listing, each up to its first slash.
    pub prefixes: Vec<String>,
}

enum Position {
    Start,
    Token(String),
    After(String),
    End,
}

pub(super) struct Pager {
    prefix: String,
    is_delimited: bool,
    position: Position,
    used_tokens: BTreeSet<String>,
}

fn incomplete(cause: &str) -> io::Error {
    error(
        ErrorKind::InvalidData,
        format!("the S3 server's listing is incomplete: {cause}"),
    )
}

impl Pager {
    /// Lists all keys that start with `prefix`.
    pub(super) fn flat(prefix: &str) -> Self {
        Self {
            prefix: prefix.to_owned(),
            is_delimited: false,
            position: Position::Start,
            used_tokens: BTreeSet::new(),
        }
    }

    /// Lists one level below `prefix`.
    pub(super) fn delimited(prefix: &str) -> Self {
        Self {
            is_delimited: true,
            ..Self::flat(prefix)
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        matches!(self.position, Position::End)
    }

    /// Continues after `key`, which is relative to the prefix.
    pub(super) fn skip_to(&mut self, key: &str) {
        self.position = Position::After(format!("{}{key}", self.prefix));
    }

    fn fetch(&self, client: &Client) -> Result<ListBucketResult, Failure> {
        let mut request = Request::list(&self.prefix);
        if self.is_delimited {
            request = request.query("delimiter", "/");
        }
        request = match &self.position {
            Position::Token(token) => request.query("continuation-token", token),
            Position::After(key) => request.query("start-after", key),
            Position::Start | Position::End => request,
        };
        // A server that sends no tokens may know only the first version of the operation.
        if let Position::After(key) = &self.position
            && self.used_tokens.is_empty()
        {
            request = request.query("marker", key);
        }
        let root = Some("ListBucketResult");
        match client.fetch(&request, root) {
            // XML cannot carry every key. Encoding is the last resort, since some servers get it wrong.
            Err(Failure::Malformed(_)) => {
                client.fetch(&request.query("encoding-type", "url"), root)
            }
            result => result,
        }
    }

    /// The next page, or `None` after the last. A page may be empty.
    pub(super) fn next(&mut self, client: &Client) -> io::Result<Option<Page>> {
        if self.is_finished() {
            return Ok(None);
        }
        let result = self.fetch(client)?;
        let relative = |key: &str| {
            let key = match &*result.encoding_type {
                "url" => percent_decode_str(&key.replace('+', " "))
                    .decode_utf8_lossy()
                    .into_owned(),
                _ => key.to_owned(),
            };
            let rest = key.strip_prefix(&self.prefix).map(str::to_owned);
            rest.ok_or_else(|| incomplete(&format!("it has the unrelated key {key}")))
        };
        let objects = result.contents.iter().map(|object| {
            let mtime = object.last_modified.parse().map_or(0, Timestamp::as_second);
            Ok((
                relative(&object.key)?,
                metadata::brief(object.size, &object.e_tag, mtime),
            ))
        });
        let prefixes = result.common_prefixes.iter().map(|it| relative(&it.prefix));
        let page = Page {
            objects: objects.collect::<io::Result<_>>()?,
            prefixes: prefixes.collect::<io::Result<_>>()?,
        };
        let token = result.next_continuation_token;
        self.position = if !result.is_truncated.unwrap_or(!token.is_empty()) {
            Position::End
        } else if token.is_empty() {
            self.after(&page)?
        } else if self.used_tokens.insert(token.clone()) {
            Position::Token(token)
        } else {
            return Err(incomplete("it repeats a page"));
        };
        Ok(Some(page))
    }

    /// Where to continue after a truncated page that has no token.
    fn after(&self, page: &Page) -> io::Result<Position> {
        let keys = page.objects.iter().map(|(key, _)| key);
        let last = keys.chain(&page.prefixes).max();
        match (
            last.map(|key| format!("{}{key}", self.prefix)),
            &self.position,
        ) {
            (Some(key), Position::After(previous)) if key > *previous => Ok(Position::After(key)),
            (Some(key), Position::Start | Position::Token(_)) => Ok(Position::After(key)),
            _ => Err(incomplete("it is truncated, and cannot be continued")),
        }
    }
}
