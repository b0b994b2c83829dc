//! Processes, disks and networks fail, and operators make mistakes.

mod chaos;
mod disks;
mod failures;
mod full;
mod hangs;
mod latency;
mod mistakes;
mod repair;
mod restart;
mod scrub;
mod slow_link;
