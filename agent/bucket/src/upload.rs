//! Uploads files, and keeps both versions when another writer has changed one meanwhile.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use crate::bucket::{Bucket, in_parallel};
use crate::draft::{Draft, Step};
use crate::store::{Condition, Upload, Version};
use crate::tree::{Inode, Node, errno, is_stale};

/// How much of a file's start shows whether it is text.
const HEAD_BYTES: usize = 64 << 10;
/// Ends the key of what a killed program had written of a file's new contents.
const PARTIAL: &str = ".trainyard-partial";
/// A store that refuses one condition this often, although it holds, has faulty conditions.
const FALSE_REFUSALS_MAX: u32 = 3;

/// Where an upload has left a file.
struct Sent {
    /// `None`: nothing was stored.
    version: Option<Version>,
    /// Set by a conflict.
    suffix: Option<String>,
}

impl Bucket {
    /// Returns when the store has everything that was written to the file.
    pub(crate) fn upload(&self, inode: Inode) -> io::Result<()> {
        let is_unsent = || self.tree.lock().unsent.contains(&inode);
        let draft = self.node(inode).ok().and_then(|node| node.draft);
        let Some(gate) = draft.filter(|_| is_unsent()).map(|draft| draft.gate) else {
            return Ok(());
        };
        let _sending = gate.sending.lock();
        // The file may have been uploaded or deleted meanwhile.
        let Some((_, _guard)) = self.hold(inode).ok().filter(|_| is_unsent()) else {
            return Ok(());
        };
        self.check_writable()?;
        let (node, draft) = {
            let (mut frozen, mut tree) = (gate.frozen.lock(), self.tree.lock());
            let node = tree.node(inode)?;
            *frozen = node.size;
            (node.clone(), node.draft().take())
        };
        let id = uuid::Uuid::new_v4().simple().to_string();
        let sent = self.send(&node, &draft, &id);
        let mut frozen = gate.frozen.lock();
        *frozen = 0;
        gate.thawed.notify_all();
        let refused = |why| format!("the store refused the upload of {} ({why})", node.key());
        let sent = sent.map_err(|why| self.fail(&refused(why)))?;
        let mut tree = self.tree.lock();
        let node = tree.node(inode)?;
        let is_stored = sent.version.is_some();
        (node.stored, node.checked) = (sent.version, Instant::now());
        let draft = node.draft();
        draft.uploaded = is_stored.then_some(id);
        if let Some(suffix) = sent.suffix.filter(|_| !draft.is_rewritten) {
            draft.suffix = suffix;
        }
        if draft.changed.is_none() {
            self.record.remove_unsent(inode);
            tree.unsent.remove(&inode);
        }
        drop((tree, frozen));
        self.keep_if_stored(inode);
        Ok(())
    }

    fn send(&self, node: &Node, draft: &Draft, id: &str) -> io::Result<Sent> {
        let (key, file) = (node.key(), self.open_copy(node.inode)?);
        let upload = Upload {
            file: &file,
            size: node.size,
            modified: node.modified,
            id,
        };
        let put = |key: &str, condition: &Condition| {
            let stored = self.request(key, |store| store.put(key, upload, condition))?;
            match stored {
                // Amazon's answer to a condition on a deleted object.
                None if *condition != Condition::Any => Err(errno(libc::ESTALE)),
                stored => stored.ok_or(io::ErrorKind::NotFound.into()),
            }
        };
        let in_place = |version| Sent {
            version,
            suffix: None,
        };
        let (mut refused, mut refusals) = (Condition::Any, 0);
        loop {
            // The comparison spares a vain upload, and is all that some stores allow.
            let step = if draft.replaces_any() {
                Step::Send(Condition::Any)
            } else {
                let found = self.request(&key, |store| store.stat(&key))?;
                draft.step(node.stored.as_ref(), found, id)
            };
            let condition = match step {
                Step::Send(it) if it == refused && refusals >= FALSE_REFUSALS_MAX => Condition::Any,
                Step::Send(condition) => condition,
                Step::Done(version) => return Ok(in_place(Some(version))),
                Step::Skip => return Ok(in_place(None)),
                // Two appends of the same line are two lines.
                Step::Conflict(other)
                    if !draft.is_appended && self.equals(&key, &other, upload) =>
                {
                    return Ok(in_place(Some(other)));
                }
                Step::Conflict(_) => {
                    let suffix = format!(".conflict-{}", &id[..8]);
                    let own = format!("{}{suffix}", node.path);
                    let version = Some(put(&own, &Condition::Any)?);
                    let message = format!(
                        "another writer changed {key} before this node had sent its changes, so this node's version is in {own}"
                    );
                    self.report(&message)?;
                    let suffix = Some(suffix);
                    return Ok(Sent { version, suffix });
                }
            };
            match put(&key, &condition) {
                Err(error) if is_stale(&error) && condition != Condition::Any => {
                    refusals = if condition == refused {
                        refusals + 1
                    } else {
                        1
                    };
                    refused = condition;
                }
                stored => {
                    let stored = stored?;
                    if condition == Condition::Absent && draft.is_written && node.stored.is_some() {
                        self.report(&format!(
                            "another writer deleted or renamed {key} before this node had sent its changes, so the file exists again"
                        ))?;
                    }
                    return Ok(in_place(Some(stored)));
                }
            }
        }
    }

