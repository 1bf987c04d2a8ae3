//! Maps a request's path and method to its handler.
//!
//! Paths are case-insensitive, because libraries of the same SDK use different cases.

use axum::http::{Method, StatusCode};
use axum::response::Response;
use trainyard_shared::names::check_id;

use crate::error::ApiError;
use crate::grpc::kinds::{Clusters, Experiments, FileServers, Jobs, Workspaces};
use crate::handlers::{job_files, operations, providers, resources};
use crate::request::ApiRequest;
use crate::wire::Scope;

/// The provider whose resources these are.
const PROVIDER: &str = "microsoft.batchai";

/// What a path of Batch AI names.
#[derive(Debug, PartialEq, Eq)]
enum Target {
    /// One resource, by its name in Trainyard.
    One(Collection, String),
    /// All of a collection, by the name of their parent.
    All(Collection, String),
    /// An action on a resource. Its name is in lower case.
    Action(Collection, String, String),
}

/// A kind of resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Collection {
    Workspaces,
    Clusters,
    FileServers,
    Experiments,
    Jobs,
}

impl Collection {
    /// The collection with this name inside `outer`, which is `None` at the top level.
    fn below(outer: Option<Self>, name: &str) -> Option<Self> {
        match (outer, name.to_ascii_lowercase().as_str()) {
            (None, "workspaces") => Some(Self::Workspaces),
            (Some(Self::Workspaces), "clusters") => Some(Self::Clusters),
            (Some(Self::Workspaces), "fileservers") => Some(Self::FileServers),
            (Some(Self::Workspaces), "experiments") => Some(Self::Experiments),
            (Some(Self::Experiments), "jobs") => Some(Self::Jobs),
            _ => None,
        }
    }

    /// The plural for resource names, and the singular for messages.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Workspaces => ("workspaces", "workspace"),
            Self::Clusters => ("clusters", "cluster"),
            Self::FileServers => ("fileServers", "file server"),
            Self::Experiments => ("experiments", "experiment"),
            Self::Jobs => ("jobs", "job"),
        }
    }
}

impl Target {
    /// Parses the path segments after the provider.
    fn parse(parts: &[&str]) -> Result<Self, ApiError> {
        let mut outer = None;
        let mut name = String::new();
        let mut parts = parts.iter();
        while let Some(part) = parts.next() {
            let Some(collection) = Collection::below(outer, part) else {
                return match (outer, parts.next()) {
                    (Some(outer), None) => Ok(Self::Action(outer, name, part.to_ascii_lowercase())),
                    _ => Err(unknown(part)),
                };
            };
            let Some(id) = parts.next() else {
                return Ok(Self::All(collection, name));
            };
            let (word, kind) = collection.words();
            check_id(kind, id)
                .map_err(|error| ApiError::bad("InvalidResourceName", error.to_string()))?;
            if !name.is_empty() {
                name.push('/');
            }
            name.push_str(&format!("{word}/{id}"));
            outer = Some(collection);
        }
        let outer = outer.ok_or_else(|| unknown(""))?;
        Ok(Self::One(outer, name))
    }
}

fn unknown(part: &str) -> ApiError {
    // Older versions of the API had clusters and jobs without workspaces.
    let older = ["clusters", "jobs", "fileservers"];
    if older.iter().any(|name| part.eq_ignore_ascii_case(name)) {
        let text =
            "this path is from an older SDK without workspaces; install azure-mgmt-batchai==2.0.0";
        return ApiError::bad("InvalidApiVersionParameter", text);
    }
    let text = format!("Microsoft.BatchAI has no resource type {part:?} at this path");
    ApiError::missing("InvalidResourceType", text)
}

fn not_allowed(req: &ApiRequest) -> ApiError {
    let text = format!("the method {} is not allowed for this path", req.method);
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed", text)
}

/// Answers a request below `/subscriptions`, `/providers` or `/tenants`.
pub(crate) async fn answer(req: &ApiRequest) -> Result<Response, ApiError> {
    let segments: Vec<&str> = req.segments.iter().map(String::as_str).collect();
    let is = |index: usize, word: &str| {
        let part: Option<&&str> = segments.get(index);
        part.is_some_and(|part| part.eq_ignore_ascii_case(word))
    };
    if is(0, "providers") && is(1, PROVIDER) && is(2, "operations") && segments.len() == 3 {
        req.check_version()?;
        return Ok(operations::list());
    }
    let subscription = segments.get(1).copied().unwrap_or_default();
    let (group, rest) = if is(2, "resourceGroups") && segments.len() > 4 {
        (Some(segments[3]), &segments[4..])
    } else {
        (None, segments.get(2..).unwrap_or_default())
    };
    let is_ours = matches!(rest, [providers, provider, _, ..]
        if providers.eq_ignore_ascii_case("providers") && provider.eq_ignore_ascii_case(PROVIDER));
    if !is_ours || rest[2].eq_ignore_ascii_case("register") {
        return providers::answer(req).await;
    }
    req.check_version()?;
    let rest = &rest[2..];
    let scope = Scope {
        subscription: checked("subscription", subscription)?,
        group: checked("resource group", group.unwrap_or_default())?,
    };
    match (group, rest) {
        (None, [locations, _, what, rest @ ..]) if locations.eq_ignore_ascii_case("locations") => {
            match (what.to_ascii_lowercase().as_str(), rest) {
                ("usages", []) => resources::usages(req).await,
                ("operationresults", [id]) => operations::result(req, &scope, id).await,
                ("operationstatuses", [id]) => operations::status(req, &scope, id).await,
                _ => Err(unknown(what)),
            }
        }
        (None, [collection]) if collection.eq_ignore_ascii_case("workspaces") => {
            resources::list_workspaces(req, &scope).await
        }
        (None, _) => Err(unknown(rest[0])),
        (Some(_), _) => resource(req, &scope, Target::parse(rest)?).await,
    }
}

