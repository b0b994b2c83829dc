//! Checks whether a history of operations is linearizable, that is, whether a single order of the
//! operations explains all outcomes.
//!
//! An operation that failed without a definite outcome is unknown, not absent: it may take effect
//! at any time after the call, or never.
//!
//! The search is the algorithm of Wing and Gong ("Testing and verifying concurrent objects", 1993)
//! with the cache of Lowe ("Testing for linearizability", 2017): a depth-first search over the
//! possible next operations that remembers the states it has tried. Each object is checked
//! separately, because a history is linearizable if and only if the history of each object is.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fmt,
};

use serde::{Deserialize, Serialize};

/// Time in nanoseconds of a clock that all clients share.
pub type Ns = u64;

/// An object that operations act on, and whose history can be checked separately.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Object {
    /// Content of a file that keeps its name.
    Register(u32),
    /// The names of one directory.
    Directory(u32),
}

/// An operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Call {
    /// Sets the value of a register.
    Write {
        /// The value.
        value: u64,
    },
    /// Reads the value of a register.
    Read,
    /// Puts a complete file under a name and replaces the file that had the name.
    Put {
        /// The name.
        name: u8,
        /// The file.
        ino: u64,
    },
    /// Puts a complete file under a name if the name is free.
    Link {
        /// The name.
        name: u8,
        /// The file.
        ino: u64,
    },
    /// Creates an empty file if the name is free.
    Make {
        /// The name.
        name: u8,
    },
    /// Removes a name.
    Unlink {
        /// The name.
        name: u8,
    },
    /// Removes a name, and also succeeds if the name does not exist, as in S3.
    Delete {
        /// The name.
        name: u8,
    },
    /// Renames a file.
    Rename {
        /// The old name.
        from: u8,
        /// The new name.
        to: u8,
        /// Fail if the new name exists.
        no_replace: bool,
        /// Swap the two names.
        exchange: bool,
    },
    /// Looks up the file with a name.
    Lookup {
        /// The name.
        name: u8,
    },
    /// Lists all names.
    List,
}

/// The outcome of an operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// The operation took effect.
    Done,
    /// The value of the register.
    Value(u64),
    /// The new file.
    Made(u64),
    /// The file with this name.
    Found(u64),
    /// All names with their files, sorted.
    Names(Vec<(u8, u64)>),
    /// The name does not exist. Nothing was changed.
    Missing,
    /// The name exists already. Nothing was changed.
    Exists,
    /// The operation may have taken effect, may do so later, or never.
    Unknown,
}

/// An operation with its outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The object that it acts on.
    pub object: Object,
    /// The call.
    pub call: Call,
    /// Time of the call.
    pub called: Ns,
    /// Time of the response.
    pub returned: Ns,
    /// The outcome.
    pub outcome: Outcome,
    /// Name of the client.
    pub client: String,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = |ns: Ns| {
            if ns == Ns::MAX {
                f64::INFINITY
            } else {
                ns as f64 / 1e9
            }
        };
        let from = seconds(self.called);
        let to = seconds(self.returned);
        write!(
            f,
            "{from:>10.4} .. {to:>10.4} {} {:?} -> {:?}",
            self.client, self.call, self.outcome
        )
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    value: u64,
    names: BTreeMap<u8, u64>,
}

