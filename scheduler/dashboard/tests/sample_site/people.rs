//! The sample site's users, by token: `ty_alice` may do everything, `ty_carla` works in one
//! workspace, `ty_reader` may only read, `ty_nobody` has no role, and `ty_new` sees an empty site.

use std::pin::Pin;
use std::sync::Arc;

use tonic::Status;
use trainyard_http::{SignIn, Site};
use trainyard_proto::v1::*;

use crate::grpc::{self, Answer, many, one};
use crate::sample::Sample;

/// Tokens are `ty_NAME`.
#[derive(Debug)]
struct Tokens;

impl SignIn for Tokens {
    fn user<'a>(
        &'a self,
        token: &'a str,
    ) -> Pin<Box<dyn Future<Output = Result<String, Status>> + Send + 'a>> {
        if token == "ty_leaderless" {
            return Box::pin(async { Err(Status::unavailable("no member leads")) });
        }
        let user = token.strip_prefix("ty_").filter(|user| *user != "revoked");
        let user = user
            .map(str::to_owned)
            .ok_or_else(|| Status::unauthenticated("no such API token"));
        Box::pin(async { user })
    }

    fn visitor<'a>(
        &'a self,
        cookie: &'a str,
    ) -> Pin<Box<dyn Future<Output = Result<String, Status>> + Send + 'a>> {
        self.user(cookie.strip_prefix("session-").unwrap_or(cookie))
    }

    fn session(&self, token: &str) -> Option<String> {
        Some(format!("session-{token}"))
    }
}

/// The site as the dashboard sees it.
pub async fn site(sample: Sample) -> Site {
    Site::new(grpc::serve(sample).await, Arc::new(Tokens))
        .with_schedulers(Arc::new(crate::summaries::TwoOfThree))
}

pub fn who_am_i(user: &str) -> WhoAmIResponse {
    let grant = |role: Role, workspace: &str| RoleGrant {
        role: role.into(),
        workspace: workspace.into(),
    };
    let grants = match user {
        "reader" => vec![grant(Role::Reader, "")],
        "carla" => vec![grant(Role::Contributor, "workspaces/vision")],
        _ => Vec::new(),
    };
    WhoAmIResponse {
        unrestricted: !["reader", "carla", "nobody"].contains(&user),
        user: Some(User {
            name: format!("users/{user}"),
            grants,
            ..User::default()
        }),
    }
}

pub fn is_change(verb: &str) -> bool {
    let changes = ["Create", "Change", "Reserve", "Unreserve", "Retry"];
    changes.iter().any(|word| verb.starts_with(word))
}

/// A denial or an empty list for this user. `None` means the sample's normal response.
pub fn instead(user: &str, verb: &str) -> Option<Answer> {
    let refused = |role: &str| {
        Some(Err(Status::permission_denied(format!(
            "{user} lacks the role {role}; an administrator gives it: trainyard user update -n {user} --grant {role}"
        ))))
    };
    match user {
        _ if verb == "WhoAmI" => Some(one(&who_am_i(user))),
        "reader" if is_change(verb) => refused("contributor"),
        "carla" if ["ListMembers", "ReserveNode"].contains(&verb) => refused("reader"),
        // A message without any field is an empty list of anything.
        "new" | "nobody" if verb.starts_with("List") && verb != "ListMembers" => {
            Some(many(vec![Vec::new()], false))
        }
        "new" | "nobody" if verb == "SearchJobs" => Some(many(vec![Vec::new()], false)),
        "nobody" => refused("reader"),
        "new" if verb == "ReportUsage" => Some(many(vec![Vec::new()], false)),
        _ => None,
    }
}
