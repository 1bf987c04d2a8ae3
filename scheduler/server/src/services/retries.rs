//! What a retry needs beyond the job's record, and what its caller is told.

use tonic::Status;
use trainyard_proto::v1::{JobSpec, RetrySecrets};
use trainyard_shared::job::inherited::is_inherited;
use trainyard_shared::names::ids;
use trainyard_shared::text::plural;
use trainyard_shared::validate;
use trainyard_store::v1::SecretValues;

use super::fields::check;
use crate::auth;
use crate::context::Context;
use crate::rpc::status;
use crate::secrets;

/// Most jobs and arrays that a hint names.
const MAX_NAMES: usize = 20;

/// The values to seal for a job that had secrets. `None` if it had none.
pub(super) fn secrets_for(
    context: &Context,
    name: &str,
    given: &RetrySecrets,
) -> Result<Option<SecretValues>, Status> {
    let job = context.job(name).unwrap_or_default();
    let mut spec = job.spec.unwrap_or_default();
    let refuse = |text: String| {
        Err(status::precondition(
            "SECRETS",
            name,
            format!("{name} {text}"),
        ))
    };
    let mut has_secrets = !spec.secrets.is_empty();
    for secret in &mut spec.secrets {
        let Some(again) = given.variables.iter().rfind(|it| it.name == secret.name) else {
            return refuse(format!(
                "also needs its secret; pass --secret {}",
                secret.name
            ));
        };
        secret.value.clone_from(&again.value);
    }
    let container = spec.container_settings.as_mut();
    let registry = container.and_then(|settings| settings.image_source_registry.as_mut());
    if let Some(credentials) = registry.and_then(|registry| registry.credentials.as_mut()) {
        if given.registry_password.is_empty() {
            return refuse(
                "needs its registry's password; pass --registry-password-file".to_owned(),
            );
        }
        credentials.password.clone_from(&given.registry_password);
        has_secrets = true;
    }
    if !has_secrets {
        return Ok(None);
    }
    if spec.slurm_settings.is_some() {
        return refuse("lost its script with its secrets; submit it again".to_owned());
    }
    if spec.inherit_environment {
        if auth::caller().is_some_and(|caller| caller.user != job.user) {
            return refuse(format!(
                "needs the environment of {}, who must retry it",
                job.user
            ));
        }
        let environment = given.caller_environment.iter();
        let inherited =
            environment.filter(|entry| entry.split('=').next().is_some_and(is_inherited));
        spec.caller_environment = inherited.cloned().collect();
    }
    check(&name, &validate::job(&spec))?;
    Ok(Some(secrets::extract(&mut spec)))
}

/// Says that retried jobs do not see later changes, if their code was sent with them.
pub(super) fn earlier_code(context: &Context, retried: &[String]) -> Option<String> {
    let spec: JobSpec = context.job(retried.first()?)?.spec?;
    if spec.slurm_settings.is_some() {
        return Some(
            "the retry runs the script as it was submitted; submit it again to run a changed one"
                .to_owned(),
        );
    }
    spec.context.map(|_| {
        "the retry runs the earlier code, as --context sent it; to run changed code with the same files, repeat your `trainyard run` with --continue".to_owned()
    })
}

/// Names the jobs that failed because these did, with the command that retries them.
pub(super) fn failed_dependents(context: &Context, jobs: &[String]) -> Option<String> {
    jobs.first()?;
    let state = context.state();
    let (count, names) = state.failed_dependents(jobs);
    let first = if names.len() > MAX_NAMES {
        "the first of "
    } else {
        ""
    };
    let names: Vec<_> = names.into_iter().take(MAX_NAMES).map(ids).collect();
    let jobs = plural::count(count as u64, "dependent job");
    let them = if count == 1 { "it" } else { "them" };
    (count > 0).then(|| {
        format!(
            "{jobs} could not run, and will not start automatically; retry {first}{them} with: trainyard job retry {}",
            names.join(" ")
        )
    })
}
