//! The paths, modules and job files in the manual are right. `tests/manual` checks its links.

use std::fs;
use std::path::{Path, PathBuf};

use trainyard_shared::file::{self, Format};

/// Folders of the repository that pages name files of.
const FOLDERS: [&str; 9] = [
    "agent",
    "cli",
    "deploy",
    "docs",
    "examples",
    "proto",
    "scheduler",
    "shared",
    "tests",
];

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The Markdown files in a directory and in all directories below it.
fn markdown_files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(markdown_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
    found
}

/// Every page, with its path.
fn pages() -> Vec<(PathBuf, String)> {
    let root = repository();
    let mut paths = ["README.md", "ARCHITECTURE.md", "CHANGELOG.md"]
        .map(|page| root.join(page))
        .to_vec();
    paths.extend(markdown_files(&root.join("docs")));
    paths.extend(markdown_files(&root.join(".github")));
    assert!(paths.len() > 50, "{paths:?}");
    let read = |path: PathBuf| {
        let text = fs::read_to_string(&path).unwrap();
        (path, text)
    };
    paths.into_iter().map(read).collect()
}

/// A page without its fenced blocks, and these with their languages.
fn parts(page: &str) -> (String, Vec<(&str, String)>) {
    let (mut text, mut open) = (String::new(), false);
    let mut blocks: Vec<(&str, String)> = Vec::new();
    for line in page.lines() {
        match (line.strip_prefix("```"), open) {
            (Some(language), false) => blocks.push((language, String::new())),
            (Some(_), true) => {}
            (None, true) => blocks.last_mut().unwrap().1 += &format!("{line}\n"),
            (None, false) => text += &format!("{line}\n"),
        }
        open ^= line.starts_with("```");
    }
    (text, blocks)
}

#[test]
fn every_file_that_a_page_names_is_there() {
    let mut wrong = Vec::new();
    for (path, page) in pages() {
        let (text, blocks) = parts(&page);
        let quoted = text.split('`').skip(1).step_by(2);
        let commands = blocks.iter().map(|(_, block)| block.as_str());
        let words = quoted.chain(commands).flat_map(str::split_whitespace);
        for word in words {
            let is_ours = word
                .split_once('/')
                .is_some_and(|(folder, _)| FOLDERS.contains(&folder));
            if is_ours && !word.contains('*') && !repository().join(word).exists() {
                wrong.push(format!("{}: {word}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Crates as pages call them, with their sources.
const CRATES: [(&str, &str); 5] = [
    ("agent", "agent/src"),
    ("core", "scheduler/core/src"),
    ("replication", "scheduler/replication/src"),
    ("scheduler", "scheduler/server/src"),
    ("shared", "shared/src"),
];

#[test]
fn every_module_that_a_page_names_is_there() {
    let mut wrong = Vec::new();
    for (path, page) in pages() {
        let (text, _) = parts(&page);
        for name in text.split('`').skip(1).step_by(2) {
            let mut words = name.split("::");
            let of = words
                .next()
                .and_then(|first| CRATES.iter().find(|(name, _)| *name == first));
            let Some((_, sources)) = of else { continue };
            // Behind the modules stand their types and functions.
            let module = words.next().unwrap_or_default();
            let place = repository().join(sources).join(module);
            if !place.exists() && !place.with_extension("rs").exists() {
                wrong.push(format!("{}: {name}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_printed_job_file_is_valid() {
    let mut count = 0;
    for (path, page) in pages() {
        let (_, blocks) = parts(&page);
        let printed = blocks
            .iter()
            .filter_map(|(language, block)| match *language {
                "yaml" => Some(block.as_str()),
                // A file that a command writes.
                "sh" => block.split_once("<<'YAML'\n")?.1.split("YAML\n").next(),
                _ => None,
            });
        let is_job = |text: &&str| {
            let has_toolkit = text.contains("command:") || text.contains("Settings:");
            has_toolkit && !text.contains("scaleSettings") && !text.starts_with("jobs:")
        };
        for text in printed.filter(is_job) {
            let read = file::job_file("job.yaml", text, Format::Yaml);
            let read = read.unwrap_or_else(|error| panic!("{}: {error}\n{text}", path.display()));
            assert_eq!(read.warnings, [], "{}\n{text}", path.display());
            count += 1;
        }
    }
    assert!(count >= 10, "{count}");
}
