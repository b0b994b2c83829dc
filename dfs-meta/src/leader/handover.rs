//! Transfers the leadership if most storage nodes cannot reach this node, but can reach a follower.
//!
//! A storage node that the leader does not hear from may be down, or only cut off from the leader.
//! It counts as cut off if a follower still hears from it. The leadership is transferred to that
//! follower only if the cut-off nodes outnumber those that reach the leader. The new leader then
//! reaches most of the running nodes, so the leadership does not move back, and a single cut-off
//! node cannot outweigh a single connected one.

use std::{collections::BTreeSet, time::Duration};

use dfs_proto::{status::RpcError, v1::StorageContact};

use super::term::LeaderTerm;

/// Runs one check, and transfers the leadership if a second one confirms it.
pub(super) async fn run(term: &LeaderTerm) -> Result<(), RpcError> {
    let interval = term.settings().heartbeat;
    tokio::time::sleep(interval).await;
    // Check twice, because a storage node that is just starting may have reached a follower before
    // the leader.
    if find_successor(term).await.is_none() {
        return Ok(());
    }
    tokio::time::sleep(interval).await;
    let Some(successor) = find_successor(term).await else {
        return Ok(());
    };
    tracing::warn!(
        successor,
        "most storage nodes cannot reach this node but reach another metadata node, which takes \
         over as the leader; check the network"
    );
    let members = term.raft().member_admin();
    members.transfer_leadership(Some(&successor)).await?;
    Ok(())
}

async fn find_successor(term: &LeaderTerm) -> Option<String> {
    let timeout = term.settings().suspect;
    if term.started().elapsed() < timeout {
        return None;
    }
    let raft = term.raft();
    let members: BTreeSet<String> = term.read_local(|metadata| {
        let members = metadata
            .cluster()
            .nodes()
            .iter()
            .filter(|node| node.is_member());
        members.map(|node| node.name.clone()).collect()
    });
    let own = raft.storage_contacts().list();
    if 2 * heard_within(&members, &own, timeout).len() >= members.len() {
        return None;
    }
    let followers = raft.member_admin().storage_contacts().await;
    let own = raft.storage_contacts().list();
    choose_successor(&members, &own, &followers, timeout).cloned()
}

/// Returns the follower that hears from the most storage nodes (`members`) that the leader has not
/// heard from for `timeout`. Returns `None` unless those nodes outnumber the nodes that the leader
/// does hear from. `own` lists the leader's contacts.
fn choose_successor<'a>(
    members: &BTreeSet<String>,
    own: &[StorageContact],
    followers: &'a [(String, Vec<StorageContact>)],
    timeout: Duration,
) -> Option<&'a String> {
    let reached = heard_within(members, own, timeout);
    let candidates = followers.iter().map(|(name, contacts)| {
        // Use a shorter period for the followers. Otherwise the last request of a node that has
        // since stopped could make the node look cut off from the leader.
        let heard = heard_within(members, contacts, timeout / 2);
        (heard.difference(&reached).count(), name)
    });
    let (cut_off, name) = candidates.max()?;
    (cut_off > reached.len()).then_some(name)
}

fn heard_within<'a>(
    members: &'a BTreeSet<String>,
    contacts: &[StorageContact],
    period: Duration,
) -> BTreeSet<&'a String> {
    contacts
        .iter()
        .filter(|contact| Duration::from_millis(contact.age_ms) < period)
        .filter_map(|contact| members.get(&contact.name))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the names of storage nodes, each with the seconds since its last request.
    fn hands_over(own: &[(&str, u64)], follower: &[(&str, u64)]) -> bool {
        let contacts = |ages: &[(&str, u64)]| -> Vec<StorageContact> {
            let contacts = ages.iter().map(|(name, age_s)| StorageContact {
                name: (*name).to_owned(),
                age_ms: age_s * 1000,
            });
            contacts.collect()
        };
        let members = ["a", "b", "c", "d"].map(str::to_owned).into();
        let followers = [
            ("meta-2".to_owned(), contacts(follower)),
            ("meta-3".to_owned(), Vec::new()),
        ];
        let timeout = Duration::from_secs(10);
        let successor = choose_successor(&members, &contacts(own), &followers, timeout);
        assert!(successor.is_none_or(|name| name == "meta-2"));
        successor.is_some()
    }

    #[test]
    fn leader_hands_over_to_the_follower_that_most_running_nodes_reach() {
        assert!(hands_over(&[("a", 11)], &[("a", 1), ("b", 2)]));
        assert!(hands_over(&[("c", 1)], &[("a", 1), ("b", 2)]));
    }

    #[test]
    fn leader_stays_if_the_nodes_are_down_or_a_minority_is_cut_off() {
        assert!(!hands_over(&[("a", 11), ("b", 11)], &[]));
        assert!(!hands_over(&[("a", 11), ("b", 11)], &[("a", 9), ("b", 9)]));
        assert!(!hands_over(&[("a", 1)], &[("a", 1), ("b", 1)]));
        assert!(!hands_over(&[], &[("stranger", 1)]));
    }
}
