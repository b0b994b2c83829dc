//! What a session holds on the leader (cache leases, file locks and name reservations), and the
//! renewal of the session.

pub(crate) mod lease_holder;
pub(crate) mod lock_responder;
pub(crate) mod locks;
pub(crate) mod renewal;
pub(crate) mod reservation;
