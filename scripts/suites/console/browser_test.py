"""Tests the web console of a `dfsctl dev up` cluster in headless Chromium. Run it through scripts/suites/console.sh.

The steps share one cluster and run in order. Every change that the console makes is verified outside the console, with
dfsctl or on the mount.
"""

import argparse
import json
import os
import re
import socket
import ssl
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from playwright.sync_api import expect, sync_playwright

DESKTOP = {"width": 1360, "height": 850}
PHONE = {"width": 375, "height": 740}
# An upper bound for a busy machine. Most conditions hold within a few seconds.
TIMEOUT_S = 60

# Must match --chunk-size in scripts/suites/console.sh.
CHUNK_BYTES = 256 << 10
# Each of these is more than one page.
MODEL_CHUNKS = 40
LARGE_DIRECTORY = [f"frame-{index:05}.jpg" for index in range(320)]
REMOVED_FILES = [f"job-{index:03}.log" for index in range(60)]

MARKUP_NAME = "<img src=x onerror=alert(1)>"
# Names, and the text that the console must show for them.
HOSTILE_NAMES = {
    MARKUP_NAME.encode(): MARKUP_NAME,
    b"\"'><svg onload=alert(2)>": "\"'><svg onload=alert(2)>",
    b"100% a+b&c=d?e#f%2F": "100% a+b&c=d?e#f%2F",
    b"  two  spaces ": "  two  spaces ",
    b"line\nbreak\x1b[0m\\": "line\\nbreak\\033[0m\\\\",
    b"latin-1 \xe9\xff": "latin-1 \\351\\377",
    "invoice\u202efdp.exe".encode(): "invoice\\342\\200\\256fdp.exe",
    b"w" * 255: "w" * 255,
}
LABELS = "id,label\n1,cat\n2,dog\n"
SECRET_CONTENT = "file contents must never appear in the console"


def check_equal(actual, expected, what):
    if actual != expected:
        raise AssertionError(f"{what}: expected {expected!r}, got {actual!r}")


def wait_until(condition, what):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting until {what}")
        time.sleep(0.2)


