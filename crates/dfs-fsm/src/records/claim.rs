//! The part of a directory's inode that decides whether a client's write-behind changes can be
//! applied.
//!
//! A client that *writes behind* completes changes locally under an exclusive lease, queues them in
//! its *log*, and delivers them to the leader later, in batches. Each *logged change* carries a
//! [`DirectoryClaim`], a fencing token: the session that has changed a name in the directory last,
//! and an *epoch* that grows whenever the claim passes to another session.
//!
//! A claim ends when another session changes the directory. That normally happens after the client
//! has delivered its log, but if the client is frozen or cut off, it happens before. The directory
//! therefore remembers what other sessions have changed since, and a logged change fails only if it
//! uses one of those names or inodes. Comparing the current entries would not suffice: a lock file
//! may have been taken and removed in between.

use std::{collections::BTreeMap, sync::Arc};

use dfs_types::{InodeId, SessionId, checksum::sha256, commit::DirectoryClaim};
use prost::{Message, bytes::Bytes};

/// Maximum number of changes that a directory remembers. Each takes [`CHANGE_BYTES`].
const CHANGES_MAX: usize = 1024;
const CHANGE_BYTES: usize = 24;

/// The session that is recorded with the ids of applied batches, and with an entry into which the
/// changes of several sessions were merged. No real session has this id.
const NO_SESSION: u64 = 0;

/// Something in a directory that a session has changed, or on which a logged change depends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ClaimKey {
    /// What a name refers to.
    Name(Arc<[u8]>),
    /// The attributes or the content of a file in the directory, or the attributes of the
    /// directory.
    Inode(InodeId),
    /// Not a change, but a note that the batch with this id has been applied.
    Batch(u64),
    /// Not a change, but a note that a batch of the session has failed, so that all its other
    /// logged changes must fail too.
    Revocation,
    /// Anything in the directory. It conflicts with every name and inode.
    All,
}

impl ClaimKey {
    /// The hash of [`ClaimKey::All`].
    const ALL: u64 = 0;
    /// The hash of [`ClaimKey::Revocation`].
    const REVOCATION: u64 = 1;

    /// The hash under which the key is remembered. A collision is safe: at worst it fails a change
    /// that could have been applied.
    fn hash(&self) -> u64 {
        let tagged = match self {
            Self::Name(name) => [b"n", &name[..]].concat(),
            Self::Inode(ino) => [&b"i"[..], &ino.0.to_le_bytes()].concat(),
            Self::Batch(id) => [&b"b"[..], &id.to_le_bytes()].concat(),
            Self::Revocation => return Self::REVOCATION,
            Self::All => return Self::ALL,
        };
        u64::from_le_bytes(*sha256(&tagged).first_chunk().expect("32 bytes"))
    }
}

/// A session that changes a directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claimant {
    pub(crate) session: SessionId,
    /// Whether the session may have logged changes under its claim. If so, the directory must
    /// remember what other sessions change after that claim has ended.
    pub(crate) writes_behind: bool,
}

/// The session that has changed a directory last.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct DirectoryWriter {
    /// The session that holds the claim. It is `None` if the claim has ended without passing to
    /// another session, for example because another session has changed the attributes or a file of
    /// the directory.
    #[prost(uint64, optional, tag = "1")]
    session: Option<u64>,
    #[prost(uint64, tag = "2")]
    epoch: u64,
    /// The id of the last batch that depended on the directory and was applied completely.
    #[prost(fixed64, tag = "3")]
    batch: u64,
    /// See [`Claimant::writes_behind`]. Since feature version 3.
    #[prost(bool, tag = "4")]
    writes_behind: bool,
    /// Absent until the claim of a session that writes behind has ended.
    #[prost(message, optional, boxed, tag = "5")]
    history: Option<Box<ClaimHistory>>,
}

impl DirectoryWriter {
    pub(crate) fn claim(&self) -> Option<DirectoryClaim> {
        Some(DirectoryClaim {
            writer: SessionId(self.session?),
            epoch: self.epoch,
        })
    }

