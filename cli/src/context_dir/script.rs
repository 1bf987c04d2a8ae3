//! Checks the scripts that a job's command names: that the first one is in the context, and that a
//! shell can read them.

use std::path::{Path, PathBuf};

use trainyard_proto::v1::JobSpec;
use trainyard_shared::text::file::script_problem;

use super::contents::{Contents, has_extension, head, normalize};
use super::{command, words};

/// Why the command certainly cannot start. A preparation may still create its script.
pub(super) fn start_error(spec: &JobSpec, contents: &Contents) -> Option<String> {
    let mut preparation = spec
        .job_preparation
        .iter()
        .flat_map(|own| own.command_line.lines());
    let (path, is_executed) = first_script(&command::line(spec))?;
    // The check of `--venv` creates nothing.
    let is_certain =
        preparation.all(|line| line.starts_with("[ -x ")) && !contents.is_behind_link(&path);
    start_problem(contents, &path, is_executed).filter(|_| is_certain)
}

/// Warns about encodings and line ends. Relative names are looked up in `directory`.
pub(super) fn formats(spec: &JobSpec, directory: &Path) -> Vec<String> {
    let mut is_program = true;
    let warning = |word: words::Word| {
        let is_executed = std::mem::replace(&mut is_program, word.is_operator);
        let path = Some(directory.join(&word.text)).filter(|path| path.is_absolute())?;
        Some(format!(
            "{} {}",
            word.text,
            format_problem(&path, is_executed)?
        ))
    };
    words::split(&command::line(spec))
        .into_iter()
        .filter_map(warning)
        .collect()
}

/// The script that the command starts with, if that is certain, and whether the kernel executes it.
fn first_script(line: &str) -> Option<(PathBuf, bool)> {
    let words = words::split(line);
    // Later commands may make up for the failure of the first.
    if words.iter().any(|word| word.is_operator) {
        return None;
    }
    let mut texts = words
        .iter()
        .map(|word| word.text.as_str())
        .filter(|text| !matches!(*text, "-u" | "-B"));
    let (script, is_executed) = match texts.next()? {
        program if program.contains('/') && !program.starts_with('/') && !program.contains('=') => {
            (program, true)
        }
        program if is_python(program) || matches!(program, "bash" | "sh") => (
            texts
                .next()
                .filter(|name| has_extension(name.as_ref(), &["py", "sh"]))?,
            false,
        ),
        _ => return None,
    };
    let is_plain =
        !script.contains(['$', '*', '?', '~', '{', '[', '`']) && !script.starts_with('-');
    Some((
        normalize(script.as_ref()).filter(|_| is_plain)?,
        is_executed,
    ))
}

fn start_problem(contents: &Contents, path: &Path, is_executed: bool) -> Option<String> {
    let name = path.display();
    match contents.included.get(path) {
        None if contents.root.join(path).exists() => Some(ignored(contents, path)),
        None => Some(format!(
            "there is no {name} in {}; check the name and the directory",
            contents.root.display()
        )),
        Some(_) if !is_executed => None,
        Some(entry) => {
            let bytes = head(&entry.source);
            let shebang = bytes
                .split_inclusive(|byte| *byte == b'\n')
                .next()
                .filter(|line| line.starts_with(b"#!"));
            let mode = (entry.attributes.mode & 0o111 == 0)
                .then_some("is not executable; fix that with `chmod +x`");
            Some(format!(
                "{name} {}",
                shebang.and_then(script_problem).or(mode)?
            ))
        }
    }
}

fn ignored(contents: &Contents, path: &Path) -> String {
    // As in git, a file in an ignored directory cannot be included alone.
    let top = path
        .ancestors()
        .take_while(|above| !contents.has(above))
        .last()
        .unwrap_or(path);
    if contents.root.join(top).join("pyvenv.cfg").exists() {
        let (path, top) = (path.display(), top.display());
        return format!(
            "the command uses {path}, but that environment is not in the context; pass `--venv {top}` and call its programs by name"
        );
    }
    format!(
        "the command uses {}, which is ignored and so is not in the context; to send it, add `!/{}` to .trainyardignore",
        path.display(),
        top.display()
    )
}

fn is_python(word: &str) -> bool {
    let version = word
        .rsplit('/')
        .next()
        .and_then(|name| name.strip_prefix("python"));
    version.is_some_and(|version| version.chars().all(|c| c.is_ascii_digit() || c == '.'))
}

/// What is wrong with the encoding or line ends of a script. Python accepts both, unless the kernel
/// must read the `#!` line.
fn format_problem(path: &Path, is_executed: bool) -> Option<&'static str> {
    let bytes = head(path);
    let first = String::from_utf8_lossy(bytes.split(|byte| *byte == b'\n').next()?);
    let has_shebang = first.trim_start_matches('\u{feff}').starts_with("#!");
    let is_shell = has_extension(path, &["sh", "bash", "sbatch", "slurm"])
        || has_shebang && first.contains("sh");
    let is_utf16 = has_extension(path, &["py"]) && bytes.contains(&0);
    script_problem(&bytes).filter(|_| is_shell || is_utf16 || is_executed && has_shebang)
}
