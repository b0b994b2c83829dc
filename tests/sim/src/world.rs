//! Virtual time, and the single thread on which everything runs.
//!
//! Every node has its own tokio runtime, so that a crash can drop it with all its tasks at any
//! moment. The scheduler takes the earliest event, sets the clock, and runs each runtime that has
//! something to do until it waits for events ([`World::runtime_waits`]). The timeout of that wait
//! determines the next event of the runtime. Only network and disk operations take virtual time.
//! Each seed runs on a new thread, so that all thread-local state of the standard library is new as
//! well.

use std::{
    cell::{Cell, RefCell, RefMut},
    cmp::Reverse,
    collections::BinaryHeap,
    path::Path,
    pin::Pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use dfs_test_model::rng::Rng;
use tokio::runtime::{Builder, Runtime};

use crate::{disk::Disks, net::Net};

/// A virtual time in nanoseconds.
pub(crate) type Ns = u64;

pub(crate) const MS: Ns = 1_000_000;
pub(crate) const SECOND: Ns = 1_000 * MS;

/// Initial value of the monotonic clocks, as if the machines had been running for a while.
const UPTIME: Ns = 100_000 * SECOND;
/// Initial value of the wall clocks: 2026-01-01.
const EPOCH: Ns = 1_767_225_600 * SECOND;
/// Number of scheduler passes without progress of virtual time after which the run counts as
/// livelocked.
const SPIN_MAX: u32 = 200_000;

/// Index of a node.
pub(crate) type NodeIndex = usize;

thread_local! {
    static WORLD: Cell<*const World> = const { Cell::new(std::ptr::null()) };
    static BYPASS: Cell<u32> = const { Cell::new(0) };
}

/// While this value lives, file operations are not simulated. Used when the simulation itself
/// accesses the files.
#[derive(Debug)]
pub(crate) struct RealIoGuard;

impl RealIoGuard {
    pub(crate) fn new() -> Self {
        BYPASS.set(BYPASS.get() + 1);
        Self
    }
}

impl Drop for RealIoGuard {
    fn drop(&mut self) {
        BYPASS.set(BYPASS.get() - 1);
    }
}

/// A scheduled event.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A timer of a node's runtime expires. Ignored if the runtime has been replaced, which changes
    /// the generation.
    Wake { node: NodeIndex, generation: u64 },
    /// Data or the end of the data arrives at one end of a connection.
    Deliver { link: u64, end: usize },
    /// The next step of the script, which injects the faults.
    Script,
}

/// A fault of a node's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DiskFault {
    None,
    Full,
    Broken,
}

/// A scheduled crash of a process, just before one of its next disk operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ScheduledCrash {
    /// Number of disk operations that still succeed.
    pub(crate) operations_left: u32,
    /// Count only directory syncs. At these points a directory entry has changed, and a power
    /// failure can still undo the change.
    pub(crate) dir_syncs_only: bool,
    /// Whether the machine loses power too.
    pub(crate) power_loss: bool,
}

/// A machine.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) name: String,
    runtime: Option<Runtime>,
    generation: u64,
    runnable: bool,
    wake_at: Option<Ns>,
    paused_until: Option<Ns>,
    /// Deviation of the speed of its monotonic clock, in ppm.
    pub(crate) drift_ppm: i64,
    /// Deviation of its wall clock.
    pub(crate) wall_offset_ns: i64,
    pub(crate) disk_fault: DiskFault,
    /// Typical duration of a disk operation.
    pub(crate) disk_latency_ns: Ns,
    /// Injected defect: syncs have no effect.
    pub(crate) drops_syncs: bool,
    /// Scheduled crash of the machine's process.
    pub(crate) pending_crash: Option<ScheduledCrash>,
    /// A crash that has happened and has not been handled yet.
    pub(crate) triggered_crash: Option<ScheduledCrash>,
}

/// The complete state of a run.
#[derive(Debug)]
pub(crate) struct World {
    now: Cell<Ns>,
    sequence: Cell<u64>,
    current: Cell<Option<NodeIndex>>,
    dying: Cell<bool>,
    events: RefCell<BinaryHeap<Reverse<(Ns, u64, Event)>>>,
    machines: RefCell<Vec<Machine>>,
    net: RefCell<Net>,
    disks: RefCell<Disks>,
    entropy: RefCell<Rng>,
    delays: RefCell<Rng>,
    /// For the runtime that is currently running: the timeout with which it waits for events, and
    /// the task to wake when it does.
    idle: Cell<Option<i32>>,
    waker: RefCell<Option<Waker>>,
    trace: RefCell<Trace>,
    pub(crate) turns: Cell<u64>,
    /// Messages of all panics.
    pub(crate) panics: RefCell<Vec<String>>,
}

