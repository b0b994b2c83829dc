//! `dfsctl top` in a real terminal, while a mount is under load.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, bins, files, process, program, wait};
use serde_json::Value;

/// A directory name that would set the terminal's title, and its escaped form.
const HOSTILE_NAME: &str = "x\x1b]2;owned\x07";
const ESCAPED_PATH: &str = r"/x\033]2;owned\007";

/// A shell in a private tmux server of 80 x 24. Dropping it ends the server.
struct TmuxTerminal {
    socket: PathBuf,
}

impl TmuxTerminal {
    fn start(cluster: &Cluster) -> Result<Self> {
        let terminal = Self {
            socket: cluster.dir().join("tmux"),
        };
        let mut command = cluster.admin_command(Path::new("tmux"))?;
        command
            .env("DFS_META_ADDRS", cluster.meta_addresses())
            .env("DFSCTL", bins::path("dfsctl")?)
            .env("PS1", "prompt> ")
            .env("LC_ALL", "C.UTF-8")
            .args(["-f", "/dev/null", "-S"])
            .arg(&terminal.socket)
            .args(["new-session", "-d", "-x", "80", "-y", "24", "sh", "-i"]);
        let output = program::output(&mut command).context("cannot run tmux")?;
        ensure!(output.code == 0, "{output:?}");
        terminal.wait_for(&["prompt>"])?;
        Ok(terminal)
    }

    fn tmux(&self, args: &[&str]) -> Result<String> {
        dfs_tests::require::programs(&["tmux"])?;
        let mut command = Command::new("tmux");
        let output = program::output(command.args(["-u", "-S"]).arg(&self.socket).args(args))?;
        ensure!(output.code == 0, "tmux {args:?}: {output:?}");
        Ok(output.stdout)
    }

    fn press(&self, keys: &[&str]) -> Result<()> {
        self.tmux(&[&["send-keys"], keys].concat()).map(drop)
    }

    fn resize(&self, width: &str, height: &str) -> Result<()> {
        self.tmux(&["resize-window", "-x", width, "-y", height])
            .map(drop)
    }

    fn variable(&self, name: &str) -> Result<String> {
        let value = self.tmux(&["display-message", "-p", &format!("#{{{name}}}")])?;
        Ok(value.trim().to_owned())
    }

    fn wait_until(&self, what: &str, condition: impl Fn(&str) -> bool) -> Result<String> {
        let mut screen = String::new();
        wait::until(what, || {
            screen = self
                .tmux(&["capture-pane", "-p"])
                .unwrap_or_else(|error| error.to_string());
            condition(&screen)
        })
        .with_context(|| format!("the screen shows:\n{screen}"))?;
        Ok(screen)
    }

    fn wait_for(&self, texts: &[&str]) -> Result<String> {
        self.wait_until(&format!("the screen shows {texts:?}"), |screen| {
            texts.iter().all(|text| screen.contains(text))
        })
    }

    /// Starts `top` with verbose logging, which must not reach the screen.
    fn start_top(&self) -> Result<()> {
        let line = r#"modes=$(stty -g); "$DFSCTL" top --interval 200ms --log trace"#;
        self.press(&[line, "Enter"])?;
        self.wait_for(&["q quit"]).map(drop)
    }

    /// Checks the exit code, and that the screen, the cursor and the terminal modes are restored.
    fn expect_exit(&self, code: i32) -> Result<()> {
        self.wait_until("the shell prompts", |screen| {
            screen.trim_end().ends_with("prompt>")
        })?;
        let line =
            r#"code=$?; [ "$modes" = "$(stty -g)" ] && printf '\033[H\033[J%s\n' exit=$code"#;
        self.press(&[line, "Enter"])?;
        let screen = self.wait_for(&[&format!("exit={code}\nprompt>")])?;
        ensure!(self.variable("alternate_on")? == "0", "{screen}");
        ensure!(self.variable("cursor_flag")? == "1", "{screen}");
        Ok(())
    }

    /// The process that the shell is running.
    fn foreground_pid(&self) -> Result<u32> {
        let shell = self.variable("pane_pid")?;
        let stat = fs::read_to_string(format!("/proc/{shell}/stat"))?;
        // Field 8 is `tpgid`; see proc_pid_stat(5).
        Ok(stat.split(' ').nth(7).context("no tpgid")?.parse()?)
    }
}

impl Drop for TmuxTerminal {
    fn drop(&mut self) {
        drop(self.tmux(&["kill-server"]));
    }
}

