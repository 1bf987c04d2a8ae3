//! The fields of `sacct`, and its table.

use trainyard_proto::v1::TaskUsage;
use trainyard_shared::text::escape;

use crate::columns::Width;
use crate::error::Error;
use crate::getopt::Parsed;
use crate::job_state::{self, State};
use crate::record::{Record, Stream};
use crate::times::long_duration;
use crate::usage;

type Read = fn(&Record<'_>) -> String;

#[derive(Debug)]
struct Field {
    name: &'static str,
    /// Negative for a left-aligned column.
    width: i8,
    /// Whether the rows of steps have a value.
    of_steps: bool,
    read: Read,
}

/// The chosen fields with their widths.
#[derive(Debug)]
pub(super) struct Columns(Vec<(&'static Field, Width)>);

/// How the cells of a row are separated.
#[derive(Debug)]
pub(super) enum Layout {
    Aligned,
    Delimited { delimiter: String, trailing: bool },
}

impl Layout {
    pub(super) fn of(given: &Parsed) -> Result<Layout, Error> {
        let Some(option) = given
            .options
            .iter()
            .rfind(|it| it.name.starts_with("parsable"))
        else {
            return Ok(Layout::Aligned);
        };
        Ok(Layout::Delimited {
            delimiter: given.text("delimiter")?.unwrap_or("|").to_owned(),
            trailing: option.name == "parsable",
        })
    }
}

impl Columns {
    /// Reads a list of `NAME[%[-]WIDTH]`. A name has any case, and the start of a name means the
    /// first field that has it.
    pub(super) fn parse(text: &str) -> Result<Columns, String> {
        let mut columns = Vec::new();
        for item in text.split([',', ' ']).filter(|item| !item.is_empty()) {
            let (name, width) = item
                .split_once('%')
                .map_or((item, None), |(name, width)| (name, Some(width)));
            let starts = |field: &&Field| {
                field
                    .name
                    .get(..name.len().max(1))
                    .is_some_and(|start| start.eq_ignore_ascii_case(name))
            };
            let named = FIELDS
                .iter()
                .find(|field| field.name.eq_ignore_ascii_case(name));
            let fields = match named.or_else(|| FIELDS.iter().find(starts)) {
                _ if name.eq_ignore_ascii_case("all") => FIELDS,
                Some(field) => std::slice::from_ref(field),
                None => {
                    return Err(format!(
                        "Invalid field requested: \"{name}\"; --helpformat lists the fields"
                    ));
                }
            };
            let width = width.map(|width| {
                width
                    .parse::<i16>()
                    .map_err(|_| format!("the width in \"{item}\" is not a number"))
            });
            let width = width.transpose()?;
            columns.extend(fields.iter().map(|field| {
                let width = width.unwrap_or(field.width.into());
                (field, Width::new(width.unsigned_abs().into(), width > 0))
            }));
        }
        Ok(Columns(columns))
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(field, _)| field.name == name)
    }

    pub(super) fn write_header(&self, text: &mut String, layout: &Layout) {
        self.write(text, layout, None, |field, _| field.name.to_owned());
        if matches!(layout, Layout::Aligned) {
            self.write(text, layout, None, |_, width| "-".repeat(width.characters));
        }
    }

    pub(super) fn write_row(&self, text: &mut String, layout: &Layout, record: &Record<'_>) {
        let value = |field: &Field, _| {
            if field.of_steps || record.is_job() {
                (field.read)(record)
            } else {
                String::new()
            }
        };
        self.write(text, layout, Some('+'), value);
    }

    fn write(
        &self,
        text: &mut String,
        layout: &Layout,
        mark: Option<char>,
        value: impl Fn(&Field, Width) -> String,
    ) {
        for (index, (field, width)) in self.0.iter().enumerate() {
            let value = value(field, *width);
            match layout {
                Layout::Aligned => {
                    width.write(text, &value, mark);
                    text.push(' ');
                }
                Layout::Delimited {
                    delimiter,
                    trailing,
                } => {
                    text.push_str(&escape::line(&value));
                    if *trailing || index + 1 < self.0.len() {
                        text.push_str(delimiter);
                    }
                }
            }
        }
        text.push('\n');
    }
}

/// The text of `--helpformat`.
pub(super) fn names() -> String {
    let mut names: Vec<_> = FIELDS
        .iter()
        .map(|field| format!("{:20}", field.name))
        .collect();
    names.sort();
    names
        .chunks(4)
        .map(|line| line.concat().trim_end().to_owned())
        .collect::<Vec<_>>()
        .join("\n")
}

const fn any(name: &'static str, width: i8, read: Read) -> Field {
    Field {
        name,
        width,
        of_steps: true,
        read,
    }
}

const fn job(name: &'static str, width: i8, read: Read) -> Field {
    Field {
        of_steps: false,
        ..any(name, width, read)
    }
}

/// A field of Slurm that is not measured. Scripts that ask for it keep working.
const fn blank(name: &'static str, width: i8) -> Field {
    any(name, width, |_| String::new())
}

fn time(record: &Record<'_>, time: Option<i64>) -> String {
    record.viewer.clock.format_or_unknown(time)
}

fn state(record: &Record<'_>) -> String {
    match (record.state(), record.job.ended_by.as_str()) {
        (State::Cancelled, user) if record.is_job() && !user.is_empty() => {
            match record.viewer.account(user) {
                Some(account) => format!("CANCELLED by {}", account.uid),
                None => format!("CANCELLED by {user}"),
            }
        }
        (state, _) => state.name().to_owned(),
    }
}

fn pair((status, signal): (i32, i32)) -> String {
    format!("{status}:{signal}")
}

fn node_list(record: &Record<'_>) -> String {
    Some(record.node_list())
        .filter(|list| !list.is_empty())
        .unwrap_or_else(|| "None assigned".to_owned())
}

fn allocated_cpus(record: &Record<'_>) -> String {
    record.attempt.map_or(0, |_| record.cpus()).to_string()
}

fn cpu_seconds(record: &Record<'_>) -> u64 {
    record.elapsed().saturating_mul(record.cpus().into())
}

fn waited_cpu_seconds(record: &Record<'_>) -> u64 {
    record.waited().saturating_mul(record.cpus().into())
}

fn peak_memory(record: &Record<'_>) -> String {
    usage::peak_memory(record)
        .map(|bytes| record.viewer.bytes(bytes))
        .unwrap_or_default()
}

/// As in Slurm, zero until tasks have exited.
fn cpu_time(record: &Record<'_>, ms: fn(&TaskUsage) -> u64) -> String {
    usage::cpu_time(usage::of(record).as_ref().map_or(0, ms))
}

/// The CPU time and the memory of a step, divided among this many tasks.
fn divided(record: &Record<'_>, tasks: u32) -> Option<(String, String)> {
    let (used, tasks) = (
        usage::of(record).filter(|_| !record.is_job())?,
        u64::from(tasks.max(1)),
    );
    Some((
        long_duration(usage::cpu_ms(&used) / tasks / 1000),
        record.viewer.bytes(used.total_memory_bytes / tasks),
    ))
}

fn tres_usage(record: &Record<'_>, tasks: u32) -> String {
    divided(record, tasks)
        .map(|(cpu, memory)| format!("cpu={cpu},mem={memory}"))
        .unwrap_or_default()
}

fn or_unlimited(limit: Option<String>) -> String {
    limit.unwrap_or_else(|| "UNLIMITED".to_owned())
}

#[rustfmt::skip]
const FIELDS: &[Field] = &[
    any("JobID", -12, |it| it.id()),
    any("JobIDRaw", -12, |row| row.raw_id()),
    any("JobName", 10, |it| it.name().to_owned()),
    job("Partition", 10, |it| it.partition().into_owned()),
    any("Account", 10, |it| it.account().to_owned()),
    job("QOS", 10, |it| it.qos().to_owned()),
    any("Cluster", 10, |it| it.viewer.cluster_name.clone()),
    job("User", 9, |it| it.user().to_owned()),
    job("UID", 6, |it| it.viewer.account(&it.job.user).map(|user| user.uid.to_string()).unwrap_or_default()),
    job("Group", 9, |it| it.viewer.account(&it.job.user).map(|user| user.group).unwrap_or_default()),
    job("GID", 6, |it| it.viewer.account(&it.job.user).map(|user| user.gid.to_string()).unwrap_or_default()),
    any("State", 10, state),
    any("ExitCode", 8, |it| pair(it.exit_code())),
    job("DerivedExitCode", 15, |row| pair(row.derived_exit_code())),
    job("Reason", 22, |it| job_state::reason(it.job).to_owned()),
    job("Priority", 10, |it| it.priority().to_string()),
    job("Restarts", 8, |it| it.restarts().to_string()),
    any("NodeList", 15, node_list),
    any("NNodes", 8, |it| it.node_count().to_string()),
    any("AllocNodes", 10, |it| it.nodes().len().to_string()),
    any("ReqNodes", 8, |it| it.node_count().to_string()),
    any("AllocCPUS", 10, allocated_cpus),
    any("NCPUS", 10, |it| it.cpus().to_string()),
    any("ReqCPUS", 8, |it| it.cpus().to_string()),
    any("NTasks", 8, |it| if it.is_job() { String::new() } else { it.tasks().to_string() }),
    any("AllocTRES", 10, |it| it.attempt.map(|_| it.tres()).unwrap_or_default()),
    job("ReqTRES", 10, |it| it.tres()),
    job("ReqMem", 10, |it| it.viewer.memory(it.memory())),
    any("MaxRSS", 10, peak_memory),
    any("Submit", 19, |it| time(it, if it.is_job() { it.submit() } else { it.start() })),
    any("Eligible", 19, |row| time(row, if row.is_job() { row.eligible() } else { row.start() })),
    any("Start", 19, |it| time(it, it.start())),
    any("End", 19, |it| time(it, it.end())),
    any("Elapsed", 10, |it| long_duration(it.elapsed())),
    any("ElapsedRaw", 10, |it| it.elapsed().to_string()),
    job("Planned", 10, |it| long_duration(it.waited())),
    job("Reserved", 10, |it| long_duration(it.waited())),
    job("PlannedCPU", 10, |row| long_duration(waited_cpu_seconds(row))),
    job("PlannedCPURAW", 13, |row| waited_cpu_seconds(row).to_string()),
    job("ResvCPU", 10, |row| long_duration(waited_cpu_seconds(row))),
    job("ResvCPURAW", 10, |row| waited_cpu_seconds(row).to_string()),
    job("QOSREQ", 10, |row| row.job.qos.clone()),
    any("Suspended", 10, |_| long_duration(0)),
    any("CPUTime", 10, |it| long_duration(cpu_seconds(it))),
    any("CPUTimeRAW", 10, |it| cpu_seconds(it).to_string()),
    job("Timelimit", 10, |it| or_unlimited(it.time_limit().map(long_duration))),
    job("TimelimitRaw", 12, |it| or_unlimited(it.time_limit().map(|seconds| seconds.div_ceil(60).to_string()))),
    job("WorkDir", 20, |it| it.details().directory.clone()),
    job("Comment", 14, |it| it.details().comment.clone()),
    job("Constraints", 19, |it| it.selector().labels.join("&")),
    job("StdOut", 20, |it| it.file(Stream::Output)),
    job("StdErr", 20, |it| it.file(Stream::Error)),
    job("StdIn", 20, |it| it.file(Stream::Input)),
    any("TotalCPU", 10, |it| cpu_time(it, usage::cpu_ms)),
    any("UserCPU", 10, |it| cpu_time(it, |used| used.user_ms)),
    any("SystemCPU", 10, |it| cpu_time(it, |used| used.system_ms)),
    any("AveCPU", 10, |it| divided(it, it.tasks()).unwrap_or_default().0),
    any("AveRSS", 10, |it| divided(it, it.tasks()).unwrap_or_default().1),
    any("TRESUsageInAve", 14, |it| tres_usage(it, it.tasks())),
    any("TRESUsageInTot", 14, |it| tres_usage(it, 1)),
    any("TRESUsageInMax", 14, |it| usage::peak_memory(it).map(|_| format!("mem={}", peak_memory(it))).unwrap_or_default()),
    blank("MinCPU", 10), blank("MinCPUNode", 10), blank("MinCPUTask", 10), blank("AveCPUFreq", 10), blank("AvePages", 10),
    blank("MaxRSSNode", 10), blank("MaxRSSTask", 10), blank("MaxVMSize", 10), blank("AveVMSize", 10),
    blank("MaxPages", 8), blank("MaxDiskRead", 12), blank("MaxDiskWrite", 12), blank("AveDiskRead", 14), blank("AveDiskWrite", 14),
    blank("ConsumedEnergy", 14), blank("ConsumedEnergyRaw", 17), blank("TRESUsageOutAve", 15), blank("TRESUsageOutMax", 15),
    blank("TRESUsageOutTot", 15), blank("WCKey", 10), blank("Reservation", 20), blank("AdminComment", 14), blank("SubmitLine", 20),
    blank("AssocID", 10), blank("BlockID", 10), blank("Container", 10), blank("DBIndex", 10), blank("Extra", 10), blank("FailedNode", 10),
    blank("Flags", 10), blank("Layout", 10), blank("Licenses", 10), blank("McsLabel", 10), blank("Pids", 10), blank("QOSRAW", 10),
    blank("ReqCPUFreq", 10), blank("ReqCPUFreqGov", 13), blank("ReqCPUFreqMax", 13), blank("ReqCPUFreqMin", 13), blank("ReservationId", 13),
    blank("SystemComment", 13), blank("WCKeyID", 10), blank("TRESUsageInMin", 14), blank("TRESUsageOutMin", 15), blank("MaxDiskReadNode", 15),
    blank("MaxDiskReadTask", 15), blank("MaxDiskWriteNode", 16), blank("MaxDiskWriteTask", 16), blank("MaxPagesNode", 12), blank("MaxPagesTask", 12),
    blank("MaxVMSizeNode", 13), blank("MaxVMSizeTask", 13), blank("TRESUsageInMaxNode", 18), blank("TRESUsageInMaxTask", 18),
    blank("TRESUsageInMinNode", 18), blank("TRESUsageInMinTask", 18), blank("TRESUsageOutMaxNode", 19), blank("TRESUsageOutMaxTask", 19),
    blank("TRESUsageOutMinNode", 19), blank("TRESUsageOutMinTask", 19),
];

/// The fields that read `JobSummary.details`.
pub(super) const DETAILED: [&str; 7] = [
    "Eligible",
    "WorkDir",
    "Comment",
    "Constraints",
    "StdOut",
    "StdErr",
    "StdIn",
];
