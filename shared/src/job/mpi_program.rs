//! Recognises a command that uses MPI. Without a server, MPICH and Open MPI 5 run each task as rank
//! 0 of 1, and succeed.
//!
//! It only reads files, as the job's user: a `PMI_*` variable in every step would change what other
//! programs do. It follows the words of the command and of shell scripts, and the imports of local
//! Python modules, so it misses a library that is loaded indirectly.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::programs::assigns_ranks;

/// Words that are looked up. Each costs a request to a file server for every directory of the
/// `PATH`.
const WORDS_MAX: usize = 64;
/// How much of a file is read. A program names its libraries near its start.
const READ_MAX: u64 = 1 << 20;

/// The word that names an MPI program. The task starts in `start`, and has these variables as
/// `NAME=VALUE`.
#[must_use]
pub fn mpi_program(argv: &[Vec<u8>], environment: &[Vec<u8>], start: &Path) -> Option<String> {
    let variable = |name: &str| {
        let value = (environment.iter())
            .find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
        Some(String::from_utf8_lossy(value).into_owned())
    };
    let path = variable("PATH").unwrap_or_default();
    let mut texts: VecDeque<String> =
        [String::from_utf8_lossy(&argv.join(&b' ')).into_owned()].into();
    let (mut seen, mut directory, mut follows_cd) = (BTreeSet::new(), start.to_owned(), false);
    while let Some(text) = texts.pop_front() {
        for word in words(&text) {
            let word = expand(word, variable);
            let name = word.rsplit('/').next().unwrap_or_default();
            if seen.len() == WORDS_MAX || assigns_ranks(name) {
                return None;
            }
            if word.split('.').next() == Some("mpi4py") {
                return Some(word);
            }
            if std::mem::replace(&mut follows_cd, ["cd", "pushd"].contains(&name))
                && directory.join(&word).is_dir()
            {
                directory.push(&word);
            }
            if !seen.insert(directory.join(&word)) {
                continue;
            }
            match read(&word, &path, &directory, start) {
                Some(content) if uses_mpi(&content) => return Some(word),
                Some(content) if is_shell_script(&word, &content) => {
                    texts.push_back(String::from_utf8_lossy(&content).into_owned())
                }
                Some(content) if word.ends_with(".py") => texts.extend(imports(&word, &content)),
                _ => {}
            }
        }
    }
    None
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    let words = lines.flat_map(|line| {
        line.split(|next: char| next.is_whitespace() || ";&|()<>'\"=".contains(next))
    });
    words.filter(|word| {
        word.starts_with(|first: char| first.is_alphabetic() || "./$_".contains(first))
    })
}

/// Replaces a variable at the start of a path.
fn expand(word: &str, variable: impl Fn(&str) -> Option<String>) -> String {
    let (first, rest) = word.split_at(word.find('/').unwrap_or(word.len()));
    let value = first
        .strip_prefix('$')
        .and_then(|name| variable(name.trim_matches(['{', '}'])));
    value.map_or_else(|| word.to_owned(), |value| value + rest)
}

/// The start of the program or script that a word names.
fn read(word: &str, path: &str, current: &Path, start: &Path) -> Option<Vec<u8>> {
    let directories = path.split(':').filter(|_| !word.contains('/'));
    let mut candidates = directories
        .chain(["."])
        .map(|directory| current.join(directory).join(word))
        // A script may have returned to its first directory.
        .chain([start.join(word)]);
    let is_script = word.ends_with(".py") || word.ends_with(".sh");
    let is_program = |path: &PathBuf| {
        path.metadata().is_ok_and(|file| {
            file.is_file() && (is_script || file.permissions().mode() & 0o111 != 0)
        })
    };
    let (file, mut content) = (File::open(candidates.find(is_program)?).ok()?, Vec::new());
    file.take(READ_MAX).read_to_end(&mut content).ok()?;
    Some(content)
}

/// The files that a Python script imports, if they are beside it.
fn imports(script: &str, content: &[u8]) -> Vec<String> {
    let directory = script
        .rsplit_once('/')
        .map_or(".", |(directory, _)| directory);
    let file = |line: &str| {
        let names = line
            .strip_prefix("import ")
            .or(line.strip_prefix("from "))?;
        Some(format!(
            "{directory}/{}.py",
            names.split([' ', ',']).next()?.replace('.', "/")
        ))
    };
    String::from_utf8_lossy(content)
        .lines()
        .filter_map(file)
        .take(WORDS_MAX)
        .collect()
}

fn uses_mpi(content: &[u8]) -> bool {
    if content.starts_with(b"\x7fELF") {
        let mut names = content.split(|byte| *byte == 0);
        return names.any(|name| {
            matches!(
                name,
                [
                    b'l',
                    b'i',
                    b'b',
                    b'm',
                    b'p',
                    b'i',
                    b'.' | b'_' | b'c' | b'f',
                    ..
                ]
            )
        });
    }
    let mut lines = content.split(|byte| *byte == b'\n');
    lines.any(|line| line.starts_with(b"from mpi4py") || line.starts_with(b"import mpi4py"))
}

fn is_shell_script(word: &str, content: &[u8]) -> bool {
    let first = content
        .split(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default();
    word.ends_with(".sh")
        || first.starts_with(b"#!")
            && first
                .split(|byte| *byte == b' ')
                .any(|word| word.ends_with(b"sh"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_behind_wrappers_but_not_behind_launchers() {
        let dir = tempfile::tempdir().unwrap();
        for (name, content) in [
            ("solver", "\x7fELF\0libmpich.so.12\0"),
            ("plain", "\x7fELF\0libmpfr.so.6\0"),
            (
                "wrapper",
                "#!/bin/bash -e\n# no mpirun\nexec \"${BIN}/solver\"\n",
            ),
            ("loop", "#!/bin/sh\nloop\n"),
            ("main.py", "import os\nfrom sum import total\n"),
            ("sum.py", "from mpi4py import MPI\n"),
        ] {
            std::fs::write(dir.path().join(name), content).unwrap();
            std::fs::set_permissions(dir.path().join(name), PermissionsExt::from_mode(0o755))
                .unwrap();
        }
        let variables = ["PATH", "BIN"].map(|name| format!("{name}={}", dir.path().display()));
        let variables = variables.map(String::into_bytes);
        let is_found =
            |command: &str| mpi_program(&[command.into()], &variables, "/".as_ref()).is_some();
        for command in [
            "solver",
            "plain -x solver",
            "wrapper",
            "python sum.py",
            "python $BIN/main.py",
            "cd $BIN && time ./solver",
            "python -m mpi4py.bench",
        ] {
            assert!(is_found(command), "{command}");
        }
        for command in [
            "plain /dev/zero",
            "loop",
            "mpirun.mpich solver",
            "torchrun sum.py",
            "",
        ] {
            assert!(!is_found(command), "{command}");
        }
    }
}
