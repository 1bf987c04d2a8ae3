//! Reads the options of a job into typed values. Only the last value of an option is read, so the
//! command line can replace a directive that would be refused. An empty value resets an option.

use std::collections::BTreeSet;

use trainyard_proto::v1::{JobCredential, JobNotifications, NotificationEvent as Event};
use trainyard_shared::job::array_indexes::{ArrayIndexes, ArrayIndexesError};

use super::dependencies::Dependencies;
use super::environment::Export;
use super::limits::Propagate;
use crate::error::Error;
use crate::getopt::{Given, Parsed};
use crate::gpu_bind::GpuBind;
use crate::times::Clock;
use crate::values::{self, Gpus};

/// Options of which one layer may have only one. A higher layer replaces all of them.
const CONFLICTING: [&[&str]; 2] = [
    &["mem", "mem-per-cpu", "mem-per-gpu"],
    &["cpus-per-task", "cpus-per-gpu"],
];
/// Options of which the last one counts.
const REPLACING: [&[&str]; 3] = [
    &["requeue", "no-requeue"],
    &["exclusive", "oversubscribe"],
    &["nodelist", "nodefile"],
];
/// Options that may be combined in one layer. A higher layer replaces all of them.
const EQUIVALENT: &[&str] = &["gres", "gpus-per-node"];

/// Memory in MiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Memory {
    Node(u64),
    Cpu(u64),
    Gpu(u64),
}

/// `--signal`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Warning {
    pub(crate) signal: &'static str,
    pub(crate) seconds: u16,
    pub(crate) script_only: bool,
}

/// `--array`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Array {
    pub(crate) indexes: ArrayIndexes,
    /// 0 means no limit.
    pub(crate) max_running: u32,
}

/// What the options ask for. `None` and empty lists stand for options that were not given.
#[derive(Debug, Clone, Default)]
pub(crate) struct JobOptions {
    pub(crate) account: Option<String>,
    /// One name, or several with commas.
    pub(crate) partition: Option<String>,
    pub(crate) qos: Option<String>,
    /// `--clusters`, which names installations.
    pub(crate) installations: Vec<String>,
    pub(crate) name: Option<String>,
    pub(crate) comment: Option<String>,
    /// Minutes; the inner `None` means no limit.
    pub(crate) time: Option<Option<u64>>,
    pub(crate) directory: Option<String>,
    pub(crate) export: Export,
    pub(crate) propagate: Option<Propagate>,
    /// Minimum and maximum.
    pub(crate) nodes: Option<(u32, u32)>,
    pub(crate) use_min_nodes: bool,
    pub(crate) segment: Option<u32>,
    pub(crate) tasks: Option<u32>,
    pub(crate) tasks_per_node: Option<u32>,
    pub(crate) tasks_per_gpu: Option<u32>,
    pub(crate) cpus_per_task: Option<u32>,
    pub(crate) cpus_per_gpu: Option<u32>,
    pub(crate) min_cpus: Option<u32>,
    pub(crate) overcommit: bool,
    pub(crate) cyclic: bool,
    pub(crate) memory: Option<Memory>,
    pub(crate) gres: Option<Gpus>,
    pub(crate) gpus: Option<Gpus>,
    pub(crate) gpus_per_node: Option<Gpus>,
    pub(crate) gpus_per_task: Option<Gpus>,
    pub(crate) gpu_bind: Option<GpuBind>,
    pub(crate) exclusive: bool,
    pub(crate) constraint: Option<String>,
    /// The options whose values only the aliases of the site can explain.
    pub(crate) aliased: Vec<Given>,
    pub(crate) node_list: Vec<String>,
    pub(crate) exclude: Vec<String>,
    pub(crate) dependencies: Dependencies,
    /// Seconds since 1970.
    pub(crate) begin: Option<i64>,
    pub(crate) hold: bool,
    pub(crate) warning: Option<Warning>,
    pub(crate) mail: Option<JobNotifications>,
    pub(crate) credential: JobCredential,
    pub(crate) quiet: bool,
    pub(crate) no_registry_login: bool,
    pub(crate) output: Option<String>,
    pub(crate) error: Option<String>,
    pub(crate) input: Option<String>,
    pub(crate) append: bool,
    pub(crate) no_requeue: bool,
    pub(crate) array: Option<Array>,
}

