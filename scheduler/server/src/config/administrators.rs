//! The setting `administrators`: clients that have all rights, regardless of the roles in the log.

use toml::Spanned;
use trainyard_shared::names::check_user_id;

use super::error::ConfigError;

/// The names, checked.
pub(super) fn check(
    names: &[Spanned<String>],
    at: &dyn Fn(usize, String) -> ConfigError,
) -> Result<Vec<String>, ConfigError> {
    let check = |name: &Spanned<String>| {
        check_user_id(name.get_ref()).map_err(|error| {
            let start = name.span().start;
            at(start, format!("administrators: {error}"))
        })?;
        Ok(name.get_ref().clone())
    };
    names.iter().map(check).collect()
}
