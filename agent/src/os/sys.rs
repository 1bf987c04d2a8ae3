//! System calls that neither the standard library nor nix wraps. They go through rustix where it
//! has a safe wrapper.
#![allow(unsafe_code)] // Raw system calls on descriptors that we own; each says why it is sound.

use std::ffi::{CStr, CString};
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::{Gid, User};
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};
use rustix::io::Errno;
use rustix::mount::{self, MoveMountFlags, OpenTreeFlags};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, recvmsg};
use rustix::process::{self, Pid, PidfdFlags, Signal, WaitId, WaitIdOptions};
use rustix::thread;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Most bytes of an entry of the user database.
const ENTRY_MAX: usize = 1 << 20;
/// Most bytes of a group with all its members.
const GROUP_MAX: usize = 256 << 20;
/// The extended attribute that holds the access control list of a file.
const ACCESS_ACL: &CStr = c"system.posix_acl_access";

/// A descriptor of a process, which stays that process's whatever becomes of its number.
pub(crate) fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    let pid = Some(pid).filter(|pid| *pid > 0).and_then(Pid::from_raw);
    Ok(process::pidfd_open(
        pid.ok_or(Errno::INVAL)?,
        PidfdFlags::empty(),
    )?)
}

/// Starts to write a file's data to its disk, so that a later sync waits less. Only a hint.
pub(crate) fn start_writeback(file: &std::fs::File) {
    // SAFETY: the call takes an open descriptor and no memory.
    unsafe {
        libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE);
    }
}

/// A copy of a descriptor of another process. Needs Linux 5.6, and permission to trace the process.
pub(crate) fn copy_descriptor(pid: i32, descriptor: i32) -> io::Result<OwnedFd> {
    let flags = process::PidfdGetfdFlags::empty();
    Ok(process::pidfd_getfd(pidfd_open(pid)?, descriptor, flags)?)
}

/// Returns free pages in the middle of the heap to the kernel; glibc only trims the end
/// automatically.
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

/// Sends a named (not real-time) signal to the process behind a pidfd.
pub(crate) fn pidfd_send_signal(pidfd: BorrowedFd<'_>, signal: i32) -> io::Result<()> {
    let signal = Signal::from_named_raw(signal).ok_or(Errno::INVAL)?;
    Ok(process::pidfd_send_signal(pidfd, signal)?)
}

/// Takes the zombie behind a pidfd away, if it is our child and has ended. Anything else is no
/// error: a restarted agent is not the parent.
pub(crate) fn reap(pidfd: BorrowedFd<'_>) {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
    let _ = process::waitid(WaitId::PidFd(pidfd), options);
}

/// Waits for a child to exit, and reaps it.
pub(crate) fn collect(pidfd: BorrowedFd<'_>) {
    let _ = process::waitid(WaitId::PidFd(pidfd), WaitIdOptions::EXITED);
}

/// Lets tokio wait until a descriptor can be read: a pidfd can once its process has ended.
pub(crate) fn watch(pidfd: OwnedFd) -> io::Result<AsyncFd<Arc<OwnedFd>>> {
    // SAFETY: nobody can close or replace the descriptor while the registration holds a reference
    // to it.
    unsafe {
        AsyncFd::register_with_interest(Arc::new(pidfd), Interest::READABLE)
            .map_err(io::Error::from)
    }
}

