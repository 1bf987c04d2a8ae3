//! The scheduler's configuration: one TOML file. Flags and environment variables can override the
//! listen address and the directories.
//!
//! Every error names the file, the line and the key. An invalid value must never fall back to a
//! default, and an unknown key is an error.

mod address;
mod administrators;
mod batchai;
mod error;
pub(crate) mod housekeeping;
mod http;
pub(crate) mod lease;
pub mod login;
mod members;
pub mod node_test;
mod notifications;
mod power;
mod repair;
mod retention;
mod traces;
pub(crate) mod user_limits;

use std::path::{Path, PathBuf};

use serde::Deserialize;
use toml::Spanned;
use trainyard_core::lease::LeaseTimes;
use trainyard_core::levels::Level;
use trainyard_proto::v1::RetentionPolicy;
use trainyard_replication::MAX_MEMBER_ID;
use trainyard_runtime::daemon::traces::{Settings as TraceSettings, Table as TraceTable};
use trainyard_runtime::daemon::{logging, settings};

pub use address::check_address;
pub(crate) use address::listen_at;
pub use batchai::BatchAiConfig;
pub use error::ConfigError;
use error::{ErrorAt, ErrorList, explain};
pub use housekeeping::Housekeeping;
pub use http::{HttpConfig, is_loopback};
use members::{check_join, check_members};
pub use notifications::{NotificationsConfig, SmtpTls};
pub use power::{FenceConfig, PowerConfig, Wake};
pub use user_limits::UserLimitsConfig;

/// What one member is told when it starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// This member's id, at least 1.
    pub member_id: u64,
    /// `HOST:PORT` to listen on for clients, agents and peers.
    pub listen: String,
    /// Directory of this member's log and state; made if missing.
    pub data_dir: PathBuf,
    /// Directory with `ca.pem`, `cert.pem` and `key.pem`.
    pub tls_dir: PathBuf,
    /// The founding members, by ID; empty for a scheduler that joins. The log has the current
    /// members.
    pub members: Vec<MemberConfig>,
    /// `HOST:PORT` of running members. With an empty data directory this member joins them.
    pub join: Vec<String>,
    /// Leases of nodes.
    pub lease: LeaseTimes,
    /// Clock and log of the replication.
    pub raft: RaftConfig,
    /// How much clients may ask for at a time.
    pub limits: LimitsConfig,
    /// Milliseconds between SIGTERM and SIGKILL when tasks are ended.
    pub stop_grace_ms: u64,
    /// Directory for what retention removes; made when it is needed.
    pub export_dir: PathBuf,
    /// When old contexts and exports are removed.
    pub housekeeping: Housekeeping,
    /// Days for which records of usage are kept.
    pub usage_retention_days: u32,
    /// How long a new workspace keeps finished jobs unless it says so itself.
    pub retention: RetentionPolicy,
    /// How hosts are switched on and off; `None`: they are not.
    pub power: Option<PowerConfig>,
    /// When and how nodes are tested.
    pub node_test: node_test::NodeTestConfig,
    /// Which faults of GPUs are repaired automatically.
    pub repair: trainyard_core::repairs::Policy,
    /// How silent hosts are switched off; `None`: they are not.
    pub fence: Option<FenceConfig>,
    /// Where browsers, monitoring and programs of Batch AI are answered; `None`: nowhere.
    pub http: Option<HttpConfig>,
    /// Where traces of jobs go; `None`: nowhere.
    pub traces: Option<TraceSettings>,
    /// Where notifications may go.
    pub notifications: NotificationsConfig,
    /// How users get and keep API tokens.
    pub login: login::LoginConfig,
    /// Names of clients who are administrators whatever the log says. Roles count as soon as one is
    /// named.
    pub administrators: Vec<String>,
    /// Whether programs on this host need the metrics token too, unless they run as root or as the
    /// scheduler's account.
    pub restrict_local_metrics: bool,
    /// Whether jobs keep running while no scheduler leads. `None`: not set, which means no. It is
    /// not in `[lease]`, because `init` writes it and administrators append that table.
    pub lease_witnesses: Option<bool>,
    /// What each user may store, and whether owners may change bindings.
    pub user_limits: UserLimitsConfig,
    /// What names in programs of Batch AI stand for.
    pub batchai: BatchAiConfig,
    /// What is logged, as `TRAINYARD_LOG`, which comes first; empty: the usual.
    pub log: String,
    /// The highest feature level that this scheduler supports or allows.
    pub feature_level: Level,
    /// The file as it was read.
    pub source: Source,
}

