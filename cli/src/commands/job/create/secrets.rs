//! Gives a job secrets from outside its file: from variables of this command's own environment, or from files. So that neither a job file
//! nor a command line, which every user of the machine can read, needs to hold one. Must never print a value.

use std::fs::File;
use std::path::{Path, PathBuf};

use clap::Args;
use trainyard_proto::v1::{EnvironmentVariableWithSecretValue, JobSpec};
use trainyard_shared::file::MAX_FILE_BYTES;

use super::parameters::Given;
use crate::error::Error;
use crate::input::text_file;

/// See the head of this file.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct SecretArgs {
    /// Secret variable of the job, with the value that it has in this command's environment, or with =FILE the content of that file
    /// without its last line break. May be given several times; completes or adds to secrets of the file
    #[arg(long = "secret", value_name = "NAME[=FILE]")]
    secrets: Vec<String>,
    /// File with the password of the image's registry, whose user name stands in the job file
    #[arg(long, value_name = "FILE")]
    registry_password_file: Option<PathBuf>,
}

impl SecretArgs {
    /// Adds to the job what the flags say. Gives the fields that they have set, each with its flag.
    pub(super) fn add_to(
        &self,
        spec: &mut JobSpec,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Given, Error> {
        let mut given = Given::new();
        for text in &self.secrets {
            let flag = format!("--secret {text}");
            let (name, value) = match text.split_once('=') {
                Some((name, file)) => (name, read(&flag, Path::new(file))?),
                None => {
                    let value = variable(text).ok_or_else(|| {
                        Error::usage(format!(
                            "{flag}: there is no variable {text} in this environment; set it, or write --secret {text}=FILE"
                        ))
                    });
                    (text.as_str(), value?)
                }
            };
            let known = spec.secrets.iter().position(|secret| secret.name == name);
            let index = known.unwrap_or(spec.secrets.len());
            let secret = EnvironmentVariableWithSecretValue {
                name: name.to_owned(),
                value,
                value_secret_reference: None,
            };
            spec.secrets
                .splice(index..known.map_or(index, |i| i + 1), [secret]);
            given.push((format!("secrets[{index}]"), flag));
        }
        if let Some(file) = &self.registry_password_file {
            let flag = format!("--registry-password-file {}", file.display());
            let settings = spec.container_settings.as_mut();
            let credentials = settings
                .and_then(|settings| settings.image_source_registry.as_mut())
                .and_then(|registry| registry.credentials.as_mut());
            let Some(credentials) = credentials else {
                return Err(Error::usage(format!(
                    "{flag}: the job file names no user of the registry; write it as \
                     containerSettings.imageSourceRegistry.credentials.username"
                )));
            };
            credentials.password = read(&flag, file)?;
            let field = "containerSettings.imageSourceRegistry.credentials.password";
            given.push((field.to_owned(), flag));
        }
        Ok(given)
    }
}

fn read(flag: &str, file: &Path) -> Result<String, Error> {
    let read = File::open(file).and_then(|file| text_file::read(file, MAX_FILE_BYTES));
    let mut text = read.map_err(|error| Error::usage(format!("{flag}: {error}")))?;
    if text.ends_with('\n') {
        text.pop();
        if text.ends_with('\r') {
            text.pop();
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trainyard_proto::v1::{ContainerSettings, ImageSourceRegistry, PrivateRegistryCredentials};

    fn secret(name: &str, value: &str) -> EnvironmentVariableWithSecretValue {
        EnvironmentVariableWithSecretValue {
            name: name.to_owned(),
            value: value.to_owned(),
            value_secret_reference: None,
        }
    }

    #[test]
    fn flags_complete_what_the_file_names() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("key");
        std::fs::write(&file, "\u{feff}two\nlines\r\n").unwrap();
        let args = SecretArgs {
            secrets: vec!["TOKEN".into(), format!("KEY={}", file.display())],
            registry_password_file: Some(file),
        };
        let mut spec = JobSpec {
            secrets: vec![secret("TOKEN", "")],
            ..JobSpec::default()
        };
        let variable = |name: &str| (name == "TOKEN").then(|| "hush".to_owned());
        let error = args.add_to(&mut spec.clone(), variable).unwrap_err();
        assert!(
            error.to_string().contains("credentials.username"),
            "{error}"
        );
        spec.container_settings = Some(Box::new(ContainerSettings {
            image_source_registry: Some(ImageSourceRegistry {
                credentials: Some(PrivateRegistryCredentials::default()),
                ..ImageSourceRegistry::default()
            }),
            ..ContainerSettings::default()
        }));
        let given = args.add_to(&mut spec, variable).unwrap();
        assert_eq!(given.len(), 3);
        assert_eq!(
            spec.secrets,
            [secret("TOKEN", "hush"), secret("KEY", "two\nlines")]
        );

        let missing = args.add_to(&mut spec, |_| None).unwrap_err().to_string();
        assert!(missing.contains("no variable TOKEN"), "{missing}");
    }
}
