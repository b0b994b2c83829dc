//! The progress of changes that affect all chunks of a file, if they take more than one command.
//!
//! A chunk counts its references separately for each `LinkState` (files with a name, the trash, and
//! so on), and records the subvolume whose policy it follows. When a large file goes to the trash
//! or joins a subvolume, one command cannot update all of its chunks, and later commands continue.

use dfs_types::SubvolumeId;
use prost::Message;

use super::{chunk::LinkState, extent::ExtentMapId};
use crate::kv::{TableId, TableSchema, TableValue, Tables, protobuf_record};

/// The files whose references are not all counted under their current [`LinkState`].
pub(crate) const RECOUNTS: TableSchema<ExtentMapId, ReferenceStates> =
    TableSchema::new(TableId::Recounts);

/// The files whose chunks are not all assigned to their subvolume.
pub(crate) const ADOPTIONS: TableSchema<ExtentMapId, Adoption> =
    TableSchema::new(TableId::Adoptions);

/// The [`LinkState`] under which the chunks currently count each extent of one file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ReferenceStates {
    /// The state of the file, which applies before the first outdated range.
    current: LinkState,
    /// The ranges that are still counted under an earlier state. Each state applies from its file
    /// offset up to the next offset. The offsets ascend.
    outdated: Vec<(u64, LinkState)>,
}

impl ReferenceStates {
    /// Reads the states of the extents of a file that is in the state `current`.
    pub(crate) fn load(tables: &Tables, map: ExtentMapId, current: LinkState) -> Self {
        let stored = match map {
            ExtentMapId::NONE => None,
            _ => tables.get(RECOUNTS, &map),
        };
        stored.unwrap_or(Self {
            current,
            outdated: Vec::new(),
        })
    }

    pub(crate) fn current(&self) -> LinkState {
        self.current
    }

    /// The state of the extent that starts at `offset`.
    pub(crate) fn at(&self, offset: u64) -> LinkState {
        let count = self.outdated.partition_point(|(start, _)| *start <= offset);
        let range = self.outdated[..count].last();
        range.map_or(self.current, |(_, state)| *state)
    }

    /// Changes the state of the file, but not yet that of any extent.
    pub(crate) fn set_current(&mut self, state: LinkState) {
        if self.first_outdated() != Some(0) {
            self.outdated.insert(0, (0, self.current));
        }
        self.current = state;
    }

    /// The offset before which all extents are counted under the current state; `None` if the whole
    /// file is.
    pub(crate) fn first_outdated(&self) -> Option<u64> {
        self.outdated.first().map(|(start, _)| *start)
    }

    /// Records that all extents before `offset` are now counted under the current state.
    pub(crate) fn advance_to(&mut self, offset: u64) {
        let state = self.at(offset);
        self.outdated.retain(|(start, _)| *start > offset);
        self.outdated.insert(0, (offset, state));
    }
}

#[derive(Message)]
struct StoredReferenceStates {
    #[prost(uint32, tag = "1")]
    current: u32,
    #[prost(uint64, repeated, tag = "2")]
    offsets: Vec<u64>,
    #[prost(uint32, repeated, tag = "3")]
    states: Vec<u32>,
}

impl TableValue for ReferenceStates {
    fn encode(&self) -> Vec<u8> {
        let outdated = self.outdated.iter();
        let (offsets, states) = outdated.map(|(at, state)| (*at, *state as u32)).unzip();
        let stored = StoredReferenceStates {
            current: self.current as u32,
            offsets,
            states,
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredReferenceStates::decode(bytes).ok()?;
        let link_state = |number: u32| LinkState::ALL.get(number as usize).copied();
        let outdated = stored.offsets.into_iter().zip(stored.states);
        Some(Self {
            current: link_state(stored.current)?,
            outdated: outdated
                .map(|(offset, state)| Some((offset, link_state(state)?)))
                .collect::<Option<_>>()?,
        })
    }
}

/// The chunks of a file that have yet to be assigned to a subvolume.
#[derive(Clone, Copy, Message)]
pub(crate) struct Adoption {
    #[prost(uint32, tag = "1")]
    subvolume: u32,
    #[prost(uint64, tag = "2")]
    offset: u64,
}
protobuf_record!(Adoption);

impl Adoption {
    /// The chunks of the extents that start at `offset` or later.
    pub(crate) fn new(subvolume: SubvolumeId, offset: u64) -> Self {
        Self {
            subvolume: subvolume.0,
            offset,
        }
    }

    pub(crate) fn subvolume(self) -> SubvolumeId {
        SubvolumeId(self.subvolume)
    }

    pub(crate) fn offset(self) -> u64 {
        self.offset
    }
}
