//! The failure detector: decides which nodes are alive, suspect or dead. Pure: the clock comes in with each call.
//!
//! ```text
//!            silence > suspect, or accused            silence > dead
//!   alive ────────────────────────────────► suspect ────────────────► dead
//!     ▲                                        │                        │
//!     └────────────────────────────────────────┴────────────────────────┘
//!                               a heartbeat
//! ```
//!
//! A node is *accused* when two other storage nodes could not reach it since its last heartbeat, or when anybody could
//! not and the node has missed a heartbeat. Clients do not count among the two: many of them may be behind the same
//! broken switch, or repeat what one storage node has told them. Nor does a node that cannot reach most of those that
//! send heartbeats: it is more likely to be cut off itself. An accused node becomes suspect, so that reads and
//! placements avoid it at once. Only silence makes a node dead: one cut cable between two nodes must not start the
//! copying of a whole disk. Silence from before this leader began to lead never counts, because it does not know what
//! its predecessor heard.
//!
//! A node that repeatedly fails and returns is *flapping*. Its copies count and are read like any others, because they
//! are just as good. But placements avoid it if there is a choice, for a time that doubles with every return and is
//! reset after a long quiet period. A flapping node that sends heartbeats but cannot be reached by others stays suspect
//! until no one has accused it for a while, instead of changing state with every heartbeat.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use dfs_common::{NodeId, node::Health};

/// Most accusers remembered for one node. Two are enough to make it suspect.
const ACCUSERS_MAX: usize = 8;

/// Returns within [`FLAP_RESET_TIME`] that have no consequences, such as a restart for an update.
const FLAPS_FORGIVEN: u32 = 1;
/// Length of the first hold-down, as a multiple of [`Timing::suspect`]. It doubles with each further return.
const HOLD_FACTOR_FIRST: u32 = 2;
/// Longest hold-down.
const HOLD_MAX: Duration = Duration::from_secs(15 * 60);
/// Earlier returns of a node are forgotten if the last one was longer ago than this.
const FLAP_RESET_TIME: Duration = Duration::from_secs(30 * 60);

/// Times of the detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// How often nodes report.
    pub heartbeat: Duration,
    /// Silence after which a node is suspect.
    pub suspect: Duration,
    /// Silence after which a node is dead.
    pub dead: Duration,
}

/// Who could not reach a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Accuser {
    /// Another storage node.
    Node(NodeId),
    /// Any client.
    Client,
    /// A node that wants to register with the same address, where only one process can listen.
    Successor,
}

#[derive(Debug, Default)]
struct Watch {
    heard: Option<Instant>,
    accusers: BTreeSet<Accuser>,
    /// Which nodes it could not reach itself lately, and when it last told so.
    missed: BTreeMap<NodeId, Instant>,
    /// Whether these were most nodes at its last heartbeat.
    is_cut_off: bool,
    /// When it was last accused. For a while, placements treat it as recently failed, even if it reports again.
    accused: Option<Instant>,
    /// Whether it announced that it stops: it is suspect until it is heard again.
    left: bool,
    /// When it was last expected to return soon. It is not dead before [`Timing::dead`] has passed since then.
    expected: Option<Instant>,
    /// How often it has returned since its last long quiet period.
    returns: u32,
    /// When it last returned.
    returned: Option<Instant>,
    /// Until when placements avoid it.
    held_until: Option<Instant>,
}

/// What the leader has heard from and about storage nodes.
#[derive(Debug)]
pub struct Detector {
    timing: Timing,
    leader_since: Instant,
    nodes: BTreeMap<NodeId, Watch>,
}

impl Detector {
    /// The detector of a leader that has been leading since `leader_since` and has heard nothing yet.
    #[must_use]
    pub fn new(timing: Timing, leader_since: Instant) -> Self {
        Self {
            timing,
            leader_since,
            nodes: BTreeMap::new(),
        }
    }

    /// This process did not listen before `now`: silence counts from here, and no node counts as heard yet.
    pub fn listen_anew(&mut self, now: Instant) {
        self.leader_since = now;
        self.nodes.values_mut().for_each(|watch| watch.heard = None);
    }

    /// A heartbeat or registration of `node` arrived.
    pub fn heard(&mut self, node: NodeId, now: Instant) {
        let watch = self.nodes.entry(node).or_default();
        watch.heard = Some(now);
        watch.accusers.clear();
        watch.left = false;
    }

