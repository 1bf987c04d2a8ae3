//! Plans a command that a user runs in a job, next to its tasks.

use super::shell;
use super::task_plan::{Purpose, TaskPlan};
use crate::layout::Layout;

/// Most characters of a program's name in logs.
const NAME_MAX: usize = 80;

/// The command, with the variables and the working directory of `task`.
#[must_use]
pub(crate) fn visit(
    layout: &Layout,
    name: String,
    command: Vec<String>,
    task: Option<&TaskPlan>,
) -> TaskPlan {
    TaskPlan {
        name,
        argv: words(command),
        env: task.map_or_else(|| layout.task_environment(&[]), |task| task.env.clone()),
        cwd: task.map_or_else(|| layout.work_dir.clone(), |task| task.cwd.clone()),
        purpose: Purpose::Exec,
        input: false,
        stdout: String::new(),
        stderr: String::new(),
    }
}

/// Program and arguments for the system, which wants a whole path: bash looks it up where the
/// command will run. No command is a shell.
#[must_use]
pub(crate) fn words(command: Vec<String>) -> Vec<String> {
    let mut words = vec![shell::BASH.to_owned()];
    if !command.is_empty() {
        // What bash is called here stands in its own messages, as when there is no such program.
        words.extend(["-c", "exec \"$@\"", "trainyard"].map(str::to_owned));
        words.extend(command);
    }
    words
}

/// What logs call a command: its program alone, since arguments may be secret.
#[must_use]
pub(crate) fn program_of(command: &[String]) -> String {
    match command.first() {
        None => "a shell".to_owned(),
        Some(program) => program.chars().take(NAME_MAX).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_stays_the_words_that_were_typed() {
        let words = words(
            ["printf", "%s|", "a b", "$HOME"]
                .map(str::to_owned)
                .to_vec(),
        );
        let output = std::process::Command::new(&words[0])
            .args(&words[1..])
            .output()
            .unwrap();
        assert_eq!(output.stdout, b"a b|$HOME|");
    }
}
