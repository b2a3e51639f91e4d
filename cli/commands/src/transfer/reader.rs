//! Lets the threads of a backup or a copy query the cluster.

use std::io;
use std::sync::mpsc::sync_channel;

use bytes::Bytes;
use polyfs_backup::{Pending, SnapshotReader};
use polyfs_connect::snapshot_queries::SnapshotQueries;
use polyfs_schema::clone::{CloneQuery, CloneReply};
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::place::Place;
use polyfs_schema::request::{
    Answer, ChunkName, ChunkRead, DataQuery, DataReply, MetaQuery, MetaReply, RequestBody, Space,
};
use polyfs_schema::snapshot::{Era, VolumeEra};

pub(crate) struct ClusterReader(pub(crate) SnapshotQueries);

fn explain(error: FsError) -> io::Error {
    io::Error::other(match error {
        FsError::Io => {
            "its data is lost or damaged; run `polyfs fsck`, and delete or rewrite the file".into()
        }
        FsError::Stale => "its snapshot was removed; run the command again".into(),
        error => format!("{error}; run `polyfs fsck`"),
    })
}

impl ClusterReader {
    /// `extract` returns `None` for a response of the wrong kind.
    fn start<T: 'static>(
        &self,
        snapshot: VolumeEra,
        at: (Space, Place),
        query: RequestBody,
        extract: fn(Answer, Bytes) -> Option<T>,
    ) -> Pending<T> {
        let (sender, response) = sync_channel(1);
        let done = move |result| drop(sender.send(result));
        self.0.start(snapshot, at, query, Box::new(done));
        Box::new(move || match response.recv().map_err(io::Error::other)?? {
            (Answer::Meta(Err(error)) | Answer::Data(Err(error)), _) => Err(explain(error)),
            (answer, data) => extract(answer, data)
                .ok_or_else(|| io::Error::other("unexpected response from the cluster")),
        })
    }
}

impl SnapshotReader for ClusterReader {
    fn export(&self, snapshot: VolumeEra, query: CloneQuery) -> Pending<CloneReply> {
        let at = (Space::Meta, query.place());
        let query = RequestBody::MetaQuery(MetaQuery::Clone(query));
        self.start(snapshot, at, query, |answer, _| match answer {
            Answer::Meta(Ok(MetaReply::Clone(reply))) => Some(reply),
            _ => None,
        })
    }

    fn read(&self, snapshot: VolumeEra, read: ChunkRead) -> Pending<Bytes> {
        let (at, position) = ((Space::Data, read.chunk.place()), None);
        let query = RequestBody::DataQuery(DataQuery::ReadAt { read, position });
        self.start(snapshot, at, query, |answer, data| {
            (answer == Answer::Data(Ok(DataReply::Done))).then_some(data)
        })
    }

    fn changes(
        &self,
        snapshot: VolumeEra,
        chunks: Vec<(ChunkName, Era)>,
    ) -> Pending<Vec<PageMask>> {
        let place = chunks.first().map_or(Place(0), |it| it.0.place());
        let query = RequestBody::DataQuery(DataQuery::Changed { chunks });
        self.start(
            snapshot,
            (Space::Data, place),
            query,
            |answer, _| match answer {
                Answer::Data(Ok(DataReply::Changed(masks))) => Some(masks),
                _ => None,
            },
        )
    }

    fn stored_pages(&self, snapshot: VolumeEra, chunk: ChunkName) -> Pending<PageMask> {
        if self.0.level() < Some(Level::STORED_PAGES) {
            return Box::new(|| Ok(PageMask::ALL));
        }
        let query = RequestBody::DataQuery(DataQuery::StoredPages { chunk });
        self.start(
            snapshot,
            (Space::Data, chunk.place()),
            query,
            |answer, _| match answer {
                Answer::Data(Ok(DataReply::Changed(masks))) => masks.first().copied(),
                _ => None,
            },
        )
    }
}