    /// A heartbeat of `node` names the `peers` that it could not reach since the last one, if any.
    ///
    /// It is cut off if lately it could not reach most of the nodes that send heartbeats, and at least two. Silent
    /// nodes say nothing about it, because nobody reaches them.
    pub fn missed(&mut self, node: NodeId, peers: &[NodeId], now: Instant) {
        let mut missed = std::mem::take(&mut self.nodes.entry(node).or_default().missed);
        missed.retain(|_, at| now.saturating_duration_since(*at) < self.timing.suspect);
        missed.extend(peers.iter().map(|peer| (*peer, now)));
        let beats = |other: &&NodeId| **other != node && self.is_beating(**other, now);
        let count = missed.keys().filter(beats).count();
        let is_cut_off = count > 1 && self.nodes.keys().filter(beats).nth(2 * count - 1).is_none();
        let watch = self.nodes.entry(node).or_default();
        watch.missed = missed;
        watch.is_cut_off = is_cut_off;
        peers
            .iter()
            .for_each(|peer| self.accuse(*peer, Accuser::Node(node), now));
    }

    /// `accuser` could not reach `node`. A node cannot accuse itself.
    pub fn accuse(&mut self, node: NodeId, accuser: Accuser, now: Instant) {
        if accuser == Accuser::Node(node) {
            return;
        }
        let is_credible = !matches!(accuser, Accuser::Node(by) if self.is_cut_off(by));
        let watch = self.nodes.entry(node).or_default();
        if is_credible {
            watch.accused = Some(now);
        }
        if watch.accusers.len() < ACCUSERS_MAX {
            watch.accusers.insert(accuser);
        }
    }

    /// `node` announced that it stops.
    pub fn left(&mut self, node: NodeId) {
        self.nodes.entry(node).or_default().left = true;
    }

    /// `node` is expected to return soon: it announced that it is starting, or an administrator ended its maintenance.
    pub fn expect(&mut self, node: NodeId, now: Instant) {
        self.nodes.entry(node).or_default().expected = Some(now);
    }

    /// `node` was suspect or dead and is alive again. Returns how often it has returned lately if it is now *flapping*,
    /// so that placements avoid it for a while.
    pub fn returned(&mut self, node: NodeId, now: Instant) -> Option<u32> {
        let suspect = self.timing.suspect;
        let watch = self.nodes.entry(node).or_default();
        let rested = watch
            .returned
            .is_some_and(|at| now.saturating_duration_since(at) > FLAP_RESET_TIME);
        watch.returns = if rested {
            1
        } else {
            watch.returns.saturating_add(1)
        };
        watch.returned = Some(now);
        let flaps = watch.returns.checked_sub(FLAPS_FORGIVEN + 1)?;
        let hold = (suspect * HOLD_FACTOR_FIRST)
            .saturating_mul(1 << flaps.min(16))
            .min(HOLD_MAX);
        watch.held_until = Some(now + hold);
        Some(watch.returns)
    }

    /// Whether `node` has returned so often lately that new chunks should go elsewhere if there is a choice.
    #[must_use]
    pub fn is_held_down(&self, node: NodeId, now: Instant) -> bool {
        self.nodes
            .get(&node)
            .and_then(|watch| watch.held_until)
            .is_some_and(|until| now < until)
    }

    /// How long `node` has been silent, as far as this leader can know.
    #[must_use]
    pub fn silence(&self, node: NodeId, now: Instant) -> Duration {
        let heard = self.nodes.get(&node).and_then(|watch| watch.heard);
        now.saturating_duration_since(
            heard.map_or(self.leader_since, |heard| heard.max(self.leader_since)),
        )
    }