/// Validates a subscription or resource group name, which responses repeat in IDs.
fn checked(what: &str, name: &str) -> Result<String, ApiError> {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.()".contains(&b);
    if name.len() > 90 || !name.bytes().all(plain) {
        let text = format!(
            "{what}: use at most 90 letters (a-z, A-Z), digits, `-`, `_`, `.` and brackets"
        );
        return Err(ApiError::bad("InvalidResourceName", text));
    }
    Ok(name.to_owned())
}

async fn resource(req: &ApiRequest, scope: &Scope, target: Target) -> Result<Response, ApiError> {
    use Collection as C;
    let method = match req.method {
        // HEAD is handled as GET.
        Method::HEAD => Method::GET,
        ref method => method.clone(),
    };
    match (method, target) {
        (Method::GET, Target::One(of, name)) => match of {
            C::Workspaces => resources::get::<Workspaces>(req, scope, name).await,
            C::Clusters => resources::get::<Clusters>(req, scope, name).await,
            C::FileServers => resources::get::<FileServers>(req, scope, name).await,
            C::Experiments => resources::get::<Experiments>(req, scope, name).await,
            C::Jobs => resources::get::<Jobs>(req, scope, name).await,
        },
        (Method::DELETE, Target::One(of, name)) => match of {
            C::Workspaces => resources::delete::<Workspaces>(req, scope, name).await,
            C::Clusters => resources::delete::<Clusters>(req, scope, name).await,
            C::FileServers => resources::delete::<FileServers>(req, scope, name).await,
            C::Experiments => resources::delete::<Experiments>(req, scope, name).await,
            C::Jobs => resources::delete::<Jobs>(req, scope, name).await,
        },
        (Method::GET, Target::All(of, parent)) => match of {
            C::Workspaces => resources::list_workspaces(req, scope).await,
            C::Clusters => resources::list::<Clusters>(req, scope, parent).await,
            C::FileServers => resources::list::<FileServers>(req, scope, parent).await,
            C::Experiments => resources::list::<Experiments>(req, scope, parent).await,
            C::Jobs => resources::list_jobs(req, scope, parent).await,
        },
        (Method::PUT, Target::One(of, name)) => match of {
            C::Workspaces => resources::put_workspace(req, scope, name).await,
            C::Clusters => resources::put_cluster(req, scope, name).await,
            C::FileServers => resources::put_file_server(req, scope, name).await,
            C::Experiments => resources::put_experiment(req, scope, name).await,
            C::Jobs => resources::put_job(req, scope, name).await,
        },
        (Method::PATCH, Target::One(C::Workspaces, name)) => {
            resources::patch_workspace(req, scope, name).await
        }
        (Method::PATCH, Target::One(C::Clusters, name)) => {
            resources::patch_cluster(req, scope, name).await
        }
        // Old clients ask for the next page by POST, new ones by GET.
        (Method::POST | Method::GET, Target::Action(of, name, action)) => {
            match (of, action.as_str()) {
                (C::Jobs, "terminate") if req.method == Method::POST => {
                    resources::terminate(req, scope, name).await
                }
                (C::Jobs, "listoutputfiles") => job_files::list(req, scope, name).await,
                (C::Jobs, "listremotelogininformation") => {
                    resources::nodes_of_job(req, scope, name).await
                }
                (C::Clusters, "listremotelogininformation") => {
                    resources::nodes_of_cluster(req, scope, name).await
                }
                _ => Err(unknown(&action)),
            }
        }
        _ => Err(not_allowed(req)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(path: &str) -> Result<Target, ApiError> {
        Target::parse(&path.split('/').collect::<Vec<_>>())
    }

    #[test]
    fn paths_are_read_without_regard_to_case() {
        let one = |of, name: &str| Target::One(of, name.to_owned());
        assert_eq!(
            parse("Workspaces/W/FILESERVERS/f").unwrap(),
            one(Collection::FileServers, "workspaces/W/fileServers/f")
        );
        assert_eq!(
            parse("workspaces/w/experiments/e/jobs/j").unwrap(),
            one(Collection::Jobs, "workspaces/w/experiments/e/jobs/j")
        );
        assert_eq!(
            parse("workspaces/w/clusters").unwrap(),
            Target::All(Collection::Clusters, "workspaces/w".to_owned())
        );
        assert_eq!(
            parse("workspaces/w/experiments/e/jobs/j/listOutputFiles").unwrap(),
            Target::Action(
                Collection::Jobs,
                "workspaces/w/experiments/e/jobs/j".to_owned(),
                "listoutputfiles".to_owned()
            )
        );
    }

    #[test]
    fn invalid_names_are_refused() {
        for (path, code) in [
            ("workspaces/bücher", "InvalidResourceName"),
            ("workspaces/-", "InvalidResourceName"),
            ("clusters/c", "InvalidApiVersionParameter"),
            ("workspaces/w/jobs/j", "InvalidApiVersionParameter"),
            ("nothing", "InvalidResourceType"),
        ] {
            let error = parse(path).unwrap_err().to_json();
            assert_eq!(error["error"]["code"], code, "{path}");
        }
        assert!(checked("group", "my-group_1.x(y)").is_ok());
        assert!(checked("group", "a b").is_err());
    }
}
