//! Recognises a script whose last command only holds the job's nodes, such as `sleep infinity`
//! after a few lines of setup.

use trainyard_shared::job::programs;

use crate::os::processes::Process;

/// A shorter sleep may be the pause of a retry loop.
const HOLD_SECONDS: f64 = 3_600.0;

/// `processes`: the oldest first. Blocks.
pub(super) fn only_holds(processes: &[Process]) -> bool {
    // The name of a process that runs a script is that of the script.
    let is_shell = |process: &Process| {
        let program = std::fs::read_link(format!("/proc/{}/exe", process.pid));
        let program = program.unwrap_or_default();
        let name = program.file_name().unwrap_or_default().to_string_lossy();
        programs::is_shell(&name) || name == "busybox"
    };
    last_command(processes, is_shell)
        .filter(|last| last.state == 'S' && ["sleep", "tail"].contains(&last.name.as_str()))
        .and_then(|last| {
            let line = trainyard_runtime::proc::text(format_args!("{}/cmdline", last.pid)).ok()?;
            let arguments: Vec<&str> = line.split_terminator('\0').skip(1).collect();
            Some(holds(last.name.as_str(), &arguments))
        })
        .unwrap_or(false)
}

/// The process that the job's script has started last, directly or through other shells and `srun`.
fn last_command(processes: &[Process], is_shell: impl Fn(&Process) -> bool) -> Option<&Process> {
    let is_task = |process: &Process| processes.iter().all(|other| other.pid != process.parent);
    let (mut last, mut younger) = processes.split_first()?;
    loop {
        let next = if last.name.as_str() == "srun" {
            younger.iter().position(is_task)?
        } else if is_shell(last) {
            younger.iter().rposition(|child| child.parent == last.pid)?
        } else {
            return Some(last);
        };
        (last, younger) = younger[next..].split_first()?;
    }
}

fn holds(program: &str, arguments: &[&str]) -> bool {
    let seconds = |time: &&str| {
        let units = [
            ("d", 86_400.0),
            ("h", 3_600.0),
            ("m", 60.0),
            ("s", 1.0),
            ("", 1.0),
        ];
        units
            .into_iter()
            .find_map(|(suffix, unit)| Some(time.strip_suffix(suffix)?.parse::<f64>().ok()? * unit))
    };
    match program {
        "sleep" => arguments.iter().filter_map(seconds).sum::<f64>() >= HOLD_SECONDS,
        _ => arguments.last() == Some(&"/dev/null"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::processes::{self, Name};

    /// Each process has its parent and its name. The IDs start at 1.
    fn last_of(tree: &[(i32, &str)]) -> Option<i32> {
        let own = processes::get(i32::try_from(std::process::id()).unwrap()).unwrap();
        let all: Vec<_> = (1..)
            .zip(tree)
            .map(|(pid, &(parent, name))| Process {
                pid,
                parent,
                name: Name::new(name),
                ..own
            })
            .collect();
        last_command(&all, |process| process.name.as_str() == "sh").map(|process| process.pid)
    }

    #[test]
    fn the_last_command_is_found_through_shells_and_srun() {
        assert_eq!(
            last_of(&[
                (0, "sh"),
                (1, "server"),
                (1, "sh"),
                (3, "sleep"),
                (2, "worker")
            ]),
            Some(4)
        );
        assert_eq!(last_of(&[(0, "sh"), (1, "srun"), (0, "sleep")]), Some(3));
        assert_eq!(
            last_of(&[(0, "sh"), (1, "sleep"), (1, "python"), (3, "sleep")]),
            Some(3)
        );
        assert_eq!(last_of(&[(0, "sh"), (0, "sleep")]), None);
    }

    #[test]
    fn only_a_long_sleep_holds_the_nodes() {
        for time in ["infinity", "inf", "4h", "0.5d", "60m", "86400"] {
            assert!(holds("sleep", &[time]), "{time}");
        }
        assert!(!holds("sleep", &["600"]) && !holds("sleep", &["5m", "30s"]));
        assert!(holds("tail", &["-f", "/dev/null"]) && !holds("tail", &["-f", "train.log"]));
    }
}
