//! The setting `allowed_registries`: where a node may pull images from. Root does the pulling, from
//! a host that the job names.

use trainyard_shared::job::image::Reference;

use super::login::Login;

/// Who asks for an image, and where it may come from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageAccess {
    /// Resource name of the job's workspace.
    pub workspace: String,
    /// UUID of the job's array, or of the job. The node asks a registry only once for each.
    pub sweep: String,
    /// Whether the job's name for the image has no registry, as that of a local build usually does.
    pub is_local_name: bool,
    /// The setting `allowed_registries`.
    pub registries: Option<Vec<String>>,
    /// The user's own logins, for a pull that has failed without one.
    pub own_logins: Vec<Login>,
}

/// Refuses an image that no entry covers. `None` allows all registries.
pub(super) fn check(allowed: Option<&[String]>, image: &str) -> Result<(), String> {
    let Some(allowed) = allowed else {
        return Ok(());
    };
    // A binding can name a source such as `oras://HOST/IMAGE`.
    let name = image.split_once("://").map_or(image, |(_, name)| name);
    let repository = Reference::parse(name).map(|reference| reference.repository() + "/");
    let is_covered = |repository: String| {
        (allowed.iter()).any(|entry| repository.starts_with(&format!("{entry}/")))
    };
    if repository.is_ok_and(is_covered) {
        return Ok(());
    }
    let list = match allowed {
        [] => "no registry".to_owned(),
        entries => format!("only {}", entries.join(", ")),
    };
    Err(format!(
        "{image} is not in an allowed registry: this node allows {list}; use another image, or ask an operator to extend \
         `allowed_registries` under [container] in agent.toml"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_covers_whole_components_only() {
        let allowed = ["r.example:5000", "docker.io/library", "q.example/team"].map(str::to_owned);
        let is_allowed = |image| check(Some(&allowed), image).is_ok();
        for image in [
            "r.example:5000/a:1",
            "ubuntu",
            "docker://q.example/team/a",
            "q.example/team:1",
        ] {
            assert!(is_allowed(image), "{image}");
        }
        for image in [
            "r.example/a",
            "r.example:50001/a",
            "someone/ubuntu",
            "q.example/teams/a",
            "q.example/team/../a",
            "other.example/r.example/a",
            "oras://other.example/a",
        ] {
            assert!(!is_allowed(image), "{image}");
        }
        assert!(check(None, "other.example/a").is_ok());
        assert!(check(Some(&[]), "ubuntu").is_err());
    }
}
