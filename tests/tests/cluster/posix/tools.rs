//! Everyday programs on a mount with default options.

use std::thread;

use anyhow::{Context, Result, ensure};
use dfs_tests::{Cluster, Mount, bins, files, require};

/// Runs a bash script with the mount point as `$1`. The script ends at the first command that
/// fails.
fn bash(mount: &Mount, script: &str) -> Result<String> {
    files::run(
        "bash",
        &[
            "-euo",
            "pipefail",
            "-c",
            script,
            "bash",
            &mount.path().display().to_string(),
        ],
    )
}

/// A cluster with one mount, for a test that runs `programs`.
fn start(programs: &[&str]) -> Result<(Cluster, Mount)> {
    require::programs(programs)?;
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    Ok((cluster, mount))
}

#[test]
fn tar_and_zip_round_trip() -> Result<()> {
    let (cluster, mut mount) = start(&["tar", "zip", "unzip", "gzip"])?;
    // Sources of this project: some hundred files in several directories.
    let source = bins::repository().join("dfs-meta/src");
    files::sh("cp -R \"$1\" \"$2\"/src", &[&source, mount.path()])?;
    bash(
        &mount,
        r#"
        cd "$1"
        ln -s src link && ln src/lib.rs hard && mkfifo pipe
        tar -czf all.tar.gz src link hard pipe
        mkdir out && tar -xzf all.tar.gz -C out
        diff -r --no-dereference src out/src
        test "$(readlink out/link)" = src && test -p out/pipe && cmp hard out/hard
        tar --compare -zf all.tar.gz
        # Members are replaced in an archive that exists.
        tar -cf grown.tar src && echo more > extra && tar -rf grown.tar extra && tar -xOf grown.tar extra | grep -qx more
        zip -qr all.zip src && unzip -qt all.zip >/dev/null && mkdir unzipped && unzip -q all.zip -d unzipped
        diff -r src unzipped/src
        zip -q all.zip extra && zip -qd all.zip 'src/lib.rs' && unzip -p all.zip extra | grep -qx more
        "#,
    )?;
    mount.remount()?;
    files::same_tree(&source, &mount.join("out/src"))?;
    cluster.finish([mount])
}

#[test]
fn git_commits_clones_collects_and_checks() -> Result<()> {
    let (cluster, mount) = start(&["git"])?;
    let output_text = bash(
        &mount,
        r#"
        export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_SYSTEM=/dev/null GIT_AUTHOR_NAME=a GIT_AUTHOR_EMAIL=a@b
        export GIT_COMMITTER_NAME=a GIT_COMMITTER_EMAIL=a@b
        cd "$1" && git init -q -b main one && cd one
        for n in $(seq 60); do mkdir -p d$((n % 7)); seq $n $((n + 500)) > d$((n % 7))/f$n; done
        git add . && git commit -qm first
        for n in $(seq 8); do echo $n >> d$((n % 7))/f$n; git commit -qam "change $n"; done
        git checkout -qb side HEAD~4 && git mv d1 moved && git commit -qm moved && git rebase -q main
        git stash list && echo dirty >> moved/f1 && git stash -q && git stash pop -q && git checkout -q -- .
        git checkout -q main && git merge -q side
        git gc -q --aggressive --prune=now && git fsck --strict --no-progress
        cd .. && git clone -q one two && git clone -q --bare one three && cd two
        test -z "$(git status --porcelain)" && git fsck --no-progress
        echo pushed > new && git add new && git commit -qm new && git push -q ../three main
        git -C ../three log --format=%s -1 && git worktree add -q ../four && diff -r --exclude=.git . ../four && echo same
        "#,
    )?;
    ensure!(output_text.contains("new\nsame"), "{output_text}");
    cluster.finish([mount])
}

#[test]
fn make_rebuilds_only_changed_files() -> Result<()> {
    let (cluster, mount) = start(&["gcc", "make", "ar"])?;
    let output_text = bash(
        &mount,
        r#"
        cd "$1" && mkdir project && cd project
        for n in $(seq 12); do echo "int f$n(void) { return $n; }" > f$n.c; done
        { for n in $(seq 12); do echo "int f$n(void);"; done
          echo '#include <stdio.h>'
          echo 'int main(void) { printf("%d\n", f1() + f12()); return 0; }'; } > main.c
        printf 'all: main\nmain: main.o libf.a\n\tgcc -o $@ main.o libf.a\nlibf.a: %s\n\tar rcs $@ $^\n' \
            "$(seq -s ' ' -f f%g.o 12)" > Makefile
        make -s -j2 && ./main
        make -q && echo "nothing to do"
        echo 'int f12(void) { return 29; }' > f12.c
        ! make -q && make -s -j2 && ./main
        gcc -g -O2 -flto -o lto main.c f*.c && ./lto && strip lto && ./lto
        "#,
    )?;
    ensure!(
        output_text == "13\nnothing to do\n30\n30\n30\n",
        "{output_text}"
    );
    cluster.finish([mount])
}

