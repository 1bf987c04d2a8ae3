//! Translates the kernel's FUSE requests.
//!
//! One thread receives them in order, and hands each that may wait for the store to a pool. Cached
//! files therefore stay readable during an upload.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    InitFlags, KernelConfig, LockOwner, Mode, MountOption, OpenFlags, Owner, RenameFlags,
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen,
    ReplyStatfs, ReplyWrite, Request, SecurityContext, SessionACL, SetAttr, TimeOrNow, WriteFlags,
};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};

use crate::bucket::{Bucket, Settings};
use crate::files::Access;
use crate::store::Client;
use crate::tree::{Inode, Kind, Node, errno};
use crate::{background, closer};

/// How long the kernel reuses attributes at least. Each lookup renews them.
const KERNEL_CACHE: Duration = Duration::from_secs(1);

type Entries = Arc<Vec<(String, Inode, Kind)>>;

struct Mount {
    bucket: Arc<Bucket>,
    pool: Handle,
    /// What each open directory had when it was first read.
    listings: Arc<Mutex<HashMap<u64, Entries>>>,
}

/// Mounts a store, and returns when it has been unmounted.
///
/// # Errors
/// The mount fails.
pub fn serve(settings: Settings, store: Client) -> io::Result<()> {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(store.name()),
        // Stored job preparations and users' scripts recognise an object store by this type.
        MountOption::CUSTOM("subtype=rclone".to_owned()),
        MountOption::DefaultPermissions,
        MountOption::NoSuid,
        MountOption::NoDev,
    ];
    config
        .mount_options
        .extend(settings.read_only.then_some(MountOption::RO));
    if settings.allow_other {
        config.acl = SessionACL::All;
    }
    let (target, runtime) = (
        settings.target.clone(),
        Builder::new_current_thread().build()?,
    );
    let bucket = Arc::new(Bucket::new(settings, Box::new(store))?);
    background::start(&bucket)?;
    let mount = Mount {
        bucket,
        pool: runtime.handle().clone(),
        listings: Arc::default(),
    };
    let result = fuser::mount(mount, target, &config);
    // Requests may still be waiting out an outage.
    runtime.shutdown_background();
    result
}

fn code(bucket: &Bucket, error: &io::Error) -> Errno {
    Errno::from_i32(bucket.code(error))
}

fn access(flags: i32) -> Access {
    match flags & libc::O_ACCMODE {
        _ if flags & libc::O_TRUNC != 0 => Access::Replace,
        libc::O_RDONLY => Access::Read,
        _ if flags & libc::O_APPEND != 0 => Access::Append,
        _ => Access::Write,
    }
}

/// A file's handle says only how it was opened, and by which thread.
fn handle(access: Access, request: &Request) -> FileHandle {
    FileHandle((access as u64) << 32 | u64::from(request.pid()))
}

fn opened(FileHandle(handle): FileHandle) -> (Access, u32) {
    let mut all = [Access::Write, Access::Append, Access::Replace].into_iter();
    let access = all.find(|access| *access as u64 == handle >> 32);
    (access.unwrap_or(Access::Read), handle as u32)
}

/// Keys are UTF-8.
fn text(name: &OsStr) -> io::Result<String> {
    name.to_str().map(str::to_owned).ok_or(errno(libc::EINVAL))
}

fn file_type(kind: Kind) -> FileType {
    match kind {
        Kind::Directory => FileType::Directory,
        Kind::File => FileType::RegularFile,
        Kind::Link => FileType::Symlink,
    }
}

fn attributes(bucket: &Bucket, node: &Node) -> FileAttr {
    let settings = &bucket.settings;
    FileAttr {
        ino: INodeNo(node.inode),
        size: node.size,
        blocks: node.size.div_ceil(512),
        atime: node.modified,
        mtime: node.modified,
        ctime: node.modified,
        crtime: node.modified,
        kind: file_type(node.kind),
        perm: match node.kind {
            Kind::File => settings.file_mode,
            Kind::Directory | Kind::Link => 0o700,
        },
        nlink: 1,
        uid: settings.owner.0,
        gid: settings.owner.1,
        rdev: 0,
        blksize: 128 << 10,
        flags: 0,
    }
}

/// An inode changes only through this kernel, so the kernel's cache stays valid.
const OPENED: FopenFlags = FopenFlags::FOPEN_KEEP_CACHE;
const OPENED_FOR_READING: FopenFlags = OPENED.union(FopenFlags::FOPEN_NOFLUSH);

