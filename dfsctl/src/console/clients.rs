//! The client sessions and their load.

use std::{collections::HashMap, sync::Arc, time::Duration};

use askama::Template;
use axum::{Router, extract::State, routing::get};
use dfs_proto::v1;
use tokio::{sync::Mutex, time::Instant};

use super::{
    Console,
    monitor::{ClusterData, with_leader_timeout},
    page::{Page, PageError, PageResult},
    pager::Pager,
    url::PageUrl,
    view::{self, LoadCells, SearchFilter},
};
use crate::{cmd::credential::parse_credential, connection::Connection, format::escape};

const CLIENTS_PER_PAGE: usize = 50;
/// Number of directories in the list of the busiest ones.
const DIRECTORIES: usize = 10;
/// How long the list of sessions is reused. It has thousands of entries in a large cluster.
const LIST_TTL: Duration = Duration::from_secs(3);

pub(super) fn routes() -> Router<Arc<Console>> {
    Router::new().route("/clients", get(clients))
}

/// The list of sessions, which is requested only while a browser shows it.
#[derive(Debug, Default)]
pub(super) struct ClientListCache(Mutex<Option<(Instant, Arc<v1::ListClientsResponse>)>>);

impl ClientListCache {
    async fn get(&self, dfs: &Connection) -> Result<Arc<v1::ListClientsResponse>, PageError> {
        // Held during the request, so that concurrent callers share it.
        let mut cached = self.0.lock().await;
        if let Some((received, list)) = &*cached
            && received.elapsed() < LIST_TTL
        {
            return Ok(list.clone());
        }
        let list = Arc::new(with_leader_timeout(dfs.admin().list_clients()).await?);
        *cached = Some((Instant::now(), list.clone()));
        Ok(list)
    }
}

#[derive(Template)]
#[template(path = "clients.html")]
struct ClientsPage {
    search: SearchFilter,
    sessions: u64,
    total: LoadCells,
    clients: Vec<ClientRow>,
    pager: Pager,
    directories: Vec<DirectoryRow>,
}

struct ClientRow {
    session: u64,
    description: String,
    address: String,
    credential: String,
    access: String,
    opened: String,
    open_files: u64,
    locks: u64,
    load: LoadCells,
}

struct DirectoryRow {
    ino: u64,
    path: String,
    load: LoadCells,
}

async fn clients(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let list = console.client_list.get(console.connection()?).await?;
    clients_page(&list, &*console.data()?, &url)
}

/// Renders the sessions, the busiest first.
pub(super) fn clients_page(
    list: &v1::ListClientsResponse,
    data: &ClusterData,
    url: &PageUrl,
) -> PageResult {
    let load = data.load.as_ref().ok();
    // The leader sorts the active clients by load.
    let loads: HashMap<u64, (usize, Option<v1::Load>)> = load
        .iter()
        .flat_map(|load| load.clients.iter().enumerate())
        .map(|(rank, client)| (client.session_id, (rank, client.load)))
        .collect();
    let search = SearchFilter::new(url);
    let mut matching: Vec<&v1::ClientStatus> = list
        .clients
        .iter()
        .filter(|client| {
            let credential = client.credential.as_ref();
            search.matches(&[
                &client.description,
                &client.address,
                credential.map_or("", |credential| &credential.name),
            ])
        })
        .collect();
    matching.sort_by_cached_key(|client| {
        let rank = loads.get(&client.session_id).map(|(rank, _)| *rank);
        (rank.unwrap_or(usize::MAX), client.session_id)
    });
    let (shown, pager) = Pager::slice(&matching, CLIENTS_PER_PAGE, url)?;
    let mut clients = Vec::new();
    for client in shown {
        let credential = parse_credential(client.credential.clone())?;
        clients.push(ClientRow {
            session: client.session_id,
            description: escape(client.description.as_bytes()),
            address: client.address.clone(),
            credential: credential.to_string(),
            access: credential.scope.to_string(),
            opened: view::age(list.now_ns, client.opened_ns),
            open_files: client.open_files,
            locks: client.locks,
            load: loads
                .get(&client.session_id)
                .and_then(|(_, load)| *load)
                .into(),
        });
    }
    let content = ClientsPage {
        search,
        sessions: list.clients.len() as u64,
        total: load.and_then(|load| load.client_total).into(),
        clients,
        pager,
        directories: load
            .iter()
            .flat_map(|load| load.directories.iter().take(DIRECTORIES))
            .map(|directory| DirectoryRow {
                ino: directory.ino,
                path: escape(&directory.path),
                load: directory.load.into(),
            })
            .collect(),
    };
    Ok(Page::new("Clients", &content)?.live())
}
