//! The launchers and shells that Trainyard knows by name.

use crate::names::last_segment;

/// What a known program does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// Runs a script or a command line.
    Shell,
    /// Runs one program in another environment.
    Environment,
    /// Runs one program, and passes signals on to its process group.
    Wrapper,
    /// Starts MPI ranks, and prints their output.
    Mpirun,
    /// Starts the tasks of a step, and prints their output.
    Srun,
    /// Starts a launcher's ranks on one node, or connects to it. MPI aborts a job that loses one.
    Daemon,
    /// Runs PyTorch's elastic agent, which forwards a signal to its workers and kills them 30
    /// seconds later.
    Torchrun,
    /// Starts one rank for each GPU, without that agent.
    Deepspeed,
}

impl Program {
    /// `name`: a file name, a Python module, or the name of a process, which has at most 15 bytes.
    #[must_use]
    pub fn of(name: &str) -> Option<Self> {
        Some(match name {
            "ash" | "bash" | "dash" | "ksh" | "sh" | "zsh" => Self::Shell,
            "conda" | "env" | "mamba" | "micromamba" | "pipenv" | "pixi" | "poetry" | "uv" => {
                Self::Environment
            }
            "dumb-init" | "timeout" => Self::Wrapper,
            "horovodrun" | "mpiexec" | "mpirun" | "orterun" | "prterun" | "prun" => Self::Mpirun,
            // As in `mpirun.openmpi` and `mpiexec.hydra`.
            _ if name.starts_with("mpirun.") || name.starts_with("mpiexec.") => Self::Mpirun,
            "srun" => Self::Srun,
            "hydra_bstrap_pr" | "hydra_pmi_proxy" | "orted" | "pmi_proxy" | "prted"
            | "trainyard-run" => Self::Daemon,
            "accelerate"
            | "accelerate.commands.launch"
            | "pt_elastic"
            | "torch.distributed.launch"
            | "torch.distributed.run"
            | "torchrun" => Self::Torchrun,
            "deepspeed" => Self::Deepspeed,
            _ => return None,
        })
    }
}

/// Whether the program is a shell.
#[must_use]
pub fn is_shell(name: &str) -> bool {
    Program::of(name) == Some(Program::Shell)
}

/// Whether the word after these words of a command is a script that a shell will parse, as after
/// `bash -lc`, `eval` or `ssh HOST`.
#[must_use]
pub fn is_script(before: &[String]) -> bool {
    const KEYWORDS: [&str; 10] = [
        "!", "{", "command", "do", "elif", "else", "if", "then", "until", "while",
    ];
    // Callers ask for each word of a command, which can have thousands.
    const LOOKED_AT: usize = 64;
    let start = before.iter().take(LOOKED_AT).map(String::as_str);
    let mut words = start.clone();
    let first = words.find(|word| !word.contains('=') && !KEYWORDS.contains(word));
    // In `rsync -e ssh`, it is the value of an option.
    let is_remote = |(previous, word): (&str, &str)| {
        matches!(last_segment(word), "ssh" | "trainyard-run")
            && (!previous.starts_with('-') || previous == "--" || first == Some("sudo"))
    };
    if matches!(first, Some("eval" | "trap"))
        || [""]
            .into_iter()
            .chain(start.clone())
            .zip(start)
            .any(is_remote)
    {
        return true;
    }
    let (mut back, mut has_script) = (before.iter().rev().take(LOOKED_AT).peekable(), false);
    while let Some(word) = back.next() {
        let is_option = |word: &str| word.starts_with(['-', '+']);
        let is_value =
            (back.peek()).is_some_and(|option| is_option(option) && option.ends_with(['o', 'O']));
        if !is_option(word) && !is_value {
            return has_script && is_shell(last_segment(word));
        }
        has_script |= is_option(word) && !word.starts_with("--") && word.contains('c');
    }
    false
}

/// Whether the program gives ranks to its children, which then need none from their step.
#[must_use]
pub fn assigns_ranks(name: &str) -> bool {
    is_mpi_launcher(name)
        || matches!(
            Program::of(name),
            Some(Program::Torchrun | Program::Deepspeed)
        )
}

/// Whether the program gives MPI ranks to its children, and prints their output.
#[must_use]
pub fn is_mpi_launcher(name: &str) -> bool {
    matches!(
        Program::of(name),
        Some(Program::Mpirun | Program::Srun | Program::Daemon)
    )
}
