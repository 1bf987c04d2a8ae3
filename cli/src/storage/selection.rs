//! Finds the remote entries that names and patterns select, and decides how each symbolic link is
//! copied.
//!
//! A link to another selected entry stays a link. A link to something else that the node can read
//! is replaced with that content, so that downloading `latest.pt` gives the checkpoint. Any other
//! link is copied as it is.

use std::path::{Component, Path, PathBuf};

use tonic::Code;
use trainyard_proto::v1::{FileBatch, FileInfo};
use trainyard_shared::text::file_name::decode;

use super::changes::{DELETED, is_deleted};
use super::index::{Index, Kind, version};
use super::listing::{WHOLE_TREE, list};
use super::pattern;
use super::source::{Source, join};
use super::spool::{Item, Spool};
use super::transfer::Tally;
use super::tree::resolve;
use super::warnings::{SPECIAL_BITS, Warnings, has_special_bits};
use crate::error::Error;

/// The entries to download. Each path below the destination occurs once.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    /// Each before its contents.
    pub(super) directories: Spool,
    /// After [`Self::adapt_links`], also the links.
    pub(super) files: Spool,
    links: Spool,
    pub(super) index: Index,
    /// What was listed, to find changes afterwards.
    pub(super) listings: Vec<Listed>,
    pub(super) tally: Tally,
}

/// One listing, and the local path of what it lists.
#[derive(Debug, Clone)]
pub(super) struct Listed {
    pub(super) remote: String,
    pub(super) local: PathBuf,
    pub(super) depth: u32,
}

impl Listed {
    /// The entries of one part of this listing, with their paths in it.
    fn items(&self, batch: FileBatch) -> impl Iterator<Item = (String, Item)> {
        let readable = batch.files.into_iter().map(|info| (info, true));
        let entries = readable.chain(batch.unreadable.into_iter().map(|info| (info, false)));
        entries.map(|(mut info, is_readable)| {
            let name = std::mem::take(&mut info.name);
            let item = Item::new(
                &self.local.join(decode(&name)),
                join(&self.remote, &name),
                info,
            );
            (
                name,
                Item {
                    is_readable,
                    ..item
                },
            )
        })
    }
}

impl Selection {
    pub(crate) fn warnings(&mut self) -> &mut Warnings {
        &mut self.tally.warnings
    }

    /// Names the download in its summary, among those of other jobs.
    pub(crate) fn of_job(mut self, name: &str) -> Self {
        self.tally.label = format!("{name}: ");
        self
    }

    /// Whether this local path is a selected directory.
    pub(crate) fn has_directory(&self, local: &Path) -> bool {
        self.index.get(local).kind == Some(Kind::Directory)
    }

    /// Adds a file, or a directory with its contents, as `local`. A link is followed. Returns false
    /// if there is no such entry.
    pub(crate) async fn add_path(
        &mut self,
        source: &impl Source,
        remote: &str,
        local: &Path,
    ) -> Result<bool, Error> {
        let mut found = None;
        let described = list(source, remote, 0, |batch| {
            found = found.take().or(batch.requested);
            Ok(())
        });
        match described.await {
            Err(error) if is_deleted(source, remote, &error).await => return Ok(false),
            described => described?,
        }
        let Some(info) = found else {
            return Ok(false);
        };
        if !info.is_directory {
            self.listings.push(Listed {
                remote: remote.to_owned(),
                local: local.to_owned(),
                depth: 0,
            });
        }
        let item = Item::new(local, remote.to_owned(), FileInfo { link: None, ..info });
        self.add(source, item).await?;
        Ok(true)
    }

    /// Adds the entries below the directory `base` that match a pattern, below `local`. Returns
    /// whether any entry matched.
    pub(crate) async fn add_matches(
        &mut self,
        source: &impl Source,
        base: &str,
        pattern: &str,
        local: &Path,
    ) -> Result<bool, Error> {
        let levels = |path: &str| path.split('/').filter(|part| !part.is_empty()).count();
        let is_deep = pattern == "*" || pattern.split('/').any(|part| part == "**");
        // A directory that matches is selected with its contents.
        let selects = |path: &str| {
            let above = path.match_indices('/').map(|(at, _)| &path[..at]);
            above
                .chain([path])
                .any(|path| pattern::matches(pattern, path))
        };
        if pattern == "*" {
            self.index.entry(local).kind.get_or_insert(Kind::Directory);
        }
        let (mut matched, mut trees) = (false, Spool::default());
        // Further listings start at the links that the pattern leads through.
        let mut waiting = vec![String::new()];
        while let Some(link) = waiting.pop() {
            let depth = u32::try_from(levels(pattern).saturating_sub(levels(&link)));
            let listed = Listed {
                remote: join(base, &link),
                local: local.join(decode(&link)),
                depth: depth.ok().filter(|_| !is_deep).unwrap_or(WHOLE_TREE),
            };
            let listing = list(source, &listed.remote, listed.depth, |mut batch| {
                batch.failures.retain(|failure| {
                    let path = join(&link, &failure.name);
                    failure.name.is_empty()
                        || selects(&path)
                        || pattern::may_match_below(pattern, &path, false)
                });
                self.note_problems(&listed, &mut batch);
                for (name, item) in listed.items(batch) {
                    let path = join(&link, &name);
                    let (is_directory, is_link) =
                        (item.info.is_directory, item.info.link.is_some());
                    if !selects(&path) {
                        let leads_on = is_directory
                            && is_link
                            && pattern::may_match_below(pattern, &path, true);
                        if leads_on && !waiting.contains(&path) {
                            waiting.push(path);
                        }
                    } else if is_directory && !is_link && !is_deep {
                        matched = true;
                        trees.push(item)?;
                    } else {
                        matched = true;
                        self.add_one(item)?;
                    }
                }
                Ok(())
            });
            match listing.await {
                Err(error)
                    if !link.is_empty() && is_deleted(source, &listed.remote, &error).await =>
                {
                    self.note_deleted(&listed.remote, &listed.local);
                }
                listing => listing.map(|()| self.listings.push(listed))?,
            }
        }
        for item in trees.items() {
            self.add(source, item?).await?;
        }
        Ok(matched)
    }

