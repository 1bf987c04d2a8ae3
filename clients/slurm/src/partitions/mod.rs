//! Translates Slurm's names to Trainyard's: an account is a workspace, a partition is a cluster,
//! and a QOS is a priority. The site's aliases take precedence over real names. Pure: it works on
//! one response of the schedulers.

pub(crate) mod features;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;

use prost_types::Duration;
use trainyard_proto::v1::{
    ListPartitionsResponse, NodeShape, Partition, SchedulingPriority, SlurmAccount, SlurmConfig,
};
use trainyard_shared::names::last_segment;

use crate::error::Error;
use crate::output;

/// Most names that an error message lists.
const MAX_LISTED: usize = 20;

/// The defaults of `trainyard config`.
#[derive(Debug, Clone, Default)]
pub(crate) struct UserDefaults {
    pub(crate) workspace: Option<String>,
    pub(crate) cluster: Option<String>,
    /// A job can use only its own workspace, so the defaults that it inherited may not apply.
    pub(crate) in_job: bool,
}

/// The site as the caller sees it.
#[derive(Debug, Clone)]
pub(crate) struct Partitions {
    /// The caller's name in Trainyard, which can differ from the login name.
    pub(crate) user: String,
    pub(crate) config: SlurmConfig,
    pub(crate) accounts: Vec<SlurmAccount>,
    pub(crate) all: Vec<Partition>,
    defaults: UserDefaults,
}

/// What a job's options name.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Wanted<'a> {
    pub(crate) account: Option<&'a str>,
    /// One name, or several with commas.
    pub(crate) partition: Option<&'a str>,
    pub(crate) qos: Option<&'a str>,
    pub(crate) constraint: Option<&'a str>,
    pub(crate) gpu_type: Option<&'a str>,
}

/// Where a job goes.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Target {
    /// Resource name.
    pub(crate) workspace: String,
    /// Resource names, in order of preference. At least one.
    pub(crate) clusters: Vec<String>,
    /// For `SlurmSettings`. `partition` is empty if there are several clusters.
    pub(crate) account: String,
    pub(crate) partition: String,
    pub(crate) qos: String,
    pub(crate) cluster_name: String,
    pub(crate) default_mpi: String,
    pub(crate) priority: SchedulingPriority,
    /// For `NodeSelector`.
    pub(crate) labels: Vec<String>,
    pub(crate) gpu_models: Vec<String>,
    /// The hardware of the nodes that have the features. Empty if no such node has registered yet.
    pub(crate) shapes: Vec<NodeShape>,
    /// For each cluster, those nodes by name. `None` if they were not listed, or a cluster can
    /// still get others.
    pub(crate) nodes: Option<Vec<Vec<(String, NodeShape)>>>,
    /// The shortest maximum time of the clusters.
    pub(crate) max_time: Option<Duration>,
    /// The time limit of a job that sets none: the shortest default or maximum time of the
    /// clusters.
    pub(crate) default_time: Option<Duration>,
    /// The highest default of the clusters; 0 if they have none.
    pub(crate) cpus_per_gpu: u32,
    /// The most nodes that one of the clusters can have; 0 while all are scaled to zero.
    pub(crate) max_nodes: u32,
}

/// A partition under one of its names.
pub(crate) type Named<'a> = (String, &'a Partition);

/// The workspaces that can use a partition, with commas.
pub(crate) fn allowed_accounts(partition: &Partition) -> String {
    let shared = partition.shared_with.iter().map(String::as_str);
    let workspaces = [owner(partition)].into_iter().chain(shared);
    workspaces.map(last_segment).collect::<Vec<_>>().join(",")
}

impl Target {
    /// The most nodes of one cluster that pass the test, if that is known.
    pub(crate) fn suitable_nodes(&self, suits: impl Fn(&str, &NodeShape) -> bool) -> Option<u32> {
        let clusters = self.nodes.as_ref()?.iter();
        let counts = clusters.map(|nodes| {
            nodes
                .iter()
                .filter(|(name, node)| suits(name, node))
                .count()
        });
        counts.max()?.try_into().ok()
    }
}

/// See [`Target::nodes`].
fn fixed_nodes(partition: &Partition, wanted: &[NodeShape]) -> Option<Vec<(String, NodeShape)>> {
    let nodes = partition.nodes.iter().filter_map(|node| {
        Some((
            node.name.clone(),
            partition.shapes.get(node.shape as usize)?.clone(),
        ))
    });
    let is_full = (1..=partition.nodes.len()).contains(&(partition.max_nodes as usize));
    is_full.then(|| nodes.filter(|(_, shape)| wanted.contains(shape)).collect())
}

