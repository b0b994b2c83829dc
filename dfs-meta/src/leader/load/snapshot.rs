//! Totals and rankings of the current load, computed without the monitor's lock.

use std::{collections::BTreeMap, sync::Arc};

use dfs_types::{InodeId, NodeId, SessionId};

use super::rates::{LoadMeasurement, LoadRates};

/// The last report of a client.
#[derive(Debug)]
pub(super) struct ClientMeasurements {
    pub(super) total: LoadMeasurement,
    /// A directory may appear more than once.
    pub(super) directories: Vec<(InodeId, LoadMeasurement)>,
}

/// The measurements that were current at one moment.
pub(crate) struct LoadSnapshot {
    clients: Vec<(SessionId, Arc<ClientMeasurements>)>,
    nodes: BTreeMap<NodeId, Arc<LoadMeasurement>>,
}

impl LoadSnapshot {
    pub(super) fn new(
        clients: Vec<(SessionId, Arc<ClientMeasurements>)>,
        nodes: BTreeMap<NodeId, Arc<LoadMeasurement>>,
    ) -> Self {
        Self { clients, nodes }
    }

    pub(crate) fn client_total(&self) -> LoadRates {
        sum(self.clients.iter().map(|(_, client)| &client.total))
    }

    pub(crate) fn node_total(&self) -> LoadRates {
        sum(self.nodes.values().map(|node| &**node))
    }

    /// Returns the `limit` busiest clients.
    pub(crate) fn busiest_clients(&self, limit: usize) -> Vec<(SessionId, LoadRates)> {
        let weighted = self
            .clients
            .iter()
            .map(|(session, client)| ((*session, client), client.total.weight()));
        heaviest(weighted, limit)
            .map(|(session, client)| (session, client.total.rates()))
            .collect()
    }

    /// Returns the `limit` busiest directories, each summed over all clients.
    pub(crate) fn busiest_directories(&self, limit: usize) -> Vec<(InodeId, LoadRates)> {
        let mut by_directory = BTreeMap::<InodeId, Vec<&LoadMeasurement>>::new();
        for (_, client) in &self.clients {
            for (dir, measured) in &client.directories {
                by_directory.entry(*dir).or_default().push(measured);
            }
        }
        let weighted = by_directory.into_iter().map(|(dir, parts)| {
            let weight = parts.iter().map(|part| part.weight()).sum();
            ((dir, parts), weight)
        });
        heaviest(weighted, limit)
            .map(|(dir, parts)| (dir, sum(parts)))
            .collect()
    }

    /// Returns the `limit` busiest of `nodes`. A node without a current measurement is idle.
    pub(crate) fn busiest_nodes(
        &self,
        nodes: impl Iterator<Item = NodeId>,
        limit: usize,
    ) -> Vec<(NodeId, LoadRates)> {
        let weighted = nodes.map(|node| {
            let measured = self.nodes.get(&node).map(|measured| &**measured);
            (
                (node, measured),
                measured.map_or(0.0, LoadMeasurement::weight),
            )
        });
        heaviest(weighted, limit)
            .map(|(node, measured)| (node, sum(measured)))
            .collect()
    }
}

fn sum<'a>(measurements: impl IntoIterator<Item = &'a LoadMeasurement>) -> LoadRates {
    let mut rates = LoadRates::default();
    for measured in measurements {
        measured.add_to(&mut rates);
    }
    rates
}

/// Returns the `limit` items with the greatest weights. Items of equal weight keep their order.
fn heaviest<T>(items: impl Iterator<Item = (T, f64)>, limit: usize) -> impl Iterator<Item = T> {
    let mut items: Vec<_> = items.collect();
    items.sort_by(|a, b| b.1.total_cmp(&a.1));
    items.into_iter().take(limit).map(|(item, _)| item)
}
