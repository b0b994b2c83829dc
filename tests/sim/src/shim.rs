//! Replaces the functions of the C library through which a process perceives the outside world.
//!
//! The definitions in this module take precedence over those of the C library because they are part
//! of the program. On threads that are not part of a simulation, each function is a plain system
//! call. Within a simulation, clocks and random numbers come from the [`World`]. Changes to files
//! below its directory are recorded, so that a crash can undo what was never synced. A runtime that
//! waits for events returns control to the scheduler.

#![expect(
    unsafe_code,
    reason = "these are C functions by nature; each is a few lines around one system call"
)]

use std::{
    ffi::{CStr, VaList},
    os::{
        fd::RawFd,
        raw::{c_char, c_int, c_long, c_uint, c_void},
    },
    path::PathBuf,
};

use libc::{clockid_t, iovec, mode_t, off_t, size_t, ssize_t, timespec};

use crate::world::World;

/// Refers to all replaced functions, so that the linker includes them.
pub(crate) fn installed() -> usize {
    let functions: [*const (); 23] = [
        clock_gettime as *const (),
        getrandom as *const (),
        getentropy as *const (),
        epoll_wait as *const (),
        open64 as *const (),
        open as *const (),
        close as *const (),
        write as *const (),
        writev as *const (),
        pwrite64 as *const (),
        preadv2 as *const (),
        ftruncate64 as *const (),
        fsync as *const (),
        fdatasync as *const (),
        syncfs as *const (),
        rename as *const (),
        linkat as *const (),
        unlink as *const (),
        mkdir as *const (),
        rmdir as *const (),
        statvfs as *const (),
        nanosleep as *const (),
        syscall as *const (),
    ];
    functions
        .iter()
        .filter(|function| !function.is_null())
        .count()
}

/// Makes the kernel use fixed memory addresses from the next start of the program on. Returns
/// `true` if no restart is needed, because they are already in use or not available.
pub(crate) fn fix_addresses() -> bool {
    const QUERY: libc::c_ulong = 0xffff_ffff;
    // SAFETY: the call only reads and sets flags of this process.
    let now = unsafe { libc::personality(QUERY) };
    if now < 0 || now & libc::ADDR_NO_RANDOMIZE != 0 {
        return true;
    }
    // SAFETY: as above.
    unsafe { libc::personality((now | libc::ADDR_NO_RANDOMIZE) as libc::c_ulong) < 0 }
}

fn fail(errno: c_int) -> c_int {
    // SAFETY: the errno location of this thread is always valid.
    unsafe { *libc::__errno_location() = errno };
    -1
}

fn path_of(path: *const c_char) -> PathBuf {
    use std::os::unix::ffi::OsStrExt as _;
    // SAFETY: callers of these functions pass C strings.
    let text = unsafe { CStr::from_ptr(path) };
    PathBuf::from(std::ffi::OsStr::from_bytes(text.to_bytes()))
}

#[unsafe(no_mangle)]
extern "C" fn clock_gettime(clock: clockid_t, out: *mut timespec) -> c_int {
    let now = World::with(|world| match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => world.wall_ns(),
        _ => world.monotonic_ns(),
    });
    match now {
        Some(ns) => {
            let time = timespec {
                tv_sec: i64::try_from(ns / 1_000_000_000).unwrap_or(i64::MAX),
                tv_nsec: (ns % 1_000_000_000) as c_long,
            };
            // SAFETY: the caller provides space for a timespec.
            unsafe { out.write(time) };
            0
        }
        // SAFETY: the system call has the signature of this function.
        None => unsafe { libc::syscall(libc::SYS_clock_gettime, clock, out) as c_int },
    }
}

#[unsafe(no_mangle)]
extern "C" fn nanosleep(request: *const timespec, remaining: *mut timespec) -> c_int {
    // A sleeping thread would stop the whole simulation. Nothing in it may wait for real time.
    if World::with(|_| ()).is_some() {
        return 0;
    }
    // SAFETY: the system call has the signature of this function.
    unsafe { libc::syscall(libc::SYS_nanosleep, request, remaining) as c_int }
}