/// A configuration file as it was read.
#[derive(Clone, PartialEq, Eq)]
pub struct Source {
    /// The directory that its paths are relative to.
    pub base: PathBuf,
    /// Its text, which may contain tokens.
    pub text: String,
}

impl std::fmt::Debug for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Source").finish_non_exhaustive()
    }
}

/// One member of the replication group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberConfig {
    /// Its id, at least 1.
    pub id: u64,
    /// `HOST:PORT` where the other members, agents and clients reach it.
    pub address: String,
}

/// The timing of elections and snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct RaftConfig {
    /// Milliseconds of a tick. Default: 50.
    pub tick_ms: u64,
    /// Ticks without a leader before an election. Default: 10.
    pub election_ticks: usize,
    /// Ticks between the leader's heartbeats. Default: 2.
    pub heartbeat_ticks: usize,
    /// Maximum amount of Raft log between two snapshots. Default: 64 MiB.
    pub snapshot_log_bytes: u64,
    /// Largest snapshot that this scheduler accepts from another when it joins or returns after a
    /// long absence. Use the same value on every scheduler. Default: 2 GiB.
    pub max_snapshot_bytes: u64,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            tick_ms: 50,
            election_ticks: 10,
            heartbeat_ticks: 2,
            snapshot_log_bytes: 64 * 1024 * 1024,
            max_snapshot_bytes: 2048 * 1024 * 1024,
        }
    }
}

/// The most [concurrent requests](docs/reference/request-limits.md) of each kind on this scheduler.
/// A request counts from its arrival until the last byte of its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct LimitsConfig {
    /// Creates, updates and deletes. An eighth are processed at a time. Default: 4,096.
    pub writes: usize,
    /// Reads of one resource. An eighth are processed at a time. Default: 4,096.
    pub reads: usize,
    /// Pages of lists, explanations and reports. A 32nd are processed at a time. Default: 128.
    pub lists: usize,
    /// Watches. Default: 4,096.
    pub watches: usize,
    /// Streams of logs and lists of files. Default: 1,024.
    pub files: usize,
    /// MiB of [requests in memory](docs/reference/request-limits.md#memory). Default: 256.
    pub buffered_mib: usize,
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            writes: 4096,
            reads: 4096,
            lists: 128,
            watches: 4096,
            files: 1024,
            buffered_mib: trainyard_runtime::rpc::budget::DEFAULT_MIB,
        }
    }
}

