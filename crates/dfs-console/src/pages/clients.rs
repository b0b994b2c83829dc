//! The client sessions and their load.

use std::{collections::HashMap, sync::Arc};

use askama::Template;
use axum::{Router, extract::State, routing::get};
use dfs_admin_views::{
    credential::{ClientList, ClientView},
    format,
};
use dfs_proto::v1;

use crate::{
    console::{Console, monitor::ClusterData},
    html::{
        page::{Page, PageResult},
        pager::Pager,
        url::PageUrl,
        widgets::{self, LoadCells, SearchFilter},
    },
};

const CLIENTS_PER_PAGE: usize = 50;
/// Number of directories in the list of the busiest ones.
const DIRECTORIES: usize = 10;

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new().route("/clients", get(clients))
}

#[derive(Template)]
#[template(path = "clients.html")]
struct ClientsPage<'a> {
    search: SearchFilter,
    list: &'a ClientList,
    total: LoadCells,
    clients: Vec<(&'a ClientView, LoadCells)>,
    pager: Pager,
    directories: Vec<&'a v1::DirectoryLoad>,
}

async fn clients(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let list = console.monitor().client_list(console.connection()?).await?;
    clients_page(&list, &*console.data()?, &url)
}

/// Renders the sessions, the busiest first.
pub(crate) fn clients_page(list: &ClientList, data: &ClusterData, url: &PageUrl) -> PageResult {
    let load = data.load.as_ref().ok();
    // The leader sorts the active clients by load.
    let loads: HashMap<u64, (usize, Option<v1::Load>)> = load
        .iter()
        .flat_map(|load| load.clients.iter().enumerate())
        .map(|(rank, client)| (client.session_id, (rank, client.load)))
        .collect();
    let search = SearchFilter::new(url);
    let mut matching: Vec<&ClientView> = list
        .clients
        .iter()
        .filter(|client| {
            let address = client.address.as_deref().unwrap_or_default();
            search.matches(&[&client.description, address, &client.credential.name])
        })
        .collect();
    matching.sort_by_cached_key(|client| {
        let rank = loads.get(&client.session).map(|(rank, _)| *rank);
        (rank.unwrap_or(usize::MAX), client.session)
    });
    let (shown, pager) = Pager::slice(&matching, CLIENTS_PER_PAGE, url)?;
    let clients = shown.iter().map(|client| {
        let load = loads.get(&client.session).and_then(|(_, load)| *load);
        (*client, load.into())
    });
    let directories = load.iter().flat_map(|load| &load.directories);
    let content = ClientsPage {
        search,
        list,
        total: load.and_then(|load| load.client_total).into(),
        clients: clients.collect(),
        pager,
        directories: directories.take(DIRECTORIES).collect(),
    };
    Ok(Page::new("Clients", &content)?.live())
}
