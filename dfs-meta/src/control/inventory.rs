//! Full inventories of storage nodes, taken in pages and compared with the record. Pure.
//!
//! The inventory shows what is there; the record shows what should be there. The danger is a page that is older than
//! the record it is compared with: a chunk that was stored after the node listed its disk would look lost. So each
//! request has its own number, and the recorded chunks of its range are noted when the request is *made*. Only these
//! can be found missing, because they were durable before the node began to list.
//!
//! A node that has lost a disk is first asked for names only. This finds the lost copies within minutes, while a full
//! inventory reads the footer of every chunk, which may take many hours. The first inventory of each node begins in the
//! same way: an earlier leader may have heard of a loss, and ended before it had found all copies concerned.
//!
//! ```text
//!   leader: note record of (after, ...]  ── request(after, run) ──►  node: list the disk
//!   leader: noted, but not on the page, and still recorded => lost   ◄── page(run) ──┘
//! ```

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, ErrorCode, FileId, NodeId};
use dfs_proto::status::RpcError;

/// How many more chunks a page of names has. It is a few hundred KiB then.
const NAMES_FACTOR: u32 = 8;

/// Shortest average time between two requests for pages of inventories, from all nodes together. At this rate they take
/// a fraction of the leader's time. Four nodes are not slowed down by it, because each sends at most one page in 20 ms.
const PAGE_INTERVAL: Duration = Duration::from_millis(5);

/// The same for pages of names, which are longer. One node alone is not slowed down by it.
const NAMES_INTERVAL: Duration = Duration::from_millis(20);

/// How many pages may be requested at once after a pause. Of names, a quarter of that.
const PAGES_AT_ONCE: u32 = 20;

/// A request for one page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// List chunks after this one; `None` starts at the beginning.
    pub after: Option<ChunkId>,
    /// Most entries of the page.
    pub limit: u32,
    /// Number of the request, which the page repeats.
    pub run: u64,
    /// Whether only the ids of the chunks matter.
    pub names_only: bool,
}

/// A chunk on a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// The chunk.
    pub chunk: ChunkId,
    /// The version in its footer.
    pub file: FileId,
    /// Its length in bytes.
    pub length: u32,
}

/// A page as a node sent it.
#[derive(Clone, Debug)]
pub struct Page {
    /// Number of the request that it answers.
    pub run: u64,
    /// Chunks in ascending order.
    pub chunks: Vec<Held>,
    /// Whether there are no more chunks after this page.
    pub last: bool,
}

/// Result of comparing a page with the record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Chunks that were recorded when the page was requested, but are not on it.
    pub missing: Vec<ChunkId>,
    /// Chunks on the page.
    pub present: Vec<Held>,
    /// Last chunk up to which the page was compared; `None` if the inventory is complete.
    pub end: Option<ChunkId>,
}

/// What an inventory is taken for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Aim {
    /// To find copies that are gone. Only names are listed.
    Losses,
    /// To compare everything.
    All,
}

#[derive(Debug, Default)]
struct Run {
    after: Option<ChunkId>,
    outstanding: Option<Outstanding>,
    /// When the next inventory is due, if that is earlier than usual.
    again_at: Option<Instant>,
}

#[derive(Debug)]
struct Outstanding {
    run: u64,
    expected: BTreeSet<ChunkId>,
    /// Whether the record has more chunks after `expected`.
    truncated: bool,
}

/// Inventories that are due or under way.
#[derive(Debug, Default)]
pub struct Inventories {
    counter: u64,
    /// Full inventories that have not begun.
    due: HashMap<NodeId, Instant>,
    /// A search for losses interrupts the full inventory of the same node, which then continues where it was.
    runs: HashMap<(NodeId, Aim), Run>,
    /// Nodes that have lost a disk, until the first search for losses after that is complete.
    uncounted: HashSet<NodeId>,
    /// Nodes with a complete inventory since they registered.
    taken: HashSet<NodeId>,
    /// When the next page would be requested if all requests had been as far apart as their average.
    next_page: Option<Instant>,
}

impl Inventories {
    /// The first request gets the number after `last`, so that two leaders never use the same numbers.
    #[must_use]
    pub fn new(last: u64) -> Self {
        Self {
            counter: last,
            ..Self::default()
        }
    }