#[unsafe(no_mangle)]
extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    // Libraries test for the system call with an empty buffer, which may be null.
    if length == 0 {
        return 0;
    }
    let filled = World::with(|world| {
        // SAFETY: the caller provides space for `length` bytes.
        let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
        world.entropy(bytes);
    });
    match filled {
        Some(()) => length as ssize_t,
        // SAFETY: the system call has the signature of this function.
        None => unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as ssize_t },
    }
}

#[unsafe(no_mangle)]
extern "C" fn getentropy(buffer: *mut c_void, length: size_t) -> c_int {
    if getrandom(buffer, length, 0) == length as ssize_t {
        0
    } else {
        -1
    }
}

#[unsafe(no_mangle)]
extern "C" fn epoll_wait(
    epoll: c_int,
    events: *mut libc::epoll_event,
    max: c_int,
    timeout: c_int,
) -> c_int {
    if World::with(|world| world.runtime_waits(timeout)).unwrap_or(false) {
        return 0;
    }
    let no_mask: *const c_void = std::ptr::null();
    // SAFETY: the system call has the signature of this function, plus a signal mask, which is
    // omitted.
    unsafe {
        libc::syscall(
            libc::SYS_epoll_pwait,
            epoll,
            events,
            max,
            timeout,
            no_mask,
            8usize,
        ) as c_int
    }
}

fn open_at(path: *const c_char, flags: c_int, mode: mode_t) -> c_int {
    let open = || {
        // SAFETY: the system call takes these arguments.
        unsafe {
            libc::syscall(
                libc::SYS_openat,
                libc::AT_FDCWD,
                path,
                flags | libc::O_LARGEFILE,
                mode,
            ) as c_int
        }
    };
    let opened = World::on_files(|world| {
        let path = path_of(path);
        if !world.disks().covers(&path) {
            return open();
        }
        let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
        let is_new = flags & libc::O_CREAT != 0 && !path.exists();
        let truncates = flags & libc::O_TRUNC != 0 && writes;
        let has_crashed = if is_new || truncates {
            !world.before_disk_operation(false)
        } else {
            writes && world.is_dying()
        };
        if has_crashed {
            return fail(libc::EIO);
        }
        if let Some(errno) = world.disk_fault(&path, writes && flags & libc::O_CREAT != 0) {
            return fail(errno);
        }
        if truncates && !is_new {
            world.disks().before_truncate(&path, 0);
        }
        let fd = open();
        if fd >= 0 {
            world.disks().opened(fd, &path, is_new);
        }
        fd
    });
    opened.unwrap_or_else(open)
}

