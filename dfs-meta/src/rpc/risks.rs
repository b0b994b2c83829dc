//! What the next failure would cost if the nodes that are silent now do not return. Counting this visits every chunk on
//! these nodes. So it is done in the background, once for all requests, and not repeated right away.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dfs_common::{NodeId, node::NodeLiveness};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use crate::fsm::{Risks, State};

/// Figures are reused for this long, or for ten times as long as it took to count them if that is longer.
const FIGURES_TTL_MIN: Duration = Duration::from_millis(200);
/// How long a request waits for new figures. After that it gets the previous ones or, if there are none, figures that
/// include the copies on silent nodes.
const FIGURES_WAIT_MAX: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Counted {
    until: Instant,
    /// The nodes that were silent, and since when.
    silent: Vec<(NodeId, i64)>,
    risks: Risks,
}

/// The latest figures.
#[derive(Debug)]
pub(super) struct Counting {
    last: watch::Sender<Option<Counted>>,
    is_under_way: AtomicBool,
}

impl Counting {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            last: watch::Sender::new(None),
            is_under_way: AtomicBool::new(false),
        })
    }

    /// The figures of `state`, or those that were counted last while the same nodes were silent.
    pub(super) async fn risks(self: &Arc<Self>, state: State) -> Risks {
        let kept = Risks {
            by_node: state.kept_risks(),
            unreadable: 0,
        };
        if !state.has_silent_nodes() {
            return kept;
        }
        let silent = silent_nodes(&state);
        let is_good = |counted: &Option<Counted>| {
            counted
                .as_ref()
                .is_some_and(|counted| Instant::now() < counted.until)
        };
        let mut last = self.last.subscribe();
        if !is_good(&last.borrow()) && !self.is_under_way.swap(true, Ordering::AcqRel) {
            let counting = Arc::clone(self);
            let begun = Instant::now();
            drop(dfs_rpc::sim_hooks::spawn_blocking(move || {
                let risks = state.risks();
                let until = Instant::now() + FIGURES_TTL_MIN.max(begun.elapsed() * 10);
                counting.last.send_replace(Some(Counted {
                    until,
                    silent: silent_nodes(&state),
                    risks,
                }));
                counting.is_under_way.store(false, Ordering::Release);
            }));
        }
        let waited = timeout(FIGURES_WAIT_MAX, last.wait_for(is_good)).await;
        if let Ok(Ok(counted)) = waited {
            return counted
                .as_ref()
                .map_or(kept, |counted| counted.risks.clone());
        }
        let last = self.last.borrow();
        last.as_ref()
            .filter(|counted| counted.silent == silent)
            .map_or(kept, |counted| counted.risks.clone())
    }
}

fn silent_nodes(state: &State) -> Vec<(NodeId, i64)> {
    state
        .nodes()
        .filter(|node| node.health == NodeLiveness::Suspect)
        .map(|node| (node.id, node.since_ns))
        .collect()
}
