//! Multipart uploads that resume, through a progress object in the bucket (docs/reference/format.md).

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read},
    sync::mpsc::{self, Receiver},
    thread,
};

use polyfs_mirror::Version;
use quick_xml::escape::escape;
use reqwest::Method;
use serde::{Deserialize, Serialize};

use super::{
    bucket::{Bucket, Expected, stored_tag, upload_request},
    client::Request,
    metadata::{self, Metadata},
    xml::{CompleteUploadResult, InitiateUploadResult},
};
use crate::support::{if_exists, read_up_to};

pub(super) const PART_BYTES: u64 = 8 << 20;
/// S3's limit.
const MAX_PARTS: u64 = 10_000;
const PARTS_IN_FLIGHT: usize = 3;
const FORMAT: u32 = 1;

/// A part's hash and ETag.
type Part = (String, String);

#[derive(Serialize, Deserialize)]
struct Progress {
    format: u32,
    id: String,
    /// The object's metadata, which is fixed when the upload starts.
    metadata: String,
    /// The stored parts, counted from 0.
    parts: BTreeMap<usize, Part>,
}

pub(super) struct Multipart<'a> {
    bucket: &'a Bucket,
    key: &'a str,
    progress_key: &'a str,
    progress: Progress,
    /// Whether `progress` is ahead of the progress object.
    is_unsaved: bool,
    in_flight: usize,
}

/// The server may already have expired the upload.
fn abort(bucket: &Bucket, key: &str, id: &str) {
    drop(
        bucket
            .client
            .send(&Request::new(Method::DELETE, key).query("uploadId", id)),
    );
}

fn put_part(
    bucket: &Bucket,
    key: &str,
    id: &str,
    index: usize,
    data: Vec<u8>,
) -> io::Result<String> {
    let request = upload_request(key, data.into())
        .query("partNumber", &(index + 1).to_string())
        .query("uploadId", id);
    Ok(stored_tag(&bucket.client.send(&request)?)?)
}

impl<'a> Multipart<'a> {
    /// Continues the key's unfinished upload, or starts one.
    pub(super) fn open(
        bucket: &'a Bucket,
        key: &'a str,
        progress_key: &'a str,
        metadata: Metadata,
    ) -> io::Result<Self> {
        let upload = |progress| Self {
            bucket,
            key,
            progress_key,
            progress,
            is_unsaved: false,
            in_flight: 0,
        };
        if let Some(mut object) = if_exists(bucket.get(progress_key, None, 0))?
            && let Ok(progress) =
                serde_json::from_slice::<Progress>(&read_up_to(&mut object, PART_BYTES)?)
        {
            if progress.format == FORMAT && progress.metadata == metadata.summary() {
                return Ok(upload(progress));
            }
            abort(bucket, key, &progress.id);
        }
        let request = Request {
            headers: metadata.headers(),
            ..Request::new(Method::POST, key).query("uploads", "")
        };
        let InitiateUploadResult { upload_id } = bucket.client.fetch(&request, None)?;
        let mut upload = upload(Progress {
            format: FORMAT,
            id: upload_id,
            metadata: metadata.summary(),
            parts: BTreeMap::new(),
        });
        upload.save().map(|()| upload)
    }

    /// Uploads the parts that the server lacks, and publishes the object if its key is then as expected.
    pub(super) fn finish(
        mut self,
        size: u64,
        content: &mut dyn Read,
        expected: Expected,
    ) -> io::Result<Version> {
        use ErrorKind::{NotConnected, PermissionDenied, ResourceBusy, TimedOut};
        let result = self
            .send_parts(size, content)
            .and_then(|count| self.complete(count, expected));
        match result.as_ref().map_err(io::Error::kind) {
            // A later attempt can use the parts.
            Err(NotConnected | TimedOut | ResourceBusy | PermissionDenied) => {
                if self.is_unsaved {
                    drop(self.save());
                }
                return result;
            }
            Err(_) => abort(self.bucket, self.key, &self.progress.id),
            Ok(_) => {}
        }
        self.bucket.delete(self.progress_key, None).and(result)
    }

    fn save(&mut self) -> io::Result<()> {
        let json = serde_json::to_vec(&self.progress)?;
        self.bucket.put(
            self.progress_key,
            json.into(),
            Metadata::default(),
            Expected::Anything,
        )?;
        self.is_unsaved = false;
        Ok(())
    }

    /// Returns the number of parts. After a failure it still records those in flight.
    fn send_parts(&mut self, size: u64, content: &mut dyn Read) -> io::Result<usize> {
        let (bucket, key, id) = (self.bucket, self.key, &*self.progress.id.clone());
        let part_bytes = size.div_ceil(MAX_PARTS).max(PART_BYTES);
        let (sender, results) = mpsc::channel();
        // Parts of an older version. They leave the progress object before any is overwritten, but may still match.
        let mut doubtful = BTreeMap::new();
        thread::scope(|scope| {
            let mut count = 0;
            let mut send_all = || loop {
                let permit = bucket.reserve(part_bytes);
                let data = read_up_to(content, part_bytes)?;
                if data.is_empty() {
                    return Ok(count);
                }
                let (index, hash) = (count, blake3::hash(&data).to_string());
                count += 1;
                if self
                    .progress
                    .parts
                    .get(&index)
                    .is_some_and(|part| part.0 != hash)
                {
                    doubtful = self.progress.parts.split_off(&index);
                    self.save()?;
                }
                if let Some(part) = doubtful.remove(&index).filter(|part| part.0 == hash) {
                    self.progress.parts.insert(index, part);
                    self.is_unsaved = true;
                }
                if self.progress.parts.contains_key(&index) {
                    continue;
                }
                let sender = sender.clone();
                let started = thread::Builder::new().spawn_scoped(scope, move || {
                    let tag = put_part(bucket, key, id, index, data);
                    drop(permit);
                    drop(sender.send(tag.map(|tag| (index, (hash, tag)))));
                });
                started.map_err(polyfs_threads::refused)?;
                self.in_flight += 1;
                while self.in_flight >= PARTS_IN_FLIGHT {
                    self.collect(&results)?;
                }
            };
            let mut result = send_all();
            while self.in_flight > 0 {
                result = self.collect(&results).and(result);
            }
            result
        })
    }

    /// Waits a while for a part, and saves the progress if its key may be written again.
    fn collect(&mut self, results: &Receiver<io::Result<(usize, Part)>>) -> io::Result<()> {
        let client = &self.bucket.client;
        if let Ok(result) = results.recv_timeout(client.timing.write_interval / 4) {
            self.in_flight -= 1;
            self.progress.parts.extend([result?]);
            self.is_unsaved = true;
        }
        if self.is_unsaved && client.pacer.delay(self.progress_key).is_zero() {
            self.save()?;
        }
        Ok(())
    }

    fn complete(&self, count: usize, expected: Expected) -> io::Result<Version> {
        let parts = self.progress.parts.range(..count).map(|(index, (_, tag))| {
            let (number, tag) = (index + 1, escape(tag));
            format!("<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>")
        });
        let parts = String::from_iter(parts);
        let check = || self.bucket.check(self.key, expected).map(drop);
        let request = Request {
            body: format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>").into(),
            is_slow: true,
            precondition: Some(&check),
            ..Request::new(Method::POST, self.key).query("uploadId", &self.progress.id)
        };
        check()?;
        let CompleteUploadResult { e_tag } = self.bucket.client.fetch(&request, None)?;
        Ok(metadata::version(&e_tag))
    }
}
