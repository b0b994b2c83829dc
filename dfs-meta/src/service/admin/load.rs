//! `ReportLoad`, with which clients report their I/O activity, and `GetLoad`, which returns the
//! busiest clients, directories and storage nodes.

use std::time::Instant;

use dfs_fsm::{AccessChecker, MetaState};
use dfs_proto::{convert, status::RpcError, v1};
use dfs_rpc::security::Caller;
use dfs_types::{InodeId, SessionId};

use crate::{
    leader::load::{LoadSnapshot, SAMPLE_INTERVAL},
    service::{
        MetaService,
        clients::session::millis,
        limits::{read_budget, read_budget::ReadSize},
        security::access,
    },
};

/// Maximum number of clients, and of nodes, in a response.
const ROWS_MAX: usize = 10_000;
/// Maximum number of directories in a response. Each costs a walk to the root.
const DIRECTORIES_MAX: usize = 256;

pub(crate) async fn handle_report_load(
    service: &MetaService,
    caller: &Caller,
    request: v1::ReportLoadRequest,
) -> Result<v1::ReportLoadResponse, RpcError> {
    let session = SessionId(request.session_id);
    let report = convert::load::report(request)?;
    let leader = service.controller.leader().await?;
    access::verify_session(service, caller, session).await?;
    let size = ReadSize::of_checks(service, caller, |checker| {
        let dirs = report.directories.iter().map(|(dir, _)| dir);
        for ino in dirs.chain(&report.unattributed_sample) {
            _ = checker.check_reachable(*ino);
        }
    });
    let record = |state: &MetaState| {
        let checker = AccessChecker::new(state, caller.credential());
        leader.load().record_client(
            session,
            report,
            |ino| state.namespace().parent_of(ino),
            // An unreachable directory is skipped without an entry in the audit log, because it may
            // just have been moved or removed.
            |dir| checker.check_reachable(dir).is_ok(),
            Instant::now(),
        )
    };
    let recorded = async { Ok(service.raft.read_local(record)) };
    let interval = read_budget::with_checks(service, caller, size, recorded).await?;
    Ok(v1::ReportLoadResponse {
        interval_ms: u32::try_from(interval.as_millis()).unwrap_or(u32::MAX),
    })
}

pub(crate) async fn handle_get_load(
    service: &MetaService,
    _caller: &Caller,
    request: v1::GetLoadRequest,
) -> Result<v1::GetLoadResponse, RpcError> {
    let limit = match request.limit as usize {
        0 => ROWS_MAX,
        limit => limit.min(ROWS_MAX),
    };
    let leader = service.controller.leader().await?;
    let now_ns = service.raft.now_ns();
    service
        .scan_state(move |state| {
            let monitor = leader.load();
            let load = monitor.snapshot(|session| state.cluster().session(session).is_some());
            let history = request.history_after_ns.map(|after| monitor.history(after));
            v1::GetLoadResponse {
                now_ns,
                client_total: Some(load.client_total().to_wire()),
                node_total: Some(load.node_total().to_wire()),
                clients: client_rows(state, &load, limit),
                directories: directory_rows(state, &load, limit.min(DIRECTORIES_MAX)),
                nodes: node_rows(state, &load, limit),
                history: history.unwrap_or_default(),
                history_interval_ms: millis(SAMPLE_INTERVAL),
            }
        })
        .await
}

fn client_rows(state: &MetaState, load: &LoadSnapshot, limit: usize) -> Vec<v1::ClientLoad> {
    let busiest = load.busiest_clients(limit).into_iter();
    busiest
        .filter_map(|(session, rates)| {
            Some(v1::ClientLoad {
                session_id: session.0,
                description: state.cluster().session(session)?.description.clone(),
                load: Some(rates.to_wire()),
            })
        })
        .collect()
}

fn directory_rows(state: &MetaState, load: &LoadSnapshot, limit: usize) -> Vec<v1::DirectoryLoad> {
    let busiest = load.busiest_directories(limit).into_iter();
    busiest
        .map(|(dir, rates)| {
            let path = match state.namespace().path_of(dir) {
                Some(path) => path.to_vec(),
                None if dir == InodeId::ROOT => b"/".to_vec(),
                None => Vec::new(),
            };
            v1::DirectoryLoad {
                ino: dir.0,
                path: path.into(),
                load: Some(rates.to_wire()),
            }
        })
        .collect()
}

fn node_rows(state: &MetaState, load: &LoadSnapshot, limit: usize) -> Vec<v1::NodeLoad> {
    let members = state
        .cluster()
        .nodes()
        .iter()
        .filter(|node| node.is_member());
    let busiest = load.busiest_nodes(members.map(|node| node.id), limit);
    busiest
        .into_iter()
        .filter_map(|(node, rates)| {
            Some(v1::NodeLoad {
                node_id: node.0,
                name: state.cluster().node(node)?.name.clone(),
                load: Some(rates.to_wire()),
            })
        })
        .collect()
}
