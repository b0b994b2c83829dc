//! The building blocks of pages: the result type of a handler, URLs and links, charts, pagination
//! and small widgets. Nothing here contacts the cluster.

pub(crate) mod chart;
pub(crate) mod links;
pub(crate) mod page;
pub(crate) mod pager;
pub(crate) mod url;
pub(crate) mod widgets;
