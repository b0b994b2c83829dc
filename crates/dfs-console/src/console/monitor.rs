//! The console's copy of the cluster status, load history and event log.
//!
//! One task polls the metadata leader and publishes immutable [`PollResult`]s, so the load on the
//! leader does not depend on the number of browser tabs. The task polls when a request finds the
//! latest result outdated. Without requests, it polls just often enough that the load history
//! survives a change of the leader. After a failed poll, the result keeps the data of the last
//! successful poll.

use std::{convert::Infallible, sync::Arc, time::Duration};

use dfs_admin_views::{
    connection::{Connection, with_leader_timeout},
    credential::ClientList,
    error::CliError,
    event::EventView,
    exit::ExitStatus,
    status::{ClusterStatus, member_statuses, reachable_addresses},
};
use dfs_proto::v1;
use tokio::{
    sync::{Mutex, Notify, watch},
    time::{Instant, sleep, timeout},
};

/// Minimum pause between two polls.
const POLL_PAUSE: Duration = Duration::from_secs(1);
/// Interval between polls while there are no requests.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout of each request to the leader. An election takes less than 2 s.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);
/// A request triggers a poll if the latest result is older than this.
const RESULT_AGE_MAX: Duration = Duration::from_millis(1500);
/// How long a request waits for that poll before it uses the previous result.
const POLL_WAIT_MAX: Duration = Duration::from_millis(1500);
/// How long the list of sessions is reused. It has thousands of entries in a large cluster.
const CLIENT_LIST_TTL: Duration = Duration::from_secs(3);
/// Length of the load history.
const HISTORY_NS: i64 = 3600 * 1_000_000_000;

/// The data of the last successful poll.
#[derive(Debug)]
pub(crate) struct ClusterData {
    /// When the status was requested.
    pub(crate) polled_at: Instant,
    /// Cluster time of the status.
    pub(crate) now_ns: i64,
    pub(crate) status: Arc<ClusterStatus>,
    /// The current load, without its history.
    pub(crate) load: Result<v1::GetLoadResponse, CliError>,
    /// The load of the last hour, oldest first, as reported by all leaders in that time.
    pub(crate) history: Vec<v1::LoadSample>,
    /// The event log, oldest first.
    pub(crate) events: Arc<Vec<EventView>>,
    /// The highest number of missing replicas since the last poll at which none were missing.
    pub(crate) missing_replicas_peak: u64,
}

/// The console's knowledge of the cluster at one time.
#[derive(Clone, Debug, Default)]
pub(crate) struct PollResult {
    /// `None` until the leader has responded once.
    pub(crate) data: Option<Arc<ClusterData>>,
    /// The error of the last poll, if it failed.
    pub(crate) error: Option<CliError>,
    /// The responses of the metadata nodes about themselves in the last poll, with or without a
    /// leader.
    pub(crate) members: Arc<Vec<v1::MetaStatusResponse>>,
}

/// Polls the cluster on behalf of all requests.
#[derive(Debug, Default)]
pub(crate) struct ClusterMonitor {
    latest: watch::Sender<PollResult>,
    poll_requested: Notify,
    /// The cached list of client sessions. It is not polled, but fetched when a page needs it.
    client_list: Mutex<Option<(Instant, Arc<ClientList>)>>,
}

impl ClusterMonitor {
    /// Returns the latest result.
    pub(crate) fn latest(&self) -> PollResult {
        self.latest.borrow().clone()
    }

    pub(crate) fn publish(&self, result: PollResult) {
        self.latest.send_replace(result);
    }

    /// Waits briefly until the result is recent.
    pub(crate) async fn refresh(&self) {
        let now = Instant::now();
        self.wait_for_poll(now.checked_sub(RESULT_AGE_MAX).unwrap_or(now))
            .await;
    }

    /// Waits briefly until the result includes all changes that were made before this call.
    pub(crate) async fn catch_up(&self) {
        self.wait_for_poll(Instant::now()).await;
    }

    async fn wait_for_poll(&self, oldest: Instant) {
        let mut results = self.latest.subscribe();
        let polled = results.wait_for(|result| {
            let is_recent = result
                .data
                .as_ref()
                .is_some_and(|data| data.polled_at >= oldest);
            if !is_recent {
                self.poll_requested.notify_one();
            }
            // During an outage, pages are served without delay.
            is_recent || result.error.is_some()
        });
        // After a timeout, the page shows the age of its data.
        drop(timeout(POLL_WAIT_MAX, polled).await);
    }

    /// Returns a recent list of the client sessions.
    pub(crate) async fn client_list(&self, dfs: &Connection) -> Result<Arc<ClientList>, CliError> {
        // The lock is held during the request to the leader, so that concurrent callers wait for
        // that request and share its result.
        let mut cached = self.client_list.lock().await;
        if let Some((received, list)) = &*cached
            && received.elapsed() < CLIENT_LIST_TTL
        {
            return Ok(list.clone());
        }
        let list = Arc::new(with_leader_timeout(LEADER_TIMEOUT, ClientList::fetch(dfs)).await?);
        *cached = Some((Instant::now(), list.clone()));
        Ok(list)
    }

