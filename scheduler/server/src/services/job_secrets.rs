//! Takes the secrets out of a new job, including the credentials among its variables.

use tonic::Status;
use trainyard_core::levels::Feature;
use trainyard_proto::v1::{JobSpec, RegistryLogin};
use trainyard_runtime::registry_logins::MAX_LOGINS;
use trainyard_shared::job::accessors::image_of;
use trainyard_shared::job::encrypted_variables::{self, is_credential, is_encrypted};
use trainyard_store::v1::SecretValues;

use crate::context::Context;
use crate::rpc::status;
use crate::secrets;

/// Most bytes of each part of a registry login. The tokens of cloud registries have several KiB.
const MAX_LOGIN_BYTES: usize = 16 << 10;

/// Returns the sealed values, which are empty if the job has none, and warnings.
pub(super) fn seal(
    context: &Context,
    spec: &mut JobSpec,
    logins: &[RegistryLogin],
) -> Result<(Vec<u8>, Vec<String>), Status> {
    check_logins(logins)?;
    let (mut values, mut warnings) = (secrets::extract(spec), Vec::new());
    // Other jobs must not wait for the state.
    if !logins.is_empty() && image_of(spec).is_some() {
        // A job with a public image must run although the site cannot keep a login.
        if context.secrets.has_key() && context.state().has_feature(Feature::REGISTRY_LOGINS) {
            values.registry_logins = logins.to_vec();
        } else {
            warnings.push(
                "your registry login is not used until the site's upgrade is complete".to_owned(),
            );
        }
    }
    let variables = &mut spec.environment_variables;
    let found = variables.iter().filter(|variable| is_credential(variable));
    let names = Vec::from_iter(found.map(|variable| variable.name.as_str())).join(", ");
    if !names.is_empty() {
        if context.state().has_feature(Feature::ENCRYPTED_VARIABLES) {
            values.encrypted_variables = encrypted_variables::take(variables);
        } else {
            warnings.push(format!(
                "every reader of the workspace can see {names} until the site's upgrade is complete; pass credentials with --secret"
            ));
        }
    }
    if values == SecretValues::default() {
        return Ok((Vec::new(), warnings));
    }
    Ok((context.secrets.seal_or_refuse(&values)?, warnings))
}

fn check_logins(logins: &[RegistryLogin]) -> Result<(), Status> {
    let mut parts = (logins.iter()).flat_map(|it| [&it.registry, &it.username, &it.password]);
    if logins.len() <= MAX_LOGINS && parts.all(|part| (1..=MAX_LOGIN_BYTES).contains(&part.len())) {
        return Ok(());
    }
    let text = format!(
        "send at most {MAX_LOGINS}, each with a registry, a user name and a password of up to 16 KiB, or pass --no-registry-login"
    );
    Err(status::invalid_field("registry_logins", text))
}

/// Refuses a copy of a stored job, which would run without its credential.
pub(super) fn check_values(spec: &JobSpec) -> Result<(), Status> {
    let mut variables = spec.environment_variables.iter().enumerate();
    let Some((index, variable)) = variables.find(|(_, it)| is_encrypted(it)) else {
        return Ok(());
    };
    let text = format!(
        "a copy of a stored job lacks the encrypted value of {0}; pass it with `--env {0}`, or write it here",
        variable.name
    );
    let field = format!("environmentVariables[{index}].value");
    Err(status::invalid_field(&field, text))
}
