//! Takes the secrets out of a new job, including the credentials among its variables.

use tonic::Status;
use trainyard_core::levels::Feature;
use trainyard_proto::v1::JobSpec;
use trainyard_shared::job::encrypted_variables::{self, is_credential, is_encrypted};
use trainyard_store::v1::SecretValues;

use crate::context::Context;
use crate::rpc::status;
use crate::secrets;

/// Returns the sealed values, which are empty if the job has none, and a warning.
pub(super) fn seal(
    context: &Context,
    spec: &mut JobSpec,
) -> Result<(Vec<u8>, Option<String>), Status> {
    let variables = &mut spec.environment_variables;
    let found = variables.iter().filter(|variable| is_credential(variable));
    let names = Vec::from_iter(found.map(|variable| variable.name.as_str())).join(", ");
    // Other jobs must not wait for the state.
    if names.is_empty() || !context.state().has_feature(Feature::ENCRYPTED_VARIABLES) {
        let warning = (!names.is_empty()).then(|| {
            format!(
                "every reader of the workspace can see {names} until the site's upgrade is complete; pass credentials with --secret"
            )
        });
        return Ok((context.secrets.take(spec)?, warning));
    }
    let values = SecretValues {
        encrypted_variables: encrypted_variables::take(variables),
        ..secrets::extract(spec)
    };
    Ok((context.secrets.seal_or_refuse(&values)?, None))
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