/// What flags and environment put in place of the file's values. Paths are relative to the working
/// directory.
#[derive(Debug, Clone, Default)]
pub struct Overrides {
    /// In place of `listen`.
    pub listen: Option<String>,
    /// In place of `data_dir`.
    pub data_dir: Option<PathBuf>,
    /// In place of `tls_dir`.
    pub tls_dir: Option<PathBuf>,
    /// See [`Config::feature_level`].
    pub feature_level: Option<u32>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct File {
    /// ID of this scheduler as in its certificate, from 1 to 65535. Written by `init` and `issue`.
    member_id: Option<Spanned<u64>>,
    /// `HOST:PORT` on which to listen for clients, agents and other schedulers. Written by `init`.
    listen: Option<Spanned<String>>,
    /// Directory for the Raft log and the state. Default: `data`.
    #[serde(default = "default_data_dir")]
    data_dir: PathBuf,
    /// Directory for the certificates and the key that encrypts secrets. Default: `tls`.
    #[serde(default = "default_tls_dir")]
    tls_dir: PathBuf,
    members: Option<Spanned<Vec<FileMember>>>,
    /// `HOST:PORT` of running schedulers. If its data directory is empty, this scheduler joins them
    /// once it has been added. Written by `issue --address`.
    join: Option<Spanned<Vec<Spanned<String>>>>,
    lease: Option<Spanned<lease::FileLease>>,
    raft: Option<Spanned<RaftConfig>>,
    limits: Option<Spanned<LimitsConfig>>,
    /// Time between SIGTERM and SIGKILL when tasks are stopped, for jobs that do not set
    /// `constraints.stopGraceTime`. Default: 10,000.
    stop_grace_ms: Option<Spanned<u64>>,
    /// Directory for records that retention removes: `WORKSPACE/jobs-DAY.jsonl`,
    /// `WORKSPACE/usage-DAY.csv` and `audit-DAY.jsonl`. Default: `exports` in the data directory.
    export_dir: Option<PathBuf>,
    /// Days after which unused context archives are removed. Default: 0 (never); `init` writes 30.
    context_keep_days: Option<Spanned<u32>>,
    /// Days after which exported jobs and usage are removed. Default: 0 (never); `init` writes 400.
    export_keep_days: Option<Spanned<u32>>,
    /// Days after which exported audit records are removed. Default: 0 (never); `init` writes 400.
    audit_keep_days: Option<Spanned<u32>>,
    /// Number of days for which usage records are kept. Default: 400.
    usage_retention_days: Option<Spanned<u32>>,
    /// How long a new workspace keeps finished jobs, unless it sets its own value: a duration, or
    /// `none` for no limit. Existing workspaces are not affected. Default: `P90D`.
    keep_jobs_for: Option<Spanned<String>>,
    /// How many finished jobs a new workspace keeps, unless it sets its own value: a number, or 0
    /// for no limit. Existing workspaces are not affected. Default: 100,000.
    keep_jobs: Option<u32>,
    power: Option<Spanned<power::FilePower>>,
    node_test: Option<Spanned<node_test::FileNodeTest>>,
    repair: Option<repair::FileRepair>,
    http: Option<Spanned<http::FileHttp>>,
    traces: Option<Spanned<TraceTable>>,
    notifications: Option<Spanned<NotificationsConfig>>,
    /// Longest lifetime of API tokens, including existing ones, such as `"30d"`. Use the same value
    /// on every scheduler. `init` writes `"365d"`. Default: ten years.
    max_token_lifetime: Option<Spanned<String>>,
    oidc: Option<Spanned<login::OidcConfig>>,
    /// Clients that always have full access. If set, roles are enforced from the first start, and
    /// otherwise after `trainyard user enforce`. Written by `init`.
    #[serde(default)]
    administrators: Vec<Spanned<String>>,
    /// Whether programs on this host, such as jobs, also need `metrics_token` to read metrics. Root
    /// and the scheduler's account never need it. Default: `true`.
    restrict_local_metrics: Option<bool>,
    /// Whether jobs keep running while no scheduler leads; see Witnesses. Replicated. Default:
    /// `false`; `init` writes `true`.
    lease_witnesses: Option<bool>,
    /// Most queued jobs of each user, unless the site's quota has another limit. Replicated.
    /// Default: 0 (no limit); `init` writes 100,000.
    user_queued_jobs: Option<u32>,
    /// Most MiB that each user's jobs take in the state, unless the site's quota has another limit.
    /// Replicated. Default: 0 (no limit); `init` writes 128.
    user_stored_mib: Option<u32>,
    /// Whether only operators can change the bindings that other users' jobs may use. Use the same
    /// value on every scheduler. Default: `true`.
    restrict_bindings: Option<bool>,
    batchai: Option<Spanned<BatchAiConfig>>,
    /// Log level, or a level per component, in the syntax of `TRAINYARD_LOG`. That environment
    /// variable takes precedence. Default: `info`.
    log: Option<Spanned<String>>,
}

/// One of the initial schedulers, written by `init`. Make later changes with `trainyard member`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct FileMember {
    /// Its `member_id`.
    id: Spanned<u64>,
    /// Its `HOST:PORT`.
    address: Spanned<String>,
}

fn default_data_dir() -> PathBuf {
    PathBuf::from("data")
}

fn default_tls_dir() -> PathBuf {
    PathBuf::from("tls")
}

impl Config {
    /// Reads the file and puts the overrides in place.
    pub fn load(path: &Path, overrides: &Overrides) -> Result<Self, ConfigError> {
        let text =
            trainyard_runtime::text_file::open(path).map_err(|source| ConfigError::Read {
                path: path.to_owned(),
                source,
            })?;
        Self::parse(path, &text, overrides)
    }

