//! `srun`: runs a step in a job, and submits that job first if there is none.
//!
//! [`shape`], [`lines`], [`policy`] and [`resume`] make the decisions, and [`session`] connects
//! them to the process and the stream. Only the output of tasks goes to stdout. In a job, `srun`
//! needs only its node's agent.

mod claim;
mod groups;
mod input;
mod lines;
mod link;
mod mpi;
mod options;
mod policy;
mod resume;
mod saved_script;
mod session;
mod shape;
mod sinks;
mod target;

use std::ffi::OsString;
use std::fs::File;
use std::io::IsTerminal;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use trainyard_proto::v1::{SlurmSettings, StepStart};
use trainyard_runtime::client::{new_request_id, terminal};
use trainyard_shared::job::file_pattern;

use crate::allocation::{Allocation, Remarks, immediate};
use crate::error::Error;
use crate::getopt::{Given, Parsed};
use crate::job::{self, Component, JobOptions, Payload, Propagate};
use crate::signals::Signals;
use crate::site::{Site, through_outage};
use crate::{container, output};
use claim::Caller;
use session::Step;
use sinks::{Destination, Plan};
use target::{Group, Target};

/// What tasks get beside the variables that `--export` names.
const LOGIN_VARIABLES: [&str; 5] = ["HOME", "LOGNAME", "PATH", "SHELL", "USER"];

pub(crate) async fn run(args: Vec<OsString>) -> Result<u8, Error> {
    // A job's signals skip processes with this name, which would otherwise pass them on a second
    // time.
    let _ = nix::sys::prctl::set_name(c"srun");
    let parts = options::read(args)?;
    let warnings = parts
        .iter()
        .filter_map(|part| saved_script::warning(&part.words));
    warnings.take(1).for_each(output::warn);
    let current = target::current_job()?;
    let number = match parts.iter().rev().find_map(|part| part.last("jobid")) {
        Some(given) => Some(target::named_job(given).await?),
        None => current,
    };
    let Some(number) = number else {
        return run_alone(&parts).await;
    };
    let mut steps = Vec::new();
    for (offset, parsed) in groups::assign(&parts)? {
        let group = Group::find(number, offset, current == Some(number)).await?;
        steps.push(step_in_job(parsed, group).await?);
    }
    groups::check(&parts, steps.len())?;
    groups::combine(&mut steps)?;
    groups::run(steps, &mut Signals::listen()?).await
}

async fn step_in_job(parsed: &Parsed, group: Group) -> Result<(Target, Step), Error> {
    let (number, is_current) = (group.number, group.is_current);
    if let Some(given) = parsed.last("test-only") {
        return Err(given.unsupported("it checks a new job, so use it outside a job"));
    }
    if let Some(given) = parsed.last("credential") {
        return Err(given.unsupported(
            "a step has the credential of its job; pass the option to sbatch or salloc",
        ));
    }
    let variables = options::task_variables(|name| group.variable(name))?;
    let mut inherited = JobOptions::from_layers(&[&variables])?;
    let mut typed = JobOptions::from_layers(&[parsed])?;
    for given in typed.aliased.iter().filter(|given| given.name == "gres") {
        output::warn(format!(
            "--gres={} is ignored: a step can request only GPUs",
            given.text()?
        ));
    }
    let job_cpus = group.text("SLURM_JOB_CPUS_PER_NODE").unwrap_or_default();
    shape::fill_cpus(&typed, &mut inherited, &job_cpus);
    typed.cyclic |= inherited.cyclic && !parsed.has("distribution");
    let target = match Target::on_this_node(group).filter(|_| is_current) {
        Some(target) => target,
        None if is_current => through_outage(async || Target::find(number).await).await?,
        None => Target::find(number).await?,
    };
    let mut step = describe(parsed, &typed, is_current)?;
    place(
        &mut step,
        parsed,
        &typed,
        is_current.then_some(&inherited),
        &target,
    )?;
    let caller = match std::env::var("SLURM_STEP_ID")
        .ok()
        .and_then(|id| id.parse().ok())
    {
        _ if !is_current => Caller::Visitor,
        Some(step) => Caller::Task(step),
        None => Caller::Script,
    };
    claim::apply(&mut step.start, parsed, &typed, caller)?;
    Ok((target, step))
}

/// The options of a new job or component, those of its step, and that step.
fn step_alone(parsed: &Parsed) -> Result<(JobOptions, JobOptions, Step), Error> {
    if let Some(given) = parsed.last("het-group") {
        return Err(given
            .unsupported("it selects components of a running job; request new ones with \":\""));
    }
    let of_job = options::COMMAND.read_variables("SLURM_", |name| std::env::var_os(name))?;
    let of_tasks = options::task_variables(|name| std::env::var_os(name))?;
    let options = JobOptions::from_layers(&[&of_job, &of_tasks, parsed])?;
    // The job has the nodes, the GPUs and the time limit, and the step has the files.
    let whole = JobOptions {
        nodes: None,
        node_list: Vec::new(),
        exclude: Vec::new(),
        gpus: None,
        time: None,
        ..options.clone()
    };
    let options = JobOptions {
        name: options.name.or_else(|| Some(program_name(parsed))),
        output: None,
        error: None,
        input: None,
        ..options
    };
    let step = describe(parsed, &whole, false)?;
    Ok((options, whole, step))
}

