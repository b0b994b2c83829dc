//! The metadata group. The page also works without a leader, from the nodes that still respond.

use std::sync::Arc;

use askama::Template;
use axum::{Router, extract::State, routing::get};
use dfs_admin_views::{
    format,
    status::{ClusterStatus, MetaNodeStatus, describe_releases},
};
use dfs_proto::v1::MetaStatusResponse;

use crate::{
    console::Console,
    html::{
        page::{Page, PageResult},
        widgets::{self, Message, Meter, Tone},
    },
};

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new().route("/metadata", get(metadata))
}

#[derive(Template)]
#[template(path = "metadata.html")]
struct MetadataPage<'a> {
    /// `None` while there is no leader.
    status: Option<&'a ClusterStatus>,
    term: Option<u64>,
    responding: usize,
    members: Vec<MemberCard<'a>>,
    release_notes: Vec<Message>,
}

struct MemberCard<'a> {
    status: MetaNodeStatus,
    response: Option<&'a MetaStatusResponse>,
    has_leader: bool,
}

impl MemberCard<'_> {
    fn badge(&self) -> (Tone, &str) {
        match self.status.role.as_str() {
            _ if !self.status.reachable => (Tone::Err, "unreachable"),
            "leader" => (Tone::Info, "leader"),
            "follower" if self.has_leader => (Tone::Ok, "follower"),
            role => (Tone::Warn, role),
        }
    }

    fn disk_meter(&self) -> Option<Meter> {
        let total = self.status.disk_bytes?;
        Some(Meter::usage(
            total.saturating_sub(self.status.disk_free_bytes?),
            total,
        ))
    }
}

async fn metadata(State(console): State<Arc<Console>>) -> PageResult {
    let poll = console.monitor().latest();
    let responses = poll.members.as_slice();
    let last_status = poll.data.as_ref().map(|data| &*data.status);
    let status = last_status.filter(|_| poll.error.is_none());
    let response_of = |name: &str| responses.iter().find(|response| response.name == name);
    let without_leader =
        |name, address| MetaNodeStatus::without_leader(name, address, response_of(name));
    let configured = console.meta_addresses();
    let members: Vec<MetaNodeStatus> = match (status, responses.first(), last_status) {
        (Some(status), ..) => status.meta.members.clone(),
        (None, Some(response), _) => response
            .members
            .iter()
            .map(|member| without_leader(&member.name, &member.address))
            .collect(),
        (None, None, Some(last_status)) => last_status
            .meta
            .members
            .iter()
            .map(|member| without_leader(&member.name, &member.address))
            .collect(),
        (None, None, None) => configured
            .iter()
            .map(|address| without_leader("Unknown node", address))
            .collect(),
    };
    let mut release_notes = describe_releases(&responses.iter().collect::<Vec<_>>());
    // A single line only repeats the version on the cards.
    if release_notes.len() == 1 {
        release_notes.clear();
    }
    let content = MetadataPage {
        status,
        term: responses.iter().map(|response| response.term).max(),
        responding: members.iter().filter(|member| member.reachable).count(),
        members: members
            .into_iter()
            .map(|member| MemberCard {
                response: response_of(&member.name),
                has_leader: status.is_some(),
                status: member,
            })
            .collect(),
        release_notes: release_notes.into_iter().map(Message::new).collect(),
    };
    Ok(Page::new("Metadata", &content)?.live())
}