    /// Makes the job fail at its end.
    fn report(&self, message: &str) -> io::Result<()> {
        self.with_space(|| self.record.add_conflict(message))
    }

    /// Whether an object has the same bytes as an upload, as when two nodes unpack one archive.
    fn equals(&self, key: &str, version: &Version, upload: Upload<'_>) -> bool {
        let compare = |start: u64| {
            let range = start..upload.size.min(start + self.block_bytes);
            let bytes = |file: &File, offset| {
                let mut bytes = vec![0; (range.end - start) as usize];
                file.read_exact_at(&mut bytes, offset).map(|()| bytes)
            };
            self.with_scratch(|other, _| {
                self.request(key, |store| {
                    store.get(key, range.clone(), Some(version), other)
                })?;
                Ok(bytes(other, 0)? == bytes(upload.file, start)?)
            })
        };
        let mut starts = (0..upload.size).step_by(self.block_bytes as usize);
        version.size == upload.size && starts.all(|start| compare(start).unwrap_or(false))
    }

    /// Keeps what a killed program has written from replacing the complete object.
    pub(crate) fn keep_apart(&self, inode: Inode) -> io::Result<()> {
        let message = {
            let mut tree = self.tree.lock();
            let node = tree.node(inode)?;
            let path = node.path.clone();
            let draft = node.draft();
            (draft.suffix, draft.is_written) = (PARTIAL.to_owned(), true);
            format!(
                "a program was killed while it replaced {path}, so the earlier version stays and the new part is in {path}{PARTIAL}"
            )
        };
        self.record.add_note(&message);
        self.upload(inode)?;
        // The name then shows the complete object again.
        self.tree.lock().node(inode)?.draft().uploaded = None;
        Ok(())
    }

    /// Whether a part of the file is worth storing. Half a checkpoint is not.
    pub(crate) fn is_log(&self, node: &Node) -> bool {
        let is_text = || {
            let (mut head, file) = (
                vec![0; HEAD_BYTES],
                File::open(self.record.copy(node.inode)),
            );
            let length = file.and_then(|file| file.read_at(&mut head, 0));
            head.truncate(length.unwrap_or(0));
            !head.contains(&0) && (head.contains(&b'\n') || head.contains(&b'\r'))
        };
        node.draft.as_ref().is_some_and(|draft| draft.is_appended)
            || node.is_event_file()
            || is_text()
    }

    /// Uploads the unsent files that `is_due` selects.
    pub(crate) fn upload_all(&self, is_due: impl Fn(&Node) -> bool) -> io::Result<()> {
        let mut due: Vec<Inode> = self.tree.lock().unsent.iter().copied().collect();
        due.retain(|inode| self.node(*inode).is_ok_and(|node| is_due(&node)));
        in_parallel(&due, |inode| self.upload(*inode))?;
        self.check_writable()
    }

    /// Uploads the closed files and the open logs that have waited long enough.
    pub(crate) fn upload_due(&self, now: Instant) -> io::Result<()> {
        self.upload_all(|node| {
            let draft = node.draft.as_ref();
            draft.is_some_and(|draft| draft.is_due(node.size, now)) && self.is_ready(node)
        })
    }

    /// Whether the file is closed or a log.
    pub(crate) fn is_ready(&self, node: &Node) -> bool {
        node.writers == 0 || self.is_log(node)
    }
}
