//! Finds the remote entries that names and patterns select, and decides how each symbolic link is
//! copied.
//!
//! A link to another selected entry stays a link. A link to something else that the node can read
//! is replaced with that content, so that downloading `latest.pt` gives the checkpoint. Any other
//! link is copied as it is.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use trainyard_proto::v1::FileInfo;
use trainyard_shared::text::file_name::decode;

use super::changes::{DELETED, is_deleted};
use super::destination::outside;
use super::pattern;
use super::source::{Source, join};
use super::tree::resolve;
use super::warnings::Warnings;
use crate::error::Error;

/// The deepest nesting of directories. It ends loops of links on older agents, which report a link
/// as the directory that it points to.
const MAX_DEPTH: usize = 128;

/// One entry to download.
#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) remote: String,
    /// With `link` set, the entry is copied as a link.
    pub(crate) info: FileInfo,
    is_readable: bool,
}

/// The entries to download, by their path below the destination.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub(crate) items: BTreeMap<PathBuf, Item>,
    pub(crate) warnings: Warnings,
    /// The remote directories that are selected with all their entries, and the names of those
    /// entries.
    pub(super) directories: BTreeMap<String, BTreeSet<String>>,
}

impl Selection {
    /// Adds a file, or a directory with its contents, as `local`. A link is followed. Returns false
    /// if there is no such entry.
    pub(crate) async fn add_path(
        &mut self,
        source: &impl Source,
        remote: &str,
        local: &Path,
    ) -> Result<bool, Error> {
        let Some(info) = source.describe(remote).await? else {
            return Ok(false);
        };
        let item = Item {
            remote: remote.to_owned(),
            info: FileInfo { link: None, ..info },
            is_readable: true,
        };
        self.add(source, local.to_owned(), item).await?;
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
        let mut matched = false;
        let mut waiting = vec![String::new()];
        while let Some(directory) = waiting.pop() {
            let found = if directory.is_empty() {
                children(source, &join(base, "")).await?
            } else {
                let found = self
                    .children_unless_deleted(source, &join(base, &directory))
                    .await?;
                found.unwrap_or_default()
            };
            if pattern == "*" {
                self.directories
                    .insert(join(base, &directory), names(&found));
            }
            for item in found {
                let path = join(&directory, &item.info.name);
                if pattern::matches(pattern, &path) {
                    matched = true;
                    self.add(source, local.join(decode(&path)), item).await?;
                } else if item.info.is_directory
                    && pattern::may_match_below(pattern, &path, item.info.link.is_some())
                {
                    waiting.push(path);
                }
            }
        }
        Ok(matched)
    }

    /// Adds an entry and everything below it, without following links.
    async fn add(&mut self, source: &impl Source, local: PathBuf, item: Item) -> Result<(), Error> {
        let mut waiting = vec![(local, item)];
        while let Some((local, item)) = waiting.pop() {
            let is_link = item.info.link.is_some();
            if !item.is_readable && !is_link {
                let text =
                    "is skipped, because it is a device, socket or pipe, or is not accessible";
                self.warnings.add(decode(&item.remote), text);
                continue;
            }
            if item.info.is_directory && !is_link {
                let Some(found) = self.children_unless_deleted(source, &item.remote).await? else {
                    continue;
                };
                self.directories.insert(item.remote.clone(), names(&found));
                waiting.extend(
                    found
                        .into_iter()
                        .map(|child| (local.join(decode(&child.info.name)), child)),
                );
            }
            // A path that one argument names and another selects as a link is copied with its
            // content.
            if !is_link || !self.items.contains_key(&local) {
                self.items.insert(local, item);
            }
        }
        Ok(())
    }

    /// The entries of a directory that an earlier listing has shown.
    async fn children_unless_deleted(
        &mut self,
        source: &impl Source,
        directory: &str,
    ) -> Result<Option<Vec<Item>>, Error> {
        match children(source, directory).await {
            Err(error) if is_deleted(source, directory, &error).await => {
                self.warnings.add(decode(directory), DELETED);
                Ok(None)
            }
            found => found.map(Some),
        }
    }

