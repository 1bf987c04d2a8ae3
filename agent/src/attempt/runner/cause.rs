//! Determines why a task failed when its exit status does not explain the failure.
//!
//! | source | result |
//! |---|---|
//! | the kernel's reports on the job's GPUs during the run | a GPU is at fault rather than the job, or a hint about an error in the program |
//! | the job's volumes | a failed volume is at fault rather than the job |
//! | CUDA in the job's container | see [`super::container_faults`] |
//! | the end of the task's stderr | the exception and a hint, but no blame, because a program can print anything |
//! | the files that a shell error in stderr names, read as the job's user | a hint |

use std::path::Path;

use tokio::io::AsyncReadExt;
use trainyard_shared::job::inherited::has_environment;
use trainyard_shared::text::{escape, shorten};

use super::{Runner, task_user};
use crate::attempt::exception;
use crate::attempt::lost_peer::LONG_TAIL;
use crate::attempt::problem::Problem;
use crate::files::context;
use crate::files::job::{Access, ReadMode, Root};
use crate::isolation::paths::UserPath;
use crate::layout::Layout;
use crate::layout::environment::on_one_line;
use crate::node::health;
use crate::node::inventory::kernel_log::{Culprit, Report};
use crate::os::file::tail;
use trainyard_shared::job::accessors::detail;
use trainyard_shared::job::continuation::UNPACK;
use trainyard_shared::job::error_code::ErrorCode;

/// Exit statuses of a shell that cannot run a program.
const NOT_RUN: [i32; 2] = [126, 127];
/// Bytes of stderr that are looked at for what a shell says.
const TAIL: u64 = 2_048;
/// Bytes that are searched for an exception. Each rank may print a long traceback.
const EXCEPTION_TAIL: u64 = 256 << 10;
/// Exit statuses after an uncaught exception: that of Python, and SIGABRT. With any other, the
/// program handled the exception.
const UNCAUGHT: [i32; 2] = [1, 134];
/// Bytes of an exception that are quoted.
const EXCEPTION_MAX: usize = 300;
/// Most characters of a line that are quoted.
const LINE_MAX: usize = 200;
const GPU_FULL: &str =
    "the GPU's memory is full; use a smaller batch size, or request a GPU with more memory";
/// Words that frameworks and systems print when they fail, in small letters, and what they mostly
/// mean. The first that is found counts.
const KNOWN: &[(&str, &str)] = &[
    (
        "uncorrectable ecc",
        "a GPU had a memory error; run `trainyard node list` to see whether the node detected it too",
    ),
    ("cuda out of memory", GPU_FULL),
    ("cuda error: out of memory", GPU_FULL),
    (
        "an illegal memory access was encountered",
        "a GPU kernel of the program used an invalid address; set CUDA_LAUNCH_BLOCKING=1 to see which call it was",
    ),
    (
        "device-side assert triggered",
        "an assertion failed in a GPU kernel, usually for an index or a label that is out of range; set CUDA_LAUNCH_BLOCKING=1 to see which call it was",
    ),
    (
        "system not yet initialized",
        "CUDA is waiting for the node's fabric manager (error 802); an administrator must install and start nvidia-fabricmanager",
    ),
    (
        "no cuda-capable device",
        "the program found no GPU; check that `resourcesPerNode.gpus` requests a GPU and that the image is compatible with the driver",
    ),
    (
        "python: command not found",
        "the node has no `python`; use `python3`, or the full path of the interpreter in your environment",
    ),
    (
        "stale file handle",
        "a file or its server was replaced while the job was using it",
    ),
    (
        "no space left on device",
        "a volume, the node's disk or /dev/shm is full",
    ),
    (
        "out of shared memory",
        "/dev/shm is full: raise `containerSettings.shmSize`, or use fewer data loaders",
    ),
    (
        "unable to reliably start one or more daemons",
        "MPI could not reach one of the job's nodes",
    ),
    (
        "could not resolve hostname",
        "the host name of one of the job's nodes could not be resolved",
    ),
    (
        "watchdog caught collective operation timeout",
        "the ranks timed out waiting for a rank that failed, hung, or took a different code path; check the output of that rank",
    ),
    (
        "unhandled system error",
        "NCCL could not use the network or shared memory; set NCCL_DEBUG=INFO in environmentVariables for details",
    ),
];
/// Longest first line of a script.
const FIRST_LINE_MAX: u64 = 256;
/// Files that are looked at.
const FILES_MAX: usize = 4;