fn reply_node(bucket: &Bucket, node: &Node, reply: ReplyEntry) {
    let valid = bucket.time_left(&bucket.tree.lock(), node);
    let attributes = attributes(bucket, node);
    reply.entry_with_ttls(&valid.max(KERNEL_CACHE), &valid, &attributes, Generation(0));
}

impl Mount {
    fn spawn(&self, work: impl FnOnce(&Arc<Bucket>) + Send + 'static) {
        let bucket = Arc::clone(&self.bucket);
        self.pool.spawn_blocking(move || work(&bucket));
    }

    fn reply_empty(
        &self,
        reply: ReplyEmpty,
        work: impl FnOnce(&Arc<Bucket>) -> io::Result<()> + Send + 'static,
    ) {
        let number = self.bucket.tree.lock().next_number();
        self.spawn(
            move |bucket| match bucket.record.during_call(number, || work(bucket)) {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(code(bucket, &error)),
            },
        );
    }

    fn reply_data(
        &self,
        reply: ReplyData,
        work: impl FnOnce(&Arc<Bucket>) -> io::Result<Vec<u8>> + Send + 'static,
    ) {
        self.spawn(|bucket| match work(bucket) {
            Ok(data) => reply.data(&data),
            Err(error) => reply.error(code(bucket, &error)),
        });
    }

    fn reply_entry(
        &self,
        reply: ReplyEntry,
        work: impl FnOnce(&Arc<Bucket>) -> io::Result<Node> + Send + 'static,
    ) {
        self.spawn(|bucket| match work(bucket) {
            Ok(node) => reply_node(bucket, &node, reply),
            Err(error) => reply.error(code(bucket, &error)),
        });
    }
}

