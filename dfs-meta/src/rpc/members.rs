//! Changes to the membership of metadata nodes.

use std::{collections::BTreeMap, time::Duration};

use dfs_common::ErrorCode;
use dfs_proto::{status::RpcError, v1};
use dfs_rpc::transport::check_address;
use tokio::sync::mpsc;
use tokio_stream::{Stream, wrappers::ReceiverStream};

use super::{Service, invalid};
use crate::{
    config::{check_name, raft_id},
    leader,
    fsm::Fact,
    raft::{RaftHandle, Member, MembershipProgress},
};

/// Most progress messages that wait for the client.
const STEPS_MAX: usize = 16;

fn find(raft: &RaftHandle, name: &str) -> Option<Member> {
    raft.members()
        .into_iter()
        .map(|status| status.member)
        .find(|member| member.name == name)
}

fn removed(member: Member) -> Fact {
    let Member {
        raft_id,
        name,
        address,
    } = member;
    Fact::MemberRemoved {
        raft_id,
        name,
        address,
    }
}

/// Longest wait until others know a new member. The client that asks for the change gives up after half a minute.
const ANNOUNCE_WAIT_MAX: Duration = Duration::from_secs(20);

/// Storage nodes and clients learn of a new member with their next heartbeat or renewal. Until then, the members that
/// they know must not all leave. Returns the time until at least one of the members that stay without `leaves` has been
/// there for long enough.
fn until_others_are_known(raft: &RaftHandle, control: &leader::Controller, leaves: &str) -> Duration {
    let told_within =
        (control.settings().renewal.max(control.settings().heartbeat) * 2).min(ANNOUNCE_WAIT_MAX);
    let joined: BTreeMap<String, i64> = raft.read_local(|state| {
        let added = state.events_after(0).filter_map(|event| match &event.fact {
            Fact::MemberAdded { name, .. } => Some((name.clone(), event.at_ns)),
            _ => None,
        });
        added.collect()
    });
    let stay = raft
        .members()
        .into_iter()
        .filter(|status| status.voter && status.member.name != leaves);
    // Members that joined before the oldest event are known everywhere. If no member stays, the change is refused for
    // that reason.
    let since_ns = stay
        .map(|status| joined.get(&status.member.name).copied().unwrap_or(0))
        .min()
        .unwrap_or(0);
    let known_for =
        Duration::from_nanos(u64::try_from(raft.now_ns().saturating_sub(since_ns)).unwrap_or(0));
    told_within.saturating_sub(known_for)
}

impl Service {
    /// Answers with progress messages. If the client leaves, the change ends, unless the new node is about to get its
    /// vote.
    pub(super) fn handle_add_meta_node(
        &self,
        request: v1::AddMetaNodeRequest,
    ) -> Result<impl Stream<Item = Result<v1::MembershipProgress, tonic::Status>> + Send + use<>, RpcError>
    {
        check_name(&request.name).map_err(invalid)?;
        check_address(&request.address).map_err(|error| invalid(error.to_string()))?;
        let new = Member {
            raft_id: raft_id(&request.name),
            name: request.name,
            address: request.address,
        };
        let (steps, mut progress) = mpsc::channel::<MembershipProgress>(STEPS_MAX);
        let (answers, stream) = mpsc::channel(STEPS_MAX);
        let raft = self.raft.clone();
        let control = self.control.clone();
        tokio::spawn(async move {
            let leaves = find(&raft, &request.replaces);
            let added = new.clone();
            let replaces = Some(request.replaces.as_str()).filter(|name| !name.is_empty());
            let adding = async {
                // Dropped at the end, which ends `telling`.
                let steps = steps;
                let wait = replaces.map_or(Duration::ZERO, |leaves| {
                    until_others_are_known(&raft, &control, leaves)
                });
                if !wait.is_zero() {
                    let what =
                        "waiting until storage nodes and clients know the remaining metadata nodes"
                            .to_owned();
                    drop(
                        steps
                            .send(MembershipProgress {
                                what,
                                have: 0,
                                want: 0,
                            })
                            .await,
                    );
                    tokio::select! {
                        () = tokio::time::sleep(wait) => {}
                        () = steps.closed() => return Err(RpcError::new(ErrorCode::Unavailable, "the client has left")),
                    }
                }
                raft.add_member(new, replaces, &steps).await
            };
            let told = answers.clone();
            let telling = async move {
                let tell = async {
                    while let Some(MembershipProgress { what, have, want }) = progress.recv().await {
                        let change = v1::MembershipProgress {
                            step: what,
                            matched_index: have,
                            target_index: want,
                            done: false,
                        };
                        // A client that does not read must not stop the change.
                        drop(told.try_send(Ok(change)));
                    }
                };
                tokio::select! {
                    () = tell => {}
                    () = told.closed() => {}
                }
                // This tells `adding` that the client has left.
                drop(progress);
            };
            let (outcome, ()) = tokio::join!(adding, telling);
            if outcome.is_ok() {
                let Member {
                    raft_id,
                    name,
                    address,
                } = added;
                control.record_event(Fact::MemberAdded {
                    raft_id,
                    name,
                    address,
                });
                leaves
                    .into_iter()
                    .for_each(|member| control.record_event(removed(member)));
                // The next change needs to know when members joined.
                if let Err(error) = control.enter_events().await {
                    tracing::info!(%error, "a change of the membership is not in the event log");
                }
            }
            let last = outcome.map(|()| v1::MembershipProgress {
                done: true,
                ..v1::MembershipProgress::default()
            });
            // This fails if the client has left.
            drop(answers.send(last.map_err(tonic::Status::from)).await);
        });
        Ok(ReceiverStream::new(stream))
    }

    pub(super) async fn handle_remove_meta_node(
        &self,
        request: v1::RemoveMetaNodeRequest,
    ) -> Result<v1::RemoveMetaNodeResponse, RpcError> {
        let leaves = find(&self.raft, &request.name);
        let wait = leaves.as_ref().map_or(Duration::ZERO, |_| {
            until_others_are_known(&self.raft, &self.control, &request.name)
        });
        if !wait.is_zero() {
            let name = &request.name;
            let seconds = wait.as_secs() + 1;
            let why = format!(
                "the remaining metadata nodes are new, and some storage nodes and clients do not know them yet: {name} can leave in {seconds} s"
            );
            return Err(RpcError::new(ErrorCode::Unavailable, why));
        }
        let voters = self.raft.remove_member(&request.name).await?;
        leaves
            .into_iter()
            .for_each(|member| self.control.record_event(removed(member)));
        Ok(v1::RemoveMetaNodeResponse { voters })
    }

    pub(super) async fn handle_transfer_leader(
        &self,
        request: v1::TransferLeaderRequest,
    ) -> Result<v1::TransferLeaderResponse, RpcError> {
        // Runs to its end even if the caller does not wait, because a transfer that stops half way leaves a leader
        // without a lease.
        let raft = self.raft.clone();
        let done = tokio::spawn(async move {
            let to = Some(request.to.as_str()).filter(|name| !name.is_empty());
            raft.transfer_leadership(to).await
        });
        let done = done
            .await
            .map_err(|error| RpcError::new(ErrorCode::Internal, error.to_string()))?;
        let (leader, pause) = done?;
        let pause_us = u64::try_from(pause.as_micros()).unwrap_or(u64::MAX);
        Ok(v1::TransferLeaderResponse { leader, pause_us })
    }
}
