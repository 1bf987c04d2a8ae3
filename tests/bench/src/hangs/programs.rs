//! The programs of the benchmark. The first line of each is a comment such as
//! `run: --gpus 3 --torchrun -- python PROGRAM; stuck: rank 1`, with the arguments of
//! `trainyard run`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::error::{BenchError, Context, Result};

const HELPER: &str = "scenario.py";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Program {
    /// The path below the programs' directory, such as `hung/ddp_uneven_batches.py`.
    pub(super) name: String,
    pub(super) hangs: bool,
    /// The stuck rank, if the program has several Python ranks.
    pub(super) culprit: Option<u32>,
    arguments: String,
}

impl Program {
    pub(super) fn parse(name: &str, source: &str) -> Option<Self> {
        let (_, header) = source.lines().next()?.split_once(" run: ")?;
        let (arguments, stuck) = header.split_once("; stuck: ")?;
        let hangs = name.starts_with("hung/");
        let rank = stuck
            .strip_prefix("rank ")
            .filter(|_| name.ends_with(".py"));
        let program = Self {
            name: name.into(),
            hangs,
            culprit: rank.map(str::parse).transpose().ok()?,
            arguments: arguments.into(),
        };
        (hangs != (stuck == "none")).then_some(program)
    }

    /// The arguments of `trainyard run`, after [`install`] in `root`.
    pub(super) fn arguments(&self, root: &Path) -> impl Iterator<Item = String> {
        let path = self.installed(root).display().to_string();
        let words = self.arguments.split_whitespace();
        words.map(move |word| word.replace("PROGRAM", &path))
    }

    fn installed(&self, root: &Path) -> PathBuf {
        let name = self.name.strip_suffix(".c").unwrap_or(&self.name);
        directory(root).join(name.replace('/', "_"))
    }
}

/// Where [`install`] puts the programs and their helper.
pub(super) fn directory(root: &Path) -> PathBuf {
    root.join("programs")
}

/// The programs whose name contains one of `only`, or all. They are shuffled in a fixed order, so
/// that the heavy ones do not start together.
pub(super) fn load(dir: &Path, only: &[String]) -> Result<Vec<Program>> {
    let mut programs = Vec::new();
    for kind in ["hung", "healthy"] {
        let listing = fs::read_dir(dir.join(kind));
        for entry in listing.cannot(format_args!("list {}/{kind}", dir.display()))? {
            let entry = entry.cannot("list the programs")?;
            let name = format!("{kind}/{}", entry.file_name().display());
            let is_wanted = only.is_empty() || only.iter().any(|text| name.contains(text));
            if is_wanted && entry.path().is_file() {
                let source =
                    fs::read_to_string(entry.path()).cannot(format_args!("read {name}"))?;
                programs.push(Program::parse(&name, &source).ok_or_else(|| {
                    BenchError::new(format!(
                        "{name} must start with `# run: ARGUMENTS; stuck: WHO`, where WHO is `none` only for a healthy program"
                    ))
                })?);
            }
        }
    }
    if programs.is_empty() {
        return Err(BenchError::new("no program matches --only"));
    }
    programs.sort_by(|a, b| a.name.cmp(&b.name));
    fastrand::Rng::with_seed(1).shuffle(&mut programs);
    Ok(programs)
}

/// Copies or compiles the programs to a place that the tasks' account can read.
pub(super) fn install(dir: &Path, programs: &[Program], root: &Path) -> Result<()> {
    let share = |path: &Path| {
        fs::set_permissions(path, Permissions::from_mode(0o755))
            .cannot(format_args!("set the mode of {}", path.display()))
    };
    let helper = directory(root).join(HELPER);
    fs::create_dir(directory(root)).cannot("create the programs' directory")?;
    share(&directory(root))?;
    fs::copy(dir.join(HELPER), &helper).cannot(format_args!("copy {HELPER}"))?;
    share(&helper)?;
    for program in programs {
        let (source, target) = (dir.join(&program.name), program.installed(root));
        if program.name.ends_with(".c") {
            let status = Command::new("mpicc")
                .arg(source)
                .arg("-o")
                .arg(&target)
                .status();
            if !status
                .cannot("run mpicc; install libopenmpi-dev")?
                .success()
            {
                return Err(BenchError::new(format!("cannot compile {}", program.name)));
            }
        } else {
            fs::copy(source, &target).cannot(format_args!("copy {}", program.name))?;
        }
        share(&target)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_least_half_of_the_programs_are_healthy() {
        let programs = load(
            Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("hangs")
                .as_path(),
            &[],
        )
        .unwrap();
        let hung = programs.iter().filter(|program| program.hangs).count();
        assert!(hung >= 40);
        assert!(programs.len() >= 2 * hung);
        assert!(
            programs
                .iter()
                .filter_map(|program| program.culprit)
                .count()
                >= 15
        );
    }

    #[test]
    fn a_header_gives_the_arguments_and_the_culprit() {
        let header = "# run: --mpi=2 -- python PROGRAM; stuck: rank 1\n";
        let program = Program::parse("hung/a.py", header).unwrap();
        assert_eq!(program.culprit, Some(1));
        let arguments: Vec<_> = program.arguments(Path::new("/r")).collect();
        assert_eq!(
            arguments,
            ["--mpi=2", "--", "python", "/r/programs/hung_a.py"]
        );
        assert_eq!(Program::parse("hung/a.c", header).unwrap().culprit, None);
        assert_eq!(Program::parse("healthy/a.py", header), None);
        assert_eq!(Program::parse("hung/a.py", "import os"), None);
    }
}
