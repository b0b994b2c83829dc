//! Remembers which storage nodes have sent requests to this metadata node. A follower only
//! redirects such requests to the leader, but they prove that the storage node is running. The
//! leader can ask the followers for these records.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use dfs_proto::v1::StorageContact;
use parking_lot::Mutex;

use super::settings::millis;

/// How long a request is remembered.
const RETENTION: Duration = Duration::from_secs(600);

/// The time of the last request of each storage node, by the name in its credential.
#[derive(Default)]
pub struct StorageContacts(Mutex<BTreeMap<String, Instant>>);

impl StorageContacts {
    /// Records a request of the storage node `name`.
    pub fn record(&self, name: &str) {
        let mut contacts = self.0.lock();
        if let Some(at) = contacts.get_mut(name) {
            *at = Instant::now();
        } else {
            contacts.retain(|_, at| at.elapsed() < RETENTION);
            contacts.insert(name.to_owned(), Instant::now());
        }
    }

    /// Returns the nodes that have sent a request in the last ten minutes, sorted by name.
    pub fn list(&self) -> Vec<StorageContact> {
        let mut contacts = self.0.lock();
        contacts.retain(|_, at| at.elapsed() < RETENTION);
        let list = contacts.iter().map(|(name, at)| StorageContact {
            name: name.clone(),
            age_ms: millis(at.elapsed()),
        });
        list.collect()
    }
}