impl Partitions {
    pub(crate) fn new(response: ListPartitionsResponse, defaults: UserDefaults) -> Partitions {
        Partitions {
            user: response.user,
            config: response.config.unwrap_or_default(),
            accounts: response.accounts,
            all: response.partitions,
            defaults,
        }
    }

    pub(crate) fn cluster_name(&self) -> &str {
        non_empty(&self.config.cluster_name).unwrap_or("trainyard")
    }

    /// Resolves the names of a job. Warns about an unknown QOS, and refuses other unknown names.
    pub(crate) fn resolve(&self, wanted: &Wanted<'_>) -> Result<Target, Error> {
        let (account, workspace, named) = self.select(wanted.account, wanted.partition)?;
        let fit = features::fit(&named, wanted, &self.config.features).map_err(|problem| {
            let mut others = self.names_in(workspace);
            others.retain(|it| {
                !it.1.shapes.is_empty()
                    && features::fit(std::slice::from_ref(it), wanted, &self.config.features)
                        .is_ok()
            });
            if others.is_empty() {
                Error::failure(problem)
            } else {
                Error::failure(format!(
                    "{problem}; these partitions fit: {}",
                    listed(others.into_iter().map(|it| it.0))
                ))
            }
        })?;
        let limits = || fit.partitions.iter().filter_map(|it| it.1.job_limits);
        Ok(Target {
            workspace: workspace.to_owned(),
            clusters: fit
                .partitions
                .iter()
                .map(|it| it.1.cluster.clone())
                .collect(),
            account,
            partition: match &fit.partitions[..] {
                [only] => only.0.clone(),
                _ => String::new(),
            },
            qos: wanted.qos.unwrap_or("normal").to_owned(),
            cluster_name: self.cluster_name().to_owned(),
            default_mpi: self.config.default_mpi.clone(),
            priority: wanted.qos.map(|qos| self.priority(qos)).unwrap_or_default(),
            max_time: limits()
                .filter_map(|it| it.max_time)
                .min_by_key(|it| it.seconds),
            default_time: limits()
                .filter_map(|it| it.default_time.or(it.max_time))
                .min_by_key(|it| it.seconds),
            cpus_per_gpu: limits()
                .map(|limits| limits.cpus_per_gpu)
                .max()
                .unwrap_or(0),
            max_nodes: fit
                .partitions
                .iter()
                .map(|(_, partition)| partition.max_nodes)
                .max()
                .unwrap_or(0),
            nodes: fit
                .partitions
                .iter()
                .map(|(_, partition)| fixed_nodes(partition, &fit.shapes))
                .collect(),
            labels: fit.labels,
            gpu_models: fit.gpu_models,
            shapes: fit.shapes,
        })
    }

    /// The priority of a QOS. Warns if the site does not know it.
    pub(crate) fn priority(&self, qos: &str) -> SchedulingPriority {
        match alias(&self.config.qos, qos)
            .unwrap_or(qos)
            .to_ascii_lowercase()
            .as_str()
        {
            "low" => SchedulingPriority::Low,
            "normal" => SchedulingPriority::Normal,
            "high" => SchedulingPriority::High,
            _ => {
                let known = listed(self.qos_names());
                output::warn(format!(
                    "unknown QOS \"{qos}\": the job gets normal priority; this site has {known}"
                ));
                SchedulingPriority::Normal
            }
        }
    }

    pub(crate) fn qos_names(&self) -> Vec<String> {
        let standard = ["high", "low", "normal"]
            .into_iter()
            .filter(|it| !self.config.qos.contains_key(*it));
        self.config
            .qos
            .keys()
            .cloned()
            .chain(standard.map(str::to_owned))
            .collect()
    }

    /// The workspace that an account stands for, if the caller can see it.
    pub(crate) fn account(&self, name: &str) -> Option<&SlurmAccount> {
        let find = |id: &str| {
            let id = id.strip_prefix("workspaces/").unwrap_or(id);
            let exact = self
                .accounts
                .iter()
                .find(|it| last_segment(&it.workspace) == id);
            exact.or_else(|| {
                self.accounts
                    .iter()
                    .find(|it| last_segment(&it.workspace).eq_ignore_ascii_case(id))
            })
        };
        alias(&self.config.accounts, name)
            .and_then(find)
            .or_else(|| find(name))
    }

    /// The names and aliases of the accounts in which the caller can submit jobs.
    pub(crate) fn account_names(&self) -> Vec<String> {
        let real = self.accounts.iter().map(|it| last_segment(&it.workspace));
        let mut names: Vec<&str> = real
            .chain(self.config.accounts.keys().map(String::as_str))
            .collect();
        names.retain(|name| self.account(name).is_some_and(|it| it.can_submit));
        names.sort_unstable();
        names.dedup();
        names.into_iter().map(str::to_owned).collect()
    }

