//! The fields that need [`Feature::CREDENTIALS`](super::Feature::CREDENTIALS).

use trainyard_proto::v1::{Job, Token};
use trainyard_store::v1::command::Kind;

/// Whether a command has one of them.
pub(super) fn has_fields(kind: &Kind) -> bool {
    let of_job = |job: &Job| job.spec.iter().any(|spec| spec.credential != 0);
    let of_token =
        |token: &Token| token.origin.is_some() || token.read_only || !token.workspace.is_empty();
    match kind {
        Kind::CreateJob(create) => create.job.iter().any(of_job),
        Kind::CreateJobArray(create) => create.job.iter().any(of_job),
        Kind::CreateToken(create) => create
            .token
            .iter()
            .flat_map(|kept| &kept.token)
            .any(of_token),
        Kind::Login(login) => login.token.iter().any(of_token),
        Kind::CreateInvitation(create) => {
            create.permit.iter().any(|permit| permit.origin.is_some())
        }
        Kind::CreateJoinToken(create) => {
            let mut tokens = create.token.iter().flat_map(|kept| &kept.token);
            tokens.any(|token| token.origin.is_some())
        }
        Kind::CreateSubscription(create) => {
            (create.subscription.iter()).any(|subscription| subscription.origin.is_some())
        }
        Kind::TakeAudit(take) => !take.used_tokens.is_empty(),
        _ => false,
    }
}