    /// Polls until the future is dropped.
    pub(crate) async fn run(&self, dfs: &Connection) -> Infallible {
        loop {
            let result = poll(dfs, self.latest().data).await;
            // During an outage, requests do not wait for a poll. Keep polling without them, so that
            // the end of the outage is noticed promptly.
            let is_outage = result
                .error
                .as_ref()
                .is_some_and(|error| error.exit == ExitStatus::Unreachable);
            self.publish(result);
            sleep(POLL_PAUSE).await;
            if !is_outage {
                drop(timeout(IDLE_POLL_INTERVAL, self.poll_requested.notified()).await);
            }
        }
    }
}

async fn poll(dfs: &Connection, previous: Option<Arc<ClusterData>>) -> PollResult {
    let polled_at = Instant::now();
    let wire = match with_leader_timeout(LEADER_TIMEOUT, dfs.admin().cluster_status()).await {
        Ok(wire) => wire,
        Err(error) => {
            let addresses = dfs.admin().meta_addresses();
            return PollResult {
                data: previous,
                error: Some(error),
                members: Arc::new(member_statuses(dfs, &addresses).await),
            };
        }
    };
    // Clients learn of membership changes through their session, and the console may have none.
    let voters: Vec<String> = wire
        .members
        .iter()
        .filter(|member| member.voter)
        .map(|member| member.address.clone())
        .collect();
    dfs.client().leader().update_voters(&voters);

    let reachable = reachable_addresses(&wire);
    let previous = previous.as_deref();
    let mut history = previous.map_or_else(Vec::new, |data| data.history.clone());
    let mut events = previous.map_or_else(Arc::default, |data| data.events.clone());
    let load_request = v1::GetLoadRequest {
        limit: 0,
        history_after_ns: Some(history.last().map_or(0, |sample| sample.end_ns)),
    };
    let (members, mut load, events_result) = tokio::join!(
        member_statuses(dfs, &reachable),
        with_leader_timeout(LEADER_TIMEOUT, dfs.admin().send(load_request)),
        with_leader_timeout(LEADER_TIMEOUT, update_events(dfs, &mut events)),
    );

    let now_ns = wire.now_ns;
    if let Ok(load) = &mut load {
        merge_history(&mut history, std::mem::take(&mut load.history), load.now_ns);
    }
    if let Err(error) = events_result {
        tracing::warn!(%error, "cannot update the event log; the next poll continues");
    }
    let status = ClusterStatus::with_member_status(wire, &members);
    let missing_replicas_peak = match status.repair.missing_replicas {
        0 => 0,
        missing => missing.max(previous.map_or(0, |data| data.missing_replicas_peak)),
    };
    let data = ClusterData {
        polled_at,
        now_ns,
        status: Arc::new(status),
        load,
        history,
        events,
        missing_replicas_peak,
    };
    PollResult {
        data: Some(Arc::new(data)),
        error: None,
        members: Arc::new(members),
    }
}

/// Appends the new events to `events`, and removes those that the cluster no longer retains.
async fn update_events(
    dfs: &Connection,
    events: &mut Arc<Vec<EventView>>,
) -> Result<(), dfs_client::Error> {
    loop {
        let after = events.last().map_or(0, |event| event.number);
        let request = v1::ListEventsRequest {
            after,
            ..Default::default()
        };
        let page = dfs.admin().send(request).await?;
        if page.newest < after {
            // The metadata was restored from a backup.
            *events = Arc::default();
            continue;
        }
        if page.events.is_empty() {
            return Ok(());
        }
        let events = Arc::make_mut(events);
        events.retain(|event| event.number >= page.oldest);
        events.extend(page.events.iter().map(EventView::from));
        if page.next >= page.newest {
            return Ok(());
        }
    }
}

/// Appends `samples`, which are newer than `history`, and keeps the hour before `now_ns`.
fn merge_history(history: &mut Vec<v1::LoadSample>, samples: Vec<v1::LoadSample>, now_ns: i64) {
    history.extend(samples);
    // Drop samples from the future, which exist if cluster time was set back. They would hide all
    // new samples.
    let last_hour = now_ns.saturating_sub(HISTORY_NS)..=now_ns;
    history.retain(|sample| last_hour.contains(&sample.end_ns));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(minutes: &[i64]) -> Vec<v1::LoadSample> {
        minutes
            .iter()
            .map(|minute| v1::LoadSample {
                end_ns: minute * 60_000_000_000,
                ..Default::default()
            })
            .collect()
    }

    #[test]
    fn history_survives_a_leader_change_and_covers_one_hour() {
        let mut history = samples(&[1, 30, 59]);
        merge_history(&mut history, samples(&[]), 60 * 60_000_000_000);
        assert_eq!(history, samples(&[1, 30, 59]));
        merge_history(&mut history, samples(&[62]), 62 * 60_000_000_000);
        assert_eq!(history, samples(&[30, 59, 62]));
        merge_history(&mut history, samples(&[]), 40 * 60_000_000_000);
        assert_eq!(history, samples(&[30]));
    }
}
