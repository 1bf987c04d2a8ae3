//! Credentials among a job's `environmentVariables`, which the schedulers store encrypted.
//!
//! Such a variable keeps its place, because later variables may refer to it. The stored job has
//! [`PLACEHOLDER`] there, and agents get the value.

use trainyard_proto::v1::EnvironmentVariable;

use super::secret_values::{in_environment, is_secret};
use super::sweep::{self, PREFIX, Values};
use super::variables::reference;

/// The value that a stored job shows.
pub const PLACEHOLDER: &str = "(encrypted)";

/// Whether the value was taken out.
#[must_use]
pub fn is_encrypted(variable: &EnvironmentVariable) -> bool {
    variable.value == PLACEHOLDER
}

/// Whether the value itself has a credential, as opposed to a reference to one. Parameters exist to
/// be shown, and never count.
#[must_use]
pub fn is_credential(variable: &EnvironmentVariable) -> bool {
    if is_encrypted(variable) || variable.name.starts_with(PREFIX) {
        return false;
    }
    let literal = literal_parts(&variable.value).concat();
    let (name, literal) = (&variable.name, literal.trim());
    is_secret(name, literal) || (in_environment([format!("{name}={literal}")]).next()).is_some()
}

/// The values to mask.
pub(super) fn values(variables: &[EnvironmentVariable]) -> impl Iterator<Item = String> {
    let credentials = variables.iter().filter(|variable| is_credential(variable));
    in_environment(credentials.flat_map(|variable| {
        let mut parts = literal_parts(&variable.value);
        if parts.len() > 1 {
            // A URL's password is recognised only with the text before and after it.
            parts.push(parts.concat());
        }
        (parts.into_iter()).map(|part| format!("{}={part}", variable.name))
    }))
}

/// The texts between the references of a value, as agents expand them.
fn literal_parts(mut rest: &str) -> Vec<String> {
    let (mut parts, mut part) = (Vec::new(), String::new());
    while let Some((before, after)) = rest.split_once('$') {
        let escaped = before.strip_suffix('\\');
        part.push_str(escaped.unwrap_or(before));
        rest = match reference(&rest[before.len()..]).filter(|_| escaped.is_none()) {
            Some((_, after)) => {
                parts.push(std::mem::take(&mut part));
                after
            }
            None => {
                part.push('$');
                after
            }
        };
    }
    parts.push(part + rest);
    parts
}

/// Replaces the values of credentials with [`PLACEHOLDER`], and returns those variables.
pub fn take(variables: &mut [EnvironmentVariable]) -> Vec<EnvironmentVariable> {
    let credentials = variables.iter_mut().filter(|it| is_credential(it));
    let taken = credentials.map(|variable| EnvironmentVariable {
        name: variable.name.clone(),
        value: std::mem::replace(&mut variable.value, PLACEHOLDER.to_owned()),
    });
    taken.collect()
}

/// Puts back what [`take`] returned, with the job's parameters, which its sweep could not fill in.
/// `None`: a value is missing.
pub fn restore(variables: &mut [EnvironmentVariable], taken: &[EnvironmentVariable]) -> Option<()> {
    let parameters = variables.iter().filter_map(|variable| {
        let name = variable.name.strip_prefix(PREFIX)?;
        Some((name.to_owned(), variable.value.clone()))
    });
    let parameters: Values = parameters.collect();
    for variable in variables.iter_mut().filter(|it| is_encrypted(it)) {
        let credential = taken.iter().find(|it| it.name == variable.name)?;
        variable.value = sweep::fill_text(&credential.value, &parameters)?;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(entries: &[&str]) -> Vec<EnvironmentVariable> {
        let entries = entries.iter().filter_map(|entry| entry.split_once('='));
        let variables = entries.map(|(name, value)| EnvironmentVariable {
            name: name.to_owned(),
            value: value.to_owned(),
        });
        variables.collect()
    }

    #[test]
    fn credentials_leave_a_job_and_return_to_their_places() {
        let public = [
            "HEADER=Bearer $HF_TOKEN",
            "MY_TOKEN=${HF_TOKEN}",
            "SORT_KEY=loss",
            "PARAM_KEY=Run17a",
        ];
        let private = [
            r"HF_TOKEN=hush\$hush",
            "API_KEY=open",
            "DB=pg://$USER:hunter22@db/$PARAM_KEY",
        ];
        let mut all = variables(&[&private[..], &public].concat());
        let masked = Vec::from_iter(values(&all));
        assert_eq!(masked, ["hush$hush", "pg://:hunter22@db/"]);
        let taken = take(&mut all);
        assert_eq!(taken, variables(&private));
        assert!(all[..3].iter().all(is_encrypted) && values(&all).next().is_none());
        assert_eq!(all[3..], variables(&public));
        assert_eq!(restore(&mut all.clone(), &taken[1..]), None);
        restore(&mut all, &taken).unwrap();
        assert_eq!(all[..2], taken[..2]);
        assert_eq!(all[2].value, "pg://$USER:hunter22@db/Run17a");
    }
}