impl Runner {
    /// Adds to the failure of a task what is known of its cause.
    pub(super) async fn explain(&self, problem: &mut Problem, stderr: &str) {
        let reports = self.reports();
        if let Some(fault) = told(&reports, Culprit::Gpu) {
            problem.blame_gpu(&fault);
            return;
        }
        if let Some(of_bucket) = self.bucket_failure() {
            problem.error = of_bucket.error;
            return;
        }
        if let Some(layout) = &self.layout {
            let mut mounts = layout.cluster_mounts(&self.assignment);
            mounts.extend(layout.volumes.clone());
            if let Some(error) = health::broken_volume(&self.host, mounts).await {
                problem.blame_volume(&self.assignment, &error);
                return;
            }
        }
        let mut say = |hint: &str| problem.error.message.push_str(hint);
        if let Some(fault) = told(&reports, Culprit::Program) {
            say(&format!(" {fault}"));
        }
        if let (Some(layout), false) = (&self.layout, stderr.is_empty()) {
            self.quote(problem, layout, stderr);
            let exit_code = problem.exit_code.unwrap_or_default();
            let script = self.bad_script(layout, stderr, exit_code).await;
            problem.error.message.push_str(&script);
        }
        self.add_refusal(problem);
        Box::pin(self.explain_cuda(problem)).await;
    }

    /// Adds sentences with the task's exception and with a hint, as far as its output has them.
    fn quote(&self, problem: &mut Problem, layout: &Layout, stderr: &str) {
        if self.goal.borrow().awaits_secrets {
            return;
        }
        let read = |name: &str| {
            let text = tail(&layout.spool(name), EXCEPTION_TAIL).unwrap_or_default();
            self.mask()
                .output(&text, text.len() as u64 >= EXCEPTION_TAIL)
        };
        let mut output = read(stderr);
        // The unpacking is the first command of the preparation.
        if problem.error.code == ErrorCode::JobPreparationFailed
            && let Some(why) = output.strip_prefix(context::FAILURE)
        {
            let why = escape::line(why.lines().next().unwrap_or_default());
            problem.error.message += &format!(" It could not {UNPACK} the context: {why}.");
            problem.error.details.push(detail("step", UNPACK));
            return;
        }
        if output.trim().is_empty() {
            // The command may have redirected stderr with `2>&1`.
            let name = stderr.replacen("stderr", "stdout", 1);
            let stdout = read(&name);
            if stdout.contains("Traceback (most recent call last)") {
                output = stdout;
                problem.error.message = problem.error.message.replace(stderr, &name);
                for detail in problem
                    .error
                    .details
                    .iter_mut()
                    .filter(|it| it.name == "file")
                {
                    detail.value.clone_from(&name);
                }
            }
        }
        let has_ranks = exception::has_ranks(&output);
        // Otherwise the log may have the reports of several nodes about the same run.
        let is_of_this_node = self.assignment.nodes.len() == 1
            || (self.assignment.spec.iter()).any(|spec| spec.torchrun_settings.is_some());
        let output = if is_of_this_node {
            exception::last_run(&output)
        } else {
            &output
        };
        let sentences = quoted(output, has_ranks, problem.exit_code.unwrap_or_default());
        problem.error.message.push_str(&sentences);
        let cause = exception::cause(output, has_ranks).map(|it| shorten::cut(it, EXCEPTION_MAX));
        let cause = cause.map(|it| escape::line(&it).into_owned());
        let cause = cause.filter(|it| sentences.contains(it));
        (problem.error.details)
            .extend(cause.map(|it| crate::observed::problem::detail("exception", it)));
    }

    /// Reports a GPU that failed here although another node reported its failure first, which may
    /// only have been a consequence.
    pub(super) fn say_gpu_fault(&mut self) {
        let status = &self.progress.status;
        if status.exit_code == Some(0) || status.errors.iter().any(Problem::blames_gpu) {
            return;
        }
        if let Some(fault) = told(&self.reports(), Culprit::Gpu).or_else(|| self.driver_fault()) {
            let problem = Problem::gpu(&self.assignment, &fault);
            self.log.line(&problem.error.message);
            self.progress.status.errors.push((&problem.error).into());
        }
    }