impl Filesystem for Mount {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let _ = config.add_capabilities(InitFlags::FUSE_ATOMIC_O_TRUNC);
        let _ = config.add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS);
        // The parts of one direct write must arrive in order, like those of any other write.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        // A release must not queue behind read-ahead that waits for the store.
        let _ = config.set_max_background(256);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (name, caller) = (text(name), request.pid());
        if let Some(node) = name
            .iter()
            .find_map(|name| self.bucket.try_lookup(parent.0, name))
        {
            return reply_node(&self.bucket, &node, reply);
        }
        self.reply_entry(reply, move |bucket| bucket.lookup(parent.0, &name?, caller));
    }

    fn forget(&self, _: &Request, inode: INodeNo, lookups: u64) {
        self.bucket.tree.lock().forget(inode.0, lookups);
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.bucket.node(inode.0) {
            Ok(node) => {
                let valid = self.bucket.time_left(&self.bucket.tree.lock(), &node);
                reply.attr(&valid.max(KERNEL_CACHE), &attributes(&self.bucket, &node));
            }
            Err(error) => reply.error(code(&self.bucket, &error)),
        }
    }

    /// Objects have no owners or permissions.
    fn setattr(
        &self,
        request: &Request,
        INodeNo(inode): INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let caller = request.pid();
        let set = move |bucket: &Arc<Bucket>| {
            if let Some(size) = changes.size {
                bucket.while_open(inode, Access::Write, caller, || bucket.resize(inode, size))?;
            }
            match changes.mtime {
                Some(TimeOrNow::SpecificTime(time)) => bucket.set_time(inode, time, caller)?,
                Some(TimeOrNow::Now) => bucket.set_time(inode, SystemTime::now(), caller)?,
                None => {}
            }
            Ok(attributes(bucket, &bucket.node(inode)?))
        };
        self.spawn(move |bucket| match set(bucket) {
            Ok(attributes) => reply.attr(&KERNEL_CACHE, &attributes),
            Err(error) => reply.error(code(bucket, &error)),
        });
    }

    fn readlink(&self, request: &Request, INodeNo(inode): INodeNo, reply: ReplyData) {
        let caller = request.pid();
        self.reply_data(reply, move |bucket| {
            bucket.while_open(inode, Access::Read, caller, || bucket.read(inode, 0, 4095))
        });
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let name = text(name);
        self.reply_entry(reply, move |bucket| {
            bucket.create_directory(parent.0, &name?)
        });
    }

    fn symlink(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let (name, target) = (text(name), target.as_os_str().as_encoded_bytes().to_vec());
        self.reply_entry(reply, move |bucket| {
            bucket.create_link(parent.0, &name?, &target)
        });
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = text(name);
        self.reply_empty(reply, move |bucket| bucket.delete(parent.0, &name?));
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.unlink(request, parent, name, reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        // The kernel has checked `RENAME_NOREPLACE`.
        if !RenameFlags::RENAME_NOREPLACE.contains(flags) {
            return reply.error(Errno::EINVAL);
        }
        let (name, new_name) = (text(name), text(new_name));
        self.reply_empty(reply, move |bucket| {
            bucket.rename((parent.0, &name?), (new_parent.0, &new_name?))
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        OpenFlags(flags): OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let access = match access(flags) {
            // The program relies on being the first.
            Access::Replace if flags & libc::O_EXCL != 0 => Access::Write,
            Access::Read => Access::Write,
            access => access,
        };
        match text(name).and_then(|name| self.bucket.create(parent.0, &name, Kind::File, access)) {
            Ok(node) => {
                let attributes = attributes(&self.bucket, &node);
                reply.created(
                    &Duration::ZERO,
                    &attributes,
                    Generation(0),
                    handle(access, request),
                    OPENED,
                );
            }
            Err(error) => reply.error(code(&self.bucket, &error)),
        }
    }

    fn open(
        &self,
        request: &Request,
        inode: INodeNo,
        OpenFlags(flags): OpenFlags,
        _: bool,
        reply: ReplyOpen,
    ) {
        let access = access(flags);
        let (handle, options) = match access {
            Access::Read => (handle(access, request), OPENED_FOR_READING),
            _ => (handle(access, request), OPENED),
        };
        if access == Access::Read && self.bucket.try_open(inode.0) {
            return reply.opened(handle, options);
        }
        let caller = request.pid();
        self.spawn(move |bucket| match bucket.open(inode.0, access, caller) {
            Ok(()) => reply.opened(handle, options),
            Err(error) => reply.error(code(bucket, &error)),
        });
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.reply_data(reply, move |bucket| bucket.read(inode.0, offset, size));
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        flags: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let size = data.len() as u32;
        let respond = move |bucket: &Bucket, result| match result {
            Ok(()) => reply.written(size),
            Err(error) => {
                // No program gets the error of a mapping's page.
                if flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
                    let path = bucket
                        .node(inode.0)
                        .map(|node| node.path)
                        .unwrap_or_default();
                    bucket.fail(&format!("the node could not keep what was written to the mapping of {path} ({error})"));
                }
                reply.error(code(bucket, &error));
            }
        };
        if let Some(result) = self.bucket.try_write(inode.0, offset, data) {
            return respond(&self.bucket, result);
        }
        let data = data.to_vec();
        self.spawn(move |bucket| respond(bucket, bucket.write(inode.0, offset, &data)));
    }

    fn flush(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        _: LockOwner,
        reply: ReplyEmpty,
    ) {
        let ((access, opener), closer) = (opened(handle), request.pid());
        if access == Access::Read || self.bucket.try_flush(inode.0, access) {
            return reply.ok();
        }
        self.reply_empty(reply, move |bucket| {
            bucket.flush(inode.0, |node| closer::classify(node, closer, opener))
        });
    }

    fn fsync(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.reply_empty(reply, move |bucket| bucket.upload(inode.0));
    }

    fn release(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        // The program does not wait for this request, and its next one must find the file closed.
        let has_work = self
            .bucket
            .remove_open(inode.0, opened(handle).0 != Access::Read);
        reply.ok();
        if has_work {
            self.spawn(move |bucket| drop(bucket.release(inode.0)));
        }
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let handle = self.bucket.tree.lock().next_number();
        reply.opened(FileHandle(handle), FopenFlags::empty());
    }

    fn readdir(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let listings = Arc::clone(&self.listings);
        self.spawn(move |bucket| {
            let begun = listings
                .lock()
                .get(&handle.0)
                .filter(|_| offset > 0)
                .cloned();
            let entries = match begun.map_or_else(|| bucket.list(inode.0).map(Arc::new), Ok) {
                Ok(entries) => entries,
                Err(error) => return reply.error(code(bucket, &error)),
            };
            listings.lock().insert(handle.0, Arc::clone(&entries));
            let dots = [".", ".."].map(|name| (name.to_owned(), inode.0, Kind::Directory));
            let rest = dots.iter().chain(entries.iter()).skip(offset as usize);
            for ((name, inode, kind), next) in rest.zip(offset + 1..) {
                if reply.add(INodeNo(*inode), next, file_type(*kind), name) {
                    break;
                }
            }
            reply.ok();
        });
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.listings.lock().remove(&handle.0);
        reply.ok();
    }

    /// A store has no size, so this reports 1 PiB of free space.
    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let (blocks, files) = (1 << 38, 1 << 30);
        reply.statfs(blocks, blocks, blocks, files, files, 4096, 255, 4096);
    }
}
