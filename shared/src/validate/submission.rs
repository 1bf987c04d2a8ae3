//! Rules for new jobs and clusters only: images, mount options, and control characters in names.
//!
//! The replicated log holds jobs that were accepted without these rules, so they must never be used
//! when a command is applied.

use trainyard_proto::v1::{
    EnvironmentVariable, EnvironmentVariableWithSecretValue, JobSpec, MountVolumes, ParameterSweep,
};

use super::checks::Checker;
use crate::job::image::{Reference, ReferenceError};
use crate::job::mount_options::{Error, MountOptions};
use crate::job::sweep;
use crate::limits::{MAX_COMMAND_BYTES, MAX_PATH_BYTES};
use crate::violation::FieldViolation;

/// An image that is a file or a transport.
pub(super) const NO_IMAGE_FILES: &str = "write the image as REGISTRY/NAME:TAG; image files and other sources can only be used through an image binding of the workspace";

/// Parses the options that their author may set.
type Parser = fn(&str) -> Result<MountOptions, Error>;

pub(super) fn check(c: &mut Checker, spec: &JobSpec) {
    variable_names(c, &spec.environment_variables, &spec.secrets);
    command_lengths(c, spec);
    super::slurm::check(c, spec);
    if let Some(wanted) = &spec.notifications {
        c.within("notifications", |c| super::notifications::check(c, wanted));
    }
    if let Some(mounts) = &spec.mount_volumes {
        c.within("mountVolumes", |c| volumes(c, mounts, job_options));
    }
    let container = spec.container_settings.as_ref();
    if let Some(registry) = container.and_then(|it| it.image_source_registry.as_ref()) {
        c.within("containerSettings.imageSourceRegistry", |c| {
            // Any other name may have a binding in the workspace. Without one, the agent refuses it
            // unless it is a reference.
            if Reference::parse(&registry.image) == Err(ReferenceError::Source) {
                c.wrong("image", NO_IMAGE_FILES);
            }
            c.printable("serverUrl", &registry.server_url);
            if let Some(credentials) = &registry.credentials {
                c.printable("credentials.username", &credentials.username);
            }
        });
    }
}

/// A command line is one argument of bash, and the kernel counts the NUL after it.
fn command_lengths(c: &mut Checker, spec: &JobSpec) {
    let custom = spec.custom_toolkit_settings.as_ref();
    let preparation = spec.job_preparation.as_ref();
    for (key, line) in [
        (
            "customToolkitSettings.commandLine",
            custom.map(|it| &it.command_line),
        ),
        (
            "jobPreparation.commandLine",
            preparation.map(|it| &it.command_line),
        ),
    ] {
        if let Some(line) = line {
            c.plain(key, line, MAX_COMMAND_BYTES - 1);
        }
    }
}

/// Refuses a parameter whose only value is a range in another tool's syntax, such as `0-199`.
fn false_range(parameter: &trainyard_proto::v1::SweepParameter) -> Option<FieldViolation> {
    let ([value], name) = (&parameter.values[..], &parameter.name) else {
        return None;
    };
    let (start, end) = value.split_once("..").or_else(|| value.split_once('-'))?;
    let (start, end) = (start.parse::<u32>().ok()?, end.parse::<u32>().ok()?);
    let count = u64::from(end.checked_sub(start).filter(|steps| *steps > 0)?) + 1;
    let text = format!(
        "{name}={value} is one value; write {name}={start}:{end}:{count} for a range, or --set {name}={value}"
    );
    Some(crate::violation::violation(
        "parameterSweep.parameters",
        text,
    ))
}

/// Violations of the first job of an array that breaks these rules once its parameters are filled
/// in. The other rules, and the sweep itself, are checked when the array is created.
#[must_use]
pub fn array_members(spec: &JobSpec, sweep: &ParameterSweep) -> Vec<FieldViolation> {
    if let Some(violation) = sweep::fixed_and_swept(spec, sweep) {
        return vec![violation];
    }
    if let Some(violation) = sweep.parameters.iter().find_map(false_range) {
        return vec![violation];
    }
    let named = |name: &String| EnvironmentVariable {
        name: name.clone(),
        value: String::new(),
    };
    let variables = spec.environment_variables.iter().map(|it| &it.name);
    let names = variables.chain(spec.secrets.iter().map(|it| &it.name));
    let checked = JobSpec {
        environment_variables: names
            .filter(|name| name.contains(sweep::PREFIX))
            .map(named)
            .collect(),
        mount_volumes: spec.mount_volumes.clone(),
        container_settings: spec.container_settings.clone(),
        ..JobSpec::default()
    };
    // Most arrays have no parameter in these fields, and need not be expanded.
    let encoded = prost::Message::encode_to_vec(&checked);
    if !String::from_utf8_lossy(&encoded).contains(sweep::PREFIX) {
        return Vec::new();
    }
    let template = sweep::Template::new(&checked);
    let rows = sweep::expand(sweep).unwrap_or_default();
    let members = rows.iter().map_while(|values| template.fill(values).ok());
    let mut violations = members.map(|member| {
        let mut c = Checker::new();
        check(&mut c, &member);
        c.finish()
    });
    violations
        .find(|found| !found.is_empty())
        .unwrap_or_default()
}