    /// The kernel's reports about the job's GPUs since the attempt started here.
    fn reports(&self) -> Vec<(u32, Report)> {
        let index = usize::try_from(self.assignment.node_index).unwrap_or(usize::MAX);
        let own = self.assignment.nodes.get(index);
        let begun_ns = self
            .progress
            .begun_ns
            .filter(|_| self.progress.boot_id == self.host.boot_id);
        match (own, begun_ns) {
            (Some(own), Some(begun_ns)) => self.host.driver.reports(&own.gpus, begun_ns),
            _ => Vec::new(),
        }
    }

    /// A sentence about a script that a shell cannot run, if it is known why; else nothing.
    async fn bad_script(&self, layout: &Layout, stderr: &str, exit_code: i32) -> String {
        if !NOT_RUN.contains(&exit_code) {
            return String::new();
        }
        let said = tail(&layout.spool(stderr), TAIL).unwrap_or_default();
        for path in files_in(&said, &layout.job_root) {
            if self.has_windows_line_ends(&layout.on_host(&path)).await {
                return format!(
                    " {0} has Windows line endings, so its interpreter cannot be found. Remove them with `sed -i 's/\\r$//' {0}`.",
                    path
                );
            }
        }
        if said.contains("TRAINYARD_INPUTS: parameter null or not set") {
            return " Only a job with `--depends-on` has $TRAINYARD_INPUTS.".to_owned();
        }
        let has_own_programs = self.assignment.spec.as_ref().is_some_and(has_environment)
            || !self.assignment.image.is_empty();
        if said.contains(": command not found") && !has_own_programs {
            return " If your own shell finds the program, submit the job with `--here`, which passes your environment.".to_owned();
        }
        String::new()
    }

    /// Whether a script's first line ends as Windows has it.
    async fn has_windows_line_ends(&self, path: &UserPath) -> bool {
        let Some((directory, name)) = path.split() else {
            return false;
        };
        let root = Root {
            export: None,
            path: directory.clone(),
            known_as: directory,
            earlier_uid: None,
            access: Access::Any,
        };
        let user = &task_user(&self.facts, &self.assignment).credentials;
        let reading = self
            .host
            .share
            .read(user, &root, Path::new(name), 0, ReadMode::Plain);
        let Ok(file) = reading.await else {
            return false;
        };
        let mut beginning = Vec::new();
        let mut output = file.output.take(FIRST_LINE_MAX);
        let read = output.read_to_end(&mut beginning).await;
        read.is_ok() && is_windows_script(&beginning)
    }
}

fn is_windows_script(beginning: &[u8]) -> bool {
    let first = beginning.split(|byte| *byte == b'\n').next();
    first.is_some_and(|line| line.starts_with(b"#!") && line.ends_with(b"\r"))
}

/// The first fault of this kind, as a sentence.
fn told(reports: &[(u32, Report)], culprit: Culprit) -> Option<String> {
    reports.iter().find_map(|(gpu, report)| {
        let (of, meaning) = report.meaning()?;
        let name = report.name();
        let said = || {
            if report.of_switch {
                format!("The kernel reported {name}: {meaning}.")
            } else {
                format!("The kernel reported {name} of GPU {gpu}: {meaning}.")
            }
        };
        (of == culprit).then(said)
    })
}

/// The exception and the hint. An exception that has a hint of its own is quoted once.
fn quoted(output: &str, has_ranks: bool, exit_code: i32) -> String {
    let recent = output
        .len()
        .saturating_sub(usize::try_from(LONG_TAIL).unwrap_or(0));
    let start = (recent..).find(|at| output.is_char_boundary(*at));
    let hint = printed(&output[start.unwrap_or(0)..]).unwrap_or_default();
    let Some(cause) = exception::cause(output, has_ranks).filter(|_| UNCAUGHT.contains(&exit_code))
    else {
        return hint;
    };
    printed(cause).unwrap_or_else(|| {
        // Further output may mean that the program handled it.
        let is_certain = has_ranks || output.trim_end().ends_with(cause);
        let lead = if is_certain {
            "It failed with"
        } else {
            "Its last exception was"
        };
        let cause = shorten::cut(cause, EXCEPTION_MAX);
        format!(" {lead} `{}`.{hint}", escape::line(&cause))
    })
}