    /// Schedules a full inventory of `node` at `at`, from the start.
    pub fn restart(&mut self, node: NodeId, at: Instant) {
        self.runs.remove(&(node, Aim::All));
        self.due.insert(node, at);
    }

    /// Schedules another full inventory of `node`: now, or once the one under way is complete. That one might never end
    /// if it were restarted again and again.
    pub fn repeat(&mut self, node: NodeId, now: Instant) {
        match self.runs.get_mut(&(node, Aim::All)) {
            Some(run) => run.again_at = Some(now),
            None => drop(self.due.insert(node, now)),
        }
    }

    /// Searches for copies that `node` has lost, from the start.
    pub fn search(&mut self, node: NodeId) {
        self.runs.insert((node, Aim::Losses), Run::default());
        // The page that the node is preparing may list copies that it deletes before it is asked for that page again.
        if let Some(full) = self.runs.get_mut(&(node, Aim::All)) {
            full.outstanding = None;
        }
    }

    /// Searches for copies that `node` has lost with a disk.
    pub fn lost_disk(&mut self, node: NodeId) {
        self.uncounted.insert(node);
        self.search(node);
    }

    /// Whether `node` has lost a disk, and the record may still list chunks that were on it.
    #[must_use]
    pub fn counts_losses(&self, node: NodeId) -> bool {
        self.uncounted.contains(&node)
    }

    /// Whether a search for copies that `node` has lost is under way.
    #[must_use]
    pub fn is_searching(&self, node: NodeId) -> bool {
        self.runs.contains_key(&(node, Aim::Losses))
    }

    /// Schedules an inventory at once, because `node` has registered and its chunks are unknown.
    pub fn registered(&mut self, node: NodeId, now: Instant) {
        self.taken.remove(&node);
        self.restart(node, now);
    }

    /// Whether this leader knows all chunks of `node`. If not, it asks for them soon.
    pub fn is_known(&mut self, node: NodeId, now: Instant) -> bool {
        let is_known = self.taken.contains(&node);
        if !is_known {
            self.hasten(node, now);
        }
        is_known
    }

    /// Brings the next inventory of `node` forward to `now`. Does nothing while one is under way.
    pub fn hasten(&mut self, node: NodeId, now: Instant) {
        if let Some(due) = self.due.get_mut(&node) {
            *due = now.min(*due);
        }
    }

    /// Schedules an inventory at `at`, unless one is scheduled or under way already.
    pub fn want(&mut self, node: NodeId, at: Instant) {
        if !self.is_under_way(node) {
            self.due.entry(node).or_insert(at);
        }
    }

    /// The page to request from `node` now, if any. `limit` is the length of a page with footers. `recorded` returns
    /// the chunks that the record has for the node after a given one, in order, at most the given number. An unanswered
    /// request is repeated unchanged, because the node may still be preparing the page.
    ///
    /// If many nodes send pages, some get no request now and ask again with their next regular heartbeat. The search
    /// after the loss of a disk does not wait.
    pub fn request(
        &mut self,
        node: NodeId,
        now: Instant,
        limit: u32,
        recorded: impl FnOnce(Option<ChunkId>, usize) -> Vec<ChunkId>,
    ) -> Option<Request> {
        let is_due = !self.is_searching(node) && self.due.get(&node).is_some_and(|at| *at <= now);
        let names_only = self.is_searching(node) || is_due && !self.taken.contains(&node);
        let (aim, limit, interval) = if names_only {
            (
                Aim::Losses,
                limit.saturating_mul(NAMES_FACTOR),
                NAMES_INTERVAL,
            )
        } else {
            (Aim::All, limit, PAGE_INTERVAL)
        };
        let is_new = is_due || self.runs.get(&(node, aim))?.outstanding.is_none();
        if is_new && !self.counts_losses(node) && !self.may_request(now, interval) {
            return None;
        }
        if is_due {
            self.due.remove(&node);
            self.runs.insert((node, Aim::All), Run::default());
            self.runs.insert((node, aim), Run::default());
        }
        let run = self.runs.get_mut(&(node, aim))?;
        let after = run.after;
        let outstanding = run.outstanding.get_or_insert_with(|| {
            self.counter += 1;
            let recorded = recorded(after, limit as usize);
            let truncated = recorded.len() >= limit as usize;
            Outstanding {
                run: self.counter,
                expected: recorded.into_iter().collect(),
                truncated,
            }
        });
        Some(Request {
            after,
            limit,
            run: outstanding.run,
            names_only,
        })
    }