/// Options with a parameter of a sweep are checked once it is filled in.
fn job_options(text: &str) -> Result<MountOptions, Error> {
    let has_parameter = |option: &str| option.contains('$') && option.contains(sweep::PREFIX);
    let fixed: Vec<&str> = text.split(',').filter(|it| !has_parameter(it)).collect();
    MountOptions::parse_for_job(&fixed.join(","))
}

pub(super) fn variable_names(
    c: &mut Checker,
    variables: &[EnvironmentVariable],
    secrets: &[EnvironmentVariableWithSecretValue],
) {
    c.each("environmentVariables", variables, |c, it| {
        c.printable("name", &it.name)
    });
    c.each("secrets", secrets, |c, it| c.printable("name", &it.name));
}

pub(super) fn volumes(c: &mut Checker, volumes: &MountVolumes, parse: Parser) {
    c.each("azureFileShares", &volumes.azure_file_shares, |c, mount| {
        c.printable("azureFileUrl", &mount.azure_file_url);
        c.printable("accountName", &mount.account_name);
        c.printable("relativeMountPath", &mount.relative_mount_path);
    });
    c.each(
        "azureBlobFileSystems",
        &volumes.azure_blob_file_systems,
        |c, mount| {
            c.printable("containerName", &mount.container_name);
            c.printable("accountName", &mount.account_name);
            c.printable("relativeMountPath", &mount.relative_mount_path);
        },
    );
    c.each("fileServers", &volumes.file_servers, |c, mount| {
        c.printable("sourceDirectory", &mount.source_directory);
        mount_options(c, &mount.mount_options, parse);
        c.printable("relativeMountPath", &mount.relative_mount_path);
    });
    c.each(
        "unmanagedFileSystems",
        &volumes.unmanaged_file_systems,
        |c, mount| {
            c.printable("relativeMountPath", &mount.relative_mount_path);
        },
    );
}

pub(super) fn mount_options(c: &mut Checker, options: &str, parse: Parser) {
    // `mounts::mount_options` reports these.
    if options.len() > MAX_PATH_BYTES || options.contains(char::is_whitespace) {
        return;
    }
    c.parsed("mountOptions", parse(options));
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::file::{self, Format};
    use crate::validate;

    /// A valid job in which these fields are then replaced.
    fn job(more: Value) -> JobSpec {
        let base = r#"{"nodeCount": 1, "cluster": {"id": "c"}, "stdOutErrPathPrefix": "/logs", "customToolkitSettings": {"commandLine": "true"},
            "environmentVariables": [{"name": "A", "value": "1"}],
            "containerSettings": {"imageSourceRegistry": {"image": "i"}},
            "mountVolumes": {"fileServers": [{"fileServer": {"id": "nas"}, "relativeMountPath": "m"}]}}"#;
        let mut spec = file::job_file("j", base, Format::Json).unwrap().message;
        let set = |field: &mut String, key: &str| {
            if let Some(text) = more[key].as_str() {
                text.clone_into(field);
            }
        };
        let mount = &mut spec.mount_volumes.as_mut().unwrap().file_servers[0];
        set(&mut mount.mount_options, "mountOptions");
        set(&mut mount.source_directory, "sourceDirectory");
        set(&mut mount.relative_mount_path, "relativeMountPath");
        let container = spec.container_settings.as_mut().unwrap();
        set(
            &mut container.image_source_registry.as_mut().unwrap().image,
            "image",
        );
        set(&mut spec.environment_variables[0].name, "name");
        spec
    }

    const REFUSED: [(&str, &str); 8] = [
        ("image", "docker-archive:etc/x.tar"),
        ("image", "dir:5000/x"),
        ("mountOptions", "noresvport"),
        ("mountOptions", "port=1"),
        ("mountOptions", "x-a=\""),
        ("sourceDirectory", "a\nb"),
        ("relativeMountPath", "a\u{9b}b"),
        ("name", "A\u{1b}[2J"),
    ];

    #[test]
    fn new_jobs_are_refused_but_the_log_is_replayed_as_before() {
        for (key, value) in REFUSED {
            let spec = job(json!({key: value}));
            let found = validate::job(&spec);
            assert!(
                found.len() == 1 && found[0].field.ends_with(key),
                "{found:?}"
            );
            assert_eq!(validate::sealed_job(&spec), []);
        }
    }

    #[test]
    fn parameters_of_a_sweep_are_checked_too() {
        for (key, value) in REFUSED {
            let spec = job(json!({key: if key == "image" { "d$PARAM_A" } else { "$PARAM_A" }}));
            assert_eq!(validate::job(&spec), [], "{key}");
            let sweep = |value: &str| ParameterSweep {
                parameters: vec![trainyard_proto::v1::SweepParameter {
                    name: "A".to_owned(),
                    values: vec!["ro".to_owned(), value.to_owned()],
                    ..Default::default()
                }],
                ..Default::default()
            };
            assert_eq!(array_members(&spec, &sweep("hard")), []);
            // An image must start with a letter even in the template.
            let value = if key == "image" { &value[1..] } else { value };
            let found = array_members(&spec, &sweep(value));
            assert!(
                found.len() == 1 && found[0].field.ends_with(key),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_name_for_a_binding_need_not_be_a_reference() {
        for image in ["PyTorch+CUDA", "$PARAM_IMAGE", "${PARAM_IMAGE}:1"] {
            assert_eq!(validate::job(&job(json!({"image": image}))), []);
        }
    }
}