/// Writes files to `/busy`, and looks up missing names in the hostile directory.
fn generate_load(root: &Path, stop: &AtomicBool) -> Result<()> {
    let data = files::noise(1, 64 << 10);
    let end = Instant::now() + wait::TIMEOUT;
    let mut round = 0;
    while !stop.load(Ordering::Relaxed) && Instant::now() < end {
        files::write(&root.join(format!("busy/{}", round % 8)), &data)?;
        ensure!(!root.join(format!("{HOSTILE_NAME}/{round}")).try_exists()?);
        round += 1;
        thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Whether the row that starts with `name` shows a write throughput.
fn row_has_writes(screen: &str, name: &str) -> bool {
    let mut rows = screen.lines().filter(|line| line.starts_with(name));
    rows.any(|row| row.contains("KiB") || row.contains("MiB"))
}

fn check_screen_under_load(terminal: &TmuxTerminal) -> Result<()> {
    terminal.start_top()?;
    let screen = terminal.wait_until("all tables show the load", |screen| {
        row_has_writes(screen, "/busy")
            && row_has_writes(screen, "storage-3")
            && screen.contains(ESCAPED_PATH)
            && screen.contains("HEALTH OK")
            && screen.contains('█')
    })?;
    let lines: Vec<&str> = screen.lines().collect();
    ensure!(lines.len() == 24, "{screen}");
    ensure!(
        lines[0].starts_with("dfs") && lines[23].contains("q quit"),
        "{screen}"
    );
    ensure!(
        lines[8].starts_with("CLIENT") && row_has_writes(lines[9], ""),
        "{screen}"
    );
    ensure!(terminal.variable("pane_title")? != "owned");

    // Sort the nodes by name, descending, and select the last one.
    terminal.press(&["4", "S", "r", "End"])?;
    terminal.wait_for(&["[4 Nodes]", "STORAGE NODE▼", "3/3 storage-1"])?;
    terminal.press(&["p"])?;
    terminal.wait_for(&["PAUSED", "p resume"])?;
    terminal.press(&["p", "1"])?;

    terminal.resize("20", "4")?;
    terminal.wait_for(&["too small"])?;
    terminal.resize("140", "40")?;
    terminal.wait_until("the layout grows", |screen| {
        screen
            .lines()
            .nth(39)
            .is_some_and(|line| line.contains("p pause"))
    })?;
    terminal.resize("80", "24")?;
    terminal.press(&["q"])?;
    terminal.expect_exit(0)
}

fn check_output_without_terminal(cluster: &Cluster) -> Result<()> {
    wait::until("the text shows the load", || {
        cluster
            .dfsctl_ok(&["top"])
            .is_ok_and(|text| text.contains(ESCAPED_PATH) && !text.contains('\x1b'))
    })?;
    let sample: Value = serde_json::from_str(&cluster.dfsctl_ok(&["top", "--json"])?)?;
    let directories = sample["directories"].as_array().context("no directories")?;
    let busy = directories.iter().find(|entry| entry["path"] == "/busy");
    let busy = busy.with_context(|| sample.to_string())?;
    ensure!(busy["written_bytes_per_s"].as_f64() > Some(0.0), "{sample}");
    ensure!(
        sample["clients"][0]["operations_per_s"].as_f64() > Some(0.0),
        "{sample}"
    );
    ensure!(sample["nodes"][2]["state"] == "alive", "{sample}");
    Ok(())
}

#[test]
fn shows_load_and_outage_and_restores_the_terminal() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mut mount = cluster.mount()?;
    fs::create_dir(mount.join("busy"))?;
    fs::create_dir(mount.join(HOSTILE_NAME))?;
    let terminal = TmuxTerminal::start(&cluster)?;

    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let load = scope.spawn(|| generate_load(mount.path(), &stop));
        let checked = check_screen_under_load(&terminal)
            .and_then(|()| check_output_without_terminal(&cluster));
        stop.store(true, Ordering::Relaxed);
        load.join().expect("the load does not panic").and(checked)
    })?;
    mount.stop()?;

    for signal in [libc::SIGTERM, libc::SIGQUIT] {
        terminal.start_top()?;
        process::send(terminal.foreground_pid()?, signal)?;
        terminal.expect_exit(1)?;
    }

    terminal.start_top()?;
    terminal.wait_for(&["HEALTH"])?;
    cluster.kill("meta-1")?;
    terminal.wait_for(&["CLUSTER UNREACHABLE", "no metadata leader responded"])?;
    terminal.press(&["3"])?;
    terminal.wait_for(&["CLUSTER UNREACHABLE", "[3 Directories]"])?;
    cluster.start("meta-1")?;
    terminal.wait_for(&["HEALTH"])?;
    terminal.press(&["C-c"])?;
    terminal.expect_exit(0)?;

    drop(terminal);
    cluster.finish([])
}
