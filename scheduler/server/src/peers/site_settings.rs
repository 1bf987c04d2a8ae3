//! Compares this scheduler's settings with those in force and with the other schedulers' files, for
//! the warnings of `trainyard status`.
//!
//! Lease and retention settings are replicated. The other settings take effect on whichever
//! scheduler leads or responds, so a difference is only reported.

use std::collections::BTreeMap;
use std::path::Path;

use ring::digest::{SHA256, digest};
use trainyard_proto::v1::{Member, MemberSettings, SiteSettings};
use trainyard_shared::text::duration;

use crate::config::{Config, Wake, is_loopback};
use crate::context::Context;

/// The values that a file has for the replicated settings.
pub fn of_file(config: &Config) -> SiteSettings {
    SiteSettings {
        lease_ms: config.lease.lease_ms,
        fence_ms: config.lease.fence_ms,
        lease_witnesses: config.lease_witnesses == Some(true),
        retention: Some(config.retention),
        usage_retention_days: config.usage_retention_days,
        user_queued_jobs: config.user_limits.queued_jobs.unwrap_or(0),
        user_stored_mib: config.user_limits.stored_mib.unwrap_or(0),
    }
}

/// The replicated settings, or this member's until they are recorded.
pub fn in_force(context: &Context) -> SiteSettings {
    let recorded = context.state().site_settings();
    recorded.unwrap_or_else(|| of_file(&context.config))
}

/// What this member tells the others of its settings.
pub fn describe(context: &Context) -> MemberSettings {
    let config = &context.config;
    let mut hashes = BTreeMap::new();
    let mut add = |name: &str, value: &dyn std::fmt::Debug| {
        let hash = digest(&SHA256, format!("{value:?}").as_bytes());
        hashes.insert(name.to_owned(), hash.as_ref().to_vec());
    };
    add("stop_grace_ms", &config.stop_grace_ms);
    add("lease.heartbeat_ms", &config.lease.heartbeat_ms);
    add("raft.max_snapshot_bytes", &config.raft.max_snapshot_bytes);
    add("[power]", &(&config.power, &config.fence));
    add(
        "restrict_bindings",
        &config.user_limits.restricts_bindings(),
    );
    add("[node_test]", &config.node_test);
    add("[repair]", &config.repair);
    add("[traces]", &config.traces.as_ref().map(|it| it.ratio));
    let it = &config.notifications;
    let email = (
        &it.allowed_email_domains,
        &it.default_email_domain,
        &it.email_from,
    );
    add("[notifications]", &(&it.allowed_webhooks, email));
    add("max_token_lifetime", &config.login.max_token_lifetime_s);
    let oidc = config.login.oidc.clone().map(|mut it| {
        // Paths and proxies differ between hosts.
        (it.ca, it.client_secret_file, it.proxy) = (None, None, None);
        it.device_client_secret_file = None;
        it
    });
    add("[oidc]", &oidc);
    add("secrets.pem", &context.secrets.derive("comparison"));
    // A port that only this host reaches is no setting of the site.
    let http = config.http.as_ref();
    add("[http]", &http.is_some_and(|it| !is_loopback(&it.listen)));
    if http.is_some() {
        add("[batchai]", &config.batchai);
    }
    MemberSettings {
        site: Some(of_file(config)),
        hashes,
    }
}

/// A warning for `other` if its settings differ from those of this member, which is `own`.
pub fn difference(context: &Context, own: &Member, other: &Member) -> Option<String> {
    let (mine, theirs) = (describe(context), other.settings.as_ref()?);
    let mut names: Vec<&str> = Vec::new();
    if context.state().site_settings().is_none() {
        let values = mine.site.zip(theirs.site);
        let values = values.into_iter().flat_map(|(a, b)| differing(&a, &b));
        names.extend(values.map(|(name, ..)| name));
    }
    if (&own.version, own.feature_level) == (&other.version, other.feature_level) {
        let hashes = mine.hashes.iter();
        let hashes = hashes.filter(|(name, a)| theirs.hashes.get(*name).is_some_and(|b| b != *a));
        names.extend(hashes.map(|(name, _)| name.as_str()));
    }
    (!names.is_empty()).then(|| {
        format!(
            "its settings differ from those of scheduler {} in {}: make them equal, and restart the scheduler that you changed",
            own.id,
            names.join(", ")
        )
    })
}

/// Settings in this member's file that are not in force, and programs that it names and this host
/// lacks.
pub fn warnings(context: &Context) -> Vec<String> {
    let config = &context.config;
    let values = differing(&of_file(config), &in_force(context));
    let values = values.map(|(name, own, site)| {
        format!(
            "its scheduler.toml has {name} = {own}, but the site uses {site}: a new value takes effect when all schedulers run with it"
        )
    });
    let power = config.power.as_ref();
    let wake = power.and_then(|power| match &power.wake {
        Wake::Command(command) => Some(command),
        Wake::OnLan(_) => None,
    });
    let commands = [
        ("wake_command", wake),
        (
            "stop_command",
            power.and_then(|it| it.stop_command.as_ref()),
        ),
        ("fence_command", config.fence.as_ref().map(|it| &it.command)),
    ];
    let missing = commands.into_iter().filter_map(|(key, command)| {
        let program = command?.first().filter(|it| !Path::new(it).exists())?;
        Some(format!(
            "{program}, the program in power.{key}, does not exist on the scheduler's host: install it there"
        ))
    });
    values.chain(missing).collect()
}

/// Name and both values of each setting that differs.
pub(crate) fn differing(
    one: &SiteSettings,
    other: &SiteSettings,
) -> impl Iterator<Item = (&'static str, String, String)> + use<> {
    let pairs = values(one).into_iter().zip(values(other));
    pairs
        .filter(|(one, other)| one != other)
        .map(|((name, one), (_, other))| (name, one, other))
}

fn values(settings: &SiteSettings) -> [(&'static str, String); 8] {
    let retention = settings.retention.unwrap_or_default();
    let age = retention.max_age.as_ref().map(duration::format);
    let days = settings.usage_retention_days;
    [
        ("lease_ms", settings.lease_ms.to_string()),
        ("fence_ms", settings.fence_ms.to_string()),
        ("lease_witnesses", settings.lease_witnesses.to_string()),
        ("keep_jobs_for", age.unwrap_or_else(|| "none".to_owned())),
        ("keep_jobs", retention.max_finished_jobs.to_string()),
        ("usage_retention_days", days.to_string()),
        ("user_queued_jobs", settings.user_queued_jobs.to_string()),
        ("user_stored_mib", settings.user_stored_mib.to_string()),
    ]
}