/// Names the process that gets SIGIO for a file with `O_ASYNC`.
pub(crate) fn set_owner(file: BorrowedFd<'_>, pid: i32) -> io::Result<()> {
    // SAFETY: the descriptor is open, and there are no pointers.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETOWN, pid) };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

/// Forks a child that an ordinary `waitpid` does not see, so that `waitpid(-1)` tells whether
/// anything of the task is left. Returns 0 in the child.
pub(crate) fn fork_unseen() -> io::Result<i32> {
    // SAFETY: without flags and stack, clone is fork without an exit signal. The shim has one
    // thread, so that no lock can be held by another one at this moment.
    let pid = unsafe { libc::syscall(libc::SYS_clone, 0, 0, 0, 0, 0) };
    clone_result(pid)
}

/// Forks a child directly into a group of cgroup v2. Returns 0 in the child. With `exit_signal` 0
/// the child is like that of [`fork_unseen`].
pub(crate) fn fork_into(group: BorrowedFd<'_>, exit_signal: i32) -> io::Result<i32> {
    /// From `linux/sched.h`; does not fit the type that libc has for it.
    const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;
    // SAFETY: all-zero is a valid clone_args: a plain fork.
    let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
    arguments.flags = CLONE_INTO_CGROUP;
    arguments.exit_signal = exit_signal.cast_unsigned().into();
    arguments.cgroup = group.as_raw_fd().cast_unsigned().into();
    let size = size_of::<libc::clone_args>();
    // SAFETY: the pointer and the size are those of a live struct. The shim has one thread, so no
    // other thread can hold a lock.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw const arguments, size) };
    clone_result(pid)
}

/// Forks a child that is this process's sibling: its parent is ours. Returns 0 in the child.
pub(crate) fn fork_sibling() -> io::Result<i32> {
    let flags = libc::c_long::from(libc::CLONE_PARENT | libc::SIGCHLD);
    // SAFETY: without a stack, clone is a fork. The fork server has one thread, so that no lock can
    // be held by another one at this moment.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) };
    clone_result(pid)
}

fn clone_result(pid: libc::c_long) -> io::Result<i32> {
    match i32::try_from(pid) {
        Ok(pid) if pid >= 0 => Ok(pid),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Gives this thread the ids of a user, real and saved ones too, as FUSE demands. It keeps what
/// [`regain_root`] needs, but no capability is in effect meanwhile.
pub(crate) fn act_as(uid: u32, gid: u32) -> io::Result<()> {
    nix::sys::prctl::set_keepcaps(true)?;
    let changed = set_gids(gid).and_then(|()| set_uids(uid));
    nix::sys::prctl::set_keepcaps(false)?;
    changed
}

/// Undoes [`act_as`].
pub(crate) fn regain_root(gid: u32) -> io::Result<()> {
    let mut sets = thread::capabilities(None)?;
    sets.effective = sets.permitted;
    thread::set_capabilities(None, sets)?;
    set_uids(0).and_then(|()| set_gids(gid))
}

/// Bypasses the C library, which would change all threads and take their capabilities permanently.
fn set_uids(uid: u32) -> io::Result<()> {
    let uid = thread::Uid::from_raw(uid);
    Ok(thread::set_thread_res_uid(uid, uid, uid)?)
}

fn set_gids(gid: u32) -> io::Result<()> {
    let gid = thread::Gid::from_raw(gid);
    Ok(thread::set_thread_res_gid(gid, gid, gid)?)
}

/// A detached copy of the mounts at and below an open directory (`open_tree`).
pub(crate) fn clone_tree(directory: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let at = OpenTreeFlags::AT_EMPTY_PATH | OpenTreeFlags::AT_RECURSIVE;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | at;
    Ok(mount::open_tree(directory, c"", flags)?)
}

/// Makes all mounts of what [`clone_tree`] returned read-only (`mount_setattr`).
pub(crate) fn make_read_only(tree: BorrowedFd<'_>) -> io::Result<()> {
    // `struct mount_attr`: the attributes to set, those to clear, the propagation, and a user
    // namespace.
    let attributes: [u64; 4] = [
        mount::MountAttrFlags::MOUNT_ATTR_RDONLY.bits().into(),
        0,
        0,
        0,
    ];
    // SAFETY: the descriptor is open, the path is NUL-terminated, and the pointer and size are
    // those of a live array.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            std::os::fd::AsRawFd::as_raw_fd(&tree),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH | libc::AT_RECURSIVE,
            attributes.as_ptr(),
            size_of_val(&attributes),
        )
    };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

/// Attaches what [`clone_tree`] returned onto an open directory.
pub(crate) fn move_mount(tree: BorrowedFd<'_>, target: BorrowedFd<'_>) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(mount::move_mount(tree, c"", target, c"", flags)?)
}

/// Sets the access control list of an open directory: full access for its owner and for one more
/// user, none for others.
pub(crate) fn admit_user(directory: BorrowedFd<'_>, uid: u32) -> io::Result<()> {
    // The format of linux/posix_acl_xattr.h: a version, then tag, permissions and id for owner,
    // user, group, mask and others.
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
    Ok(fsetxattr(
        directory,
        ACCESS_ACL,
        &value,
        XattrFlags::empty(),
    )?)
}

/// Whether the file system of an open directory has access control lists.
pub(crate) fn has_acls(directory: BorrowedFd<'_>) -> bool {
    fgetxattr(directory, ACCESS_ACL, &mut [0_u8; 0]) != Err(Errno::OPNOTSUPP)
}

/// Takes a message with the files that came with it. No bytes: the other end is closed.
pub(crate) fn receive_files(
    socket: BorrowedFd<'_>,
    bytes: &mut IoSliceMut<'_>,
) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let bytes = std::slice::from_mut(bytes);
    let message = recvmsg(socket, bytes, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    if message.flags.contains(ReturnFlags::CTRUNC) {
        return Err(Errno::NOBUFS.into());
    }
    let mut files = Vec::new();
    for part in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = part {
            files.extend(received);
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
        let stat = trainyard_runtime::proc::stat("self")?;
        let address = |field: Option<u64>| usize::try_from(field?).ok();
        let (begin, end) = (address(stat.arg_start)?, address(stat.arg_end)?);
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
        // SAFETY: there the kernel has put the arguments of this process: they are writable, and
        // stay until its end. It has one thread, and the standard library hands out copies only.
        let argument = unsafe { std::slice::from_raw_parts_mut(place, self.length) };
        argument.fill(0);
        argument[..name.len()].copy_from_slice(name.as_bytes());
    }
}

/// What an account is looked up by.
#[derive(Debug, Clone, Copy)]
pub(crate) enum UserKey<'a> {
    Name(&'a str),
    Uid(u32),
}

/// Looks up an account. An unavailable source of accounts is an error, and only a missing entry is
/// `None`.
///
/// For an unavailable source the C library returns `errno`, which the source may not have set, and
/// which nix clears before its call.
pub(crate) fn user(key: UserKey<'_>) -> nix::Result<Option<User>> {
    let name = match key {
        UserKey::Name(name) => CString::new(name).unwrap_or_default(),
        UserKey::Uid(_) => CString::default(),
    };
    let mut entry = MaybeUninit::<libc::passwd>::uninit();
    let mut buffer: Vec<libc::c_char> = vec![0; ENTRY_MAX];
    let (room, mut found) = (buffer.as_mut_ptr(), std::ptr::null_mut());
    nix::Error::EAGAIN.set();
    // SAFETY: all pointers are valid for the call, and the buffer has the stated length.
    let error = unsafe {
        match key {
            UserKey::Name(_) => libc::getpwnam_r(
                name.as_ptr(),
                entry.as_mut_ptr(),
                room,
                ENTRY_MAX,
                &raw mut found,
            ),
            UserKey::Uid(uid) => {
                libc::getpwuid_r(uid, entry.as_mut_ptr(), room, ENTRY_MAX, &raw mut found)
            }
        }
    };
    if error != 0 {
        return Err(nix::Error::from_raw(error));
    }
    // SAFETY: `found` is null or points to `entry`, which the call has filled with pointers into
    // `buffer`.
    Ok(unsafe { found.as_ref() }.map(User::from))
}

/// What a group is looked up by.
#[derive(Debug, Clone, Copy)]
pub(crate) enum GroupKey<'a> {
    Name(&'a str),
    Gid(Gid),
}

/// Looks up the name and the ID of a group. nix gives up at 1 MiB, which some 30,000 members fill.
///
/// `buffer` keeps the size that was needed, so that the next lookup does not fetch a large entry
/// several times.
pub(crate) fn group(
    key: GroupKey<'_>,
    buffer: &mut Vec<libc::c_char>,
) -> nix::Result<Option<(String, Gid)>> {
    let name = match key {
        GroupKey::Name(name) => CString::new(name).unwrap_or_default(),
        GroupKey::Gid(_) => CString::default(),
    };
    let mut entry = MaybeUninit::<libc::group>::uninit();
    let (mut size, mut found) = (buffer.len().max(ENTRY_MAX), std::ptr::null_mut());
    loop {
        if buffer.len() < size {
            *buffer = vec![0; size];
        }
        let (entry, room) = (entry.as_mut_ptr(), buffer.as_mut_ptr());
        nix::Error::clear();
        // SAFETY: all pointers are valid for the call, and the buffer has the stated length.
        let error = unsafe {
            match key {
                GroupKey::Name(_) => {
                    libc::getgrnam_r(name.as_ptr(), entry, room, size, &raw mut found)
                }
                GroupKey::Gid(gid) => {
                    libc::getgrgid_r(gid.as_raw(), entry, room, size, &raw mut found)
                }
            }
        };
        match error {
            0 => break,
            libc::ERANGE if size < GROUP_MAX => size *= 4,
            _ => return Err(nix::Error::from_raw(error)),
        }
    }
    // SAFETY: `found` is null or points to `entry`, which the call has filled.
    let found = unsafe { found.as_ref() }.filter(|group| !group.gr_name.is_null());
    Ok(found.map(|group| {
        // SAFETY: the name is a C string in `buffer`.
        let name = unsafe { CStr::from_ptr(group.gr_name) };
        (
            name.to_string_lossy().into_owned(),
            Gid::from_raw(group.gr_gid),
        )
    }))
}