    /// Whether this leader has heard from `node` at all.
    #[must_use]
    pub fn was_heard(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|watch| watch.heard.is_some())
    }

    /// Whether the heartbeats of `node` arrive. It may be suspect all the same, if others cannot reach it.
    #[must_use]
    pub fn is_beating(&self, node: NodeId, now: Instant) -> bool {
        let runs = self
            .nodes
            .get(&node)
            .is_some_and(|watch| watch.heard.is_some() && !watch.left);
        runs && !self.has_missed_a_beat(node, now)
    }

    /// Whether `node` was accused recently, within [`Timing::suspect`].
    #[must_use]
    pub fn recently_accused(&self, node: NodeId, now: Instant) -> bool {
        let accused = self.nodes.get(&node).and_then(|watch| watch.accused);
        accused.is_some_and(|at| now.saturating_duration_since(at) < self.timing.suspect)
    }

    /// The health that `node` should have, given the agreed one; `None` if it stays the same. An `excused` node may be
    /// silent: it becomes suspect, but not dead.
    #[must_use]
    pub fn judge(
        &self,
        node: NodeId,
        agreed: Health,
        excused: bool,
        now: Instant,
    ) -> Option<Health> {
        let silence = self.silence(node, now);
        let is_expected = || {
            let expected = self.nodes.get(&node).and_then(|watch| watch.expected);
            expected.is_some_and(|at| now.saturating_duration_since(at) <= self.timing.dead)
        };
        let next = if silence > self.timing.dead && !excused && !is_expected() {
            Health::Dead
        } else if silence > self.timing.suspect
            || self.is_accused(node, now)
            || (agreed == Health::Suspect && self.is_unreachable(node, now))
        {
            // A silent dead node stays dead. A new leader, which starts counting from zero, must not revive it.
            if agreed == Health::Dead {
                Health::Dead
            } else {
                Health::Suspect
            }
        } else if self.was_heard(node) {
            Health::Alive
        } else {
            agreed
        };
        (next != agreed).then_some(next)
    }

    /// Forgets nodes that are no longer registered.
    pub fn retain(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.nodes.retain(|node, _| keep(*node));
    }

    /// Whether a flapping node was accused recently and after its last return. Only for a short time, because it may be
    /// the only node left.
    fn is_unreachable(&self, node: NodeId, now: Instant) -> bool {
        let accused = self
            .nodes
            .get(&node)
            .is_some_and(|watch| watch.accused > watch.returned);
        accused && self.recently_accused(node, now) && self.is_held_down(node, now)
    }

    fn has_missed_a_beat(&self, node: NodeId, now: Instant) -> bool {
        self.silence(node, now) > self.timing.heartbeat + self.timing.heartbeat / 2
    }

    fn is_cut_off(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|watch| watch.is_cut_off)
    }

    fn is_accused(&self, node: NodeId, now: Instant) -> bool {
        let Some(watch) = self.nodes.get(&node) else {
            return false;
        };
        let counts = |accuser: &&Accuser| match accuser {
            Accuser::Node(by) => !self.is_cut_off(*by),
            Accuser::Successor => true,
            Accuser::Client => false,
        };
        watch.left
            || watch.accusers.iter().filter(counts).count() >= 2
            || (self.has_missed_a_beat(node, now) && !watch.accusers.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const N: NodeId = NodeId(1);
    const TIMING: Timing = Timing {
        heartbeat: Duration::from_secs(3),
        suspect: Duration::from_secs(10),
        dead: Duration::from_secs(30),
    };

    fn secs(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    #[test]
    fn who_is_about_to_come_back_is_given_the_whole_time_again() {
        let t0 = Instant::now();
        let mut detector = Detector::new(TIMING, t0);
        detector.heard(N, t0);
        for at in [29, 58] {
            detector.expect(N, t0 + secs(at));
            assert_eq!(
                detector.judge(N, Health::Suspect, false, t0 + secs(at + 30)),
                None
            );
        }
        assert_eq!(
            detector.judge(N, Health::Suspect, false, t0 + secs(89)),
            Some(Health::Dead)
        );
        detector.expect(N, t0 + secs(90));
        assert_eq!(
            detector.judge(N, Health::Dead, false, t0 + secs(91)),
            None,
            "the word alone brings nobody back"
        );
    }

    #[test]
    fn silence_makes_suspect_then_dead_and_a_heartbeat_revives() {
        let t0 = Instant::now();
        let mut detector = Detector::new(TIMING, t0);
        detector.heard(N, t0 + secs(1));
        assert_eq!(detector.judge(N, Health::Alive, false, t0 + secs(11)), None);
        assert_eq!(
            detector.judge(N, Health::Alive, false, t0 + secs(12)),
            Some(Health::Suspect)
        );
        assert_eq!(
            detector.judge(N, Health::Suspect, false, t0 + secs(31)),
            None
        );
        assert_eq!(
            detector.judge(N, Health::Suspect, false, t0 + secs(32)),
            Some(Health::Dead)
        );
        detector.heard(N, t0 + secs(40));
        assert_eq!(
            detector.judge(N, Health::Dead, false, t0 + secs(40)),
            Some(Health::Alive)
        );
    }

    #[test]
    fn accusations_make_suspect_at_once_but_never_dead() {
        let t0 = Instant::now();
        let mut detector = Detector::new(TIMING, t0);
        detector.heard(N, t0);
        detector.accuse(N, Accuser::Node(NodeId(2)), t0 + secs(1));
        assert_eq!(
            detector.judge(N, Health::Alive, false, t0 + secs(1)),
            None,
            "one accuser, no beat missed"
        );
        assert_eq!(
            detector.judge(N, Health::Alive, false, t0 + secs(5)),
            Some(Health::Suspect),
            "and a beat missed"
        );
        detector.accuse(N, Accuser::Client, t0 + secs(1));
        assert_eq!(
            detector.judge(N, Health::Alive, false, t0 + secs(1)),
            None,
            "it may only repeat that"
        );
        detector.accuse(N, Accuser::Node(NodeId(3)), t0 + secs(1));
        assert_eq!(
            detector.judge(N, Health::Alive, false, t0 + secs(1)),
            Some(Health::Suspect)
        );
        for i in 0..100 {
            detector.accuse(N, Accuser::Node(NodeId(100 + i)), t0 + secs(2));
        }
        assert_eq!(
            detector.judge(N, Health::Suspect, false, t0 + secs(2)),
            None
        );
        detector.heard(N, t0 + secs(3));
        assert_eq!(
            detector.judge(N, Health::Suspect, false, t0 + secs(3)),
            Some(Health::Alive)
        );
        assert!(
            detector.recently_accused(N, t0 + secs(4))
                && !detector.recently_accused(N, t0 + secs(13))
        );
    }

    #[test]
    fn nodes_that_are_cut_off_together_make_nobody_else_suspect() {
        let long_ago = Instant::now();
        let mut detector = Detector::new(TIMING, long_ago);
        let t0 = long_ago + secs(60);
        // Dead nodes are not among the many that the two can reach.
        [NodeId(6), NodeId(7)]
            .into_iter()
            .for_each(|dead| detector.heard(dead, long_ago));
        let lost = [NodeId(2), NodeId(3)];
        let others = [N, NodeId(4), NodeId(5)];
        lost.iter()
            .chain(&others)
            .for_each(|node| detector.heard(*node, t0));
        lost.iter()
            .for_each(|node| detector.missed(*node, &others, t0));
        others
            .iter()
            .for_each(|node| detector.missed(*node, &lost, t0));
        assert!(
            !detector.recently_accused(N, t0),
            "placements do not avoid it either"
        );
        let judge = |node: &NodeId| detector.judge(*node, Health::Alive, false, t0 + secs(1));
        assert_eq!(others.each_ref().map(judge), [None; 3]);
        assert_eq!(lost.each_ref().map(judge), [Some(Health::Suspect); 2]);
        assert_eq!(
            detector.judge(N, Health::Alive, false, t0 + secs(5)),
            Some(Health::Suspect),
            "a beat was missed"
        );

        let later = t0 + secs(20);
        lost.iter()
            .chain(&others)
            .for_each(|node| detector.heard(*node, later));
        lost.iter()
            .for_each(|node| detector.missed(*node, &[N], later));
        assert_eq!(
            detector.judge(N, Health::Alive, false, later),
            Some(Health::Suspect),
            "they are believed again"
        );
    }

    #[test]
    fn a_node_that_cannot_reach_silent_ones_is_still_believed() {
        let long_ago = Instant::now();
        let mut detector = Detector::new(TIMING, long_ago);
        let t0 = long_ago + secs(60);
        let witnesses = [NodeId(2), NodeId(3)];
        let silent = NodeId(4);
        detector.heard(silent, long_ago);
        witnesses
            .iter()
            .chain([&N])
            .for_each(|node| detector.heard(*node, t0));
        witnesses
            .iter()
            .for_each(|node| detector.missed(*node, &[silent, N], t0));
        assert_eq!(
            detector.judge(N, Health::Alive, false, t0 + secs(1)),
            Some(Health::Suspect)
        );
    }

    #[test]
    fn clients_alone_make_nobody_suspect_who_reports() {
        let t0 = Instant::now();
        let mut detector = Detector::new(TIMING, t0);
        detector.heard(N, t0);
        for _ in 0..9 {
            detector.accuse(N, Accuser::Client, t0 + secs(1));
        }
        assert_eq!(detector.judge(N, Health::Alive, false, t0 + secs(1)), None);
        assert_eq!(
            detector.judge(N, Health::Alive, false, t0 + secs(5)),
            Some(Health::Suspect),
            "a beat was missed"
        );
    }

    #[test]
    fn silence_from_before_the_leader_listened_again_does_not_count() {
        let t0 = Instant::now();
        let mut detector = Detector::new(TIMING, t0);
        detector.heard(N, t0);
        detector.listen_anew(t0 + secs(100));
        assert_eq!(
            detector.judge(N, Health::Dead, false, t0 + secs(100)),
            None,
            "that revives nobody"
        );
        assert_eq!(
            detector.judge(N, Health::Alive, false, t0 + secs(110)),
            None
        );
        assert_eq!(
            detector.judge(N, Health::Alive, false, t0 + secs(111)),
            Some(Health::Suspect)
        );
    }

    #[test]
    fn a_node_that_left_is_suspect_until_it_is_back() {
        let t0 = Instant::now();
        let mut detector = Detector::new(TIMING, t0);
        detector.heard(N, t0);
        detector.left(N);
        assert_eq!(
            detector.judge(N, Health::Alive, false, t0),
            Some(Health::Suspect)
        );
        detector.heard(N, t0 + secs(1));
        assert_eq!(
            detector.judge(N, Health::Suspect, false, t0 + secs(1)),
            Some(Health::Alive)
        );
    }

    #[test]
    fn a_new_leader_keeps_the_dead_dead() {
        let t0 = Instant::now();
        let detector = Detector::new(TIMING, t0);
        assert_eq!(detector.judge(N, Health::Dead, false, t0 + secs(1)), None);
        assert_eq!(
            detector.judge(N, Health::Suspect, false, t0 + secs(1)),
            None,
            "unheard: as it was"
        );
    }

    #[test]
    fn an_excused_node_is_suspect_however_long_it_is_silent_and_dead_when_the_excuse_ends() {
        let t0 = Instant::now();
        let mut detector = Detector::new(TIMING, t0);
        detector.heard(N, t0);
        assert_eq!(
            detector.judge(N, Health::Alive, true, t0 + secs(11)),
            Some(Health::Suspect)
        );
        assert_eq!(
            detector.judge(N, Health::Suspect, true, t0 + secs(500)),
            None
        );
        assert_eq!(
            detector.judge(N, Health::Dead, true, t0 + secs(500)),
            None,
            "an excuse revives nobody"
        );
        assert_eq!(
            detector.judge(N, Health::Suspect, false, t0 + secs(500)),
            Some(Health::Dead)
        );
        detector.heard(N, t0 + secs(501));
        assert_eq!(
            detector.judge(N, Health::Suspect, true, t0 + secs(501)),
            Some(Health::Alive)
        );
    }

    #[test]
    fn a_flapping_node_is_trusted_later_each_time_and_after_a_rest_again() {
        let mut now = Instant::now();
        let mut detector = Detector::new(TIMING, now);
        let held = |detector: &Detector, now: Instant| {
            (0..2000)
                .take_while(|s| detector.is_held_down(N, now + secs(*s)))
                .count() as u64
        };
        detector.returned(N, now);
        assert_eq!(held(&detector, now), 0, "a restart is no offence");
        for expected in [20, 40, 80, 160, 320, 640, 900, 900] {
            now += secs(60);
            detector.returned(N, now);
            assert_eq!(held(&detector, now), expected);
        }
        now += FLAP_RESET_TIME + secs(1);
        detector.returned(N, now);
        assert_eq!(held(&detector, now), 0);
        detector.returned(N, now + secs(1));
        assert_eq!(held(&detector, now + secs(1)), 20);
    }

    #[test]
    fn a_node_that_reports_and_cannot_be_reached_does_not_come_and_go_with_each_heartbeat() {
        let mut now = Instant::now();
        let mut detector = Detector::new(TIMING, now);
        let mut health = Health::Alive;
        let mut changes = 0;
        for _ in 0..1200 {
            // While the node counts as alive, others try to reach it every second and fail; a heartbeat arrives every
            // third second.
            now += secs(1);
            if health == Health::Alive {
                detector.accuse(N, Accuser::Node(NodeId(2)), now);
                detector.accuse(N, Accuser::Node(NodeId(3)), now);
            }
            if let Some(next) = detector.judge(N, health, false, now) {
                health = next;
                changes = changes + 1;
            }
            detector.heard(N, now);
            if let Some(next) = detector.judge(N, health, false, now) {
                health = next;
                changes = changes + 1;
                detector.returned(N, now);
            }
        }
        assert!(
            (100..=250).contains(&changes),
            "{changes} changes in 20 minutes"
        );
    }

    #[test]
    fn a_successor_makes_suspect_only_a_node_that_missed_a_beat() {
        let t0 = Instant::now();
        let mut detector = Detector::new(TIMING, t0);
        detector.heard(N, t0);
        for _ in 0..9 {
            detector.accuse(N, Accuser::Successor, t0 + secs(1));
        }
        assert_eq!(detector.judge(N, Health::Alive, false, t0 + secs(4)), None);
        assert_eq!(
            detector.judge(N, Health::Alive, false, t0 + secs(5)),
            Some(Health::Suspect)
        );
        detector.heard(N, t0 + secs(5));
        assert_eq!(
            detector.judge(N, Health::Suspect, false, t0 + secs(5)),
            Some(Health::Alive)
        );
    }

    #[derive(Debug, Clone)]
    enum Event {
        Heard(u32),
        Accuse(u32, u32),
        Left(u32),
        NewLeader,
        Wait(u64),
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            (0..4u32).prop_map(Event::Heard),
            (0..4u32, 0..4u32).prop_map(|(a, b)| Event::Accuse(a, b)),
            (0..4u32).prop_map(Event::Left),
            Just(Event::NewLeader),
            (0..12_000u64).prop_map(Event::Wait),
        ]
    }

    proptest! {
        /// However irregular heartbeats are, a node that sends one within each suspect time stays alive, even if
        /// leaders change.
        #[test]
        fn who_is_heard_in_time_is_never_suspected(
            gaps_ms in proptest::collection::vec(0..10_000u64, 1..100),
            leader_changes in proptest::collection::vec(any::<bool>(), 100),
        ) {
            let mut now = Instant::now();
            let mut detector = Detector::new(TIMING, now);
            detector.heard(N, now);
            for (gap, change) in gaps_ms.into_iter().zip(leader_changes) {
                now += Duration::from_millis(gap);
                prop_assert_eq!(detector.judge(N, Health::Alive, false, now), None);
                if change {
                    detector = Detector::new(TIMING, now);
                    prop_assert_eq!(detector.judge(N, Health::Alive, false, now), None);
                }
                detector.heard(N, now);
            }
        }

        /// A hold-down never exceeds its maximum, and never ends earlier because the node returned once more.
        #[test]
        fn hold_downs_grow_and_are_bounded(gaps_s in proptest::collection::vec(0..600u64, 1..40)) {
            let mut now = Instant::now();
            let mut detector = Detector::new(TIMING, now);
            let mut until = now;
            for gap in gaps_s {
                now += secs(gap);
                detector.returned(N, now);
                prop_assert!(!detector.is_held_down(N, now + HOLD_MAX));
                if until > now {
                    prop_assert!(detector.is_held_down(N, until - Duration::from_millis(1)));
                }
                until = detector.nodes[&N].held_until.unwrap_or(now);
            }
        }

        #[test]
        fn nobody_dies_but_by_silence_under_this_leader(events in proptest::collection::vec(event(), 1..80)) {
            let mut now = Instant::now();
            let mut detector = Detector::new(TIMING, now);
            let mut since = now;
            let mut agreed = [Health::Alive; 4];
            let mut heard = [now; 4];
            for event in events {
                match event {
                    Event::Heard(n) => {
                        detector.heard(NodeId(n), now);
                        heard[n as usize] = now;
                    }
                    Event::Accuse(n, by) => detector.accuse(NodeId(n), Accuser::Node(NodeId(by)), now),
                    Event::Left(n) => detector.left(NodeId(n)),
                    Event::NewLeader => {
                        detector = Detector::new(TIMING, now);
                        since = now;
                    }
                    Event::Wait(ms) => now += Duration::from_millis(ms),
                }
                for n in 0..4u32 {
                    let i = n as usize;
                    if let Some(next) = detector.judge(NodeId(n), agreed[i], false, now) {
                        if next == Health::Dead {
                            prop_assert!(now - heard[i].max(since) > TIMING.dead);
                            prop_assert!(now - since > TIMING.dead, "within the grace period of a new leader");
                        }
                        if next == Health::Alive {
                            prop_assert!(now - heard[i] <= TIMING.suspect);
                            detector.returned(NodeId(n), now);
                        }
                        agreed[i] = next;
                    }
                    prop_assert_eq!(detector.judge(NodeId(n), agreed[i], false, now), None, "judgements are stable");
                    let silence = now - heard[i].max(since);
                    if silence > TIMING.dead {
                        prop_assert_eq!(agreed[i], Health::Dead, "silence always kills");
                    } else if silence > TIMING.suspect {
                        prop_assert!(agreed[i] != Health::Alive, "a silent node is not trusted");
                    }
                }
            }
        }
    }
}
