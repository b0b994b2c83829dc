//! Follower reads of a counter that only increases: they are monotonic on each mount, and include
//! every value that was acknowledged more than the bound before their call.

use crate::world::Ns;

/// The observations of the counter.
#[derive(Default, Debug)]
pub(crate) struct CounterHistory {
    /// Acknowledged increments.
    pub(crate) writes: Vec<CounterWrite>,
    /// The successful reads of each mount, which do not overlap, in order.
    pub(crate) mounts: Vec<Vec<CounterRead>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CounterWrite {
    pub(crate) returned: Ns,
    pub(crate) value: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CounterRead {
    pub(crate) called: Ns,
    pub(crate) value: u64,
}

/// Returns the first violation, if there is one.
pub(crate) fn check(history: &CounterHistory, bound: Ns) -> Result<(), String> {
    for reads in &history.mounts {
        if let Some(pair) = reads.windows(2).find(|pair| pair[1].value < pair[0].value) {
            return Err(format!("a mount returns to an older state: {pair:?}"));
        }
        for read in reads {
            let mut missed = history
                .writes
                .iter()
                .filter(|write| write.value > read.value);
            if let Some(write) = missed.find(|write| write.returned + bound < read.called) {
                return Err(format!(
                    "{read:?} exceeds the staleness bound: it lacks {write:?}"
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks reads, as time and value, with a bound of 10 against a write of 2 at time 100.
    fn check_reads(reads: &[(Ns, u64)]) -> Result<(), String> {
        let reads = reads
            .iter()
            .map(|&(called, value)| CounterRead { called, value });
        let history = CounterHistory {
            writes: vec![CounterWrite {
                returned: 100,
                value: 2,
            }],
            mounts: vec![reads.collect()],
        };
        check(&history, 10)
    }

    #[test]
    fn old_value_is_accepted_only_within_the_bound_and_before_a_newer_one() {
        assert_eq!(check_reads(&[(110, 1), (111, 2)]), Ok(()));
        assert!(check_reads(&[(111, 1)]).is_err());
        assert!(check_reads(&[(101, 2), (102, 1)]).is_err());
    }
}
