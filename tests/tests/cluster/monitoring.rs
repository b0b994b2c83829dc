//! What an administrator can see and measure.

mod bench;
mod doctor;
mod live_load;
pub(crate) mod metrics;
mod observe;
mod request_ids;
mod top;