impl JobOptions {
    /// The variables that repeat the GPU options as they were typed, without the prefix `SLURM_`.
    pub(crate) fn gpu_variables(&self) -> [(&'static str, Option<String>); 4] {
        let typed = |gpus: &Option<Gpus>| gpus.clone().map(|gpus| gpus.typed);
        [
            ("GPUS", typed(&self.gpus)),
            ("GPUS_PER_NODE", typed(&self.gpus_per_node)),
            ("GPUS_PER_TASK", typed(&self.gpus_per_task)),
            ("GPU_BIND", self.gpu_bind.clone().map(|bind| bind.typed)),
        ]
    }

    /// `layers` have the lowest precedence first. Reads the files that `--nodelist`, `--nodefile`
    /// and `--exclude` name.
    pub(crate) fn from_layers(layers: &[&Parsed]) -> Result<JobOptions, Error> {
        let all = merge(layers)?;
        let get = |name: &str| {
            all.last(name)
                .filter(|given| given.value.as_ref().is_none_or(|value| !value.is_empty()))
        };
        let text = |name| {
            get(name)
                .map(|given| given.text().map(str::to_owned))
                .transpose()
        };
        let list = |name| Ok::<_, Error>(split(&text(name)?.unwrap_or_default()));
        let count = |name| parse(get(name), values::count);
        let gpus = |name| parse(get(name), Gpus::parse);
        let memory = |name, kind: fn(u64) -> Memory| {
            parse(get(name), |text| values::memory_mib(text).map(kind))
        };
        let (gres, other_gres) = get("gres").map(gres).transpose()?.unwrap_or_default();
        let aliased = ["reservation", "licenses"]
            .into_iter()
            .filter_map(get)
            .cloned();
        Ok(JobOptions {
            account: text("account")?,
            partition: text("partition")?,
            qos: text("qos")?,
            installations: list("clusters")?,
            name: text("job-name")?,
            comment: text("comment")?,
            time: parse(get("time"), values::time)?,
            directory: text("chdir")?,
            export: get("export")
                .and_then(|given| given.value.as_deref())
                .map(Export::parse)
                .unwrap_or_default(),
            propagate: parse(get("propagate"), Propagate::parse)?,
            nodes: parse(get("nodes"), values::node_range)?,
            use_min_nodes: all.has("use-min-nodes"),
            segment: count("segment")?,
            tasks: count("ntasks")?,
            tasks_per_node: count("ntasks-per-node")?,
            tasks_per_gpu: count("ntasks-per-gpu")?,
            cpus_per_task: count("cpus-per-task")?,
            cpus_per_gpu: count("cpus-per-gpu")?,
            min_cpus: count("mincpus")?,
            overcommit: all.has("overcommit"),
            cyclic: get("distribution").map_or(Ok(false), is_cyclic)?,
            memory: memory("mem", Memory::Node)?
                .or(memory("mem-per-cpu", Memory::Cpu)?)
                .or(memory("mem-per-gpu", Memory::Gpu)?),
            gres,
            aliased: aliased.chain(other_gres).collect(),
            gpus: gpus("gpus")?,
            gpus_per_node: gpus("gpus-per-node")?,
            gpus_per_task: gpus("gpus-per-task")?,
            gpu_bind: parse(get("gpu-bind"), GpuBind::parse)?,
            exclusive: parse(get("exclusive"), exclusive)?.is_some(),
            constraint: text("constraint")?,
            node_list: get("nodelist")
                .or(get("nodefile"))
                .map_or(Ok(Vec::new()), nodes)?,
            exclude: get("exclude").map_or(Ok(Vec::new()), nodes)?,
            dependencies: get("dependency")
                .map(Dependencies::parse)
                .transpose()?
                .unwrap_or_default(),
            begin: parse(get("begin"), |text| Clock::system().parse_begin(text))?.flatten(),
            hold: all.has("hold"),
            warning: parse(get("signal"), warning)?,
            mail: mail(&all, list("mail-user")?)?,
            credential: parse(get("credential"), credential)?.unwrap_or_default(),
            quiet: all.has("quiet"),
            no_registry_login: all.has("no-registry-login"),
            output: text("output")?,
            error: text("error")?,
            input: text("input")?,
            append: parse(get("open-mode"), appends)?.unwrap_or_default(),
            no_requeue: all.has("no-requeue"),
            array: parse(get("array"), array)?,
        })
    }

    /// All requests for GPUs.
    pub(super) fn gpu_requests(&self) -> impl Iterator<Item = &Gpus> {
        [
            &self.gres,
            &self.gpus,
            &self.gpus_per_node,
            &self.gpus_per_task,
        ]
        .into_iter()
        .flatten()
    }
}

/// The options of all layers, without those that later ones replace.
fn merge(layers: &[&Parsed]) -> Result<Parsed, Error> {
    let mut all = Parsed::default();
    for layer in layers {
        for group in CONFLICTING.into_iter().chain([EQUIVALENT, &["mail-type"]]) {
            let used: Vec<&Given> = group.iter().filter_map(|name| layer.last(name)).collect();
            if let [first, second, ..] = used[..]
                && CONFLICTING.contains(&group)
            {
                let message = format!(
                    "--{} and --{} are mutually exclusive; remove one of them",
                    first.name, second.name
                );
                return Err(Error::failure(message).at(&second.place));
            }
            all.options
                .retain(|given| used.is_empty() || !group.contains(&given.name));
        }
        for given in &layer.options {
            if let Some(group) = REPLACING.iter().find(|group| group.contains(&given.name)) {
                all.options.retain(|earlier| !group.contains(&earlier.name));
            }
            all.options.push(given.clone());
        }
    }
    Ok(all)
}

fn parse<T>(
    given: Option<&Given>,
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Result<Option<T>, Error> {
    given.map(|given| given.parse(parse)).transpose()
}

fn credential(text: &str) -> Result<JobCredential, String> {
    match text.to_ascii_lowercase().as_str() {
        // The default.
        "contributor" => Ok(JobCredential::Unspecified),
        "reader" => Ok(JobCredential::Reader),
        "none" => Ok(JobCredential::None),
        _ => Err("expected contributor, reader or none".to_owned()),
    }
}

fn split(list: &str) -> Vec<String> {
    list.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect()
}

/// The GPUs, and the option with only its other resources.
fn gres(given: &Given) -> Result<(Option<Gpus>, Option<Given>), Error> {
    let (mut gpus, mut others) = (None, Vec::new());
    for item in split(given.text()?) {
        match Gpus::parse_gres(&item) {
            None => others.push(item),
            Some(Ok(first)) if gpus.is_none() => gpus = Some(first),
            Some(_) => {
                return Err(given.invalid("expected gpu[:TYPE][:COUNT], with one type of GPU"));
            }
        }
    }
    let others = (!others.is_empty()).then(|| Given {
        value: Some(others.join(",").into()),
        ..given.clone()
    });
    Ok((gpus, others))
}

fn exclusive(text: &str) -> Result<(), String> {
    let is_known = ["", "exclusive", "user", "mcs", "topo"].contains(&text);
    is_known
        .then_some(())
        .ok_or_else(|| "expected no value, user, mcs or topo".to_owned())
}

fn appends(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        text if "append".starts_with(text) => Ok(true),
        text if "truncate".starts_with(text) => Ok(false),
        _ => Err("expected append or truncate".to_owned()),
    }
}

/// What follows the first `:` concerns sockets and cores, to which tasks are not bound.
fn is_cyclic(given: &Given) -> Result<bool, Error> {
    match given.text()?.split([':', ',']).next() {
        Some("block" | "*") => Ok(false),
        Some("cyclic") => Ok(true),
        _ => Err(given.unsupported("use block or cyclic")),
    }
}

/// A host list, or the path of a file with one.
fn nodes(given: &Given) -> Result<Vec<String>, Error> {
    given.parse(|text| {
        let list = if given.name == "nodefile" || text.contains('/') {
            trainyard_runtime::text_file::open(text)
                .map_err(|error| format!("cannot read the file: {error}"))?
        } else {
            text.to_owned()
        };
        values::hosts(&list)
    })
}

/// `[R][B]:SIGNAL[@SECONDS]`. `R` concerns reservations, which jobs never overlap.
fn warning(text: &str) -> Result<Warning, String> {
    let (flags, rest) = text.split_once(':').unwrap_or(("", text));
    let (signal, seconds) = rest.split_once('@').unwrap_or((rest, "60"));
    let seconds = seconds
        .parse()
        .ok()
        .filter(|_| flags.chars().all(|flag| "BRbr".contains(flag)));
    let seconds = seconds.ok_or("expected [B:]SIGNAL[@SECONDS], with at most 65535 seconds")?;
    match values::signal(signal)? {
        "SIGKILL" => Err("SIGKILL cannot be a warning; shorten --time instead".to_owned()),
        signal => Ok(Warning {
            signal,
            seconds,
            script_only: flags.contains(['B', 'b']),
        }),
    }
}

fn array(text: &str) -> Result<Array, String> {
    let (indexes, limit) = text.split_once('%').unwrap_or((text, "0"));
    let indexes = indexes
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(indexes);
    Ok(Array {
        indexes: indexes
            .parse()
            .map_err(|error: ArrayIndexesError| error.to_string())?,
        max_running: limit
            .parse()
            .map_err(|_| "expected the number of jobs that may run at a time after %")?,
    })
}

/// Several `--mail-type` options of one layer add up.
fn mail(all: &Parsed, to: Vec<String>) -> Result<Option<JobNotifications>, Error> {
    let (mut events, mut percents, mut each_job) = (BTreeSet::new(), BTreeSet::new(), false);
    for given in all.all("mail-type") {
        for kind in split(&given.text()?.to_ascii_uppercase()) {
            match kind.as_str() {
                "NONE" => (events, percents) = Default::default(),
                "BEGIN" => events.extend([Event::Started]),
                "END" => events.extend([Event::Ended]),
                "FAIL" | "INVALID_DEPEND" => events.extend([Event::Failed]),
                "REQUEUE" => events.extend([Event::Requeued]),
                "ALL" => events.extend([Event::Started, Event::Ended, Event::Failed, Event::Requeued]),
                "TIME_LIMIT" => percents.extend([99]),
                "TIME_LIMIT_90" => percents.extend([90]),
                "TIME_LIMIT_80" => percents.extend([80]),
                "TIME_LIMIT_50" => percents.extend([50]),
                "ARRAY_TASKS" => each_job = true,
                "STAGE_OUT" => {}
                _ => return Err(given.invalid("expected NONE, BEGIN, END, FAIL, REQUEUE, ALL, TIME_LIMIT[_50|_80|_90] or ARRAY_TASKS")),
            }
        }
    }
    events.extend((!percents.is_empty()).then_some(Event::Timelimit));
    Ok((!events.is_empty()).then(|| JobNotifications {
        events: events.into_iter().map(i32::from).collect(),
        to,
        time_limit_percents: percents.into_iter().collect(),
        each_job,
    }))
}

#[cfg(test)]
impl JobOptions {
    /// Reads layers that are separated by ` / `.
    pub(super) fn from_line(line: &str) -> Result<JobOptions, Error> {
        use super::table::{FILE_OPTIONS, OPTIONS};
        use crate::getopt::{Command, Opt};
        const COMMAND: Command = Command {
            usage: "",
            about: "",
            options: &[
                OPTIONS,
                FILE_OPTIONS,
                &[
                    Opt::value("array", ""),
                    Opt::flag("requeue"),
                    Opt::flag("no-requeue"),
                ],
            ],
            permute: false,
        };
        let layers = line.split(" / ").map(|layer| COMMAND.read_line(layer));
        let layers = layers.collect::<Result<Vec<_>, _>>()?;
        JobOptions::from_layers(&layers.iter().collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> JobOptions {
        JobOptions::from_line(line).unwrap()
    }

    #[test]
    fn a_higher_layer_replaces_what_conflicts_with_it() {
        assert_eq!(
            read("--mem-per-cpu=1G / --mem=2G").memory,
            Some(Memory::Node(2048))
        );
        assert_eq!(
            read("--mem=1 / -N1 / --mem-per-gpu=3").memory,
            Some(Memory::Gpu(3))
        );
        assert_eq!(read("--cpus-per-gpu=4 / -c2").cpus_per_gpu, None);
        assert_eq!(read("--gres=gpu:8 / --gpus-per-node=1").gres, None);
        assert!(
            !read("--no-requeue --exclusive / --requeue").no_requeue
                && !read("--exclusive / -s").exclusive
        );
        let error = JobOptions::from_line("--mem=1 --mem-per-cpu=1").unwrap_err();
        assert!(
            error
                .message
                .contains("--mem and --mem-per-cpu are mutually exclusive")
        );
    }

    #[test]
    fn the_command_line_overrides_the_words_of_another_site() {
        let options = read(
            "-t FILL_IN --gres=nvme:1 -C [a*2] --reservation=theirs -p a / -t5 --gres=gpu --constraint= --reservation= --partition=",
        );
        assert_eq!(
            (options.time, options.constraint, options.partition),
            (Some(Some(5)), None, None)
        );
    }

    #[test]
    fn values_are_read() {
        assert_eq!(read("--nodes=-4").nodes, Some((1, 4)));
        assert_eq!(read("-w n[08-09],m").node_list, ["n08", "n09", "m"]);
        let warning = |line| {
            read(line)
                .warning
                .map(|it| (it.signal, it.seconds, it.script_only))
        };
        assert_eq!(warning("--signal B:USR2@30"), Some(("SIGUSR2", 30, true)));
        assert_eq!(warning("--signal=10"), Some(("SIGUSR1", 60, false)));
        let array = read("--array=1-9:2%3").array.unwrap();
        assert_eq!(
            (array.indexes.to_string(), array.max_running),
            ("1-9:2".to_owned(), 3)
        );
        let credentials = [
            "-N1",
            "--credential=reader",
            "--credential=reader / --credential NONE",
        ];
        assert_eq!(
            credentials.map(|line| read(line).credential),
            [
                JobCredential::Unspecified,
                JobCredential::Reader,
                JobCredential::None
            ]
        );
        assert!(read("--open-mode=a -m cyclic:block").append && read("-m cyclic:block").cyclic);
    }

    #[test]
    fn mail_types_become_events() {
        let mail = read(
            "--mail-type=ALL / --mail-type=end --mail-type=FAIL,TIME_LIMIT_80,ARRAY_TASKS --mail-user=a@lab.example",
        );
        let mail = mail.mail.unwrap();
        assert_eq!(
            mail.events().collect::<Vec<_>>(),
            [Event::Ended, Event::Failed, Event::Timelimit]
        );
        assert_eq!(
            (mail.time_limit_percents, mail.each_job, mail.to.len()),
            (vec![80], true, 1)
        );
        assert_eq!(
            read("--mail-type=ALL,NONE --mail-user=a@lab.example").mail,
            None
        );
    }

    #[test]
    fn bad_values_and_unsupported_ones_differ() {
        let bad = "-N0 -N3-2 -n0 -cx --gres=gpu:a:b --signal=X:USR1 --signal=KILL --signal=USR1@-1 --array=3-1 --array=1%x --mail-type=SOON \
                   --open-mode=x --begin=soon --credential=owner --exclusive=1 -wn[1-";
        for line in bad.split_whitespace() {
            assert_eq!(
                JobOptions::from_line(line).unwrap_err().exit_status,
                255,
                "{line}"
            );
        }
        for line in "-mplane=2 --deadline=now --image=x".split(' ') {
            let error = JobOptions::from_line(line).unwrap_err();
            assert!(
                error.exit_status == 1 && error.message.contains(" is not supported: "),
                "{line}: {error:?}"
            );
        }
    }
}