    /// As [`Config::load`], from a text that was read already; `path` is for messages and for
    /// relative paths.
    pub fn parse(path: &Path, text: &str, overrides: &Overrides) -> Result<Self, ConfigError> {
        let at = |offset: usize, problem: String| {
            let (line, column) = settings::place(text, offset);
            ConfigError::Invalid {
                path: path.to_owned(),
                line,
                column,
                problem,
            }
        };
        let (file, found) = settings::read::<File>(text);
        let found = found.into_iter();
        let mut wrong = ErrorList(
            found
                .map(|mistake| at(mistake.offset, explain(&mistake.message)))
                .collect(),
        );
        let Some(file) = file else {
            return Err(wrong.into_error());
        };
        let (id, id_at) = match &file.member_id {
            Some(id) => (*id.get_ref(), id.span().start),
            None => (0, 0),
        };
        if file.member_id.is_none() && !text.contains("member_id") {
            wrong.add(at(
                0,
                "missing field `member_id`: set it to the scheduler ID in this scheduler's certificate".into(),
            ));
        } else if file.member_id.is_some() && !(1..=MAX_MEMBER_ID).contains(&id) {
            wrong.add(at(
                id_at,
                format!("member_id: must be between 1 and {MAX_MEMBER_ID}"),
            ));
        }
        let members = check_members(&file, id_at, &at, &mut wrong);
        let join = check_join(&file, &at, &mut wrong);
        let own = members.iter().find(|m| m.id == id);
        // After other errors, the list of members may be incomplete.
        if own.is_none() && join.is_empty() && wrong.0.is_empty() {
            let ids: Vec<String> = members.iter().map(|m| m.id.to_string()).collect();
            wrong.add(at(
                id_at,
                format!(
                    "member_id: {id} is not among the IDs in [[members]] ({})",
                    ids.join(", ")
                ),
            ));
        }
        let listen = match (&overrides.listen, &file.listen) {
            (Some(flag), _) => {
                let checked = check_address(flag).map_err(|problem| ConfigError::Override {
                    flag: "--listen",
                    problem,
                });
                wrong.unless(checked);
                flag.clone()
            }
            (None, Some(listen)) => {
                let checked = check_address(listen.get_ref())
                    .map_err(|problem| at(listen.span().start, format!("listen: {problem}")));
                wrong.unless(checked);
                listen.get_ref().clone()
            }
            (None, None) => match own {
                Some(own) => own.address.clone(),
                None if !wrong.0.is_empty() => String::new(),
                None => {
                    wrong.add(at(
                        id_at,
                        "listen: is missing: a scheduler that joins needs a listen address, such as listen = \"s4:7400\"".into(),
                    ));
                    String::new()
                }
            },
        };
        let lease = wrong.unless(lease::check(file.lease.as_ref(), &at));
        let raft = check_raft(&file, &at, &mut wrong);
        let limits = check_limits(&file, &at, &mut wrong);
        if let Some(ms) = &file.stop_grace_ms
            && !(1..=3_600_000).contains(ms.get_ref())
        {
            let problem = "stop_grace_ms: must be between 1 and 3600000 (an hour)";
            wrong.add(at(ms.span().start, problem.into()));
        }
        if let Some(days) = &file.usage_retention_days
            && !(1..=36_500).contains(days.get_ref())
        {
            let problem = "usage_retention_days: must be between 1 and 36500 (a hundred years)";
            wrong.add(at(days.span().start, problem.into()));
        }
        let mut days = |key: &str, value: &Option<Spanned<u32>>| {
            wrong.or_default(housekeeping::days(key, value.as_ref(), &at))
        };
        let housekeeping = Housekeeping {
            context_days: days("context_keep_days", &file.context_keep_days),
            export_days: days("export_keep_days", &file.export_keep_days),
            audit_days: days("audit_keep_days", &file.audit_keep_days),
        };
        let base = path.parent().unwrap_or_else(|| Path::new(""));
        let kept = retention::check(file.keep_jobs_for.as_ref(), file.keep_jobs, &at);
        let retention = wrong.or_default(kept);
        let (power, fence) = wrong.or_default(power::check(file.power.as_ref(), &at));
        let http = wrong.or_default(http::check(file.http.as_ref(), base, &at));
        let traces = wrong.or_default(traces::check(file.traces.as_ref(), base, &at));
        let notifications =
            wrong.or_default(notifications::check(file.notifications.as_ref(), base, &at));
        let max_lifetime = file.max_token_lifetime.as_ref();
        let login = wrong.or_default(login::check(max_lifetime, file.oidc.as_ref(), base, &at));
        let administrators = wrong.or_default(administrators::check(&file.administrators, &at));
        let node_test = wrong.or_default(node_test::check(file.node_test, &at));
        let repair = wrong.or_default(repair::check(file.repair, &at));
        let batchai = wrong.or_default(batchai::check(file.batchai, &at));
        if let Some(log) = &file.log
            && let Err(error) = logging::check_level(log.get_ref())
        {
            wrong.add(at(log.span().start, format!("log: {error}")));
        }
        let Some(lease) = lease.filter(|_| wrong.0.is_empty()) else {
            return Err(wrong.into_error());
        };
        let below =
            |flag: &Option<PathBuf>, own: &Path| flag.clone().unwrap_or_else(|| base.join(own));
        let data_dir = below(&overrides.data_dir, &file.data_dir);
        let export_dir = match &file.export_dir {
            Some(dir) => base.join(dir),
            None => data_dir.join("exports"),
        };
        Ok(Self {
            member_id: id,
            listen,
            data_dir,
            tls_dir: below(&overrides.tls_dir, &file.tls_dir),
            members,
            join,
            lease,
            raft,
            limits,
            stop_grace_ms: file.stop_grace_ms.map_or(10_000, Spanned::into_inner),
            export_dir,
            housekeeping,
            usage_retention_days: file.usage_retention_days.map_or(400, Spanned::into_inner),
            node_test,
            repair,
            administrators,
            restrict_local_metrics: file.restrict_local_metrics.unwrap_or(true),
            lease_witnesses: file.lease_witnesses,
            user_limits: UserLimitsConfig {
                queued_jobs: file.user_queued_jobs,
                stored_mib: file.user_stored_mib,
                restrict_bindings: file.restrict_bindings,
            },
            retention,
            power,
            fence,
            http,
            traces,
            batchai,
            notifications,
            login,
            log: file.log.map_or_else(String::new, Spanned::into_inner),
            feature_level: overrides.feature_level.map_or(Level::NEWEST, Level::new),
            source: Source {
                base: base.to_owned(),
                text: text.to_owned(),
            },
        })
    }
}

