//! Reads the parents, sessions and start times of processes from `/proc`.
//!
//! Reads only `/proc/PID/stat`, which never waits for the process. Never reads `cmdline` or
//! `environ`, which wait for the memory of a process that is stuck in the kernel.

use std::collections::{BTreeMap, BTreeSet};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use trainyard_runtime::proc::{self, Stat};

/// One process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    /// Process id.
    pub pid: i32,
    /// Letter of the state. `Z`: all its threads have ended, and it waits for its parent.
    pub state: char,
    /// Parent.
    pub parent: i32,
    /// Session.
    pub session: i32,
    /// Clock ticks between boot and its start.
    pub start: u64,
    /// CPU time in clock ticks.
    pub ticks: u64,
    /// Clock ticks of CPU time of the children that it has waited for.
    pub child_ticks: u64,
    /// What it is called.
    pub name: Name,
    /// Signals that it ignores: bit 0 is signal 1. Without real-time signals.
    pub ignored: u32,
    /// Signals that it catches, likewise.
    pub caught: u32,
}

impl Process {
    /// Whether it has released its memory, files and devices.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        self.state == 'Z'
    }
}

/// The name that the kernel keeps of a process: the first 15 bytes of that of its program, unless
/// it chose another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Name([u8; 15]);

impl Name {
    /// Shortened to what the kernel keeps.
    #[must_use]
    pub fn new(text: &str) -> Name {
        let mut name = [0; 15];
        let end = text.floor_char_boundary(name.len());
        name[..end].copy_from_slice(&text.as_bytes()[..end]);
        Name(name)
    }

    /// As text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        let text = std::str::from_utf8(&self.0).unwrap_or_default();
        text.trim_end_matches('\0')
    }
}

impl std::fmt::Debug for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.as_str().fmt(f)
    }
}

/// One process, if it exists (even if only as a zombie).
#[must_use]
pub fn get(pid: i32) -> Option<Process> {
    proc::stat(pid).map(Process::from)
}

/// Whether a process still runs: the number may by now belong to another one.
#[must_use]
pub fn is_alive(pid: i32, start: u64) -> bool {
    get(pid).is_some_and(|process| process.start == start && !process.has_exited())
}

/// Whether a process is a child of `parent`, and has executed a program since it was forked.
pub(crate) fn has_executed(pid: i32, parent: i32) -> bool {
    proc::stat(pid).is_some_and(|stat| stat.ppid == parent && !is_fork(&stat))
}

/// Whether the process has not executed a program since it was forked.
pub(crate) fn is_fork(stat: &Stat) -> bool {
    stat.flags & libc::PF_FORKNOEXEC.unsigned_abs() != 0
}

/// Bytes that this process and the children it has collected wrote; 0 if the kernel does not count
/// them.
#[must_use]
pub fn written_bytes() -> u64 {
    written_bytes_of("self")
}

/// The bytes written by the process with this name in `/proc`.
pub(crate) fn written_bytes_of(process: impl std::fmt::Display) -> u64 {
    let counters = proc::text(format_args!("{process}/io")).unwrap_or_default();
    let count = |name| proc::number(&counters, name).unwrap_or(0);
    // The first misses mapped files, the second file systems in memory.
    count("wchar:").max(count("write_bytes:"))
}

/// All processes.
#[must_use]
pub fn all() -> Vec<Process> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok())
        .filter_map(get)
        .collect()
}

/// Living descendants of `root`, without `root` and without `except` and its descendants.
#[must_use]
pub fn descendants(processes: &[Process], root: i32, except: Option<i32>) -> Vec<Process> {
    let mut children: BTreeMap<i32, Vec<&Process>> = BTreeMap::new();
    for process in processes {
        children.entry(process.parent).or_default().push(process);
    }
    let mut found = Vec::new();
    let mut seen = BTreeSet::from([root]);
    let mut queue = vec![root];
    while let Some(parent) = queue.pop() {
        for &&child in children.get(&parent).into_iter().flatten() {
            if Some(child.pid) != except && seen.insert(child.pid) {
                queue.push(child.pid);
                found.push(child);
            }
        }
    }
    found.retain(|process| !process.has_exited());
    found
}

