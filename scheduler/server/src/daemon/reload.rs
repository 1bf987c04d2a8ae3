//! Reloads the settings on SIGHUP (`systemctl reload`): applies the changes that it can, and logs
//! those that need a restart.

use trainyard_runtime::client::renewal::take_new;
use trainyard_runtime::daemon::logging;

use crate::config::Config;
use crate::context::Context;
use crate::pki::certificates;

/// Takes over what `read` has given. A file with a mistake changes nothing.
pub fn reload(context: &Context, read: Result<Config, String>) {
    let new = match read {
        Ok(new) => new,
        Err(error) => {
            tracing::error!("the settings were not reloaded: {error}");
            return;
        }
    };
    let mut taken = Vec::new();
    let before = context.identity.identity();
    let writing = certificates::lock_identity_files();
    match take_new(&context.identity, &context.config.tls_dir) {
        Ok(()) if context.identity.identity() != before => taken.push("certificate"),
        Ok(()) => {}
        Err(error) => tracing::error!("the certificate was not reloaded: {error}"),
    }
    drop(writing);
    if context.load.change(&new.limits) {
        taken.push("limits");
    }
    match logging::set_level(&new.log) {
        Ok(true) => taken.push("log"),
        Ok(false) => {}
        Err(error) => tracing::error!("log: {error}"),
    }
    let waiting = waiting(&context.config, &new);
    let list = |names: &[&str]| match names {
        [] => "nothing".to_owned(),
        names => names.join(", "),
    };
    tracing::info!(
        "settings reloaded; applied: {}; changed but require a restart: {}",
        list(&taken),
        list(&waiting)
    );
}

/// Settings that differ and count from the next start on.
fn waiting(old: &Config, new: &Config) -> Vec<&'static str> {
    macro_rules! differing {
        ($($name:literal: $field:ident,)*) => {{
            // Without `..`, so that a new setting does not compile until it is listed.
            let Config { $($field,)* limits: _, log: _, source: _ } = new;
            [$((old.$field != *$field).then_some($name)),*]
        }};
    }
    let differing = differing! {
        "member_id": member_id,
        "listen": listen,
        "data_dir": data_dir,
        "tls_dir": tls_dir,
        "max_token_lifetime or oidc": login,
        "members": members,
        "join": join,
        "lease": lease,
        "lease_witnesses": lease_witnesses,
        "user_queued_jobs, user_stored_mib or restrict_bindings": user_limits,
        "raft": raft,
        "stop_grace_ms": stop_grace_ms,
        "export_dir": export_dir,
        "context_keep_days, export_keep_days or audit_keep_days": housekeeping,
        "usage_retention_days": usage_retention_days,
        "keep_jobs": retention,
        "power": power,
        "power.fence_command": fence,
        "node_test": node_test,
        "repair": repair,
        "http": http,
        "restrict_local_metrics": restrict_local_metrics,
        "traces": traces,
        "notifications": notifications,
        "administrators": administrators,
        "batchai": batchai,
        "the highest feature level": feature_level,
    };
    let mut names: Vec<_> = differing.into_iter().flatten().collect();
    names.dedup();
    names
}