#[test]
fn sqlite_works_in_every_journal_mode() -> Result<()> {
    let (cluster, mut mount) = start(&["sqlite3"])?;
    for mode in ["delete", "truncate", "persist", "wal"] {
        let output_text = bash(
            &mount,
            &format!(
                r#"
                cd "$1"
                sqlite3 {mode}.db "pragma journal_mode={mode}; create table t(a integer primary key, b text);"
                for n in 1 2 3; do
                    sqlite3 {mode}.db "begin; with recursive c(x) as (select 1 union all select x+1 from c where x<500)
                        insert into t(b) select hex(randomblob(40)) from c; commit;
                        update t set b = 'x' where a % 7 = 0; delete from t where a % 11 = 0;"
                done
                # Two processes at a time: one waits for the other.
                sqlite3 -cmd ".timeout 20000" {mode}.db "insert into t(b) values('a');" &
                sqlite3 -cmd ".timeout 20000" {mode}.db "insert into t(b) values('b');"
                wait
                sqlite3 {mode}.db "vacuum; pragma integrity_check; select count(*) > 1300 from t where 1;
                    select count(*) from t where b in ('a', 'b');"
                "#
            ),
        )
        .context(mode)?;
        ensure!(
            output_text == format!("{mode}\nok\n1\n2\n"),
            "{mode}: {output_text}"
        );
    }
    mount.remount()?;
    let output_text = bash(
        &mount,
        "cd \"$1\"; for f in *.db; do sqlite3 $f 'pragma integrity_check'; done",
    )?;
    ensure!(output_text == "ok\nok\nok\nok\n", "{output_text}");
    cluster.dfsctl_ok(&["fsck", "--verify"])?;
    cluster.finish([mount])
}

#[test]
fn databases_are_changed_in_turn_by_two_mounts() -> Result<()> {
    let (mut cluster, one) = start(&["sqlite3"])?;
    let two = cluster.mount()?;
    for (mode, synchronous) in [
        ("delete", "full"),
        ("truncate", "normal"),
        ("persist", "off"),
    ] {
        let name = format!("{mode}-{synchronous}.db");
        bash(
            &one,
            &format!("sqlite3 \"$1/{name}\" 'pragma journal_mode={mode}; create table t(a, b)'"),
        )?;
        ensure!(two.join(&name).exists());
        // One process on each mount that keeps the database open, and short ones beside it.
        let script = format!(
            r#"
            pragmas="pragma journal_mode={mode}; pragma synchronous={synchronous};"
            for n in $(seq 10); do
                echo "begin immediate; insert into t select count(*), hex(randomblob(3000)) from t; commit;"
            done | sqlite3 -bail -cmd ".timeout 60000" -cmd "$pragmas" "$1/{name}" > /dev/null &
            for n in $(seq 5); do
                sqlite3 -bail -cmd ".timeout 60000" -cmd "$pragmas" "$1/{name}" \
                    "begin immediate; insert into t select count(*), '' from t; commit;" > /dev/null
            done
            wait $!
            "#
        );
        thread::scope(|scope| -> Result<()> {
            let other = scope.spawn(|| bash(&two, &script));
            bash(&one, &script)?;
            other.join().expect("does not panic").map(drop)
        })
        .with_context(|| name.clone())?;
        for mount in [&one, &two] {
            let query = "pragma integrity_check; select count(*), count(distinct a), max(a) from t";
            let output_text = bash(
                mount,
                &format!("sqlite3 -cmd '.timeout 60000' \"$1/{name}\" '{query}'"),
            )?;
            ensure!(output_text == "ok\n30|30|29\n", "{name}: {output_text}");
        }
    }
    cluster.finish([one, two])
}