    /// Whether another page may be requested now, after which no other is for `interval` on average. The rate is limited
    /// and not the number of inventories, so that slow nodes do not keep the others waiting.
    fn may_request(&mut self, now: Instant, interval: Duration) -> bool {
        let next = self.next_page.map_or(now, |next| next.max(now));
        let may = next < now + PAGE_INTERVAL * PAGES_AT_ONCE;
        if may {
            self.next_page = Some(next + interval);
        }
        may
    }

    /// What the request with this number is for; `None` if no page is expected for it.
    fn aim(&self, node: NodeId, number: u64) -> Option<Aim> {
        let is_asked = |aim: &Aim| {
            let asked = self
                .runs
                .get(&(node, *aim))
                .and_then(|run| run.outstanding.as_ref());
            asked.is_some_and(|asked| asked.run == number)
        };
        [Aim::Losses, Aim::All].into_iter().find(is_asked)
    }

    /// Compares a page with what was recorded when it was requested. Returns `None` for a page that nothing waits for,
    /// because a newer request has replaced its own. The page is requested again until [`Inventories::taken`] confirms
    /// that the findings are recorded, because recording them may be cancelled half way.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidArgument`] if the page is out of order, or empty without being the last. The inventory then
    /// starts over with the next request.
    pub fn page(
        &mut self,
        node: NodeId,
        page: Page,
        again_at: Instant,
    ) -> Result<Option<Findings>, RpcError> {
        let Some(aim) = self.aim(node, page.run) else {
            return Ok(None);
        };
        let Some(run) = self.runs.get(&(node, aim)) else {
            return Ok(None);
        };
        let Some(asked) = run.outstanding.as_ref() else {
            return Ok(None);
        };
        let mut expected = asked.expected.clone();
        let truncated = asked.truncated;
        let after = run.after;
        if !is_ordered(&page, after) {
            match aim {
                Aim::Losses => self.search(node),
                Aim::All => self.restart(node, again_at),
            }
            return Err(RpcError::new(
                ErrorCode::InvalidArgument,
                format!("node {node} sent a malformed inventory page"),
            ));
        }
        let page_end = if page.last {
            None
        } else {
            page.chunks.last().map(|held| held.chunk)
        };
        let record_end = if truncated {
            expected.last().copied()
        } else {
            None
        };
        let end = match (page_end, record_end) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
        let within = |chunk: &ChunkId| end.is_none_or(|end| *chunk <= end);
        let present: Vec<_> = page
            .chunks
            .into_iter()
            .filter(|held| within(&held.chunk))
            .collect();
        for held in &present {
            expected.remove(&held.chunk);
        }
        let missing = expected.into_iter().filter(within).collect();
        // Without their footers, copies that are not recorded cannot be judged. The full inventory does that.
        let present = if aim == Aim::All { present } else { vec![] };
        Ok(Some(Findings {
            missing,
            present,
            end,
        }))
    }

    /// The findings of the page with this number are recorded up to `end`. The inventory continues from there, or is
    /// complete.
    pub fn taken(&mut self, node: NodeId, run: u64, end: Option<ChunkId>, again_at: Instant) {
        let Some(aim) = self.aim(node, run) else {
            return;
        };
        let Some(of) = self.runs.get_mut(&(node, aim)) else {
            return;
        };
        match (end, aim) {
            (Some(end), _) => (of.after, of.outstanding) = (Some(end), None),
            (None, Aim::Losses) => {
                self.runs.remove(&(node, aim));
                self.uncounted.remove(&node);
            }
            (None, Aim::All) => {
                let again_at = of.again_at.unwrap_or(again_at);
                self.taken.insert(node);
                self.restart(node, again_at);
            }
        }
    }

    /// Whether a full inventory of `node` is under way.
    #[must_use]
    pub fn is_under_way(&self, node: NodeId) -> bool {
        self.runs.contains_key(&(node, Aim::All))
    }

    /// Forgets nodes that are no longer registered.
    pub fn retain(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.runs.retain(|(node, _), _| keep(*node));
        self.uncounted.retain(|node| keep(*node));
        self.due.retain(|node, _| keep(*node));
        self.taken.retain(|node| keep(*node));
    }
}

