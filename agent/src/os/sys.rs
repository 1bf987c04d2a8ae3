//! System calls that neither the standard library nor nix wraps.
#![allow(unsafe_code)] // Raw system calls on descriptors that we own; each says why it is sound.

use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A descriptor of a process, which stays that process's whatever becomes of its number.
pub(crate) fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: no pointers.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    let fd =
        i32::try_from(fd).map_err(|_| io::Error::other("pidfd_open returned no descriptor"))?;
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just made it for us (close-on-exec).
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Gives the host back what is free amid the heap; by itself glibc only shortens its end.
pub(crate) fn trim_heap() {
    // SAFETY: no pointers, and it takes the allocator's locks itself.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Whether the process behind a pidfd has ended, with all its threads.
pub(crate) fn pidfd_has_ended(pidfd: BorrowedFd<'_>) -> bool {
    let mut fds = [PollFd::new(pidfd, PollFlags::POLLIN)];
    !matches!(poll(&mut fds, PollTimeout::ZERO), Ok(0))
}

/// Sends a signal to the process behind a pidfd.
pub(crate) fn pidfd_send_signal(pidfd: BorrowedFd<'_>, signal: i32) -> io::Result<()> {
    let none = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: the kernel takes a null siginfo as "like kill(2)".
    let result = unsafe {
        libc::syscall(
            libc::SYS_pidfd_send_signal,
            pidfd.as_raw_fd(),
            signal,
            none,
            0,
        )
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}

/// Takes the zombie behind a pidfd away, if it is our child and has ended. Anything else is no error: a restarted agent
/// is not the parent.
pub(crate) fn reap(pidfd: BorrowedFd<'_>) {
    wait(pidfd, libc::WNOHANG);
}

/// The same, once it has ended: waits for that.
pub(crate) fn collect(pidfd: BorrowedFd<'_>) {
    wait(pidfd, 0);
}

fn wait(pidfd: BorrowedFd<'_>, how: i32) {
    let Ok(id) = libc::id_t::try_from(pidfd.as_raw_fd()) else {
        return;
    };
    // SAFETY: an all-zero siginfo_t is valid, and waitid only writes to it.
    unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        libc::waitid(libc::P_PIDFD, id, &raw mut info, libc::WEXITED | how);
    }
}

/// Lets tokio wait until a descriptor can be read: a pidfd can once its process has ended.
pub(crate) fn watch(pidfd: OwnedFd) -> io::Result<AsyncFd<Arc<OwnedFd>>> {
    // SAFETY: nobody can close or replace the descriptor while the registration holds a reference to it.
    unsafe {
        AsyncFd::register_with_interest(Arc::new(pidfd), Interest::READABLE)
            .map_err(io::Error::from)
    }
}

/// Forks a child that an ordinary `waitpid` does not see, so that `waitpid(-1)` tells whether anything of the task is
/// left. Returns 0 in the child.
pub(crate) fn fork_unseen() -> io::Result<i32> {
    // SAFETY: without flags and stack, clone is fork without an exit signal. The shim has one thread, so that no lock
    // can be held by another one at this moment.
    let pid = unsafe { libc::syscall(libc::SYS_clone, 0, 0, 0, 0, 0) };
    match i32::try_from(pid) {
        Ok(pid) if pid >= 0 => Ok(pid),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Forks a child that is this process's sibling: its parent is ours. Returns 0 in the child.
pub(crate) fn fork_sibling() -> io::Result<i32> {
    let flags = libc::c_long::from(libc::CLONE_PARENT | libc::SIGCHLD);
    // SAFETY: without a stack, clone is a fork. The fork server has one thread, so that no lock can be held by another one at this
    // moment.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) };
    match i32::try_from(pid) {
        Ok(pid) if pid >= 0 => Ok(pid),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Gives this thread the ids of a user, real and saved ones too, as FUSE demands. It keeps what [`regain_root`] needs, but no capability is
/// in effect meanwhile.
pub(crate) fn act_as(uid: u32, gid: u32) -> io::Result<()> {
    nix::sys::prctl::set_keepcaps(true)?;
    let changed =
        set_ids(libc::SYS_setresgid, gid).and_then(|()| set_ids(libc::SYS_setresuid, uid));
    nix::sys::prctl::set_keepcaps(false)?;
    changed
}

/// Undoes [`act_as`].
pub(crate) fn regain_root(gid: u32) -> io::Result<()> {
    // Version 3 of linux/capability.h, for this thread; then two sets of effective, permitted and inheritable bits.
    let (mut header, mut sets) = ([0x2008_0522_u32, 0], [[0_u32; 3]; 2]);
    // SAFETY: both arrays have the layout and size that this version asks for.
    nix::Error::result(unsafe { libc::syscall(libc::SYS_capget, &raw mut header, &raw mut sets) })?;
    for set in &mut sets {
        set[0] = set[1];
    }
    // SAFETY: as above.
    nix::Error::result(unsafe {
        libc::syscall(libc::SYS_capset, &raw mut header, &raw const sets)
    })?;
    set_ids(libc::SYS_setresuid, 0).and_then(|()| set_ids(libc::SYS_setresgid, gid))
}

/// Not by the C library, which would change all threads: the others would lose their capabilities for good.
fn set_ids(call: libc::c_long, id: u32) -> io::Result<()> {
    // SAFETY: no pointers.
    Ok(nix::Error::result(unsafe { libc::syscall(call, id, id, id) }).map(drop)?)
}

/// A detached copy of the mounts at and below an open directory (`open_tree`).
pub(crate) fn clone_tree(directory: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let at = (libc::AT_EMPTY_PATH | libc::AT_RECURSIVE).cast_unsigned();
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | at;
    // SAFETY: the path is a NUL-terminated literal.
    let fd = unsafe {
        libc::syscall(
            libc::SYS_open_tree,
            directory.as_raw_fd(),
            c"".as_ptr(),
            flags,
        )
    };
    match i32::try_from(fd) {
        // SAFETY: the kernel has just made it for us.
        Ok(fd) if fd >= 0 => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Attaches what [`clone_tree`] returned onto an open directory.
pub(crate) fn move_mount(tree: BorrowedFd<'_>, target: BorrowedFd<'_>) -> io::Result<()> {
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH;
    let (from, to, empty) = (tree.as_raw_fd(), target.as_raw_fd(), c"".as_ptr());
    // SAFETY: the paths are NUL-terminated literals.
    let result = unsafe { libc::syscall(libc::SYS_move_mount, from, empty, to, empty, flags) };
    Ok(nix::Error::result(result).map(drop)?)
}

/// Sets the access control list of an open directory: full access for its owner and for one more user, none for others.
pub(crate) fn admit_user(directory: BorrowedFd<'_>, uid: u32) -> io::Result<()> {
    // The format of linux/posix_acl_xattr.h: a version, then tag, permissions and id for owner, user, group, mask and others.
    let entries: [(u16, u16, u32); 5] = [
        (1, 7, 0),
        (2, 7, uid),
        (4, 0, 0),
        (0x10, 7, 0),
        (0x20, 0, 0),
    ];
    let mut value = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        value.extend(tag.to_le_bytes());
        value.extend(permissions.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    let name = c"system.posix_acl_access".as_ptr();
    // SAFETY: the name is a NUL-terminated literal, and pointer and length are those of `value`.
    let result = unsafe {
        libc::fsetxattr(
            directory.as_raw_fd(),
            name,
            value.as_ptr().cast(),
            value.len(),
            0,
        )
    };
    Ok(nix::Error::result(result).map(drop)?)
}

/// Whether the file system of an open directory has access control lists.
pub(crate) fn has_acls(directory: BorrowedFd<'_>) -> bool {
    let name = c"system.posix_acl_access".as_ptr();
    // SAFETY: the name is a NUL-terminated literal, and a buffer of no length is not written to.
    let result = unsafe { libc::fgetxattr(directory.as_raw_fd(), name, std::ptr::null_mut(), 0) };
    nix::Error::result(result) != Err(nix::Error::EOPNOTSUPP)
}

/// Takes a message with the files that came with it. No bytes: the other end is closed.
pub(crate) fn receive_files(
    socket: BorrowedFd<'_>,
    bytes: &mut IoSliceMut<'_>,
) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = nix::cmsg_space!([RawFd; 4]);
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(
        socket.as_raw_fd(),
        std::slice::from_mut(bytes),
        Some(&mut space),
        flags,
    )?;
    let mut files = Vec::new();
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = part {
            // SAFETY: the kernel has just made them for us.
            files.extend(
                numbers
                    .into_iter()
                    .map(|number| unsafe { OwnedFd::from_raw_fd(number) }),
            );
        }
    }
    Ok((message.bytes, files))
}

/// The first argument of this process, as `ps` shows it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FirstArgument {
    begin: usize,
    length: usize,
}

impl FirstArgument {
    /// Where the kernel has it.
    pub(crate) fn find() -> Option<Self> {
        let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
        // Fields 48 and 49 of the line, of which the second is in brackets and may hold anything.
        let (_, fields) = stat.rsplit_once(')')?;
        let mut fields = fields.split_ascii_whitespace().skip(45);
        let mut next = || fields.next()?.parse::<usize>().ok();
        let (begin, end) = (next()?, next()?);
        let program = std::env::args_os().next()?.len() + 1;
        let (begin, length) = (begin + program, end.checked_sub(begin + program)?);
        (begin > program && length > 0).then_some(Self { begin, length })
    }

    /// Replaces it, if the new one is no longer.
    pub(crate) fn replace(self, name: &str) {
        if name.len() >= self.length {
            return;
        }
        let place = std::ptr::with_exposed_provenance_mut::<u8>(self.begin);
        // SAFETY: there the kernel has put the arguments of this process: they are writable, and stay until its end. It has one thread, and
        // the standard library hands out copies only.
        let argument = unsafe { std::slice::from_raw_parts_mut(place, self.length) };
        argument.fill(0);
        argument[..name.len()].copy_from_slice(name.as_bytes());
    }
}
