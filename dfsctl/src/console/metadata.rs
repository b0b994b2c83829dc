//! The metadata group. The page also works without a leader, from the nodes that still respond.

use std::sync::Arc;

use askama::Template;
use axum::{Router, extract::State, routing::get};
use dfs_proto::v1::MetaStatusResponse;

use super::{
    Console,
    page::{Page, PageResult},
    view::{self, Message, Meter, Tone},
};
use crate::{
    cmd::meta::releases,
    format,
    status::{ClusterStatus, MetaNodeStatus},
};

pub(super) fn routes() -> Router<Arc<Console>> {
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
    name: &'a str,
    address: &'a str,
    role: &'a str,
    tone: Tone,
    /// Known only to the leader, and only for a member that it reaches.
    lag: Option<u64>,
    response: Option<&'a MetaStatusResponse>,
    disk: Option<Meter>,
}

impl<'a> MemberCard<'a> {
    /// A member as the leader reports it.
    fn from_leader(member: &'a MetaNodeStatus, responses: &'a [MetaStatusResponse]) -> Self {
        let (role, tone) = match member.role.as_str() {
            _ if !member.reachable => ("unreachable", Tone::Err),
            "leader" => ("leader", Tone::Info),
            "follower" => ("follower", Tone::Ok),
            role => (role, Tone::Warn),
        };
        Self {
            role,
            tone,
            lag: member.reachable.then_some(member.lag),
            ..Self::from_responses(&member.name, &member.address, responses)
        }
    }

    /// A member as it reports itself, if it responds.
    fn from_responses(
        name: &'a str,
        address: &'a str,
        responses: &'a [MetaStatusResponse],
    ) -> Self {
        let response = responses.iter().find(|response| response.name == name);
        let (role, tone) = match response.map(|response| response.role.as_str()) {
            None => ("unreachable", Tone::Err),
            // A former leader that has not noticed the loss of its quorum yet.
            Some("leader") => ("isolated", Tone::Warn),
            Some(role) => (role, Tone::Warn),
        };
        Self {
            name,
            address,
            role,
            tone,
            lag: None,
            response,
            disk: response.filter(|node| node.disk_bytes > 0).map(|node| {
                let used = node.disk_bytes.saturating_sub(node.disk_free_bytes);
                Meter::usage(used, node.disk_bytes)
            }),
        }
    }
}

async fn metadata(State(console): State<Arc<Console>>) -> PageResult {
    let view = console.monitor.view();
    let responses = view.members.as_slice();
    let last_status = view.data.as_ref().map(|data| &*data.status);
    let status = last_status.filter(|_| view.error.is_none());
    let configured = console.dfs.admin().meta_addresses();
    let members: Vec<MemberCard<'_>> = match (status, responses.first(), last_status) {
        (Some(status), ..) => status
            .meta
            .members
            .iter()
            .map(|member| MemberCard::from_leader(member, responses))
            .collect(),
        (None, Some(response), _) => response
            .members
            .iter()
            .map(|member| MemberCard::from_responses(&member.name, &member.address, responses))
            .collect(),
        (None, None, Some(last_status)) => last_status
            .meta
            .members
            .iter()
            .map(|member| MemberCard::from_responses(&member.name, &member.address, responses))
            .collect(),
        (None, None, None) => configured
            .iter()
            .map(|address| MemberCard::from_responses("Unknown node", address, responses))
            .collect(),
    };
    let mut release_notes = releases::lines(&responses.iter().collect::<Vec<_>>());
    // A single line only repeats the version on the cards.
    if release_notes.len() == 1 {
        release_notes.clear();
    }
    let content = MetadataPage {
        status,
        term: responses.iter().map(|response| response.term).max(),
        responding: members
            .iter()
            .filter(|member| member.tone != Tone::Err)
            .count(),
        members,
        release_notes: release_notes.into_iter().map(Message::new).collect(),
    };
    Ok(Page::new("Metadata", &content)?.live())
}
