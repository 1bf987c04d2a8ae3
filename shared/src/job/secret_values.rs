//! Decides which values of a job are secret, and so must not appear in its errors or in messages
//! about it.

use trainyard_proto::v1::JobSpec;

use super::{encrypted_variables, inherited};

/// Shorter values in a submitter's environment are switches, as in `USE_TOKEN=true`. Masking them
/// would garble errors.
pub(super) const MIN_CREDENTIAL_BYTES: usize = 6;

/// Values that are never credentials.
const SWITCHES: &str = "0 1 true false yes no on off none null";
/// Words in a name that show its `KEY` or `TOKEN` to be a credential, however simple the value is.
const ACCESS_WORDS: &str = "ACCESS ACCOUNT ADMIN API APP AUTH AWS AZURE CLIENT ENCRYPTION HF JWT LICENSE MASTER OPENAI PASSWORD PRIVATE SECRET SIGNING STORAGE WANDB";
/// Words in a name that show its `TOKEN` to be part of a model's vocabulary.
const TOKENIZER_WORDS: &str =
    "BOS CLS END EOS IMAGE MASK MAX MIN NUM PAD PER SEP SPECIAL START STOP UNK";
/// Words that suggest a credential anywhere in a name, as in `HF_TOKEN_WRITE`.
const CREDENTIAL_WORDS: &str = "APIKEY AUTH AUTHORIZATION COOKIE CREDENTIAL CREDENTIALS DSN KEY PASSWD PASSWORD SAS SECRET TOKEN WEBHOOK";
/// Last words of names that only describe a credential, as in `HF_TOKEN_PATH`.
const SETTING_WORDS: &str = "COLUMN DIR ENDPOINT FIELD FILE HOST ID METHOD MODE MODEL NAME PATH PREFIX TYPE URI URL USER USERNAME";
/// How the tokens of common services start.
const TOKEN_PREFIXES: &str = "AIza AKIA ASIA eyJ gho_ ghp_ ghs_ github_pat_ glpat- hf_ nvapi- pypi- sk- sk_live_ ty_ tyv_ wandb_v1_ xoxb- xoxp-";
/// Parts of connection strings, signed URLs, headers, keys and webhooks, in lower case.
const CREDENTIAL_PARTS: &str = "accountkey=|accesskey=|access_key=|api_key=|api-key=|apikey=|password=|;pwd=|secret=|signature=|?sig=|&sig=|?token=|&token=|\
    access_token=|\"password\":|secret\":|authorization:|authorization=|bearer |private key-----|hooks.slack.com/|/api/webhooks/|.webhook.office.com/";

/// The values of the job's `secrets`, and the credentials in its variables, inherited environment
/// and script.
pub fn of(spec: &JobSpec) -> Vec<String> {
    let declared = spec.secrets.iter().map(|secret| secret.value.clone());
    declared
        .chain(encrypted_variables::values(&spec.environment_variables))
        .chain(in_environment(hidden_entries(spec)))
        .collect()
}

/// The variables that a job's readers cannot see, as `NAME=VALUE`.
pub fn hidden_entries(spec: &JobSpec) -> Vec<Vec<u8>> {
    let of_script = (spec.slurm_settings.iter()).flat_map(|slurm| assignments(&slurm.script));
    let inherited = inherited::environment(spec).map(<[u8]>::to_vec);
    inherited.chain(of_script).collect()
}