impl State {
    /// The state after the operation; `None` if the outcome contradicts the current state.
    fn after(&self, operation: &Operation) -> Option<Self> {
        let unknown = operation.outcome == Outcome::Unknown;
        let has_outcome = |outcome: Outcome| unknown || operation.outcome == outcome;
        let mut next = self.clone();
        match &operation.call {
            Call::Write { value } => {
                next.value = *value;
                has_outcome(Outcome::Done).then_some(next)
            }
            Call::Read => has_outcome(Outcome::Value(self.value)).then_some(next),
            Call::Put { name, ino } => {
                next.names.insert(*name, *ino);
                has_outcome(Outcome::Done).then_some(next)
            }
            Call::Link { name, ino } => {
                let taken = next.names.contains_key(name);
                next.names.entry(*name).or_insert(*ino);
                has_outcome(if taken {
                    Outcome::Exists
                } else {
                    Outcome::Done
                })
                .then_some(next)
            }
            Call::Make { name } => match (self.names.get(name), &operation.outcome) {
                (Some(_), Outcome::Exists) => Some(next),
                (None, Outcome::Made(ino)) => {
                    next.names.insert(*name, *ino);
                    Some(next)
                }
                // The number of the created file is unknown, so a unique placeholder represents it.
                (None, Outcome::Unknown) => {
                    next.names.insert(*name, u64::MAX - operation.called);
                    Some(next)
                }
                _ => None,
            },
            Call::Unlink { name } => {
                let found = next.names.remove(name).is_some();
                has_outcome(if found {
                    Outcome::Done
                } else {
                    Outcome::Missing
                })
                .then_some(next)
            }
            Call::Delete { name } => {
                next.names.remove(name);
                has_outcome(Outcome::Done).then_some(next)
            }
            Call::Rename {
                from,
                to,
                no_replace,
                exchange,
            } => {
                let source = self.names.get(from).copied();
                let target = self.names.get(to).copied();
                let expected = match (source, target) {
                    (None, Some(_)) if *no_replace => {
                        return (unknown
                            || matches!(operation.outcome, Outcome::Missing | Outcome::Exists))
                        .then_some(next);
                    }
                    (None, _) => Outcome::Missing,
                    (Some(_), None) if *exchange => Outcome::Missing,
                    (Some(_), Some(_)) if *no_replace => Outcome::Exists,
                    (Some(source), Some(target)) if *exchange => {
                        next.names.insert(*from, target);
                        next.names.insert(*to, source);
                        Outcome::Done
                    }
                    (Some(source), _) => {
                        next.names.remove(from);
                        next.names.insert(*to, source);
                        Outcome::Done
                    }
                };
                has_outcome(expected).then_some(next)
            }
            Call::Lookup { name } => match (self.names.get(name), &operation.outcome) {
                (Some(ino), Outcome::Found(found)) => inodes_match(*ino, *found).then_some(next),
                (None, Outcome::Missing) => Some(next),
                _ => None,
            },
            Call::List => match &operation.outcome {
                Outcome::Names(names) => {
                    let fits = names.len() == self.names.len()
                        && names
                            .iter()
                            .zip(&self.names)
                            .all(|((a, found), (b, ino))| a == b && inodes_match(*ino, *found));
                    fits.then_some(next)
                }
                _ => None,
            },
        }
    }
}

/// Whether two inode numbers can refer to the same file. A placeholder for an unknown number
/// matches every file.
fn inodes_match(ino: u64, found: u64) -> bool {
    ino == found || ino > u64::MAX / 2
}

/// Result of a check.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// An order of the operations explains all outcomes.
    Linearizable,
    /// No order explains all outcomes. Describes the operations that cannot follow the longest
    /// explainable prefix.
    Violated(String),
    /// The search was aborted.
    TooLong,
}

/// Number of states after which the search is aborted.
const VISITED_STATES_MAX: usize = 300_000;

/// Searches for an order of the operations on one object that explains every outcome. A register
/// initially has the value 0, a directory is initially empty.
#[must_use]
pub fn check(mut operations: Vec<Operation>) -> Verdict {
    operations.retain(|o| {
        o.outcome != Outcome::Unknown
            || !matches!(o.call, Call::Read | Call::Lookup { .. } | Call::List)
    });
    for operation in operations
        .iter_mut()
        .filter(|o| o.outcome == Outcome::Unknown)
    {
        operation.returned = Ns::MAX;
    }
    operations.sort_by_key(|operation| (operation.called, operation.returned));
    let definite = operations
        .iter()
        .filter(|operation| operation.returned != Ns::MAX)
        .count();
    let mut search = Search {
        operations: &operations,
        visited: HashSet::new(),
        longest_prefix: 0,
        failure_description: String::new(),
    };
    let done = vec![0_u64; operations.len().div_ceil(64)];
    match search.explain(done, 0, &State::default(), definite) {
        Some(true) => Verdict::Linearizable,
        Some(false) => Verdict::Violated(search.failure_description),
        None => Verdict::TooLong,
    }
}

