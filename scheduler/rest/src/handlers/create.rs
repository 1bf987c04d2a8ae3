//! PUT: creates a resource, or finds that it already exists.
//!
//! A PUT may be sent twice, because its response was lost or because a program runs again. The
//! request ID of the create is therefore a keyed hash of the request, and the services answer a
//! repeated request with the first result. If they no longer remember the ID, or the resource was
//! deleted and created again in the meantime, the request is compared with the existing resource.

use serde_json::Value as Json;
use tonic::Code;
use trainyard_http::Calls;
use trainyard_proto::v1::*;
use trainyard_shared::names::last_segment;

use crate::error::ApiError;
use crate::grpc::kinds::{CallResult, Clusters, Experiments, FileServers, Jobs, Kind, Workspaces};
use crate::grpc::retry::{Pauses, RETRY_TIMEOUT, leadership_was_lost, with_retries};
use crate::request::ApiRequest;
use crate::wire::{self, Scope};

/// The fields that create requests have besides the resource itself.
pub(crate) struct Target {
    /// Resource name of the workspace or experiment that contains the new resource.
    parent: String,
    id: String,
    request_id: String,
}

/// The specification of a resource that a PUT creates.
pub(crate) trait Creatable: Sync {
    type Kind: Kind;

    /// Sends the create request.
    fn create(
        &self,
        calls: Calls,
        to: Target,
    ) -> impl Future<Output = CallResult<Message<Self>>> + Send;

    /// The resource as it would be after its creation under this name.
    fn made(&self, name: &str) -> Message<Self>;

    /// Whether it has secrets, which no answer shows, so that they cannot be compared.
    fn has_secrets(&self) -> bool {
        false
    }

    /// Whether the existing resource matches this specification.
    fn is_like(&self, existing: &Message<Self>, scope: &Scope) -> bool {
        let name = Self::Kind::metadata(existing).name;
        let asked = |message| wire::asked(Self::Kind::to_wire(message, scope));
        asked(existing) == asked(&self.made(name))
    }
}

/// The resource's protobuf message.
pub(crate) type Message<W> = <<W as Creatable>::Kind as Kind>::Message;

/// Creates a resource, or returns an existing one that matches.
pub(crate) async fn create<W: Creatable>(
    req: &ApiRequest,
    scope: &Scope,
    name: &str,
    wanted: &W,
) -> Result<Message<W>, ApiError> {
    let id = last_segment(name).to_owned();
    // `workspaces/w/clusters/c` is held by `workspaces/w`.
    let parent = name.rsplitn(3, '/').nth(2).unwrap_or_default().to_owned();
    let site = &req.context.site;
    let content = site.request_id(&[name, &canonical(&req.json()?)]);
    let again = site.request_id(&[&content, &req.client_request_id]);
    let mut request_ids = [again, String::new()].into_iter();
    let mut request_id = content;
    // Whether an identical request has succeeded before.
    let mut is_known = false;
    let mut pauses = Pauses::new(RETRY_TIMEOUT);
    loop {
        let calls = || req.user.calls();
        let target = || Target {
            parent: parent.clone(),
            id: id.clone(),
            request_id: request_id.clone(),
        };
        let refusal = match with_retries(|| wanted.create(calls(), target())).await {
            Ok(made) if !is_deleting::<W::Kind>(&made) => return Ok(made),
            Ok(_) => None,
            Err(status) => Some(status),
        };
        if let Some(status) = refusal {
            let code = status.code();
            if code == Code::Aborted && !leadership_was_lost(&status) {
                // Made by this request, and deleted since.
                is_known = true;
                request_id = request_ids.next().unwrap_or_default();
                continue;
            }
            if !matches!(code, Code::AlreadyExists | Code::FailedPrecondition) {
                return Err(status.into());
            }
            match with_retries(|| W::Kind::get(calls(), name.to_owned())).await {
                Ok(there) if is_deleting::<W::Kind>(&there) => {}
                Ok(there)
                    if (is_known || !wanted.has_secrets()) && wanted.is_like(&there, scope) =>
                {
                    return Ok(there);
                }
                Ok(_) if code == Code::AlreadyExists => {
                    return Err(exists(name));
                }
                // The resource was deleted between the two calls.
                Err(missing) if missing.code() == Code::NotFound && code == Code::AlreadyExists => {
                }
                Ok(_) | Err(_) => return Err(status.into()),
            }
        }
        // Programs delete and create again without waiting for the end of the deletion.
        if !pauses.next().await {
            return Err(ApiError::conflict(format!(
                "{id} is still being deleted; wait until it is gone, or use another name"
            )));
        }
    }
}

/// The conflict for an existing resource with different settings.
pub(crate) fn exists(name: &str) -> ApiError {
    let id = last_segment(name);
    ApiError::conflict(format!(
        "{id} already exists with different settings; delete it first, or use another name"
    ))
}

/// `East US` is `eastus`. No location, which responses show as `local`, matches any.
fn locations_match(a: &str, b: &str) -> bool {
    let [a, b] = [a, b].map(|location| location.replace(' ', "").to_ascii_lowercase());
    let is_any = |location: &str| location.is_empty() || location == wire::LOCATION;
    a == b || is_any(&a) || is_any(&b)
}

fn is_deleting<K: Kind>(message: &K::Message) -> bool {
    K::metadata(message).state == ProvisioningState::Deleting
}

