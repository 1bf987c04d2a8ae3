//! What a retry needs beyond the job's record, and what its caller is told.

use tonic::Status;
use trainyard_core::SCRIPT_KEPT_DAYS;
use trainyard_proto::v1::{EnvironmentVariable, ExecutionState, JobSpec, RetrySecrets};
use trainyard_shared::job::encrypted_variables::is_encrypted;
use trainyard_shared::job::inherited::is_inherited;
use trainyard_shared::job::variables::MAX_VARIABLE_BYTES;
use trainyard_shared::validate;
use trainyard_store::v1::SecretValues;

use super::fields::check;
use crate::auth;
use crate::context::Context;
use crate::rpc::status;
use crate::secrets;

/// Refuses a retry without new values, if the job's encrypted variables were deleted.
pub(super) fn check_kept(context: &Context, name: &str) -> Result<(), Status> {
    let state = context.state();
    let job = state
        .sealed_secrets(name)
        .is_none()
        .then(|| state.job(name));
    let failed = (job.flatten()).filter(|job| job.execution_state() == ExecutionState::Failed);
    let specs = failed.iter().flat_map(|job| &job.spec);
    let mut variables = specs.flat_map(|spec| &spec.environment_variables);
    let lost = variables.find(|variable| is_encrypted(variable));
    lost.map_or(Ok(()), |variable| Err(deleted(name, variable)))
}

fn deleted(job: &str, variable: &EnvironmentVariable) -> Status {
    let text = format!(
        "the value of {0} in {job} was deleted, because it is kept for at most {SCRIPT_KEPT_DAYS} days; pass --secret {0}",
        variable.name
    );
    status::precondition("SECRETS", job, text)
}

/// The job's encrypted variables, with the given values or else the kept ones.
fn variables_for(
    (name, spec): (&str, &JobSpec),
    given: &RetrySecrets,
    kept: Option<&SecretValues>,
) -> Result<Vec<EnvironmentVariable>, Status> {
    let encrypted = (spec.environment_variables.iter()).filter(|variable| is_encrypted(variable));
    let found = encrypted.map(|variable| {
        let Some(again) = given.variables.iter().rfind(|it| it.name == variable.name) else {
            let mut kept = kept.into_iter().flat_map(|kept| &kept.encrypted_variables);
            let kept = kept.find(|kept| kept.name == variable.name);
            return kept.cloned().ok_or_else(|| deleted(name, variable));
        };
        let size = again.name.len() + again.value.len();
        if again.value.is_empty() || again.value.contains('\0') || size >= MAX_VARIABLE_BYTES {
            let text = format!(
                "{} needs a value that is shorter than 128 KiB and has no NUL",
                again.name
            );
            return Err(status::invalid_field("secrets", text));
        }
        Ok(EnvironmentVariable {
            name: again.name.clone(),
            value: again.value.replace('$', "\\$"),
        })
    });
    found.collect()
}

/// The values to seal for a job that had secrets, or that gets new values for its encrypted
/// variables. `None` if it needs nothing beyond what was kept.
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
    let kept = context.state().sealed_secrets(name).map(<[u8]>::to_vec);
    let kept = kept.and_then(|sealed| context.secrets.open(&sealed).ok());
    let encrypted_variables = variables_for((name, &spec), given, kept.as_ref())?;
    if !has_secrets && (kept.is_some() || encrypted_variables.is_empty()) {
        let outdated = kept.filter(|kept| kept.encrypted_variables != encrypted_variables);
        return Ok(outdated.map(|kept| SecretValues {
            encrypted_variables,
            ..kept
        }));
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
    Ok(Some(SecretValues {
        encrypted_variables,
        registry_logins: kept.map(|kept| kept.registry_logins).unwrap_or_default(),
        ..secrets::extract(&mut spec)
    }))
}

/// Says that a password was given in vain. It is never put into a login that the client has found,
/// because it may be meant for another job's registry.
pub(super) fn unused_password(
    context: &Context,
    retried: &[String],
    given: Option<&RetrySecrets>,
) -> Option<String> {
    given.filter(|given| !given.registry_password.is_empty())?;
    let has_credentials = |name: &String| {
        let container = context.job(name)?.spec?.container_settings?;
        container.image_source_registry?.credentials
    };
    retried.iter().find_map(has_credentials).is_none().then(|| {
        "the registry's password is not used, because the job has no `credentials`; to send a fresh login, log in and submit the job again with --continue".to_owned()
    })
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
        "the retry runs the earlier code, as --context sent it; to run changed code with the same files, submit it again with --continue".to_owned()
    })
}