struct Search<'a> {
    operations: &'a [Operation],
    visited: HashSet<(Vec<u64>, State)>,
    longest_prefix: usize,
    failure_description: String,
}

fn is_set(bits: &[u64], at: usize) -> bool {
    bits[at / 64] >> (at % 64) & 1 == 1
}

impl Search<'_> {
    fn explain(
        &mut self,
        done: Vec<u64>,
        first: usize,
        state: &State,
        remaining: usize,
    ) -> Option<bool> {
        // An explicit stack instead of recursion, because histories are longer than the stack of a
        // thread allows.
        let mut stack = vec![(done, first, state.clone(), remaining)];
        while let Some((done, mut first, state, remaining)) = stack.pop() {
            if remaining == 0 {
                return Some(true);
            }
            if self.visited.len() > VISITED_STATES_MAX {
                return None;
            }
            if !self.visited.insert((done.clone(), state.clone())) {
                continue;
            }
            while first < self.operations.len() && is_set(&done, first) {
                first += 1;
            }
            self.push_next(&mut stack, &done, first, &state, remaining);
        }
        Some(false)
    }

    fn push_next(
        &mut self,
        stack: &mut Vec<(Vec<u64>, usize, State, usize)>,
        done: &[u64],
        first: usize,
        state: &State,
        remaining: usize,
    ) {
        let open = || (first..self.operations.len()).filter(|at| !is_set(done, *at));
        let mut deadline = Ns::MAX;
        let mut candidates = Vec::new();
        for at in open() {
            let operation = &self.operations[at];
            if operation.called > deadline {
                break;
            }
            deadline = deadline.min(operation.returned);
            candidates.push(at);
        }
        candidates.retain(|at| self.operations[*at].called <= deadline);
        // The stack reverses the order: the operation that returned first is tried first, unknown
        // ones last.
        candidates.sort_by_key(|at| std::cmp::Reverse(self.operations[*at].returned));
        let explained = self.operations.len() - remaining;
        let mut any = false;
        for at in &candidates {
            let operation = &self.operations[*at];
            let Some(next) = state.after(operation) else {
                continue;
            };
            let is_definite = operation.returned != Ns::MAX;
            any |= is_definite;
            let mut done = done.to_vec();
            done[at / 64] |= 1 << (at % 64);
            stack.push((done, first, next, remaining - usize::from(is_definite)));
        }
        if !any && explained >= self.longest_prefix {
            self.longest_prefix = explained;
            let lines: Vec<_> = candidates
                .iter()
                .map(|at| self.operations[*at].to_string())
                .collect();
            self.failure_description = format!(
                "in state {state:?} none of these can be next:\n  {}",
                lines.join("\n  ")
            );
        }
    }
}