/// The trace of a run, as a checksum and optionally as text.
#[derive(Debug)]
pub(crate) struct Trace {
    hash: u64,
    lines: Option<Vec<String>>,
}

impl Trace {
    fn add(&mut self, now: Ns, line: &str) {
        for byte in now.to_le_bytes().iter().chain(line.as_bytes()) {
            self.hash = (self.hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{:>12.6} {line}", now as f64 / SECOND as f64));
        }
    }
}

impl World {
    pub(crate) fn new(seed: u64, root: &Path, keep_trace: bool) -> Self {
        Self {
            now: Cell::new(0),
            sequence: Cell::new(0),
            current: Cell::new(None),
            dying: Cell::new(false),
            events: RefCell::default(),
            machines: RefCell::default(),
            net: RefCell::new(Net::new(Rng::new(seed, 1))),
            disks: RefCell::new(Disks::new(root.to_owned())),
            entropy: RefCell::new(Rng::new(seed, 2)),
            delays: RefCell::new(Rng::new(seed, 3)),
            idle: Cell::new(None),
            waker: RefCell::new(None),
            trace: RefCell::new(Trace {
                hash: 0xcbf2_9ce4_8422_2325,
                lines: keep_trace.then(Vec::new),
            }),
            turns: Cell::new(0),
            panics: RefCell::default(),
        }
    }

    /// Runs `f` while this world controls the thread.
    pub(crate) fn enter<R>(&self, f: impl FnOnce(&Self) -> R) -> R {
        struct Reset;
        impl Drop for Reset {
            fn drop(&mut self) {
                WORLD.set(std::ptr::null());
            }
        }
        let _reset = Reset;
        WORLD.set(self);
        f(self)
    }

    /// Runs `f` with the world that controls this thread, if any.
    pub(crate) fn with<R>(f: impl FnOnce(&Self) -> R) -> Option<R> {
        let world = WORLD.get();
        // SAFETY: `enter` sets the pointer to a world that lives during the call, and resets it
        // afterwards. Only this thread accesses the world, and all its mutable state is in cells.
        unsafe { world.as_ref() }.map(f)
    }

    /// As [`World::with`], for file operations. Does nothing while a [`RealIoGuard`] exists. During
    /// `f`, file operations are not simulated.
    pub(crate) fn on_files<R>(f: impl FnOnce(&Self) -> R) -> Option<R> {
        if BYPASS.get() > 0 {
            return None;
        }
        Self::with(|world| {
            let _bypass = RealIoGuard::new();
            f(world)
        })
    }

    // Interface for the nodes.

    pub(crate) fn now(&self) -> Ns {
        self.now.get()
    }

    pub(crate) fn current(&self) -> Option<NodeIndex> {
        self.current.get()
    }

    pub(crate) fn monotonic_ns(&self) -> Ns {
        let drift = self
            .current
            .get()
            .map_or(0, |node| self.machines.borrow()[node].drift_ppm);
        let now = i128::from(self.now.get());
        UPTIME + u64::try_from(now + now * i128::from(drift) / 1_000_000).unwrap_or(0)
    }

    pub(crate) fn wall_ns(&self) -> Ns {
        let offset = self
            .current
            .get()
            .map_or(0, |node| self.machines.borrow()[node].wall_offset_ns);
        EPOCH
            .saturating_add(self.now.get())
            .saturating_add_signed(offset)
    }

    pub(crate) fn entropy(&self, bytes: &mut [u8]) {
        let mut rng = self.entropy.borrow_mut();
        for part in bytes.chunks_mut(8) {
            part.copy_from_slice(&rng.next().to_le_bytes()[..part.len()]);
        }
    }

    pub(crate) fn disk_delay(&self) -> Duration {
        let typical_latency = self
            .current
            .get()
            .map_or(MS, |node| self.machines.borrow()[node].disk_latency_ns);
        Duration::from_nanos(self.delays.borrow_mut().delay(typical_latency))
    }

    /// Called when a runtime has nothing to do for `timeout_ms` (negative: until an event arrives).
    /// Returns `false` if the runtime is not part of the simulation.
    pub(crate) fn runtime_waits(&self, timeout_ms: i32) -> bool {
        if self.current.get().is_none() {
            return false;
        }
        if timeout_ms != 0 {
            self.idle.set(Some(timeout_ms));
            if let Some(waker) = self.waker.borrow().as_ref() {
                waker.wake_by_ref();
            }
        }
        true
    }

    pub(crate) fn is_dying(&self) -> bool {
        self.dying.get()
    }