    /// Replaces the links that would dangle in the copy with their content, where the node can read
    /// it.
    pub(crate) async fn adapt_links(&mut self, source: &impl Source) -> Result<(), Error> {
        // Directories are followed in the first round only, because their links can lead back.
        for follows_directories in [true, false] {
            for (local, target) in self.broken_links() {
                let is_parent = target.components().all(|part| part == Component::ParentDir);
                let may_follow = |item: &Item| {
                    item.is_readable
                        && (!item.info.is_directory || follows_directories && !is_parent)
                };
                if self.items.get(&local).is_some_and(may_follow)
                    && let Some(mut item) = self.items.remove(&local)
                {
                    let text = "which is not part of this download; its content is copied instead";
                    self.warnings.add_link(&decode(&item.remote), &target, text);
                    item.info.link = None;
                    self.add(source, local, item).await?;
                }
            }
        }
        for (local, target) in self.broken_links() {
            let text = "which is not part of this download; only the link is copied";
            self.warnings.add_link(&local, &target, text);
        }
        Ok(())
    }

    /// The paths and targets of the links that do not work in the copy.
    fn broken_links(&self) -> Vec<(PathBuf, PathBuf)> {
        let is_link = |path: &Path| {
            self.items
                .get(path)
                .is_some_and(|item| item.info.link.is_some())
        };
        let broken = self.items.iter().filter_map(|(local, item)| {
            let target = decode(&item.info.link.as_ref()?.target);
            let works = resolve(local, &target).is_some_and(|path| {
                self.items.contains_key(&path)
                    || path.ancestors().any(is_link)
                    || target == Path::new(".")
            });
            // With entries below it, a pattern has led through the link, and the copy needs a
            // directory there.
            let next = self.items.range(local.clone()..).nth(1);
            let is_parent = next.is_some_and(|(path, _)| path.starts_with(local));
            (!works || is_parent).then(|| (local.clone(), target))
        });
        broken.collect()
    }
}

fn names(items: &[Item]) -> BTreeSet<String> {
    items.iter().map(|item| item.info.name.clone()).collect()
}

/// The entries of a remote directory. Refuses a name that is not one path component.
async fn children(source: &impl Source, directory: &str) -> Result<Vec<Item>, Error> {
    if directory.matches('/').count() > MAX_DEPTH {
        return Err(Error::failure(format!(
            "{directory} is nested too deeply, possibly because a symbolic link points to a parent directory; name the files that you want"
        )));
    }
    let listing = source.entries(directory).await?;
    let readable = listing.files.into_iter().map(|info| (info, true));
    let entries = readable.chain(listing.unreadable.into_iter().map(|info| (info, false)));
    let items = entries.map(|(info, is_readable)| {
        if matches!(info.name.as_str(), "" | "." | "..") || info.name.contains('/') {
            return Err(outside(info.name.as_ref()));
        }
        Ok(Item {
            remote: join(directory, &info.name),
            info,
            is_readable,
        })
    });
    items.collect()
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
    struct Listed(&'static [(&'static str, &'static str)]);

    impl Source for Listed {
        async fn entries(&self, directory: &str) -> Result<Listing, Error> {
            let (_, words) = self.0.iter().find(|(name, _)| *name == directory).unwrap();
            let mut listing = Listing::default();
            for word in words.split_whitespace() {
                let (name, target) = word.split_once('>').unwrap_or((word, ""));
                let list = match name.starts_with('?') {
                    true => &mut listing.unreadable,
                    false => &mut listing.files,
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

    const RUNS: Listed = Listed(&[
        ("", "latest/>run run/ best.pt>run/1.pt ?pipe ?gone>/nowhere"),
        ("run", "1.pt up/>.."),
        ("latest", "1.pt up/>.."),
    ]);

    /// The selected paths, with `>` after links, and the number of warnings.
    async fn select(source: &Listed, pattern: &str) -> Result<(String, usize), Error> {
        let mut selection = Selection::default();
        selection
            .add_matches(source, "", pattern, Path::new(""))
            .await?;
        selection.adapt_links(source).await?;
        let paths = selection.items.iter().map(|(path, item)| {
            let mark = if item.info.link.is_some() { ">" } else { "" };
            format!("{}{mark}", path.display())
        });
        Ok((
            paths.collect::<Vec<_>>().join(" "),
            selection.warnings.0.len(),
        ))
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
            Listed(&[("", "../x")]),
            Listed(&[("", "..")]),
            Listed(&[("", "?a/b>c")]),
        ] {
            let error = select(&source, "**").await.unwrap_err();
            assert!(
                error.to_string().contains("outside the destination"),
                "{error}"
            );
        }
    }
}
