//! Tests of the node plugin over its Unix socket, with a real cluster and real mounts. They need
//! root and a writable cgroup file system.

#[macro_use]
extern crate dfs_test_macros;

mod harness;

use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    path::Path,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use dfs_client::Credentials;
use dfs_csi::{
    DRIVER_NAME,
    csi::{self, volume_capability::access_mode::Mode, volume_usage::Unit},
    registration::{
        self,
        proto::{InfoRequest, RegistrationStatus, registration_client::RegistrationClient},
    },
};
use dfs_process::mount_table;
use dfs_tests::{Cluster, files, process, require, wait};
use harness::{CAPACITY_BYTES, TestNode, capability, mount_program, read_write};
use tonic::{Code, Status};

fn main() -> Result<std::process::ExitCode> {
    dfs_tests::runner::main()
}

fn start() -> Result<TestNode> {
    TestNode::start(Cluster::builder().metas(1).start()?)
}

fn code<T>(result: Result<T, Status>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

fn is_abnormal(node: &TestNode, id: &str, at: &str) -> Result<bool> {
    let condition = node.stats(id, at)?.volume_condition;
    Ok(condition.context("a condition")?.abnormal)
}

#[test]
fn calls_are_idempotent_and_return_the_specified_codes() -> Result<()> {
    let mut node = start()?;
    let id = &node.create_volume("a")?;
    let other = &node.create_volume("b")?;

    assert_eq!(
        code(node.stage("", "s", read_write())),
        Code::InvalidArgument
    );
    for unknown in ["../a", "a-0123456789abcdef"] {
        assert_eq!(code(node.stage(unknown, "s", read_write())), Code::NotFound);
    }
    for flag in ["suid", "log_file=/etc/x", "mem=lots"] {
        let invalid = capability(Mode::MultiNodeMultiWriter, &[flag]);
        assert_eq!(
            code(node.stage(id, "s", invalid)),
            Code::InvalidArgument,
            "{flag}"
        );
    }
    assert_eq!(
        code(node.publish(id, "t", "pod1")),
        Code::FailedPrecondition
    );

    let read_only = csi::NodePublishVolumeRequest {
        readonly: true,
        ..node.publish_request(id, "s", "pod2")
    };
    for _ in 0..2 {
        node.stage(id, "s", read_write())?;
        node.publish(id, "s", "pod1")?;
        node.publish_with(read_only.clone())?;
    }
    for name in ["s", "pod1", "pod2"] {
        assert_eq!(node.mounts_at(name).len(), 1, "{name}");
    }
    files::write(&node.on_node("pod1/f"), b"data")?;
    assert_eq!(fs::read(node.on_node("pod2/f"))?, b"data");
    assert_eq!(
        files::errno(fs::write(node.on_node("pod2/g"), "")),
        libc::EROFS
    );

    let reader = capability(Mode::MultiNodeReaderOnly, &[]);
    assert_eq!(
        code(node.stage(id, "s", reader.clone())),
        Code::AlreadyExists
    );
    assert_eq!(
        code(node.stage(id, "t", read_write())),
        Code::FailedPrecondition
    );
    assert_eq!(code(node.publish(id, "s", "pod2")), Code::AlreadyExists);
    assert_eq!(
        code(node.unpublish(other, "pod1")),
        Code::FailedPrecondition
    );
    assert_eq!(code(node.stats(other, "pod1")), Code::NotFound);
    assert_eq!(code(node.stats(id, "missing")), Code::NotFound);

    let stats = node.stats(id, "pod1")?;
    let bytes = stats.usage.iter().find(|usage| usage.unit() == Unit::Bytes);
    assert_eq!(bytes.context("usage in bytes")?.total, CAPACITY_BYTES);
    assert!(!is_abnormal(&node, id, "pod1")?);

    // The servers confine each mount to its volume and its access mode.
    node.stage(other, "t", reader)?;
    assert_eq!(
        code(node.publish(other, "t", "pod3")),
        Code::FailedPrecondition
    );
    let own = format!("/csi/volumes/{other}");
    assert_eq!(node.dfsctl_as_mount(other, &["ls", &own])?, 0);
    assert_ne!(
        node.dfsctl_as_mount(other, &["mkdir", &format!("{own}/d")])?,
        0
    );
    assert_ne!(node.dfsctl_as_mount(id, &["ls", &own])?, 0);

    // A mount pins neither the plugin's root nor another volume.
    let pid = node.mount_status("t")?.pid;
    let mounts = mount_table::parse(&fs::read(format!("/proc/{pid}/mountinfo"))?);
    let mut paths: Vec<_> = mounts
        .iter()
        .map(|mount| mount.path.to_string_lossy())
        .collect();
    paths.sort();
    let volume = &*format!("/volumes/{other}");
    assert_eq!(
        paths,
        ["/", "/dev", "/proc", "/run/dfs", "/sys", volume, volume]
    );

    for _ in 0..2 {
        node.unpublish(id, "pod1")?;
        node.unpublish(id, "pod2")?;
        node.unstage(id, "s")?;
        node.unstage(other, "t")?;
    }
    assert!(!node.on_node("pod1").exists() && node.mounts_at("s").is_empty());
    wait::until("the mounts exit", || node.mount_processes().is_empty())?;

    // Unpublishing has not deleted anything, and staging again adds no credential.
    let credentials = node.cluster.dfsctl_ok(&["credential", "list"])?;
    node.stage(id, "s", read_write())?;
    assert_eq!(fs::read(node.on_node("s/f"))?, b"data");
    let listed = node.cluster.dfsctl_ok(&["credential", "list"])?;
    assert_eq!(listed.matches(id).count(), credentials.matches(id).count());

    let socket = registration::socket_path(&node.path("registry"));
    let mut kubelet = RegistrationClient::new(node.connect(&socket)?);
    let info = node
        .runtime
        .block_on(kubelet.get_info(InfoRequest {}))?
        .into_inner();
    assert_eq!(info.name, DRIVER_NAME);
    assert_eq!(Path::new(&info.endpoint), node.path("node.sock"));
    let rejection = RegistrationStatus {
        plugin_registered: false,
        error: "unsupported version".to_owned(),
    };
    // The plugin may exit before it responds.
    let _ = node
        .runtime
        .block_on(kubelet.notify_registration_status(rejection));
    assert_eq!(node.wait_for_plugin_exit()?, Some(1));
    assert!(node.plugin_log().contains("unsupported version") && !socket.exists());
    Ok(())
}

/// Appends numbered lines to one open file without syncing it, and creates a file for every tenth
/// line.
fn write_until(stop: &AtomicBool, directory: &Path, lines: &AtomicUsize) -> Result<()> {
    let mut log = File::create(directory.join("log"))?;
    while !stop.load(Ordering::Relaxed) {
        let line = lines.load(Ordering::Relaxed);
        log.write_all(format!("{line}\n").as_bytes())?;
        if line.is_multiple_of(10) {
            files::write(&directory.join(format!("file-{line}")), b"content")?;
        }
        lines.store(line + 1, Ordering::Relaxed);
        thread::sleep(Duration::from_millis(5));
    }
    Ok(files::close(log)?)
}

/// Replaces the plugin's pod three times: with the same, a new and a broken `mount.dfs`.
fn replace_pods(node: &mut TestNode, lines: &AtomicUsize) -> Result<()> {
    let original = mount_program()?;
    let changed = [&original[..], b"another version"].concat();
    let broken = fs::read("/bin/true")?;
    for (program, message, predecessors) in [
        (&original, "adopted the mount", 0),
        (&changed, "upgraded the mount", 1),
        (&broken, "cannot take over", 3),
    ] {
        node.delete_pod()?;
        let before = lines.load(Ordering::Relaxed);
        wait::until("writes continue without the plugin", || {
            lines.load(Ordering::Relaxed) > before + 20
        })?;
        node.start_plugin(program)?;
        wait::until(message, || node.plugin_log().contains(message))?;

        let status = node.mount_status("pod")?;
        ensure!(status.predecessors == predecessors, "{status:?}");
        let running = fs::read(format!("/proc/{}/exe", status.pid))?;
        ensure!(
            running
                == *if predecessors == 0 {
                    &original
                } else {
                    &changed
                }
        );
    }
    Ok(())
}

#[test]
fn writes_continue_while_the_plugin_is_deleted_and_upgraded() -> Result<()> {
    require::mount_takeover()?;
    let mut node = start()?;
    let id = &node.create_volume("a")?;
    node.stage(id, "s", read_write())?;
    node.publish(id, "s", "pod")?;

    let directory = node.on_node("pod");
    let stop = AtomicBool::new(false);
    let lines = AtomicUsize::new(0);
    thread::scope(|scope| {
        let writer = scope.spawn(|| write_until(&stop, &directory, &lines));
        let replaced = replace_pods(&mut node, &lines);
        stop.store(true, Ordering::Relaxed);
        writer.join().expect("the writer does not panic")?;
        replaced
    })?;

    // The last plugin manages the mount that the first one created.
    node.stage(id, "s", read_write())?;
    node.publish(id, "s", "pod")?;
    node.unpublish(id, "pod")?;
    node.unstage(id, "s")?;
    wait::until("the mount exits", || node.mount_processes().is_empty())?;

    let mount = node.cluster.mount()?;
    let volume = mount.join(format!("csi/volumes/{id}"));
    let lines = lines.into_inner();
    let expected: String = (0..lines).map(|line| format!("{line}\n")).collect();
    assert_eq!(fs::read_to_string(volume.join("log"))?, expected);
    for line in (0..lines).step_by(10) {
        assert_eq!(fs::read(volume.join(format!("file-{line}")))?, b"content");
    }
    Ok(())
}

#[test]
fn mount_renews_its_credential_and_recovers_from_a_crash_without_the_plugin() -> Result<()> {
    require::mount_takeover()?;
    let builder = Cluster::builder().certificate_lifetime(Duration::from_secs(30));
    let mut node = TestNode::start(builder.metas(1).start()?)?;
    let id = &node.create_volume("a")?;

    // Delete the pod as soon as mount.dfs has left it, usually before the volume is mounted.
    let mut client = node.client();
    let request = node.stage_request(id, "s", read_write());
    node.runtime
        .spawn(async move { client.node_stage_volume(request).await });
    let launcher_log = node.path("state/mounts").join(id).join("mount.log");
    wait::until("mount.dfs starts", || launcher_log.exists())?;
    node.delete_pod()?;
    node.start_plugin(&mount_program()?)?;
    wait::until("the retry succeeds", || {
        node.stage(id, "s", read_write()).is_ok()
    })?;
    assert_eq!(node.mounts_at("s").len(), 1);
    files::write(&node.on_node("s/f"), b"data")?;

    node.delete_pod()?;
    let path = launcher_log.with_file_name("credentials.pem");
    let expiry = Credentials::load(&path)?.expires_ns();
    wait::until("the certificate is renewed", || {
        Credentials::load(&path).is_ok_and(|renewed| renewed.expires_ns() > expiry)
    })?;
    process::send(node.mount_status("s")?.pid, libc::SIGKILL)?;
    wait::until("the next server takes over", || {
        node.mount_status("s")
            .is_ok_and(|status| status.predecessors == 1)
    })?;
    assert_eq!(fs::read(node.on_node("s/f"))?, b"data");
    Ok(())
}

#[test]
fn hung_and_dead_mounts_are_reported_and_replaced() -> Result<()> {
    require::mount_takeover()?;
    let node = start()?;
    let id = &node.create_volume("a")?;
    node.stage(id, "s", read_write())?;
    for pod in ["pod1", "pod2", "pod3"] {
        node.publish(id, "s", pod)?;
    }
    files::write(&node.on_node("pod1/f"), b"data")?;

    process::send(node.mount_status("s")?.pid, libc::SIGSTOP)?;
    assert!(is_abnormal(&node, id, "pod1")?);
    node.unpublish(id, "pod3")?;

    node.kill_mounts()?;
    let error = fs::read(node.on_node("pod1/f")).expect_err("the mount is dead");
    assert_eq!(error.kind(), ErrorKind::NotConnected);
    node.publish(id, "s", "pod1")?;
    assert_eq!(fs::read(node.on_node("pod1/f"))?, b"data");
    assert_eq!(node.mounts_at("pod1").len(), 1);
    node.unpublish(id, "pod2")?;
    assert!(!node.on_node("pod2").exists());
    Ok(())
}

#[test]
fn volumes_are_released_after_a_reboot_and_during_an_outage() -> Result<()> {
    let mut node = start()?;
    let kept = &node.create_volume("a")?;
    let released = &node.create_volume("b")?;
    for (id, staging, target) in [(kept, "s", "pod1"), (released, "t", "pod2")] {
        node.stage(id, staging, read_write())?;
        node.publish(id, staging, target)?;
    }

    // A reboot ends all processes and mounts, and keeps all directories.
    node.delete_pod()?;
    node.kill_mounts()?;
    for name in ["pod1", "pod2", "s", "t"] {
        rustix::mount::unmount(node.on_node(name), rustix::mount::UnmountFlags::DETACH)?;
    }
    node.start_plugin(&mount_program()?)?;
    node.stage(kept, "s", read_write())?;
    node.publish(kept, "s", "pod1")?;
    files::write(&node.on_node("pod1/f"), b"data")?;

    node.cluster.kill("meta-1")?;
    assert!(is_abnormal(&node, kept, "pod1")?);
    node.unpublish(released, "pod2")?;
    node.unstage(released, "t")?;
    thread::scope(|scope| -> Result<()> {
        let calls = [(); 2].map(|()| scope.spawn(|| code(node.stage(released, "t", read_write()))));
        node.unpublish(kept, "pod1")?;
        node.unstage(kept, "s")?;
        let codes = calls.map(|call| call.join().expect("the call does not panic"));
        assert!(
            codes.contains(&Code::Aborted) && codes.contains(&Code::Unavailable),
            "{codes:?}"
        );
        Ok(())
    })?;
    wait::until("the mount exits", || node.mount_processes().is_empty())?;
    assert!(files::names(&node.path("state/mounts"))?.is_empty());
    Ok(())
}

/// The controller shares its credential with the command that rotates the authority.
#[test]
fn volumes_work_across_a_rotation_of_the_authority() -> Result<()> {
    let node = start()?;
    let old = &node.create_volume("a")?;
    node.stage(old, "s", read_write())?;
    files::write(&node.on_node("s/before"), b"before")?;

    node.cluster
        .dfsctl_ok(&["ca", "rotate", "--timeout", "2m"])?;

    let new = &node.create_volume("b")?;
    node.stage(new, "t", read_write())?;
    files::write(&node.on_node("t/f"), b"data")?;
    files::write(&node.on_node("s/after"), b"after")?;
    // The token of this volume, and the key that the node has kept, are older than the authority.
    node.unstage(old, "s")?;
    node.stage(old, "s", read_write())?;
    assert_eq!(fs::read(node.on_node("s/before"))?, b"before");
    assert_eq!(fs::read(node.on_node("s/after"))?, b"after");
    Ok(())
}
