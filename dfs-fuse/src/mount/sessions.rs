//! Starts fuser sessions on a new mount or on one that was taken over.
//!
//! Each request thread has its own descriptor and session. fuser starts a session by reading and
//! answering FUSE_INIT, but the kernel sends that request only once per mount. So each session
//! starts on a socket, which replays the request and captures the reply, and the device then
//! replaces the socket. The first server forwards the reply to the kernel. Later servers must
//! produce the same reply, because the negotiated features remain in effect.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    os::fd::{AsRawFd as _, OwnedFd, RawFd},
};

use anyhow::{Context as _, bail};
use fuser::{Config, Session, SessionACL};

use super::channel::seqpacket_pair;
use crate::fuse::FuseAdapter;

/// `FUSE_MIN_READ_BUFFER` of include/uapi/linux/fuse.h.
const READ_MIN: usize = 8192;
/// `FUSE_DEV_IOC_CLONE`: `_IOR(229, 0, uint32_t)`.
const DEV_IOC_CLONE: libc::c_ulong = 0x8004_e500;
/// Offset of `struct fuse_init_in` in a FUSE_INIT request, which contains `flags` and `flags2`.
const INIT_OFFSET: usize = 40;
/// `FUSE_INIT_EXT`, bit 30 of `flags`: `flags2` exists.
const INIT_EXT: u32 = 1 << 30;
/// `FUSE_HAS_RESEND`, bit 39 and therefore bit 7 of `flags2`: since Linux 6.9.
const HAS_RESEND: u32 = 1 << 7;
/// `FUSE_NOTIFY_RESEND`.
const NOTIFY_RESEND: i32 = 7;

/// Reads the FUSE_INIT request of a new mount.
pub(super) fn read_init(device: &OwnedFd) -> io::Result<Vec<u8>> {
    let mut request = vec![0; READ_MIN];
    let mut device = File::from(device.try_clone()?);
    loop {
        match device.read(&mut request) {
            Ok(length) => {
                request.truncate(length);
                return Ok(request);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Whether the kernel can resend requests that a dead server had read. Takeover requires this.
pub(super) fn can_resend(init: &[u8]) -> bool {
    let word = |at: usize| {
        init.get(at..at + 4).map_or(0, |word| {
            u32::from_ne_bytes(word.try_into().expect("4 bytes"))
        })
    };
    word(INIT_OFFSET + 12) & INIT_EXT != 0 && word(INIT_OFFSET + 16) & HAS_RESEND != 0
}

/// Makes the kernel resend all requests that were read but not answered. Call before reading any
/// request.
pub(super) fn resend(device: &OwnedFd) -> io::Result<()> {
    let mut device = File::from(device.try_clone()?);
    device.write_all(&crate::fuse::notification(NOTIFY_RESEND, &[]))
}

/// Clones the device descriptor, with a separate queue of requests in progress. Falls back to
/// dup(2) if the device cannot be opened.
pub(super) fn clone_device(device: &OwnedFd) -> io::Result<OwnedFd> {
    let Ok(new_device) = super::device::open() else {
        return device.try_clone();
    };
    let mut source_fd = u32::try_from(device.as_raw_fd()).expect("descriptors are not negative");
    // SAFETY: the pointer is to a local that lives across the call.
    match unsafe { libc::ioctl(new_device.as_raw_fd(), DEV_IOC_CLONE, &raw mut source_fd) } {
        0 => Ok(new_device.into()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Starts a session on `device` by replaying the FUSE_INIT request `init`. Also returns fuser's
/// reply.
pub(super) fn start(
    adapter: FuseAdapter,
    device: OwnedFd,
    init: &[u8],
) -> anyhow::Result<(Session<FuseAdapter>, Vec<u8>)> {
    let (kernel, ours) = seqpacket_pair().context("cannot create a socket pair")?;
    let mut kernel = File::from(kernel);
    kernel.write_all(init).context("cannot replay FUSE_INIT")?;
    let session_fd: RawFd = ours.as_raw_fd();
    // The kernel enforces access to the mount.
    let session = Session::from_fd(adapter, ours, SessionACL::All, Config::default());
    let session = session.context("the FUSE handshake failed")?;
    let mut init_reply = vec![0; READ_MIN];
    let length = kernel
        .read(&mut init_reply)
        .context("cannot read the reply to FUSE_INIT")?;
    init_reply.truncate(length);
    // SAFETY: `session_fd` is the session's own descriptor, and the session keeps it. Only the file
    // behind the descriptor is replaced, and no thread reads from it yet.
    if unsafe { libc::dup3(device.as_raw_fd(), session_fd, libc::O_CLOEXEC) } == -1 {
        return Err(io::Error::last_os_error())
            .context("cannot attach the FUSE device to the session");
    }
    Ok((session, init_reply))
}

/// Sends the FUSE_INIT reply to the kernel.
pub(super) fn send_init_reply(device: &OwnedFd, init_reply: &[u8]) -> anyhow::Result<()> {
    let mut device = File::from(device.try_clone().context("cannot write to the device")?);
    device
        .write_all(init_reply)
        .context("the FUSE handshake failed")
}

/// Checks that this server negotiates the same FUSE features as the one that created the mount.
pub(super) fn check_init_reply(first: &[u8], ours: &[u8]) -> anyhow::Result<()> {
    if first != ours {
        bail!(
            "this version of mount.dfs negotiates different FUSE features than the one that \
             created the mount: unmount, and mount again"
        );
    }
    Ok(())
}

/// Whether the mount still exists in the kernel.
pub(crate) fn is_connected(device: &OwnedFd) -> bool {
    let mut poll = libc::pollfd {
        fd: device.as_raw_fd(),
        events: 0,
        revents: 0,
    };
    // SAFETY: the pointer is to one such structure that lives across the call.
    let outcome = unsafe { libc::poll(&raw mut poll, 1, 0) };
    outcome != 1 || poll.revents & (libc::POLLERR | libc::POLLHUP) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resend_support_is_detected() {
        let mut init = vec![0; 104];
        assert!(!can_resend(&init));
        init[INIT_OFFSET + 16..INIT_OFFSET + 20].copy_from_slice(&HAS_RESEND.to_ne_bytes());
        assert!(!can_resend(&init), "an old kernel has no flags2");
        init[INIT_OFFSET + 12..INIT_OFFSET + 16].copy_from_slice(&INIT_EXT.to_ne_bytes());
        assert!(can_resend(&init));
        assert!(!can_resend(&[]));
    }

    #[test]
    fn different_init_reply_is_rejected() {
        assert!(check_init_reply(&[1, 2], &[1, 2]).is_ok());
        assert!(
            check_init_reply(&[1, 2], &[1, 3])
                .is_err_and(|error| error.to_string().contains("mount again"))
        );
    }
}
