//! Names that several mounts create with `O_EXCL`, and that are never removed.

use std::collections::BTreeMap;

use dfs_types::InodeId;
use dfs_vfs::Visibility;

use crate::world::Ns;

/// The progress of an exclusive create.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClaimState {
    /// `open` has not returned, or has failed with another error than EEXIST.
    Requested,
    /// `open` failed with EEXIST.
    Refused { at: Ns },
    /// `open` of a hidden file succeeded. `close` has not returned, or has failed.
    Granted { at: Ns, ino: InodeId },
    /// `open` succeeded, and so did `close` if the file was hidden.
    Committed { at: Ns, ino: InodeId },
}

#[derive(Clone, Debug)]
pub(crate) struct Claim {
    pub(crate) name: Vec<u8>,
    pub(crate) called: Ns,
    /// When the client began to close the file. Until then it does not give up the name.
    pub(crate) held_until: Ns,
    pub(crate) visibility: Visibility,
    pub(crate) state: ClaimState,
}

impl Claim {
    fn may_have_created(&self, ino: InodeId) -> bool {
        match self.grant() {
            Some((_, granted)) => granted == ino,
            // `open` commits the creation, and may fail afterwards.
            None => self.state == ClaimState::Requested && self.visibility == Visibility::Live,
        }
    }

    fn grant(&self) -> Option<(Ns, InodeId)> {
        match self.state {
            ClaimState::Granted { at, ino } | ClaimState::Committed { at, ino } => Some((at, ino)),
            ClaimState::Requested | ClaimState::Refused { .. } => None,
        }
    }
}

/// Whether the faults of a run can cost a client its reservation of a name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reservations {
    /// Clients can crash or be cut off from a new leader.
    MayBeLost,
    /// Every client can reach every new leader.
    AreKept,
}

/// Checks the claims against each other and against the final directory.
pub(crate) fn check(
    claims: &[Claim],
    directory: &BTreeMap<Vec<u8>, InodeId>,
    reservations: Reservations,
) -> Result<(), String> {
    for (index, claim) in claims.iter().enumerate() {
        let mut rivals = claims
            .iter()
            .enumerate()
            .filter(|(other, rival)| *other != index && rival.name == claim.name)
            .map(|(_, rival)| rival);
        match claim.state {
            ClaimState::Refused { at } if !rivals.any(|rival| rival.called <= at) => {
                return Err(format!("{claim:?} had no rival"));
            }
            ClaimState::Committed { ino, .. } if directory.get(&claim.name) != Some(&ino) => {
                return Err(format!("{claim:?} has lost its name"));
            }
            _ => {}
        }
        let Some((granted, _)) = claim.grant() else {
            continue;
        };
        if reservations == Reservations::MayBeLost {
            continue;
        }
        let is_committed = matches!(claim.state, ClaimState::Committed { .. });
        let second = rivals.find(|rival| {
            rival
                .grant()
                .is_some_and(|(at, _)| at >= granted && (is_committed || at < claim.held_until))
        });
        if let Some(second) = second {
            return Err(format!("both {claim:?} and {second:?} were granted"));
        }
    }
    for (name, ino) in directory {
        let mut grants = claims.iter().filter(|claim| claim.name == *name);
        if !grants.any(|claim| claim.may_have_created(*ino)) {
            return Err(format!("no client was granted inode {ino}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_has_one_owner() {
        let claim = |state| Claim {
            name: b"a".to_vec(),
            called: 0,
            held_until: 10,
            visibility: Visibility::Commit,
            state,
        };
        let ino = InodeId(7);
        let other = InodeId(8);
        let directory = BTreeMap::from([(b"a".to_vec(), ino)]);
        let result = |rival, reservations| {
            let winner = claim(ClaimState::Committed { at: 1, ino });
            check(&[winner, claim(rival)], &directory, reservations)
        };
        let granted = ClaimState::Granted { at: 2, ino: other };
        let committed = ClaimState::Committed { at: 2, ino: other };
        assert!(result(ClaimState::Refused { at: 2 }, Reservations::AreKept).is_ok());
        assert!(result(granted, Reservations::AreKept).is_err());
        assert!(result(granted, Reservations::MayBeLost).is_ok());
        assert!(result(committed, Reservations::MayBeLost).is_err());
    }

    #[test]
    fn failed_open_leaves_no_hidden_file() {
        let directory = BTreeMap::from([(b"a".to_vec(), InodeId(7))]);
        let result = |visibility| {
            let claim = Claim {
                name: b"a".to_vec(),
                called: 0,
                held_until: Ns::MAX,
                visibility,
                state: ClaimState::Requested,
            };
            check(&[claim], &directory, Reservations::AreKept)
        };
        assert!(result(Visibility::Live).is_ok());
        assert!(result(Visibility::Commit).is_err());
    }
}
