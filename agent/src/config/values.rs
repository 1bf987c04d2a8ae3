//! Checks each value of the agent's settings, whichever source gave it.

use std::net::SocketAddr;
use std::path::Path;

use trainyard_runtime::daemon::{logging, traces};
use trainyard_shared::job::hardware::{LABEL_RULE, MAX_LABELS, is_label};

use super::error::{ConfigError, value};
use super::http::HttpSettings;
use super::{Settings, checks};
use crate::config::job_users::{AccountRules, JobUsers};
use crate::os::image;

/// Highest value of `gpu_replicas`.
pub(crate) const MAX_REPLICAS: u32 = 32;

/// Longest place in the network.
const TOPOLOGY_MAX_BYTES: usize = 128;

impl Settings {
    /// Checks each value that is there.
    pub(super) fn mistakes(&self) -> Vec<ConfigError> {
        let mut wrong = Vec::new();
        if let Some(node) = &self.node {
            wrong.extend(check_node(node).err());
        }
        for server in &self.schedulers {
            wrong.extend(check_server(server).err());
        }
        if let Some(listen) = &self.listen {
            wrong.extend(listen_address(listen).err());
        }
        if let Some(address) = &self.address {
            if address.is_empty() || address.contains(|c: char| c.is_whitespace() || c == '/') {
                wrong.push(value(
                    "address",
                    format!("{address:?} is neither a host name nor an IP address"),
                ));
            }
            if address.matches(':').count() == 1 {
                wrong.push(value(
                    "address",
                    format!("{address:?} has a port; give only a host name or IP address"),
                ));
            }
        }
        if self.image_keep_days.is_some_and(|days| days > 36_500) {
            let text = "must be at most 36500 (a hundred years); 0 keeps all images";
            wrong.push(value("image_keep_days", text));
        }
        if self.gpus.is_some_and(|gpus| gpus > 64) {
            wrong.push(value("gpus", "a node can have at most 64"));
        }
        if self.gpus.is_some() && !self.exclude_gpus.is_empty() {
            wrong.push(value(
                "exclude_gpus",
                "applies only to GPUs that the agent detects; remove `gpus`",
            ));
        }
        if self
            .gpu_replicas
            .is_some_and(|it| !(1..=MAX_REPLICAS).contains(&it))
        {
            wrong.push(value(
                "gpu_replicas",
                format!("must be 1 to {MAX_REPLICAS}"),
            ));
        }
        if self.node_class.as_deref() == Some("") {
            wrong.push(value(
                "node_class",
                "must not be empty; omit it to derive it from the hardware",
            ));
        }
        if let Some(topology) = &self.topology {
            wrong.extend(check_topology(topology).err());
        }
        if let Some(label) = self.labels.iter().find(|label| !is_label(label)) {
            wrong.push(value("labels", format!("{label:?} is not {LABEL_RULE}")));
        }
        if self.labels.len() > MAX_LABELS {
            wrong.push(value(
                "labels",
                format!("a node can have at most {MAX_LABELS} labels"),
            ));
        }
        if let Some(user) = self.task_users.iter().find(|user| {
            user.is_empty() || user.contains(|c: char| c.is_whitespace() || c == '/' || c == ':')
        }) {
            wrong.push(value(
                "task_users",
                format!("{user:?} is not a valid user name"),
            ));
        }
        if let Some(log) = &self.log {
            let checked = logging::check_level(log);
            wrong.extend(checked.err().map(|why| value("log", why.to_string())));
        }
        if let Some(text) = &self.image {
            wrong.extend(image::parse(text).err().map(|why| value("image", why)));
        }
        if self.file_server.port == Some(0) {
            wrong.push(value(
                "file_server.port",
                "clients cannot mount from port 0; the default is 7424",
            ));
        }
        for root in &self.file_server.roots {
            // `/` would offer the whole host.
            if !root.is_absolute() || root.components().count() < 2 || has_parent(root) {
                wrong.push(value(
                    "file_server.roots",
                    format!("{root:?} must be an absolute directory below /, without `..`"),
                ));
            }
        }
        wrong.extend(self.http.iter().flat_map(HttpSettings::mistakes));
        let traces = self.traces.iter().map(traces::Table::with_environment);
        wrong.extend(traces.filter_map(|it| it.err().map(|(key, why)| value(key, why))));
        let job_users = self.job_users.as_ref().and_then(JobUsers::mistake);
        wrong.extend(job_users.map(|why| value("job_users", why)));
        let domains = self
            .account_domains
            .as_deref()
            .and_then(AccountRules::domain_mistake);
        wrong.extend(domains.map(|why| value("account_domains", why)));
        let mode = self.job_directory_mode.as_deref().map(directory_mode);
        wrong.extend(mode.and_then(Result::err));
        wrong.extend(checks::mistake(&self.checks).map(|why| value("checks", why)));
        wrong.extend(self.hooks().mistakes());
        let environment = self.environment.clone().unwrap_or_default();
        wrong.extend(super::site::mistakes(&environment, &self.container.devices));
        wrong.extend(super::site::registry_mistakes(
            self.container.allowed_registries.as_deref(),
        ));
        if self
            .metrics_interval_s
            .is_some_and(|it| !(1..=30).contains(&it))
        {
            wrong.push(value("metrics_interval_s", "must be 1 to 30 seconds"));
        }
        if let Some(seconds) = self.mount_deadline_s
            && !(1..=3_600).contains(&seconds)
        {
            wrong.push(value("mount_deadline_s", "must be 1 to 3600 seconds"));
        }
        if let Some(path) = &self.path
            && path.is_empty()
        {
            wrong.push(value(
                "path",
                "must not be empty; omit it to use the default",
            ));
        }
        wrong
    }
}

