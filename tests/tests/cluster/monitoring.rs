//! What an administrator can see and measure.

mod bench;
mod doctor;
mod live_load;
mod metrics;
mod observe;
mod request_ids;
mod top;