/// The literal values that a shell script gives to variables and options, as `NAME=VALUE`, and its
/// tokens of a well-known form, without a name.
pub fn assignments(script: &[u8]) -> Vec<Vec<u8>> {
    let script = String::from_utf8_lossy(script);
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let mut found = Vec::from_iter(tokens(&script).map(|token| format!("={token}").into_bytes()));
    // As in `${NAME:-VALUE}` and `${NAME:=VALUE}`.
    for expression in script
        .split("${")
        .filter_map(|rest| Some(rest.split_once('}')?.0))
    {
        if let Some((name, default)) = expression.split_once(['-', '='])
            && !default.contains(['$', '`'])
        {
            let (name, default) = (
                name.trim_end_matches(':'),
                default.trim_matches(['"', '\'']),
            );
            found.push(format!("{name}={default}").into_bytes());
        }
    }
    for line in script.lines() {
        let mut rest = line;
        while let Some((before, after)) = rest.split_once('=') {
            let name = before.rsplit(|c| !is_name(c)).next().unwrap_or_default();
            let quote = after.chars().next().filter(|c| ['"', '\''].contains(c));
            let parts = match quote {
                Some(quote) => after
                    .strip_prefix(quote)
                    .and_then(|it| it.split_once(quote)),
                None => after.split_once([' ', '\t', ';']),
            };
            let value;
            (value, rest) = parts.unwrap_or((after, ""));
            if quote == Some('\'') || !value.contains(['$', '`']) {
                found.push(format!("{name}={value}").into_bytes());
            }
        }
    }
    found
}

/// The values that look like credentials, among entries of the form `NAME=VALUE`.
pub fn in_environment(
    environment: impl IntoIterator<Item: AsRef<[u8]>>,
) -> impl Iterator<Item = String> {
    environment.into_iter().filter_map(|entry| {
        let entry = String::from_utf8_lossy(entry.as_ref());
        let (name, value) = entry.split_once('=')?;
        if value.len() >= MIN_CREDENTIAL_BYTES && is_secret(name, value) {
            return Some(value.to_owned());
        }
        url_token(value).map(str::to_owned)
    })
}

/// The user of a web address, if it has no password. Package indexes and Git take a token there.
fn url_token(text: &str) -> Option<&str> {
    let (_, rest) = text.split_once("https://")?;
    let (user, _) = rest.split(['/', '?', ' ']).next()?.rsplit_once('@')?;
    let is_generated = user.len() >= 8 && user.contains(|c: char| c.is_ascii_digit());
    is_generated.then_some(user)
}

/// Whether a variable holds a credential, judged by its name and its value. `_secrets.py` is the
/// twin in the Python package.
pub fn is_secret(name: &str, value: &str) -> bool {
    let upper = name.to_ascii_uppercase();
    let words: Vec<&str> = upper
        .split(|c: char| !c.is_ascii_alphabetic())
        .filter(|word| !word.is_empty())
        .collect();
    let has = |list: &str| words.iter().any(|word| is_in(list, word));
    let last = words.last().copied().unwrap_or_default();
    // Such as `label` or `eval/top1_loss`. A generated credential has capitals, longer words or
    // more digits.
    let is_word = |word: &str| {
        word.len() <= 12
            && word
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
    };
    let is_readable = value.len() <= 24
        && value.bytes().filter(u8::is_ascii_digit).count() <= 1
        && value.split(['_', '/', '.']).all(is_word);
    let is_marker = value.starts_with(['<', '[']) && value.ends_with(['>', ']']);
    if has_credential(value) {
        true
    } else if value.is_empty() || is_in(SWITCHES, &value.to_ascii_lowercase()) {
        false
    } else if looks_secret(name) {
        has(ACCESS_WORDS)
            || match last {
                "TOKEN" => {
                    !(is_marker || value.len() < 4 || has(TOKENIZER_WORDS) && value.len() < 16)
                }
                // A number is a seed, and masking it would garble the job's metrics.
                "KEY" => {
                    !(is_readable
                        || value.len() < MIN_CREDENTIAL_BYTES
                        || value.parse::<u32>().is_ok())
                }
                "PASS" | "PAT" => value.len() > 2,
                _ => true,
            }
    } else {
        let is_setting = is_in(SETTING_WORDS, last)
            || is_marker
            || value.starts_with(['/', '~', '.', '$'])
            || is_readable && !has(ACCESS_WORDS);
        has(CREDENTIAL_WORDS)
            && value.len() >= 8
            && value.contains(char::is_alphabetic)
            && !is_setting
    }
}

