//! Read-only queries of a tree, with which a test chooses its next call.

use polyfs_schema::attr::Name;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;

use super::Tree;
use crate::history::ClientId;

impl Tree {
    /// The target of a name in a directory.
    #[must_use]
    pub fn named(&self, dir: Ino, name: &[u8]) -> Option<Ino> {
        self.nodes.get(&dir)?.entries.get(name).copied()
    }

    /// The directory and name of an inode's first link.
    #[must_use]
    pub fn name_of(&self, ino: Ino) -> Option<(Ino, Name)> {
        let names_it = |dir: Ino| {
            let mut entries = self.nodes[&dir].entries.iter();
            let (name, _) = entries.find(|(_, named)| **named == ino)?;
            Some((dir, name.clone()))
        };
        self.nodes.those(|_| true).into_iter().find_map(names_it)
    }

    /// Whether a call would succeed in this state.
    #[must_use]
    pub fn allows(&self, client: ClientId, call: &Call) -> bool {
        self.clone().carry_out(client, call, None).is_ok()
    }
}