class Cluster:
    """The cluster under test, as seen by dfsctl and by a mount."""

    def __init__(self, directory, mount):
        self.directory = directory
        self.mount = mount

    def run(self, *arguments):
        return subprocess.run(["dfsctl", *arguments], check=True, stdout=subprocess.PIPE, timeout=2 * TIMEOUT_S).stdout

    def query(self, *arguments):
        return json.loads(self.run(*arguments, "--json"))

    def process(self, command, name):
        self.run("dev", command, name, "--dir", self.directory)

    @contextmanager
    def console(self, port, *options):
        """Runs another console with token files, as the service does, and yields its login URLs."""
        command = ["dfsctl", "console", "--json", "--listen", f"127.0.0.1:{port}", *options]
        command += ["--token-file", f"{self.directory}/admin.token"]
        command += ["--read-only-token-file", f"{self.directory}/read-only.token"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            try:
                yield json.loads(process.stdout.readline())
            finally:
                process.terminate()
        check_equal(process.returncode, 0, "exit status of the console")

    def admin_state(self, name):
        return next(node["admin"] for node in self.query("node", "list") if node["name"] == name)

    def snapshots(self, path):
        return [snapshot["name"] for snapshot in self.query("snapshot", "list", path)]

    def populate(self):
        for directory in ["archive", "datasets/frames", "datasets/models", "hostile", "reports/2026", "scratch"]:
            (self.mount / directory).mkdir(parents=True)
        (self.mount / "datasets/models/model.bin").write_bytes(os.urandom(MODEL_CHUNKS * CHUNK_BYTES))
        (self.mount / "datasets/latest").symlink_to("models/model.bin")
        (self.mount / "datasets/README.md").write_text(SECRET_CONTENT)
        (self.mount / "reports/labels.csv").write_text(LABELS)
        (self.mount / "reports/summary.txt").write_text("first version")
        (self.mount / "reports/2026/q3.pdf").write_text("third quarter")
        for name in LARGE_DIRECTORY:
            (self.mount / "datasets/frames" / name).touch()
        for name in HOSTILE_NAMES:
            directory = self.mount / "hostile" / os.fsdecode(name)
            directory.mkdir()
            (directory / os.fsdecode(name)).write_bytes(name)
        (self.mount / MARKUP_NAME).write_text("markup")
        for name in REMOVED_FILES:
            (self.mount / "scratch" / name).write_text(name)
            (self.mount / "scratch" / name).unlink()
        self.run("--quiet", "quota", "set", "/datasets", "--bytes", "16M", "--inodes", "1000")
        self.run("--quiet", "policy", "set", "/archive", "--write-once", "--trash-retention", "7d")
        self.run("wait", "replicated")


class ConsoleBrowser:
    """A browser tab that records console errors, dialogs and requests to other hosts."""

    def __init__(self, browser, login_url, screenshots, **options):
        parts = urlsplit(login_url)
        self.login_url = login_url
        self.origin = f"{parts.scheme}://{parts.netloc}"
        self.screenshots = screenshots
        self.problems = []
        self.context = browser.new_context(base_url=self.origin, viewport=DESKTOP, color_scheme="light", **options)
        self.context.set_default_timeout(TIMEOUT_S * 1000)
        self.context.on("console", self.on_console_message)
        self.context.on("weberror", lambda error: self.problems.append(f"uncaught exception: {error.error}"))
        self.context.on("dialog", self.on_dialog)
        self.context.on("request", self.on_request)
        self.page = self.context.new_page()

    def on_console_message(self, message):
        if message.type in ("error", "warning"):
            self.problems.append(f"console {message.type}: {message.text} ({message.location['url']})")

    def on_dialog(self, dialog):
        self.problems.append(f"injected script opened a dialog: {dialog.message}")
        dialog.dismiss()

    def on_request(self, request):
        if not request.url.startswith(self.origin + "/"):
            self.problems.append(f"request to another host: {request.url}")

    def open(self, url, status=200):
        check_equal(self.page.goto(url).status, status, f"status of {url}")
        if status != 200:
            # Chromium logs every error status of a page.
            self.page.wait_for_timeout(100)
            self.problems = [problem for problem in self.problems if f"a status of {status} " not in problem]

    def follow(self, locator):
        """Clicks a link or a form's button, and waits for the new page."""
        with self.page.expect_navigation() as navigation:
            locator.click()
        check_equal(navigation.value.status, 200, f"status of {self.page.url}")

    def submit(self, field, text):
        self.page.fill(f"input[name={field}]", text)
        self.follow(self.page.locator(f"form:has(input[name={field}]) button"))

    def confirm(self, notice):
        self.follow(self.page.locator("#confirm"))
        expect(self.page.locator("#notice")).to_contain_text(notice)

    def texts(self, selector):
        return self.page.locator(selector).all_text_contents()

    def texts_of_all_pages(self, selector):
        pages = [self.texts(selector)]
        while self.page.locator("a[rel=next]").count() > 0:
            self.follow(self.page.locator("a[rel=next]"))
            pages.append(self.texts(selector))
        if len(pages) < 2:
            raise AssertionError(f"{self.page.url} is not paginated")
        return [text for texts in pages for text in texts]

    def row(self, text):
        return self.page.locator("tbody tr").filter(has=self.page.get_by_text(text, exact=True))

    def inspect(self, name):
        """Checks that the current page fits a phone and has caused no problem, and saves its screenshots."""
        self.screenshot(name, "light")
        if self.screenshots:
            self.page.emulate_media(color_scheme="dark")
            self.screenshot(name, "dark")
            self.page.emulate_media(color_scheme="light")
        self.page.set_viewport_size(PHONE)
        self.screenshot(name, "phone")
        overflowing = self.page.evaluate(
            """[...document.querySelectorAll("html, .card")]
                .filter((element) => element.scrollWidth > element.clientWidth)
                .map((element) => element.cloneNode().outerHTML)"""
        )
        self.page.set_viewport_size(DESKTOP)
        check_equal(overflowing, [], f"elements of {name} that overflow at phone width")
        check_equal(self.problems, [], f"problems up to {name}")

    def screenshot(self, name, variant):
        if self.screenshots:
            self.page.screenshot(path=self.screenshots / f"{name}-{variant}.png", full_page=True)

    @contextmanager
    def without_reload(self):
        self.page.evaluate("window.isSameDocument = true")
        yield
        check_equal(self.page.evaluate("window.isSameDocument"), True, "the page was not reloaded")

    def expect_health(self, level):
        expect(self.page.locator("#health")).to_have_attribute("data-level", level)

    def open_node(self, name):
        self.open("/nodes")
        self.follow(self.page.get_by_role("link", name=name, exact=True))


def test_login(console, cluster):
    requests = console.context.request
    for url in ["/", "/files", "/trash", "/nodes/1", "/?token=wrong", "/?token="]:
        check_equal(requests.get(url).status, 401, f"status of {url} without a login")
    check_equal(requests.post("/nodes/1/drain").status, 401, "status of an action without a login")
    console.open("/", status=401)
    console.inspect("login")

    console.open(console.login_url)
    expect(console.page.locator("h1")).to_have_text("Overview")
    check_equal(console.page.url, console.origin + "/", "address after the login")
    check_equal(requests.get("/files").status, 200, "status with the login cookie")


def test_forged_actions_are_rejected(console, cluster):
    url = "/snapshots/create?path=/datasets&name=forged"
    console.open(url)
    token = console.page.locator("input[name=csrf]").get_attribute("value")
    for what, form, headers in [
        ("no CSRF token", {}, {}),
        ("a wrong CSRF token", {"csrf": "0" * len(token)}, {}),
        ("another origin", {"csrf": token}, {"Origin": "http://127.0.0.1:1"}),
        ("a cross-site request", {"csrf": token}, {"Sec-Fetch-Site": "cross-site"}),
    ]:
        response = console.context.request.post(url, form=form, headers=headers)
        check_equal(response.status, 403, f"status of an action with {what}")
    check_equal(cluster.snapshots("/datasets"), [], "snapshots after forged requests")


def test_every_page(console, cluster):
    console.open("/")
    console.expect_health("ok")
    sections = console.texts(".sidebar nav a")
    check_equal(len(sections), 8, f"number of sections in {sections}")
    for section in sections:
        console.follow(console.page.locator(".sidebar nav a", has_text=section))
        console.inspect(section.lower().replace(" ", "-"))
    console.open_node("storage-1")
    console.inspect("node")
    for name, url, text in [
        ("checks", "/checks", "checks"),
        ("subvolume", "/files?path=/datasets", "63 % of 16.0 MiB"),
        ("empty-directory", "/files?path=/archive", "write-once"),
        ("symlink", "/files?path=/datasets/latest", "models/model.bin"),
        ("small-file", "/files?path=/datasets/README.md", "1 extent fully replicated"),
    ]:
        console.open(url)
        expect(console.page.locator("#content")).to_contain_text(text)
        console.inspect(name)
    check_equal(SECRET_CONTENT in console.page.content(), False, "the page has the file's content")
    console.open("/files?path=/missing", status=404)
    console.inspect("not-found")


def test_versions(console, cluster):
    version = cluster.run("--version").decode().split()[1]
    console.open("/nodes")
    check_equal(console.texts(".version-cell"), [version] * 5, "versions of the storage nodes")
    console.open_node("storage-1")
    check_equal(console.texts("dt:text-is('Version') + dd"), [version], "version of a storage node")
    console.open("/metadata")
    check_equal(console.texts("dt:text-is('Version') + dd"), [version] * 3, "versions of the metadata nodes")


def open_https(console, url, authority):
    """Verifies the certificate at `url` against the PEM text `authority`, and logs in with a new browser profile."""
    parts = urlsplit(url)
    check_equal(parts.scheme, "https", "scheme of the login URL")
    with socket.create_connection((parts.hostname, parts.port), TIMEOUT_S) as connection:
        ssl.create_default_context(cadata=authority).wrap_socket(connection, server_hostname=parts.hostname).close()
    # Playwright cannot add an authority to Chromium.
    tab = ConsoleBrowser(console.context.browser, url, console.screenshots, ignore_https_errors=True)
    tab.open(url)
    expect(tab.page.locator("h1")).to_have_text("Overview")
    return tab


def test_https_login_survives_a_restart(console, cluster):
    authority = cluster.run("ca", "status", "--pem").decode()
    with cluster.console(0, "--tls-name", "127.0.0.1") as urls:
        port = urlsplit(urls["url"]).port
        # More peers than the console admits, none of which starts its handshake.
        silent_peers = [socket.create_connection(("127.0.0.1", port), TIMEOUT_S) for _ in range(200)]
        tab = open_https(console, urls["url"], authority)
        for peer in silent_peers:
            peer.close()
        cookies = [(cookie["name"], cookie["secure"], cookie["httpOnly"]) for cookie in tab.context.cookies()]
        check_equal(cookies, [(f"__Host-dfs_console_{port}", True, True)], "cookies")
        check_equal(tab.problems, [], "problems over HTTPS")
    banner = tab.page.locator("#banner .alert")
    expect(banner).to_contain_text("The console is unreachable")
    with cluster.console(port, "--tls-name", "127.0.0.1") as new_urls:
        check_equal(new_urls, urls, "login URLs after the restart")
        expect(banner).to_have_count(0)
        tab.open("/snapshots/create?path=/archive&name=over-https")
        tab.confirm("Created snapshot over-https")
        check_equal(cluster.snapshots("/archive"), ["over-https"], "snapshots")
        tab.context.close()


def test_read_only_login_with_own_certificate(console, cluster):
    certificate, key = Path(cluster.directory, "console.crt"), Path(cluster.directory, "console.key")
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=console -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*request.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
    with cluster.console(0, "--tls-cert", certificate, "--tls-key", key) as urls:
        admin = open_https(console, urls["url"], certificate.read_text())
        viewer = open_https(console, urls["read_only_url"], certificate.read_text())
        expect(admin.page.locator("#role")).to_have_count(0)
        expect(viewer.page.locator("#role")).to_have_text("Read-only")
        for url in ["/nodes", "/nodes/1", "/trash", "/snapshots?path=/archive"]:
            viewer.open(url)
            # The label of a button that leads to an action ends with an ellipsis.
            check_equal(viewer.texts(".button:visible:has-text('…')"), [], f"actions on {url}")
            viewer.inspect("read-only-" + re.sub(r"\W+", "-", url[1:]))

        action = "/snapshots/create?path=/datasets&name=denied"
        admin.open(action)
        token = admin.page.locator("input[name=csrf]").get_attribute("value")
        viewer.open(action)
        expect(viewer.page.locator("#content")).to_contain_text("This login is read-only")
        viewer.inspect("read-only-preview")
        # The console shares the result of a refresh between tabs.
        for tab in (admin, viewer):
            text = tab.context.request.get(action, headers={"X-Console-Refresh": "1"}).text()
            check_equal(token in text, tab is admin, "the preview has the CSRF token")
        check_equal(viewer.context.request.post(action, form={"csrf": token}).status, 403, "status of an action")
        check_equal(cluster.snapshots("/datasets"), [], "snapshots after the action of a read-only login")
        admin.context.close()
        viewer.context.close()


def test_hostile_names(console, cluster):
    page = console.page
    console.open("/files")
    expect(page.get_by_role("link", name=MARKUP_NAME, exact=True)).to_be_visible()
    console.open("/files?path=/hostile")
    shown = [HOSTILE_NAMES[name] for name in sorted(HOSTILE_NAMES)]
    check_equal(console.texts("#entries tbody a"), shown, "names")
    check_equal(page.locator("#content img, #content [onload]").count(), 0, "injected elements")
    console.inspect("hostile-names")

    links = [link.get_attribute("href") for link in page.locator("#entries tbody a").all()]
    for link, name in zip(links, shown, strict=True):
        console.open(link)
        # The form carries the name of the directory, and the typed name is that of the file in it.
        console.submit("go", name)
        check_equal(console.texts(".breadcrumbs a"), ["Files", "hostile", name, name], "breadcrumbs")
        expect(page.locator("#verdict")).to_be_visible()
    console.inspect("long-name")


def test_pagination(console, cluster):
    console.open("/files?path=/datasets/frames")
    console.inspect("large-directory")
    check_equal(console.texts_of_all_pages("#entries tbody a"), LARGE_DIRECTORY, "entries")
    console.submit("go", "frame-003")
    check_equal(console.texts("#entries tbody a"), LARGE_DIRECTORY[300:], "entries from a prefix on")
    console.follow(console.page.locator("#measure"))
    expect(console.page.locator("#usage")).to_have_text(f"0 B in {len(LARGE_DIRECTORY) + 1} inodes")

    console.submit("go", "/datasets/models/model.bin")
    console.inspect("file")
    offsets = [int(text.replace(",", "")) for text in console.texts_of_all_pages("#extents td:first-child")]
    layout = cluster.query("explain", "--chunks", "/datasets/models/model.bin")["layout"]
    check_equal(offsets, [extent["offset"] for extent in layout], "extents")
    check_equal(console.texts("#extents tr:last-child .holders a"), sorted(layout[-1]["nodes"]), "replicas")

    console.open("/trash")
    console.submit("prefix", "/scratch/")
    expected = [f"/scratch/{name}" for name in REMOVED_FILES]
    check_equal(console.texts_of_all_pages("#entries .name"), expected, "trash entries")


def test_trash_restore(console, cluster):
    page = console.page
    name = b"latin-1 \xe9\xff"
    directory = cluster.mount / "hostile" / os.fsdecode(name)
    file = directory / os.fsdecode(name)
    file.unlink()
    directory.rmdir()
    shown = f"/hostile/{HOSTILE_NAMES[name]}"
    console.open("/trash?prefix=/hostile")
    console.follow(console.row(f"{shown}/{HOSTILE_NAMES[name]}").get_by_role("link"))
    expect(page.locator(".paths")).to_contain_text(f"{shown}/ (owner")
    console.inspect("trash-restore")
    check_equal(directory.exists(), False, "the preview has created the directory")
    console.confirm("Restored")
    wait_until(file.exists, "the restored file appears")
    check_equal(file.read_bytes(), name, "restored content")

    # An existing file is never overwritten.
    file = cluster.mount / MARKUP_NAME
    file.write_text("replacement")
    console.open("/trash")
    console.follow(console.row(f"/{MARKUP_NAME}").get_by_role("link"))
    expect(page.locator("#content .alert.err")).to_contain_text("The destination exists")
    expect(page.locator("#confirm")).to_have_count(0)
    console.inspect("trash-restore-blocked")
    console.submit("to", f"/{MARKUP_NAME}.old")
    console.confirm(f"Restored /{MARKUP_NAME}.old")
    check_equal(cluster.run("cat", f"/{MARKUP_NAME}.old"), b"markup", "restored content")
    check_equal(cluster.run("cat", f"/{MARKUP_NAME}"), b"replacement", "current content")


def test_snapshots(console, cluster):
    page = console.page
    reports = cluster.mount / "reports"
    console.open("/files?path=/reports")
    console.follow(page.locator("#snapshots"))
    console.submit("name", "monday")
    expect(page.locator("#content")).to_contain_text("becomes a subvolume")
    console.inspect("snapshot-create")
    subvolumes = [subvolume["path"] for subvolume in cluster.query("subvolume", "list")]
    check_equal(subvolumes, ["/archive", "/datasets"], "subvolumes after the preview")
    console.confirm("Created snapshot monday")
    check_equal(cluster.snapshots("/reports"), ["monday"], "snapshots")

    (reports / "labels.csv").unlink()
    (reports / "2026/q3.pdf").unlink()
    (reports / "summary.txt").write_text("second version")
    (reports / "draft.txt").write_text("new")

    # One file, found by browsing the snapshot.
    console.follow(page.get_by_role("link", name="monday", exact=True))
    check_equal(console.texts("#entries tbody a"), ["2026", "labels.csv", "summary.txt"], "entries of the snapshot")
    console.inspect("snapshot-browse")
    console.submit("go", "2026/q3.pdf")
    console.follow(page.locator("#restore"))
    check_equal(console.texts(".paths li"), ["/reports/2026/q3.pdf"], "changes")
    console.confirm("Started the restore")
    expect(page.locator("#state")).to_have_text("finished")
    console.inspect("snapshot-restore-finished")
    check_equal(cluster.run("cat", "/reports/2026/q3.pdf"), b"third quarter", "restored content")
    check_equal(cluster.run("cat", "/reports/summary.txt"), b"second version", "content outside the restored path")

    # The whole directory.
    console.open("/snapshots?path=/reports")
    console.follow(console.row("monday").first.get_by_role("link", name="Restore"))
    for heading, paths in [
        ("Will be deleted", ["/reports/draft.txt"]),
        ("Will be reverted", ["/reports/2026/q3.pdf", "/reports/summary.txt"]),
        ("Will be recreated", ["/reports/labels.csv"]),
    ]:
        check_equal(console.texts(f"h3:has-text('{heading}') + ul li"), paths, heading)
    console.inspect("snapshot-restore")
    check_equal(len(cluster.snapshots("/reports")), 2, "snapshots after the preview")

    # As if the tab were closed after the confirmation: the page that shows the progress is never opened.
    form = {"csrf": page.locator("input[name=csrf]").get_attribute("value")}
    check_equal(console.context.request.post(page.url, form=form, max_redirects=0).status, 303, "status of the restore")
    console.open("/snapshots?path=/reports")
    expect(page.locator("#restores .badge")).to_have_text(["finished", "finished"])
    console.follow(page.get_by_role("link", name="Measure").first)
    console.inspect("snapshots")
    names = [entry["name"] for entry in cluster.query("ls", "/reports")]
    check_equal(names, ["2026", "labels.csv", "summary.txt"], "entries after the restore")
    check_equal(cluster.run("cat", "/reports/labels.csv").decode(), LABELS, "recreated content")
    check_equal(cluster.run("cat", "/reports/summary.txt"), b"first version", "reverted content")
    safety_snapshot = cluster.snapshots("/reports")[-1]
    check_equal(cluster.run("cat", f"/reports/.snapshot/{safety_snapshot}/draft.txt"), b"new", "saved content")


def test_maintenance(console, cluster):
    console.open_node("storage-2")
    console.follow(console.page.locator("#maintenance button"))
    console.inspect("maintenance")
    check_equal(cluster.admin_state("storage-2"), "in service", "state after the preview")
    console.confirm("storage-2")
    check_equal(cluster.admin_state("storage-2"), "maintenance", "state")
    console.follow(console.page.locator("#end-maintenance"))
    console.confirm("storage-2")
    check_equal(cluster.admin_state("storage-2"), "in service", "state after the maintenance")


def test_node_failure_and_repair(console, cluster):
    page = console.page
    model = "/datasets/models/model.bin"
    victim = "storage-1"
    # Repair must be slow enough to be observed.
    cluster.run("repair", "limits", "--rate", "64K")
    overview = console.page
    console.open("/")
    console.expect_health("ok")
    with console.without_reload():
        cluster.process("kill", victim)
        console.expect_health("warn")
        expect(page.locator("#checks")).to_contain_text(victim)
        expect(page.locator("#repair-progress")).to_contain_text("Replicas to create")
        console.inspect("overview-degraded")

        console.page = console.context.new_page()
        console.open(f"/files?path={model}")
        expect(console.page.locator("#verdict")).to_contain_text("under-replicated")
        expect(console.page.locator(".holder", has_text=victim)).to_contain_text("dead")
        console.inspect("file-degraded")
        for name in ["nodes", "checks", "events"]:
            console.open(f"/{name}")
            expect(console.page.locator("#content")).to_contain_text(victim)
            console.inspect(f"{name}-degraded")
        console.open_node(victim)
        console.inspect("node-degraded")
        console.page.close()
        console.page = overview

        cluster.run("repair", "limits", "--rate", "0")
        expect(page.locator("#repair")).to_contain_text("Nothing to repair")
        replicas = cluster.query("stat", model)["layout"]["replicas"]
        check_equal(list(replicas), ["3"], "numbers of live replicas after the repair")
        console.inspect("overview-repaired")
        cluster.process("start", victim)
        console.expect_health("ok")


def test_drain(console, cluster):
    console.open_node("storage-3")
    console.follow(console.page.locator("#drain"))
    expect(console.page.locator("#content")).to_contain_text("To copy")
    console.inspect("drain")
    check_equal(cluster.admin_state("storage-3"), "in service", "state after the preview")
    console.confirm("storage-3")
    expect(console.page.locator("#state")).to_have_text(re.compile("drained"))
    check_equal(cluster.admin_state("storage-3"), "drained", "state")
    console.follow(console.page.locator("#undrain"))
    console.confirm("storage-3")
    check_equal(cluster.admin_state("storage-3"), "in service", "state after the undrain")


def test_unreachable_cluster(console, cluster):
    banner = console.page.locator("#banner .alert")
    members = ["meta-1", "meta-2", "meta-3"]
    console.open("/files")
    expect(banner).to_have_count(0)
    with console.without_reload():
        for member in members:
            cluster.process("pause", member)
        expect(console.page.locator("#health")).to_have_text("Unreachable")
        expect(banner).to_contain_text("unreachable")
        console.inspect("unreachable")
        for member in members:
            cluster.process("resume", member)
        expect(banner).to_have_count(0)
        cluster.run("mkdir", "/after-the-outage")
        expect(console.row("after-the-outage")).to_be_visible()


STEPS = [
    test_login,
    test_forged_actions_are_rejected,
    test_every_page,
    test_versions,
    test_https_login_survives_a_restart,
    test_read_only_login_with_own_certificate,
    test_hostile_names,
    test_pagination,
    test_trash_restore,
    test_snapshots,
    test_maintenance,
    test_node_failure_and_repair,
    test_drain,
    test_unreachable_cluster,
]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", help="directory of the cluster")
    parser.add_argument("mount", type=Path, help="its mount point")
    parser.add_argument("--screenshots", type=Path, metavar="DIR", help="save every page in DIR")
    args = parser.parse_args()
    if args.screenshots:
        args.screenshots.mkdir(parents=True, exist_ok=True)

    cluster = Cluster(args.cluster, args.mount)
    cluster.populate()
    expect.set_options(timeout=TIMEOUT_S * 1000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=os.environ.get("CHROMIUM"))
        console = ConsoleBrowser(browser, os.environ["DFS_CONSOLE_URL"], args.screenshots)
        for step in STEPS:
            started = time.monotonic()
            try:
                step(console, cluster)
                check_equal(console.problems, [], "problems")
            except Exception:
                print(f"{step.__name__} failed at {console.page.url}:\n{console.page.inner_text('body')}", flush=True)
                raise
            print(f"    {step.__name__}: {time.monotonic() - started:.1f} s", flush=True)
        browser.close()


if __name__ == "__main__":
    main()
