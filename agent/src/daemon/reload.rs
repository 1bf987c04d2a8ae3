//! Reloads the settings on SIGHUP (`systemctl reload`). Applies what it can, and logs which changes
//! need a restart. A restart does not affect running jobs.

use std::path::PathBuf;
use std::sync::Arc;

use tracing::{error, info};
use trainyard_runtime::client::renewal::take_new;
use trainyard_runtime::daemon::logging;
use trainyard_runtime::daemon::stop_signals::Reload;
use trainyard_runtime::tls::{Live, TlsError};

use crate::config::{Config, ConfigError, HookConfig};
use crate::node::host::Host;

/// Reads the settings from where they came from at the start.
pub type Read = Box<dyn Fn() -> Result<Config, ConfigError> + Send>;

/// Reloads at each signal. `old`: the settings in use.
pub(crate) async fn follow(mut asked: Reload, old: Config, read: Read, tls: Live, host: Arc<Host>) {
    loop {
        asked.asked().await;
        match read() {
            Ok(new) => take(
                &host,
                &old,
                &new,
                certificate(&tls, old.tls_dir.clone()).await,
            ),
            Err(error) => error!("the settings were not reloaded: {error}"),
        }
    }
}

/// Takes another certificate from the directory, and says whether there was one. Apart from the
/// tasks, which a slow disk must not hold up.
async fn certificate(tls: &Live, dir: PathBuf) -> Result<bool, TlsError> {
    let (before, live) = (tls.identity(), tls.clone());
    let taken = tokio::task::spawn_blocking(move || take_new(&live, &dir)).await;
    // The runtime ends, and the daemon with it.
    taken.unwrap_or(Ok(()))?;
    Ok(tls.identity() != before)
}

fn take(host: &Host, old: &Config, new: &Config, certificate: Result<bool, TlsError>) {
    let mut taken = Vec::new();
    match certificate {
        Ok(true) => taken.push("certificate"),
        Ok(false) => {}
        Err(error) => error!("the certificate was not reloaded: {error}"),
    }
    match logging::set_level(&new.log) {
        Ok(true) => taken.push("log"),
        Ok(false) => {}
        Err(error) => error!("log: {error}"),
    }
    let before = host.hooks.reload(new.hooks.clone());
    let HookConfig {
        prolog,
        epilog,
        reboot,
        gpu_reset,
        deadline,
        required_mounts,
    } = &new.hooks;
    let hooks = [
        (before.prolog != *prolog).then_some("prolog"),
        (before.epilog != *epilog).then_some("epilog"),
        (before.reboot != *reboot).then_some("reboot_command"),
        (before.gpu_reset != *gpu_reset).then_some("gpu_reset_command"),
        (before.deadline != *deadline).then_some("hook_deadline_s"),
        (before.required_mounts != *required_mounts).then_some("required_mounts"),
    ];
    taken.extend(hooks.into_iter().flatten());
    let list = |names: &[&str]| match names {
        [] => "nothing".to_owned(),
        names => names.join(", "),
    };
    info!(
        "settings reloaded; applied: {}; changed but require a restart: {}",
        list(&taken),
        list(&waiting(old, new))
    );
}

/// The changed settings that need a restart.
fn waiting(old: &Config, new: &Config) -> Vec<&'static str> {
    macro_rules! differing {
        ($($name:literal: $field:ident,)*) => {{
            // Without `..`, so that a new setting does not compile until it is listed.
            let Config { $($field,)* hooks: _, log: _ } = new;
            [$((old.$field != *$field).then_some($name)),*]
        }};
    }
    let differing = differing! {
        "node": node,
        "schedulers": schedulers,
        "tls_dir": tls_dir,
        "data_dir": data_dir,
        "listen": listen,
        "address": address,
        "gpus": gpus,
        "gpu_filter": gpu_filter,
        "exclude_gpus": exclude_gpus,
        "gpu_replicas": gpu_replicas,
        "node_class": node_class,
        "topology": topology,
        "labels": labels,
        "task_user": task_user,
        "task_users": task_users,
        "accept_jobs": accept_jobs,
        "job_credentials": job_credentials,
        "job_users": job_users,
        "isolate_jobs or job_users": has_default_accounts,
        "account_domains or shared_account_users": account_rules,
        "private_home": private_home,
        "private_shm": private_shm,
        "private_tmp": private_tmp,
        "job_directory_mode": job_directory_mode,
        "image": image,
        "file_server": file_server,
        "container": container,
        "allocation": allocation,
        "http": http,
        "traces": traces,
        "checks": checks,
        "allow_node_exec": allow_node_exec,
        "mount_deadline_s": mount_deadline,
        "metrics_interval_s": metrics_interval,
        "path": path,
        "environment": environment,
        "numa_binding": numa_binding,
        "spool_keep_mib": spool_keep_bytes,
        "work_keep_mib": work_keep_bytes,
        "image_keep_days": image_keep_days,
    };
    differing.into_iter().flatten().collect()
}
