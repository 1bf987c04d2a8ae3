//! The signed-in user's permissions, so that a page offers no action that would be denied. The
//! schedulers still authorise every request.

use std::collections::BTreeSet;

use trainyard_http::User;
use trainyard_proto::v1::{Role, RoleGrant, WhoAmIRequest};

#[derive(Debug)]
pub(crate) struct Rights {
    user: String,
    /// `None` means unrestricted.
    grants: Option<Vec<RoleGrant>>,
    /// When the session's token expires, if that is soon.
    token_expiry: Option<prost_types::Timestamp>,
}

/// When the token of a request expires, if its response says that this is soon.
fn announced(response: &tonic::metadata::MetadataMap) -> Option<prost_types::Timestamp> {
    let text = response.get("trainyard-token-expiry")?.to_str().ok()?;
    let seconds = text.parse().ok()?;
    Some(prost_types::Timestamp { seconds, nanos: 0 })
}

impl Rights {
    /// Reads the user's rights from this member's own state, so that no page waits for a leader. If
    /// that fails, all actions are offered.
    pub(crate) async fn of(user: &User) -> Self {
        let request = trainyard_http::stale(WhoAmIRequest {});
        let answer = user.calls().access().who_am_i(request).await.ok();
        let metadata = answer.as_ref().map(tonic::Response::metadata);
        let token_expiry = metadata.and_then(announced);
        let known = answer.map(tonic::Response::into_inner);
        Self {
            user: user.name().to_owned(),
            token_expiry,
            grants: known
                .filter(|known| !known.unrestricted)
                .map(|known| known.user.unwrap_or_default().grants),
        }
    }

    /// When these rights end with the session's token, if that is soon.
    pub(crate) fn token_expiry(&self) -> Option<prost_types::Timestamp> {
        self.token_expiry
    }

    fn include(&self, role: Role, workspace: &str) -> bool {
        self.grants.as_ref().is_none_or(|grants| {
            grants.iter().any(|grant| {
                let counts = grant.workspace.is_empty() || grant.workspace == workspace;
                counts && grant.role() >= role
            })
        })
    }

    /// Whether the visitor may see anything.
    pub(crate) fn any(&self) -> bool {
        self.grants.as_ref().is_none_or(|grants| !grants.is_empty())
    }

    /// Whether the visitor may submit jobs in this workspace and to its clusters.
    pub(crate) fn submit(&self, workspace: &str) -> bool {
        self.include(Role::Contributor, workspace)
    }

    /// Whether the visitor may submit jobs in any workspace.
    pub(crate) fn submit_somewhere(&self) -> bool {
        self.grants
            .as_ref()
            .is_none_or(|grants| grants.iter().any(|grant| grant.role() >= Role::Contributor))
    }

    /// The workspaces that the visitor may read. `None` means all.
    pub(crate) fn workspaces(&self) -> Option<Vec<&str>> {
        let grants = self.grants.as_ref().filter(|_| !self.read_site())?;
        let workspaces: BTreeSet<&str> = grants.iter().map(|it| it.workspace.as_str()).collect();
        Some(workspaces.into_iter().collect())
    }

    /// Whether the visitor may cancel this job.
    pub(crate) fn end(&self, job: &str, submitter: &str) -> bool {
        submitter == self.user || self.include(Role::Owner, workspace_of(job))
    }

    /// Whether the visitor may delete this job, or change its time limit while it runs.
    pub(crate) fn delete(&self, job: &str, submitter: &str) -> bool {
        self.retry(job, submitter) || self.include(Role::Owner, workspace_of(job))
    }

    /// Whether the visitor may retry, hold or change this job, or remove its files.
    pub(crate) fn retry(&self, job: &str, submitter: &str) -> bool {
        submitter == self.user && self.submit(workspace_of(job)) || self.operate()
    }

    /// Whether the visitor may drain nodes and retry their setup.
    pub(crate) fn operate(&self) -> bool {
        self.include(Role::Operator, "")
    }

    /// Whether the visitor may read this workspace.
    pub(crate) fn read(&self, workspace: &str) -> bool {
        self.include(Role::Reader, workspace)
    }

    /// Whether the visitor may manage users and their resources.
    pub(crate) fn administer(&self) -> bool {
        self.include(Role::Administrator, "")
    }

    /// Whether the visitor may read site-wide resources, such as the schedulers.
    pub(crate) fn read_site(&self) -> bool {
        self.include(Role::Reader, "")
    }
}

/// `workspaces/w` for the name of anything in it.
pub(crate) fn workspace_of(name: &str) -> &str {
    let end = name.match_indices('/').nth(1);
    end.and_then(|(end, _)| name.get(..end)).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_cancel_the_jobs_of_others_and_operators_retry_them() {
        let rights = |role: Role, workspace: &str| Rights {
            token_expiry: None,
            user: "bob".to_owned(),
            grants: Some(vec![RoleGrant {
                role: role.into(),
                workspace: workspace.to_owned(),
            }]),
        };
        let job = "workspaces/w/experiments/e/jobs/j";
        assert!(rights(Role::Contributor, "workspaces/w").retry(job, "bob"));
        assert!(!rights(Role::Contributor, "workspaces/w").end(job, "alice"));
        assert!(rights(Role::Reader, "workspaces/w").end(job, "bob"));
        assert!(!rights(Role::Reader, "workspaces/w").retry(job, "bob"));
        assert!(rights(Role::Owner, "workspaces/w").end(job, "alice"));
        assert!(!rights(Role::Owner, "workspaces/w").retry(job, "alice"));
        assert!(rights(Role::Operator, "").retry(job, "alice"));
        assert!(!rights(Role::Owner, "workspaces/v").end(job, "alice"));
        assert!(!rights(Role::Owner, "workspaces/w").read_site());
        assert!(!rights(Role::Reader, "").submit_somewhere());
        assert!(rights(Role::Contributor, "workspaces/w").submit_somewhere());
        assert!(!rights(Role::Contributor, "workspaces/w").submit("workspaces/v"));
        assert_eq!(
            rights(Role::Owner, "workspaces/w").workspaces(),
            Some(vec!["workspaces/w"])
        );
        assert_eq!(rights(Role::Reader, "").workspaces(), None);
        assert_eq!(workspace_of("workspaces/w/clusters/c"), "workspaces/w");
        assert_eq!(workspace_of("workspaces/w"), "workspaces/w");
        assert!(rights(Role::Reader, "").read_site());
        assert!(!rights(Role::Owner, "workspaces/w").operate());
        assert!(rights(Role::Operator, "").operate());
    }
}