/// The last line that has known words, with what they mostly mean.
fn printed(said: &str) -> Option<String> {
    let known = |line: &str| {
        let small = line.to_lowercase();
        let known = KNOWN.iter().find(|(words, _)| small.contains(words))?;
        let line: String = on_one_line(line.trim()).chars().take(LINE_MAX).collect();
        Some(format!(
            " It printed `{line}`, which usually means: {}.",
            known.1
        ))
    };
    said.lines().rev().find_map(known)
}

/// Files that a shell complains of: it sets each between colons.
fn files_in(said: &str, directory: &Path) -> Vec<UserPath> {
    let parts = said.lines().rev().flat_map(|line| line.split(": "));
    let paths = parts.filter(|part| part.contains('/') && !part.starts_with("/bin/"));
    paths
        .take(FILES_MAX)
        .map(|path| directory.join(path).into())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_messages_are_explained() {
        let said = "Traceback\nOSError: [Errno 116] Stale file handle: '/mnt/x'\nexiting\n";
        assert_eq!(
            printed(said).unwrap(),
            " It printed `OSError: [Errno 116] Stale file handle: '/mnt/x'`, which usually means: \
             a file or its server was replaced while the job was using it."
        );
        assert_eq!(printed("RuntimeError: shapes differ\n"), None);
        for line in [
            "RuntimeError: CUDA error: uncorrectable ECC error encountered",
            "[rank1]: Watchdog caught collective operation timeout: WorkNCCL(SeqNum=5)",
            "ncclSystemError: System call (e.g. socket, malloc) failed: unhandled system error",
        ] {
            assert!(printed(line).is_some(), "{line}");
        }
    }

    #[test]
    fn a_handled_exception_is_not_called_the_cause() {
        let output = "KeyError: 'a'\ncontinuing\n";
        assert_eq!(quoted(output, false, 9), "");
        assert_eq!(
            quoted(output, false, 1),
            " Its last exception was `KeyError: 'a'`."
        );
    }

    #[test]
    fn an_exception_is_quoted_once_on_one_short_line() {
        let quoted = |output: &str| quoted(output, false, 1);
        assert_eq!(
            quoted("ValueError: a\u{7}b\n"),
            r" It failed with `ValueError: a\u{7}b`."
        );
        assert!(quoted(&format!("ValueError: {}", "é".repeat(50_000))).len() < 2 * EXCEPTION_MAX);
        let text = quoted("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2 GiB\n");
        assert_eq!(text.matches("CUDA out of memory").count(), 1, "{text}");
        assert!(text.contains("batch size"), "{text}");
    }

    #[test]
    fn only_a_fault_of_the_gpu_is_the_gpus() {
        let report = |xid| {
            let report = Report {
                of_switch: false,
                is_harmless: false,
                address: "0000:3b:00".to_owned(),
                xid,
                time_ns: 1,
            };
            (3, report)
        };
        let reports = [report(45), report(109), report(79)];
        assert_eq!(
            told(&reports, Culprit::Gpu).unwrap(),
            "The kernel reported Xid 79 of GPU 3: it fell off the bus."
        );
        assert!(told(&reports[..2], Culprit::Gpu).is_none());
        assert!(told(&reports[..2], Culprit::Program).is_some());
        assert!(told(&reports[1..2], Culprit::Program).is_some());
        assert!(told(&[report(9999)], Culprit::Program).is_none());
    }

    #[test]
    fn a_shell_names_the_script_that_it_cannot_run() {
        let files = |said| files_in(said, Path::new("/home"));
        let said =
            "/bin/bash: line 1: /mnt/my scripts/run.sh: cannot execute: required file not found\n";
        assert_eq!(files(said), [UserPath::from("/mnt/my scripts/run.sh")]);
        let said = "/bin/bash: ./run.sh: /bin/sh^M: bad interpreter: No such file or directory";
        assert_eq!(files(said), [UserPath::from("/home/./run.sh")]);
        assert_eq!(files("no such thing"), Vec::<UserPath>::new());
    }

    #[test]
    fn only_a_script_with_windows_line_ends_is_one() {
        assert!(is_windows_script(b"#!/bin/bash\r\necho\r\n"));
        for text in ["#!/bin/bash\necho\r\n", "echo\r\n", "#!/bin/bash", ""] {
            assert!(!is_windows_script(text.as_bytes()), "{text:?}");
        }
    }
}