    /// Called before the running process changes or syncs its disk. Triggers the scheduled crash if
    /// it is due. Returns `false` if the process has crashed, in which case its later operations
    /// have no effect.
    pub(crate) fn before_disk_operation(&self, is_dir_sync: bool) -> bool {
        if self.dying.get() {
            return false;
        }
        let Some(node) = self.current.get() else {
            return true;
        };
        let mut machine = self.machine(node);
        let Some(crash) = machine
            .pending_crash
            .as_mut()
            .filter(|crash| is_dir_sync || !crash.dir_syncs_only)
        else {
            return true;
        };
        if crash.operations_left > 0 {
            crash.operations_left -= 1;
            return true;
        }
        machine.triggered_crash = machine.pending_crash.take();
        self.dying.set(true);
        false
    }

    pub(crate) fn disks(&self) -> RefMut<'_, Disks> {
        self.disks.borrow_mut()
    }

    pub(crate) fn net(&self) -> RefMut<'_, Net> {
        self.net.borrow_mut()
    }

    /// The error that the disk of `path` currently returns, if any.
    pub(crate) fn disk_fault(&self, path: &Path, needs_space: bool) -> Option<i32> {
        let fault = self
            .machine_of(path)
            .map_or(DiskFault::None, |machine| machine.disk_fault);
        match fault {
            DiskFault::Full if needs_space => Some(libc::ENOSPC),
            // Only some operations hit a bad sector.
            DiskFault::Broken if self.delays.borrow_mut().once_in(4) => Some(libc::EIO),
            DiskFault::None | DiskFault::Full | DiskFault::Broken => None,
        }
    }

    pub(crate) fn ignores_sync(&self, path: &Path) -> bool {
        self.machine_of(path)
            .is_some_and(|machine| machine.drops_syncs)
    }

    fn machine_of(&self, path: &Path) -> Option<RefMut<'_, Machine>> {
        let disk = self.disks.borrow().disk_of(path)?;
        let name = disk.file_name()?.to_str()?.to_owned();
        let machines = self.machines.borrow_mut();
        RefMut::filter_map(machines, |machines| {
            machines.iter_mut().find(|machine| machine.name == name)
        })
        .ok()
    }

    // The scheduler.

    pub(crate) fn add_machine(&self, name: &str, drift_ppm: i64, wall_offset_ns: i64) -> NodeIndex {
        let mut machines = self.machines.borrow_mut();
        machines.push(Machine {
            name: name.to_owned(),
            runtime: None,
            generation: 0,
            runnable: false,
            wake_at: None,
            paused_until: None,
            drift_ppm,
            wall_offset_ns,
            disk_fault: DiskFault::None,
            disk_latency_ns: MS / 2,
            drops_syncs: false,
            pending_crash: None,
            triggered_crash: None,
        });
        machines.len() - 1
    }

    pub(crate) fn machine(&self, node: NodeIndex) -> RefMut<'_, Machine> {
        RefMut::map(self.machines.borrow_mut(), |machines| &mut machines[node])
    }

    pub(crate) fn is_up(&self, node: NodeIndex) -> bool {
        self.machines.borrow()[node].runtime.is_some()
    }

    /// Starts a process on a machine.
    pub(crate) fn boot(&self, node: NodeIndex, main: impl Future<Output = ()> + 'static) {
        assert!(!self.is_up(node), "a machine runs only one process");
        self.current.set(Some(node));
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("the runtime starts");
        drop(runtime.spawn(MainTask(Box::pin(main))));
        self.current.set(None);
        let mut machine = self.machine(node);
        machine.runtime = Some(runtime);
        machine.generation += 1;
        machine.runnable = true;
    }

    /// Kills the process of a machine immediately. If `power_loss` is set, the machine loses power
    /// too, so that the peers are not notified.
    pub(crate) fn kill(&self, node: NodeIndex, power_loss: bool) {
        let runtime = {
            let mut machine = self.machine(node);
            machine.wake_at = None;
            machine.paused_until = None;
            machine.runnable = false;
            machine.pending_crash = None;
            machine.generation += 1;
            machine.runtime.take()
        };
        let Some(runtime) = runtime else { return };
        let name = self.machine(node).name.clone();
        self.disks().mark_inherited(&name);
        self.net().node_dies(self, node, power_loss);
        self.dying.set(true);
        self.current.set(Some(node));
        drop(runtime);
        self.current.set(None);
        self.dying.set(false);
    }

    /// Freezes a process for a while, like SIGSTOP.
    pub(crate) fn pause(&self, node: NodeIndex, time: Ns) {
        let until = self.now() + time;
        self.machine(node).paused_until = Some(until);
        let generation = self.machine(node).generation;
        self.schedule(until, Event::Wake { node, generation });
    }

    fn schedule(&self, time: Ns, event: Event) {
        let sequence = self.sequence.get();
        self.sequence.set(sequence + 1);
        self.events
            .borrow_mut()
            .push(Reverse((time.max(self.now()), sequence, event)));
    }

    pub(crate) fn deliver_at(&self, time: Ns, link: u64, end: usize) {
        self.schedule(time, Event::Deliver { link, end });
    }

    pub(crate) fn script_at(&self, time: Ns) {
        self.schedule(time, Event::Script);
    }

    /// Records that a task of a machine was woken from outside of the machine.
    pub(crate) fn mark_runnable(&self, node: NodeIndex) {
        self.machine(node).runnable = true;
    }

    /// Runs until the next step of the script, and sets the clock to its time. Returns `false` if
    /// there is none.
    pub(crate) fn run(&self) -> bool {
        loop {
            self.run_runnable();
            let Some(Reverse((time, _, event))) = self.events.borrow_mut().pop() else {
                return false;
            };
            self.now.set(time);
            match event {
                Event::Script => {
                    self.run_runnable();
                    return true;
                }
                Event::Wake { node, generation } => {
                    let mut machine = self.machine(node);
                    if machine.generation == generation {
                        machine.runnable = true;
                        if machine.wake_at.is_some_and(|at| at <= time) {
                            machine.wake_at = None;
                        }
                        if machine.paused_until.is_some_and(|until| until <= time) {
                            machine.paused_until = None;
                        }
                    }
                }
                Event::Deliver { link, end } => {
                    let wakers = self.net().deliver(self, link, end);
                    wakers.into_iter().for_each(Waker::wake);
                }
            }
        }
    }

    fn run_runnable(&self) {
        let count = self.machines.borrow().len();
        let mut spins = 0;
        loop {
            let mut ran = false;
            for node in 0..count {
                let ready = {
                    let machine = self.machine(node);
                    machine.runnable && machine.paused_until.is_none() && machine.runtime.is_some()
                };
                if ready {
                    self.run_until_idle(node);
                    ran = true;
                }
            }
            if !ran {
                return;
            }
            spins += 1;
            assert!(
                spins < SPIN_MAX,
                "livelock: tasks keep running while virtual time stands still"
            );
        }
    }

    /// Runs one runtime until it is idle.
    fn run_until_idle(&self, node: NodeIndex) {
        let (runtime, generation, drift) = {
            let mut machine = self.machine(node);
            machine.runnable = false;
            (
                machine.runtime.take(),
                machine.generation,
                machine.drift_ppm,
            )
        };
        let runtime = runtime.expect("only running machines are scheduled");
        self.turns.set(self.turns.get() + 1);
        self.current.set(Some(node));
        self.idle.set(None);
        let timeout_ms = runtime.block_on(UntilIdle { world: self });
        self.current.set(None);
        self.waker.borrow_mut().take();
        let mut machine = self.machine(node);
        machine.runtime = Some(runtime);
        if self.dying.replace(false) {
            let power_loss = machine
                .triggered_crash
                .is_some_and(|crash| crash.power_loss);
            drop(machine);
            self.kill(node, power_loss);
            return;
        }
        if timeout_ms < 0 {
            return;
        }
        let wait = i128::from(timeout_ms) * i128::from(MS);
        let wait = wait * 1_000_000 / (1_000_000 + i128::from(drift));
        let at = self.now() + u64::try_from(wait).unwrap_or(0).max(1);
        if machine
            .wake_at
            .is_none_or(|known| at < known || known <= self.now())
        {
            machine.wake_at = Some(at);
            drop(machine);
            self.schedule(at, Event::Wake { node, generation });
        }
    }

    /// Adds a line to the trace.
    pub(crate) fn trace_line(&self, line: &str) {
        self.trace.borrow_mut().add(self.now(), line);
    }

    /// Whether the trace is kept as text.
    pub(crate) fn keeps_trace_text(&self) -> bool {
        self.trace.borrow().lines.is_some()
    }

    pub(crate) fn into_trace(self) -> (u64, Vec<String>) {
        let trace = self.trace.into_inner();
        (trace.hash, trace.lines.unwrap_or_default())
    }
}

/// The main task of a process. Like the future that a program passes to `block_on`, it need not be
/// `Send`.
struct MainTask(Pin<Box<dyn Future<Output = ()>>>);

// SAFETY: the task belongs to a current-thread runtime, which the world creates, runs and drops on
// its own thread.
unsafe impl Send for MainTask {}

impl Future for MainTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().poll(cx)
    }
}

/// A future that completes when the runtime on which it runs has nothing to do.
struct UntilIdle<'a> {
    world: &'a World,
}

impl Future for UntilIdle<'_> {
    type Output = i32;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<i32> {
        match self.world.idle.take() {
            Some(timeout_ms) => Poll::Ready(timeout_ms),
            None => {
                *self.world.waker.borrow_mut() = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}