/// When the first inventory of a node under a new leader is due: after `delay` to twice `delay`, so that not all nodes
/// list their disks at once.
#[must_use]
pub fn first_due(since: Instant, delay: Duration, node: NodeId) -> Instant {
    since + delay + delay.mul_f64(f64::from(node.0 % 16) / 16.0)
}

fn is_ordered(page: &Page, after: Option<ChunkId>) -> bool {
    let ascending = page
        .chunks
        .windows(2)
        .all(|pair| pair[0].chunk < pair[1].chunk);
    let behind = page
        .chunks
        .first()
        .is_none_or(|first| after.is_none_or(|after| first.chunk > after));
    ascending && behind && (page.last || !page.chunks.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NODE: NodeId = NodeId(1);

    fn chunk(n: u8) -> ChunkId {
        ChunkId([n; 32])
    }

    fn held(chunk: ChunkId) -> Held {
        Held {
            chunk,
            file: FileId([9; 16]),
            length: 1,
        }
    }

    /// The state after a first inventory of the node.
    fn with_taken(last: u64) -> Inventories {
        Inventories {
            taken: HashSet::from([NODE]),
            ..Inventories::new(last)
        }
    }

    fn behind(set: &BTreeSet<u8>, after: Option<ChunkId>, limit: usize) -> Vec<ChunkId> {
        set.iter()
            .map(|n| chunk(*n))
            .filter(|c| after.is_none_or(|after| *c > after))
            .take(limit)
            .collect()
    }

    proptest! {
            #[test]
            fn pages_find_exactly_the_differences(
                disk in proptest::collection::btree_set(any::<u8>(), 0..60),
                record in proptest::collection::btree_set(any::<u8>(), 0..60),
                limit in 1..20u32,
                late in proptest::collection::btree_set(any::<u8>(), 0..20),
            ) {
                let now = Instant::now();
                let mut disk = disk;
                let mut record = record;
                let disk_before = disk.clone();
    let record_before = record.clone();
                let mut inventories = with_taken(7 << 32);
                inventories.want(NODE, now);
                let mut missing = BTreeSet::new();
    let mut present = BTreeSet::new();
                let mut late = late.into_iter();
                for round in 0.. {
                    prop_assert!(round < 200, "ends");
                    let now = now + PAGE_INTERVAL * round;
                    let ask = |inventories: &mut Inventories| {
                        inventories.request(NODE, now, limit, |after, limit| behind(&record, after, limit))
                    };
                    let Some(request) = ask(&mut inventories) else { break };
                    let again = ask(&mut inventories);
                    prop_assert_eq!(again.as_ref(), Some(&request), "repeated until it is answered");
                    let listed = behind(&disk, request.after, limit as usize);
                    let last = listed.len() < limit as usize;
                    // Stored and recorded after the node has listed its disk.
                    if let Some(n) = late.next() {
                        disk.insert(n);
                        record.insert(n);
                    }
                    let chunks = listed.into_iter().map(held).collect();
                    let page = Page { run: request.run, chunks, last };
                    let stale = Page { run: request.run - 1, chunks: vec![], last: true };
                    prop_assert_eq!(inventories.page(NODE, stale, now), Ok(None));
                    let later = now + Duration::from_secs(1);
                    let number = page.run;
                    let findings = inventories.page(NODE, page.clone(), later).expect("well formed").expect("expected");
                    // Recording the findings was cancelled, so the node sends the page again.
                    let unanswered = inventories.request(NODE, now, limit, |_, _| vec![]);
                    prop_assert_eq!(unanswered.as_ref(), Some(&request));
                    prop_assert_eq!(inventories.page(NODE, page, later), Ok(Some(findings.clone())));
                    inventories.taken(NODE, number, findings.end, later);
                    missing.extend(findings.missing.iter().map(|c| c.0[0]));
                    present.extend(findings.present.iter().map(|held| held.chunk.0[0]));
                    if findings.end.is_none() {
                        break;
                    }
                }
                for n in &missing {
                    prop_assert!(record_before.contains(n) && !disk_before.contains(n), "{n} is not lost");
                }
                for n in record_before.difference(&disk) {
                    prop_assert!(missing.contains(n), "{n} was lost");
                }
                for n in &disk_before {
                    prop_assert!(present.contains(n), "{n} was there");
                }
            }
        }

    fn asked(inventories: &mut Inventories, now: Instant, recorded: &[ChunkId]) -> Option<Request> {
        inventories.request(NODE, now, 10, |_, _| recorded.to_vec())
    }

    #[test]
    fn malformed_pages_are_refused() {
        let now = Instant::now();
        let h = |n| held(chunk(n));
        for (chunks, last) in [
            (vec![h(2), h(1)], true),
            (vec![], false),
            (vec![h(7)], false),
        ] {
            let mut inventories = with_taken(0);
            inventories.want(NODE, now);
            let run = asked(&mut inventories, now, &[]).expect("due").run;
            let first = Page {
                run,
                chunks: vec![h(7)],
                last: false,
            };
            let findings = inventories
                .page(NODE, first, now)
                .expect("well formed")
                .expect("expected");
            assert_eq!(findings.end, Some(chunk(7)));
            inventories.taken(NODE, run, findings.end, now);
            let run = asked(&mut inventories, now, &[]).expect("under way").run;
            assert!(
                inventories
                    .page(NODE, Page { run, chunks, last }, now)
                    .is_err()
            );
            assert_eq!(
                asked(&mut inventories, now, &[])
                    .expect("starts over")
                    .after,
                None
            );
        }
    }

    #[test]
    fn a_hastened_inventory_begins_at_once_but_only_once() {
        let now = Instant::now();
        let mut inventories = with_taken(0);
        inventories.want(NODE, now + Duration::from_secs(3600));
        assert_eq!(asked(&mut inventories, now, &[]), None);
        inventories.hasten(NODE, now);
        let request = asked(&mut inventories, now, &[]).expect("due");
        inventories.hasten(NODE, now);
        assert_eq!(
            asked(&mut inventories, now, &[]),
            Some(request),
            "the one under way goes on"
        );
    }

    #[test]
    fn a_restart_forgets_the_run_under_way() {
        let now = Instant::now();
        let mut inventories = with_taken(0);
        inventories.want(NODE, now);
        let run = asked(&mut inventories, now, &[chunk(1)]).expect("due").run;
        inventories.restart(NODE, now);
        let page = Page {
            run,
            chunks: vec![],
            last: true,
        };
        assert_eq!(inventories.page(NODE, page, now), Ok(None));
        assert!(asked(&mut inventories, now, &[]).is_some_and(|request| request.after.is_none()));
    }

    #[test]
    fn a_search_for_losses_interrupts_the_full_inventory_which_goes_on_after_it() {
        let now = Instant::now();
        let mut inventories = with_taken(0);
        inventories.want(NODE, now);
        let first = asked(&mut inventories, now, &[chunk(1)]).expect("due").run;
        inventories.taken(NODE, first, Some(chunk(1)), now);
        let full = asked(&mut inventories, now, &[chunk(2)]).expect("under way");
        inventories.lost_disk(NODE);
        assert!(inventories.counts_losses(NODE));
        let search = asked(&mut inventories, now, &[chunk(1), chunk(2)]).expect("at once");
        assert_eq!(
            (search.after, search.names_only, search.limit),
            (None, true, 80)
        );
        let page = Page {
            run: search.run,
            chunks: vec![held(chunk(1)), held(chunk(3))],
            last: true,
        };
        let found = inventories
            .page(NODE, page, now)
            .expect("well formed")
            .expect("expected");
        assert_eq!(
            found,
            Findings {
                missing: vec![chunk(2)],
                present: vec![],
                end: None
            }
        );
        inventories.taken(NODE, search.run, None, now);
        assert!(!inventories.counts_losses(NODE));
        let next = asked(&mut inventories, now, &[]).expect("under way");
        assert_eq!(
            (next.after, next.names_only),
            (full.after, false),
            "not from the start"
        );
        assert_ne!(
            next.run, full.run,
            "an answer to the interrupted request is out of date"
        );
    }

    #[test]
    fn the_first_inventory_of_a_node_finds_losses_by_name_before_it_compares_everything() {
        let (now, later) = (Instant::now(), Instant::now() + Duration::from_secs(3600));
        let mut inventories = Inventories::new(0);
        inventories.want(NODE, now);
        let search = asked(&mut inventories, now, &[chunk(1), chunk(2)]).expect("due");
        assert!(
            search.names_only && inventories.is_under_way(NODE) && !inventories.counts_losses(NODE)
        );
        let page = Page {
            run: search.run,
            chunks: vec![held(chunk(2))],
            last: true,
        };
        let found = inventories
            .page(NODE, page, later)
            .expect("well formed")
            .expect("expected");
        assert_eq!(found.missing, [chunk(1)]);
        inventories.taken(NODE, search.run, None, later);
        let full = asked(&mut inventories, now, &[chunk(2)]).expect("it follows at once");
        assert_eq!((full.after, full.names_only), (None, false));
        inventories.taken(NODE, full.run, None, later);
        assert!(
            asked(&mut inventories, later, &[]).is_some_and(|next| !next.names_only),
            "only the first one"
        );
    }

    #[test]
    fn another_inventory_that_is_wanted_waits_for_the_one_under_way() {
        let (now, later) = (Instant::now(), Instant::now() + Duration::from_secs(3600));
        let mut inventories = with_taken(0);
        inventories.want(NODE, now);
        let first = asked(&mut inventories, now, &[]).expect("due");
        inventories.repeat(NODE, now);
        assert_eq!(
            asked(&mut inventories, now, &[]),
            Some(first.clone()),
            "it goes on"
        );
        inventories.taken(NODE, first.run, None, later);
        let second = asked(&mut inventories, now, &[]).expect("due at once");
        inventories.taken(NODE, second.run, None, later);
        assert_eq!(asked(&mut inventories, now, &[]), None, "once");
    }

    /// Lets `nodes` ask every 20 ms for a second for pages with footers. One that gets no request stays away for the rest of it, as it would
    /// until its next regular heartbeat. Returns how many pages each node sent.
    fn pages_in_a_second(nodes: u32, is_stuck: impl Fn(u32) -> bool) -> Vec<u32> {
        let start = Instant::now();
        let mut inventories = Inventories {
            taken: (0..nodes).map(NodeId).collect(),
            ..Inventories::new(0)
        };
        (0..nodes).for_each(|node| inventories.want(NodeId(node), start));
        let mut pages = vec![0; nodes as usize];
        let mut away = HashSet::new();
        for now in (0..50).map(|n| start + Duration::from_millis(20) * n) {
            for node in 0..nodes {
                if away.contains(&node) {
                    continue;
                }
                match inventories.request(NodeId(node), now, 10, |_, _| vec![]) {
                    Some(_) if is_stuck(node) => {}
                    Some(request) => {
                        pages[node as usize] += 1;
                        inventories.taken(NodeId(node), request.run, Some(chunk(1)), now);
                    }
                    None => drop(away.insert(node)),
                }
            }
        }
        pages
    }

    #[test]
    fn the_pages_of_many_nodes_are_limited_but_few_nodes_are_not_slowed_down() {
        assert_eq!(pages_in_a_second(4, |_| false), [50; 4]);
        let many: u32 = pages_in_a_second(60, |_| false).iter().sum();
        assert!((150..=220).contains(&many), "{many}");
        let beside_stuck_ones = pages_in_a_second(14, |node| node < 10);
        assert_eq!(beside_stuck_ones[10..], [50; 4]);
    }

    #[test]
    fn the_names_of_many_nodes_are_asked_for_one_after_another_but_one_node_is_not_slowed_down() {
        let start = Instant::now();
        let mut inventories = Inventories::new(0);
        (0..60).for_each(|node| inventories.want(NodeId(node), start));
        let mut ask = |node, now| inventories.request(NodeId(node), now, 10, |_, _| vec![]);
        let first: Vec<u32> = (0..60)
            .filter(|node| ask(*node, start).is_some_and(|page| page.names_only))
            .collect();
        assert_eq!(first, [0, 1, 2, 3, 4]);
        assert_eq!(ask(5, start), None);
        assert!(ask(5, start + NAMES_INTERVAL).is_some());

        let mut inventories = Inventories::new(0);
        inventories.want(NODE, start);
        for now in (0..50).map(|n| start + Duration::from_millis(20) * n) {
            let page = asked(&mut inventories, now, &[])
                .filter(|page| page.names_only)
                .expect("at once");
            inventories.taken(NODE, page.run, Some(chunk(1)), now);
        }
    }
}