/// As [`check`], but first omits the mutations that have an unknown outcome and whose value was
/// never observed. An order without these mutations is also valid, and is found much faster.
#[must_use]
pub fn decide(operations: Vec<Operation>) -> Verdict {
    let seen: BTreeSet<u64> = operations
        .iter()
        .filter_map(|operation| match operation.outcome {
            Outcome::Found(value) | Outcome::Value(value) => Some(value),
            _ => None,
        })
        .collect();
    let is_seen = |operation: &&Operation| match operation.call {
        Call::Put { ino: value, .. } | Call::Link { ino: value, .. } | Call::Write { value } => {
            operation.outcome != Outcome::Unknown || seen.contains(&value)
        }
        _ => true,
    };
    let observed_operations: Vec<Operation> = operations.iter().filter(is_seen).cloned().collect();
    if observed_operations.len() < operations.len()
        && check(observed_operations) == Verdict::Linearizable
    {
        return Verdict::Linearizable;
    }
    check(operations)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(called: Ns, returned: Ns, call: Call, outcome: Outcome) -> Operation {
        Operation {
            object: Object::Register(0),
            call,
            called,
            returned,
            outcome,
            client: "c".into(),
        }
    }

    #[test]
    fn register_histories_are_checked() {
        let write = |from, to, value, outcome| operation(from, to, Call::Write { value }, outcome);
        let read = |from, to, value| operation(from, to, Call::Read, Outcome::Value(value));
        let good = vec![
            write(0, 10, 1, Outcome::Done),
            read(5, 6, 0),
            read(7, 8, 1),
            read(11, 12, 1),
        ];
        assert_eq!(check(good), Verdict::Linearizable);
        let stale = vec![write(0, 10, 1, Outcome::Done), read(11, 12, 0)];
        assert!(matches!(check(stale), Verdict::Violated(_)));
        let back = vec![write(0, 10, 1, Outcome::Done), read(2, 3, 1), read(4, 5, 0)];
        assert!(matches!(check(back), Verdict::Violated(_)));
        let late = vec![
            write(0, 1, 1, Outcome::Unknown),
            write(2, 3, 2, Outcome::Done),
            read(4, 5, 2),
            read(6, 7, 1),
        ];
        assert_eq!(
            check(late),
            Verdict::Linearizable,
            "an operation with an unknown outcome may take effect late"
        );
    }

    #[test]
    fn only_one_concurrent_link_succeeds() {
        let link = |called, returned, ino, outcome| {
            operation(called, returned, Call::Link { name: 1, ino }, outcome)
        };
        let lookup = |at, ino| operation(at, at + 1, Call::Lookup { name: 1 }, Outcome::Found(ino));
        let one = vec![
            link(0, 10, 7, Outcome::Done),
            link(0, 10, 8, Outcome::Exists),
            lookup(11, 7),
        ];
        assert_eq!(check(one.clone()), Verdict::Linearizable);
        let both = vec![link(0, 10, 7, Outcome::Done), link(0, 10, 8, Outcome::Done)];
        assert!(matches!(check(both), Verdict::Violated(_)));
        let loser = [one, vec![lookup(13, 8)]].concat();
        assert!(matches!(check(loser), Verdict::Violated(_)));
        let open = vec![
            link(0, 1, 7, Outcome::Unknown),
            link(2, 3, 8, Outcome::Exists),
            lookup(4, 7),
        ];
        assert_eq!(
            check(open),
            Verdict::Linearizable,
            "an operation with an unknown outcome may have taken effect"
        );
    }

    #[test]
    fn directory_histories_are_checked() {
        let put = |at, name, ino| operation(at, at + 1, Call::Put { name, ino }, Outcome::Done);
        let rename = |at, from, to, outcome| {
            operation(
                at,
                at + 1,
                Call::Rename {
                    from,
                    to,
                    no_replace: false,
                    exchange: false,
                },
                outcome,
            )
        };
        let lookup = |at, name, outcome| operation(at, at + 1, Call::Lookup { name }, outcome);
        let good = vec![
            put(0, 1, 7),
            rename(2, 1, 2, Outcome::Done),
            lookup(4, 1, Outcome::Missing),
            lookup(6, 2, Outcome::Found(7)),
        ];
        assert_eq!(check(good.clone()), Verdict::Linearizable);
        let twice = [good, vec![rename(8, 2, 3, Outcome::Missing)]].concat();
        assert!(matches!(check(twice), Verdict::Violated(_)));
    }
}