/// The job's user needs all rights, and no one else may write: others could then replace the job's
/// directories.
pub(super) fn directory_mode(text: &str) -> Result<u32, ConfigError> {
    match u32::from_str_radix(text, 8) {
        Ok(mode) if mode & !0o055 == 0o700 => Ok(mode),
        _ => Err(value(
            "job_directory_mode",
            format!(
                "{text:?} must be a mode that lets only the job's user write; use \"0700\", \"0750\" or \"0755\""
            ),
        )),
    }
}

pub(super) fn has_parent(path: &Path) -> bool {
    path.components()
        .any(|part| part == std::path::Component::ParentDir)
}

pub(super) fn check_node(node: &str) -> Result<(), ConfigError> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if (1..=253).contains(&node.len()) && node.chars().all(allowed) {
        Ok(())
    } else {
        Err(value(
            "node",
            format!("{node:?} must consist of 1 to 253 letters, digits, '-', '_' and '.'"),
        ))
    }
}

/// Names of domains, from the widest to the narrowest.
fn check_topology(topology: &str) -> Result<(), ConfigError> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_name = |name: &str| !name.is_empty() && name.chars().all(allowed);
    if topology.len() <= TOPOLOGY_MAX_BYTES && topology.split('/').all(is_name) {
        Ok(())
    } else {
        Err(value(
            "topology",
            format!(
                "{topology:?} must be a list of names separated by `/`, from the widest part of the network to the narrowest, such as \
                 row1/rack3/switch7. Names consist of letters, digits, '-', '_' and '.', with at most {TOPOLOGY_MAX_BYTES} bytes in \
                 total"
            ),
        ))
    }
}

fn check_server(server: &str) -> Result<(), ConfigError> {
    let port = server
        .rsplit_once(':')
        .filter(|(host, _)| {
            !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || c == '/')
        })
        .and_then(|(_, port)| port.parse::<u16>().ok());
    match port {
        Some(1..) => Ok(()),
        _ => Err(value("schedulers", format!("{server:?} is not HOST:PORT"))),
    }
}

pub(super) fn listen_address(listen: &str) -> Result<SocketAddr, ConfigError> {
    listen.parse().map_err(|_| {
        value(
            "listen",
            format!("{listen:?} is not ADDRESS:PORT, such as 0.0.0.0:7422"),
        )
    })
}