    /// Adds an entry and everything below it, without following links.
    async fn add(&mut self, source: &impl Source, item: Item) -> Result<(), Error> {
        let listed = Listed {
            remote: item.remote.clone(),
            local: item.local().to_owned(),
            depth: WHOLE_TREE,
        };
        if self.add_one(item)? != Some(Kind::Directory) {
            return Ok(());
        }
        let listing = list(source, &listed.remote, listed.depth, |mut batch| {
            self.note_problems(&listed, &mut batch);
            listed
                .items(batch)
                .try_for_each(|(_, item)| self.add_one(item).map(drop))
        });
        match listing.await {
            Err(error) if is_deleted(source, &listed.remote, &error).await => {
                self.note_deleted(&listed.remote, &listed.local);
                Ok(())
            }
            listing => listing.map(|()| self.listings.push(listed)),
        }
    }

    /// Returns the kind of the entry, unless it is skipped or was selected before.
    fn add_one(&mut self, item: Item) -> Result<Option<Kind>, Error> {
        let (local, info) = (item.local(), &item.info);
        let (kind, spool) = match info.link {
            Some(_) => (Kind::Link, &mut self.links),
            None if !item.is_readable => {
                let text =
                    "is skipped, because it is a device, socket or pipe, or is not accessible";
                self.tally.warnings.add(decode(&item.remote), text);
                return Ok(None);
            }
            None if info.is_directory => (Kind::Directory, &mut self.directories),
            None => (Kind::File, &mut self.files),
        };
        let facts = self.index.entry(local);
        // A path that one argument names and another selects as a link is copied with its content.
        if facts
            .kind
            .is_some_and(|known| known != Kind::Link || kind == Kind::Link)
        {
            return Ok(None);
        }
        (facts.kind, facts.size, facts.version) = (Some(kind), info.size_bytes, version(info));
        for above in local.ancestors().skip(1) {
            if std::mem::replace(&mut self.index.entry(above).is_above_selected, true) {
                break;
            }
        }
        if kind == Kind::File && info.attributes.is_some_and(|it| has_special_bits(it.mode)) {
            self.tally.warnings.add(local, SPECIAL_BITS);
        }
        spool.push(item).map(|()| Some(kind))
    }

    fn note_problems(&mut self, listed: &Listed, batch: &mut FileBatch) {
        for warning in batch.warnings.drain(..) {
            if !self.tally.warnings.0.contains(&warning) {
                self.tally.warnings.0.insert(0, warning);
            }
        }
        for failure in batch.failures.drain(..) {
            let remote = join(&listed.remote, &failure.name);
            if Code::from(failure.code) == Code::NotFound {
                self.note_deleted(&remote, &listed.local.join(decode(&failure.name)));
            } else {
                let text = format!("was not copied: {}", failure.message);
                self.tally.failed.add(decode(&remote), &text);
            }
        }
    }

    fn note_deleted(&mut self, remote: &str, local: &Path) {
        self.index.entry(local).kind = Some(Kind::Deleted);
        self.tally.flawed.add(decode(remote), DELETED);
    }

