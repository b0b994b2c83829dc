//! Files to which several mounts append (F4).
//!
//! A log consists of whole records. An acknowledged record occurs exactly once, and a failed one at
//! most once. Records are in real-time order, and every read returns a prefix of the final log with
//! all records that were acknowledged before it.

use std::collections::BTreeMap;

use dfs_test_model::rng::Rng;

use super::{pattern, pattern_id};
use crate::world::Ns;

/// Records that were written through one handle, in order.
#[derive(Clone, Debug)]
pub(crate) struct LogAppend {
    pub(crate) ids: Vec<u64>,
    pub(crate) called: Ns,
    pub(crate) returned: Ns,
}

#[derive(Clone, Debug)]
pub(crate) struct LogRead {
    pub(crate) ids: Vec<u64>,
    pub(crate) called: Ns,
}

#[derive(Clone, Default, Debug)]
pub(crate) struct LogHistory {
    pub(crate) appends: Vec<LogAppend>,
    /// The last read is the final log.
    pub(crate) reads: Vec<LogRead>,
}

/// Returns the record with this id. A few records are longer than the smallest chunk size.
pub(crate) fn encode(id: u64) -> Vec<u8> {
    let mut rng = Rng::new(id, 78);
    let length = match rng.below(100) {
        0 => rng.range(60_000, 80_000),
        1..10 => rng.range(400, 6000),
        _ => rng.range(16, 400),
    };
    pattern(id, length as usize)
}

/// Returns the ids of the records, or a description of the first torn one.
pub(crate) fn decode(bytes: &[u8]) -> Result<Vec<u64>, String> {
    let mut ids = Vec::new();
    let mut rest = bytes;
    while !rest.is_empty() {
        let offset = bytes.len() - rest.len();
        let (id, after) = pattern_id(rest)
            .and_then(|id| Some((id, rest.strip_prefix(encode(id).as_slice())?)))
            .ok_or_else(|| format!("the record at offset {offset} is torn"))?;
        ids.push(id);
        rest = after;
    }
    Ok(ids)
}

pub(crate) fn check(history: &LogHistory) -> Result<(), String> {
    let Some(last) = history.reads.last() else {
        return Ok(());
    };
    let mut unused: BTreeMap<u64, &LogAppend> = history
        .appends
        .iter()
        .flat_map(|append| append.ids.iter().map(move |id| (*id, append)))
        .collect();
    let mut positions = BTreeMap::new();
    let mut latest_call = 0;
    for (position, id) in last.ids.iter().enumerate() {
        let Some(append) = unused.remove(id) else {
            return Err(format!("record {id} occurs more often than it was written"));
        };
        if append.returned < latest_call {
            return Err(format!("record {id} follows one that was written later"));
        }
        latest_call = latest_call.max(append.called);
        positions.insert(*id, position);
    }
    for read in &history.reads {
        if !last.ids.starts_with(&read.ids) {
            return Err(format!("{read:?} is not a prefix of {last:?}"));
        }
    }
    for append in &history.appends {
        let found: Vec<usize> = append
            .ids
            .iter()
            .filter_map(|id| positions.get(id).copied())
            .collect();
        if append.returned == Ns::MAX {
            continue;
        }
        if !found.is_sorted() {
            return Err(format!("the records of {append:?} are out of order"));
        }
        for read in &history.reads {
            let seen = found.iter().filter(|position| **position < read.ids.len());
            if read.called > append.returned && seen.count() < append.ids.len() {
                return Err(format!("the read at {} lacks {append:?}", read.called));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_records_occur_once_and_in_order() {
        let result = |ids: &[u64]| {
            let appends = [(1, 0, 1), (2, 2, 3), (3, 0, Ns::MAX)];
            let appends = appends.map(|(id, called, returned)| LogAppend {
                ids: vec![id],
                called,
                returned,
            });
            let ids = ids.to_vec();
            check(&LogHistory {
                appends: appends.to_vec(),
                reads: vec![LogRead { ids, called: 4 }],
            })
        };
        assert_eq!(result(&[1, 2]), Ok(()));
        assert_eq!(result(&[1, 2, 3]), Ok(()));
        for wrong in [&[1, 3][..], &[2, 1], &[1, 2, 2], &[3, 1, 2, 3], &[1, 2, 4]] {
            assert!(result(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn torn_record_is_rejected() {
        let bytes = [encode(1), encode(2)].concat();
        assert_eq!(decode(&bytes), Ok(vec![1, 2]));
        assert!(decode(&bytes[..bytes.len() - 1]).is_err());
    }
}