async fn run_alone(parts: &[Parsed]) -> Result<u8, Error> {
    groups::check(parts, parts.len())?;
    let (mut components, mut described) = (Vec::new(), Vec::new());
    for parsed in parts {
        let (options, whole, step) = step_alone(parsed)?;
        components.push(Component {
            options,
            container: None,
        });
        described.push((parsed, whole, step));
    }
    let (options, parsed) = (components.remove(0).options, &parts[0]);
    let first_container = described[0].2.start.container.as_ref();
    let payload = Payload {
        settings: SlurmSettings {
            allocation: true,
            command: parsed.words[0].display().to_string(),
            ..SlurmSettings::default()
        },
        test_only: parts.iter().any(|part| part.has("test-only")),
        others: components,
        step_image: first_container
            .map(|it| it.image.clone())
            .unwrap_or_default(),
        ..Payload::default()
    };
    let site = Site::connect()?;
    if payload.test_only {
        job::submit(&site, &options, payload).await?;
        output::note("the job would be accepted");
        return Ok(0);
    }
    let mut signals = Signals::listen()?;
    let remarks = if options.quiet {
        Remarks::None
    } else {
        Remarks::OfSrun
    };
    let mut allocation = Allocation::request(
        &site,
        &options,
        payload,
        immediate(parsed)?,
        remarks,
        &mut signals,
    )
    .await?;
    let first = allocation.job().number;
    let mut known = (parts.len() == 1).then(|| Target::of_job(&site, allocation.job()));
    let run = async {
        let mut steps = Vec::new();
        for (number, (parsed, whole, mut step)) in (first..=u32::MAX).zip(described) {
            let target = match known.take() {
                Some(target) => target,
                None => through_outage(async || Target::find(number).await).await?,
            };
            place(&mut step, parsed, &whole, None, &target)?;
            steps.push((target, step));
        }
        groups::combine(&mut steps)?;
        groups::run(steps, &mut signals).await
    };
    let result = allocation.keep_during(run, || ()).await;
    allocation.finish(&result, &mut signals).await;
    result
}

fn program_name(parsed: &Parsed) -> String {
    let program = Path::new(&parsed.words[0]);
    program
        .file_name()
        .unwrap_or(program.as_os_str())
        .display()
        .to_string()
}

/// The parts of a step that do not depend on its job. A mistake in them is found before a job is
/// submitted.
fn describe(parsed: &Parsed, options: &JobOptions, is_current: bool) -> Result<Step, Error> {
    let directory = match options.directory.as_deref().map(PathBuf::from) {
        Some(directory) if directory.is_absolute() => directory,
        directory => {
            let current = std::env::current_dir().map_err(|error| {
                Error::failure(format!("cannot find the current directory: {error}"))
            })?;
            directory.map_or_else(|| current.clone(), |directory| current.join(directory))
        }
    };
    for path in [&options.output, &options.error].into_iter().flatten() {
        job::refuse_unexpanded(path)?;
    }
    let stdout = options
        .output
        .as_deref()
        .map(Destination::parse)
        .unwrap_or_default();
    let mut plan = Plan {
        stderr: options
            .error
            .as_deref()
            .map_or_else(|| stdout.clone(), Destination::parse),
        stdout,
        label: parsed.has("label"),
        unbuffered: parsed.has("unbuffered"),
        append: options.append,
        directory: directory.clone(),
        ..Plan::default()
    };
    let has_terminal = parsed.has("pty") && std::io::stdin().is_terminal();
    if has_terminal {
        for name in ["output", "error", "input", "label"]
            .into_iter()
            .filter(|name| parsed.has(name))
        {
            output::warn(format!(
                "--{name} is ignored: --pty connects rank 0 to the terminal"
            ));
        }
        plan = Plan {
            stdout: Destination::Rank(0),
            stderr: Destination::Rank(0),
            label: false,
            unbuffered: true,
            ..plan
        };
    } else if parsed.has("pty") {
        output::warn("--pty is ignored: stdin is not a terminal");
    }
    let (output, error) = plan.delegate().unwrap_or_default();
    let container = container::from_layers(&[parsed])?;
    let sends_login = !parsed.has("test-only") && !options.no_registry_login;
    Ok(Step {
        start: StepStart {
            id: new_request_id(),
            name: options.name.clone().unwrap_or_else(|| program_name(parsed)),
            command: parsed
                .words
                .iter()
                .map(|word| word.as_bytes().to_vec())
                .collect(),
            environment: environment(options, is_current),
            directory: directory.into_os_string().into_vec(),
            terminal: has_terminal.then(terminal::size),
            registry_login: container::logins(
                container.iter().filter(|_| sends_login),
                options.quiet,
            )
            .pop(),
            container,
            output,
            error,
            append: options.append,
            mpi: options::mpi(parsed)?.into(),
            ..StepStart::default()
        },
        rules: options::rules(parsed, options.time.flatten())?,
        plan,
        input: None,
        reads_stdin: false,
        quiet: options.quiet,
        verbose: parsed.has("verbose"),
    })
}