fn is_in(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

/// The passwords of the URLs in a text.
pub(super) fn url_passwords(text: &str) -> impl Iterator<Item = &str> {
    text.split("://").skip(1).filter_map(|rest| {
        let authority = rest.split(['/', '?', ' ']).next()?;
        let (_, password) = authority.rsplit_once('@')?.0.split_once(':')?;
        (!password.is_empty()).then_some(password)
    })
}

/// The words of a text that are as long and unbroken as a generated one.
pub(super) fn long_words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '-');
    words.filter(|word| word.split(['_', '-']).any(|part| part.len() >= 16))
}

/// The tokens of common services in a text.
fn tokens(text: &str) -> impl Iterator<Item = &str> {
    long_words(text).filter(|word| TOKEN_PREFIXES.split(' ').any(|it| word.starts_with(it)))
}

/// Whether the text has a well-known form of credential.
fn has_credential(value: &str) -> bool {
    let lower = value.to_ascii_lowercase();
    url_passwords(value).next().is_some()
        || tokens(value).next().is_some()
        || CREDENTIAL_PARTS.split('|').any(|part| lower.contains(part))
}

/// Whether the name suggests a credential, such as `HF_TOKEN`, `WANDB_API_KEY` or `PGPASSWORD`.
pub fn looks_secret(name: &str) -> bool {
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
        || ["KEY", "PASS", "PAT", "PW"].contains(&last)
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

    #[test]
    fn the_credentials_that_a_script_sets_are_secret() {
        let script = b"#SBATCH --time=1:00:00\nexport HF_TOKEN=hf_abcdef; LR=0.0001 DB_PASSWORD='two $words' \\\n\
            train --api-key=\"a81f03c2\" MY_TOKEN=$OTHER_TOKEN\nINDEX=https://tok99xab@pypi.example/simple\nA=\"";
        let found: Vec<String> = in_environment(assignments(script)).collect();
        assert_eq!(found, ["hf_abcdef", "two $words", "a81f03c2", "tok99xab"]);
    }

    #[test]
    fn a_default_and_a_bare_token_in_a_script_are_secret() {
        let script = b"A_TOKEN=${A_TOKEN:-madeupword}\n: ${LR:=0.00001} ${B_TOKEN:=\"otherword\"}\nlogin hf_abcdefghijklmnopqrst";
        let found: Vec<String> = in_environment(assignments(script)).collect();
        assert_eq!(
            found,
            ["hf_abcdefghijklmnopqrst", "madeupword", "otherword"]
        );
    }

    #[test]
    fn the_value_decides_where_the_name_does_not() {
        let judge = |entry: &str| {
            entry
                .split_once('=')
                .is_some_and(|(name, value)| is_secret(name, value))
        };
        let secrets = "DB_PASSWORD=abc API_KEY=open MY_TOKEN=hush MY_KEY=a81f03c2 HF_TOKEN_WRITE=madeupword STORE=Name=a;AccountKey=b \
            HUB=hf_abcdefghijklmnopqrst DATA=https://a.example/b?sv=1&sig=c";
        for entry in secrets.split(' ') {
            assert!(judge(entry), "{entry}");
        }
        let settings = "USE_AUTH_TOKEN=True SORT_KEY=eval/top1_loss EOT_TOKEN=<|endoftext|> MAX_TOKEN=4096 NUM_PASS=3 HF_TOKEN_PATH=my/token \
            SSH_AUTH_SOCK=/tmp/agent.1 CACHE=hf_datasets_cache_directory TOKEN_BUDGET=1000000000 PRNG_KEY=123456";
        for entry in settings.split(' ') {
            assert!(!judge(entry), "{entry}");
        }
    }
}
