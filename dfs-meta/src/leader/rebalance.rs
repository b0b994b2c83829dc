//! Moves replicas to even out utilization and to spread them over failure domains.

pub mod driver;
pub mod placement_audit;
pub mod planner;
