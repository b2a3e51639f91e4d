//! Multipart uploads that resume, through a progress object in the bucket (docs/format.md).

use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, ErrorKind, Read},
};

use object_store::{
    Attributes, PutMode, PutMultipartOptions, PutResult, multipart::PartId, path::Path,
};
use serde::{Deserialize, Serialize};

use super::bucket::Bucket;
use crate::support::{if_exists, read_up_to};

pub(super) const PART_BYTES: u64 = 8 << 20;
/// S3's limit.
const MAX_PARTS: u64 = 10_000;
const PARTS_IN_FLIGHT: usize = 3;
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Progress {
    format: u32,
    id: String,
    /// The object's metadata, which is fixed when the upload starts.
    metadata: String,
    /// The hash and ETag of each stored part.
    parts: BTreeMap<usize, (String, String)>,
}

pub(super) struct Multipart<'a> {
    pub bucket: &'a Bucket,
    pub key: &'a Path,
    pub progress_key: Path,
}

impl Multipart<'_> {
    /// Uploads the parts that the server lacks, and publishes the object if `precondition` then passes.
    pub(super) fn upload(
        &self,
        size: u64,
        attributes: Attributes,
        content: &mut dyn Read,
        precondition: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<PutResult> {
        let (bucket, mut progress) = (self.bucket, self.start(attributes)?);
        let result = self
            .send_parts(&mut progress, size, content)
            .and_then(|count| {
                precondition()?;
                let parts = progress
                    .parts
                    .range(..count)
                    .map(|(_, (_, tag))| PartId {
                        content_id: tag.clone(),
                    })
                    .collect();
                bucket.call(
                    bucket
                        .bulk
                        .complete_multipart(self.key, &progress.id, parts),
                )
            });
        match &result {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::NotConnected | ErrorKind::TimedOut | ErrorKind::ResourceBusy
                ) =>
            {
                return result;
            }
            Err(_) => self.abort(&progress),
            Ok(_) => {}
        }
        bucket.delete(&self.progress_key).and(result)
    }

    fn start(&self, attributes: Attributes) -> io::Result<Progress> {
        let (bucket, metadata) = (self.bucket, super::metadata::summary(&attributes));
        if let Some(object) = if_exists(bucket.get(&self.progress_key, 0))?
            && let Ok(progress) = serde_json::from_slice::<Progress>(&read_up_to(
                &mut bucket.reader(object),
                PART_BYTES,
            )?)
        {
            if progress.format == FORMAT && progress.metadata == metadata {
                return Ok(progress);
            }
            self.abort(&progress);
        }
        let options = PutMultipartOptions {
            attributes,
            ..PutMultipartOptions::default()
        };
        let id = bucket.call(bucket.store.create_multipart_opts(self.key, options))?;
        let progress = Progress {
            format: FORMAT,
            id,
            metadata,
            parts: BTreeMap::new(),
        };
        self.save(&progress).map(|()| progress)
    }

    fn save(&self, progress: &Progress) -> io::Result<()> {
        self.bucket
            .put(
                &self.progress_key,
                serde_json::to_vec(progress)?.into(),
                &Attributes::new(),
                PutMode::Overwrite,
            )
            .map(drop)
    }

    /// The server may already have expired the upload.
    fn abort(&self, progress: &Progress) {
        drop(
            self.bucket
                .call(self.bucket.store.abort_multipart(self.key, &progress.id)),
        );
    }

    /// Returns the number of parts.
    fn send_parts(
        &self,
        progress: &mut Progress,
        size: u64,
        content: &mut dyn Read,
    ) -> io::Result<usize> {
        let (bucket, part_bytes) = (self.bucket, size.div_ceil(MAX_PARTS).max(PART_BYTES));
        let (mut pending, mut count) = (VecDeque::new(), 0);
        loop {
            let permit = bucket.reserve(part_bytes);
            let data = read_up_to(content, part_bytes)?;
            let (ended, hash) = (data.is_empty(), blake3::hash(&data).to_string());
            if !ended
                && progress
                    .parts
                    .get(&count)
                    .is_none_or(|(stored, _)| *stored != hash)
            {
                if progress.parts.remove(&count).is_some() {
                    self.save(progress)?;
                }
                let (store, key, id) = (bucket.bulk.clone(), self.key.clone(), progress.id.clone());
                pending.push_back(bucket.runtime.spawn(async move {
                    let _permit = permit;
                    store
                        .put_part(&key, &id, count, data.into())
                        .await
                        .map(|part| (count, (hash, part.content_id)))
                }));
            }
            while (ended || pending.len() >= PARTS_IN_FLIGHT)
                && let Some(task) = pending.pop_front()
            {
                progress.parts.extend([bucket.call(async { task.await? })?]);
                self.save(progress)?;
            }
            if ended {
                return Ok(count);
            }
            count += 1;
        }
    }
}
