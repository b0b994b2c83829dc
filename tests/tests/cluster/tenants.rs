//! Attackers and hostile tenants reach only what their credentials allow.

mod budgets;
mod scopes;
mod security;