    /// Whether no other session has changed any of `keys` since `claim` was current. `keys` is
    /// called only if the claim has ended.
    pub(crate) fn allows(
        &self,
        claim: DirectoryClaim,
        keys: impl FnOnce() -> Vec<ClaimKey>,
    ) -> bool {
        self.claim() == Some(claim)
            || self
                .history
                .as_ref()
                .is_some_and(|history| history.allows(claim, &keys()))
    }

    pub(crate) fn has_applied(&self, batch: u64) -> bool {
        self.batch == batch
            || self.history.as_ref().is_some_and(|history| {
                let key = ClaimKey::Batch(batch).hash();
                history.changes().any(|change| change.key == key)
            })
    }

    /// The bytes that the remembered changes take.
    pub(crate) fn history_bytes(&self) -> u64 {
        self.history
            .as_ref()
            .map_or(0, |history| history.changes.len() as u64)
    }

    /// Records that `claimant` has changed `keys`, and gives the claim to `claimant`.
    pub(crate) fn claim_for(&mut self, claimant: Claimant, keys: &[ClaimKey]) {
        self.touch(claimant.session, keys);
        self.epoch += u64::from(self.session.is_none());
        self.session = Some(claimant.session.0);
        self.writes_behind = claimant.writes_behind;
        // Drop a history that can no longer allow any logged change. It would only enlarge the
        // inode, which every later change of the directory rewrites.
        self.history
            .take_if(|history| !claimant.writes_behind && history.fails_all_logs(claimant.session));
    }

    /// Records that `session` has changed `keys`, which ends the claim of any other session.
    pub(crate) fn touch(&mut self, session: SessionId, keys: &[ClaimKey]) {
        if self.session.is_some_and(|owner| owner != session.0) {
            if self.writes_behind && self.history.is_none() {
                self.history = Some(Box::new(ClaimHistory {
                    first_epoch: self.epoch,
                    ..ClaimHistory::default()
                }));
            }
            self.end_claim();
        }
        for key in keys {
            self.remember(session.0, key);
        }
    }

    /// Makes all changes fail that `session` has logged in this directory.
    pub(crate) fn revoke(&mut self, session: SessionId) {
        if self.session == Some(session.0) {
            self.end_claim();
        }
        self.remember(session.0, &ClaimKey::Revocation);
    }

    fn end_claim(&mut self) {
        self.session = None;
        let was_logging = std::mem::take(&mut self.writes_behind);
        // Advance `last_epoch` even if the session does not write behind. Later changes are
        // recorded with `last_epoch`, and conflict only with the claims up to that epoch. With an
        // older value, they would seem to precede this claim, and `allows` would ignore them once
        // the end of a later claim has brought this epoch into the history's range.
        if let Some(history) = &mut self.history {
            history.last_epoch = self.epoch;
            if was_logging {
                history.last_logging_epoch = self.epoch;
            }
        }
    }

    /// Records that the batch `id` has been applied completely.
    pub(crate) fn record_batch(&mut self, id: u64) {
        // Remember the id of the previous batch too. Its sender may have lost both the response and
        // its session, and may send the batch again. If its claim still allowed the changes, they
        // would be applied a second time.
        let previous = std::mem::replace(&mut self.batch, id);
        self.remember(NO_SESSION, &ClaimKey::Batch(previous));
    }

    fn remember(&mut self, session: u64, key: &ClaimKey) {
        if let Some(history) = &mut self.history {
            history.add(session, key);
        }
    }
}

/// The changes to a directory since the first time that the claim of a write-behind session has
/// ended there.
#[derive(Clone, PartialEq, Eq, Message)]
struct ClaimHistory {
    /// The epoch of that first claim.
    #[prost(uint64, tag = "1")]
    first_epoch: u64,
    /// The epoch of the claim that has ended last.
    #[prost(uint64, tag = "2")]
    last_epoch: u64,
    /// Encoded [`RememberedChange`]s, oldest first. They are raw bytes and not protobuf messages,
    /// because every read of the directory's inode would have to decode messages.
    #[prost(bytes = "bytes", tag = "3")]
    changes: Bytes,
    /// The epoch of the most recently ended claim of a session that writes behind.
    #[prost(uint64, tag = "4")]
    last_logging_epoch: u64,
}