/// Returns the mode argument of open(2), which the caller passes only if it may create a file.
///
/// # Safety
/// `rest` holds the arguments after `flags` in a call of open(2).
unsafe fn creation_mode(flags: c_int, mut rest: VaList<'_>) -> mode_t {
    if flags & libc::O_CREAT != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE {
        // SAFETY: open(2) requires a mode with these flags.
        unsafe { rest.next_arg() }
    } else {
        0
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn open64(path: *const c_char, flags: c_int, rest: ...) -> c_int {
    // SAFETY: this function has the arguments of open(2).
    open_at(path, flags, unsafe { creation_mode(flags, rest) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn open(path: *const c_char, flags: c_int, rest: ...) -> c_int {
    // SAFETY: this function has the arguments of open(2).
    open_at(path, flags, unsafe { creation_mode(flags, rest) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn close(fd: RawFd) -> c_int {
    World::on_files(|world| world.disks().closed(fd));
    // SAFETY: the system call has the signature of this function.
    unsafe { libc::syscall(libc::SYS_close, fd) as c_int }
}

/// Whether to execute a write or to return an error.
enum WriteDecision {
    Proceed,
    Fail(c_int),
}

fn before_write(fd: RawFd, offset: Option<u64>, length: u64) -> WriteDecision {
    let verdict = World::on_files(|world| {
        let Some(path) = world.disks().path_of(fd) else {
            return WriteDecision::Proceed;
        };
        if !world.before_disk_operation(false) {
            return WriteDecision::Fail(libc::EIO);
        }
        if let Some(errno) = world.disk_fault(&path, true) {
            return WriteDecision::Fail(errno);
        }
        world.disks().before_write(fd, offset, length);
        WriteDecision::Proceed
    });
    verdict.unwrap_or(WriteDecision::Proceed)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: RawFd, buffer: *const c_void, length: size_t) -> ssize_t {
    match before_write(fd, None, length as u64) {
        // SAFETY: the system call has the signature of this function.
        WriteDecision::Proceed => unsafe {
            libc::syscall(libc::SYS_write, fd, buffer, length) as ssize_t
        },
        WriteDecision::Fail(errno) => fail(errno) as ssize_t,
    }
}

#[unsafe(no_mangle)]
extern "C" fn writev(fd: RawFd, parts: *const iovec, count: c_int) -> ssize_t {
    // SAFETY: the caller provides `count` parts.
    let length = unsafe { std::slice::from_raw_parts(parts, usize::try_from(count).unwrap_or(0)) };
    let length: u64 = length.iter().map(|part| part.iov_len as u64).sum();
    match before_write(fd, None, length) {
        // SAFETY: the system call has the signature of this function.
        WriteDecision::Proceed => unsafe {
            libc::syscall(libc::SYS_writev, fd, parts, count) as ssize_t
        },
        WriteDecision::Fail(errno) => fail(errno) as ssize_t,
    }
}

#[unsafe(no_mangle)]
extern "C" fn pwrite64(fd: RawFd, buffer: *const c_void, length: size_t, offset: off_t) -> ssize_t {
    match before_write(fd, u64::try_from(offset).ok(), length as u64) {
        // SAFETY: the system call has the signature of this function.
        WriteDecision::Proceed => unsafe {
            libc::syscall(libc::SYS_pwrite64, fd, buffer, length, offset) as ssize_t
        },
        WriteDecision::Fail(errno) => fail(errno) as ssize_t,
    }
}

/// The real page cache would make runs differ, so every other block counts as cached.
#[unsafe(no_mangle)]
extern "C" fn preadv2(
    fd: RawFd,
    parts: *const iovec,
    count: c_int,
    offset: off_t,
    mut flags: c_int,
) -> ssize_t {
    if flags & libc::RWF_NOWAIT != 0 && World::on_files(|_| ()).is_some() {
        if offset / 4096 % 2 == 1 {
            return fail(libc::EAGAIN) as ssize_t;
        }
        flags &= !libc::RWF_NOWAIT;
    }
    // SAFETY: the system call has the signature of this function, except that it takes the high
    // half of the offset separately, which 64-bit kernels ignore.
    unsafe { libc::syscall(libc::SYS_preadv2, fd, parts, count, offset, 0_i64, flags) as ssize_t }
}

#[unsafe(no_mangle)]
extern "C" fn ftruncate64(fd: RawFd, length: off_t) -> c_int {
    let rejected = World::on_files(|world| {
        let Some(path) = world.disks().path_of(fd) else {
            return false;
        };
        if !world.before_disk_operation(false) {
            return true;
        }
        world
            .disks()
            .before_truncate(&path, u64::try_from(length).unwrap_or(0));
        false
    });
    if rejected == Some(true) {
        return fail(libc::EIO);
    }
    // SAFETY: the system call has the signature of this function.
    unsafe { libc::syscall(libc::SYS_ftruncate, fd, length) as c_int }
}

fn sync(fd: RawFd) -> c_int {
    let synced = World::on_files(|world| {
        let path = world.disks().path_of(fd)?;
        if !world.before_disk_operation(path.is_dir()) {
            return Some(fail(libc::EIO));
        }
        if let Some(errno) = world.disk_fault(&path, false) {
            return Some(fail(errno));
        }
        if !world.ignores_sync(&path) {
            world.disks().synced(fd);
        }
        Some(0)
    });
    match synced.flatten() {
        Some(result) => result,
        // SAFETY: the system call has the signature of this function.
        None => unsafe { libc::syscall(libc::SYS_fsync, fd) as c_int },
    }
}

#[unsafe(no_mangle)]
extern "C" fn fsync(fd: RawFd) -> c_int {
    sync(fd)
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: RawFd) -> c_int {
    sync(fd)
}

#[unsafe(no_mangle)]
extern "C" fn syncfs(fd: RawFd) -> c_int {
    let synced = World::on_files(|world| {
        let path = world.disks().path_of(fd)?;
        if !world.before_disk_operation(true) {
            return Some(fail(libc::EIO));
        }
        world.disks().synced_all(&path);
        Some(0)
    });
    match synced.flatten() {
        Some(result) => result,
        // SAFETY: the system call has the signature of this function.
        None => unsafe { libc::syscall(libc::SYS_syncfs, fd) as c_int },
    }
}

#[unsafe(no_mangle)]
extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    let renamed = World::on_files(|world| {
        let from = path_of(from);
        let to = path_of(to);
        if !world.disks().covers(&from) {
            return None;
        }
        if !world.before_disk_operation(false) {
            return Some(fail(libc::EIO));
        }
        if let Some(errno) = world.disk_fault(&from, false) {
            return Some(fail(errno));
        }
        Some(world.disks().rename(&from, &to).map_or_else(fail, |()| 0))
    });
    match renamed.flatten() {
        Some(result) => result,
        // SAFETY: the system call takes these arguments.
        None => unsafe {
            libc::syscall(
                libc::SYS_renameat2,
                libc::AT_FDCWD,
                from,
                libc::AT_FDCWD,
                to,
                0 as c_uint,
            ) as c_int
        },
    }
}

#[unsafe(no_mangle)]
extern "C" fn linkat(
    from_dir: RawFd,
    from: *const c_char,
    to_dir: RawFd,
    to: *const c_char,
    flags: c_int,
) -> c_int {
    // SAFETY: the system call has the signature of this function.
    let link =
        || unsafe { libc::syscall(libc::SYS_linkat, from_dir, from, to_dir, to, flags) as c_int };
    let linked = World::on_files(|world| {
        let to = path_of(to);
        if !world.disks().covers(&to) {
            return link();
        }
        if !world.before_disk_operation(false) {
            return fail(libc::EIO);
        }
        if let Some(errno) = world.disk_fault(&to, false) {
            return fail(errno);
        }
        let result = link();
        if result == 0 {
            world.disks().link_created(&to);
        }
        result
    });
    linked.unwrap_or_else(link)
}

#[unsafe(no_mangle)]
extern "C" fn unlink(path: *const c_char) -> c_int {
    let removed = World::on_files(|world| {
        let path = path_of(path);
        if !world.disks().covers(&path) {
            return None;
        }
        if !world.before_disk_operation(false) {
            return Some(fail(libc::EIO));
        }
        Some(world.disks().unlink(&path).map_or_else(fail, |()| 0))
    });
    match removed.flatten() {
        Some(result) => result,
        // SAFETY: the system call takes these arguments.
        None => unsafe { libc::syscall(libc::SYS_unlinkat, libc::AT_FDCWD, path, 0) as c_int },
    }
}

#[unsafe(no_mangle)]
extern "C" fn mkdir(path: *const c_char, mode: mode_t) -> c_int {
    // SAFETY: the system call takes these arguments.
    let make = || unsafe { libc::syscall(libc::SYS_mkdirat, libc::AT_FDCWD, path, mode) as c_int };
    let made = World::on_files(|world| {
        let path = path_of(path);
        if !world.disks().covers(&path) {
            return make();
        }
        if !world.before_disk_operation(false) {
            return fail(libc::EIO);
        }
        let result = make();
        if result == 0 {
            world.disks().dir_created(&path);
        }
        result
    });
    made.unwrap_or_else(make)
}

#[unsafe(no_mangle)]
extern "C" fn rmdir(path: *const c_char) -> c_int {
    if World::on_files(|world| {
        world.disks().covers(&path_of(path)) && !world.before_disk_operation(false)
    }) == Some(true)
    {
        return fail(libc::EIO);
    }
    // SAFETY: the system call takes these arguments.
    unsafe { libc::syscall(libc::SYS_unlinkat, libc::AT_FDCWD, path, libc::AT_REMOVEDIR) as c_int }
}

/// Shows the simulation an empty file system of 64 GiB. Otherwise the free space of a storage node
/// would depend on the size of the host's tmpfs, and on what other runs keep there.
#[unsafe(no_mangle)]
extern "C" fn statvfs(path: *const c_char, out: *mut libc::statvfs) -> c_int {
    const BLOCKS: u64 = 1 << 24;
    // SAFETY: on 64-bit systems, this is another name for the replaced function.
    let result = unsafe { libc::statvfs64(path, out.cast()) };
    if result == 0 && World::with(|_| ()).is_some() {
        // SAFETY: the call has filled in the structure.
        let stats = unsafe { &mut *out };
        stats.f_frsize = 4096;
        (stats.f_blocks, stats.f_bfree, stats.f_bavail) = (BLOCKS, BLOCKS, BLOCKS);
        (stats.f_files, stats.f_ffree, stats.f_favail) = (BLOCKS, BLOCKS, BLOCKS);
    }
    result
}

/// The generic function of the C library for system calls. Some libraries use it to get random
/// numbers.
#[unsafe(no_mangle)]
extern "C" fn syscall(
    number: c_long,
    a: c_long,
    b: c_long,
    c: c_long,
    d: c_long,
    e: c_long,
    f: c_long,
) -> c_long {
    if number == libc::SYS_getrandom && World::with(|_| ()).is_some() {
        return getrandom(a as *mut c_void, b as size_t, c as c_uint) as c_long;
    }
    // SAFETY: this is the call that the caller asks for. The kernel ignores arguments that were not
    // provided.
    let result = unsafe { kernel(number, [a, b, c, d, e, f]) };
    if (-4095..0).contains(&result) {
        return c_long::from(fail(-result as c_int));
    }
    result
}

#[cfg(target_arch = "x86_64")]
unsafe fn kernel(number: c_long, arguments: [c_long; 6]) -> c_long {
    let [a, b, c, d, e, f] = arguments;
    let result;
    // SAFETY: the calling convention of Linux on x86-64. The caller is responsible for the call
    // itself.
    unsafe {
        std::arch::asm!(
            "syscall",
            inlateout("rax") number => result,
            in("rdi") a, in("rsi") b, in("rdx") c, in("r10") d, in("r8") e, in("r9") f,
            lateout("rcx") _, lateout("r11") _,
            options(nostack)
        );
    }
    result
}

#[cfg(target_arch = "aarch64")]
unsafe fn kernel(number: c_long, arguments: [c_long; 6]) -> c_long {
    let [a, b, c, d, e, f] = arguments;
    let result;
    // SAFETY: the calling convention of Linux on AArch64. The caller is responsible for the call
    // itself.
    unsafe {
        std::arch::asm!(
            "svc 0",
            in("x8") number,
            inlateout("x0") a => result,
            in("x1") b, in("x2") c, in("x3") d, in("x4") e, in("x5") f,
            options(nostack)
        );
    }
    result
}