    /// Replaces the links that would dangle in the copy with their content, where the node can read
    /// it, and adds the others to the files.
    pub(crate) async fn adapt_links(&mut self, source: &impl Source) -> Result<(), Error> {
        // Directories are followed in the first round only, because their links can lead back.
        for follows_directories in [true, false] {
            for item in std::mem::take(&mut self.links).items() {
                let mut item = item?;
                let target = self.broken_target(&item).filter(|target| {
                    let is_parent = target.components().all(|part| part == Component::ParentDir);
                    item.is_readable
                        && (!item.info.is_directory || follows_directories && !is_parent)
                });
                let Some(target) = target else {
                    self.links.push(item)?;
                    continue;
                };
                let text = "which is not part of this download; its content is copied instead";
                (self.tally.warnings).add_link(&decode(&item.remote), &target, text);
                item.info.link = None;
                self.add(source, item).await?;
            }
        }
        for item in std::mem::take(&mut self.links).items() {
            let item = item?;
            if let Some(target) = self.broken_target(&item) {
                let text = "which is not part of this download; only the link is copied";
                self.tally.warnings.add_link(item.local(), &target, text);
            }
            if self.index.get(item.local()).kind == Some(Kind::Link) {
                self.files.push(item)?;
            }
        }
        Ok(())
    }

    /// The target of a link that does not work in the copy.
    fn broken_target(&self, item: &Item) -> Option<PathBuf> {
        let kind = |path: &Path| self.index.get(path).kind;
        let own = self.index.get(item.local());
        let link = item
            .info
            .link
            .as_ref()
            .filter(|_| own.kind == Some(Kind::Link))?;
        let target = decode(&link.target);
        let works = resolve(item.local(), &target).is_some_and(|path| {
            path.file_name().is_some() && kind(&path).is_some()
                || path
                    .ancestors()
                    .any(|above| kind(above) == Some(Kind::Link))
                || target == Path::new(".")
        });
        // With entries below it, a pattern has led through the link, and the copy needs a directory
        // there.
        (!works || own.is_above_selected).then_some(target)
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::FileLink;

    use super::*;
    use crate::storage::destination::PartialFile;
    use crate::storage::progress::Progress;
    use crate::storage::source::Listing;

    /// Directories and their entries: `name`, `directory/`, `link>target`, and `?name` for an
    /// unreadable one.
    #[derive(Clone)]
    struct Remote(&'static [(&'static str, &'static str)]);

    impl Source for Remote {
        async fn entries(&self, directory: &str) -> Result<Listing, Error> {
            let (_, words) = self.0.iter().find(|(name, _)| *name == directory).unwrap();
            let mut listing = Listing::default();
            for word in words.split_whitespace() {
                let (name, target) = word.split_once('>').unwrap_or((word, ""));
                let list = if name.starts_with('?') {
                    &mut listing.unreadable
                } else {
                    &mut listing.files
                };
                list.push(FileInfo {
                    name: name.trim_matches(['?', '/']).into(),
                    is_directory: name.ends_with('/'),
                    link: (!target.is_empty()).then(|| FileLink {
                        target: target.into(),
                        attributes: None,
                    }),
                    ..FileInfo::default()
                });
            }
            Ok(listing)
        }

        async fn fetch(
            &self,
            _: &str,
            _: &PartialFile,
            _: &Progress,
        ) -> Result<trainyard_proto::v1::FileCheck, Error> {
            Err(Error::failure("only listings are served"))
        }
    }

    const RUNS: Remote = Remote(&[
        ("", "latest/>run run/ best.pt>run/1.pt ?pipe ?gone>/nowhere"),
        ("run", "1.pt up/>.."),
        ("latest", "1.pt up/>.."),
    ]);

    /// The selected paths, with `>` after links, and the number of warnings.
    async fn select(source: &Remote, pattern: &str) -> Result<(String, usize), Error> {
        let mut selection = Selection::default();
        selection
            .add_matches(source, "", pattern, Path::new(""))
            .await?;
        selection.adapt_links(source).await?;
        let items = selection.directories.items().chain(selection.files.items());
        let paths = items.map(Result::unwrap).map(|item| {
            let mark = if item.info.link.is_some() { ">" } else { "" };
            format!("{}{mark}", item.local().display())
        });
        let mut paths: Vec<_> = paths.collect();
        paths.sort();
        Ok((paths.join(" "), selection.warnings().0.len()))
    }

    #[tokio::test]
    async fn a_link_stays_a_link_only_if_its_target_is_copied_or_cannot_be_read() {
        for (pattern, paths, warnings) in [
            ("**", "best.pt> gone> latest> run run/1.pt run/up>", 3),
            ("*.pt", "best.pt", 1),
            ("lat*", "latest latest/1.pt latest/up>", 2),
            ("*/1.pt", "latest/1.pt run/1.pt", 0),
            ("**/1.pt", "run/1.pt", 0),
        ] {
            let selected = select(&RUNS, pattern).await.unwrap();
            assert_eq!(selected, (paths.to_owned(), warnings), "{pattern}");
        }
    }

    #[tokio::test]
    async fn a_name_that_is_a_path_is_refused() {
        for source in [
            Remote(&[("", "../x")]),
            Remote(&[("", "..")]),
            Remote(&[("", "?a/b>c")]),
        ] {
            let error = select(&source, "**").await.unwrap_err();
            assert!(
                error.to_string().contains("outside the destination"),
                "{error}"
            );
        }
    }
}