/// Adds the parts that depend on the job: the counts, the nodes and the input.
fn place(
    step: &mut Step,
    parsed: &Parsed,
    typed: &JobOptions,
    inherited: Option<&JobOptions>,
    target: &Target,
) -> Result<(), Error> {
    let first_node = parsed.last("relative").map(Given::number).transpose()?;
    let start = &mut step.start;
    shape::Request {
        typed,
        inherited,
        first_node,
        job_nodes: &target.nodes,
    }
    .apply(start)?;
    mpi::serve_if_needed(start, &target.default_mpi);
    let bind = typed
        .gpu_bind
        .as_ref()
        .or(inherited.and_then(|job| job.gpu_bind.as_ref()));
    if let Some(bind) = bind.filter(|_| !claim::is_launcher(parsed)) {
        bind.warnings().for_each(output::warn);
        let tasks = start
            .task_count
            .div_ceil(start.node_count.max(1))
            .max(start.tasks_per_node);
        let gpus = start
            .gpus_per_node
            .unwrap_or(0)
            .max(tasks.saturating_mul(start.gpus_per_task));
        if typed.gpu_bind.is_none() && (1..bind.gpus(tasks)).contains(&gpus) {
            output::warn(format!(
                "the job's --gpu-bind={} is ignored, because this step has too few GPUs for it",
                bind.typed
            ));
        } else {
            start.gpu_binding.clone_from(&bind.binding);
        }
    }
    let limits = typed
        .propagate
        .clone()
        .unwrap_or_else(|| match target.route {
            link::Route::Socket { .. } => Propagate::all(),
            _ => Propagate::default(),
        });
    start.environment.extend(limits.variables());
    let source = match start.terminal {
        Some(_) => Destination::Rank(0),
        None => typed
            .input
            .as_deref()
            .map(Destination::parse)
            .unwrap_or_default(),
    };
    step.reads_stdin = matches!(source, Destination::All | Destination::Rank(_));
    step.input = match source {
        Destination::Nothing => None,
        Destination::All => input::stdin(),
        Destination::Rank(rank) => {
            start.input_rank = Some(rank);
            input::stdin()
        }
        Destination::File(pattern) if file_pattern::depends_on_task(&pattern) => {
            return Err(Error::failure(format!(
                "--input={pattern} is not supported: redirect in the task, as in sh -c 'program <file.$SLURM_PROCID'"
            )));
        }
        Destination::File(pattern) => {
            let path = step
                .plan
                .directory
                .join(file_pattern::expand(&pattern, &target.fields(None)));
            Some(File::open(&path).map_err(|error| {
                Error::failure(format!("cannot open {}: {error}", path.display()))
            })?)
        }
    };
    start.input = step.input.is_some();
    Ok(())
}

/// The variables that `--export` selects, and those that repeat an option. The agent adds the ones
/// that describe the job and the task.
fn environment(options: &JobOptions, is_current: bool) -> Vec<Vec<u8>> {
    let mut all = if is_current {
        options.export.apply(target::common_variables())
    } else {
        job::environment::for_job(&options.export, std::env::vars_os())
    };
    let prefix = |name: &str| format!("{name}=").into_bytes();
    for name in LOGIN_VARIABLES
        .into_iter()
        .filter(|_| options.export.needs_login())
    {
        let is_missing = !all
            .iter()
            .any(|variable| variable.starts_with(&prefix(name)));
        all.extend(
            std::env::var_os(name)
                .filter(|_| is_missing)
                .map(|value| [prefix(name), value.into_vec()].concat()),
        );
    }
    let count = |count: Option<u32>| count.map(|count| count.to_string());
    let own = [
        ("UMASK", Some(format!("{:04o}", job::current_umask()))),
        ("JOB_NAME", options.name.clone()),
        ("CPUS_PER_TASK", count(options.cpus_per_task)),
        ("NTASKS_PER_NODE", count(options.tasks_per_node)),
    ];
    for (name, value) in own.into_iter().chain(options.gpu_variables()) {
        if let (name, Some(value)) = (&format!("SLURM_{name}"), value) {
            all.retain(|variable| !variable.starts_with(&prefix(name)));
            all.push([prefix(name), value.into_bytes()].concat());
        }
    }
    all
}