    /// The resource names of the clusters that a partition stands for in any of the caller's
    /// accounts.
    pub(crate) fn clusters_named(&self, name: &str) -> Vec<String> {
        let found = self
            .accounts
            .iter()
            .filter_map(|it| self.partition(&it.workspace, name));
        let mut clusters: Vec<String> = found.map(|it| it.cluster.clone()).collect();
        clusters.sort_unstable();
        clusters.dedup();
        clusters
    }

    /// The account and the partition of a job that names neither.
    pub(crate) fn defaults(&self) -> Option<(String, Named<'_>)> {
        let (account, _, named) = self.select(None, None).ok()?;
        Some((account, named.into_iter().next()?))
    }

    /// The name that the default partition has in [`Partitions::names`]; empty if there is none.
    pub(crate) fn default_name(&self) -> String {
        let Some((_, (typed, default))) = self.defaults() else {
            return String::new();
        };
        let names = self
            .names()
            .into_iter()
            .filter(|it| it.1.cluster == default.cluster);
        names
            .map(|it| it.0)
            .min_by_key(|name| *name != typed)
            .unwrap_or_default()
    }

    /// Every partition under each name with which `--partition` selects it, sorted by name.
    pub(crate) fn names(&self) -> Vec<Named<'_>> {
        let mut names: BTreeMap<String, &Partition> = BTreeMap::new();
        for (_, account) in self.candidates() {
            for (name, partition) in self.names_in(&account.workspace) {
                if names.entry(name).or_insert(partition).cluster != partition.cluster {
                    names.insert(long_name(partition), partition);
                }
            }
        }
        names.into_iter().collect()
    }

    fn names_in(&self, workspace: &str) -> Vec<Named<'_>> {
        let usable = self.all.iter().filter(|it| is_usable(it, workspace));
        let real = usable.map(|partition| {
            let short = last_segment(&partition.cluster);
            if self
                .partition(workspace, short)
                .is_some_and(|it| it.cluster == partition.cluster)
            {
                (short.to_owned(), partition)
            } else {
                (long_name(partition), partition)
            }
        });
        let aliases = self.config.partitions.keys();
        let aliases =
            aliases.filter_map(|name| Some((name.clone(), self.partition(workspace, name)?)));
        real.chain(aliases).collect()
    }

    /// The cluster that a partition stands for in a workspace. The workspace's own cluster takes
    /// precedence over a shared one, and an earlier share over a later one.
    fn partition(&self, workspace: &str, name: &str) -> Option<&Partition> {
        let find = |name: &str| {
            let usable = self.all.iter().filter(|it| is_usable(it, workspace));
            let named = usable.filter(|it| {
                if name.contains('/') {
                    it.cluster == name || long_name(it) == name
                } else {
                    last_segment(&it.cluster) == name
                }
            });
            named.min_by_key(|it| (it.shared_since.get(workspace), owner(it) != workspace))
        };
        alias(&self.config.partitions, name)
            .and_then(find)
            .or_else(|| find(name))
    }

    /// The accounts with their names, in the order in which they are tried for a job that names
    /// none.
    fn candidates(&self) -> Vec<(&str, &SlurmAccount)> {
        let defaults = [
            self.defaults.workspace.as_deref(),
            non_empty(&self.config.default_account),
        ];
        let defaults = defaults.into_iter().flatten().filter_map(|name| {
            Some((
                name.strip_prefix("workspaces/").unwrap_or(name),
                self.account(name)?,
            ))
        });
        let mut all: Vec<_> = defaults
            .chain(
                self.accounts
                    .iter()
                    .map(|it| (last_segment(&it.workspace), it)),
            )
            .collect();
        all.sort_by_key(|it| !it.1.can_submit);
        all
    }

    /// The name of the account, its workspace, and the partitions.
    fn select<'s>(
        &'s self,
        account: Option<&str>,
        partition: Option<&str>,
    ) -> Result<(String, &'s str, Vec<Named<'s>>), Error> {
        let own = self
            .defaults
            .workspace
            .as_deref()
            .filter(|_| !self.defaults.in_job);
        let candidates = match (account, own) {
            (Some(name), _) => vec![(
                name,
                self.account(name)
                    .ok_or_else(|| self.invalid_account(name, ""))?,
            )],
            (None, Some(name)) if self.account(name).is_none() => {
                return Err(self.invalid_account(name, ", your default workspace"));
            }
            (None, _) => self.candidates(),
        };
        let names: Vec<&str> = partition
            .unwrap_or_default()
            .split(',')
            .filter(|it| !it.is_empty())
            .collect();
        let search = |find: &dyn Fn(&str) -> Option<Vec<Named<'s>>>| {
            let mut accounts = candidates.iter();
            accounts.find_map(|&(name, it)| {
                Some((name.to_owned(), it.workspace.as_str(), find(&it.workspace)?))
            })
        };
        let named = |workspace: &str, names: &[&str]| {
            let mut found: Vec<Named<'s>> = Vec::new();
            for &name in names {
                let partition = self.partition(workspace, name)?;
                if found.iter().all(|it| it.1.cluster != partition.cluster) {
                    let name = if name == partition.cluster {
                        last_segment(name)
                    } else {
                        name
                    };
                    found.push((name.to_owned(), partition));
                }
            }
            Some(found)
        };
        if !names.is_empty() {
            return search(&|workspace| named(workspace, &names))
                .ok_or_else(|| self.invalid_partition(&names.join(","), "", account));
        }
        if let Some(cluster) = &self.defaults.cluster {
            let names: Vec<&str> = cluster.split(',').collect();
            match search(&|workspace| named(workspace, &names)) {
                Some(found) => return Ok(found),
                None if account.is_none() && !self.defaults.in_job => {
                    return Err(self.invalid_partition(cluster, ", your default cluster", None));
                }
                None => {}
            }
        }
        let any = |workspace: &str| {
            let usable = self.names_in(workspace).into_iter();
            let account = self.accounts.iter().find(|it| it.workspace == workspace);
            Some(vec![usable.min_by_key(|it| {
                let is_default = account.is_some_and(|own| own.default_cluster == it.1.cluster);
                // Decides if the account has no default cluster.
                let since = it.1.shared_since.get(workspace);
                (
                    !is_default,
                    since,
                    it.1.max_nodes == 0,
                    owner(it.1) != workspace,
                )
            })?])
        };
        search(&|workspace| named(workspace, &[&self.config.default_partition]).or_else(|| any(workspace))).ok_or_else(|| {
            let whose = account.map_or_else(|| "none of your accounts has a".to_owned(), |name| format!("account {name} has no"));
            Error::failure(format!(
                "{whose} partition; an operator can create one with `trainyard cluster create`, or share one with `trainyard cluster share`"
            ))
        })
    }

    fn invalid_account(&self, name: &str, origin: &str) -> Error {
        let who = if self.defaults.in_job {
            "a job can use only its own:"
        } else {
            "you can use"
        };
        Error::failure(format!(
            "Invalid account \"{name}\"{origin}; {who} {}",
            listed(self.account_names())
        ))
    }

    fn invalid_partition(&self, name: &str, origin: &str, account: Option<&str>) -> Error {
        let (who, names) = match account.and_then(|name| Some((name, self.account(name)?))) {
            Some((name, account)) => (format!("account {name}"), self.names_in(&account.workspace)),
            None => ("you".to_owned(), self.names()),
        };
        let names = listed(names.into_iter().map(|it| it.0));
        Error::failure(format!(
            "Invalid partition name specified: \"{name}\"{origin}; {who} can use {names}"
        ))
    }
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Aliases are case-insensitive.
pub(crate) fn alias<'a>(aliases: &'a BTreeMap<String, String>, name: &str) -> Option<&'a str> {
    let similar = || {
        aliases
            .iter()
            .find(|it| it.0.eq_ignore_ascii_case(name))
            .map(|it| it.1)
    };
    aliases.get(name).or_else(similar).map(String::as_str)
}

/// The resource name of the workspace that owns the cluster.
pub(crate) fn owner(partition: &Partition) -> &str {
    partition
        .cluster
        .split_once("/clusters/")
        .map_or("", |it| it.0)
}

fn is_usable(partition: &Partition, workspace: &str) -> bool {
    owner(partition) == workspace || partition.shared_with.iter().any(|it| it == workspace)
}

/// `WORKSPACE/CLUSTER`.
fn long_name(partition: &Partition) -> String {
    format!(
        "{}/{}",
        last_segment(owner(partition)),
        last_segment(&partition.cluster)
    )
}

/// Names for an error message.
fn listed(names: impl IntoIterator<Item = String>) -> String {
    let mut names: Vec<String> = names.into_iter().collect();
    names.sort_unstable();
    names.dedup();
    match names.len() {
        0 => "none".to_owned(),
        1..=MAX_LISTED => names.join(", "),
        count => format!(
            "{} and {} more",
            names[..MAX_LISTED].join(", "),
            count - MAX_LISTED
        ),
    }
}