#[derive(Clone, Copy)]
struct RememberedChange {
    session: u64,
    /// The change was made after the claim with this epoch had ended, so it can conflict with the
    /// claims up to this epoch.
    epoch: u64,
    /// See [`ClaimKey::hash`].
    key: u64,
}

impl RememberedChange {
    fn decode(bytes: &[u8; CHANGE_BYTES]) -> Self {
        let words = bytes.as_chunks().0;
        let [session, epoch, key] = [0, 1, 2].map(|index| u64::from_le_bytes(words[index]));
        Self {
            session,
            epoch,
            key,
        }
    }

    fn append_to(self, bytes: &mut Vec<u8>) {
        bytes.extend(
            [self.session, self.epoch, self.key]
                .map(u64::to_le_bytes)
                .as_flattened(),
        );
    }

    fn includes(self, key: u64) -> bool {
        self.key == key || (self.key == ClaimKey::ALL && key != ClaimKey::REVOCATION)
    }
}

impl ClaimHistory {
    fn changes(&self) -> impl Iterator<Item = RememberedChange> {
        self.changes
            .as_chunks()
            .0
            .iter()
            .map(RememberedChange::decode)
    }

    fn allows(&self, claim: DirectoryClaim, keys: &[ClaimKey]) -> bool {
        let keys: Vec<_> = keys.iter().map(ClaimKey::hash).collect();
        (self.first_epoch..=self.last_epoch).contains(&claim.epoch)
            && self
                .changes()
                .filter(|change| change.epoch >= claim.epoch)
                .all(|change| {
                    if change.session == claim.writer.0 {
                        change.key != ClaimKey::REVOCATION
                    } else {
                        !keys.iter().any(|key| change.includes(*key))
                    }
                })
    }

    /// Whether every logged change is going to conflict, because a change of everything has been
    /// recorded since the last claim of a write-behind session, as happens when the history
    /// overflows. `direct` is a session that does not write behind, and so has no logged changes of
    /// its own.
    fn fails_all_logs(&self, direct: SessionId) -> bool {
        self.changes().any(|change| {
            change.key == ClaimKey::ALL
                && change.epoch >= self.last_logging_epoch
                && [NO_SESSION, direct.0].contains(&change.session)
        })
    }

    fn add(&mut self, session: u64, key: &ClaimKey) {
        let epoch = self.last_epoch;
        let key = key.hash();
        if self
            .changes()
            .any(|known| (known.session, known.epoch) == (session, epoch) && known.includes(key))
        {
            return;
        }
        let mut changes: Vec<_> = self.changes().collect();
        changes.push(RememberedChange {
            session,
            epoch,
            key,
        });
        if changes.len() > CHANGES_MAX {
            merge_oldest(&mut changes);
        }
        let mut bytes = Vec::with_capacity(changes.len() * CHANGE_BYTES);
        for change in changes {
            change.append_to(&mut bytes);
        }
        self.changes = bytes.into();
    }
}

/// Makes room by replacing the oldest quarter of `changes` with one entry for [`ClaimKey::All`].
/// Every logged change whose claim is at least as old as that entry then fails.
///
/// If one session has made half of the changes, only that session's changes are merged, and the
/// merged entry keeps the session. A session never conflicts with its own entries. Without this
/// rule, a client that delivers a long log would overflow the history, and so fail the rest of its
/// own log.
fn merge_oldest(changes: &mut Vec<RememberedChange>) {
    let mut counts = BTreeMap::<u64, usize>::new();
    for change in changes
        .iter()
        .filter(|change| change.key != ClaimKey::REVOCATION)
    {
        *counts.entry(change.session).or_default() += 1;
    }
    let busy = counts
        .into_iter()
        .find_map(|(session, count)| (count >= CHANGES_MAX / 2).then_some(session));
    let mut remaining = CHANGES_MAX / 4;
    changes.retain_mut(|change| {
        let is_merged = remaining > 0
            && busy.is_none_or(|busy| change.session == busy && change.key != ClaimKey::REVOCATION);
        if !is_merged {
            return true;
        }
        remaining -= 1;
        // Of the merged changes, only the newest is kept, and stands for all of them.
        change.session = busy.unwrap_or(NO_SESSION);
        change.key = ClaimKey::ALL;
        remaining == 0
    });
}
