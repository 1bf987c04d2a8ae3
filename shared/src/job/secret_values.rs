//! Decides which values of a job are secret, and so must not appear in its errors or in messages about it.

use trainyard_proto::v1::JobSpec;

/// Shorter values in a submitter's environment are switches, as in `USE_TOKEN=true`. Masking them would garble errors.
const MIN_CREDENTIAL_BYTES: usize = 6;

/// The values of the job's `secrets`, and the credentials in the environment that a Slurm command passed on.
pub fn of(spec: &JobSpec) -> Vec<String> {
    let declared = spec.secrets.iter().map(|secret| secret.value.clone());
    let slurm = spec.slurm_settings.iter();
    let inherited = slurm.flat_map(|slurm| in_environment(&slurm.environment));
    declared.chain(inherited).collect()
}

/// The values that look like credentials, among entries of the form `NAME=VALUE`.
pub fn in_environment(environment: &[Vec<u8>]) -> impl Iterator<Item = String> {
    environment.iter().filter_map(|entry| {
        let entry = String::from_utf8_lossy(entry);
        let (name, value) = entry.split_once('=')?;
        (value.len() >= MIN_CREDENTIAL_BYTES && is_secret(name, value)).then(|| value.to_owned())
    })
}

/// Whether the name suggests a credential, or the value contains a URL with a password.
pub fn is_secret(name: &str, value: &str) -> bool {
    let has_password = |after_scheme: &str| {
        let authority = after_scheme
            .split(['/', '?', ' '])
            .next()
            .unwrap_or_default();
        let user = authority
            .rsplit_once('@')
            .and_then(|(user, _)| user.split_once(':'));
        user.is_some_and(|(_, password)| !password.is_empty())
    };
    !value.is_empty() && looks_secret(name) || value.split("://").skip(1).any(has_password)
}

/// Whether the name suggests a credential, such as `HF_TOKEN`, `WANDB_API_KEY` or `PGPASSWORD`.
fn looks_secret(name: &str) -> bool {
    const ENDINGS: [&str; 6] = [
        "TOKEN",
        "SECRET",
        "PASSWORD",
        "PASSWD",
        "PASSPHRASE",
        "APIKEY",
    ];
    let name = name.to_ascii_uppercase();
    let name = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '_');
    let last = name.rsplit(['_', '-', '.']).next().unwrap_or_default();
    // The URL of a webhook is its credential.
    let has_suffix = ["_PWD", "WEBHOOK", "WEBHOOK_URL"]
        .iter()
        .any(|suffix| name.ends_with(suffix));
    has_suffix
        || ["KEY", "PASS", "PAT"].contains(&last)
        || ENDINGS.iter().any(|it| last.ends_with(it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_recognized_by_their_names() {
        for name in [
            "HF_TOKEN",
            "wandb_api_key",
            "PGPASSWORD",
            "API_KEY_2",
            "MYSQL_PWD",
            "SLACK_WEBHOOK_URL",
        ] {
            assert!(looks_secret(name), "{name}");
        }
        for name in [
            "MAX_TOKENS",
            "TOKENIZERS_PARALLELISM",
            "HF_TOKEN_PATH",
            "MONKEY",
            "PWD",
        ] {
            assert!(!looks_secret(name), "{name}");
        }
    }

    #[test]
    fn a_url_with_a_password_is_a_secret() {
        for url in ["postgres://u:pw@db/x", "redis://:pw@cache:6379"] {
            assert!(is_secret("URL", url), "{url}");
        }
        for url in ["http://proxy:3128/a@b", "ssh://git@host:22/x", "a:b@c"] {
            assert!(!is_secret("URL", url), "{url}");
        }
    }

    #[test]
    fn only_the_credentials_of_an_environment_are_secret() {
        let entries = [
            "HF_TOKEN=hf_a=bcd",
            "USE_TOKEN=true",
            "HOME=/home/ann",
            "DB=pg://u:pw@db",
            "ODD",
        ];
        let environment = entries.map(|entry| entry.as_bytes().to_vec());
        let found: Vec<String> = in_environment(&environment).collect();
        assert_eq!(found, ["hf_a=bcd", "pg://u:pw@db"]);
    }
}
