//! A temporary volume outside the model, for data whose content does not matter.

use std::rc::Rc;

use polyfs_schema::ids::VolumeId;
use polyfs_schema::security::Principal;

use super::cluster::Cluster;
use super::mount::{Mode, Mount};

const NAME: &str = "scratch";

pub(super) struct Scratch {
    id: VolumeId,
    pub(super) mount: Mount,
}

impl Scratch {
    pub(super) async fn create(cluster: &Rc<Cluster>) -> Self {
        let id = cluster.admin.create_volume(NAME, false, false).await.id;
        let mount = Mount::open(cluster, Principal::Cluster, NAME, Mode::Write).await;
        let mount = mount.expect("a new volume can be mounted");
        Self { id, mount }
    }

    pub(super) async fn remove(self, cluster: &Cluster) {
        self.mount.unmount().await;
        cluster.admin.purge(self.id).await;
    }
}
