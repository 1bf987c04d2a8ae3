//! The job preparation: a command for bash on every node, before the toolkit starts anywhere.
//! It begins by unpacking the job's context.

use trainyard_proto::v1::{Assignment, JobContext, UnpackPlace};
use trainyard_shared::job::files::WORKDIR;
use trainyard_shared::job::remote_storage::bucket_of;
use trainyard_shared::job::storage::archive_path;

use super::shell;
use super::task_plan::{Purpose, TaskPlan};
use crate::files::context::manifest::STATE;
use crate::isolation::paths::UserPath;
use crate::layout::Layout;
use crate::layout::environment::{expand, quote};

/// The preparation of this node, if the job has one.
#[must_use]
pub fn preparation(assignment: &Assignment, layout: &Layout) -> Option<TaskPlan> {
    let spec = assignment.spec.as_ref()?;
    let own = spec
        .job_preparation
        .as_ref()
        .map(|own| &own.command_line)
        .filter(|line| !line.trim().is_empty());
    let line = match &spec.context {
        Some(context) => with_context(context, assignment, layout, own),
        None => own?.clone(),
    };
    let (stdout, stderr) = layout.preparation_files();
    Some(TaskPlan {
        name: "job_prep".to_owned(),
        argv: shell::bash(line),
        env: layout.task_environment(&[]),
        cwd: (&layout.job_root).into(),
        purpose: Purpose::Work,
        stdout,
        stderr,
        input: false,
    })
}

/// Runs [`crate::files::context`], and then the job's `own` preparation in the working directory.
fn with_context(
    context: &JobContext,
    assignment: &Assignment,
    layout: &Layout,
    own: Option<&String>,
) -> String {
    let (variables, place) = (layout.environment(), layout.work_dir.to_string());
    let archive = format!(
        "{}/{}",
        expand(&context.storage, &variables),
        archive_path(&assignment.user, &context.sha256)
    );
    let mut words = vec![archive, context.sha256.clone(), place.clone()];
    words.extend(context.import_hook.then(|| "--import-hook".to_owned()));
    let is_continuation = assignment.continuation.is_some();
    words.extend(is_continuation.then(|| "--continues".to_owned()));
    words.extend(
        context
            .overwrite
            .iter()
            .map(|path| format!("--overwrite={path}")),
    );
    let mut rest = format!("cd -P {} || exit\n", quote(&place));
    rest.extend(own.map(|own| format!("(:\n{own}\n) || exit\n")));
    if context.unpack_on() != UnpackPlace::Node {
        let shared = expand(&format!("$AZ_BATCHAI_OUTPUT_{WORKDIR}"), &variables);
        let job = if is_continuation {
            &layout.uid
        } else {
            "attempt"
        };
        let lock = format!("{shared}/../{STATE}/{job}-{}", layout.attempt);
        words.push(format!("--shared={shared}"));
        // An object store has no locks, so only the first node prepares the directory there.
        let mut buckets = layout
            .volumes
            .iter()
            .filter(|mount| bucket_of(&mount.volume).is_some());
        let volume = layout
            .output_dir(WORKDIR)
            .and_then(|path| layout.volume_of(path));
        if layout.node_index > 0 && buckets.any(|mount| Some(&mount.target) == volume) {
            rest.clear();
        } else {
            words.push(format!("--claim={lock}/{}", layout.node));
            rest += &format!(": >{}/.done", quote(&lock));
        }
    }
    let words: Vec<String> = words.iter().map(|word| quote(word)).collect();
    // The job's libraries may not suit this program.
    format!(
        "LD_PRELOAD= {} unpack {} || exit\n{rest}",
        layout.agent_command,
        words.join(" ")
    )
}

/// How long a login profile may take.
pub(crate) const PROFILE_SECONDS: u32 = 30;

/// Asks the account's login shell for its `PATH`, unless the job brings its own. Prints
/// `PATH=VALUE` and, for bash, `SOURCED=FILE` for each file that the profile reads.
pub(crate) fn login_path(assignment: &Assignment, layout: &Layout) -> Option<TaskPlan> {
    const ASK: &str = r#"shell=$(getent passwd $UID); shell=${shell##*:}
if [[ $shell == */bash ]]; then trace=-x; export PS4=$'+\nSOURCED=${BASH_SOURCE-}\n+ ' BASH_XTRACEFD=3; fi
exec -l "$shell" $trace -c 'echo; echo END-OF-PROFILE; env' 2>&1"#;
    // An empty file has no command of its own in the trace.
    const FILTER: &str =
        r"s/^+ \(\.\|source\) \//SOURCED=\//; /^SOURCED=/p; /^END-OF-PROFILE$/,${/^PATH=/{p;q}}";
    let spec = assignment.spec.as_ref()?;
    let has_own =
        spec.inherit_environment || spec.slurm_settings.is_some() || !assignment.image.is_empty();
    let home = layout.user.home.as_ref().filter(|_| !has_own)?;
    // A slow profile gets SIGTERM and a second to remove its locks, before it is killed.
    let script = format!(
        "timeout {} sed -n {} < <(timeout {PROFILE_SECONDS} \"$BASH\" -c {} 3>&1) | sort -u",
        PROFILE_SECONDS + 1,
        quote(FILTER),
        quote(ASK)
    );
    // Other jobs of the account use the answer too, so it must not depend on this job's variables.
    let mut env = layout.environment();
    env.retain(|name, _| ["USER", "LOGNAME", "TMPDIR"].contains(&name.as_str()));
    env.insert("HOME".to_owned(), UserPath::from(home).to_string());
    env.insert("PATH".to_owned(), "/usr/local/bin:/usr/bin:/bin".to_owned());
    Some(TaskPlan {
        name: "login-path".to_owned(),
        argv: shell::bash(script),
        env,
        cwd: (&layout.job_root).into(),
        purpose: Purpose::Service,
        stdout: String::new(),
        stderr: String::new(),
        input: false,
    })
}