/// The same text for the same content, whatever the order of the keys.
fn canonical(value: &Json) -> String {
    match value {
        Json::Object(object) => {
            let mut entries: Vec<_> = object
                .iter()
                .filter(|(_, value)| !value.is_null())
                .collect();
            entries.sort_by_key(|(key, _)| *key);
            let entries: Vec<String> = entries
                .into_iter()
                .map(|(key, value)| format!("{key:?}:{}", canonical(value)))
                .collect();
            format!("{{{}}}", entries.join(","))
        }
        Json::Array(items) => {
            let items: Vec<String> = items.iter().map(canonical).collect();
            format!("[{}]", items.join(","))
        }
        plain => plain.to_string(),
    }
}

/// Implements [`Creatable::made`] for a specification that is the resource's own message.
macro_rules! made_from_self {
    () => {
        fn made(&self, name: &str) -> Self {
            Self {
                name: name.to_owned(),
                ..self.clone()
            }
        }
    };
}

impl Creatable for Workspace {
    type Kind = Workspaces;

    async fn create(&self, calls: Calls, to: Target) -> CallResult<Workspace> {
        let request = CreateWorkspaceRequest {
            workspace_id: to.id,
            workspace: Some(self.clone()),
            request_id: to.request_id,
            ..CreateWorkspaceRequest::default()
        };
        calls.workspaces().create_workspace(request).await
    }

    made_from_self!();

    /// Programs first create their workspace, even if it exists. Fields that they omit may have any
    /// value.
    fn is_like(&self, existing: &Workspace, _: &Scope) -> bool {
        let has = |tag: (&String, &String)| existing.tags.get(tag.0) == Some(tag.1);
        let group = wire::GROUP_TAG;
        self.tags.iter().all(|tag| tag.0 == group || has(tag))
            && locations_match(&self.location, &existing.location)
    }
}

impl Creatable for Cluster {
    type Kind = Clusters;

    async fn create(&self, calls: Calls, to: Target) -> CallResult<Cluster> {
        let request = CreateClusterRequest {
            parent: to.parent,
            cluster_id: to.id,
            cluster: Some(self.clone()),
            request_id: to.request_id,
            ..CreateClusterRequest::default()
        };
        calls.clusters().create_cluster(request).await
    }

    made_from_self!();

    fn has_secrets(&self) -> bool {
        let setup = self.node_setup.as_ref();
        let task = setup.and_then(|setup| setup.setup_task.as_ref());
        task.is_some_and(|task| !task.secrets.is_empty())
    }
}

impl Creatable for FileServer {
    type Kind = FileServers;

    async fn create(&self, calls: Calls, to: Target) -> CallResult<FileServer> {
        let request = CreateFileServerRequest {
            parent: to.parent,
            file_server_id: to.id,
            file_server: Some(self.clone()),
            request_id: to.request_id,
            ..CreateFileServerRequest::default()
        };
        calls.file_servers().create_file_server(request).await
    }

    made_from_self!();
}

impl Creatable for Experiment {
    type Kind = Experiments;

    async fn create(&self, calls: Calls, to: Target) -> CallResult<Experiment> {
        // The service returns an existing experiment unchanged.
        let request = CreateExperimentRequest {
            parent: to.parent,
            experiment_id: to.id,
            ..CreateExperimentRequest::default()
        };
        calls.experiments().create_experiment(request).await
    }

    made_from_self!();
}

impl Creatable for JobSpec {
    type Kind = Jobs;

    async fn create(&self, calls: Calls, to: Target) -> CallResult<Job> {
        let request = CreateJobRequest {
            parent: to.parent,
            job_id: to.id,
            job: Some(self.made("")),
            request_id: to.request_id,
            ..CreateJobRequest::default()
        };
        calls.jobs().create_job(request).await
    }

    fn made(&self, name: &str) -> Job {
        Job {
            name: name.to_owned(),
            spec: Some(self.clone()),
            ..Job::default()
        }
    }

    fn has_secrets(&self) -> bool {
        let container = self.container_settings.as_ref();
        let registry = container.and_then(|container| container.image_source_registry.as_ref());
        !self.secrets.is_empty() || registry.is_some_and(|registry| registry.credentials.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_same_content_has_the_same_canonical_text() {
        let a =
            json!({"properties": {"nodeCount": 1, "secrets": null, "list": [{"b": 1, "a": "x"}]}});
        let b = json!({"properties": {"list": [{"a": "x", "b": 1}], "nodeCount": 1}});
        let c = json!({"properties": {"list": [{"a": "x", "b": 2}], "nodeCount": 1}});
        assert_eq!(canonical(&a), canonical(&b));
        assert_ne!(canonical(&a), canonical(&c));
    }

    #[test]
    fn a_workspace_of_another_creator_can_be_used() {
        let scope = Scope {
            subscription: "s".to_owned(),
            group: "g".to_owned(),
        };
        let tags = |pairs: &[(&str, &str)]| {
            let pairs = pairs.iter();
            let owned = pairs.map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            owned.collect()
        };
        let wanted = Workspace {
            location: "eastus".to_owned(),
            tags: tags(&[(wire::GROUP_TAG, "g")]),
            ..Workspace::default()
        };
        let existing = Workspace {
            tags: tags(&[("team", "blue")]),
            ..Workspace::default()
        };
        assert!(wanted.is_like(&existing, &scope));
        let other = Workspace {
            tags: tags(&[("team", "green")]),
            ..wanted
        };
        assert!(!other.is_like(&existing, &scope));
    }
}