fn check_raft(file: &File, at: ErrorAt<'_>, wrong: &mut ErrorList) -> RaftConfig {
    let Some(spanned) = &file.raft else {
        return RaftConfig::default();
    };
    let raft = *spanned.get_ref();
    let mut refuse = |is_wrong: bool, problem: String| {
        if is_wrong {
            wrong.add(at(spanned.span().start, problem));
        }
    };
    refuse(
        !(1..=10_000).contains(&raft.tick_ms),
        "raft.tick_ms: must be between 1 and 10000".to_owned(),
    );
    refuse(
        raft.heartbeat_ticks == 0
            || raft.election_ticks <= raft.heartbeat_ticks
            || raft.election_ticks > 1_000,
        format!(
            "raft.election_ticks: {} must be more than heartbeat_ticks ({}, at least 1) and at most 1000",
            raft.election_ticks, raft.heartbeat_ticks
        ),
    );
    refuse(
        !(64 * 1024..=16 * 1024 * 1024 * 1024).contains(&raft.snapshot_log_bytes),
        "raft.snapshot_log_bytes: must be between 65536 (64 KiB) and 17179869184 (16 GiB)"
            .to_owned(),
    );
    refuse(
        !(1024 * 1024..=64 * 1024 * 1024 * 1024).contains(&raft.max_snapshot_bytes),
        "raft.max_snapshot_bytes: must be between 1048576 (1 MiB) and 68719476736 (64 GiB)"
            .to_owned(),
    );
    raft
}

fn check_limits(file: &File, at: ErrorAt<'_>, wrong: &mut ErrorList) -> LimitsConfig {
    let Some(spanned) = &file.limits else {
        return LimitsConfig::default();
    };
    let limits = *spanned.get_ref();
    let all = [
        ("writes", limits.writes),
        ("reads", limits.reads),
        ("lists", limits.lists),
        ("watches", limits.watches),
        ("files", limits.files),
    ];
    let all = all.into_iter().map(|(key, limit)| (key, limit, 2));
    // A member passes all that it took in on to the leader, over one connection.
    for (key, limit, least) in all.chain([("buffered_mib", limits.buffered_mib, 16)]) {
        if !(least..=4096).contains(&limit) {
            wrong.add(at(
                spanned.span().start,
                format!("limits.{key}: {limit} must be between {least} and 4096"),
            ));
        }
    }
    limits
}

#[cfg(test)]
mod tests;
