//! What a request passes through before and after its handler: the listener, the login check, and
//! the frame that is put around every page.

pub(crate) mod auth;
pub(crate) mod layout;
pub(crate) mod listener;