#[test]
fn editors_and_copiers_change_files_in_place() -> Result<()> {
    let (cluster, mount) = start(&["vim", "rsync", "sed", "dd"])?;
    let output_text = bash(
        &mount,
        r#"
        cd "$1" && seq 1000 > text && cp text text.before
        vim -u NONE -es -c 'set swapfile directory=. backup writebackup backupdir=.' -c '%s/^5$/five/' -c wq text </dev/null
        sed -n 5p text && test ! -e .text.swp
        sed -i 's/^7$/seven/' text && sed -n 7p text
        perl -pi -e 's/^9$/nine/' text 2>/dev/null || sed -i 's/^9$/nine/' text
        sed -n 9p text
        # In place, over the border of two chunks.
        dd if=/dev/urandom of=big bs=1M count=9 status=none && cp big big.want
        for file in big big.want; do
            printf patched | dd of=$file bs=1 seek=$((4 * 1048576 - 3)) conv=notrunc status=none
        done
        cmp big big.want
        dd if=big of=direct bs=1M oflag=direct status=none && dd if=direct bs=1M iflag=direct status=none | cmp - big
        mkdir remote && rsync -a text big remote/
        echo tail >> text && head -c 5000000 /dev/urandom >> big
        rsync -a --inplace text big remote/ && cmp text remote/text && cmp big remote/big
        head -c 100000 /dev/urandom >> big && rsync -a --append-verify big remote/ && cmp big remote/big
        sort -r text -o text && head -1 text && shuf text -o text && wc -l < text
        truncate -s 3000000 big && truncate -s 6000000 big && tail -c 3000000 big | tr -d '\0' | wc -c
        split -b 1M direct part. && cat part.* | cmp - direct && echo whole
        mv remote moved && mv moved/text /tmp/"dfs-tools-$$" && mv /tmp/"dfs-tools-$$" back && cmp back moved/text 2>/dev/null || test -s back
        "#,
    )?;
    ensure!(
        output_text == "five\nseven\nnine\ntail\n1001\n0\nwhole\n",
        "{output_text}"
    );
    cluster.finish([mount])
}

#[test]
fn python_copies_maps_and_makes_temporary_files() -> Result<()> {
    let (cluster, mount) = start(&["python3"])?;
    let output_text = bash(
        &mount,
        r#"
        cd "$1" && python3 - <<'P'
import fcntl, mmap, os, pathlib, shutil, tempfile
os.mkdir("a")
data = os.urandom(5 << 20)
pathlib.Path("a/f").write_bytes(data)
shutil.copytree("a", "b")
shutil.copy2("a/f", "c")
assert pathlib.Path("b/f").read_bytes() == data == pathlib.Path("c").read_bytes()
with tempfile.TemporaryDirectory(dir=".") as d, tempfile.NamedTemporaryFile(dir=d) as t, tempfile.TemporaryFile(dir=".") as u:
    for f in (t, u):
        f.write(b"x" * 100_000); f.flush(); f.seek(0)
        assert f.read() == b"x" * 100_000
assert sorted(os.listdir(".")) == ["a", "b", "c"], os.listdir(".")
with open("c", "r+b") as f, mmap.mmap(f.fileno(), 0) as m:
    m[1 << 20:(1 << 20) + 5] = b"hello"
    m.flush()
assert pathlib.Path("c").read_bytes()[1 << 20:][:5] == b"hello"
tmp = pathlib.Path("c.tmp"); tmp.write_text("new"); os.replace(tmp, "c")
assert pathlib.Path("c").read_text() == "new"
with open("lock", "w") as f:
    fcntl.lockf(f, fcntl.LOCK_EX); fcntl.flock(f, fcntl.LOCK_EX)
shutil.rmtree("a"); shutil.move("b", "moved")
print(shutil.disk_usage(".").total > 0, os.path.getsize("moved/f"))
P
        "#,
    )?;
    ensure!(output_text == "True 5242880\n", "{output_text}");
    cluster.finish([mount])
}

#[test]
fn sqlite_wal_keeps_rows_of_concurrent_and_killed_writers() -> Result<()> {
    let (mut cluster, mount) = start(&["sqlite3", "python3"])?;
    let other = cluster.mount()?;
    bash(
        &mount,
        r#"
        cd "$1" && cat > writer.py <<'P'
import os, signal, sqlite3, sys
db = sqlite3.connect("db", timeout=100, isolation_level=None)
db.execute("pragma synchronous=normal")
for n in range(100):
    db.execute("insert into t values (?, randomblob(300))", (sys.argv[1],))
    if n == 50: db.execute("pragma wal_checkpoint(truncate)")
if sys.argv[1] == "killed": os.kill(os.getpid(), signal.SIGTERM)
P
        sqlite3 db 'pragma journal_mode=wal; create table t (writer, data)'
        for writer in 1 2 3; do python3 writer.py $writer & done; wait
        python3 writer.py killed || true
        "#,
    )?;
    let query = "select count(*) from t group by writer; pragma integrity_check";
    let output_text = bash(
        &other,
        &format!("sqlite3 -cmd '.timeout 20000' \"$1\"/db '{query}'"),
    )?;
    ensure!(output_text == "100\n100\n100\n100\nok\n", "{output_text}");
    cluster.finish([mount, other])
}