/// Sends a signal to each; those that have ended meanwhile are passed over.
pub fn signal_all(processes: &[Process], signal: Signal) {
    for process in processes {
        let _ = kill(Pid::from_raw(process.pid), signal);
    }
}

impl From<Stat> for Process {
    fn from(stat: Stat) -> Process {
        Process {
            pid: stat.pid,
            // The kernel shows the state of the main thread. Another thread may outlive it, as one
            // that hangs in the GPU driver does, and keeps all that the process holds.
            state: match stat.state {
                'Z' | 'X' if stat.num_threads > 1 => 'D',
                'X' => 'Z',
                state => state,
            },
            parent: stat.ppid,
            session: stat.session,
            start: stat.starttime,
            ticks: stat.utime.saturating_add(stat.stime),
            child_ticks: u64::try_from(stat.cutime.saturating_add(stat.cstime)).unwrap_or(0),
            name: Name::new(&stat.comm),
            ignored: stat.sigignore as u32,
            caught: stat.sigcatch as u32,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fork_has_not_executed_a_program() {
        use std::io::BufRead;
        let script = "exec 3<&0; (read -r line <&3) & echo $!; wait";
        let mut shell = std::process::Command::new("/bin/sh")
            .args(["-c", script])
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = std::io::BufReader::new(shell.stdout.take().unwrap()).lines();
        let fork = lines.next().unwrap().unwrap().parse().unwrap();
        let (own, pid) = (Pid::this().as_raw(), i32::try_from(shell.id()).unwrap());
        assert_eq!(get(fork).unwrap().parent, pid);
        assert!(!has_executed(fork, pid));
        assert!(has_executed(pid, own) && !has_executed(pid, fork));
        shell.wait().unwrap();
    }

    #[test]
    fn a_process_lives_until_its_last_thread_has_exited() {
        let script = "import ctypes, os, threading
threading.Thread(target=os.read, args=(0, 1)).start()
ctypes.CDLL(None).pthread_exit(None)";
        let mut python = std::process::Command::new("/usr/bin/python3")
            .args(["-c", script])
            .stdin(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let pid = python.id().cast_signed();
        let eventually = |condition: &dyn Fn() -> bool| {
            (0..3_000).any(|_| {
                std::thread::sleep(std::time::Duration::from_millis(10));
                condition()
            })
        };
        assert!(eventually(&|| proc::stat(pid).unwrap().state == 'Z'));
        let process = get(pid).unwrap();
        assert!(is_alive(pid, process.start));
        assert_eq!(descendants(&[process], process.parent, None), [process]);
        python.kill().unwrap();
        assert!(eventually(&|| !is_alive(pid, process.start)));
        python.wait().unwrap();
    }

    #[test]
    fn this_process_is_alive_and_a_later_one_of_its_number_is_not_it() {
        let pid = i32::try_from(std::process::id()).unwrap();
        let own = get(pid).unwrap();
        assert!(is_alive(pid, own.start));
        assert!(!is_alive(pid, own.start + 1));
        assert!(!is_alive(-1, own.start));
    }

    #[test]
    fn descendants_leave_out_the_excepted_branch_and_zombies() {
        let process = |pid, parent, state| Process {
            pid,
            state,
            parent,
            session: 1,
            start: 0,
            ticks: 0,
            child_ticks: 0,
            name: Name::new("x"),
            ignored: 0,
            caught: 0,
        };
        let tree = [
            process(1, 0, 'S'),
            process(2, 1, 'S'),
            process(3, 2, 'R'),
            process(4, 1, 'S'),
            process(5, 4, 'S'),
            process(6, 1, 'Z'),
            process(7, 0, 'S'),
        ];
        let mut found: Vec<i32> = descendants(&tree, 1, Some(4))
            .iter()
            .map(|p| p.pid)
            .collect();
        found.sort_unstable();
        assert_eq!(found, [2, 3]);
    }
}
